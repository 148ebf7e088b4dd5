//! A store on three or five nodes, with openraft and SQLite.
//!
//! | part | modules |
//! |---|---|
//! | values | `format` for files, `protocol` for calls, `operation` for both, and `raft` for openraft |
//! | a file | `file` checks and creates it, `connections` opens it, `schema` has its tables, and `disk` runs its transactions |
//! | its damage | `checksum` and `verifier` find wrong rows, and `receipt` lost commits |
//! | a voter | `voter` joins `log`, `state`, `snapshot` and `network`; `upkeep` is its periodic work |
//! | its network | `contacts` has the responses of the members, and `transfers` the snapshots that it sends |
//! | large values | `arrivals` has those that it has received in part, and `installation` completes a snapshot |
//! | a node with a file | `server` has its methods, and `driver` its task, which follows the `rules` |
//! | the tool | `super::voters` has the statuses, and `download` sends a backup |
//! | the health | `findings` has its texts; `witness` notices an old disk image, and `rivals` a second store |
//! | a handle | `client` calls the leader that `survey` has found |

mod arrivals;
mod backup;
mod checksum;
mod client;
mod connections;
mod contacts;
mod disk;
mod download;
mod driver;
mod file;
mod findings;
mod format;
mod installation;
mod log;
mod methods;
#[cfg(feature = "metrics")]
mod metrics;
mod network;
mod operation;
mod protocol;
mod raft;
mod receipt;
mod rivals;
mod rules;
mod schema;
mod server;
mod snapshot;
mod space;
mod start;
mod state;
mod survey;
#[cfg(test)]
mod tests;
mod transfers;
mod upkeep;
mod verifier;
mod voter;
mod window;
mod witness;

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use distribute::Node;
use distribute::node::IntoNodeName;
use tokio::task::spawn_blocking;

pub use self::backup::BackupInfo;
use self::client::Client;
use self::operation::MAX_WRITE_SIZE;
use self::start::Arguments;
use super::Store;
use super::operations::boxed_operations;
use super::sqlite::opening::absolute;
use super::sqlite::stopped;
use super::voters::status::List;
use crate::BoxFuture;
use crate::error::StoreError;

/// A store that survives the loss of a machine, without a database server. Cheap to clone.
///
/// Requires the feature `replicated`. **This store is new. If you have a replicated PostgreSQL, keep it.**
///
/// Three or five nodes, the *voters*, each keep the whole store in a file, and agree on each write with Raft. A write is
/// confirmed when a majority of them, the *quorum*, has it on the disk. Each node of the cluster makes the same call:
///
/// ```no_run
/// # async fn run(node: distribute::Node) -> Result<(), distribute::Error> {
/// use distribute_entities::{Queues, ReplicatedStore};
///
/// const VOTERS: [&str; 3] = ["shop@a.example", "shop@b.example", "shop@c.example"];
///
/// let store = ReplicatedStore::open(&node, "/var/lib/shop/shop.db", VOTERS).await?;
/// Queues::new(&node).host(store.clone()).await?;
/// # Ok(()) }
/// ```
///
/// Operations are linearizable. They wait through an election, and fail with [`StoreError::Unavailable`] after 10 s without
/// a quorum. A write also fails with that error if its leader is lost, and may then still take effect.
///
/// A node votes until it drains, even if it drops the store. Its [`Node::health`] names each wait, and each voter that
/// is missing, behind or full, usually after a few seconds. A node without a file reports only why it reaches no leader.
/// [`Node::is_serving`] is the readiness check. A voter notices the loss of its quorum within 6 s.
///
/// # The list
/// A cluster has one such store, and the health reports a second one. Its *list* has the names of 1, 3 or 5 nodes.
/// A node outside its list creates no file.
///
/// - **Creation.** A store is created when all listed nodes run with the same list, none has a store, and no other node
///   uses one. If one of them has the file of a [`SqliteStore`](super::SqliteStore), the store gets its content,
///   but not its views and triggers.
/// - **Change.** The leader adopts its own list when a quorum of the present voters and one of the listed nodes run with it,
///   and each added node and a quorum of the list have caught up. Until then, a voter remains one even if it is
///   missing from its own list.
/// - **Replacement.** A voter that starts without its file receives a copy, and then votes again.
///
/// If the voters have lost their files, `open` cannot tell that from the first start. So use
/// [`open_existing`](Self::open_existing) afterwards.
///
/// # Files
/// All files of a voter start with its path, such as `shop.db`, `shop.db-wal` and `shop.db-snapshots`. They must not be on a
/// network file system. **Never copy them, and never restore them from a disk image**: the voter would forget its votes, which
/// can lose confirmed writes. Delete them instead, or use [`salvage`](Self::salvage).
///
/// Each row of the file has a checksum, and each index a copy. Each operation verifies the parts that it uses, and each start
/// the whole file. A voter whose file fails stops voting, and tries again with growing pauses.
///
/// A voter notes its commits in `shop.db-receipt`, and does not start with a file that has fewer, for example after damage to
/// `shop.db-wal`. A power cut can lose the last seconds of that note. If all files return from an old image, the voter starts,
/// and the health of all voters names it until its disk is replaced.
///
/// # Metrics
/// With the feature `metrics`, each node with a file publishes these gauges, with the label `node`. They are 0 while it has none
/// that works.
///
/// | metric | meaning |
/// |---|---|
/// | `distribute_store_voter` | 1 if the node votes |
/// | `distribute_store_leader` | 1 if the node leads a quorum |
/// | `distribute_store_behind_entries` | entries that another voter has applied, and this one has not |
/// | `distribute_store_state_bytes`, `distribute_store_log_bytes` | sizes of the state and of the log in the file |
/// | `distribute_store_free_bytes` | space into which the file can grow |
///
/// # Limits
/// - A disk needs three times the size of the state, for the transfer of a copy. With its second indexes, the state takes up to
///   twice the size of a backup if the states of the entities are as small as their keys. Unless a quorum also has 128 MiB of free
///   space, writes that add data fail with [`StoreError::Full`]. Leases, acknowledgements and deletions continue. Under a
///   quota that the file system does not report as its size, a full voter stops instead.
/// - A voter that receives a copy catches up only if the leader keeps the writes of that time. It keeps 32 MiB, and up to 1 GiB
///   while its disk also has space for the copy and for new data. The transfer continues after a change of the leader, and after
///   an outage of up to two minutes.
/// - One write has at most 16 MiB less 64 KiB.
/// - An election needs a quorum whose disks sync within a second.
/// - The voters need fast paths to each other, as within one region. Each node needs a path to each voter.
/// - Every member of the cluster can read and change the store. Guests cannot.
#[derive(Clone)]
pub struct ReplicatedStore(Arc<Client>);

