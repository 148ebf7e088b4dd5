//! The check of the rows on which an operation depends, so that a damaged file stops its voter and changes no result.

use rusqlite::{Connection, Params, Result};

use super::schema::{self, RECORD_NAMES, ROW_NAMES, STATE_KEYS, TIMER_KEYS, TIMER_TIMES, Twin};
use crate::key::Key;
use crate::store::{CheckedWrite, KeyScan, Record, RecordScan, SHARD_PREFIX, TimerChange, TimerScan, Write};

const BY_NAME: &str = "kind = ?1 AND name = ?2";
const BY_KEY: &str = "kind = ?1 AND key = ?2";

/// Verifies rows of one kind.
#[derive(Clone, Copy)]
pub(super) struct Verifier<'a> {
    pub(super) connection: &'a Connection,
    pub(super) kind: &'a str,
}

impl Verifier<'_> {
    pub(super) fn rows(self, names: impl Iterator<Item = String>) -> Result<()> {
        self.whole_rows(ROW_NAMES, BY_NAME, names.map(|name| (self.kind, name)))
    }

    pub(super) fn rows_with_prefix(self, prefix: &str) -> Result<()> {
        self.whole_rows(ROW_NAMES, "kind = ?1 AND name >= ?2 AND name < ?2 || '~'", [(self.kind, prefix)])
    }

    pub(super) fn states<'k>(self, keys: impl Iterator<Item = &'k Key>) -> Result<()> {
        self.whole_rows(STATE_KEYS, BY_KEY, keys.map(|key| (self.kind, key.as_bytes())))
    }

    pub(super) fn timers<'k>(self, keys: impl Iterator<Item = &'k Key>) -> Result<()> {
        self.whole_rows(TIMER_KEYS, BY_KEY, keys.map(|key| (self.kind, key.as_bytes())))
    }

    pub(super) fn writes<'w>(self, writes: impl Iterator<Item = &'w Write> + Clone) -> Result<()> {
        self.rows(writes.clone().map(Write::shard_row))?;
        self.states(writes.map(|write| &write.key))
    }

    pub(super) fn checked_writes<'w>(self, writes: impl Iterator<Item = &'w CheckedWrite> + Clone) -> Result<()> {
        self.writes(writes.clone().map(|checked| &checked.write))?;
        self.timers(writes.filter(|checked| checked.timer != TimerChange::Keep).map(|checked| &checked.write.key))
    }

    pub(super) fn tombstones(self, scan: &KeyScan) -> Result<()> {
        self.rows_with_prefix(SHARD_PREFIX)?;
        let selection = "kind = ?1 AND key >= ?2 AND key < ?3 ORDER BY key LIMIT ?4";
        self.keys(selection, (self.kind, scan.start.as_bytes(), scan.end(), scan.limit))
    }

    /// Like the other pages, it covers the rows up to the highest result, or up to the end of an empty scan.
    pub(super) fn key_page(self, scan: &KeyScan, page: &[Key]) -> Result<()> {
        let end = scan.end();
        let last = page.iter().map(|key| key.as_bytes()).max().unwrap_or(&end);
        self.keys("kind = ?1 AND key BETWEEN ?2 AND ?3", (self.kind, scan.start.as_bytes(), last))
    }

    pub(super) fn timer_page(self, scan: &TimerScan, page: &[(u64, Key)]) -> Result<()> {
        // UTF-8 never contains this byte.
        let end = (scan.until, &[0xff][..]);
        let (due, key) = page.iter().map(|(due, key)| (*due, key.as_bytes())).max().unwrap_or(end);
        let selection = "kind = ?1 AND (due, key) > (?2, ?3) AND (due, key) <= (?4, ?5)";
        let bounds = (self.kind, scan.after.0.cast_signed(), scan.after.1.as_bytes(), due.cast_signed(), key);
        self.compare(TIMER_TIMES, TIMER_TIMES.columns, "true", selection, [bounds])
    }

    pub(super) fn record_page(self, scan: &RecordScan, page: &[Record]) -> Result<()> {
        let last = page.iter().map(|record| &record.name).max().unwrap_or(&scan.end);
        let selection = "kind = ?1 AND name BETWEEN ?2 AND ?3";
        self.compare(RECORD_NAMES, "kind, name, shard, rowid", "true", selection, [(self.kind, &scan.start, last)])?;
        self.whole_rows(RECORD_NAMES, BY_NAME, page.iter().map(|record| (self.kind, &record.name)))
    }

    /// Verifies keys, and whether they have a state, but reads no state. The type of the last column lets SQLite check the
    /// sizes of all others.
    fn keys(self, selection: &str, parameters: impl Params) -> Result<()> {
        let check =
            format!("typeof(checksum) = 'integer' AND (typeof(state) = 'blob' OR {})", STATE_KEYS.table.is_intact());
        self.compare(STATE_KEYS, "kind, key, rowid", &check, selection, [parameters])
    }

    fn whole_rows<P: Params>(self, twin: Twin, selection: &str, parameters: impl IntoIterator<Item = P>) -> Result<()> {
        self.compare(twin, twin.columns, &twin.table.is_intact(), selection, parameters)
    }

    /// Selects rows with each of the parameters. Fails unless they pass the check, and the twin has the same columns.
    fn compare<P: Params>(
        self,
        twin: Twin,
        columns: &str,
        check: &str,
        selection: &str,
        parameters: impl IntoIterator<Item = P>,
    ) -> Result<()> {
        let mut parameters = parameters.into_iter().peekable();
        if parameters.peek().is_none() {
            return Ok(());
        }
        let digest = |source| {
            format!("SELECT sum(digest) FROM (SELECT row_checksum({columns}) AS digest FROM {source} AND {selection})")
        };
        let first = digest(format!("{} WHERE {check}", twin.table.name));
        let mut statement =
            self.connection.prepare_cached(&format!("SELECT ({first}) IS ({})", digest(twin.source())))?;
        for parameters in parameters {
            if !statement.query_row(parameters, |row| row.get::<_, bool>(0))? {
                return Err(schema::differing_index());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
