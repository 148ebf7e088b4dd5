//! The tables of a voter as the state machine of openraft.

use std::io;
use std::sync::{Arc, Mutex};

use futures_util::{Stream, TryStreamExt};
use openraft::RaftSnapshotBuilder;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use rusqlite::Connection;

use super::disk::{Disk, Durability};
use super::format::{Applied, Entry};
use super::operation;
use super::raft::{Invalid, Types, log_id, stored_membership};
use super::schema;
use super::snapshot::{self, SnapshotFile};
use crate::error::StoreError;
use crate::lock;

#[derive(Clone)]
pub(super) struct State {
    pub(super) disk: Arc<Disk>,
    applied: Arc<Mutex<Applied>>,
}

impl State {
    pub(super) async fn load(disk: Arc<Disk>) -> Result<Self, StoreError> {
        let applied = disk.read(schema::get).await?.unwrap_or_default();
        Ok(Self { disk, applied: Arc::new(Mutex::new(applied)) })
    }

    /// Reads of the disk reflect at least these entries.
    pub(super) fn applied(&self) -> Applied {
        lock(&self.applied).clone()
    }

    pub(super) fn last_index(&self) -> u64 {
        lock(&self.applied).last.map_or(0, |last| last.index)
    }

    pub(super) fn is_adopted(&self) -> bool {
        lock(&self.applied).is_adopted
    }

    /// openraft asks for a snapshot at each start and before each purge, so only a transfer makes a copy.
    fn snapshot(&self) -> io::Result<SnapshotOf<Types, SnapshotFile>> {
        let meta = meta(&self.applied()).map_err(io::Error::other)?;
        Ok(openraft::Snapshot { meta, snapshot: SnapshotFile::OfVoter(self.disk.path().to_owned()) })
    }
}

pub(super) fn meta(applied: &Applied) -> Result<SnapshotMetaOf<Types>, Invalid> {
    let last_membership = stored_membership(applied.members.as_ref())?;
    Ok(openraft::SnapshotMeta { last_log_id: log_id(applied.last)?, last_membership })
}

impl RaftStateMachine<Types> for State {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let meta = self.snapshot()?.meta;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let converted = entries.map_ok(|(entry, responder)| (Entry::of(entry), responder));
        let (entries, responders): (Vec<_>, Vec<_>) = converted.try_collect().await?;
        let mut applied = self.applied();
        for entry in &entries {
            applied.advance(entry);
        }
        let stored = applied.clone();
        let apply = move |connection: &Connection| {
            schema::set(connection, &stored)?;
            entries.iter().map(|entry| operation::apply(connection, entry)).collect()
        };
        let outputs = self.disk.write(Durability::Repeatable, apply).await.map_err(io::Error::other)?;
        *lock(&self.applied) = applied;
        for (responder, output) in responders.into_iter().zip(outputs) {
            if let Some(responder) = responder {
                responder.send(output);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, SnapshotFile>>> {
        Ok(Some(self.snapshot()?).filter(|snapshot| snapshot.meta.last_log_id.is_some()))
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, file: SnapshotFile) -> io::Result<()> {
        let applied = snapshot::install(&self.disk, file).await.map_err(io::Error::other)?;
        debug_assert_eq!(applied.last, super::raft::position(meta.last_log_id));
        *lock(&self.applied) = applied;
        Ok(())
    }
}

impl RaftSnapshotBuilder<Types> for State {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, SnapshotFile>> {
        self.snapshot()
    }
}
