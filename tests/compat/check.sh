#!/usr/bin/env bash
# Checks the working tree against the releases that the file `releases` lists. Needs the history of the repository, and
# PostgreSQL, which `.ci/entities` installs and starts.
#
#   check.sh                       all checks
#   check.sh programs              the released programs compile against this library
#   check.sh processes [FILTER]..  processes of two builds work together, and read each other's files
#   check.sh voters [FILTER]..     the same for the replicated store
#   check.sh build                 builds only the processes of the releases
#   check.sh run [FILTER]..        `processes` without that build
#   check.sh save-files            lets a new release write its folder in `files`
#
# `RELEASED=VERSION` or `RELEASED=COMMIT` selects one of the releases. `PROGRAMS` is the result of `.ci/build`.
# `RELEASED_PROFILE=dev` builds the releases sooner, but their nodes then cannot keep up with the load of `large::`.
set -euo pipefail
cd "$(dirname "$0")/../.."
root=$PWD

# One target directory for all builds, so that they share the compiled dependencies.
CARGO_TARGET_DIR=$(cargo metadata --no-deps --format-version 1 | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')
export CARGO_TARGET_DIR

# for_releases FUNCTION ARGUMENT..: calls the function with `version`, `commit` and `work` of each selected release.
for_releases() {
    local releases version commit work
    releases=$(grep -F -- "${RELEASED-}" tests/compat/releases) || { echo "tests/compat/releases does not list $RELEASED" >&2; exit 1; }
    while read -r -u 3 version commit; do
        git cat-file -e "$commit" || { echo "the history lacks the commit $commit; run \`git fetch --unshallow\`" >&2; exit 1; }
        work=$CARGO_TARGET_DIR/compat/$version
        echo "-- $1: $version"
        "$@"
    done 3<<<"$releases"
}

# extract DIRECTORY [TAR OPTION]..: replaces the directory by the released commit.
extract() {
    rm -rf "$1"
    mkdir -p "$1"
    git archive "$commit" | tar -x -C "$1" --exclude .cargo "${@:2}"
}

# edit FILE SED OPTION..
edit() {
    sed -E "${@:2}" "$1" >"$1.new"
    mv "$1.new" "$1"
}

# use_library WORKSPACE LIBRARY MEMBER..: lets the members and the tests of an extracted workspace use the
# libraries in another directory. Cargo identifies the packages inside a workspace by their relative paths, so it would
# confuse two libraries at the roots of two workspaces.
use_library() {
    local workspace=$1 library=$2 member members
    shift 2
    members=$(printf '"%s", ' "$@")
    rm -rf "$workspace/macros"
    echo '//! Empty.' >"$workspace/src/lib.rs"
    for member in entities feeds http; do
        [ ! -e "$workspace/$member" ] || echo '//! Empty.' >"$workspace/$member/src/lib.rs"
    done
    edit "$workspace/Cargo.toml" -e "s|^members = .*|members = [$members]|" -e '/^default-members = /d'
    for member in "$@"; do
        edit "$workspace/$member/Cargo.toml" -e '/^\[workspace\]/d'
    done
    for member in . "$@"; do
        edit "$workspace/$member/Cargo.toml" -e '/^\[profile\./,/^$/d' \
            -e '/^\[package\]/,/^version/s#^name = "(distribute(-entities|-feeds|-http)?)"#name = "released-\1"#' \
            -e '/^distribute(-macros|-entities|-feeds|-http)? = /s|version = "[^"]*", ||' \
            -e "s#^(distribute-?(macros|entities|feeds|http)? = .*path = )\"[^\"]*\"#\1\"$library/\2\"#"
    done
    cp Cargo.lock "$workspace"
}

# is_since VERSION: whether the selected release is this one or a later one.
is_since() { printf '%s\n' "$1" "$version" | sort --check=quiet --version-sort; }

# require_features MANIFEST PACKAGE: demands the features of a released manifest from the current package. Cargo rejects a
# feature that refers to a missing one, even if it is off.
require_features() {
    local features
    features=$(sed -n "/^\[features\]/,/^\[dep/s|^\([a-z][a-z0-9-]*\) = .*|\"$2/\1\",|p" "$1" | tr -d '\n')
    edit "$1" -e "s|^default = .*|released = [$features]|"
}

programs() {
    local stamp=$CARGO_TARGET_DIR/compat/programs.stamp inputs
    inputs="$commit $root $(cat Cargo.lock tests/compat/check.sh | cksum)"
    if ! grep -qsxF "$inputs" "$stamp"; then
        rm -f "$stamp"
        extract_programs
        echo "$inputs" >"$stamp"
    fi
    # Deprecations are allowed.
    (cd "$work/programs" && cargo check --workspace --lib --bins --examples --tests)
}

extract_programs() {
    local member members=()
    # With new modification times, because Cargo may have checked the files of another commit.
    extract "$work/programs" -m
    require_features "$work/programs/Cargo.toml" distribute
    # Earlier releases already depend on themselves.
    ! is_since 0.1.2 || edit "$work/programs/Cargo.toml" -e 's|^\[dev-dependencies\]|&\ndistribute = { path = "." }|'
    for member in $(cd "$work/programs" && echo cli entities examples examples/* feeds http http/checks examples/auction/replicated tests tests/{replicated,slow,srv,telemetry}); do
        [ ! -e "$work/programs/$member/Cargo.toml" ] || members+=("$member")
    done
    if is_since 0.1.1; then
        require_features "$work/programs/entities/Cargo.toml" distribute-entities
        # Its tests use its optional dependencies directly.
        edit "$work/programs/entities/Cargo.toml" -e 's|^\[features\]|&\ndefault = ["metrics", "postgres", "sqlite"]|'
    fi
    if is_since 0.1.3; then
        require_features "$work/programs/feeds/Cargo.toml" distribute-feeds
        edit "$work/programs/feeds/Cargo.toml" -e 's|^\[features\]|&\ndefault = ["metrics"]|'
    fi
    if is_since 0.1.4; then
        require_features "$work/programs/http/Cargo.toml" distribute-http
        edit "$work/programs/http/Cargo.toml" -e 's|^\[features\]|&\ndefault = ["entities", "feeds"]|'
    fi
    for member in entities feeds http; do
        ! grep -qs '^distribute = { version = "0' "$work/programs/$member/Cargo.toml" || keep_library "$member"
    done
    use_library "$work/programs" "$root" "${members[@]}"
}

# keep_library MEMBER: adds a copy of a released library to `members`. It accepts later versions of the other crates, so
# their hidden items must stay.
keep_library() {
    local copy=$work/programs/$1-library
    mkdir "$copy"
    cp -R "$work/programs/$1"/{Cargo.toml,src} "$copy"
    edit "$copy/Cargo.toml" -e "s|^name = \"distribute-$1\"|name = \"$1-library\"|" \
        -e '/^\[dev-dependencies\]/,/^$/d' -e '/^\[\[(bench|test)\]\]/,/^$/d' -e '/^released = /d'
    # Its unit tests need the removed dependencies.
    edit "$copy/Cargo.toml" -e '/^\[lib\]/,/^$/d' -e 's|^\[features\]|[lib]\ntest = false\n\n&|'
    members+=("$1-library")
}

# Builds the tool and the node program of a release.
build() {
    local manifest=$work/processes/compat/Cargo.toml profile=${RELEASED_PROFILE:-full}
    extract "$work/library"
    extract "$work/processes"
    rm -rf "$work/processes/compat"
    cp -pR tests/compat "$work/processes"
    rm -r "$work/processes/compat/replicated"
    edit "$manifest" -e "s|^default = .*|default = [\"since-${version//./-}\"]|" -e '/^distribute-tests = /d' -e '/^strict-tokio = /d'
    if is_since 0.1.5; then
        edit "$manifest" -e 's|^default = \[|&"replicated", |'
    else
        edit "$manifest" -e 's|^replicated = .*|replicated = []|'
    fi
    is_since 0.1.4 || edit "$manifest" -e '/^distribute-http = /d'
    is_since 0.1.3 || edit "$manifest" -e '/^distribute-feeds = /d' -e 's|"guests", ||'
    is_since 0.1.2 || edit "$manifest" -e 's|, features = \["tunnel"\]||'
    is_since 0.1.1 || edit "$manifest" -e '/^distribute-entities = /d'
    edit "$work/processes/cli/Cargo.toml" -e '/^distribute-tests = /d'
    use_library "$work/processes" "$work/library" cli compat
    # With the profile `full`, these programs would replace the current ones.
    local target=$CARGO_TARGET_DIR
    [ "$profile" = dev ] || target+=/compat/build
    # A release never changes, so it gains nothing from the incremental builds of `.ci/changed`.
    (cd "$work/processes" && CARGO_INCREMENTAL=0 cargo build --profile "$profile" --target-dir "$target" --workspace --bin distribute --bin compat-node)
    rm -rf "$work/bin"
    mkdir "$work/bin"
    cp "$target/${profile/dev/debug}"/{distribute,compat-node} "$work/bin"
}

run() {
    local other name skips=()
    while read -r other _; do
        if is_since "$other"; then skips+=(--skip "before_${other//./_}::"); else skips+=(--skip "since_${other//./_}::"); fi
    done <tests/compat/releases
    PROGRAMS=${PROGRAMS:-$(.ci/build)}
    export PROGRAMS COMPAT_RELEASE=$version RELEASED_PROGRAMS=$work/bin RUST_TEST_THREADS=${RUST_TEST_THREADS:-4}
    .ci/entities "$PROGRAMS/tests/compat" --ignored "${skips[@]}" --skip large:: "$@"
    # Each of these has 40 busy processes. Beside them, the nodes of other tests would miss their deadlines.
    for name in $("$PROGRAMS/tests/compat" --ignored --list "$@" | sed -n 's/^\(large::.*\): test$/\1/p'); do
        "$PROGRAMS/tests/compat" --ignored --exact "$name"
    done
}

# The tests of the replicated store, which has a build of its own.
run_voters() {
    is_since 0.1.5 || return 0
    PROGRAMS=${PROGRAMS:-$(.ci/build)}
    PROGRAMS=$PROGRAMS COMPAT_RELEASE=$version RELEASED_PROGRAMS=$work/bin cargo replicated --test voters -- --ignored "$@"
}

save_files() {
    local files=$root/tests/compat/files/$version
    [ ! -e "$files" ] || return 0
    build
    rm -rf "$work/files"
    COMPAT_SAVE_FILES=$work/files run new_files_of_the_release
    COMPAT_SAVE_FILES=$work/files run_voters new_files_of_the_release
    rm -f "$work"/files/{,replicated/,replicated/*/}{cookie,*.lock,*.log,*-reserve,*-shm}
    mv "$work/files" "$files"
}

case ${1-} in
    "") for_releases programs; for_releases build; for_releases run; for_releases run_voters ;;
    programs | build | run) for_releases "$@" ;;
    processes) for_releases build; for_releases run "${@:2}" ;;
    voters) for_releases build; for_releases run_voters "${@:2}" ;;
    save-files) for_releases save_files ;;
    *) echo "usage: $0 [programs | processes [FILTER].. | voters [FILTER].. | build | run [FILTER].. | save-files]" >&2; exit 2 ;;
esac
