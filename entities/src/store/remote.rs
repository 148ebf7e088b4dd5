//! A store that one node serves to the others.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use distribute::__companion::{Phase, add_duty, max_message_size, runtime, serve_until_drained};
use distribute::error::{CallError, RegistryError, SendError};
use distribute::node::WeakNode;
use distribute::rpc::{Call, ServiceHandle};
use distribute::{Bytes, Node, NodeName};
use tokio::sync::oneshot;

use super::checked::WRITE_OVERHEAD;
use super::operations::boxed_operations;
use super::users::Users;
use super::{
    Change, CheckedWrite, Checkpoint, DynStore, KeyScan, Record, RecordRemoval, RecordScan, RecordWrite, Row,
    SaveOutcome, Store, TimedState, TimerScan, Write,
};
use crate::BoxFuture;
use crate::error::{StoreError, explain};
use crate::key::{Key, MAX_KIND_LEN};

/// Time limit for one operation. Hosts have shorter ones.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Size of a request with one write, without its key and state, in bytes.
const REQUEST_OVERHEAD: usize = MAX_KIND_LEN + WRITE_OVERHEAD + 8;

#[distribute::service(name = "distribute.entities.store")]
trait Served {
    async fn rows(&self, kind: String, prefix: String) -> Result<Vec<Row>, StoreError>;
    async fn swap(&self, kind: String, changes: Vec<Change>) -> Result<Vec<bool>, StoreError>;
    async fn load(&self, kind: String, keys: Vec<Key>) -> Result<Vec<Option<Bytes>>, StoreError>;
    async fn save(&self, kind: String, writes: Vec<Write>) -> Result<Vec<bool>, StoreError>;
    async fn save_checked(&self, kind: String, writes: Vec<CheckedWrite>) -> Result<Vec<SaveOutcome>, StoreError>;
    async fn load_timed(&self, kind: String, keys: Vec<Key>) -> Result<Vec<TimedState>, StoreError>;
    async fn scan_timers(&self, kind: String, scan: TimerScan) -> Result<Vec<(u64, Key)>, StoreError>;
    async fn scan_keys(&self, kind: String, scan: KeyScan) -> Result<Vec<Key>, StoreError>;
    async fn remove_tombstones(&self, kind: String, scan: KeyScan) -> Result<Option<Key>, StoreError>;
    async fn save_with_records(&self, kind: String, writes: Vec<RecordWrite>) -> Result<Vec<SaveOutcome>, StoreError>;
    async fn scan_records(&self, kind: String, scan: RecordScan) -> Result<Vec<Record>, StoreError>;
    async fn remove_records(&self, kind: String, removals: Vec<RecordRemoval>) -> Result<Vec<bool>, StoreError>;
}

struct Server {
    store: Arc<dyn DynStore>,
    users: Arc<Users>,
    _is_served: oneshot::Sender<()>,
}

impl Served for Server {
    async fn rows(&self, kind: String, prefix: String) -> Result<Vec<Row>, StoreError> {
        self.store.rows(&kind, &prefix).await
    }

    async fn swap(&self, kind: String, changes: Vec<Change>) -> Result<Vec<bool>, StoreError> {
        self.users.add(&kind);
        self.store.swap(&kind, &changes).await
    }

    async fn load(&self, kind: String, keys: Vec<Key>) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.store.load(&kind, &keys).await
    }

    async fn save(&self, kind: String, writes: Vec<Write>) -> Result<Vec<bool>, StoreError> {
        self.store.save(&kind, &writes).await
    }

    async fn save_checked(&self, kind: String, writes: Vec<CheckedWrite>) -> Result<Vec<SaveOutcome>, StoreError> {
        self.store.save_checked(&kind, &writes).await
    }

    async fn load_timed(&self, kind: String, keys: Vec<Key>) -> Result<Vec<TimedState>, StoreError> {
        self.store.load_timed(&kind, &keys).await
    }

    async fn scan_timers(&self, kind: String, scan: TimerScan) -> Result<Vec<(u64, Key)>, StoreError> {
        self.store.scan_timers(&kind, &scan).await
    }

    async fn scan_keys(&self, kind: String, scan: KeyScan) -> Result<Vec<Key>, StoreError> {
        self.store.scan_keys(&kind, &scan).await
    }

    async fn remove_tombstones(&self, kind: String, scan: KeyScan) -> Result<Option<Key>, StoreError> {
        self.store.remove_tombstones(&kind, &scan).await
    }

    async fn save_with_records(&self, kind: String, writes: Vec<RecordWrite>) -> Result<Vec<SaveOutcome>, StoreError> {
        self.store.save_with_records(&kind, &writes).await
    }

    async fn scan_records(&self, kind: String, scan: RecordScan) -> Result<Vec<Record>, StoreError> {
        self.store.scan_records(&kind, &scan).await
    }

    async fn remove_records(&self, kind: String, removals: Vec<RecordRemoval>) -> Result<Vec<bool>, StoreError> {
        self.store.remove_records(&kind, &removals).await
    }
}

