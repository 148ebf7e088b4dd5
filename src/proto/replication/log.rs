//! Log of one node: entries by key and by version, their digest, and cursors for sending them.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::NodeId;
use crate::wire::directory::Text;
use crate::wire::directory::replication::{Entry, EntryKey, EntryState, LogSummary};

/// The log of one node in one scope, or a replica of it.
#[derive(Debug, Default)]
pub(super) struct Log {
    entries: BTreeMap<EntryKey, (u64, EntryState)>,
    keys: BTreeMap<u64, EntryKey>,
    /// The versions of tombstones.
    tombstones: BTreeSet<u64>,
    /// Sum of the [`size`] of all entries.
    size: usize,
    digest: u64,
    /// All entries up to this version are present.
    version: u64,
    /// Tombstones up to this version may be missing.
    floor: u64,
}

/// Progress of sending a log to one peer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cursor {
    sent: u64,
    mode: TransferMode,
    /// Whether the peer was notified that it has everything.
    is_done: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum TransferMode {
    #[default]
    Delta,
    /// The complete log is to be sent.
    StartSnapshot,
    /// The complete log is being sent, without the tombstones that existed at the start.
    Snapshot { until: u64 },
}

/// The entries of a log with versions above `since`, up to `upto`.
#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) since: u64,
    pub(super) upto: u64,
    pub(super) is_reset: bool,
    pub(super) digest: Option<u64>,
    pub(super) entries: Vec<Entry>,
    /// Upper limit for the encoded size of the entries.
    pub(super) bytes: usize,
}

impl Cursor {
    /// Cursor of a peer that has the log up to this version.
    pub(super) fn after(version: u64) -> Self {
        Self { sent: version, ..Self::default() }
    }

    /// Cursor of a peer that receives the complete log.
    pub(super) fn full() -> Self {
        Self { mode: TransferMode::StartSnapshot, ..Self::default() }
    }

    pub(super) fn is_snapshot(&self) -> bool {
        self.mode != TransferMode::Delta
    }

    pub(super) fn is_done(&self) -> bool {
        self.is_done
    }
}

