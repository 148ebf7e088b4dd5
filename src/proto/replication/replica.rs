//! Replicas of other nodes' logs, and the application of received entries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use super::log::{Log, hash_log, is_tombstone, is_valid_state, size};
use super::{Change, ChangeCause, Limits, Output, ProtocolViolation};
use crate::id::{NodeId, Source};
use crate::util::trees::IntoTree;
use crate::wire::directory::Text;
use crate::wire::directory::replication::{Entry, EntryKey, EntryState};

/// Limit for the tombstones of all replicas in a scope, as a multiple of the limit for one log. If a tombstone is
/// missing, a peer that requests the log from this node receives the complete log instead of the changes.
const TOTAL_TOMBSTONES_FACTOR: usize = 16;

/// Maximum number of rounds for which the entries of a dead owner are kept if they came only from other nodes.
pub(super) const RELAYED_RETENTION: u32 = 16;

/// Other nodes that are alive or whose logs are replicated here.
#[derive(Debug, Default)]
pub(super) struct Owners {
    pub(super) nodes: BTreeMap<NodeId, Owner>,
    /// Total size of the entries of all owners.
    pub(super) size: usize,
    /// Size of the entries by the host of the owner.
    by_source: BTreeMap<Option<Source>, usize>,
    /// Owners of which a snapshot may be in progress. `cancel_snapshots` removes the owners that have none.
    in_transfer: BTreeSet<NodeId>,
    /// Sum of the replicas' hashes in each scope. [`Owner::update_digests`] must follow each change of a log or of the
    /// liveness of its owner.
    digests: BTreeMap<Text, u64>,
}

#[derive(Debug, Default)]
pub(super) struct Owner {
    pub(super) liveness: Liveness,
    /// Number of rounds since it was last declared dead.
    rounds_dead: u32,
    /// Host of the owner, once it has sent entries itself. A peer can invent other owners.
    pub(super) source: Option<Source>,
    /// Boxed, because a map has room for eleven values even if it holds one.
    pub(super) replicas: BTreeMap<Text, Box<Replica>>,
}

/// Status of a node in the membership list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Liveness {
    /// Not a member yet, but it has a session.
    #[default]
    Unknown,
    Live,
    Dead,
}

#[derive(Debug, Default)]
pub(super) struct Replica {
    pub(super) log: Log,
    /// Contribution of the log to the digest of its scope.
    pub(super) hash: u64,
    /// Snapshot that is being received.
    pub(super) snapshot: Option<SnapshotTransfer>,
    /// Highest version that was received with an incomplete snapshot.
    partial_upto: u64,
    /// Whether the replica was equal to its source, so that later entries are new writes.
    pub(super) is_synced: bool,
    /// Whether the source had more entries than it has sent so far.
    pub(super) is_partial: bool,
    /// Size of the entries that were omitted because of the limits.
    pub(super) omitted: usize,
    /// Time of the last request for the complete log because the replica differed from the owner's log.
    pub(super) repaired_at: Option<Instant>,
}

/// Progress of a snapshot that is being received.
#[derive(Debug)]
pub(super) struct SnapshotTransfer {
    pub(super) from: NodeId,
    upto: u64,
    /// Versions of entries that are not in the snapshot. They stay until it is complete, because their keys may still
    /// arrive with other versions.
    stale: Vec<u64>,
}

/// Received entries of one log.
#[derive(Debug)]
pub(super) struct Batch<'a> {
    pub(super) scope: &'a Text,
    pub(super) owner: &'a NodeId,
    pub(super) from: &'a NodeId,
    /// Host of the sender.
    pub(super) source: Option<Source>,
    pub(super) since: u64,
    pub(super) upto: u64,
    pub(super) is_reset: bool,
    pub(super) digest: Option<u64>,
    pub(super) entries: Vec<Entry>,
    /// Minimum version of the requested log. A relayed snapshot may replace the replica only if this is not lower than
    /// the version of the replica.
    pub(super) min_version: u64,
}