/// The store of another node. Cheap to clone.
///
/// It needs no database server, but all entities depend on that node and its disk. While the node restarts, changes
/// wait. Every member of the cluster can read and change the store.
///
/// Each state travels in one message. A call fails without changing its entity if the new state does not fit into the
/// [`max_message_size`](distribute::Config::max_message_size) of both nodes.
///
/// # Order of shutdowns
/// No order of shutdowns loses an acknowledged change. Still, stop the serving node last, or within half a second of
/// the hosts. A host that stops later can save nothing more. It cannot release its shards either, so its shutdown and
/// the next start of a host both wait for the end of its [lease](crate::Hosting#ownership).
///
/// To start the nodes in any order, give the hosts [`wait_for_store`](crate::Hosting::wait_for_store).
#[derive(Clone, Debug)]
pub struct RemoteStore {
    client: ServedClient,
    server: NodeName,
    node: WeakNode,
    /// Limit for both directions at the last response.
    max_message_size: Arc<AtomicUsize>,
}

impl RemoteStore {
    /// Serves a store to the other nodes, until the node drains. The node may also be a host with that store.
    ///
    /// The last phase of the drain lets all hosts save their [deferred changes](crate::Hosting::save_every), and waits for the hosts
    /// that stop too. That takes half a second if hosts remain.
    ///
    /// # Errors
    /// [`RegistryError::MethodTaken`] if the node already serves a store, and [`RegistryError::Shutdown`] if it has drained.
    pub async fn serve(node: &Node, store: impl Store) -> Result<ServiceHandle, RegistryError> {
        Self::serve_boxed(node, Arc::new(store)).await
    }

    fn serve_boxed(node: &Node, store: Arc<dyn DynStore>) -> BoxFuture<'_, Result<ServiceHandle, RegistryError>> {
        Box::pin(async move {
            let duty = add_duty(node, Phase::Flush, "served store").ok_or(RegistryError::Shutdown)?;
            let checkpoint = Checkpoint::new(node).ok_or(RegistryError::Shutdown)?;
            let (_is_served, unserved) = oneshot::channel();
            let users = Arc::<Users>::default();
            let server = Server { store: store.clone(), users: users.clone(), _is_served };
            let handle = node.serve(ServedServer::new(server)).await?;
            serve_until_drained(&handle);
            let weak = node.downgrade();
            runtime(node).spawn(async move {
                let drained = async {
                    duty.due().await;
                    if let Some(node) = weak.upgrade() {
                        users.release(&node, &store).await;
                    }
                    drop(duty);
                    pending().await
                };
                tokio::select! {
                    biased;
                    _ = unserved => {}
                    () = checkpoint.node_closes() => {}
                    () = drained => {}
                }
                checkpoint.run(store).await;
            });
            Ok(handle)
        })
    }

    /// Returns the store that the node `server` serves, in any of its generations. It connects when it is used.
    ///
    /// The server is a fixed node and not the owner of a name, because a name can have two owners during a partition.
    pub fn new(node: &Node, server: &NodeName) -> Self {
        Self {
            client: ServedClient::new(node, server),
            server: server.clone(),
            node: node.downgrade(),
            max_message_size: Arc::new(node.config().max_message_size.into()),
        }
    }

    async fn call<Q, T>(&self, call: Call<Q, Result<T, StoreError>>) -> Result<T, StoreError>
    where
        Q: Send + 'static,
        T: Send + 'static,
    {
        self.on_result(call.timeout(TIMEOUT).await)
    }

    fn on_result<T>(&self, result: Result<Result<T, StoreError>, CallError>) -> Result<T, StoreError> {
        let response = result.map_err(|error| self.store_error(error))?;
        if let Some(size) = self.node.upgrade().and_then(|node| max_message_size(&node, &self.server)) {
            self.max_message_size.store(size, Ordering::Relaxed);
        }
        response
    }

    /// Makes a call for `len` items, and for fewer if the response is too large.
    async fn call_for_some<Q: Send + 'static, T: Send + 'static>(
        &self,
        mut len: usize,
        call: impl Fn(usize) -> Call<Q, Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        loop {
            match call(len).timeout(TIMEOUT).await {
                Err(CallError::ResponseTooLarge | CallError::NotSent(SendError::TooLarge { .. })) if len > 1 => {
                    len /= 2
                }
                Err(CallError::ResponseTooLarge) => {
                    return Err(StoreError::Denied("the state is larger than `max_message_size`".to_owned()));
                }
                result => return self.on_result(result),
            }
        }
    }

    fn store_error(&self, error: CallError) -> StoreError {
        match error {
            CallError::NoSuchMethod(_) => StoreError::Unavailable(format!("{} serves no store", self.server)),
            CallError::NotSent(error) if error.is_permanent() && error != SendError::Shutdown => {
                StoreError::Denied(explain(&error))
            }
            error => StoreError::Unavailable(format!("{}: {}", self.server, explain(&error))),
        }
    }
}

