//! Snapshots: files with the tables of a voter, but without its identity, vote and log.

use std::fs;
use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use distribute::Bytes;
use rusqlite::Connection;
use tempfile::{NamedTempFile, TempPath};
use tokio::io::AsyncReadExt;
use tokio::task::spawn_blocking;

use super::connections::connect;
use super::disk::{Disk, Writer};
use super::file::snapshot_directory;
use super::format::Applied;
use super::schema;
use crate::error::StoreError;
use crate::store::sqlite::files::file_error;
use crate::store::sqlite::opening::{Format, IfMissing, format};
use crate::store::sqlite::{stopped, store_error};

/// Bytes of a snapshot in one message.
const CHUNK_SIZE: u64 = 256 << 10;

/// A file whose state can replace that of another one.
pub(super) enum SnapshotFile {
    /// The file of a running voter. A copy of it has at least the entries that were applied before.
    OfVoter(PathBuf),
    /// A copy, which is deleted when it is dropped.
    Temporary(TempPath),
}

impl SnapshotFile {
    pub(super) fn path(&self) -> &Path {
        match self {
            Self::OfVoter(path) => path,
            Self::Temporary(path) => path,
        }
    }
}

/// Creates an empty file beside that of a voter.
pub(super) async fn temporary(voter: &Path) -> Result<NamedTempFile, StoreError> {
    let directory = snapshot_directory(voter);
    let create = move || {
        let created = fs::create_dir_all(&directory).and_then(|()| NamedTempFile::new_in(&directory));
        created.map_err(|error| file_error(&directory, &error))
    };
    spawn_blocking(create).await.map_err(stopped)?
}

/// Copies the state of a voter. A transfer from its file would keep SQLite from emptying its write-ahead log for too long.
pub(super) async fn copy(voter: &Path) -> Result<(TempPath, Applied), StoreError> {
    let target = temporary(voter).await?.into_temp_path();
    let voter = voter.to_owned();
    let copy = move || {
        let failed = |error| store_error(&voter, &error);
        let mut connection = connect(&target, IfMissing::Fail)?;
        connection.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF").map_err(failed)?;
        schema::create(&connection).map_err(failed)?;
        let applied = replace_state(&mut connection, &voter).map_err(failed)?;
        drop(connection);
        Ok((target, applied))
    };
    spawn_blocking(copy).await.map_err(stopped)?
}

/// Like [`copy`], and stops a voter whose file turns out to be damaged.
pub(super) async fn copy_for_transfer(disk: &Disk) -> Result<(TempPath, Applied), StoreError> {
    copy(disk.path()).await.map_err(|error| match error {
        StoreError::InvalidContent(_) => disk.fail(error),
        error => error,
    })
}

/// Returns `None` at the end of the file.
pub(super) async fn read_chunk(file: &mut tokio::fs::File) -> io::Result<Option<Bytes>> {
    let mut chunk = Vec::with_capacity(CHUNK_SIZE as usize);
    file.take(CHUNK_SIZE).read_to_end(&mut chunk).await?;
    Ok((!chunk.is_empty()).then(|| chunk.into()))
}

/// Writes a chunk of a received snapshot. The write of a cancelled call may end late, so each one has its own offset.
pub(super) async fn write_at(path: PathBuf, offset: u64, chunk: Bytes) -> Result<(), StoreError> {
    let write = move || {
        let failed = |error| file_error(&path, &error);
        let mut file = fs::OpenOptions::new().write(true).open(&path).map_err(failed)?;
        file.seek(SeekFrom::Start(offset)).map_err(failed)?;
        file.write_all(&chunk).map_err(failed)
    };
    spawn_blocking(write).await.map_err(stopped)?
}

/// Checks a received snapshot, and returns its entries.
pub(super) async fn verify(path: &Path) -> Result<Applied, StoreError> {
    let path = path.to_owned();
    let verify = move || {
        let failed = |error| store_error(&path, &error);
        let connection = connect(&path, IfMissing::Fail)?;
        if format(&path, &connection)? != Format::Voter {
            return Err(StoreError::InvalidContent(format!("{} is no snapshot", path.display())));
        }
        schema::verify(&connection).map_err(failed)?;
        Ok(schema::get(&connection).map_err(failed)?.unwrap_or_default())
    };
    spawn_blocking(verify).await.map_err(stopped)?
}

/// Replaces the state of a voter in one transaction.
pub(super) async fn install(disk: &Disk, snapshot: SnapshotFile) -> Result<Applied, StoreError> {
    let path = disk.path().to_owned();
    let install = move |writer: &mut Writer| {
        let replaced = replace_state(&mut writer.connection, snapshot.path());
        let applied = replaced.map_err(|error| store_error(&path, &error))?;
        drop(snapshot);
        // The write-ahead log now has the size of the state.
        writer.room.checkpoint(&writer.connection, "TRUNCATE")?;
        Ok(applied)
    };
    disk.write_alone(install).await
}

fn replace_state(connection: &mut Connection, source: &Path) -> rusqlite::Result<Applied> {
    connection.execute("ATTACH CAST(?1 AS TEXT) AS source", [source.as_os_str().as_encoded_bytes()])?;
    let transaction = connection.transaction()?;
    let applied = schema::replace_state(&transaction)?;
    transaction.commit()?;
    connection.execute_batch("DETACH source")?;
    Ok(applied)
}
