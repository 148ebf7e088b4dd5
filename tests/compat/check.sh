#!/usr/bin/env bash
# Checks the working tree against the previous release, whose version and commit are in the file `previous-release`. Needs
# the history of the repository, cargo-nextest, and PostgreSQL, which `.ci/postgres` installs and starts.
#
#   check.sh                       all checks except for `api`
#   check.sh programs              its examples and the programs of its manual compile against this library
#   check.sh api                   cargo-semver-checks finds only the breaks in the file `breaks`
#   check.sh processes [FILTER]..  processes of both builds work together, and read each other's files
#   check.sh build                 builds only the processes of the release
#   check.sh run [FILTER]..        `processes` without that build
#   check.sh save-files            lets a new release write its folder in `files`
set -euo pipefail
cd "$(dirname "$0")/../.."
root=$PWD

# One target directory for all builds, so that they share the compiled dependencies.
CARGO_TARGET_DIR=$(cargo metadata --no-deps --format-version 1 | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')
export CARGO_TARGET_DIR

read -r version commit <tests/compat/previous-release
git cat-file -e "$commit" || { echo "the history lacks the commit $commit; run \`git fetch --unshallow\`" >&2; exit 1; }
work=$CARGO_TARGET_DIR/compat/$version
export RELEASED_PROGRAMS=$work/bin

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

# use_library WORKSPACE LIBRARY MEMBER..: reduces an extracted workspace to these members without their tests, and lets them
# use the libraries in another directory. Cargo identifies the packages inside a workspace by their relative paths, so it
# would confuse two libraries at the roots of two workspaces.
use_library() {
    local workspace=$1 library=$2 member members
    shift 2
    members=$(printf '"%s", ' "$@")
    echo '//! Empty.' >"$workspace/src/lib.rs"
    edit "$workspace/Cargo.toml" -e "s|^members = .*|members = [$members]|" -e '/^default-members = /d' \
        -e 's|^name = "distribute"|name = "released-distribute"|'
    for member in "$@"; do
        edit "$workspace/$member/Cargo.toml" -e '/^\[workspace\]/d'
    done
    for member in . "$@"; do
        edit "$workspace/$member/Cargo.toml" -e '/^\[(profile\.|dev-dependencies)/,/^$/d' \
            -e '/^distribute(-macros|-entities|-feeds|-http)? = /s|version = "[^"]*", ||' \
            -e "s#^(distribute-?(macros|entities|feeds|http)? = .*path = )\"[^\"]*\"#\1\"$library/\2\"#"
    done
    cp Cargo.lock "$workspace"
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
    (cd "$work/programs" && cargo check --workspace --exclude released-distribute --all-features)
}

extract_programs() {
    local manifests
    # With new modification times, because Cargo may have checked the files of another commit.
    extract "$work/programs" -m
    extract_manual
    manifests=($(cd "$work/programs" && find examples -name Cargo.toml))
    use_library "$work/programs" "$root" manual "${manifests[@]%/Cargo.toml}"
    # If a break affects these programs, apply its upgrade step from the changelog here, with `edit`.
    local file changed='\.strict(_names)?\(\)|close_on_loss|existing_vote_dir|ReplicatedStore::backup|&self.*StreamSender<'
    for file in $(grep -rlE --include '*.rs' "$changed" "$work/programs/examples" "$work/programs/manual"); do
        edit "$file" -e 's/\.(strict|strict_names|close_on_loss)\(\)//; s/existing_vote_dir/vote_dir/' \
            -e 's/ReplicatedStore::backup/ReplicatedStore::salvage/' \
            -e '/&self.*StreamSender<.*\{$/,/^    \}$/{ s/return(;| \})/return Ok(())\1/; s/^    \}$/    Ok(()) }/; }' \
            -e 's/(&self.*StreamSender<.*>\))/\1 -> distribute::rpc::StreamResult/' \
            -e 's/admission\.abort\((.*)\);/return Err(\1.into());/'
    done
}

# Adds a package with a module for each block of Rust in the manual. A closure lets a block end with a result, as in rustdoc.
extract_manual() (
    cd "$work/programs"
    mkdir -p manual/src
    cat >manual/Cargo.toml <<'END'
[package]
name = "manual"
edition = "2024"

[dependencies]
axum = { workspace = true, features = ["json"] }
distribute = { path = "..", features = ["guests", "metrics", "opentelemetry", "sim", "srv", "tower", "tunnel"] }
distribute-entities = { path = "../entities", features = ["guests", "metrics", "postgres", "replicated"] }
distribute-feeds = { path = "../feeds", features = ["guests", "metrics"] }
distribute-http = { path = "../http", features = ["entities", "feeds"] }
schemars.workspace = true
serde = { workspace = true, features = ["derive"] }
serde_json.workspace = true
tempfile.workspace = true
tokio = { workspace = true, features = ["full", "test-util"] }
tower = { workspace = true, features = ["filter", "limit", "load-shed", "util"] }
tower-http = { version = "0.7", features = ["cors"] }
tracing.workspace = true
tracing-subscriber = { workspace = true, features = ["fmt"] }
END
    awk 'BEGIN { print "#![allow(unused)]" }
        /^ *```rust/ { is_rust = 1; print "mod block_" ++blocks " { fn block() { let _ = || { // " FILENAME ":" FNR; next }
        /^ *```/ && is_rust { is_rust = 0; print "}; } }" }
        is_rust { sub(/^ *#( |$)/, ""); print }' README.md docs/*.md docs/guide/*.md >manual/src/lib.rs
)

# compare PACKAGE OPTION..: `--release-type minor` reports each break, whatever the version number says.
compare() {
    local report findings
    report=$(cargo semver-checks --color never --package "$1" --baseline-rev "$commit" --release-type minor "${@:2}") && return
    echo "$report"
    findings=$(sed -n '/^Failed in:/,/^$/s/^  //p' <<<"$report")
    [ -n "$findings" ] || return 1
    ! grep -vwFf <(breaks) <<<"$findings" || { echo "tests/compat/breaks lacks the items above" >&2; return 1; }
}

breaks() { sed '/^#/d; /^$/d' tests/compat/breaks; }

# The feature `internals` is not public.
api() {
    local name features
    while read -r name; do
        grep -qF -- "$name" CHANGELOG.md || { echo "CHANGELOG.md does not name the break $name" >&2; exit 1; }
    done < <(breaks)
    for features in aws-lc-rs,guests,macros,metrics,sim,srv,tower,tunnel aws-lc-rs,macros ring; do
        compare distribute --only-explicit-features --features "$features"
    done
    compare distribute-entities --default-features --features guests,metrics,postgres,replicated
    compare distribute-feeds --default-features --features guests,metrics
    compare distribute-http --default-features --features entities,feeds
}

# Builds the tool of the release, and today's node program with its library.
build() {
    extract "$work/library"
    extract "$work/processes"
    cp -pR tests/compat "$work/processes"
    edit "$work/processes/compat/node/replicated.rs" 's/::salvage/::backup/'
    edit "$work/processes/compat/node/delays.rs" '/^fn send_later/,/^}/s/panic!.*/context.send_after(delay, LATER, line, line);/'
    # The handlers of its streams return nothing.
    local file
    for file in $(grep -l StreamResult "$work/processes/compat/node/"*.rs); do
        edit "$file" -e 's/ -> StreamResult//; s/StreamResult, //' \
            -e '/^pub\(crate\) fn (complete|break_off)/,/^}/{ /Ok\(\(\)\)/d; s/\(_:/(sender:/; s/Err\(reason.*/sender.abort(reason)/; }'
    done
    use_library "$work/processes" "$work/library" cli compat
    # In the shared directory, these programs would replace the current ones.
    local target=$CARGO_TARGET_DIR/compat/build
    (cd "$work/processes" && cargo build --profile full --target-dir "$target" --workspace \
        --features distribute-compat/replicated --bin distribute --bin compat-node)
    rm -rf "$work/bin"
    mkdir "$work/bin"
    cp "$target"/full/{distribute,compat-node} "$work/bin"
}

run() {
    cargo programs --locked --bin distribute --bin compat-node
    PROGRAMS=$CARGO_TARGET_DIR/full .ci/postgres run cargo optimized --locked --test compat --test voters --run-ignored only -- "$@"
}

save_files() {
    local files=$root/tests/compat/files/$version
    [ ! -e "$files" ] || return 0
    build
    rm -rf "$work/files"
    COMPAT_SAVE_FILES=$work/files NEXTEST_TEST_THREADS=1 run new_files_of_the_release
    rm -f "$work"/files/{,replicated/,replicated/*/}{cookie,*.lock,*.log,*-reserve,*-shm}
    mv "$work/files" "$files"
}

case ${1-} in
    "") programs; build; run ;;
    programs | api | build | run) "$@" ;;
    processes) build; run "${@:2}" ;;
    save-files) save_files ;;
    *) echo "usage: $0 [programs | api | processes [FILTER].. | build | run [FILTER].. | save-files]" >&2; exit 2 ;;
esac
