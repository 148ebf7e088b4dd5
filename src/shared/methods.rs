//! Methods that a node serves, and their running handlers.

mod casts;
mod dispatch;
mod responder;
mod supervise;

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use bytes::Bytes;
use tokio::sync::watch;

use self::casts::Casts;
pub(crate) use self::dispatch::{call_local, cast_local, serve, stream_local};
pub(crate) use self::responder::Responder;
pub(crate) use self::supervise::{catch_panic, supervise};
use crate::config::CallLimits;
use crate::session::calls::items::CallKind;
use crate::session::handlers::{CallState, HandlerLimits};
use crate::session::schemas::TypeInfo;
use crate::shared::method_stats::{MethodCounters, MethodStats, StoppedMethods};
use crate::shared::{Shared, current};
use crate::util::sync::{LazyNotify, lock};
use crate::wire::{CallSchema, CallStatus};

/// Request as its handler receives it.
#[derive(Debug)]
pub(crate) struct HandlerRequest {
    pub(crate) call: Arc<CallState>,
    pub(crate) call_schema: Arc<CallSchema>,
    pub(crate) body: Bytes,
    /// Schema of the streamed requests that follow.
    pub(crate) items: Option<Arc<CallSchema>>,
}

/// Running handler of one request.
pub(crate) type HandlerFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Handler of a served method.
pub(crate) trait MethodHandler: Send + Sync {
    /// Handles a request. Returns the rest of the work as a future, if there is any.
    fn handle(self: Arc<Self>, request: HandlerRequest, reply: Responder) -> Option<HandlerFuture>;

    fn kind(&self) -> CallKind {
        CallKind::Unary
    }
}

/// Handler that is ready to start, with its request.
pub(crate) struct Handler {
    method: Arc<dyn MethodHandler>,
    request: HandlerRequest,
    reply: Responder,
}

impl Handler {
    pub(crate) fn call_schema(&self) -> Arc<CallSchema> {
        self.request.call_schema.clone()
    }

    /// Returns the work that remains after the synchronous part of the handler.
    pub(crate) fn start(self) -> Option<HandlerFuture> {
        self.method.handle(self.request, self.reply)
    }

    /// Runs the handler in its own task.
    pub(crate) fn spawn(self) {
        if let Some(rest) = self.start() {
            tokio::spawn(rest);
        }
    }
}

/// Classes of handlers, for which a shutdown waits at different times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    Call,
    Stream,
    /// Handlers of hosts, publishers and served stores, which the other handlers may need.
    Library,
    /// Calls of a stopping node to itself. The shutdown waits only for their callers, because an actor may never stop calling.
    Nested,
}

impl Work {
    /// Returns the class of a new handler of a method, or `None` if the node rejects it because it stops.
    #[inline]
    fn admit(self, shared: &Shared, is_local: bool, is_cast: bool) -> Option<Self> {
        if !shared.is_stopping() {
            return Some(self);
        }
        match self {
            Self::Library => (!shared.is_drained()).then_some(self),
            _ if !is_local || !shared.is_finishing_work() => None,
            _ if !is_cast => Some(Self::Nested),
            // The sender does not wait for a cast, so the shutdown does: with the handlers, or after the actors.
            _ if current::call().is_some() => Some(self),
            _ => Some(Self::Library),
        }
    }
}

