#!/usr/bin/env bash
# Measures the tool and the inspection service with many nodes in one process. Needs Linux and tmux.
#
#   cli/measure.sh tool [NODES]    time of `members` and `doctor`, CPU time and screens of `top`
#   cli/measure.sh idle [NODES]    CPU time of idle clusters with and without inspection, which run at the same time
#
# The default is 200 nodes. DURATION sets the seconds of each measurement of CPU time; the default is 10.
cd "$(dirname "$0")/.."
. tests/scripts/common/cluster.sh
mode=${1:-tool} nodes=${2:-200} duration=${DURATION:-10}
cargo build --quiet --locked --release --package distribute-cli --bins --examples
built=${CARGO_TARGET_DIR:-target}/release

# demo WORD OPTION...: starts a cluster.
demo() {
    "$built/examples/demo" "$nodes" --cookie-file "$work/$1.cookie" "${@:2}" >"$work/$1.log" &
    pid[$1]=$!
}
started() { within 180 "the cluster starts" test -s "$work/$1.log"; }
ticks() { awk '{ print $14 + $15 }' "/proc/${pid[$1]}/stat"; }

# load WORD...: prints the share of a core that each process uses.
load() {
    local -A before
    local word
    for word; do before[$word]=$(ticks "$word"); done
    sleep "$duration"
    for word; do
        awk "BEGIN { printf \"$word: %.2f %% of a core; \", ($(ticks "$word") - ${before[$word]}) * 100 / $(getconf CLK_TCK) / $duration }"
    done
    echo
}

if [ "$mode" = idle ]; then
    demo with-inspection --idle
    demo without-inspection --idle --no-inspection
    started with-inspection
    started without-inspection
    for _ in {1..4}; do load with-inspection without-inspection; done
    exit
fi

demo cluster
started cluster
export DISTRIBUTE_NODE=$(cat "$work/cluster.log") DISTRIBUTE_COOKIE_FILE=$work/cluster.cookie
TIMEFORMAT='%R s'
for _ in {1..10}; do time printf 'members: %d alive after ' "$("$built/distribute" members | grep -c ' alive ')"; done

terminal() { tmux -u -f /dev/null -S "$work/tmux" "$@"; }
shows() { terminal capture-pane -p | grep "$1" >/dev/null; }
pid[top]=$(terminal new-session -d -P -F '#{pane_pid}' "$built/distribute" top)
within 60 "top shows all nodes" shows "^$nodes alive"
for size in 80x24 200x60; do
    terminal resize-window -x "${size%x*}" -y "${size#*x}"
    for view in table connections; do
        printf '\n== %s, %s: %s\n' "$size" "$view" "$(load top cluster)"
        terminal capture-pane -p
        terminal send-keys c
    done
done
terminal send-keys q
unset "pid[top]"
time "$built/distribute" doctor
