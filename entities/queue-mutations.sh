#!/usr/bin/env bash
# Disables each rule of queues in turn, and fails unless the oracle notices it. The sources are changed during the build.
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
disable "a repeated id is ignored" queue/section.rs '!self.ids.contains(item.id)' true
disable "a key has one running message" queue/section/window.rs 'self.last_of_key.insert(item.key.clone(), position)' None
disable "a confirmation follows its save" queue/server/commands.rs 'Applied::AfterSave(Reply::Done)' 'Applied::Now(Reply::Done)'
disable "the next host resumes unfinished messages" queue/section/window.rs 'progress.unfinished.clone()' 'Vec::new()'
disable "an unfinished message keeps its chunk" queue/section/space.rs 'self.pin_or_discard(Pinned { positions: chunk.positions(), size: chunk.items.size() as u64 })' \
    'self.state.obsolete.push(Series::Chunks.name(&self.key, chunk.positions().end - 1));
     self.pin_or_discard(Pinned { positions: chunk.positions(), size: chunk.items.size() as u64 })'
disable "a move waits for running jobs" queue/server/task.rs 'window.running() == 0' true
disable "a refusal after an unknown effect is unknown" queue/requests.rs 'error.effect() != Effect::NotDone' false
disable "a message forces a save" host/runner/saving.rs '!changes_timers && outgoing.is_empty()' '!changes_timers'
disable "a message ends a deferral" host/runner.rs 'unsaved.outgoing.is_empty()' true
disable "an invalid message discards the change" queue/outbox/outgoing.rs 'Some(Box::new(error))' None
disable "an outbox keeps the order of its writes" queue/outbox/outgoing.rs 'format!("{PREFIX}{section} {epoch:016x} {sequence:016x} {index:08x} {shard:03x}")' \
    'format!("{PREFIX}{section} {index:08x} {epoch:016x} {sequence:016x} {shard:03x}")'

options=(--locked --workspace --exclude distribute --profile full --test entities --no-run --message-format json)
cp "$(cargo test "${options[@]}" | sed -n 's|.*"executable":"\([^"]*/entities-[0-9a-f]*\)".*|\1|p')" "$work/tests"
restore

search() { DISABLED=$1 SEEDS=$2 "$work/tests" queues::random:: >"$work/log" 2>&1; }
# Few seeds have this sequence of faults.
scenario() { DISABLED=$1 "$work/tests" refusal_after_an_unknown_effect >"$work/log" 2>&1; }
search none 3 && scenario none || { cat "$work/log"; exit 1; }
for rule in "${rules[@]}"; do
    run=search
    [[ $rule != "a refusal "* ]] || run=scenario
    if $run "$rule" 20 || ! grep -q 'oracle: ' "$work/log"; then
        cat "$work/log"
        echo "FAILED: the oracle does not need the rule: $rule"
        status=1
    else
        echo "ok: $rule"
    fi
done
exit "${status-0}"
