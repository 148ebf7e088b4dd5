# What the steps of `.ci/run` and `.ci/long` need: the build, the programs of Debian, and a way to skip a check.

# With huge pages, rustc takes about a tenth less time. Its allocator prints a warning if the kernel lacks them.
[ ! -e /sys/kernel/mm/transparent_hugepage ] || export MALLOC_CONF=${MALLOC_CONF-thp:always,metadata_thp:always}

# Sets `PROGRAMS` for the scripts of a step. All steps share one build.
use_programs() {
    if [ -s "$work/programs" ]; then
        PROGRAMS=$(<"$work/programs")
    else
        PROGRAMS=$(.ci/build)
        echo "$PROGRAMS" >"$work/programs"
    fi
    export PROGRAMS
}

# passes_tests COMMAND..: also fails if the command runs no test, for example after a rename.
passes_tests() {
    "$@" | tee "$work/$step.tests"
    grep -q '^test result: ok\. [1-9]' "$work/$step.tests" || { echo "no test has run" >&2; return 1; }
}

# in_test_programs FOLDER ARGUMENT..: runs the test programs of all packages in a folder. `cargo test --package`
# would build them again, with fewer features in their dependencies.
in_test_programs() {
    use_programs
    passes_tests run_test_programs "$@"
}

run_test_programs() {
    local package program
    while read -r -u 3 program package; do
        [[ $package/ == "$1"/* ]] || continue
        echo "-- $package: ${program##*/}"
        (cd "$package" && CARGO_MANIFEST_DIR=$PWD RUST_TEST_THREADS=${RUST_TEST_THREADS:-4} "$program" "${@:2}") || return
    done 3<"$PROGRAMS/tests/all"
}

# Prints the names of the tests that `.ci/run` leaves to `.ci/long`.
long_tests() { grep -v '^#' .ci/long-tests; }

# skippable COMMAND..: runs a command whose status 77 says that this machine does not allow it.
skippable() {
    local status=0
    "$@" || status=$?
    [[ $status = 77 && -z ${FORBID_SKIPS-} ]] || return $status
    echo "== SKIPPED: $*" | tee -a "$work/$step.skipped"
}

# provide PROGRAM PACKAGE..: installs Debian's packages if a program is missing. Their services do not start, unless the
# machine has a policy of its own.
provide() (
    ! PATH=$PATH:/usr/sbin command -v "$1" >/dev/null || return 0
    # Steps of other lanes may also install.
    exec 8<.ci
    flock 8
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