/// Result of applying received entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApplyResult {
    /// More entries follow.
    Partial,
    /// The log is complete and equal to the sender's.
    Complete,
    /// The log is complete but differs from the sender's.
    Differs,
    /// Earlier entries are missing.
    Gap,
    Violation(ProtocolViolation),
}

impl Batch<'_> {
    fn is_from_owner(&self) -> bool {
        self.owner == self.from
    }

    /// Checks that the entries are consistent with the frame.
    pub(super) fn check(&self) -> Result<(), ProtocolViolation> {
        let mut last = self.since;
        for entry in &self.entries {
            let is_next = last < entry.version && entry.version <= self.upto;
            if !is_next || !is_valid_state(&entry.key, &entry.state) {
                return Err(ProtocolViolation::InvalidVersions);
            }
            if matches!(entry.key, EntryKey::Arbiter { .. }) && !self.scope.is_empty() {
                return Err(ProtocolViolation::WrongScope);
            }
            last = entry.version;
        }
        let is_valid = self.since <= self.upto && (!self.is_reset || self.since == 0);
        if is_valid { Ok(()) } else { Err(ProtocolViolation::InvalidVersions) }
    }
}

impl Owners {
    /// Returns the live nodes whose log in the default scope shows that they are in this scope.
    pub(super) fn advertising<'a>(&'a self, scope: &'a Text) -> impl Iterator<Item = &'a NodeId> {
        self.live("").filter(|(_, replica)| replica.log.advertises(scope)).map(|(owner, _)| owner)
    }

    pub(super) fn liveness(&self, node: &NodeId) -> Liveness {
        self.nodes.get(node).map_or(Liveness::Unknown, |owner| owner.liveness)
    }

    pub(super) fn is_live(&self, node: &NodeId) -> bool {
        self.liveness(node) == Liveness::Live
    }

    pub(super) fn replica(&self, node: &NodeId, scope: &str) -> Option<&Replica> {
        self.nodes.get(node)?.replicas.get(scope).map(Box::as_ref)
    }

    pub(super) fn replica_mut(&mut self, node: &NodeId, scope: &str) -> Option<&mut Replica> {
        self.nodes.get_mut(node)?.replicas.get_mut(scope).map(Box::as_mut)
    }

    /// Returns the version up to which the log of that node is complete here.
    pub(super) fn version(&self, node: &NodeId, scope: &str) -> u64 {
        self.replica(node, scope).map_or(0, |replica| replica.log.version())
    }

