#!/usr/bin/env bash
# Disables each rule of feeds in turn, and fails unless the oracle notices it. The sources are changed during the build.
set -euo pipefail
cd "$(dirname "$0")"
work=$(mktemp -d)
cp -R src "$work"
restore() { cp -R "$work/src" .; }
trap 'restore; rm -r "$work"' EXIT

# disable RULE FILE CODE FAULTY: lets the variable `DISABLED` replace an expression, so that one build has all faults.
rules=()
disable() {
    local text
    text=$(<"src/$2")
    [[ $text == *"$3"* ]] || { echo "src/$2 does not contain: $3" >&2; exit 1; }
    printf '%s\n' "${text/"$3"/"(if std::env::var(\"DISABLED\").as_deref() == Ok(\"$1\") { $4 } else { $3 })"}" >"src/$2"
    rules+=("$1")
}
disable "a hole is a gap" pager.rs 'number > self.cursor.complete_after() + 1' false
disable "a lost removal clears" log.rs 'self.lost_removal > cursor.complete_after()' false
disable "a replay starts at the history" log.rs 'Cursor { after: 0, snapshot: self.before_history() }' 'Cursor { after: 0, snapshot: self.newest }'
disable "only a page that reaches the shared ones attaches" pager.rs 'next.after >= shared.max(next.snapshot)' true
disable "a quiet pattern gets empty pages" pager.rs 'self.passed_size > self.history_size / 4' false
disable "a passed publication is not repeated" router/link.rs 'after < number' true
disable "a full buffer reads its publication again" router/link.rs 'number - 1' number
disable "a lost publisher is a gap" router/link.rs '!is_complete' false
disable "a dead publisher may return" subscriber/call.rs '!may_return(&state, &publisher, &mut is_listed).await' true

options=(--locked --workspace --exclude distribute --profile full --lib --test feeds --no-run --message-format json)
programs=$(cargo test "${options[@]}" | sed -n 's|.*"executable":"\([^"]*feeds-[0-9a-f]*\)".*|\1|p' | sort)
restore

search() {
    local program
    for program in $programs; do
        DISABLED=$1 "$program" random quiet_pattern >"$work/log" 2>&1 || return
    done
}
search none || { cat "$work/log"; exit 1; }
for rule in "${rules[@]}"; do
    if search "$rule" || ! grep -q 'oracle: ' "$work/log"; then
        echo "FAILED: the oracle does not need the rule: $rule"
        exit 1
    fi
    echo "ok: $rule"
done