impl ReplicatedStore {
    /// Opens the store of the cluster, and creates it at the first start. Creates the file of a listed node if that is
    /// missing, but not its directory.
    ///
    /// Waits without a time limit until the store responds. A node with the name of a voter also waits until it votes and has
    /// caught up, so the next voter may stop afterwards.
    ///
    /// # Errors
    /// The file is unchanged after each error.
    /// - [`StoreError::InvalidLocation`] for an invalid list, a missing directory, or the file of another node. Also for the
    ///   file of a `SqliteStore`, if this node is outside its list or a listed node already has a store. Also for a file that can
    ///   part from its `-wal`, because it is mounted alone or has several hard links.
    /// - [`StoreError::InvalidContent`] or [`StoreError::NewerFormat`] for a file that is foreign, damaged or too new, or that
    ///   has lost commits.
    /// - [`StoreError::Unavailable`] if another voter or a `SqliteStore` has the file open.
    /// - [`StoreError::Denied`] without the permission for the file, if the node is a guest or stops, if it has opened the store with other
    ///   arguments, or if its [`max_message_size`](distribute::Config::max_message_size) is below the default.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node continues to create or join the store. A call with the same arguments waits again.
    pub async fn open(
        node: &Node,
        path: impl AsRef<Path>,
        voters: impl IntoIterator<Item = impl IntoNodeName>,
    ) -> Result<Self, StoreError> {
        let arguments = arguments(path.as_ref(), voters)?;
        Self::open_boxed(node, arguments).await
    }

    /// Like [`open`](Self::open), but never creates an empty store. If all volumes are missing, it waits.
    ///
    /// It still creates a missing file to replace a disk, and still creates a store from the file of a `SqliteStore`.
    ///
    /// # Errors
    /// The errors of `open`.
    pub async fn open_existing(
        node: &Node,
        path: impl AsRef<Path>,
        voters: impl IntoIterator<Item = impl IntoNodeName>,
    ) -> Result<Self, StoreError> {
        let arguments = Arguments { may_create: false, ..arguments(path.as_ref(), voters)? };
        Self::open_boxed(node, arguments).await
    }

    /// Copies the data of one voter to a new file for [`SqliteStore`](super::SqliteStore), if the voters are stopped or have
    /// lost their quorum. For regular backups, use `distribute store backup`. The copy gets its name when it is complete
    /// and on the disk. The volume of the voter may be read-only.
    ///
    /// It has each write in the log of that voter, including unconfirmed ones. It has old data if the voter is behind, or
    /// was removed from the store. For a file that has lost commits, it only logs a warning. Of the backups of a stopped
    /// quorum, the newest one has all confirmed writes.
    ///
    /// To restore it, stop all nodes, delete the files of all present and former voters, and put the copy in the place of one
    /// voter's file. The restore verifies a digest, as [`SqliteStore::backup`](super::SqliteStore::backup) describes.
    ///
    /// # Errors
    /// [`StoreError`] if the target exists or cannot be written, or if the file is damaged or has not received the state yet.
    ///
    /// # Cancel safety
    /// If the future is dropped, the copy continues.
    pub async fn salvage(path: impl AsRef<Path>, target: impl AsRef<Path>) -> Result<BackupInfo, StoreError> {
        let path = absolute(path)?;
        let target = absolute(target)?;
        spawn_blocking(move || backup::backup(&path, &target)).await.map_err(stopped)?
    }

    fn open_boxed(node: &Node, arguments: Arguments) -> BoxFuture<'_, Result<Self, StoreError>> {
        Box::pin(async move { start::open(node, arguments).await.map(Self) })
    }
}

fn arguments(path: &Path, voters: impl IntoIterator<Item = impl IntoNodeName>) -> Result<Arguments, StoreError> {
    let invalid = |reason| StoreError::InvalidLocation(format!("list of voters: {reason}"));
    let mut list = List::new();
    for voter in voters {
        let name = voter.into_node_name().map_err(|(text, error)| invalid(format!("{text:?}: {error}")))?;
        if let Some(name) = list.replace(name) {
            return Err(invalid(format!("{name} appears twice")));
        }
    }
    if ![1, 3, 5].contains(&list.len()) {
        return Err(invalid(format!("it needs 1, 3 or 5 names, but has {}", list.len())));
    }
    Ok(Arguments {
        path: absolute(path)?,
        list,
        may_create: true,
        as_store: |client| Arc::new(ReplicatedStore(client)),
    })
}

impl fmt::Debug for ReplicatedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicatedStore").field("list", &self.0.survey.list).finish_non_exhaustive()
    }
}

impl Store for ReplicatedStore {
    boxed_operations!(ReplicatedStore, BoxFuture);

    fn max_write_size(&self) -> usize {
        MAX_WRITE_SIZE
    }
}
