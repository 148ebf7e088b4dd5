//! Data plane of one session: the buffers between the public handles and the connections.
//!
//! Handles and connections meet here without the node task. The [`Outbox`], the [`Inbox`] and the parts of the [calls]
//! are values without locks or sockets. [`Session`] locks them, and applies the consequences of their changes: it wakes
//! the writers of the connection, requests a connection, or passes freed credit on. Its operations on [`Messages`] and
//! on [`Calls`] are in these two types.
//!
//! Locks nest in these orders:
//!
//! - the inbox, then the order of directory frames, then the credit of the node
//! - the received items of a call, then `sending`, because the tuning of a window reads the round-trip time
//! - `sending`, then the sent items of a call, because the queue drops the streams of cancelled calls
//!
//! `sending` covers the outbox, the queue of calls and the connection. Its holder takes no other lock of [`Session`].

pub(crate) mod batch;
pub(crate) mod blocked;
pub(crate) mod budgets;
pub(crate) mod calls;
mod control_frames;
pub(crate) mod destinations;
pub(crate) mod fates;
pub(crate) mod handlers;
pub(crate) mod inbox;
pub(crate) mod lane;
pub(crate) mod mailbox_calls;
pub(crate) mod messages;
pub(crate) mod outbox;
pub(crate) mod reorder;
pub(crate) mod schemas;
pub(crate) mod traffic;

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, Semaphore};

use crate::config::{Config, Limits};
use crate::error::{ConnectError, DisconnectReason};
use crate::id::{NodeId, NodeName, Source};
#[cfg(feature = "guests")]
use crate::identity::guest::Grant;
use crate::proto::flow::{NoticeRequest, SizeClass};
#[cfg(feature = "guests")]
use crate::proto::guest::MAX_DECLARED;
use crate::proto::monitor::{DownReason, MonitorId};
use crate::proto::peer::VerifiedPeer;
use crate::proto::sessions::{ConnectionId, SessionId};
use crate::session::budgets::{NodeBudgets, PoolChange};
use crate::session::calls::items::{CallEnd, NewStream};
use crate::session::calls::outgoing::RequestError;
use crate::session::calls::queue::{CallQueue, Undeclared};
use crate::session::calls::readers::Readers;
use crate::session::calls::{Calls, SessionCalls};
use crate::session::destinations::SentTo;
use crate::session::inbox::{Gap, Inbox};
use crate::session::lane::{Direction, Lane, Large, LargeFrame, Take};
use crate::session::mailbox_calls::MailboxCalls;
use crate::session::messages::Messages;
use crate::session::outbox::Outbox;
use crate::session::outbox::skips::Leftover;
use crate::session::reorder::ReorderBuffer;
use crate::session::schemas::SentSchemas;
use crate::session::traffic::{BlockedMeter, QueueStats, TrafficStats};
use crate::transport::Connection;
use crate::util::budget::MemoryShare;
use crate::util::sync::lock;
use crate::wire::directory::DirectoryFrame;
use crate::wire::{CallStatus, CloseCode, DecodeFailure, Explanation, MAX_OVERHEAD, NodeFlags, Purpose, Schema};

/// Upper bound for the memory of a schema or method that a peer declares, without its names and shapes, in bytes.
const DECLARATION_COST: usize = 256;

/// Operations of its node that a session requests.
pub(crate) trait SessionNode: Send + Sync {
    /// Connects to the peer, because data is queued for it.
    fn request_connection(&self, peer: &NodeName);

    /// Handles a change of the credit pool. Sessions that wait for credit try again.
    fn pool_changed(&self, change: PoolChange);

    /// Asks mailboxes to tell a session when they next read or wait.
    fn request_notices(&self, session: SessionId, requests: &[NoticeRequest]);
}

/// Connection on which a session sends.
pub(crate) trait SessionConnection: Any + Send + Sync {
    fn id(&self) -> ConnectionId;

    fn transport(&self) -> &Connection;

    /// Returns when application data from the peer last arrived.
    fn last_received(&self) -> Option<Instant>;

    /// Returns the number of queued membership packets.
    fn packets_waiting(&self) -> u64;

    /// Notifies the writer of a lane that it has frames.
    fn signal(&self, lane: Lane);

