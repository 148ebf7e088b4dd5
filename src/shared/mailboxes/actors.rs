//! The running actors of a node, for which its shutdown waits.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use super::MailboxSink;
use crate::id::BySerial;
use crate::session::mailbox_calls::ReceivedCall;
use crate::util::sync::{LazyNotify, lock};

/// Running actors by the serial of their mailbox. An actor stays here while it drains its closed mailbox.
#[derive(Default)]
pub(crate) struct Actors {
    running: Mutex<BySerial<Arc<ActorProgress>>>,
    is_rejecting_calls: AtomicBool,
    started: AtomicU64,
}

impl Actors {
    pub(crate) fn insert(
        &self,
        serial: u64,
        mailbox: Arc<dyn MailboxSink>,
        type_name: &'static str,
        stopper: Stopper,
    ) -> Arc<ActorProgress> {
        let progress = Arc::new(ActorProgress {
            serial,
            mailbox,
            type_name,
            stopper,
            start: self.started.fetch_add(1, Ordering::Relaxed),
            is_hook_waiting: AtomicBool::new(false),
            local_calls: Arc::default(),
            handled: AtomicU64::new(0),
            current_call: AtomicUsize::new(0),
            changed: LazyNotify::default(),
            awaited_drains: AtomicUsize::new(0),
            is_down: AtomicBool::new(false),
            waits_changed: LazyNotify::default(),
        });
        lock(&self.running).insert(serial, progress.clone());
        progress
    }

    /// Removes an actor that has ended.
    pub(crate) fn remove(&self, serial: u64) {
        let removed = lock(&self.running).remove(&serial);
        if let Some(progress) = removed {
            progress.set_handled(u64::MAX);
        }
    }

    pub(crate) fn get(&self, serial: u64) -> Option<Arc<ActorProgress>> {
        lock(&self.running).get(&serial).cloned()
    }

    /// Returns all actors, each with the number of messages that have arrived for it.
    pub(crate) fn backlogs(&self) -> Vec<(u64, Arc<ActorProgress>, u64)> {
        let running = lock(&self.running);
        running.iter().map(|(serial, progress)| (*serial, progress.clone(), progress.mailbox.arrived())).collect()
    }

    /// Makes all actors reject calls from other nodes.
    pub(crate) fn reject_calls(&self) {
        self.is_rejecting_calls.store(true, Ordering::SeqCst);
    }

    /// Returns whether this mailbox belongs to an actor that rejects calls from other nodes.
    pub(crate) fn is_rejecting_calls(&self, serial: u64) -> bool {
        self.is_rejecting_calls.load(Ordering::SeqCst) && lock(&self.running).contains_key(&serial)
    }
}

/// What stops an actor at a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stopper {
    Supervisor,
    /// The node, while it still runs, because the actor has a hook `stopping`.
    Node,
    /// The actor handles messages until the node has stopped.
    EndOfNode,
}

/// Progress of one actor through its mailbox.
pub(crate) struct ActorProgress {
    pub(crate) serial: u64,
    mailbox: Arc<dyn MailboxSink>,
    pub(crate) type_name: &'static str,
    pub(crate) stopper: Stopper,
    /// Number of the actors that have started before it.
    pub(crate) start: u64,
    /// Whether its hook `stopping` has begun, and has had to wait.
    is_hook_waiting: AtomicBool,
    /// During a shutdown, each of its open calls to a mailbox of this node has a clone.
    pub(crate) local_calls: Arc<()>,
    /// Number of messages that were handled or skipped.
    handled: AtomicU64,
    /// Address of the call of the last message that the actor has read, or 0.
    current_call: AtomicUsize,
    changed: LazyNotify,
    /// Number of [`AwaitingDrain`]s.
    awaited_drains: AtomicUsize,
    /// Whether the actor waits for its start or restart.
    is_down: AtomicBool,
    /// Reports changes of the last two fields.
    waits_changed: LazyNotify,
}

/// Exists while the handler of an actor waits for a drain of the node, directly or through another actor. The drain
/// must not wait for such an actor.
pub(crate) struct AwaitingDrain(Arc<ActorProgress>);

impl AwaitingDrain {
    pub(crate) fn new(actor: Arc<ActorProgress>) -> Self {
        actor.awaited_drains.fetch_add(1, Ordering::SeqCst);
        actor.changed.notify();
        actor.waits_changed.notify();
        Self(actor)
    }
}

impl Drop for AwaitingDrain {
    fn drop(&mut self) {
        let before = self.0.awaited_drains.fetch_sub(1, Ordering::SeqCst);
        debug_assert!(before > 0, "each guard was counted");
        self.0.waits_changed.notify();
    }
}

impl ActorProgress {
    /// Records that no handler runs, so all messages that were read are handled.
    pub(crate) fn between_messages(&self) {
        self.set_handled(self.mailbox.read());
    }

    fn set_handled(&self, messages: u64) {
        self.handled.store(messages, Ordering::SeqCst);
        self.changed.notify();
    }

    pub(crate) fn set_current_call(&self, call: Option<&Arc<ReceivedCall>>) {
        self.current_call.store(call.map_or(0, |call| Arc::as_ptr(call).addr()), Ordering::Release);
    }

    pub(crate) fn is_current_call(&self, call: &Arc<ReceivedCall>) -> bool {
        self.current_call.load(Ordering::Acquire) == Arc::as_ptr(call).addr()
    }

    pub(crate) fn awaits_drain(&self) -> bool {
        self.awaited_drains.load(Ordering::SeqCst) > 0
    }

    /// Waits until [`awaits_drain`](Self::awaits_drain) has this value.
    pub(crate) async fn until_awaits_drain(&self, value: bool) {
        self.waits_changed.wait_until(|| self.awaits_drain() == value).await;
    }

    pub(crate) fn unread(&self) -> u64 {
        self.mailbox.counts().0
    }

    pub(crate) fn set_down(&self, is_down: bool) {
        self.is_down.store(is_down, Ordering::SeqCst);
        self.waits_changed.notify();
    }

    pub(crate) fn is_down(&self) -> bool {
        self.is_down.load(Ordering::SeqCst)
    }

    pub(crate) async fn until_down(&self) {
        self.waits_changed.wait_until(|| self.is_down()).await;
    }

    /// Waits until the actor has ended, or awaits a drain.
    pub(crate) async fn ended(&self) {
        self.caught_up(u64::MAX).await;
    }

    pub(crate) fn set_hook_waiting(&self, is_waiting: bool) {
        self.is_hook_waiting.store(is_waiting, Ordering::SeqCst);
        self.changed.notify();
    }

    /// Waits until the hook `stopping` waits, or until the actor has [ended](Self::ended).
    pub(crate) async fn hook_waits(&self) {
        self.changed.wait_until(|| self.is_hook_waiting.load(Ordering::SeqCst) || !self.is_behind(u64::MAX)).await;
    }

    /// Returns whether a drain must wait for the actor to handle its first `messages` messages.
    pub(crate) fn is_behind(&self, messages: u64) -> bool {
        self.handled.load(Ordering::SeqCst) < messages && !self.awaits_drain()
    }

    /// Waits while the actor [is behind](Self::is_behind).
    pub(crate) async fn caught_up(&self, messages: u64) {
        self.changed.wait_until(|| !self.is_behind(messages)).await;
    }
}
