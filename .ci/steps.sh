# Runs the steps of `.ci/run` and `.ci/long`. The step NAME is the function `step_NAME`, and NAME:PART calls it with an argument.

work=$(mktemp -d)
touch "$work/times"
lanes=()
trap clean_up EXIT
trap 'exit 130' INT
# A lane that fails sends this signal.
trap 'status=1; finish' USR1

# descendants PID: prints the processes below one. A process group would miss the commands of `timeout`.
descendants() {
    local child
    for child in $(pgrep -P "$1"); do
        echo "$child"
        descendants "$child"
    done
}

# After a failure or a signal, ends the running steps.
clean_up() {
    trap '' USR1
    kill $(descendants $$) 2>/dev/null || true
    wait
    rm -rf "$work"
}

# attempt STEP: runs a step, and sets `status`. Never call it in a condition, where the step would ignore `set -e`.
attempt() {
    local name=${1%%:*} part=() result=ok seconds user system TIMEFORMAT='%0R %0U %0S'
    [ "$name" = "$1" ] || part=("${1#*:}")
    printf '\n== %s\n' "$1"
    # The outer subshell keeps the CPU time of other steps out of this one. Only `wait` lets a signal end the script at once.
    (
        # The shell ignores these signals in the background, and the programs of a step would inherit that.
        trap - INT QUIT
        set +e
        time { (set -e; step=$1; "step_$name" "${part[@]}") 2>&3; }
    ) 3>&2 2>"$work/$1.time" &
    status=0
    wait $! || status=$?
    [ ! -e "$work/$1.skipped" ] || result=skipped
    [ $status = 0 ] || result=FAILED
    # A killed step has no times.
    read -r seconds user system < <(tail -n 1 "$work/$1.time") || seconds=0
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

# begin NICENESS STEP..: starts a lane, which runs steps one after the other in the background. A failure ends the
# script. The output of a step appears at its end.
begin() {
    local name
    {
        trap - INT QUIT
        trap '[ $? = 0 ] || kill -USR1 $$' EXIT
        renice "$1" -p $BASHPID >/dev/null || true
        for name in "${@:2}"; do
            echo "== started: $name"
            attempt "$name" >"$work/$name.log" 2>&1
            cat "$work/$name.log"
            [ $status = 0 ] || exit 1
        done
    } &
    lanes+=($!)
}

await_lanes() {
    local lane
    for lane in "${lanes[@]}"; do
        wait "$lane" || { status=1; finish; }
    done
}

# Prints the results, and ends the script.
finish() {
    trap '' USR1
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