/// Method that a node serves.
struct Served {
    /// Number that distinguishes it from earlier methods with its name.
    id: u64,
    /// `None` once the node has stopped. The statistics stay.
    handler: Option<Arc<dyn MethodHandler>>,
    kind: CallKind,
    work: Work,
    /// Types of the request and of the response.
    types: [TypeInfo; 2],
    /// Replace their tags in the statistics.
    type_names: Option<[&'static str; 2]>,
    counters: Arc<MethodCounters>,
}

/// Handler for one request, with the counters of its method.
type Found = (Arc<dyn MethodHandler>, Arc<MethodCounters>, Work);

/// Methods of a node, by name.
pub(crate) struct Methods {
    served: RwLock<BTreeMap<String, Served>>,
    stopped: Mutex<StoppedMethods>,
    next: AtomicU64,
    pub(crate) load: HandlerLimits,
    /// Number of running handlers, indexed by [`Work`].
    running: [AtomicUsize; 4],
    idle: LazyNotify,
    /// Whether the handlers were dropped. It changes under the lock of `served`.
    is_released: AtomicBool,
    /// Running handlers whose caller is this node.
    local_calls: AtomicUsize,
    /// Streaming calls among them.
    local_streams: AtomicUsize,
    /// Running handlers of casts, so that the end of the node also stops them.
    casts: Mutex<Casts>,
    /// Has a receiver for each call of this node whose handler continues after the end of its responses.
    pub(crate) half_closed: watch::Sender<()>,
}

impl std::fmt::Debug for Methods {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Methods")
    }
}

impl Methods {
    pub(crate) fn new(limits: CallLimits) -> Self {
        Self {
            served: RwLock::default(),
            stopped: Mutex::default(),
            next: AtomicU64::new(0),
            load: HandlerLimits::new(limits),
            running: Default::default(),
            idle: LazyNotify::default(),
            is_released: AtomicBool::new(false),
            local_calls: AtomicUsize::new(0),
            local_streams: AtomicUsize::new(0),
            casts: Mutex::default(),
            half_closed: watch::Sender::new(()),
        }
    }

    /// Serves a method and returns the number of its handler, or `None` if the name is taken.
    pub(crate) fn serve(&self, name: &str, types: [TypeInfo; 2], handler: Arc<dyn MethodHandler>) -> Option<u64> {
        let mut served = self.served.write().unwrap_or_else(PoisonError::into_inner);
        if served.contains_key(name) {
            return None;
        }
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let kind = handler.kind();
        let work = if kind == CallKind::Unary { Work::Call } else { Work::Stream };
        let handler = (!self.is_released.load(Ordering::Relaxed)).then(|| handler.clone());
        let counters = lock(&self.stopped).take(name);
        served.insert(name.to_owned(), Served { id, handler, kind, work, types, type_names: None, counters });
        Some(id)
    }

    /// Returns the name, the kind and the types of each method.
    #[cfg(feature = "macros")]
    pub(crate) fn signatures(&self) -> Vec<(String, CallKind, [TypeInfo; 2])> {
        let served = self.served.read().unwrap_or_else(PoisonError::into_inner);
        served.iter().map(|(name, method)| (name.clone(), method.kind, method.types)).collect()
    }

