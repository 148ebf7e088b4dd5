#!/usr/bin/env bash
# Checks the working tree against the released commit, which the file `released` names. Needs the history of the
# repository.
#
#   compat/check.sh                       both checks
#   compat/check.sh programs              the released programs compile against this library
#   compat/check.sh processes [FILTER]..  processes of both builds work together, and read each other's files
#
# `RELEASED=COMMIT` selects another commit.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD

wanted=${RELEASED:-$(<compat/released)}
commit=$(git rev-parse --quiet --verify "$wanted^{commit}") ||
    { echo "the history does not contain the released commit $wanted; run \`git fetch --unshallow\`" >&2; exit 1; }

# One target directory for all builds, so that they share the compiled dependencies.
CARGO_TARGET_DIR=$(cargo metadata --no-deps --format-version 1 | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')
export CARGO_TARGET_DIR
work=$CARGO_TARGET_DIR/compat/$commit

# extract DIRECTORY [TAR OPTION]..: replaces the directory by the released commit.
extract() {
    rm -rf "$1"
    mkdir -p "$1"
    git archive "$commit" | tar -x -C "$@"
}

# edit FILE SED OPTION..
edit() {
    sed -E "${@:2}" "$1" >"$1.new"
    mv "$1.new" "$1"
}

# use_library WORKSPACE LIBRARY MEMBER..: lets the members and the tests of an extracted workspace use the library in
# another directory. Cargo identifies the packages inside a workspace by their relative paths, so it would confuse two
# libraries at the roots of two workspaces.
use_library() {
    local workspace=$1 library=$2 member members
    shift 2
    members=$(printf '"%s", ' "$@")
    ln -s "$library" "$workspace.library"
    rm -r "$workspace/src/lib.rs" "$workspace/macros"
    edit "$workspace/Cargo.toml" -e "s|^members = .*|members = [$members]|" -e '/^default-members = /d' \
        -e 's|^name = "distribute"|name = "released-tests"|' \
        -e '/^distribute-macros = /s|version = "[^"]*", ||' \
        -e "/^distribute(-macros)? = /s|path = \"|&../${workspace##*/}.library/|"
    for member in "$@"; do
        edit "$workspace/$member/Cargo.toml" -e '/^\[workspace\]/d' -e '/^\[profile\./,$d' \
            -e "/^distribute = /{s|version = \"[^\"]*\", ||;s|(path = \"[./]*)\"|\1/../${workspace##*/}.library\"|;}"
    done
}

programs() {
    local features
    rm -f "$work/programs.library"
    # With new modification times, because Cargo may have checked the files of another commit.
    extract "$work/programs" -m
    use_library "$work/programs" "$root" cli examples examples/gateway examples/two_nodes
    cp Cargo.lock "$work/programs"
    # Cargo rejects a feature that refers to a missing one, even if it is off.
    features=$(sed -n '/^\[features\]/,/^\[dep/s|^\([a-z][a-z0-9-]*\) = .*|"distribute/\1",|p' "$work/programs/Cargo.toml" | tr -d '\n')
    edit "$work/programs/Cargo.toml" -e "s|^default = .*|released = [$features]|"
    # Deprecations are allowed.
    (cd "$work/programs" && cargo check --workspace --bins --examples --tests)
}

# build NAME WORKSPACE OPTION..: builds the tool and the node program, and copies them to a directory of this name.
build() {
    # With a test, Cargo uses the features of the dev-dependencies, for which it has built the dependencies before.
    (cd "$2" && cargo build -p distribute-cli -p distribute-compat --bins --test compat "${@:3}")
    rm -rf "${work:?}/builds/$1"
    mkdir -p "$work/builds/$1"
    cp "$CARGO_TARGET_DIR"/debug/{distribute,compat-node} "$work/builds/$1"
}

processes() {
    rm -f "$work/processes.library"
    extract "$work/library"
    extract "$work/processes"
    rm -rf "$work/processes/compat"
    cp -pR compat "$work/processes"
    edit "$work/processes/compat/Cargo.toml" -e '/^default = /d'
    use_library "$work/processes" "$work/library" cli compat
    build released "$work/processes"
    build current "$root" --locked
    COMPAT_BUILDS=$work/builds cargo test --locked -p distribute-cli -p distribute-compat --test compat -- --ignored "$@"
}

case ${1-} in
    "") programs; processes ;;
    programs) programs ;;
    processes) processes "${@:2}" ;;
    *) echo "usage: $0 [programs | processes [FILTER]..]" >&2; exit 2 ;;
esac
