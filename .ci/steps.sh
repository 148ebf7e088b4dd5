# Runs the steps of `.ci/run` and `.ci/long`. The step NAME is the function `step_NAME`, and NAME:PART calls it with an argument.

work=$(mktemp -d)
touch "$work/times"
lanes=()
# Each lane writes its exit status here.
mkfifo "$work/ends"
exec 9<>"$work/ends"
trap clean_up EXIT

# After a failure, ends the steps in the background.
clean_up() {
    local lane
    for lane in "${lanes[@]}"; do
        kill -- "-$lane" 2>/dev/null || true
    done
    rm -rf "$work"
}

# attempt STEP: runs a step, and sets `status`. Never call it in a condition, where the step would ignore `set -e`.
attempt() {
    local name=${1%%:*} part=() result=ok seconds user system TIMEFORMAT='%0R %0U %0S'
    [ "$name" = "$1" ] || part=("${1#*:}")
    printf '\n== %s\n' "$1"
    set +e
    # The outer subshell keeps the CPU time of other steps out of this one.
    (time { (set -e; step=$1; "step_$name" "${part[@]}") 2>&3; }) 3>&2 2>"$work/$1.time"
    status=$?
    set -e
    [ ! -e "$work/$1.skipped" ] || result=skipped
    [ $status = 0 ] || result=FAILED
    read -r seconds user system < <(tail -n 1 "$work/$1.time")
    printf '== %s, %d s: %s\n' $result "$seconds" "$1"
    printf '%6d %6d  %-8s %s\n' "$seconds" $((user + system)) $result "$1" >>"$work/times"
}

# matches STEP NAME..: whether one of the names is the step, or has the step as a part. Without names, each step matches.
matches() {
    local name
    [ $# != 1 ] || return 0
    for name in "${@:2}"; do
        [[ $1 != "$name" && $1 != "$name":* ]] || return 0
    done
    return 1
}

# check_names NAME..: ends the script unless each name matches one of `steps`.
check_names() {
    local name step
    for name; do
        for step in "${steps[@]}"; do
            ! matches "$step" "$name" || continue 2
        done
        [ "$name" = --help ] || printf 'unknown step: %s\n\n' "$name" >&2
        sed -n '2,/^[^#]/s/^# \?//p' ".ci/${0##*/}" >&2
        printf '\nsteps: %s\n' "${steps[*]}" | fold -s -w 120 >&2
        exit 2
    done
}

# begin NICENESS STEP..: starts a lane, which runs steps one after the other in the background, up to the first failure. The
# output of a step appears at its end.
begin() {
    local name
    # A process group of its own lets `clean_up` end all processes of the lane.
    set -m
    {
        trap 'echo $? >&9' EXIT
        renice "$1" -p $BASHPID >/dev/null || true
        for name in "${@:2}"; do
            echo "== started: $name"
            attempt "$name" >"$work/$name.log" 2>&1 9>&-
            cat "$work/$name.log"
            [ $status = 0 ] || exit 1
        done
    } </dev/null &
    lanes+=($!)
    set +m
}

# Waits for all lanes, and ends the script as soon as one fails.
await_lanes() {
    local lane
    for lane in "${lanes[@]}"; do
        read -r -u 9 status
        [ "$status" = 0 ] || finish
    done
    lanes=()
}

# Prints the results, and ends the script.
finish() {
    printf '\nSeconds of each step; those of different lanes overlap.\n%6s %6s\n' time CPU
    cat "$work/times"
    find "$work" -maxdepth 1 -name '*.skipped' -exec cat {} +
    if [ "${status-0}" != 0 ] || grep -q FAILED "$work/times"; then
        printf '\nFAILED, after %d s.\n' "$SECONDS"
        exit 1
    fi
    printf '\nAll is well, after %d s.\n' "$SECONDS"
    exit 0
}