    pub(crate) fn set_type_names(&self, method: &str, names: [&'static str; 2]) {
        if let Some(served) = self.served.write().unwrap_or_else(PoisonError::into_inner).get_mut(method) {
            served.type_names = Some(names);
        }
    }

    pub(crate) fn set_work(&self, method: &str, work: Work) {
        if let Some(served) = self.served.write().unwrap_or_else(PoisonError::into_inner).get_mut(method) {
            served.work = work;
        }
    }

    /// Stops serving a method, if `id` is still the number of its handler.
    pub(crate) fn remove(&self, name: &str, id: u64) {
        let mut served = self.served.write().unwrap_or_else(PoisonError::into_inner);
        if served.get(name).is_some_and(|served| served.id == id)
            && let Some((name, method)) = served.remove_entry(name)
        {
            lock(&self.stopped).keep(name, method.counters);
            // The destructor of the handler may use this table.
            drop(served);
        }
    }

    /// Returns the handler for a request, or the reason why there is none. A cast has no kind.
    fn find(&self, shared: &Shared, name: &str, kind: Option<CallKind>) -> Result<Found, CallStatus> {
        let served = self.served.read().unwrap_or_else(PoisonError::into_inner);
        let Some(method) = served.get(name) else {
            return Err(if shared.is_stopping() { CallStatus::ShuttingDown } else { CallStatus::NoSuchMethod });
        };
        let handler = method.handler.as_ref().ok_or(CallStatus::ShuttingDown)?;
        // Streamed responses to a cast are discarded.
        if kind.map_or_else(|| method.kind.streams_requests(), |kind| kind != method.kind) {
            method.counters.count_rejected();
            return Err(CallStatus::StreamMismatch);
        }
        Ok((handler.clone(), method.counters.clone(), method.work))
    }

    /// Returns the statistics of the served methods, ordered by name.
    pub(crate) fn stats(&self) -> Vec<MethodStats> {
        let served = self.served.read().unwrap_or_else(PoisonError::into_inner);
        let stats = |(name, method): (&String, &Served)| {
            method.counters.stats(
                name,
                method.type_names.unwrap_or_else(|| method.types.map(|info| &*info.schema.tag)).map(str::to_owned),
                method.kind.streams_responses(),
            )
        };
        served.iter().map(stats).collect()
    }

    /// Returns the methods of the application that have running handlers. Each of these has a reference to the counters.
    pub(crate) fn busy_methods(&self) -> Vec<String> {
        let served = self.served.read().unwrap_or_else(PoisonError::into_inner);
        let is_busy = |method: &Served| method.work != Work::Library && Arc::strong_count(&method.counters) > 1;
        served.iter().filter(|(_, method)| is_busy(method)).map(|(name, _)| name.clone()).collect()
    }

    fn count_running(&self, classes: &[Work]) -> usize {
        classes.iter().map(|work| self.running[*work as usize].load(Ordering::SeqCst)).sum()
    }

    pub(crate) fn running_for_application(&self) -> usize {
        self.count_running(&[Work::Call, Work::Stream])
    }

    /// Waits until no handler of these classes runs.
    pub(crate) async fn ended(&self, classes: &[Work]) {
        self.idle.wait_until(|| self.count_running(classes) == 0).await;
    }

    /// Removes the handlers of a stopped node.
    pub(super) fn take_handlers(&self) -> Vec<Arc<dyn MethodHandler>> {
        let mut served = self.served.write().unwrap_or_else(PoisonError::into_inner);
        self.is_released.store(true, Ordering::Relaxed);
        served.values_mut().filter_map(|method| method.handler.take()).collect()
    }

    /// Waits until no handler of the application runs, here or for a half-closed call. The application cannot wait for the
    /// latter.
    pub(crate) async fn drained(&self) {
        self.ended(&[Work::Call, Work::Stream]).await;
        self.half_closed.closed().await;
    }

    /// Stops the handlers of casts when the node ends.
    pub(crate) fn end(&self) {
        let casts = std::mem::take(&mut lock(&self.casts).running);
        casts.into_values().for_each(|cast| cast.call.end());
    }

    #[cfg(feature = "guests")]
    pub(crate) fn serves_any(&self, matches: impl Fn(&str) -> bool) -> bool {
        self.served.read().unwrap_or_else(PoisonError::into_inner).keys().any(|method| matches(method))
    }

    /// Returns the running casts of a caller.
    #[cfg(feature = "guests")]
    pub(crate) fn casts_of(&self, caller: &crate::id::NodeId) -> Vec<Arc<CallState>> {
        let casts = lock(&self.casts);
        casts.running.values().filter(|cast| cast.call.caller == *caller).map(|cast| cast.call.clone()).collect()
    }

    /// Returns the number of this node's calls to itself, and of the streams among them.
    pub(crate) fn local_calls(&self) -> (usize, usize) {
        (self.local_calls.load(Ordering::Relaxed), self.local_streams.load(Ordering::Relaxed))
    }

    /// Returns the number of running handlers, and the memory of their requests in bytes.
    pub(crate) fn load(&self) -> (usize, usize) {
        (self.load.handlers(), self.load.bytes())
    }
}
