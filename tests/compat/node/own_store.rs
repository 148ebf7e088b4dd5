//! A store as a user writes it: with only the four required methods, and with literals of its structs.

pub(crate) mod complete;

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write as _};
use std::sync::Mutex;

use distribute::Bytes;
use distribute_entities::store::{Change, Row, Store, Write};
use distribute_entities::{Key, StoreError};
use serde::{Deserialize, Serialize};

/// Keeps each kind in a log of JSON lines, which all processes replay. Unlike replacing a file, appending does not wait for
/// the disk.
#[derive(Default)]
pub(crate) struct FileStore(Mutex<HashMap<String, Content>>);

#[derive(Serialize, Deserialize)]
enum Entry {
    Swap {
        name: String,
        version: u64,
        value: Option<Bytes>,
    },
    Save(Write),
    /// A write that has passed its checks, with the time of its timer.
    Replace(Write, Option<u64>),
    Forget(Key),
}

#[derive(Default)]
struct Content {
    /// Length of the replayed lines, in bytes.
    len: u64,
    rows: BTreeMap<String, Row>,
    writes: BTreeMap<Key, Write>,
    timers: HashMap<Key, u64>,
}

impl Content {
    fn version(&self, name: &str) -> u64 {
        self.rows.get(name).map_or(0, |row| row.version)
    }

    fn is_owner(&self, write: &Write) -> bool {
        self.rows.get(&write.shard_row()).is_some_and(|row| row.version == write.epoch)
    }

    /// Returns whether the entry is accepted.
    fn apply(&mut self, entry: Entry) -> bool {
        match entry {
            Entry::Swap { name, version, .. } if self.version(&name) != version => false,
            Entry::Swap { name, value: None, .. } => self.rows.remove(&name).is_some(),
            Entry::Swap { name, version, value: Some(value) } => {
                self.rows.insert(name.clone(), Row { name, version: version + 1, value });
                true
            }
            Entry::Save(write) if !self.is_owner(&write) => false,
            Entry::Save(write) => {
                let Write { key, epoch, sequence, state: _ } = &write;
                if self.writes.get(key).is_none_or(|last| (last.epoch, last.sequence) < (*epoch, *sequence)) {
                    self.writes.insert(key.clone(), write);
                }
                true
            }
            Entry::Replace(write, due) => {
                match due {
                    Some(due) => self.timers.insert(write.key.clone(), due),
                    None => self.timers.remove(&write.key),
                };
                self.writes.insert(write.key.clone(), write);
                true
            }
            Entry::Forget(key) => self.writes.remove(&key).is_some(),
        }
    }

    fn append(&mut self, mut log: &File, entries: Vec<Entry>) -> Vec<bool> {
        let lines: String = entries.iter().map(|entry| serde_json::to_string(entry).unwrap() + "\n").collect();
        log.write_all(lines.as_bytes()).unwrap();
        self.len += lines.len() as u64;
        entries.into_iter().map(|entry| self.apply(entry)).collect()
    }
}

impl FileStore {
    /// Locks the log of a kind, and replays the lines of other processes.
    fn with_log<T>(&self, kind: &str, work: impl FnOnce(&mut Content, File) -> T) -> T {
        let mut kinds = self.0.lock().unwrap();
        let content = kinds.entry(kind.to_owned()).or_default();
        let mut file = File::options().read(true).append(true).create(true).open(kind).unwrap();
        file.lock().unwrap();
        file.seek(SeekFrom::Start(content.len)).unwrap();
        let mut lines = String::new();
        file.read_to_string(&mut lines).unwrap();
        for line in lines.split_inclusive('\n') {
            if line.ends_with('\n') {
                content.apply(serde_json::from_str(line).unwrap());
                content.len += line.len() as u64;
            } else {
                // Its process was killed.
                file.set_len(content.len).unwrap();
            }
        }
        work(content, file)
    }

    fn append(&self, kind: &str, entries: Vec<Entry>) -> Vec<bool> {
        self.with_log(kind, |content, log| content.append(&log, entries))
    }
}

impl Store for FileStore {
    async fn rows(&self, kind: &str, prefix: &str) -> Result<Vec<Row>, StoreError> {
        let has_prefix = |row: &&Row| row.name.starts_with(prefix);
        Ok(self.with_log(kind, |content, _| content.rows.values().filter(has_prefix).cloned().collect()))
    }

    async fn swap(&self, kind: &str, changes: &[Change]) -> Result<Vec<bool>, StoreError> {
        let entry = |Change { name, version, value }| Entry::Swap { name, version, value };
        Ok(self.append(kind, changes.iter().cloned().map(entry).collect()))
    }

    async fn load(&self, kind: &str, keys: &[Key]) -> Result<Vec<Option<Bytes>>, StoreError> {
        Ok(self.with_log(kind, |content, _| keys.iter().map(|key| content.writes.get(key)?.state.clone()).collect()))
    }

    async fn save(&self, kind: &str, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        Ok(self.append(kind, writes.iter().cloned().map(Entry::Save).collect()))
    }
}
