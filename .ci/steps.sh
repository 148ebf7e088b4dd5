# Runs the steps of the scripts in this folder. The step NAME is the function `step_NAME`. It is skipped if it ends with the
# status 77, which says that this machine lacks a tool or a right. With `FORBID_SKIPS` set, it then fails.
#
# A script sets `lanes`, which run side by side, and each of which is a list of steps. The steps in `alone` follow them.

export PROPTEST_CASES=${PROPTEST_CASES-256}

script=.ci/${0##*/}
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
alone=

# run_steps [NAME]..: runs these steps, or all of them, and prints their results.
run_steps() {
    local name all failed=()
    all=$(echo ${lanes[*]} $alone)
    [ "${1-}" != --help ] || { usage; exit; }
    for name; do
        [[ " $all " == *" $name "* ]] || { printf 'unknown step: %s\n\n%s\n' "$name" "$(usage)" >&2; exit 2; }
    done
    names=" ${*:-$all} "
    command -v cargo-nextest >/dev/null || cargo install --locked cargo-nextest
    results=$(mktemp -d)
    trap 'kill $(descendants $$) 2>/dev/null || true; wait; rm -rf "$results"' EXIT
    trap 'exit 130' INT TERM

    run_lanes "${lanes[@]}"
    run_lanes "$alone"

    printf '\n%7s %7s\n' seconds CPU
    for name in $(selected $all); do
        cat "$results/$name" && grep -qwE 'ok|SKIPPED' "$results/$name" || failed+=("$name")
    done
    printf '%7d in total\n' $SECONDS
    [ ${#failed[@]} = 0 ] || { echo "FAILED: ${FORBID_SKIPS:+FORBID_SKIPS=1 }${LARGE:+LARGE=1 }$script ${failed[*]}"; exit 1; }
}

usage() {
    sed -n '2,/^[^#]/s/^# \?//p' "$script"
    echo "Steps:" ${lanes[*]} $alone | fold --spaces --width 120
}

# descendants PID: prints the processes below one. A process group would miss the commands of `timeout` and of nextest.
descendants() {
    local child
    for child in $(pgrep --parent "$1"); do
        echo "$child"
        descendants "$child"
    done
}

# selected STEP..: prints those of the steps that the command line names.
selected() {
    local name
    for name; do [[ $names != *" $name "* ]] || echo "$name"; done
}

# run_lanes LANE..: with several lanes, each step writes to a file, and its output appears at its end.
run_lanes() {
    local lane name busy=()
    for lane; do [ -z "$(selected $lane)" ] || busy+=("$lane"); done
    for lane in "${busy[@]}"; do
        (
            # The shell ignores these signals in the background, and the programs of a step would inherit that.
            trap - INT QUIT
            for name in $(selected $lane); do attempt "$name" ${busy[1]+"$target/logs/${script##*/}-$name.log"}; done
        ) &
    done
    wait
}

# attempt STEP [LOG]: runs a step with a temporary directory in `work`, and records its result. Never call it in a condition,
# where the step would ignore `set -e`.
attempt() {
    local work=$results/$1.work result=FAILED seconds user system TIMEFORMAT='%0R %0U %0S'
    mkdir -p "$work" "$target/logs"
    echo "== $1${2:+: writes to $2}"
    set +e
    { time in_subshell "$@"; } 2>"$results/$1"
    case $? in
        0) result=ok ;;
        77) [ -n "${FORBID_SKIPS-}" ] || result=SKIPPED ;;
    esac
    set -e
    read -r seconds user system < <(tail -n 1 "$results/$1")
    printf '%7d %7d  %-8s %s\n' "$seconds" $((user + system)) $result "$1" >"$results/$1"
    [ $# = 1 ] || flock "$results" cat "$2"
    echo "== $1: $result, after $seconds s"
}

in_subshell() (
    [ $# = 1 ] || exec >"$2"
    exec 2>&1
    set -e
    "step_$1"
)

skip() {
    echo "skipped: $*"
    exit 77
}

# need PROGRAM PACKAGE..: installs Debian's packages if a program is missing, or else skips the step.
need() {
    PATH=$PATH:/usr/sbin command -v "$1" >/dev/null || .ci/install "${@:2}" || skip "cannot install ${*:2}"
}

need_for_networks() {
    local pair
    for pair in ip:iproute2 nft:nftables nginx:nginx tinyproxy:tinyproxy-bin openssl:openssl python3:python3; do
        need "${pair%:*}" "${pair#*:}"
    done
}

# use_programs NAME..: adds programs to the optimized build, and sets `PROGRAMS` to their directory.
use_programs() {
    cargo programs --locked "${@/#/--bin=}"
    export PROGRAMS=$target/full
}

# with_mounts SCRIPT COMMAND..: runs a command in a namespace, in which the script mounts file systems.
with_mounts() {
    local enter=(unshare --mount $([ "$(id -u)" = 0 ] || echo --map-root-user) sh -e -c "$1"'; exec "$@"' sh)
    "${enter[@]}" true || skip "cannot mount a small file system"
    "${enter[@]}" "${@:2}"
}

# test_full_disk [VARIABLE=VALUE]..: the tests of entities on a file system of 16 MiB.
test_full_disk() {
    export SMALL_DISK=$work/disk
    mkdir "$SMALL_DISK"
    cargo optimized --locked --test entities --no-run
    with_mounts 'mount -t tmpfs -o size=16m none "$SMALL_DISK"' env "$@" \
        cargo optimized --locked --test entities --profile servers --run-ignored only -E 'test(/^full_disk::/)'
}

# with_power_cuts COMMAND..: each crash of a voter also undoes its writes since the last sync, and its disk can be slow or full.
with_power_cuts() {
    cc -shared -fPIC -o "$work/power_cut.so" entities/tests/replicated/power_cut.c
    POWER_CUTS=1 LD_PRELOAD=$work/power_cut.so "$@"
}
