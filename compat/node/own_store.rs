//! A store as a user writes it: with only the four methods of 0.1.1, and with literals of its structs.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::PathBuf;

use distribute::Bytes;
use distribute_entities::store::{Change, Row, Store, Write};
use distribute_entities::{Key, StoreError};

/// Keeps each kind in a directory, with a file for each row and each state.
pub(crate) struct FileStore;

/// The locked directory of a kind.
struct Files {
    directory: PathBuf,
    _lock: File,
}

impl Files {
    fn lock(kind: &str) -> Self {
        let lock = File::create("store.lock").unwrap();
        lock.lock().unwrap();
        fs::create_dir_all(kind).unwrap();
        Self { directory: kind.into(), _lock: lock }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name.replace('/', "-"))
    }

    fn read(&self, name: &str) -> Option<Vec<u8>> {
        match fs::read(self.path(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            bytes => Some(bytes.unwrap()),
        }
    }

    /// A killed process leaves the old content or the new one.
    fn write(&self, name: &str, content: &[u8]) {
        fs::write("store.new", content).unwrap();
        fs::rename("store.new", self.path(name)).unwrap();
    }

    fn row(&self, name: &str) -> Option<Row> {
        let content = self.read(name)?;
        let (version, value) = content.split_first_chunk().unwrap();
        Some(Row { name: name.to_owned(), version: u64::from_be_bytes(*version), value: value.to_vec().into() })
    }

    fn version(&self, name: &str) -> u64 {
        self.row(name).map_or(0, |row| row.version)
    }

    fn last_write(&self, key: &Key) -> Option<Write> {
        Some(serde_json::from_slice(&self.read(&format!("{key}.json"))?).unwrap())
    }

    fn swap(&self, Change { name, version, value }: &Change) -> bool {
        if self.version(name) != *version {
            return false;
        }
        let Some(value) = value else { return fs::remove_file(self.path(name)).is_ok() };
        self.write(name, &[&(version + 1).to_be_bytes(), &value[..]].concat());
        true
    }

    fn save(&self, write: &Write) -> bool {
        let Write { key, epoch, sequence, state: _ } = write;
        if self.version(&write.shard_row()) != *epoch {
            return false;
        }
        if self.last_write(key).is_none_or(|last| (last.epoch, last.sequence) < (*epoch, *sequence)) {
            self.write(&format!("{key}.json"), &serde_json::to_vec(write).unwrap());
        }
        true
    }
}

impl Store for FileStore {
    async fn rows(&self, kind: &str, prefix: &str) -> Result<Vec<Row>, StoreError> {
        let files = Files::lock(kind);
        let names = fs::read_dir(kind).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
        let prefix = prefix.replace('/', "-");
        let names = names.filter(|name| name.starts_with(&prefix) && !name.ends_with(".json"));
        Ok(names.filter_map(|name| files.row(&name.replace('-', "/"))).collect())
    }

    async fn swap(&self, kind: &str, changes: &[Change]) -> Result<Vec<bool>, StoreError> {
        let files = Files::lock(kind);
        Ok(changes.iter().map(|change| files.swap(change)).collect())
    }

    async fn load(&self, kind: &str, keys: &[Key]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let files = Files::lock(kind);
        Ok(keys.iter().map(|key| files.last_write(key)?.state).collect())
    }

    async fn save(&self, kind: &str, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        let files = Files::lock(kind);
        Ok(writes.iter().map(|write| files.save(write)).collect())
    }
}
