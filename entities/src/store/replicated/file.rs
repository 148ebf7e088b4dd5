//! The file of a voter before Raft uses it: its check, its creation, and its way into a store. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use distribute::NodeName;
use rusqlite::{Connection, ErrorCode, TransactionBehavior};

use super::connections::{connect, connect_without_checkpoint};
use super::format::{Applied, Identity, Members, Position, StoreId, VoterId};
use super::{receipt, schema};
use crate::error::StoreError;
use crate::store::sqlite::files::{beside, file_error, separation};
use crate::store::sqlite::opening::{Format, IfMissing, check_permission_of_log, format, open_error, reject_directory};
use crate::store::sqlite::{completeness, digest, room};
use crate::store::voters::status::Content;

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
        reject_directory(&path)?;
        let file = Self { _lock: lock(&path)?, path, node };
        digest::reject_old_log(&file.path)?;
        if let Some(reason) = separation(&file.path) {
            return Err(StoreError::InvalidLocation(reason));
        }
        check_permission_of_log(&file.path)?;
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
        let connection = connect_without_checkpoint(&self.path, if_missing)?;
        match format(&self.path, &connection)? {
            Format::Empty => Ok(None),
            Format::Plain => {
                digest::verify(&self.path, &connection)?;
                completeness::check(&self.path, &connection)?;
                digest::verify_pages(&connection).map_err(failed)?;
                drop(connection);
                self.connect_alone()?;
                Ok(Some(Content::Plain))
            }
            Format::Voter => {
                schema::verify(&connection).map_err(failed)?;
                let identity = self.identity(&connection)?;
                receipt::check(&self.path, &connection, identity.voter)?;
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
                "{path} belongs to the node {node}, and not to {}; start this node under that name, or give it an empty \
                 directory and change the list",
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
        let connection = connect_without_checkpoint(&self.path, IfMissing::Fail)?;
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

/// Returns the directory of the snapshots that a voter sends or receives.
pub(super) fn snapshot_directory(path: &Path) -> PathBuf {
    beside(path, "-snapshots")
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

pub(super) fn random() -> Result<u64, StoreError> {
    getrandom::u64().map_err(|error| StoreError::Unavailable(format!("no random numbers: {error}")))
}
