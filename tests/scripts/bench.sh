#!/usr/bin/env bash
# Compares the example `bench` with `iperf3` and `ping` on emulated paths, and tries its guards. The machine must be idle.
#
#   tests/scripts/bench.sh [MBIT,RTT_MS]..
#
# Needs iproute2, iperf3, ping, Python, and root or user namespaces. Exits with 77 if the machine does not allow the test.
cd "$(dirname "$0")/../.."
. tests/scripts/common/namespaces.sh
. tests/scripts/common/programs.sh

if [ "${1-}" != --inside ]; then
    require iperf3 iperf3
    require ping iputils-ping
    require python3 python3
    require_namespaces "TUN devices" "ip tuntap add mode tun"
    build_programs --workspace --bin bench
    isolate tests/scripts/bench.sh --inside "$@"
fi
shift

. tests/scripts/common/cluster.sh
node_command=("$PROGRAMS/bench")
far() { ip netns exec far "$@"; }
has_devices() { ip link show far >/dev/null 2>&1; }
is_listening() { far ss --listening --tcp --numeric | grep -q :5201; }

# start_path MBIT RTT_MS: also starts the waiting side.
start_path() {
    benches/emulated_path.py "$1" "$2" 0 >"$work/path.log" 2>&1 &
    pid[path]=$!
    within 20 "the path has its devices" has_devices
    ip link set far netns far
    ip address add 192.0.2.1/24 dev near
    ip link set near txqueuelen 5000 up
    far ip address add 192.0.2.2/24 dev far
    far ip link set far txqueuelen 5000 up
    start waiting ip netns exec far -- --name bench@192.0.2.2 --wait
}

# measure LOCAL OPTION..
measure() { "$PROGRAMS/bench" "${identity[@]}" --name "$1@192.0.2.1:0" --join 192.0.2.2 --peer bench "${@:2}"; }

# field FILE PATH: prints a value of a JSON file.
field() { python3 -c "import json, sys; print(json.load(open(sys.argv[1]))$2)" "$1"; }

# agree WHAT OURS THEIRS
agree() {
    local ratio
    ratio=$(awk "BEGIN { printf \"%.3g and %.3g, a ratio of %.2f\", $2, $3, $2 / $3 }")
    awk "BEGIN { exit !(0.9 <= $2 / $3 && $2 / $3 <= 1.1) }" || fail "$1 disagree: $ratio"
    say "  $1: $ratio"
}

ip link set lo up
ip netns add far
far ip link set lo up

for path in ${*:-1,40 10,40 20,150 100,40}; do
    start_path "${path%,*}" "${path#*,}"
    before=$SECONDS
    measure bench-near --json >"$work/ours" 2>"$work/errors" || fail "$(cat "$work/errors")"
    say "At ${path%,*} Mbit/s and ${path#*,} ms, a run takes $((SECONDS - before)) s."
    crash waiting
    far iperf3 --server --one-off >/dev/null &
    within 20 "iperf3 listens" is_listening
    round_trip=$(ping -c 11 -i 0.2 192.0.2.2 | sed -n 's/.*time=\([0-9.]*\).*/\1/p' | sort -n | sed -n 6p)
    iperf3 --client 192.0.2.2 --omit 3 --time 8 --json >"$work/theirs"
    agree "the round trips in ms" "$(field "$work/ours" "['round_trip_ms']")" "$round_trip"
    agree "the uploads in Mbit/s" "$(field "$work/ours" "['rows'][4]['mbit_per_second']")" \
        "$(field "$work/theirs" "['end']['sum_received']['bits_per_second'] / 1e6")"
    crash path
done

start_path 10 40
! measure shop 2>"$work/errors" && grep -q "begins with" "$work/errors" || fail "it takes the name of another node"
measure bench-first >"$work/first.log" 2>&1 &
first=$!
within 30 "the first run has begun" said first "[2/8]"
! measure bench-second 2>"$work/errors" && grep -q "busy" "$work/errors" || fail "two runs share the waiting side"
crash waiting
! wait "$first" && said first "is gone" || fail "the end of the far side is not reported: $(cat "$work/first.log")"
say "It refuses the name of another node and a second run, and fails if the far side dies."