    /// Returns true if the current task will write a [`Lane::Calls`] itself, so that its writer needs no signal.
    fn defer(&self, lane: usize) -> bool;

    /// Tells a guest the impairment of this gate.
    #[cfg(feature = "guests")]
    fn announce_impairment(&self, impairment: u8);

    /// Closes the connection immediately.
    fn close(&self, code: CloseCode);

    /// Wakes all writers, because the session may now send on another connection.
    fn signal_all(&self);

    /// Updates the timers when a call, blocked send or monitor may be the first pending one. From then on, the peer
    /// must respond to pings. The end of the last pending operation is noticed at the next pong.
    fn on_operation_started(&self);
}

/// Number of messages that the peer could not decode, by reason.
#[derive(Debug, Default)]
pub(crate) struct UndecodableCounts([AtomicU64; DecodeFailure::ALL.len()]);

impl UndecodableCounts {
    pub(crate) fn count(&self, reason: DecodeFailure) -> u64 {
        self.0[reason as usize - 1].load(Ordering::Relaxed)
    }

    fn total(&self) -> u64 {
        DecodeFailure::ALL.into_iter().map(|reason| self.count(reason)).sum()
    }
}

/// Session with one generation of a peer.
#[repr(align(64))] // Each call changes the reference count, which must not share a cache line with fields.
pub(crate) struct Session {
    pub(crate) id: SessionId,
    pub(crate) peer: NodeId,
    pub(crate) peer_flags: NodeFlags,
    /// Whether the peer or this node is hidden.
    pub(crate) is_hidden: bool,
    /// Error of the last direct dial beside a relayed connection. A direct connection removes it.
    pub(crate) direct_error: Mutex<Option<ConnectError>>,
    /// Set if the session has ended with a possible loss of messages. Mailboxes keep it longer than the session.
    pub(crate) is_lost: Arc<AtomicBool>,
    pub(crate) sent_to: Mutex<SentTo>,
    /// Set from a pause of this process until the peer has responded.
    pub(crate) may_be_lost: AtomicBool,
    /// Held by the call that pings the peer after a pause.
    pub(crate) pause_turn: tokio::sync::Mutex<()>,
    /// The permissions of the guest, in a session between a guest and a gate.
    #[cfg(feature = "guests")]
    pub(crate) grant: Option<Arc<Grant>>,
    /// The impairment that the gate has announced to this guest.
    #[cfg(feature = "guests")]
    pub(crate) gate_impairment: std::sync::atomic::AtomicU8,
    /// Largest body that both sides accept, in bytes.
    pub(crate) max_message: usize,
    /// Messages from this node that the peer could not decode.
    pub(crate) refusals: UndecodableCounts,
    /// Number of messages from the peer that mailboxes of this node could not decode.
    unreadable: AtomicU64,
    pub(crate) blocked_meter: Arc<BlockedMeter>,
    node: Weak<dyn SessionNode>,
    pub(crate) budgets: Arc<NodeBudgets>,
    sending: Mutex<Sending>,
    /// Number of blocked sends.
    sends_waiting: Arc<AtomicUsize>,
    /// Number of broadcasts that wait for space.
    broadcasts_waiting: AtomicUsize,
    /// Size of the held messages, in bytes.
    held_bytes: Arc<AtomicUsize>,
    pub(crate) inbox: Mutex<Inbox>,
    /// Notified when the inbox starts to watch mailboxes.
    watching: Notify,
    calls: SessionCalls,
    /// Memory that the peer has for incomplete frames of this node, in bytes.
    pub(crate) frame_budget: usize,
    pub(crate) readers: Arc<Readers>,
    mailbox_calls: MailboxCalls,
    /// See [`Session::drained`].
    is_drained: AtomicBool,
    /// Whether this node has reported to the peer that it has discarded messages or casts.
    pub(crate) has_discarded: AtomicBool,
    pub(crate) directory: Mutex<ReorderBuffer>,
    /// Held while directory frames are passed to the node task, so that frames from two connections keep their order.
    pub(crate) directory_turn: tokio::sync::Mutex<()>,
    /// Number of monitors of this node that depend on the session.
    monitors: AtomicUsize,
    /// Network source of the peer, for budgets per host.
    pub(crate) source: Source,
    /// Budget for the schemas and methods that the peer has declared.
    declared: Mutex<Vec<MemoryShare>>,
    /// Memory for partially received frames, over all connections.
    pub(crate) assembly: Arc<Semaphore>,
}

