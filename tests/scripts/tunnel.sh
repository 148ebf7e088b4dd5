#!/usr/bin/env bash
# A node in a network without UDP. It joins a cluster through an HTTP proxy with a password and a TLS ingress:
#
#   laptop ── tinyproxy ══ 20 Mbit/s, round trip 40 ms ══ nginx ── tunnel servers a, b ── UDP ── members c to g
#
# The members c to g run the previous release. The laptop and each member call each other continuously, while the
# proxy and the servers fail and UDP comes and goes. No call between live nodes may fail, and none of their sessions may
# end. The script prints the longest wait of each scenario. It also checks the tool, the errors of tunnels, and IPv6.
#
#   tests/scripts/tunnel.sh                 builds the previous release first
#   tests/scripts/tunnel.sh --no-build      that release is built
#   tests/scripts/tunnel.sh --no-release    all members run today's version
#
# Needs iproute2, nftables, nginx, tinyproxy, OpenSSL 3, Python, the history of the repository, and root or user
# namespaces. Exits with 0 if all results are as expected, and with 77 if the machine does not allow the test.
cd "$(dirname "$0")/../.."
. tests/scripts/common/office.sh

if [ "${1-}" != --inside ]; then
    require tinyproxy tinyproxy-bin
    require_office
    [[ ${1-} = --no-build || ${1-} = --no-release ]] || tests/compat/check.sh build || exit
    [ -n "${PROGRAMS-}" ] || cargo programs --locked --bin distribute --bin compat-node || exit
    export PROGRAMS=${PROGRAMS:-$(realpath "${CARGO_TARGET_DIR:-target}/full")}
    isolate tests/scripts/tunnel.sh --inside "$@"
fi

. tests/scripts/common/cluster.sh

# The folder with the programs of the members c to g.
read -r version _ <tests/compat/previous-release
released=${CARGO_TARGET_DIR:-target}/compat/$version/bin
[ "${2-}" != --no-release ] || released=$PROGRAMS
tool=$PROGRAMS/distribute
password=correct-horse-battery
proxy=http://ann:$password@192.168.1.1:3128
members=(a b c d e f g)
declare -A output

