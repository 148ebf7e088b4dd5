# Sourced by the scripts that run programs, at the top of the repository.

# build_programs OPTION..: runs `cargo build`, and sets `PROGRAMS` to the directory of the programs. Does nothing if the
# caller of the script has set that variable.
build_programs() {
    [ -z "${PROGRAMS-}" ] || return 0
    cargo build --quiet --locked "$@" || exit
    PROGRAMS=$(cd "${CARGO_TARGET_DIR:-target}/debug" && pwd)
    export PROGRAMS
}
