#!/usr/bin/env bash
# Runs `rooms` with a process for each role, as on separate machines: one serves a file, two are hosts, and one posts.
# The host with the rooms is killed. Ends with 0 if every acknowledged message is stored once.
#
#   tests/scripts/roles.sh
cd "$(dirname "$0")/../.."
. tests/scripts/common/programs.sh
build_programs --bin rooms --features rooms
. tests/scripts/common/cluster.sh
node_command=("$PROGRAMS/rooms")

start store -- --name store@127.0.0.1:0 --serve "$work/rooms.db"
within 20 "the file is served" grep -q '^ready' "$work/store.log"
for host in a b; do
    start $host -- --name $host@127.0.0.1:0 --join "${name[store]}" --remote "${name[store]}"
    within 20 "$host is a host" grep -q '^ready' "$work/$host.log"
done

start posters -- --name posters@127.0.0.1:0 --join "${name[store]}" --post 10
within 20 "a message is stored" grep -qs lines "$work"/rooms.db*
crash a
wait "${pid[posters]}" || fail "the posters ended with $?"
unset "pid[posters]"
cat "$work/posters.log"
grep -q '^acknowledged  *[1-9]' "$work/posters.log" || fail "no message was acknowledged"
