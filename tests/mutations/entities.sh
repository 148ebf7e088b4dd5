# The checks that protect the stored state of entities. `run` describes the format.
package=entities
targets=(--test entities)
evidence='test result: FAILED'

cat >>entities/src/lib.rs <<'RUST'
fn without(statement: &'static str, check: &str, condition: &str) -> &'static str {
    assert!(statement.contains(condition));
    if lacks(check) { statement.replace(condition, "true").leak() } else { statement }
}
RUST
replace shards.rs 'now.as_nanos() < ' 'crate::lacks("lease") || now.as_nanos() < '
# Without the check, the wait for the end of the lease would spin, and stop the virtual time.
replace shards.rs 'sleep(self.lease())' 'sleep(if crate::lacks("lease") { self.lease_duration() } else { self.lease() })'
replace store/memory.rs 'let is_owner = self.version(&write' 'let is_owner = crate::lacks("epoch") || self.version(&write'
replace store/memory.rs 'if !is_owner' 'if !crate::lacks("epoch") && !is_owner'
replace store/memory.rs '|stored: &Write| ' '|stored: &Write| !crate::lacks("sequence") && '
replace store/checked.rs 'let Some(stored) = ' 'if crate::lacks("sequence") || crate::lacks("state") { return true; } let Some(stored) = '
replace store/sqlite/tables.rs 'let is_owner = ' 'let is_owner = crate::lacks("epoch") || '
replace store/sqlite/tables.rs '(SAVE)' '(crate::without(SAVE, "sequence", "sequence < ?5"))'
replace store/postgres.rs 'sql::SAVE, ' 'crate::without(crate::without(sql::SAVE, "sequence", "s.sequence < excluded.sequence"),
    "epoch", "(name, epoch) IN (SELECT name, epoch FROM owned)"), '
replace store/postgres.rs 'sql::SAVE_CHECKED' 'crate::without(sql::SAVE_CHECKED, "state",
    "substr(sha256(s.state), 1, 16) = p.expected")'
replace store/postgres/pool.rs 'self.is_certain && ' 'crate::lacks("proof") || self.is_certain && '

stores=(memory_store_conforms remote_store_conforms sqlite_store_conforms)
[ -z "${POSTGRES_URL-}" ] || stores+=(postgres::store_conforms)
noticed epoch s06_late_save_after_a_claim "${stores[@]}"
noticed sequence s06_late_save_after_its_repetition s07_ "${stores[@]}"
noticed lease s01_
noticed state active_entity_does_not_overwrite "${stores[@]}"
if [ -n "${POSTGRES_CONTROL-}" ] && ! $only_checks; then
    "$POSTGRES_CONTROL" add-standby
    noticed proof former_primary_answers_no_load
fi