    /// Returns the non-empty logs of live nodes in a scope.
    pub(super) fn live<'a>(&'a self, scope: &'a str) -> impl Iterator<Item = (&'a NodeId, &'a Replica)> {
        let live = self.nodes.iter().filter(|(_, owner)| owner.liveness == Liveness::Live);
        live.filter_map(move |(node, owner)| Some((node, owner.replicas.get(scope)?.as_ref())))
            .filter(|(_, replica)| !replica.log.is_empty())
    }

    /// Returns the digest of the logs of live nodes in a scope.
    pub(super) fn digest(&self, scope: &str) -> u64 {
        let digest = self.digests.get(scope).copied().unwrap_or_default();
        debug_assert_eq!(
            digest,
            self.live(scope).map(|(node, replica)| hash_log(node, &replica.log)).fold(0, u64::wrapping_add)
        );
        digest
    }

    /// Returns a log that can be relayed.
    pub(super) fn relayable_log(&self, node: &NodeId, scope: &str) -> Option<&Log> {
        let owner = self.nodes.get(node).filter(|owner| owner.liveness == Liveness::Live)?;
        owner.replicas.get(scope).filter(|replica| replica.can_relay()).map(|replica| &replica.log)
    }

    /// Reports all visible entries of a node: as present for `ChangeCause::Synced`, otherwise as removed.
    pub(super) fn report(&self, node: &NodeId, cause: ChangeCause, outputs: &mut VecDeque<Output>) {
        let Some(owner) = self.nodes.get(node) else { return };
        for (scope, replica) in &owner.replicas {
            for (key, version, state) in replica.log.visible() {
                let state = (cause == ChangeCause::Synced).then(|| state.clone());
                let scope = scope.clone();
                let owner = node.clone();
                let key = key.clone();
                outputs.push_back(Output::Changed(Change { scope, owner, key, version, state, cause }));
            }
        }
    }

    /// Returns the maximum number of tombstones per log.
    fn max_tombstones(&self, limits: &Limits) -> usize {
        let all = limits.max_tombstones.saturating_mul(TOTAL_TOMBSTONES_FACTOR);
        limits.max_tombstones.min(all / self.nodes.len().max(1))
    }

    /// Applies the limit for tombstones, which decreases as the number of nodes grows.
    pub(super) fn trim_tombstones(&mut self, limits: &Limits) {
        let max = self.max_tombstones(limits);
        for (node, owner) in &mut self.nodes {
            owner.replicas.values_mut().for_each(|replica| replica.log.trim_tombstones(max));
            // A log at version 0 is empty after its last tombstone is removed.
            owner.update_digests(node, &mut self.digests);
        }
    }

    /// Starts a replica again from the beginning, because there may be room for the omitted entries.
    pub(super) fn reset_progress(&mut self, node: &NodeId, scope: &str) {
        let Some(owner) = self.nodes.get_mut(node) else { return };
        let Some(replica) = owner.replicas.get_mut(scope) else { return };
        replica.omitted = 0;
        replica.partial_upto = replica.partial_upto.max(replica.log.version());
        replica.log.rewind();
        owner.update_digests(node, &mut self.digests);
    }

    /// Makes the entries of a live member visible.
    pub(super) fn show(&mut self, node: &NodeId) {
        let owner = self.nodes.entry(node.clone()).or_default();
        owner.liveness = Liveness::Live;
        owner.update_digests(node, &mut self.digests);
    }

    /// Hides the entries of a node that was declared dead. They are kept for its return.
    pub(super) fn hide(&mut self, node: &NodeId) {
        let Some(owner) = self.nodes.get_mut(node) else { return };
        owner.liveness = Liveness::Dead;
        owner.rounds_dead = 0;
        owner.update_digests(node, &mut self.digests);
        owner.replicas.values_mut().for_each(|replica| replica.is_synced = false);
    }

    /// Counts a round, and applies [`RELAYED_RETENTION`].
    pub(super) fn expire_relayed(&mut self) {
        let mut expired = Vec::new();
        for (node, owner) in self.nodes.iter_mut().filter(|(_, owner)| owner.liveness == Liveness::Dead) {
            owner.rounds_dead = owner.rounds_dead.saturating_add(1);
            if owner.rounds_dead >= RELAYED_RETENTION {
                expired.push(node.clone());
            }
        }
        for node in &expired {
            self.drop_relayed(node);
        }
    }

    /// Removes the entries of a dead owner if they came only from other nodes, because the owner may be invented.
    pub(super) fn drop_relayed(&mut self, node: &NodeId) {
        let Some(owner) = self.nodes.get_mut(node).filter(|owner| owner.source.is_none()) else { return };
        debug_assert_eq!(owner.liveness, Liveness::Dead);
        let size = owner.size();
        owner.replicas.clear();
        self.resize(None, size, 0);
    }

    /// Removes all state of a node.
    pub(super) fn remove(&mut self, node: &NodeId) {
        // Subtracts its logs from the digests.
        self.hide(node);
        self.in_transfer.remove(node);
        if let Some(owner) = self.nodes.remove(node) {
            self.resize(owner.source, owner.size(), 0);
        }
    }

    /// Cancels the snapshots from a peer whose session ended.
    pub(super) fn cancel_snapshots(&mut self, from: &NodeId) {
        debug_assert!(self.nodes.iter().all(|(node, owner)| !owner.has_snapshot() || self.in_transfer.contains(node)));
        self.in_transfer.retain(|node| {
            let Some(owner) = self.nodes.get_mut(node) else { return false };
            for replica in owner.replicas.values_mut() {
                replica.snapshot.take_if(|snapshot| snapshot.from == *from);
            }
            owner.has_snapshot()
        });
    }

    /// Counts a change in the size of a log.
    fn resize(&mut self, source: Option<Source>, before: usize, after: usize) {
        self.size = self.size + after - before;
        let used = self.by_source.entry(source).or_default();
        *used = *used + after - before;
        if *used == 0 {
            self.by_source.remove(&source);
        }
    }

    /// Returns the size of further entries that there is room for. `own` is the size of this node's entries.
    ///
    /// The owners at one host may hold as much as remains free afterwards, at most half of the limit. The owners that
    /// have sent nothing themselves count as one host.
    pub(super) fn room(&self, source: Option<Source>, own: usize, limits: &Limits) -> usize {
        let free = limits.max_total.saturating_sub(self.size + own);
        let used = self.by_source.get(&source).copied().unwrap_or_default();
        free.saturating_sub(used) / 2
    }

    /// Records the host of an owner that sends entries itself.
    fn set_source(&mut self, node: &NodeId, source: Option<Source>) {
        let owner = self.nodes.entry(node.clone()).or_default();
        let before = std::mem::replace(&mut owner.source, source);
        if before != source {
            let size = owner.size();
            self.resize(before, size, 0);
            self.resize(source, 0, size);
        }
    }

    /// Applies received entries. `own` is the size of this node's entries.
    pub(super) fn apply(
        &mut self,
        batch: Batch<'_>,
        limits: &Limits,
        own: usize,
        omitted: &mut u64,
        outputs: &mut VecDeque<Output>,
    ) -> ApplyResult {
        let max_tombstones = self.max_tombstones(limits);
        if batch.is_from_owner() {
            self.set_source(batch.owner, batch.source);
        }
        let source = self.nodes.get(batch.owner).and_then(|owner| owner.source);
        let free = self.room(source, own, limits);
        let owner = self.nodes.entry(batch.owner.clone()).or_default();
        let is_visible = owner.liveness == Liveness::Live;
        let before = owner.visible_len();
        let replica = owner.replicas.entry(batch.scope.clone()).or_default();
        let size = replica.log.size();
        let quota = EntryQuota {
            entries: limits.max_owner.saturating_sub(before - replica.log.visible_len()),
            size: size + free,
        };
        let omitted_before = replica.omitted;
        let mut reporter = ChangeReporter { scope: batch.scope, owner: batch.owner, is_visible, outputs };
        let outcome = replica.apply(batch, quota, max_tombstones, &mut reporter);
        *omitted += replica.omitted.saturating_sub(omitted_before) as u64;
        if replica.snapshot.is_some() {
            self.in_transfer.insert(reporter.owner.clone());
        }
        let after = replica.log.size();
        owner.update_digests(reporter.owner, &mut self.digests);
        self.resize(source, size, after);
        outcome
    }
}

