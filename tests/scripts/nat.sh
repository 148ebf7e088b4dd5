#!/usr/bin/env bash
# Nodes behind real Linux NATs and firewalls. Network namespaces form the Internet, public members, and two private networks
# with equal addresses. For each kind of network, the script checks whether two nodes are connected directly or through a
# relay, and that they reach each other again after a relay has died or a NAT has changed its address.
#
#   tests/scripts/nat.sh
#
# Needs `ip` (iproute2), `nft` (nftables), and root or user namespaces. Exits with 0 if all results are as expected, and with
# 77 if the machine does not allow the test.
cd "$(dirname "$0")/../.."
. tests/scripts/common/namespaces.sh
. tests/scripts/common/programs.sh
. tests/scripts/common/nats.sh

if [ "${1-}" != --inside ]; then
    require_nats
    build_programs --bin node
    isolate tests/scripts/nat.sh --inside
fi

. tests/scripts/common/cluster.sh

has_ipv6 && any="[::]" || any=0.0.0.0

# Both public members have an IPv4 and an IPv6 address, which the others find by name.
ip netns add internet
router internet
cat >"$work/hosts" <<END
127.0.0.1 localhost
203.0.113.1 one.example
2001:db8::1 one.example
203.0.113.2 two.example
2001:db8::2 two.example
END
mount --bind "$work/hosts" /etc/hosts
for host in 1 2; do
    connect internet 203.0.113.254 "public$host" "203.0.113.$host"
    ! has_ipv6 || connect internet 2001:db8::ff "public$host" "2001:db8::$host"
done
start c ip netns exec public1 -- --name c@one.example --bind "$any:4370"
start d ip netns exec public2 -- --name d@two.example --bind "$any:4370" --join c@one.example
within 30 "d is ready" said d "* ready"

# begin WORD HOST IP: starts a node that cannot be dialled.
begin() {
    start "$1" ip netns exec "$2" -- --name "$1@$3" --outbound-only --join c@one.example --join d@two.example
    within 30 "$1 is ready" said "$1" "* ready"
}

reaches() { [ "$(ask "$1" call "${name[$2]}" hello)" = "call HELLO" ]; }
has_route() { [[ $(ask a route "${name[b]}") == "route "$1 ]]; }
has_session_ended() { said a "session ${name[b]} down"; }

# expect PATTERN TITLE: checks the route from `a` to `b`. The reason of a relayed route shows that it stays relayed.
expect() {
    local route=$1 title=$2
    reaches a b || fail "a does not reach b: $title"
    within 20 "the route $route: $title" has_route "$route"
    reaches b a || fail "b does not reach a: $title"
    ! has_session_ended || fail "the session has ended: $title"
    say "$title: $(ask a route "${name[b]}")"
}

# recovers TITLE: checks that `a` reaches `b` again, in the same session.
recovers() {
    local start=${EPOCHREALTIME/./} pause
    within 30 "a reaches b again: $1" reaches a b
    pause=$(((${EPOCHREALTIME/./} - start) / 1000))
    ! has_session_ended || fail "the session has ended: $1"
    say "$1: the session continues, a reaches b after $pause ms"
}

# readdress NAME IP: changes the public address of a NAT. Linux removes the mappings together with the old address.
readdress() {
    ip -n "$1" address flush dev eth0
    connect internet 203.0.113.254 "$1" "$2"
}

for kinds in "easy easy direct" "easy hard relayed*NAT of the peer*" "hard hard relayed*NAT of this node*"; do
    read -r first second route <<<"$kinds"
    nat home 203.0.113.11 "$first"
    nat office 203.0.113.12 "$second"
    begin a home-2 192.168.1.2
    begin b office-2 192.168.1.2
    expect "$route" "$first and $second NAT"
    if [ "$kinds" = "easy easy direct" ]; then
        # Both nodes dial for up to 3 s. They keep the connection that b has dialled, because it has the greater name.
        sleep 3
        readdress office 203.0.113.22
        recovers "new NAT address of the side that dialled"
        readdress home 203.0.113.21
        recovers "new NAT address of the side that accepted"
    elif [ "$first" = hard ]; then
        relay=$(ask a route "${name[b]}")
        [[ $relay == "route relayed by ${name[c]}: "* ]] && relay=c || relay=d
        crash "$relay"
        recovers "death of the relay $relay"
        [ "$relay" = c ] && other=d host=public1 address=one || other=c host=public2 address=two
        start "$relay" ip netns exec "$host" -- --name "$relay@$address.example" --bind "$any:4370" \
            --join "${name[$other]}"
        within 30 "$relay is ready" said "$relay" "* ready"
    fi
    leave b
    leave a
done

# The last NAT of the office is a hard one.
connect internet 203.0.113.254 public3 203.0.113.3
begin b office-2 192.168.1.2
start a ip netns exec public3 -- --name a@203.0.113.3 --join c@one.example
expect direct "hard NAT, the peer can be dialled"
leave b
leave a

nat home 203.0.113.11 easy
begin a home-2 192.168.1.2
begin b home-3 192.168.1.3
expect direct "same NAT"
leave b
leave a
remove home
remove office

if has_ipv6; then
    for host in 3 4; do
        connect internet 2001:db8::ff "wall$host" "2001:db8::$host"
        firewall "wall$host"
    done
    begin a wall3 "[2001:db8::3]"
    begin b wall4 "[2001:db8::4]"
    expect direct "IPv6 firewalls"
    leave b
    nat office 203.0.113.12 easy
    begin b office-2 192.168.1.2
    expect "relayed*IP version*" "only IPv6 and only IPv4"
    leave b
    leave a
else
    say "SKIPPED, because this kernel has no IPv6: IPv6 firewalls; only IPv6 and only IPv4"
fi
for node in d c; do leave "$node"; done
say "All connections are as expected."
