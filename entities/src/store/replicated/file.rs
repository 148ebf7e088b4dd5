//! The file of a voter before Raft uses it: its check, its creation, and its way into a store. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use distribute::NodeName;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, TransactionBehavior};

use super::format::{Applied, Identity, Members, Position, StoreId, VoterId};
use super::rules::Content;
use super::{checksum, schema};
use crate::error::StoreError;
use crate::store::check_format;
use crate::store::sqlite::files::{file_error, with_suffix};
use crate::store::sqlite::{IfMissing, column, connect_checked, open_error, room};

/// The format of a database, by its tables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Empty,
    Plain,
    Voter,
}

/// A file that no other voter uses.
#[derive(Debug)]
pub(super) struct VoterFile {
    pub(super) path: PathBuf,
    node: NodeName,
    /// It is a file of its own, because closing any descriptor of the database would release the locks of SQLite.
    _lock: File,
}

impl VoterFile {
    /// Locks and verifies a file. Creates a blank one if it is missing or empty.
    pub(super) fn open(path: PathBuf, node: NodeName) -> Result<(Self, Content), StoreError> {
        let file = Self { _lock: lock(&path)?, path, node };
        let content = match room::open(&file.path, || file.inspect(IfMissing::Create))? {
            Some(content) => content,
            None => file.create_blank()?,
        };
        // A crash can leave snapshots.
        let snapshots = snapshot_directory(&file.path);
        match fs::remove_dir_all(&snapshots) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(file_error(&snapshots, &error)),
            _ => Ok((file, content)),
        }
    }

    /// Verifies the file again, after its voter has failed.
    pub(super) fn verify(&self, expected: Content) -> Result<(), StoreError> {
        if room::open(&self.path, || self.inspect(IfMissing::Fail))? == Some(expected) {
            return Ok(());
        }
        Err(StoreError::InvalidLocation(format!("{} was replaced while the store was open", self.path.display())))
    }

    /// Reads the whole file, and changes nothing. Returns `None` if it is empty.
    fn inspect(&self, if_missing: IfMissing) -> Result<Option<Content>, StoreError> {
        let failed = |error| self.error(&error);
        let connection = connect(&self.path, if_missing)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).map_err(failed)?;
        match format(&self.path, &connection)? {
            Format::Empty => Ok(None),
            Format::Plain => {
                schema::verify_pages(&connection).map_err(failed)?;
                drop(connection);
                self.connect_alone()?;
                Ok(Some(Content::Plain))
            }
            Format::Voter => {
                schema::verify(&connection).map_err(failed)?;
                let identity = self.identity(&connection)?;
                Ok(Some(match identity.store {
                    Some(store) => Content::Joined(identity.voter, store),
                    None => Content::Blank(identity.voter),
                }))
            }
        }
    }

    fn identity(&self, connection: &Connection) -> Result<Identity, StoreError> {
        let path = self.path.display();
        match schema::get::<Identity>(connection).map_err(|error| self.error(&error))? {
            Some(identity) if identity.node == self.node => Ok(identity),
            Some(Identity { node, .. }) => Err(StoreError::InvalidLocation(format!(
                "{path} belongs to the node {node}, and not to {}; never copy or rename a voter",
                self.node
            ))),
            None => Err(StoreError::InvalidContent(format!("{path}: file of a voter without an identity"))),
        }
    }

    fn create_blank(&self) -> Result<Content, StoreError> {
        let voter = random()?;
        let create = |connection: &Connection| {
            schema::create(connection)?;
            schema::set(connection, &Identity { node: self.node.clone(), voter, store: None })
        };
        self.change(connect(&self.path, IfMissing::Fail)?, create)?;
        Ok(Content::Blank(voter))
    }

    /// Lets a blank file join a store, permanently.
    pub(super) fn join(&self, voter: VoterId, store: StoreId) -> Result<Content, StoreError> {
        self.verify(Content::Blank(voter))?;
        let identity = Identity { node: self.node.clone(), voter, store: Some(store) };
        self.change(connect(&self.path, IfMissing::Fail)?, |connection| schema::set(connection, &identity))?;
        Ok(Content::Joined(voter, store))
    }

    /// Creates a store with this file as its only voter. Its log starts after a purged entry, so that each learner
    /// receives the content in a snapshot.
    pub(super) fn found(&self, content: Content) -> Result<Content, StoreError> {
        assert!(content.store().is_none(), "a file never leaves its store");
        self.verify(content)?;
        let voter = content.voter().map_or_else(random, Ok)?;
        let store = StoreId(random()?);
        let first = Position { term: 0, index: 0 };
        let members =
            Members { voters: vec![BTreeSet::from([voter])], nodes: BTreeMap::from([(voter, self.node.clone())]) };
        let applied = Applied { last: Some(first), members: Some((first, members)), ..Applied::default() };
        let found = |connection: &Connection| {
            if content == Content::Plain {
                schema::from_plain(connection)?;
            }
            schema::set(connection, &Identity { node: self.node.clone(), voter, store: Some(store) })?;
            schema::set(connection, &applied)?;
            schema::set(connection, &first)
        };
        self.change(self.connect_alone()?, found)?;
        Ok(Content::Joined(voter, store))
    }

    /// Returns a connection that excludes all others. Fails if a `SqliteStore` has the file open.
    fn connect_alone(&self) -> Result<Connection, StoreError> {
        let connection = connect(&self.path, IfMissing::Fail)?;
        connection
            .set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)
            .map_err(|error| self.error(&error))?;
        match connection.execute_batch("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT") {
            Ok(()) => Ok(connection),
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => {
                Err(locked(&self.path, "a `SqliteStore` or another program"))
            }
            Err(error) => Err(self.error(&error)),
        }
    }

    /// Runs one transaction, which is on the disk afterwards.
    fn change(
        &self,
        mut connection: Connection,
        work: impl FnOnce(&Connection) -> rusqlite::Result<()>,
    ) -> Result<(), StoreError> {
        let failed = |error| self.error(&error);
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate).map_err(failed)?;
        work(&transaction).map_err(failed)?;
        transaction.commit().map_err(failed)
    }

    fn error(&self, error: &rusqlite::Error) -> StoreError {
        open_error(&self.path, error)
    }
}

