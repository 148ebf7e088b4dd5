#!/usr/bin/env bash
# Runs the commands of the chapter "Across networks" behind real Linux NATs: two homes with the same private addresses, and
# a cloud machine whose public address is not its own.
#
#   tests/scripts/homes.sh
#
# Needs `ip` (iproute2), `nft` (nftables), and root or user namespaces. Exits with 0 if all results are as expected, and with
# 77 if the machine does not allow the test.
cd "$(dirname "$0")/../.."
. tests/scripts/common/namespaces.sh
. tests/scripts/common/programs.sh
. tests/scripts/common/nats.sh

if [ "${1-}" != --inside ]; then
    require_nats
    build_programs --workspace --bin distribute --bin bench --bin chat --bin node
    isolate tests/scripts/homes.sh --inside
fi

. tests/scripts/common/cluster.sh
chapter=$PWD/docs/guide/networks.md
PROGRAMS=$(realpath "$PROGRAMS")
PATH=$PROGRAMS:$PATH
node_command=("$PROGRAMS/node" --script)
identity=()
public=203.0.113.10

# commands TEXT: prints the first block of the chapter that contains the text, with the address of the public machine.
commands() {
    awk -v text="$1" '/^```sh/ { block = ""; inside = 1; next }
        /^```/ && inside { inside = 0; if (index(block, text)) { printf "%s", block; found = 1; exit } }
        inside { block = block $0 "\n" }
        END { exit !found }' "$chapter" | sed "s/203\.0\.113\.10/$public/; s/^cargo run .*--bin \([a-z]*\) --/\1/"
}

# operate TEXT [PREFIX]..: runs a block in the directory of the operator, and keeps its output in $work/output.
operate() {
    local block
    block=$(commands "$1") || fail "the chapter has no block with $1"
    (cd "$work/operator" && "${@:2}" bash -e -c "$block") >"$work/output" 2>&1 || fail "$block: $(cat "$work/output")"
}

# Starts with empty directories on all machines.
reset() {
    rm -rf "$work"/{operator,cloud,ann,bob}
    mkdir "$work"/{operator,cloud,ann,bob}
}

# deliver WORD..: copies the files of these nodes to their machines.
deliver() {
    local node
    for node; do cp -p "$work/operator/$node.node" "$work/$node/"; done
}

declare -A machine=([cloud]=cloud-2 [ann]=home-2 [bob]=office-2)

# launch WORD..: starts the programs of the chapter on their machines.
launch() {
    local node command
    for node; do
        command=$(commands "distribute relay" | grep -F "$node.node")
        rm -f "$work/$node.in"
        mkfifo "$work/$node.in"
        exec {input[$node]}<>"$work/$node.in"
        : >"$work/$node.log"
        (cd "$work/$node" && RUST_LOG=distribute=info exec ip netns exec "${machine[$node]}" bash -c "exec $command") \
            <"$work/$node.in" >"$work/$node.log" 2>&1 &
        pid[$node]=$!
    done
}

stop_relay() {
    kill -TERM "${pid[cloud]}"
    wait "${pid[cloud]}" || fail "the relay ended with $?"
    unset "pid[cloud]"
}

lines=0
# tells FROM TO
tells() {
    echo "line $((++lines))." >&"${input[$1]}"
    within 20 "$2 gets a line of $1" said "$2" "$1: line $lines."
}

chat() {
    within 60 "ann sees bob" said ann "* bob is here"
    within 60 "bob sees ann" said bob "* ann is here"
    tells ann bob
    tells bob ann
}

# has_route TEXT WORD: whether the `doctor` of the chapter that contains the text succeeds, and prints the word.
has_route() {
    operate "$1" ip netns exec home-3
    grep -q "$2" "$work/output"
}

# measure ROUTE [SED]: runs the benchmark beside the chat. The expression changes its commands.
measure() {
    local commands
    commands=$(commands "--bin bench" | sed "s/ *#.*//; ${2-}")
    (cd "$work/operator" && exec ip netns exec office-2 bash -c "exec $(head -n 1 <<<"$commands")") >"$work/bench.log" 2>&1 &
    pid[bench]=$!
    (cd "$work/operator" && ip netns exec home-2 bash -c "$(tail -n 1 <<<"$commands") --seconds 0.2") >"$work/output" 2>&1 ||
        fail "bench: $(cat "$work/output")"
    grep -q "^route  *$1" "$work/output" || fail "the route of bench is not $1: $(cat "$work/output")"
    kill -TERM "${pid[bench]}"
    wait "${pid[bench]}" || fail "the waiting side ended with $?"
    unset "pid[bench]"
    tells ann bob
}

# cloud NAME PUBLIC-IP: a machine behind a NAT that forwards the port of the relay to it.
cloud() {
    nat "$1" "$2" easy
    ip netns exec "$1" nft -f - <<END
delete table inet firewall
table ip nat {
    chain in { type nat hook prerouting priority -100; iifname "eth0" udp dport 4370 dnat to 192.168.1.2; }
}
END
}

homes() {
    nat home 203.0.113.11 "$1"
    nat office 203.0.113.12 "$1"
}

ip netns add internet
router internet
echo "127.0.0.1 localhost" >"$work/hosts"
mount --bind "$work/hosts" /etc/hosts
cloud cloud 203.0.113.10

homes easy
reset
operate "cookie new"
deliver cloud ann bob
launch ann bob
for node in ann bob; do within 20 "$node has started" said "$node" "node $node@"; done
launch cloud
chat
said cloud "Open UDP port 4370" || fail "the relay does not name its port"
within 30 "doctor finds a direct route" has_route "--node-file ann.node doctor" direct
measure direct
(cd "$work/cloud" && ip netns exec cloud-2 distribute --node-file cloud.node members) >"$work/output" 2>&1 ||
    fail "the tool does not reach the relay on its own machine: $(cat "$work/output")"
say "With a cookie, easy NATs and a relay that starts last, ann and bob chat directly."
crash ann bob
stop_relay

# Both forget the option, and have the same private address.
for node in ann bob; do
    (cd "$work/operator" && distribute node new "$node@192.168.1.2" --join "$public" --out "$node.node" --force) >/dev/null
done
deliver ann bob
launch cloud ann bob
chat
say "They also chat without --outbound-only, at the same private address."
crash ann bob
stop_relay

homes hard
reset
operate "authority new"
deliver cloud ann bob
launch cloud ann bob
chat
within 30 "doctor finds a relayed route" has_route "--node-file admin.node doctor" relayed
operate "node new bench-"
measure relayed 's/--node-file \([a-z.]*\) --name [^ ]*/--node-file bench-\1/'
grep -q "a relay forwards at most" "$work/output" || fail "bench does not mention the limit of the relay"
say "With certificates and hard NATs, they chat through the relay."
crash ann bob

for node in ann bob; do
    start "$node" env RUST_LOG=distribute=info ip netns exec "${machine[$node]}" -- --node-file "$work/$node/$node.node"
    within 60 "$node is ready" said "$node" "* ready"
done
reaches() { [ "$(ask "$1" call "${name[$2]}" hello)" = "call HELLO" ]; }
within 30 "ann reaches bob" reaches ann bob
touch "$work/loading"
failures=$(grep -c "^error call" "$work/ann.log" || true)
while [ -e "$work/loading" ]; do echo "call ${name[bob]} load" && sleep 0.01; done >&"${input[ann]}" &
load=$!
calls() { grep -c "^call LOAD" "$work/ann.log" || true; }
has_called() { (($(calls) >= $1)); }
operate "node renew"
for node in bob cloud; do (cd "$work/operator" && distribute node renew "$node.node" --authority pki) >/dev/null; done
for node in ann cloud bob; do
    within 30 "ann calls" has_called $(($(calls) + 100))
    deliver "$node"
    within 20 "$node applies its certificate" said "$node" "trust changed"
done
# Both homes at once, and as often as the nodes read their files.
changes() { grep -c "trust changed" "$work/$1.log"; }
has_changed() { (($(changes "$1") >= $2)); }
for round in 2 3 4 5; do
    for node in ann bob; do (cd "$work/operator" && distribute node renew "$node.node" --authority pki) >/dev/null; done
    deliver ann bob
    for node in ann bob; do within 20 "$node applies its certificate" has_changed "$node" "$round"; done
done
within 30 "ann calls" has_called $(($(calls) + 300))
rm "$work/loading"
wait "$load"
within 30 "ann has read all calls" answers ann ready ready
[ "$(grep -c "^error call" "$work/ann.log" || true)" = "$failures" ] || fail "a call has failed during the renewals"
say "All three have renewed their certificates during $(calls) calls, of which none has failed."

operate "node revoke"
grep -q "ann@laptop" "$work/output" || fail "revoke does not say where to copy the list"
for node in cloud ann; do cp "$work/operator/pki/revoked.pem" "$work/$node/"; done
within 20 "the relay applies the list" has_changed cloud 2
within 20 "ann drops bob" said ann "session ${name[bob]} down"
is_refused() { said bob "revoked"; }
crash bob
start bob env RUST_LOG=distribute=info ip netns exec office-2 -- --node-file "$work/bob/bob.node"
within 30 "the relay refuses the thief" is_refused
! said bob "* ready" || fail "the thief has joined"
say "bob is revoked, and cannot return. No other node has restarted."
crash ann bob
stop_relay

homes easy
reset
public=relay.example
operate "authority new"
deliver cloud ann bob
launch cloud ann bob
for node in ann bob; do within 20 "$node has started" said "$node" "node $node@"; done
echo "203.0.113.10 relay.example" >>"$work/hosts"
chat
say "They chat although the DNS name of the relay failed at their start."
stop_relay
cloud cloud 203.0.113.20
printf '127.0.0.1 localhost\n203.0.113.20 relay.example\n' >"$work/hosts"
launch cloud
for node in ann bob; do within 90 "$node finds the relay again" said cloud "session started peer=$node@"; done
tells ann bob
say "They find the relay after that name has changed its address."
crash ann bob
stop_relay

reset
cloud sky 203.0.113.30
machine[cloud]=sky-2
both="--join 203.0.113.20 --join 203.0.113.30"
(
    cd "$work/operator"
    distribute cookie new cluster.cookie
    distribute node new sky@203.0.113.30 $both --bootstrap-expect 1 --out cloud.node
    for node in ann bob; do distribute node new "$node@pc" $both --outbound-only --out "$node.node"; done
) >/dev/null
deliver cloud ann bob
launch cloud ann bob
chat
say "They chat after a start with only one of two relays."
crash ann bob
stop_relay

remove cloud
cloud home 203.0.113.11
nat office 203.0.113.12 hard
reset
(cd "$work/operator" && distribute cookie new cluster.cookie)
operate "ann@203.0.113.11"
deliver ann bob
launch bob ann
chat
operate "--node-file ann.node doctor" ip netns exec office-2
grep -q direct "$work/output" || fail "bob has no direct route to the forwarded port"
operate "--node-file ann.node doctor" ip netns exec home-2
say "With a forwarded port and no public machine, they chat directly."
