#!/usr/bin/env bash
# Three network namespaces as three hosts on one switch, each with an address, a process and a certificate of its own; with
# delay and loss where the kernel has them. One host is cut off and comes back, and every node's view is checked each time.
# At last, one node is killed under load.
#
#   tests/scripts/hosts.sh
#
# Needs `ip` (iproute2) and the right to make namespaces: root, or user namespaces for everybody. Ends with 0 if all is as
# it should be, and with 77, after saying why, where the machine does not allow it.
cd "$(dirname "$0")/../.."
. tests/scripts/common/namespaces.sh
. tests/scripts/common/programs.sh

if [ "${1-}" != --inside ]; then
    require_namespaces bridges "ip link add test type bridge"
    build_programs --bin node --bin certs
    isolate tests/scripts/hosts.sh --inside
fi

. tests/scripts/common/cluster.sh

ip link add switch type bridge
ip link set switch up
for host in 1 2 3; do
    ip netns add "host$host"
    ip link add "port$host" type veth peer name eth0 netns "host$host"
    ip link set "port$host" master switch up
    ip -n "host$host" address add "10.77.0.$host/24" dev eth0
    ip -n "host$host" link set eth0 up
    ip -n "host$host" link set lo up
done

# What a packet meets on its way to a host.
impairments() {
    local host
    if tc qdisc add dev port1 root netem 2>/dev/null; then
        for host in 1 2 3; do tc qdisc replace dev "port$host" root netem delay 10ms 2ms loss 1%; done
        echo "10 ± 2 ms of delay each way, and 1 % of loss"
    elif nft add table bridge faults 2>/dev/null; then
        nft 'add chain bridge faults forward { type filter hook forward priority 0; }'
        nft add rule bridge faults forward ip protocol udp numgen random mod 100 '<' 1 drop
        echo "1 % of loss, but no delay: this kernel has no netem"
    else
        echo "neither delay nor loss: this machine has neither netem nor nft"
    fi
}

say "Three hosts: 10.77.0.1 to 10.77.0.3, with $(impairments)."
# Each host has a certificate in the name of its node, and they share no cookie.
"$PROGRAMS/certs" --out "$work/pki" --node a@10.77.0.1 --node b@10.77.0.2 --node c@10.77.0.3 --node l@10.77.0.9 >/dev/null
identity=(--pki "$work/pki")
start a ip netns exec host1 -- --name a@10.77.0.1
start b ip netns exec host2 -- --name b@10.77.0.2 --join a@10.77.0.1
start c ip netns exec host3 -- --name c@10.77.0.3 --join a@10.77.0.1 --join b@10.77.0.2

for node in a b c; do
    within 30 "$node sees all three alive" answers "$node" who "$(view a=alive b=alive c=alive)"
    within 30 "$node is ready" said "$node" "* ready"
    say "$node: $(ask "$node" who)"
done
[ "$(ask a call c@10.77.0.3 hello)" = "call HELLO" ] || fail "a cannot call c"
say "a called c, whose round trip is $(ask a ping c@10.77.0.3 | cut -d' ' -f2)."

# Isolated ports of a bridge do not reach each other.
for port in port2 port3; do ip link set "$port" type bridge_slave isolated on; done
cut=$SECONDS
say "A firewall separates b from c. Both still reach a."
within 15 "b calls c through a" answers b "call ${name[c]} hello" "call HELLO"
say "b called c after $((SECONDS - cut)) s."
within 30 "the health of b names c" answers b health "health degraded relayed=${name[c]}"
say "b: $(ask b route "${name[c]}"); $(ask b health)"
for port in port2 port3; do ip link set "$port" type bridge_slave isolated off; done
within 30 "b reaches c directly again" answers b "route ${name[c]}" "route direct"
say "The firewall is repaired. b: $(ask b route "${name[c]}"); $(ask b health)"

# Both sides will claim a name that has been somebody's before.
[ "$(ask a register desk)" = "register desk" ] || fail "a cannot register a name"
for node in b c; do within 20 "$node knows the name" answers "$node" names "names desk=${name[a]}"; done
[ "$(ask a unregister desk)" = "unregister desk" ] || fail "a cannot unregister its name"
for node in b c; do within 20 "$node knows that it is free" answers "$node" names names; done

