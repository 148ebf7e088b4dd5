# Lets `.ci/long` continue where it has stopped. A step that passes leaves an empty file, whose folder is named after the
# sources. The files are outside of the repository, so that they outlast `cargo clean` and serve all clones.

passes=${XDG_STATE_HOME:-$HOME/.local/state}/distribute/passed

# fingerprint [PATHSPEC]..: prints a hash of the compiler, and of the files that git does not ignore, committed or not.
fingerprint() {
    local file
    {
        rustc --version --verbose
        git ls-files -z --cached --others --exclude-standard -- . "$@" | LC_ALL=C sort -zu | while IFS= read -r -d '' file; do
            [ ! -f "$file" ] || printf '%s\0' "$file"
        done | xargs -0 sha256sum
    } | sha256sum | cut -c 1-16
}

read_sources() {
    all_files=$(fingerprint)
    without_markdown=$(fingerprint ':!*.md')
}

# pass_of STEP: prints the file that says that the step has passed for the sources that `read_sources` has seen.
pass_of() {
    if matches "$1" "${steps_with_markdown[@]}"; then
        echo "$passes/$all_files/$1"
    else
        echo "$passes/$without_markdown/$1"
    fi
}

# Runs a step, and remembers it if all its checks have passed.
attempt_and_remember() {
    local pass
    pass=$(pass_of "$1")
    rm -f "$pass"
    attempt "$1"
    read_sources
    if [ "$pass" != "$(pass_of "$1")" ]; then
        echo "== not remembered, because the sources have changed meanwhile: $1"
        # The next step needs a new build.
        rm -f "$work/programs"
    elif [[ $status = 0 && ! -e $work/$1.skipped ]]; then
        mkdir -p "${pass%/*}"
        touch "$pass"
    fi
}

# resume [--again | --list] [NAME]..: runs those of `steps` that the names select.
resume() {
    local step option=
    if [[ ${1-} = --again || ${1-} = --list ]]; then
        option=$1
        shift
    fi
    check_names "$@"
    read_sources
    for step in "${steps[@]}"; do
        matches "$step" "$@" || continue
        if [[ $option != --again && -e $(pass_of "$step") ]]; then
            printf '%-26s passed\n' "$step"
        elif [ "$option" = --list ]; then
            printf '%-26s open\n' "$step"
        else
            attempt_and_remember "$step"
        fi
    done
    [ "$option" != --list ] || exit 0
    finish
}