/// The queued frames and their connection. One lock covers them, so each request is either unsent or taken.
struct Sending {
    outbox: Outbox,
    calls: CallQueue,
    /// Connection on which this node sends.
    connection: Option<Arc<dyn SessionConnection>>,
    /// Whether a connection was requested since the last one.
    is_requested: bool,
    /// Whether the peer has read all data of the last connection, and no other one has followed.
    is_idle: bool,
}

impl Sending {
    fn is_on(&self, connection: ConnectionId) -> bool {
        self.connection.as_ref().is_some_and(|current| current.id() == connection)
    }

    fn is_pending(&self) -> bool {
        self.outbox.is_pending() || self.calls.filled().next().is_some()
    }
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").field("id", &self.id).field("peer", &self.peer).finish_non_exhaustive()
    }
}

impl Session {
    pub(crate) fn new(
        id: SessionId,
        peer: &VerifiedPeer,
        config: &Config,
        limits: &Limits,
        budgets: &Arc<NodeBudgets>,
        node: Weak<dyn SessionNode>,
    ) -> Arc<Self> {
        let outbox = Outbox::new(config, limits, peer, budgets);
        let calls = CallQueue::new(config.quic.call_streams, SentSchemas::default());
        let blocked_meter = BlockedMeter::new(peer.id.clone());
        Arc::new(Self {
            id,
            peer: peer.id.clone(),
            peer_flags: peer.flags,
            is_hidden: peer.purpose == Purpose::Hidden,
            is_lost: Arc::default(),
            sent_to: Mutex::default(),
            may_be_lost: AtomicBool::new(false),
            pause_turn: tokio::sync::Mutex::default(),
            direct_error: Mutex::default(),
            #[cfg(feature = "guests")]
            grant: peer.grant.clone(),
            #[cfg(feature = "guests")]
            gate_impairment: 0.into(),
            max_message: config.max_message_size.min(peer.max_message as usize),
            refusals: UndecodableCounts::default(),
            unreadable: AtomicU64::new(0),
            node,
            budgets: budgets.clone(),
            sends_waiting: outbox.blocked_count(),
            broadcasts_waiting: AtomicUsize::new(0),
            held_bytes: outbox.held_bytes(),
            sending: Mutex::new(Sending { outbox, calls, connection: None, is_requested: false, is_idle: false }),
            inbox: Mutex::new(Inbox::new(id, config, limits)),
            watching: Notify::new(),
            calls: SessionCalls::new(config, limits, &blocked_meter),
            frame_budget: peer.frame_budget,
            readers: Readers::new(
                budgets.readers.empty_share(peer.source),
                budgets.library_readers.empty_share(peer.source),
            ),
            mailbox_calls: MailboxCalls::default(),
            blocked_meter,
            is_drained: AtomicBool::new(false),
            has_discarded: AtomicBool::new(false),
            directory: Mutex::default(),
            directory_turn: tokio::sync::Mutex::default(),
            monitors: AtomicUsize::new(0),
            source: peer.source,
            declared: Mutex::default(),
            // At least one message of the largest size always fits.
            assembly: Arc::new(Semaphore::new(
                config.flow_control.large_message_budget_per_peer.max(config.max_message_size + MAX_OVERHEAD),
            )),
        })
    }