impl Store for RemoteStore {
    boxed_operations!(RemoteStore, BoxFuture);

    fn max_write_size(&self) -> usize {
        self.max_message_size.load(Ordering::Relaxed).saturating_sub(REQUEST_OVERHEAD)
    }
}

impl RemoteStore {
    async fn rows(&self, kind: &str, prefix: &str) -> Result<Vec<Row>, StoreError> {
        self.call(self.client.rows(kind.to_owned(), prefix.to_owned())).await
    }

    async fn swap(&self, kind: &str, changes: &[Change]) -> Result<Vec<bool>, StoreError> {
        self.call(self.client.swap(kind.to_owned(), changes.to_vec())).await
    }

    async fn load(&self, kind: &str, keys: &[Key]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.call_for_some(keys.len(), |len| self.client.load(kind.to_owned(), keys[..len].to_vec())).await
    }

    async fn load_timed(&self, kind: &str, keys: &[Key]) -> Result<Vec<TimedState>, StoreError> {
        self.call_for_some(keys.len(), |len| self.client.load_timed(kind.to_owned(), keys[..len].to_vec())).await
    }

    async fn scan_timers(&self, kind: &str, scan: &TimerScan) -> Result<Vec<(u64, Key)>, StoreError> {
        let call = |len| self.client.scan_timers(kind.to_owned(), TimerScan { limit: len as u16, ..scan.clone() });
        self.call_for_some(scan.limit.into(), call).await
    }

    async fn scan_keys(&self, kind: &str, scan: &KeyScan) -> Result<Vec<Key>, StoreError> {
        let call = |len| self.client.scan_keys(kind.to_owned(), KeyScan { limit: len as u16, ..scan.clone() });
        self.call_for_some(scan.limit.into(), call).await
    }

    async fn remove_tombstones(&self, kind: &str, scan: &KeyScan) -> Result<Option<Key>, StoreError> {
        self.call(self.client.remove_tombstones(kind.to_owned(), scan.clone())).await
    }

    async fn save_with_records(&self, kind: &str, writes: &[RecordWrite]) -> Result<Vec<SaveOutcome>, StoreError> {
        self.call(self.client.save_with_records(kind.to_owned(), writes.to_vec())).await
    }

    async fn scan_records(&self, kind: &str, scan: &RecordScan) -> Result<Vec<Record>, StoreError> {
        let call = |len| self.client.scan_records(kind.to_owned(), RecordScan { limit: len as u16, ..scan.clone() });
        self.call_for_some(scan.limit.into(), call).await
    }

    async fn remove_records(&self, kind: &str, removals: &[RecordRemoval]) -> Result<Vec<bool>, StoreError> {
        self.call(self.client.remove_records(kind.to_owned(), removals.to_vec())).await
    }

    async fn save(&self, kind: &str, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        self.call(self.client.save(kind.to_owned(), writes.to_vec())).await
    }

    async fn save_checked(&self, kind: &str, writes: &[CheckedWrite]) -> Result<Vec<SaveOutcome>, StoreError> {
        self.call(self.client.save_checked(kind.to_owned(), writes.to_vec())).await
    }
}