impl Owner {
    /// Replaces the contributions of this owner's logs to the digests of their scopes.
    fn update_digests(&mut self, node: &NodeId, digests: &mut BTreeMap<Text, u64>) {
        for (scope, replica) in &mut self.replicas {
            let is_counted = self.liveness == Liveness::Live && !replica.log.is_empty();
            let hash = if is_counted { hash_log(node, &replica.log) } else { 0 };
            if hash != replica.hash {
                let digest = digests.entry(scope.clone()).or_default();
                *digest = digest.wrapping_sub(replica.hash).wrapping_add(hash);
                replica.hash = hash;
            }
        }
    }

    fn has_snapshot(&self) -> bool {
        self.replicas.values().any(|replica| replica.snapshot.is_some())
    }

    pub(super) fn visible_len(&self) -> usize {
        self.replicas.values().map(|replica| replica.log.visible_len()).sum()
    }

    pub(super) fn size(&self) -> usize {
        self.replicas.values().map(|replica| replica.log.size()).sum()
    }
}

/// Limits of one replica.
#[derive(Clone, Copy, Debug)]
struct EntryQuota {
    entries: usize,
    /// Maximum size of all entries.
    size: usize,
}

/// Reports the changes of one log.
struct ChangeReporter<'a> {
    scope: &'a Text,
    owner: &'a NodeId,
    is_visible: bool,
    outputs: &'a mut VecDeque<Output>,
}

