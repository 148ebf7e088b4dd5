# Runs the steps of `.ci/run` and `.ci/long`. The step NAME is the function `step_NAME`.

# The libraries. The last three packages enable their features.
documented=(--package={distribute,distribute-entities,distribute-feeds,distribute-http,distribute-macros,distribute-tests,rooms,shops})

work=$(mktemp -d)
declare -A background=()
trap clean_up EXIT

# After a failure, ends the steps in the background. They may have failed too.
clean_up() {
    local name
    for name in "${!background[@]}"; do
        kill -- "-${background[$name]}" 2>/dev/null || true
        ! grep -q '^== FAILED' "$work/$name.log" || cat "$work/$name.log"
    done
    rm -r "$work"
}

# step NAME: runs a step, and ends the script if it fails.
step() {
    local began=$SECONDS status seconds user system TIMEFORMAT='%0R %0U %0S'
    printf '\n== %s\n' "$1"
    # Not within a condition, where the shell would ignore `-e`.
    set +e
    # The outer subshell keeps the CPU time of steps in the background out of this one.
    (time { (set -e; "step_$1") 2>&3; }) 3>&2 2>"$work/$1.time"
    status=$?
    set -e
    [ $status = 0 ] || { printf '== FAILED after %d s: %s\n' $((SECONDS - began)) "$1" >&2; exit 1; }
    read -r seconds user system < <(tail -n 1 "$work/$1.time")
    printf '== ok, %d s: %s\n' "$seconds" "$1"
    printf '%6d %6d  %s\n' "$seconds" $((user + system)) "$1" >>"$work/times"
}

# Sets `PROGRAMS` for the scripts of a step. All steps share one build.
use_programs() {
    [ -s "$work/programs" ] || .ci/build >"$work/programs"
    PROGRAMS=$(<"$work/programs")
    export PROGRAMS
}

# skippable COMMAND..: runs a command whose status 77 says that this machine does not allow it.
skippable() {
    local status=0
    "$@" || status=$?
    [[ $status = 77 && -z ${FORBID_SKIPS-} ]] || return $status
    echo "== SKIPPED: $*" | tee -a "$work/skipped"
}

# provide PROGRAM PACKAGE..: installs Debian's packages if a program is missing. Their services do not start, unless the
# machine has a policy of its own.
provide() (
    ! PATH=$PATH:/usr/sbin command -v "$1" >/dev/null || return 0
    sudo=$([ "$(id -u)" = 0 ] || echo sudo)
    policy=/usr/sbin/policy-rc.d
    $sudo apt-get update || return
    if [ ! -e $policy ]; then
        trap '$sudo rm -f $policy' EXIT
        printf '#!/bin/sh\nexit 101\n' >"$work/policy"
        $sudo install "$work/policy" $policy
    fi
    $sudo env DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends "${@:2}"
)

# Installs the programs of the examples in network namespaces. A script skips itself if one is missing.
provide_for_networks() {
    local pair
    for pair in ip:iproute2 nft:nftables nginx:nginx tinyproxy:tinyproxy-bin openssl:openssl python3:python3; do
        provide "${pair%:*}" "${pair#*:}" || echo "cannot install ${pair#*:}"
    done
}

# begin [--idle] NAME..: runs steps one after the other in the background, in a process group of their own. With the
# option, they take only the CPU time that other steps leave.
begin() {
    local name niceness=0
    if [ "$1" = --idle ]; then
        niceness=19
        shift
    fi
    set -m
    {
        [ $niceness = 0 ] || renice $niceness -p $BASHPID >/dev/null
        for name; do step "$name"; done
    } >"$work/$1.log" 2>&1 </dev/null &
    background[$1]=$!
    set +m
}

# await NAME: waits for the steps in the background that began with this one, and prints their log.
await() {
    local status=0
    wait "${background[$1]}" || status=$?
    unset "background[$1]"
    cat "$work/$1.log"
    return $status
}

# main [NAME]..: runs the named steps, or else the function `all`.
main() {
    local name
    for name; do
        declare -F "step_$name" >/dev/null && continue
        echo "usage: $0 [STEP].." >&2
        echo "steps:" $(compgen -A function step_ | cut -d _ -f 2-) >&2
        exit 2
    done
    for name; do step "$name"; done
    [ $# != 0 ] || all
    printf '\nSeconds of each step; those in the background overlap with others.\n%6s %6s\n' time CPU
    cat "$work/times"
    printf '\nAll is well, after %d s.\n' "$SECONDS"
    [ ! -e "$work/skipped" ] || cat "$work/skipped"
}