impl Log {
    /// Returns whether the owner is an arbiter of the scope, or a client that looks for its other members.
    pub(super) fn advertises(&self, scope: &Text) -> bool {
        self.get(&EntryKey::Arbiter { scope: scope.clone() }).is_some_and(|(_, state)| !is_tombstone(state))
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn summary(&self, owner: &NodeId) -> LogSummary {
        LogSummary { owner: owner.clone(), version: self.version, digest: self.digest }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.version == 0 && self.entries.is_empty()
    }

    /// Returns the number of entries without tombstones.
    pub(super) fn visible_len(&self) -> usize {
        self.entries.len() - self.tombstones.len()
    }

    /// Returns the sum of the sizes of all entries.
    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn get(&self, key: &EntryKey) -> Option<(u64, &EntryState)> {
        self.entries.get(key).map(|(version, state)| (*version, state))
    }

    pub(super) fn at(&self, version: u64) -> Option<(&EntryKey, &EntryState)> {
        let key = self.keys.get(&version)?;
        self.entries.get(key).map(|(_, state)| (key, state))
    }

    /// Returns the entries without tombstones, in the order of keys.
    pub(super) fn visible(&self) -> impl Iterator<Item = (&EntryKey, u64, &EntryState)> {
        let all = self.entries.iter().map(|(key, (version, state))| (key, *version, state));
        all.filter(|(_, _, state)| !is_tombstone(state))
    }

    /// Returns the versions in this range that are not tombstones, in ascending order.
    pub(super) fn versions(&self, since: u64, upto: u64) -> impl Iterator<Item = u64> {
        let range = (since < upto).then(|| self.keys.range(since + 1..=upto));
        range.into_iter().flatten().map(|(version, _)| *version).filter(|version| !self.tombstones.contains(version))
    }

    /// Writes an entry with the next version, and returns that version.
    pub(super) fn write(&mut self, key: EntryKey, state: EntryState, max_tombstones: usize) -> u64 {
        let version = self.version + 1;
        self.insert(version, key, state, max_tombstones);
        self.version = version;
        version
    }

    /// Inserts an entry and replaces any earlier one with its key. No other entry may have its version.
    pub(super) fn insert(&mut self, version: u64, key: EntryKey, state: EntryState, max_tombstones: usize) {
        self.remove(&key);
        if is_tombstone(&state) {
            self.tombstones.insert(version);
        } else {
            self.digest = self.digest.wrapping_add(hash(&key, version, &state));
        }
        self.size += size(&key, &state);
        self.keys.insert(version, key.clone());
        self.entries.insert(key, (version, state));
        self.trim_tombstones(max_tombstones);
    }

    /// Removes the oldest tombstones above the limit.
    pub(super) fn trim_tombstones(&mut self, max: usize) {
        while self.tombstones.len() > max {
            self.drop_tombstone();
        }
    }

    pub(super) fn remove(&mut self, key: &EntryKey) -> Option<(u64, EntryState)> {
        let (version, state) = self.entries.remove(key)?;
        self.keys.remove(&version);
        self.size -= size(key, &state);
        if !self.tombstones.remove(&version) {
            self.digest = self.digest.wrapping_sub(hash(key, version, &state));
        }
        Some((version, state))
    }

    fn drop_tombstone(&mut self) {
        if let Some(version) = self.tombstones.pop_first() {
            let key = self.keys.remove(&version).expect("every version has its key");
            self.entries.remove(&key);
            self.floor = self.floor.max(version);
        }
    }

    /// Records that all entries up to this version are present.
    pub(super) fn advance(&mut self, version: u64) {
        self.version = self.version.max(version);
    }

    /// Marks the log as incomplete, although it has entries.
    pub(super) fn rewind(&mut self) {
        self.version = 0;
    }

    /// Marks the log as complete up to this version, without its tombstones.
    pub(super) fn rebase(&mut self, version: u64) {
        self.trim_tombstones(0);
        if version <= self.version {
            self.floor = version;
        } else if let Some(gap) = (self.version + 1..=version).rfind(|version| !self.keys.contains_key(version)) {
            // Each write has the next version, so only a version without an entry can be a missing tombstone.
            self.floor = self.floor.max(gap);
        }
        self.version = version;
    }

    /// Returns the cursor for a peer that has the log up to this version with this digest, and whether the peer's
    /// replica is valid.
    pub(super) fn cursor(&self, version: u64, digest: u64) -> (Cursor, bool) {
        let is_valid = version < self.version || (version, digest) == (self.version, self.digest);
        let is_empty_replica = version == 0 && self.version > 0;
        (if is_valid && !is_empty_replica { Cursor::after(version) } else { Cursor::full() }, is_valid)
    }

    /// Returns the next entries to send, up to a size in bytes. A single larger entry is returned if nothing else is in
    /// flight.
    pub(super) fn next_chunk(&self, cursor: &mut Cursor, budget: usize, is_window_empty: bool) -> Option<Chunk> {
        let floor = self.floor.min(self.version);
        // The peer's replica differs from this log, or it may lack a tombstone that was dropped here.
        let needs_snapshot = match cursor.mode {
            TransferMode::Delta => cursor.sent < floor || cursor.sent > self.version,
            TransferMode::StartSnapshot => false,
            TransferMode::Snapshot { until } => cursor.sent < floor && until < floor,
        };
        if needs_snapshot {
            *cursor = Cursor::full();
        }
        if cursor.mode == TransferMode::Delta && cursor.sent == self.version && cursor.is_done {
            return None;
        }
        let (since, skipped) = match cursor.mode {
            TransferMode::Delta => (cursor.sent, 0),
            TransferMode::StartSnapshot => (0, self.version),
            TransferMode::Snapshot { until } => (cursor.sent, until),
        };
        let is_reset = cursor.mode == TransferMode::StartSnapshot;
        let mut chunk = Chunk { since, upto: since, is_reset, digest: None, entries: Vec::new(), bytes: 0 };
        let mut is_complete = true;
        let range = (since < self.version).then(|| self.keys.range(since + 1..=self.version));
        for (version, key) in range.into_iter().flatten() {
            if *version <= skipped && self.tombstones.contains(version) {
                continue;
            }
            let (_, state) = &self.entries[key];
            let entry = Entry { version: *version, key: key.clone(), state: state.clone() };
            let bytes = entry.size_bound();
            let is_first = chunk.entries.is_empty();
            if chunk.bytes + bytes > budget && !(is_first && is_window_empty) {
                if is_first {
                    return None;
                }
                is_complete = false;
                break;
            }
            chunk.entries.push(entry);
            chunk.upto = *version;
            chunk.bytes += bytes;
        }
        if is_complete {
            chunk.upto = self.version;
            chunk.digest = Some(self.digest);
        }
        cursor.sent = chunk.upto;
        cursor.is_done = is_complete;
        cursor.mode = match cursor.mode {
            _ if is_complete => TransferMode::Delta,
            TransferMode::StartSnapshot => TransferMode::Snapshot { until: self.version },
            mode => mode,
        };
        Some(chunk)
    }
}

pub(super) fn is_tombstone(state: &EntryState) -> bool {
    matches!(state, EntryState::Gone(_))
}

/// Size of an entry in units of the limit of all entries: 1, and 1 more for each 256 bytes of text and metadata.
/// Tombstones have a limit of their own.
pub(super) fn size(key: &EntryKey, state: &EntryState) -> usize {
    let key = match key {
        EntryKey::Arbiter { scope } => scope,
        EntryKey::Name(name) => name,
        EntryKey::Member { group, .. } => group,
    };
    let rest = match state {
        EntryState::Arbiter => 0,
        EntryState::Bound(binding) => {
            let after = binding.after.as_ref().map_or(0, |after| after.owner.name().as_str().len());
            binding.tag.len() + binding.metadata.len() + after
        }
        EntryState::Joined(joined) => joined.tag.len(),
        EntryState::Gone(_) => return 0,
    };
    1 + (key.len() + rest) / 256
}

/// Returns whether a key can have that state.
pub(super) fn is_valid_state(key: &EntryKey, state: &EntryState) -> bool {
    match state {
        EntryState::Arbiter => matches!(key, EntryKey::Arbiter { .. }),
        EntryState::Bound(_) => matches!(key, EntryKey::Name(_)),
        EntryState::Joined(_) => matches!(key, EntryKey::Member { .. }),
        EntryState::Gone(_) => true,
    }
}

/// Returns the contribution of an entry to the digest of its log. It is the same on every node.
fn hash(key: &EntryKey, version: u64, state: &EntryState) -> u64 {
    let mut hasher = StableHash::new(1);
    hasher.word(version);
    match key {
        EntryKey::Arbiter { scope } => hasher.kind(1).bytes(scope.as_bytes()),
        EntryKey::Name(name) => hasher.kind(2).bytes(name.as_bytes()),
        EntryKey::Member { group, serial } => hasher.kind(3).word(*serial).bytes(group.as_bytes()),
    };
    match state {
        EntryState::Arbiter => hasher.kind(1),
        EntryState::Bound(binding) => {
            hasher
                .kind(2)
                .word(binding.serial)
                .word(binding.claimed_at)
                .bytes(binding.tag.as_bytes())
                .bytes(&binding.metadata);
            match &binding.after {
                Some(after) => hasher.kind(1).node(&after.owner).word(after.version),
                None => hasher.kind(0),
            }
        }
        EntryState::Joined(joined) => hasher.kind(3).word(joined.count.into()).bytes(joined.tag.as_bytes()),
        // Digests do not include tombstones.
        EntryState::Gone(_) => &mut hasher,
    };
    hasher.finish()
}

/// Returns the contribution of a log to the digest of all logs.
pub(super) fn hash_log(owner: &NodeId, log: &Log) -> u64 {
    let mut hasher = StableHash::new(2);
    hasher.node(owner).word(log.version).word(log.digest);
    hasher.finish()
}

/// A 64-bit hash that is the same on every machine. Each step is invertible, so earlier input always affects the
/// result.
struct StableHash(u64);

impl StableHash {
    fn new(seed: u64) -> Self {
        Self(seed)
    }

    fn word(&mut self, word: u64) -> &mut Self {
        // The constant is that of PCG and Knuth's MMIX: odd, and without structure.
        let mixed = (self.0.rotate_left(23) ^ word).wrapping_mul(0x5851_f42d_4c95_7f2d);
        self.0 = mixed ^ (mixed >> 29);
        self
    }

    fn kind(&mut self, kind: u64) -> &mut Self {
        self.word(kind)
    }

    fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.word(bytes.len() as u64);
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.word(u64::from_le_bytes(word));
        }
        self
    }

    fn node(&mut self, node: &NodeId) -> &mut Self {
        self.bytes(node.name().as_str().as_bytes()).word(node.born())
    }

    /// The finalizer of SplitMix64.
    fn finish(&self) -> u64 {
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}
