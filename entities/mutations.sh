#!/usr/bin/env bash
# Removes each check that protects the stored state in turn, and fails unless tests notice each removal.
# With `.ci/entities entities/mutations.sh`, it includes PostgreSQL. The sources are changed during the build.
set -euo pipefail
cd "$(dirname "$0")"
work=$(mktemp -d)
cp -R src "$work"
restore() { cp -R "$work/src" .; }
trap 'restore; rm -r "$work"' EXIT

# replace FILE OLD NEW
replace() {
    local text
    text=$(<"src/$1")
    [[ $text == *"$2"* ]] || { echo "src/$1 does not contain: $2" >&2; exit 1; }
    printf '%s\n' "${text/"$2"/"$3"}" >"src/$1"
}

# One build has all removals, and a variable selects one.
cat >>src/lib.rs <<'RUST'
fn lacks(check: &str) -> bool {
    std::env::var("REMOVED").is_ok_and(|removed| removed == check)
}
fn without(statement: &'static str, check: &str, condition: &str) -> &'static str {
    assert!(statement.contains(condition));
    if lacks(check) { statement.replace(condition, "true").leak() } else { statement }
}
RUST
replace host.rs 'now.as_nanos() < ' 'crate::lacks("lease") || now.as_nanos() < '
replace store/memory.rs 'let is_owner = self.version(&write' 'let is_owner = crate::lacks("epoch") || self.version(&write'
replace store/memory.rs 'if !is_owner' 'if !crate::lacks("epoch") && !is_owner'
replace store/memory.rs '|stored: &Write| ' '|stored: &Write| !crate::lacks("sequence") && '
replace store/checked.rs 'let Some(stored) = ' 'if crate::lacks("sequence") || crate::lacks("state") { return true; } let Some(stored) = '
replace store/sqlite.rs 'let is_owner = ' 'let is_owner = crate::lacks("epoch") || '
replace store/sqlite.rs '(SAVE)' '(crate::without(SAVE, "sequence", "sequence < ?5"))'
replace store/postgres.rs 'sql::SAVE, ' 'crate::without(crate::without(sql::SAVE, "sequence", "s.sequence < excluded.sequence"),
    "epoch", "(name, epoch) IN (SELECT name, epoch FROM owned)"), '
replace store/postgres.rs 'sql::SAVE_CHECKED' 'crate::without(sql::SAVE_CHECKED, "state",
    "substr(sha256(s.state), 1, 16) = p.expected")'
replace store/postgres/pool.rs 'self.is_certain && ' 'crate::lacks("proof") || self.is_certain && '
tests=$(cd .. && cargo full --locked --test entities --no-run --message-format json |
    sed -n 's|.*"executable":"\([^"]*/entities-[0-9a-f]*\)".*|\1|p')
restore

# noticed CHECK TEST..: each test passes with the check, and fails without it.
noticed() {
    for test in "${@:2}"; do
        "$tests" --include-ignored "$test" 2>&1 | grep '^test result: ok\. 1 passed' >/dev/null || { echo "FAILED: $test"; exit 1; }
        ! REMOVED=$1 "$tests" --include-ignored "$test" >/dev/null 2>&1 || { echo "FAILED: $test passes without the $1"; exit 1; }
        echo "ok: $test fails without the $1"
    done
}
stores=(memory_store_conforms remote_store_conforms sqlite_store_conforms ${POSTGRES_URL:+postgres::store_conforms})
noticed epoch s06_late_save_after_a_claim "${stores[@]}"
noticed sequence s06_late_save_after_its_repetition s07_ "${stores[@]}"
noticed lease s01_
noticed state active_entity_does_not_overwrite "${stores[@]}"
if [ -n "${POSTGRES_CONTROL-}" ]; then
    "$POSTGRES_CONTROL" add-standby
    noticed proof former_primary_answers_no_load
fi