impl ChangeReporter<'_> {
    fn report(&mut self, key: EntryKey, version: u64, state: Option<EntryState>, cause: ChangeCause) {
        if self.is_visible {
            let scope = self.scope.clone();
            let owner = self.owner.clone();
            self.outputs.push_back(Output::Changed(Change { scope, owner, key, version, state, cause }));
        }
    }
}

impl Replica {
    /// Returns whether the replica has every entry up to its version and none above it.
    pub(super) fn is_complete(&self) -> bool {
        self.snapshot.is_none() && self.partial_upto <= self.log.version() && self.omitted == 0
    }

    pub(super) fn can_relay(&self) -> bool {
        self.is_complete() && self.log.version() > 0
    }

    fn apply(
        &mut self,
        batch: Batch<'_>,
        quota: EntryQuota,
        max_tombstones: usize,
        reporter: &mut ChangeReporter<'_>,
    ) -> ApplyResult {
        let is_from_owner = batch.is_from_owner();
        let local_version = self.log.version();
        let continues = |snapshot: &SnapshotTransfer| snapshot.from == *batch.from && snapshot.upto == batch.since;
        if batch.is_reset {
            // The earlier parts of a snapshot that starts again may have raised the version.
            let is_restart = self.snapshot.as_ref().is_some_and(|snapshot| snapshot.from == *batch.from);
            if !is_from_owner && !is_restart && batch.min_version < local_version {
                return ApplyResult::Partial;
            }
            self.snapshot = Some(SnapshotTransfer { from: batch.from.clone(), upto: 0, stale: Vec::new() });
            self.omitted = 0;
            return self.apply_snapshot(batch, quota, max_tombstones, reporter);
        }
        if self.snapshot.as_ref().is_some_and(continues) {
            return self.apply_snapshot(batch, quota, max_tombstones, reporter);
        }
        if batch.since > local_version {
            return ApplyResult::Gap;
        }
        // The owner is a better source than any pending snapshot.
        self.snapshot = self.snapshot.take().filter(|snapshot| !is_from_owner && snapshot.from != *batch.from);
        let cause = if self.is_synced { ChangeCause::Written } else { ChangeCause::Synced };
        for entry in batch.entries.into_iter().filter(|entry| entry.version > local_version) {
            if let Err(violation) =
                self.apply_entry(entry, is_from_owner, false, quota, max_tombstones, cause, reporter)
            {
                return ApplyResult::Violation(violation);
            }
        }
        if batch.upto >= local_version {
            self.is_partial = batch.digest.is_none();
        }
        self.log.advance(batch.upto);
        self.compare(batch.upto, batch.digest)
    }