now_ms() { echo $((${EPOCHREALTIME//[.,]/} / 1000)); }

start_proxy() {
    cat >"$work/tinyproxy.conf" <<END
Listen 192.168.1.1
Port 3128
ConnectPort 443
BasicAuth ann $password
LogLevel Error
END
    daemon proxy ip netns exec office tinyproxy -d -c "$work/tinyproxy.conf"
    within 20 "the proxy listens" is_listening office 3128
}

# launch WORD HOST DIRECTORY NAME OPTION..: starts the program of tests/compat/node, and waits until the node is ready.
launch() {
    local node=$1 host=$2 program=$3/compat-node
    rm -f "$work/$node".{in,out}
    mkfifo "$work/$node".{in,out}
    exec {input[$node]}<>"$work/$node.in"
    ip netns exec "$host" "$program" "$4" wan "cookie=$work/cookie" "${@:5}" \
        <"$work/$node.in" >"$work/$node.out" 2>>"$work/$node.log" &
    pid[$node]=$!
    exec {output[$node]}<"$work/$node.out"
    receive "$node" "its name"
    name[$node]=$reply
    tell "$node" pauses serve
    tell "$node" ready
}

# receive WORD SUBJECT: reads the next result of a launched node into $reply. The node exits if one of its calls fails.
receive() {
    read -r -t 70 -u "${output[$1]}" reply || fail "$1 has failed or does not respond: $2"
    reply=${reply//\"/}
}

# tell WORD COMMAND..: runs a command on a launched node.
tell() {
    echo "${*:2}" >&"${input[$1]}"
    receive "$1" "${*:2}"
}

# launch_member WORD DIRECTORY OPTION..
launch_member() { launch "$1" "host-$1" "$2" "$1@$1.cluster.example" "${@:3}"; }

# launch_server WORD OPTION..
launch_server() { launch_member "$1" "$PROGRAMS" listen-for-tunnels=0.0.0.0:4370 "${@:2}"; }

# Waits until all callers have received new responses.
await_responses() {
    local node
    for node in laptop "${members[@]}"; do echo pauses wait >&"${input[$node]}"; done
    for node in laptop "${members[@]}"; do receive "$node" "its calls continue"; done
}

# report TITLE: prints the longest wait for a response since the last report.
report() {
    local node longest=0
    await_responses
    for node in laptop "${members[@]}"; do
        tell "$node" pauses take-longest
        if ((reply > longest)); then longest=$reply; fi
    done
    say "$1: longest wait $longest ms"
}

# has_routes PATTERN: whether the routes from the laptop to all members match.
has_routes() {
    local node
    for node in "${members[@]}"; do
        tell laptop route "${name[$node]}"
        [[ $reply == $1 ]] || return 1
    done
}

# Sets $server to the tunnel server of the laptop, and $spare to the other server.
find_server() {
    tell laptop route "${name[c]}"
    case $reply in
        "tunnelled by ${name[a]}") server=a spare=b ;;
        "tunnelled by ${name[b]}") server=b spare=a ;;
        *) fail "the route to c is $reply" ;;
    esac
}

start_cluster() {
    local node number=1
    for node in "${members[@]}"; do
        connect cloud 10.0.0.254 "host-$node" "10.0.0.$number"
        echo "10.0.0.$number $node.cluster.example" >>"$work/hosts"
        number=$((number + 1))
    done
    "$tool" cookie new "$work/cookie" >/dev/null
    launch_server a
    launch_server b "join=${name[a]}"
    for node in c d e f g; do launch_member $node "$released" "join=${name[a]}"; done
}

join_laptop() {
    local node start
    start=$(now_ms)
    HTTPS_PROXY=$proxy launch laptop laptop "$PROGRAMS" laptop@192.168.1.2 "tunnel=$ingress/tunnel"
    say "join through proxy and ingress: ready after $(($(now_ms) - start)) ms"
    for node in "${members[@]}"; do tell laptop pauses start calls "${name[$node]}"; done
    # The members call back once the laptop has connected to each of them.
    tell laptop pauses wait
    for node in "${members[@]}"; do tell "$node" pauses start calls "${name[laptop]}"; done
    report "first calls"
    within 30 "all routes are tunnelled" has_routes "tunnelled *"
}

allow_and_block_udp() {
    local start=$SECONDS
    allow udp
    within 100 "all routes are direct" has_routes direct
    report "UDP is allowed, all routes are direct after $((SECONDS - start)) s"
    block udp
    within 30 "all routes are tunnelled" has_routes "tunnelled *"
    report "UDP is blocked"
}

# kill_proxy TIMES TITLE
kill_proxy() {
    local servers=
    for _ in $(seq "$1"); do
        crash proxy
        start_proxy
        await_responses
        find_server
        servers+=" $server"
    done
    [[ $servers == *a* && $servers == *b* ]] || fail "the servers do not alternate:$servers"
    report "$2 (servers$servers)"
}

kill_proxy_during_download() {
    tell laptop pauses start download "${name[c]}"
    report "a download starts"
    kill_proxy 3 "the proxy is killed three times during the download"
    tell laptop pauses stop download "${name[c]}"
}

# Ends the calls between the laptop and its server, which is about to fail.
retire_server() {
    find_server
    tell laptop pauses stop calls "${name[$server]}"
    tell $server pauses stop calls "${name[laptop]}"
    members=($spare c d e f g)
}

kill_server() {
    retire_server
    crash $server
    report "the server is killed"
    launch_server $server "join=${name[$spare]}"
}

freeze_server() {
    retire_server
    kill -STOP "${pid[$server]}"
    report "the server freezes"
    crash $server
}

# without_names COMMAND..: runs a command on the laptop, where it can resolve no host name. The mount ends with it.
without_names() { ip netns exec laptop sh -c 'mount --bind /dev/null /etc/hosts && exec "$@"' sh "$@"; }

# check_tool URL
check_tool() {
    local command node text
    ! without_names getent hosts c.cluster.example || fail "the laptop resolves the names of members"
    for command in members "ping ${members[*]}" "top --once"; do
        text=$(without_names "$tool" --node "$1" "${identity[@]}" --timeout 30 $command 2>&1) || fail "$command: $text"
        echo "$text" >>"$work/tool.log"
        [[ $text != *silent* ]] || fail "$command does not reach all members: $text"
        for node in "${members[@]}"; do
            [[ $text == *"${name[$node]%:*}"* ]] || fail "$command does not show $node: $text"
        done
    done
    say "the tool lists and reaches all members through $1, without resolving their names"
}

# start_guest WORD PATH: starts the example `node` on the laptop, with all logs.
start_guest() { start "$1" ip netns exec laptop env RUST_LOG=trace -- --name "$1@192.168.1.2:0" --tunnel "$ingress$2"; }

# expect_error WORD PATH PATTERN [COOKIE]: checks the warning of a node and the error of the tool.
expect_error() {
    local node=$1 path=$2 pattern=$3 text status=0
    local identity=(--cookie-file "$work/${4-cookie}")
    start_guest "$node" "$path"
    within 30 "$node warns of $pattern" grep -q "WARN.*cannot open tunnel.*$pattern" "$work/$node.log"
    crash "$node"
    text=$(ip netns exec laptop "$tool" --node "$ingress$path" "${identity[@]}" --timeout 30 members 2>&1) || status=$?
    echo "$text" >>"$work/tool.log"
    [[ $status = 3 && $text =~ $pattern ]] || fail "the tool exits with $status, and should report $pattern: $text"
    say "$node: ${text%%$'\n'*}"
}

check_errors() {
    certificate other
    "$tool" cookie new "$work/other.secret" >/dev/null
    HTTPS_PROXY=http://192.168.1.1:3128 expect_error anonymous /tunnel "proxy.*407"
    # The status for wrong credentials depends on the version of tinyproxy.
    HTTPS_PROXY=${proxy/ann/bob} expect_error unknown-user /tunnel "proxy.*40[17]"
    expect_error missing /missing "HTTP status 404"
    expect_error redirected /moved "HTTP status 302"
    SSL_CERT_FILE=$work/other.pem expect_error distrustful /tunnel certificate
    expect_error stranger /tunnel cookie other.secret
}

check_password_is_not_logged() {
    local secret
    start_guest guest /tunnel
    within 30 "the guest is ready" said guest "* ready"
    leave guest
    said guest TRACE || fail "the guest does not log at the level trace"
    for secret in $password "$(printf ann:$password | base64)" "$(printf bob:$password | base64)"; do
        ! grep -F "$secret" "$work"/*.log || fail "a log contains the password of the proxy"
    done
    say "no log contains the password of the proxy"
}

# A second cluster, whose hosts have only IPv6. They are connected to the office, which drops UDP between them.
check_ipv6() {
    connect office 2001:db8::ff rack 2001:db8::1
    connect office 2001:db8::ff desk 2001:db8::2
    start x ip netns exec rack -- --name "x@[2001:db8::1]" --listen-for-tunnels "[2001:db8::1]:4370"
    start y ip netns exec rack -- --name "y@[2001:db8::1]:4371" --join "${name[x]}"
    within 30 "y is ready" said y "* ready"
    start z ip netns exec desk -- --name "z@[2001:db8::2]" --tunnel "ws://[2001:db8::1]:4370"
    within 30 "z is ready" said z "* ready"
    [ "$(ask z call "${name[y]}" hello)" = "call HELLO" ] || fail "z does not reach y"
    [ "$(ask y call "${name[z]}" hello)" = "call HELLO" ] || fail "y does not reach z"
    [ "$(ask z route "${name[y]}")" = "route tunnelled by ${name[x]}" ] || fail "z does not use the tunnel"
    for node in z y x; do leave $node; done
    say "IPv6: calls in both directions pass the tunnel"
}

create_office
start_path 20 40 0
start_ingress 10.0.0.1:4370 10.0.0.2:4370
start_proxy
start_cluster

block udp
check_tool ws://10.0.0.1:4370
if has_ipv6; then check_ipv6; else say "SKIPPED, because this kernel has no IPv6: a tunnel over IPv6"; fi

block tcp # only the proxy reaches the cloud
HTTPS_PROXY=$proxy check_tool $ingress/tunnel
HTTPS_PROXY=$proxy check_errors

join_laptop
allow_and_block_udp
allow_and_block_udp
kill_proxy 10 "the proxy is killed ten times"
kill_proxy_during_download
kill_server
freeze_server
HTTPS_PROXY=$proxy check_password_is_not_logged
say "No call has failed, and no session between live nodes has ended."