pub(super) fn connect(path: &Path, if_missing: IfMissing) -> Result<Connection, StoreError> {
    let connection = connect_checked(path, if_missing)?;
    // The default holds fewer statements than the operations and their checks use.
    connection.set_prepared_statement_cache_capacity(64);
    let failed = |error| open_error(path, &error);
    // A container may have no temporary directory, and one large deletion would then stop all voters.
    connection.execute_batch("PRAGMA temp_store = MEMORY").map_err(failed)?;
    checksum::add_functions(&connection).map_err(failed)?;
    Ok(connection)
}

/// Fails for the database of another program, and for a newer format.
pub(super) fn format(path: &Path, connection: &Connection) -> Result<Format, StoreError> {
    let failed = |error| open_error(path, &error);
    let tables: Vec<String> = column(connection, "SELECT name FROM sqlite_schema").map_err(failed)?;
    for (name, format) in [("distribute_store_format", Format::Voter), ("distribute_entities_format", Format::Plain)] {
        if tables.iter().any(|table| table == name) {
            check_format(&column(connection, &format!("SELECT version FROM {name}")).map_err(failed)?)?;
            return Ok(format);
        }
    }
    match tables.first() {
        None => Ok(Format::Empty),
        Some(table) => Err(StoreError::InvalidContent(format!(
            "{}: database of another program, with the table {table:?}",
            path.display()
        ))),
    }
}

/// Returns the directory of the snapshots that a voter sends or receives.
pub(super) fn snapshot_directory(path: &Path) -> PathBuf {
    beside(path, "-snapshots")
}

/// Follows a link, so that all paths of one file lead to the same lock, and to the same disk.
fn beside(database: &Path, suffix: &str) -> PathBuf {
    with_suffix(&database.canonicalize().unwrap_or_else(|_| database.to_owned()), suffix)
}

fn lock(database: &Path) -> Result<File, StoreError> {
    let path = beside(database, "-voter");
    let failed = |error: io::Error| match error.kind() {
        ErrorKind::NotFound => StoreError::InvalidLocation(format!(
            "the directory of {} is missing; create or mount it",
            database.display()
        )),
        _ => file_error(database, &error),
    };
    let file = File::options().append(true).create(true).open(&path).map_err(failed)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(locked(database, "another voter")),
        Err(TryLockError::Error(error)) => Err(file_error(&path, &error)),
    }
}

fn locked(path: &Path, owner: &str) -> StoreError {
    StoreError::Unavailable(format!("{} is locked by {owner}; stop that first", path.display()))
}

fn random() -> Result<u64, StoreError> {
    getrandom::u64().map_err(|error| StoreError::Unavailable(format!("no random numbers: {error}")))
}