    /// Applies the next part of a snapshot.
    fn apply_snapshot(
        &mut self,
        batch: Batch<'_>,
        quota: EntryQuota,
        max_tombstones: usize,
        reporter: &mut ChangeReporter<'_>,
    ) -> ApplyResult {
        let is_from_owner = batch.is_from_owner();
        let Some(mut snapshot) = self.snapshot.take() else { return ApplyResult::Gap };
        let sent: BTreeSet<u64> = batch.entries.iter().map(|entry| entry.version).into_tree();
        snapshot.stale.extend(self.log.versions(batch.since, batch.upto).filter(|version| !sent.contains(version)));
        self.partial_upto = self.partial_upto.max(batch.upto);
        for entry in batch.entries {
            if let Err(violation) =
                self.apply_entry(entry, is_from_owner, true, quota, max_tombstones, ChangeCause::Synced, reporter)
            {
                return ApplyResult::Violation(violation);
            }
        }
        snapshot.upto = batch.upto;
        self.is_partial = batch.digest.is_none();
        if self.is_partial {
            // Without entries from outside the snapshot, the replica is valid so far, and a later transfer continues it.
            let has_only_snapshot = snapshot.stale.is_empty() && self.partial_upto == batch.upto;
            if has_only_snapshot && self.omitted == 0 && self.log.version() < batch.upto {
                self.log.rebase(batch.upto);
            }
            self.snapshot = Some(snapshot);
            return ApplyResult::Partial;
        }
        if !is_from_owner && batch.upto < self.log.version() {
            return ApplyResult::Differs;
        }
        let beyond = if is_from_owner { self.log.versions(batch.upto, u64::MAX).collect() } else { Vec::new() };
        for version in snapshot.stale.into_iter().chain(beyond) {
            self.remove_stale(version, batch.upto, reporter);
        }
        self.log.rebase(batch.upto);
        if is_from_owner {
            self.partial_upto = 0;
        }
        match self.compare(batch.upto, batch.digest) {
            // The replica contains exactly the owner's snapshot, so the digest must match.
            ApplyResult::Differs if is_from_owner => ApplyResult::Violation(ProtocolViolation::InvalidVersions),
            outcome => outcome,
        }
    }

    /// Compares the replica with the sender's log up to that version.
    fn compare(&mut self, upto: u64, digest: Option<u64>) -> ApplyResult {
        let Some(digest) = digest else { return ApplyResult::Partial };
        let is_comparable = upto == self.log.version() && self.is_complete();
        if is_comparable && digest != self.log.digest() {
            return ApplyResult::Differs;
        }
        self.is_synced = true;
        ApplyResult::Complete
    }

    /// Applies an entry, unless the replica has a later one for its key. In a snapshot from the owner, the entry always
    /// applies.
    #[expect(clippy::too_many_arguments, reason = "shared by deltas and snapshots")]
    fn apply_entry(
        &mut self,
        entry: Entry,
        is_from_owner: bool,
        is_snapshot: bool,
        quota: EntryQuota,
        max_tombstones: usize,
        cause: ChangeCause,
        reporter: &mut ChangeReporter<'_>,
    ) -> Result<(), ProtocolViolation> {
        let Entry { version, key, state } = entry;
        let existing = self.log.get(&key);
        let is_same = existing == Some((version, &state));
        let is_later =
            existing.is_none_or(|(local, _)| local < version || local == version && (is_from_owner || is_snapshot));
        if is_same || !(is_later || is_from_owner && is_snapshot) {
            return Ok(());
        }
        let is_new = !is_tombstone(&state) && existing.is_none_or(|(_, state)| is_tombstone(state));
        let exceeds_limit = is_new && self.log.visible_len() >= quota.entries;
        if exceeds_limit && is_from_owner {
            return Err(ProtocolViolation::TooManyEntries);
        }
        let before = existing.map_or(0, |(_, state)| size(&key, state));
        let after = size(&key, &state);
        if exceeds_limit || after > before && self.log.size() - before + after > quota.size {
            self.omitted += after;
            if before > 0 {
                self.log.remove(&key);
                reporter.report(key, version, None, ChangeCause::Synced);
            }
            return Ok(());
        }
        let other = self.log.at(version).map(|(other, _)| other.clone()).filter(|other| *other != key);
        if let Some(other) = other {
            self.log.remove(&other);
            reporter.report(other, version, None, ChangeCause::Synced);
        }
        reporter.report(key.clone(), version, Some(state.clone()), cause);
        self.log.insert(version, key, state, max_tombstones);
        Ok(())
    }

    /// Removes an entry that is no longer in the log, unless a later one for its key has arrived.
    fn remove_stale(&mut self, version: u64, upto: u64, reporter: &mut ChangeReporter<'_>) {
        if let Some((key, _)) = self.log.at(version).map(|(key, state)| (key.clone(), state)) {
            self.log.remove(&key);
            reporter.report(key, upto, None, ChangeCause::Synced);
        }
    }
}