ip link set port3 nomaster
say "The cable of c is pulled."
for node in a b; do
    within 60 "$node sees c dead" answers "$node" who "$(view a=alive b=alive c=dead)"
    say "$node: $(ask "$node" who); $(ask "$node" health)"
done
within 60 "c sees the others dead" answers c who "$(view a=dead b=dead c=alive)"
say "c: $(ask c who); $(ask c health)"
error=$(ask a call c@10.77.0.3 hello)
[[ $error == "error call: "* ]] || fail "a called c, which is cut off: $error"
say "a calls c: $error"
for node in a c; do
    [ "$(ask "$node" register desk)" = "register desk" ] || fail "$node cannot register a name"
done
[ "$(ask b names)" = "names desk=a@10.77.0.1:4370" ] || fail "b sees other names: $(ask b names)"
say "Each side goes on alone, and gives the name \"desk\" to a mailbox of its own."

ip link set port3 master switch
say "The cable is back."
# Which of the two claims is the older one the nodes know; here it is enough that they agree.
agree() {
    owner=$(ask a names | sed -n 's/^names desk=\(.\)@.*/\1/p')
    [ -n "$owner" ] || return 1
    for node in a b c; do answers "$node" names "names desk=${name[$owner]}" || return 1; done
}

for node in a b c; do
    within 60 "$node sees all three alive again" answers "$node" who "$(view a=alive b=alive c=alive)"
done
within 30 "all see one owner of the name" agree
for node in a b c; do say "$node: $(ask "$node" who); $(ask "$node" names)"; done
[ "$owner" = a ] && loser=c || loser=a
within 10 "$loser is told that it lost the name" said "$loser" "* lost desk to ${name[$owner]}"
[ "$(ask a call c@10.77.0.3 hello)" = "call HELLO" ] || fail "a cannot call c again"
say "All three see each other again, $owner has the name, and $loser was told that it lost it."

# The messages draw all reports of the closed port that Linux allows. Without a report, the suspicion alone takes 4 s.
[ "$(ask c register sink)" = "register sink" ] || fail "c cannot register a name"
load=()
for node in a b; do
    [ "$(ask "$node" watch "${name[c]}")" = "watch ${name[c]}" ] || fail "$node cannot monitor c"
    for _ in {1..2000}; do echo "send sink load" && sleep 0.004; done >&"${input[$node]}" &
    load+=($!)
    within 20 "c receives the load of $node" said c "from ${name[$node]}: load"
done
killed=${EPOCHREALTIME//[.,]/}
crash c
for node in a b; do within 20 "the monitor of $node fires" said "$node" "* gone ${name[c]}"; done
took=$(((${EPOCHREALTIME//[.,]/} - killed) / 1000))
kill "${load[@]}" 2>/dev/null || true
((took < 2000)) || fail "c was killed under load, and dead only after $took ms"
say "c is killed under load, and dead for a and b within $took ms."

# A laptop keeps its name when it gets another address.
ip netns add laptop
ip link add port9 type veth peer name eth0 netns laptop
ip link set port9 master switch up
ip -n laptop address add 10.77.0.9/24 dev eth0
ip -n laptop link set eth0 up
ip -n laptop link set lo up
start_laptop() { start l ip netns exec laptop -- --name l@10.77.0.9 --outbound-only --join a@10.77.0.1; }
calls_laptop() { [ "$(ask a call l@10.77.0.9 hello)" = "call HELLO" ]; }
start_laptop
within 30 "a calls the laptop" calls_laptop
ip -n laptop address delete 10.77.0.9/24 dev eth0
ip -n laptop address add 10.77.0.10/24 dev eth0
say "The outbound-only node l@10.77.0.9 moves to 10.77.0.10."
within 30 "a calls the laptop at its new address" calls_laptop
leave l
start_laptop
within 30 "a calls the restarted laptop" calls_laptop
say "a calls l there, also after a restart of l."
leave l

for node in b a; do leave "$node"; done
say "Every node said of every member what it should."