    pub(crate) fn messages<'a>(self: &'a Arc<Self>) -> Messages<'a> {
        Messages(self)
    }

    pub(crate) fn calls<'a>(self: &'a Arc<Self>) -> Calls<'a> {
        Calls { session: self, state: &self.calls }
    }

    // Access to the queues.

    /// Changes the outbox, wakes the writers, and requests a connection if there is none.
    pub(crate) fn with_outbox<R>(&self, change: impl FnOnce(&mut Outbox) -> R) -> R {
        let mut sending = lock(&self.sending);
        let result = change(&mut sending.outbox);
        if !sending.outbox.woken.is_empty() || sending.connection.is_none() {
            self.unlock(sending);
        }
        result
    }

    /// Queues a call frame, and requests a connection if there is none. `value` is the direction and the size of its
    /// body, if it has one. Fails if the session has ended, or if it is closing and the frame is a request.
    fn with_call_queue(
        &self,
        value: Option<(Direction, usize)>,
        push: impl FnOnce(&mut CallQueue, Option<&dyn SessionConnection>),
    ) -> Result<(), RequestError> {
        let mut sending = lock(&self.sending);
        let Sending { outbox, calls, connection, .. } = &mut *sending;
        if outbox.has_ended() || outbox.is_closing() && matches!(value, Some((Direction::Request, _))) {
            return Err(RequestError::SessionEnded);
        }
        if let Some((direction, bytes)) = value {
            outbox.sent.calls(direction, 1, bytes as u64);
        }
        push(calls, connection.as_deref());
        if connection.is_none() {
            self.unlock(sending);
        }
        Ok(())
    }

    /// Wakes the writers of new frames, releases the lock, and requests a connection if the session needs one and has
    /// none. That connection wakes all of its writers.
    fn unlock(&self, mut sending: MutexGuard<'_, Sending>) {
        let Sending { outbox, connection, .. } = &mut *sending;
        for lane in outbox.woken.drain(..) {
            if let Some(connection) = &connection {
                connection.signal(lane);
            }
        }
        let may_request = sending.connection.is_none() && !sending.is_requested && !sending.outbox.is_closing();
        let needs_connection = may_request && sending.is_pending();
        sending.is_requested |= needs_connection;
        drop(sending);
        if needs_connection && let Some(node) = self.node.upgrade() {
            node.request_connection(self.peer.name());
        }
    }

    fn notify_other_sessions(&self, change: PoolChange) {
        if !change.is_empty()
            && let Some(node) = self.node.upgrade()
        {
            node.pool_changed(change);
        }
    }

    /// Returns whether the session is closing or has ended. It accepts no more messages.
    pub(crate) fn is_closing(&self) -> bool {
        lock(&self.sending).outbox.is_closing()
    }

    pub(crate) fn is_ended(&self) -> bool {
        lock(&self.sending).outbox.has_ended()
    }

    /// Returns whether the session accepts messages and has a connection for them.
    pub(crate) fn is_connected(&self) -> bool {
        let sending = lock(&self.sending);
        sending.connection.is_some() && !sending.outbox.is_closing()
    }

    pub(crate) fn is_relayed(&self) -> bool {
        self.connection().is_some_and(|connection| connection.transport().is_relayed())
    }

    /// Returns why the connection is relayed, if the peer accepts connections.
    pub(crate) fn path_failure(&self) -> Option<ConnectError> {
        let error = lock(&self.direct_error).clone();
        error.filter(|_| self.is_relayed())
    }

    /// Returns the round-trip time to the peer, or zero without a connection.
    pub(crate) fn rtt(&self) -> Duration {
        self.connection().map_or(Duration::ZERO, |connection| connection.transport().path().rtt)
    }

    // Used by the node task.

    /// Makes this the connection on which the session sends.
    pub(crate) fn attach(&self, connection: Arc<dyn SessionConnection>) {
        let mut sending = lock(&self.sending);
        if sending.outbox.has_ended() {
            return;
        }
        let old = sending.connection.replace(connection.clone());
        sending.is_requested = false;
        sending.is_idle = false;
        sending.outbox.set_connected(true);
        sending.outbox.woken.clear();
        sending
            .outbox
            .filled()
            .chain(sending.calls.filled())
            .chain([Lane::Control])
            .for_each(|lane| connection.signal(lane));
        drop(sending);
        if let Some(old) = old {
            old.signal_all();
        }
        connection.on_operation_started();
    }

    /// Stops sending new frames on a connection that is closing. If the close code ends the session, messages accepted
    /// earlier are still written.
    pub(crate) fn detach(&self, connection: ConnectionId, code: CloseCode) {
        let mut sending = lock(&self.sending);
        if !code.keeps_session() {
            sending.outbox.close();
        } else if sending.is_on(connection) {
            sending.connection = None;
            sending.outbox.set_connected(false);
        }
        self.unlock(sending);
    }

    /// Returns the connection on which this node sends.
    pub(crate) fn connection(&self) -> Option<Arc<dyn SessionConnection>> {
        lock(&self.sending).connection.clone()
    }

    /// Returns the number of open calls in both directions, blocked sends and monitors. All of them need to detect the
    /// end of the peer.
    pub(crate) fn outstanding(&self) -> usize {
        let sends = self.sends_waiting.load(Ordering::Acquire) + self.held_bytes.load(Ordering::Relaxed).min(1);
        self.calls.open()
            + sends
            + self.broadcasts_waiting.load(Ordering::Acquire)
            + self.monitors.load(Ordering::Acquire)
    }

    pub(crate) fn has_open_calls(&self) -> bool {
        self.calls.open() > 0
    }

    /// Returns whether the session needs a connection.
    pub(crate) fn is_pending(&self) -> bool {
        lock(&self.sending).is_pending() || self.outstanding() > 0
    }

    /// Returns whether calls, monitors, unsent messages or unread messages depend on the session.
    pub(crate) fn is_in_use(&self) -> bool {
        self.is_pending() || lock(&self.inbox).flows.unread_bytes() > 0
    }

    /// Records that the peer is leaving and has answered all requests that it started to handle. Requests that are
    /// still pending when the session ends were not executed.
    pub(crate) fn drained(&self) {
        self.is_drained.store(true, Ordering::Release);
    }

    /// Checks for missing messages, after all streams of all connections have been read: see [`Inbox::check_gap`].
    pub(crate) fn gap(&self) -> Gap {
        lock(&self.inbox).check_gap(&lock(&self.directory))
    }

    /// Records that the session has no connection and that none is being dialled. Releases the memory of empty buffers,
    /// because the session may stay disconnected for long.
    pub(crate) fn shrink(&self) {
        lock(&self.inbox).shrink();
        let mut sending = lock(&self.sending);
        sending.outbox.shrink();
        sending.calls.shrink();
        sending.is_idle = sending.connection.is_none();
        // A connection requested while the last one was closing may have failed, so allow a new request.
        sending.is_requested = false;
        self.unlock(sending);
    }

    /// Allocated bytes of the buffers.
    #[cfg(test)]
    pub(crate) fn buffer_capacity(&self) -> usize {
        let ready = lock(&self.inbox).ready.capacity() * size_of::<batch::MessageBatch>();
        let sending = lock(&self.sending);
        ready + sending.outbox.capacity() + sending.calls.capacity()
    }

    /// Ends the receiving side, which delivers no more messages. Returns the down notifications that waited for earlier
    /// messages, and the mailboxes with flows. [`end_messages`](Self::end_messages) must follow.
    pub(crate) fn end_receiving(&self) -> (Vec<(MonitorId, DownReason)>, Vec<u64>) {
        // Under the lock that deliveries hold, so no delivery is in progress.
        let mut inbox = lock(&self.inbox);
        let downs = inbox.end();
        let mailboxes = inbox.flows.mailboxes();
        let mut pool = lock(&self.budgets.credit);
        inbox.flows.end(&mut pool);
        let change = PoolChange::of(&pool);
        drop(pool);
        drop(inbox);
        lock(&self.directory).end();
        self.notify_other_sessions(change);
        (downs, mailboxes)
    }

    /// Returns whether messages may be lost on their way if the session ends now.
    pub(crate) fn may_lose_sent(&self, reason: DisconnectReason) -> bool {
        (!reason.is_orderly() || self.is_lost.load(Ordering::Relaxed)) && !lock(&self.sending).is_idle
    }

    /// Ends the sending side, after the receiving side. Blocked sends fail. [`end_calls`](Self::end_calls) must follow.
    pub(crate) fn end_messages(&self, reason: DisconnectReason) -> Leftover {
        let mut sending = lock(&self.sending);
        sending.connection = None;
        let has_calls = sending.calls.filled().next().is_some();
        let mut leftover = sending.outbox.end(reason);
        leftover.has_dropped |= has_calls;
        leftover
    }

    /// Fails the pending calls.
    pub(crate) fn end_calls(&self, reason: DisconnectReason) {
        let (unsent, _large_frames) = lock(&self.sending).calls.end();
        let is_drained = self.is_drained.load(Ordering::Acquire);
        self.calls.end(&unsent, |has_stream| match (is_drained, reason) {
            (true, _) => CallEnd::Status(CallStatus::ShuttingDown),
            (false, DisconnectReason::Left) if has_stream => {
                CallEnd::Explained(Explanation::stopped("its handler has not finished in time"))
            }
            (false, _) => CallEnd::SessionEnded,
        });
    }

    /// Queues a directory frame. Returns false if the peer has left too many frames unread.
    pub(crate) fn push_directory_frame(&self, frame: DirectoryFrame) -> bool {
        self.with_outbox(|outbox| outbox.push_directory_frame(frame))
    }

    /// Sets the number of monitors that depend on the session. While it is not zero, the connection sends pings.
    pub(crate) fn set_monitor_count(&self, monitors: usize) {
        let had_any = self.monitors.swap(monitors, Ordering::AcqRel) > 0;
        if monitors > 0
            && !had_any
            && let Some(connection) = self.connection()
        {
            connection.on_operation_started();
        }
    }

    // Used by connections to send.

    fn take_with<T>(
        &self,
        connection: ConnectionId,
        lane: Lane,
        take: impl FnOnce(&mut Sending) -> Option<T>,
    ) -> Take<T> {
        let mut sending = lock(&self.sending);
        let has_messages = matches!(lane, Lane::Messages(_) | Lane::Large(Large::Message));
        match sending.is_on(connection).then(|| take(&mut sending)) {
            Some(Some(frames)) => Take::Frames(frames),
            Some(None) if !sending.outbox.is_closing() => Take::Empty,
            Some(None) if has_messages && !sending.outbox.is_finished() => Take::Empty,
            _ => Take::Detached,
        }
    }

    /// Returns whether a lane of calls has frames for a connection.
    pub(crate) fn has_calls(&self, connection: ConnectionId, lane: Lane) -> bool {
        let sending = lock(&self.sending);
        sending.is_on(connection) && sending.calls.filled().any(|filled| filled == lane)
    }

    /// Moves the small frames of a lane into `bytes`, and returns their cost. `declared` is the number of schemas that
    /// are declared on the stream.
    pub(crate) fn take(
        &self,
        connection: ConnectionId,
        lane: Lane,
        declared: &mut usize,
        bytes: &mut Vec<u8>,
    ) -> Take<u64> {
        self.take_with(connection, lane, |sending| match lane {
            Lane::Messages(lane) => sending.outbox.take_messages(lane, declared, bytes),
            Lane::Calls(lane) => sending.calls.take(lane, declared, bytes),
            Lane::Directory => sending.outbox.take_directory(bytes),
            _ => unreachable!("{lane:?} has no small frames with a cost"),
        })
    }

    /// Like [`take`](Self::take) for a [`Lane::Calls`]. [`declare_calls`](Self::declare_calls) writes their schemas.
    pub(crate) fn take_undeclared(
        &self,
        connection: ConnectionId,
        lane: usize,
        bytes: &mut Vec<u8>,
    ) -> Take<Undeclared> {
        let answered = self.calls.answered(lane);
        self.take_with(connection, Lane::Calls(lane), |sending| sending.calls.take_undeclared(lane, answered, bytes))
    }

    /// Appends the declarations that a call stream lacks. `declared` is the number that it has.
    pub(crate) fn declare_calls(&self, declared: &mut usize, bytes: &mut Vec<u8>) {
        lock(&self.sending).calls.schemas.declare(declared, bytes);
    }

    /// Returns whether a connection has a large frame of a call in none of these classes.
    pub(crate) fn has_large_call(&self, connection: ConnectionId, skipped: &[SizeClass]) -> bool {
        let sending = lock(&self.sending);
        sending.is_on(connection) && sending.calls.next_large(skipped).is_some()
    }

    /// Returns the next large frame that is in none of these classes, and has not been cancelled.
    pub(crate) fn take_large(&self, connection: ConnectionId, kind: Large, skipped: &[SizeClass]) -> Take<LargeFrame> {
        loop {
            match self.take_with(connection, Lane::Large(kind), |sending| match kind {
                Large::Message => sending.outbox.take_large(skipped),
                Large::Call => sending.calls.take_large(skipped),
            }) {
                Take::Frames(LargeFrame { on_written: Some(wanted), cost, .. }) if wanted.is_closed() => {
                    self.written(Lane::Large(kind), cost);
                }
                taken => return taken,
            }
        }
    }

    /// Returns the next streaming call whose items need a stream.
    pub(crate) fn take_stream(&self, connection: ConnectionId) -> Take<NewStream> {
        self.take_with(connection, Lane::Items, |sending| sending.calls.streams.pop_front())
    }

    /// Appends the session's control frames.
    pub(crate) fn take_control(&self, connection: ConnectionId, bytes: &mut Vec<u8>) {
        let mut sending = lock(&self.sending);
        if sending.is_on(connection) {
            sending.outbox.take_control(bytes);
        }
    }

    /// Records that frames of a lane have been passed to QUIC, which frees their buffer space.
    pub(crate) fn written(&self, lane: Lane, cost: u64) {
        match lane {
            Lane::Messages(_) | Lane::Large(Large::Message) => {
                self.with_outbox(|outbox| outbox.messages_written(lane, cost))
            }
            Lane::Calls(_) | Lane::Large(Large::Call) => self.calls.written(lane, cost),
            Lane::Directory => lock(&self.sending).outbox.directory_written(),
            _ => unreachable!("{lane:?} takes no buffer space"),
        }
    }

    /// Returns the number of flows whose frames wait for a lane.
    pub(crate) fn flows_in(&self, lane: Lane) -> usize {
        match lane {
            Lane::Calls(_) => {
                let buffers = &self.calls.buffers;
                buffers.frames(buffers.size_of_lane(lane))
            }
            _ => lock(&self.sending).outbox.flows_in(lane),
        }
    }

    /// Returns the number of flows with large frames of a class.
    pub(crate) fn large_flows(&self, kind: Large, class: SizeClass) -> usize {
        match kind {
            Large::Message => lock(&self.sending).outbox.large_flows(class),
            Large::Call => self.calls.buffers.classes.flows(class),
        }
    }

    // Used by connections to receive.

    /// Reserves memory for a schema that the peer declares, and `more` bytes, until the session is dropped. The plans for
    /// its shape use the same budget.
    pub(crate) fn reserve_for_schema(&self, schema: &Schema, more: usize) -> Result<(), CloseCode> {
        let share = self.budgets.schemas.try_take(self.source, schema.heap_size() + more + DECLARATION_COST);
        lock(&self.declared).push(share.ok_or(CloseCode::LIMIT_REACHED)?);
        #[cfg(feature = "guests")]
        if self.grant.is_some() && lock(&self.declared).iter().map(MemoryShare::bytes).sum::<usize>() > MAX_DECLARED {
            return Err(CloseCode::LIMIT_REACHED);
        }
        if let Some(shape) = &schema.shape {
            shape.charge_to(&self.budgets.schemas, self.source);
        }
        Ok(())
    }

    // Statistics.

    /// Returns the traffic statistics. Each direction is read under one lock.
    pub(crate) fn traffic(&self) -> TrafficStats {
        let (_, blocked, blocked_time) = self.blocked_meter.snapshot();
        let inbox = lock(&self.inbox);
        let mut received = inbox.received;
        let undeliverable = inbox.undeliverable;
        drop(inbox);
        self.calls.received.add_to(&mut received);
        let sending = lock(&self.sending);
        let mut sent = sending.outbox.sent;
        let full = sending.outbox.full;
        let skipped = sending.outbox.skipped;
        drop(sending);
        self.calls.sent_items.add_to(&mut sent);
        let rejected = self.refusals.total();
        TrafficStats { sent, received, full, skipped, undeliverable, rejected, blocked, blocked_time }
    }

    pub(crate) fn queues(&self) -> QueueStats {
        let unread = lock(&self.inbox).flows.unread_bytes();
        let sending = lock(&self.sending);
        let (buffered, large) = sending.outbox.buffered();
        let connection = sending.connection.clone();
        drop(sending);
        QueueStats {
            blocked: self.blocked_meter.snapshot().0,
            send_buffer: buffered,
            large_send_buffer: large,
            call_buffer: self.calls.buffers.used(),
            unread,
            packets: connection.map_or(0, |connection| connection.packets_waiting()),
        }
    }

    /// Returns the number of messages from the peer that mailboxes of this node could not decode.
    pub(crate) fn unreadable(&self) -> u64 {
        self.unreadable.load(Ordering::Relaxed)
    }
}
