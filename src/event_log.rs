//! Counters and log events for everything that an operator may need to diagnose.
//!
//! The targets, messages and fields are a released interface, which the documentation of [`crate::trace`] lists.
//! Payloads, metadata and secrets are never logged.

use std::cell::LazyCell;
use std::collections::{BTreeSet, VecDeque};
use std::fmt::{Debug, Display};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::error::{AuthError, DisconnectReason};
use crate::id::{FencingToken, MailboxId, NodeId};
use crate::proto::election::StepDownReason;
use crate::proto::membership::MemberChange;
use crate::proto::sessions::ConnectionId;
use crate::util::sync::lock;
use crate::wire::{CallStatus, CloseCode};

/// Targets of the log. Their names are stable.
pub(crate) mod target {
    pub(crate) const NODE: &str = "distribute::node";
    pub(crate) const SESSION: &str = "distribute::session";
    pub(crate) const CONNECTION: &str = "distribute::connection";
    pub(crate) const PROTOCOL: &str = "distribute::protocol";
    pub(crate) const CONFLICT: &str = "distribute::conflict";
    pub(crate) const MEMBERSHIP: &str = "distribute::membership";
    pub(crate) const REGISTRY: &str = "distribute::registry";
    pub(crate) const ELECTION: &str = "distribute::election";
    pub(crate) const ACTOR: &str = "distribute::actor";
    pub(crate) const MESSAGE: &str = "distribute::message";
    pub(crate) const CALL: &str = crate::trace::TARGET;
    pub(crate) const TRUST: &str = "distribute::trust";
}

/// Minimum interval between warnings about events that peers can cause at will. The others are logged at debug level.
const WARN_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of different guesses that a node logs. Peers choose the names in them.
const MAX_GUESSES: usize = 1024;

/// Counters of notable events since the node's start. All values only increase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventStats {
    /// Sessions that began.
    pub sessions_started: u64,
    /// Sessions that ended, for any reason.
    pub sessions_ended: u64,
    /// Sessions that ended for another reason than a leave, a disconnect or the shutdown of this node.
    pub sessions_lost: u64,
    /// Sessions that this node ended by force: on request of the user, to make room, or because the peer was too slow,
    /// exceeded a limit, left a gap or is no longer trusted.
    pub forced_disconnects: u64,
    /// Connections that this node closed because of a protocol violation.
    pub frames_rejected: u64,
    /// Skipped frames, packets and streams of a newer protocol version.
    pub frames_skipped: u64,
    /// Messages that mailboxes of this node could not decode.
    pub undecodable_messages: u64,
    /// Publications that subscriptions of this node could not decode.
    pub undecodable_publications: u64,
    /// Messages, calls and stored states whose type this node has read with a guess: see
    /// [values of version 0.1](crate::Message#values-of-version-01).
    pub guessed_values: u64,
    /// Handlers of this node that panicked or whose responses could not be encoded, including handlers of casts.
    pub handler_panics: u64,
    /// Panics of actors of this node.
    pub actor_panics: u64,
    /// Restarts of actors of this node.
    pub actor_restarts: u64,
    /// Nodes that this node rejected because another generation of the same name was alive.
    pub duplicate_nodes_rejected: u64,
    /// Incoming connections that this node rejected: unauthenticated peers, failed or slow handshakes, and connections
    /// above a limit.
    pub connections_rejected: u64,
    /// Dials that failed.
    pub dials_failed: u64,
    /// Membership datagrams that were dropped because the receive queue was full.
    pub packets_dropped_in: u64,
    /// Membership packets that were not sent, for lack of buffer space or a connection.
    pub packets_dropped_out: u64,
}

/// Number of packets dropped because a queue was full.
#[derive(Debug, Default)]
pub(crate) struct PacketCounters {
    pub(crate) dropped_in: AtomicU64,
    pub(crate) dropped_out: AtomicU64,
}

impl PacketCounters {
    pub(crate) fn dropped_in(&self) {
        self.dropped_in.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn dropped_out(&self, packets: u64) {
        self.dropped_out.fetch_add(packets, Ordering::Relaxed);
    }
}

/// A notable event of a node, which was also logged as one of its [log events](crate::trace#log-events).
///
/// A node remembers `dial failed` and `duplicate node rejected` at most once per second each, and does not repeat them
/// for the same peer. Its log and its counters include all of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[cfg_attr(not(feature = "macros"), allow(unreachable_pub, reason = "only the inspection exports it"))]
pub struct RecentEvent {
    /// Number of the event since the start of the node, from 1. Numbers have no gaps.
    pub number: u64,
    /// Time of day according to the node.
    pub time: SystemTime,
    /// Whether an operator should know about the event: its log level is above `info`.
    pub warning: bool,
    /// The message of the log event, for example `session lost`.
    pub message: String,
    /// The peer, address, mailbox or election that the event is about. May be empty.
    pub subject: String,
    /// Details, for example the reason. May be empty.
    pub detail: String,
}

/// Number of events that a node remembers for inspection.
pub(crate) const RECENT_EVENTS: usize = 512;

#[derive(Debug, Default)]
struct RecentEvents {
    last: u64,
    events: VecDeque<RecentEvent>,
}

/// Counts events, writes them to the log, and remembers the latest ones.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    recent: Mutex<RecentEvents>,
    /// Maximum number of remembered events.
    capacity: usize,
    sessions_started: AtomicU64,
    sessions_ended: AtomicU64,
    sessions_lost: AtomicU64,
    forced_disconnects: AtomicU64,
    frames_rejected: AtomicU64,
    frames_skipped: AtomicU64,
    undecodable_messages: AtomicU64,
    undecodable_publications: AtomicU64,
    guessed_values: AtomicU64,
    /// Hashes of the guesses that were logged.
    guesses: Mutex<BTreeSet<u64>>,
    handler_panics: AtomicU64,
    actor_panics: AtomicU64,
    actor_restarts: AtomicU64,
    duplicate_nodes_rejected: AtomicU64,
    connections_rejected: AtomicU64,
    dials_failed: AtomicU64,
    connections: RateLimit,
    dials: RateLimit,
    paths: RateLimit,
    duplicates: RateLimit,
    entries: RateLimit,
    messages: RateLimit,
    calls: RateLimit,
    requests: RateLimit,
    responses: RateLimit,
    casts: RateLimit,
    #[cfg(feature = "guests")]
    guests: RateLimit,
}

/// Rate limit for warnings.
#[derive(Debug, Default)]
struct RateLimit(Mutex<Option<Instant>>);

impl RateLimit {
    fn try_acquire(&self) -> bool {
        let now = Instant::now();
        let mut last = lock(&self.0);
        let is_allowed = last.is_none_or(|last| now.duration_since(last) >= WARN_INTERVAL);
        if is_allowed {
            *last = Some(now);
        }
        is_allowed
    }
}

/// Logs one event, as a warning if the rate limit allows it. Returns whether it was a warning.
macro_rules! warn_limited {
    ($limit:expr, $($event:tt)*) => {{
        let is_allowed = $limit.try_acquire();
        if is_allowed { tracing::warn!($($event)*) } else { tracing::debug!($($event)*) }
        is_allowed
    }};
}

/// Finds the reason of an event. It runs only if the event is recorded, because a peer can make it slow.
pub(crate) type Reason<'a> = &'a mut dyn FnMut() -> String;

/// Formats a value with [`Debug`].
struct AsDebug<T>(T);

impl<T: Debug> Display for AsDebug<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// Returns whether a rejection occurs in a healthy cluster. Calls race with each shutdown, and the library and the tool
/// call optional methods to learn whether a node serves them.
fn is_routine(method: &str, status: CallStatus) -> bool {
    status == CallStatus::ShuttingDown || status == CallStatus::NoSuchMethod && is_built_in(method)
}

fn is_built_in(method: &str) -> bool {
    method.starts_with("distribute.") || method.starts_with("distribute-queues.")
}

/// Reason why this node ends a session by force.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DisconnectCause {
    User,
    Gap,
    Slow,
    Limit,
    Evicted,
}

impl DisconnectCause {
    fn text(self) -> &'static str {
        match self {
            Self::User => "user request",
            Self::Gap => "missing messages",
            Self::Slow => "peer too slow",
            Self::Limit => "limit reached",
            Self::Evicted => "evicted for a new session",
        }
    }
}

impl EventLog {
    /// Creates a log that remembers the latest `capacity` events.
    pub(crate) fn new(capacity: usize) -> Self {
        Self { capacity, ..Self::default() }
    }

    /// Remembers an event. Only rare events belong here, because they are formatted.
    pub(crate) fn remember(&self, warning: bool, message: &str, subject: &dyn Display, detail: &dyn Display) {
        if self.capacity == 0 {
            return;
        }
        let time = SystemTime::now();
        let message = message.to_owned();
        let subject = subject.to_string();
        let detail = detail.to_string();
        let mut recent = lock(&self.recent);
        recent.last += 1;
        if recent.events.len() == self.capacity {
            recent.events.pop_front();
        }
        let number = recent.last;
        recent.events.push_back(RecentEvent { number, time, warning, message, subject, detail });
    }

    /// Remembers the failure of an attempt that is repeated without end. A repetition is skipped until another kind of
    /// event concerns the same node name, because a rate limit alone would only delay the loss of all other events.
    fn remember_once(&self, limit: &RateLimit, warning: bool, message: &str, node: &dyn Display, detail: &dyn Display) {
        let node = node.to_string();
        let detail = detail.to_string();
        let name = node.split('#').next();
        let is_repeated = lock(&self.recent)
            .events
            .iter()
            .rev()
            .filter(|event| event.subject.split('#').next() == name)
            .take_while(|event| event.message == message)
            .any(|event| event.detail == detail);
        if !is_repeated && limit.try_acquire() {
            self.remember(warning, message, &node, &detail);
        }
    }

    /// Returns the remembered events after a number, oldest first.
    #[cfg(feature = "macros")]
    pub(crate) fn recent(&self, after: u64, limit: usize) -> Vec<RecentEvent> {
        lock(&self.recent).events.iter().filter(|event| event.number > after).take(limit).cloned().collect()
    }

    pub(crate) fn stats(&self, packets: &PacketCounters) -> EventStats {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        EventStats {
            sessions_started: count(&self.sessions_started),
            sessions_ended: count(&self.sessions_ended),
            sessions_lost: count(&self.sessions_lost),
            forced_disconnects: count(&self.forced_disconnects),
            frames_rejected: count(&self.frames_rejected),
            frames_skipped: count(&self.frames_skipped),
            undecodable_messages: count(&self.undecodable_messages),
            undecodable_publications: count(&self.undecodable_publications),
            guessed_values: count(&self.guessed_values),
            handler_panics: count(&self.handler_panics),
            actor_panics: count(&self.actor_panics),
            actor_restarts: count(&self.actor_restarts),
            duplicate_nodes_rejected: count(&self.duplicate_nodes_rejected),
            connections_rejected: count(&self.connections_rejected),
            dials_failed: count(&self.dials_failed),
            packets_dropped_in: count(&packets.dropped_in),
            packets_dropped_out: count(&packets.dropped_out),
        }
    }

    #[cfg(feature = "guests")]
    pub(crate) fn guest_refused(&self, guest: &dyn Display, cause: &str, reason: &str) {
        warn_limited!(self.guests, target: target::TRUST, %guest, cause, reason, "guest refused");
    }

    // Sessions.

    /// Sessions of hidden nodes are not remembered, because tools that connect often would displace all other events.
    pub(crate) fn session_up(&self, peer: &NodeId, is_hidden: bool) {
        count(&self.sessions_started);
        tracing::info!(target: target::SESSION, %peer, "session started");
        if !is_hidden {
            self.remember(false, "session started", peer, &"");
        }
    }

    pub(crate) fn session_ended(&self, peer: &NodeId, is_hidden: bool, reason: DisconnectReason) {
        count(&self.sessions_ended);
        match reason.is_orderly() {
            true => {
                tracing::info!(target: target::SESSION, %peer, ?reason, "session ended");
                if !is_hidden {
                    self.remember(false, "session ended", peer, &AsDebug(reason));
                }
            }
            false => {
                count(&self.sessions_lost);
                tracing::warn!(target: target::SESSION, %peer, ?reason, "session lost");
                self.remember(true, "session lost", peer, &AsDebug(reason));
            }
        }
    }

    pub(crate) fn forced_disconnect(&self, peer: &impl Display, cause: DisconnectCause) {
        count(&self.forced_disconnects);
        tracing::warn!(target: target::SESSION, %peer, cause = cause.text(), "disconnecting peer");
        self.remember(true, "disconnecting peer", peer, &cause.text());
    }

    /// Logs that a peer is disconnected because it is no longer trusted.
    pub(crate) fn untrusted_disconnect(&self, peer: &impl Display, error: &AuthError) {
        count(&self.forced_disconnects);
        tracing::warn!(target: target::SESSION, %peer, cause = "no longer trusted", error = error.to_string(), "disconnecting peer");
        self.remember(true, "disconnecting peer", peer, &format_args!("no longer trusted: {error}"));
    }

    // Connections and frames.

    /// Called when this side closes a connection for the first time. Only errors of the peer are logged.
    pub(crate) fn connection_closed(&self, peer: &NodeId, connection: ConnectionId, code: CloseCode) {
        let reason = match code {
            CloseCode::PROTOCOL_VIOLATION => "protocol violation",
            CloseCode::FRAME_TOO_LARGE => "frame too large",
            CloseCode::TOO_SLOW => return self.forced_disconnect(peer, DisconnectCause::Slow),
            CloseCode::LIMIT_REACHED => return self.forced_disconnect(peer, DisconnectCause::Limit),
            _ => return,
        };
        count(&self.frames_rejected);
        tracing::warn!(target: target::PROTOCOL, %peer, connection = connection.0, reason, "frame rejected");
        self.remember(true, "frame rejected", peer, &reason);
    }

    /// Logs invalid directory data from a peer, whichever connection it arrived on.
    pub(crate) fn directory_violation(&self, peer: &NodeId) {
        count(&self.frames_rejected);
        let reason = "invalid registry or monitor frame";
        tracing::warn!(target: target::PROTOCOL, %peer, reason, "frame rejected");
        self.remember(true, "frame rejected", peer, &reason);
    }

    /// Counts a skipped frame of a newer protocol version.
    pub(crate) fn skipped(&self, peer: &NodeId, kind: u8) {
        count(&self.frames_skipped);
        tracing::trace!(target: target::PROTOCOL, %peer, frame_type = kind, "unknown frame skipped");
    }

    pub(crate) fn connection_rejected(&self, address: &impl Display, reason: &impl Display) {
        count(&self.connections_rejected);
        if warn_limited!(self.connections, target: target::CONNECTION, %address, reason = reason.to_string(), "connection rejected")
        {
            self.remember(true, "connection rejected", address, reason);
        }
    }

    /// Logged at debug level only: no peer is at fault, or the reason is logged elsewhere.
    pub(crate) fn setup_failed(address: &impl Display, reason: &impl Display) {
        tracing::debug!(target: target::CONNECTION, %address, reason = reason.to_string(), "connection setup failed");
    }

    pub(crate) fn dial_failed(&self, peer: &impl Display, error: &impl Display) {
        count(&self.dials_failed);
        tracing::debug!(target: target::CONNECTION, %peer, error = error.to_string(), "dial failed");
        self.remember_once(&self.dials, false, "dial failed", peer, error);
    }

    pub(crate) fn no_direct_path(&self, peer: &impl Display, error: &impl Display) {
        if warn_limited!(self.paths, target: target::CONNECTION, %peer, error = error.to_string(), "no direct path") {
            self.remember(true, "no direct path", peer, error);
        }
    }

    #[cfg(feature = "tunnel")]
    pub(crate) fn tunnel_opened(&self, peer: &impl Display) {
        tracing::info!(target: target::CONNECTION, %peer, "tunnel opened");
    }

    #[cfg(feature = "tunnel")]
    pub(crate) fn tunnel_closed(&self, peer: &impl Display, reason: &str) {
        tracing::info!(target: target::CONNECTION, %peer, reason, "tunnel closed");
    }

    #[cfg(feature = "tunnel")]
    pub(crate) fn tunnel_failed(&self, error: &crate::error::ConnectError) {
        let error = error.with_cause();
        tracing::warn!(target: target::CONNECTION, error = error.to_string(), "cannot open tunnel");
        self.remember(true, "cannot open tunnel", &"", &error);
    }

    /// Logs that the limit for names or memberships of other nodes was reached.
    pub(crate) fn entries_dropped(&self) {
        let hint = "other nodes have more names and memberships than `registry.max_entries` allows";
        if warn_limited!(self.entries, target: target::REGISTRY, hint, "names or memberships dropped") {
            self.remember(true, "names or memberships dropped", &"", &hint);
        }
    }

    // Generations and members.

    pub(crate) fn member_list_full(&self) {
        let hint = "raise `membership.max_members` on all nodes, or look for a member that reports invented nodes";
        tracing::warn!(target: target::MEMBERSHIP, hint, "membership list full");
        self.remember(true, "membership list full", &"", &hint);
    }

    pub(crate) fn name_unreachable(&self, peer: &NodeId, reason: &str) {
        let hint = "name the node by an address that the other hosts can dial (see `node::local_ip_toward`), or use \
                    `NodeBuilder::advertise` or `NodeBuilder::outbound_only`";
        tracing::warn!(target: target::NODE, %peer, reason, hint, "node not reachable under its name");
        self.remember(true, "node not reachable under its name", peer, &reason);
    }

    pub(crate) fn path_failed(&self, peer: &NodeId, error: &crate::error::ConnectError) {
        let error = error.with_cause();
        let hint = "allow UDP between the two hosts, in firewalls, security groups and routes";
        tracing::warn!(target: target::CONNECTION, %peer, error = error.to_string(), hint, "member reachable only through a relay");
        self.remember(true, "member reachable only through a relay", peer, &error);
    }

    pub(crate) fn path_restored(&self, peer: &NodeId) {
        tracing::info!(target: target::CONNECTION, %peer, "member reachable directly again");
        self.remember(false, "member reachable directly again", peer, &"");
    }

    /// Counts that a seed has rejected this node as a duplicate.
    pub(crate) fn own_name_in_use(&self) {
        count(&self.duplicate_nodes_rejected);
    }

    pub(crate) fn duplicate_rejected(&self, live: &NodeId, rejected: &NodeId) {
        count(&self.duplicate_nodes_rejected);
        tracing::warn!(target: target::CONFLICT, %live, %rejected, "duplicate node rejected");
        self.remember_once(
            &self.duplicates,
            true,
            "duplicate node rejected",
            rejected,
            &format_args!("{live} is alive"),
        );
    }

    /// Metadata belongs to the application and is not logged.
    pub(crate) fn member_changed(&self, event: &MemberChange) {
        use MemberChange as Event;
        let (change, member): (&str, &NodeId) = match event {
            Event::Died { member, by } => {
                tracing::warn!(target: target::MEMBERSHIP, member = %member.id, "member declared dead");
                return self.remember(true, "member declared dead", &member.id, &format_args!("by {by}"));
            }
            Event::Joined(member) => ("joined", &member.id),
            Event::Superseded { member, .. } => ("superseded", &member.id),
            Event::Suspected { member, .. } => ("suspected", &member.id),
            Event::Refuted(member) => ("refuted", &member.id),
            Event::Returned(member) => ("returned", &member.id),
            Event::Left(member) => ("left", &member.id),
            Event::Updated(member) => ("updated", &member.id),
            Event::Forgotten(member) => ("forgotten", member),
        };
        tracing::debug!(target: target::MEMBERSHIP, %member, change, "member changed");
        self.remember(false, "member changed", member, &change);
    }

    // Messages and calls.

    /// The error may quote the message, so only its kind is logged.
    pub(crate) fn undecodable_message(&self, mailbox: u64, from: &NodeId, tag: &str, version: u32, reason: Reason<'_>) {
        let reason = LazyCell::new(reason);
        count(&self.undecodable_messages);
        if warn_limited!(self.messages, target: target::MESSAGE, mailbox, %from, tag, version, reason = %*reason, "undecodable message")
        {
            self.remember(true, "undecodable message", from, &format_args!("{tag} version {version}: {}", *reason));
        }
    }

    pub(crate) fn publication_undecodable(&self, from: &NodeId, topic: &str, reason: Reason<'_>) {
        count(&self.undecodable_publications);
        warn_limited!(self.messages, target: target::MESSAGE, topic, %from, reason = reason(), "undecodable publication");
    }

    pub(crate) fn count_guessed_value(&self) {
        count(&self.guessed_values);
    }

    /// Logs a guess, unless it was logged before.
    pub(crate) fn guess(&self, path: &str, guess: &str) {
        let mut hasher = DefaultHasher::new();
        (path, guess).hash(&mut hasher);
        let mut logged = lock(&self.guesses);
        if logged.len() < MAX_GUESSES && logged.insert(hasher.finish()) {
            drop(logged);
            tracing::warn!(target: target::MESSAGE, path, guess, "type is read with a guess");
        }
    }

    pub(crate) fn call_rejected(&self, caller: &NodeId, method: &str, status: CallStatus) {
        if is_routine(method, status) {
            tracing::debug!(target: target::CALL, %caller, method, ?status, "call rejected");
        } else if warn_limited!(self.calls, target: target::CALL, %caller, method, ?status, "call rejected") {
            self.remember(true, "call rejected", caller, &format_args!("{method}: {status:?}"));
        }
    }

    /// Logs why a request cannot be decoded. `reason` must not quote the request.
    pub(crate) fn undecodable_request(&self, caller: &NodeId, method: &str, reason: Reason<'_>) {
        let reason = LazyCell::new(reason);
        if warn_limited!(self.requests, target: target::CALL, %caller, method, reason = *reason, "undecodable request")
        {
            self.remember(true, "undecodable request", caller, &format_args!("{}: {}", method.escape_debug(), *reason));
        }
    }

    pub(crate) fn unencodable_response(&self, caller: &NodeId, reason: &str) {
        if warn_limited!(self.responses, target: target::CALL, %caller, reason, "cannot encode response") {
            self.remember(true, "cannot encode response", caller, &reason);
        }
    }

    pub(crate) fn cast_failed(&self, caller: &NodeId, method: Option<&str>, status: CallStatus) {
        // The sender of a cast gets no error, so a lost cast of the application is always a warning.
        if method.is_some_and(|method| is_built_in(method) && is_routine(method, status)) {
            tracing::debug!(target: target::CALL, %caller, method, ?status, "cast failed");
        } else if warn_limited!(self.casts, target: target::CALL, %caller, method, ?status, "cast failed") {
            self.remember(true, "cast failed", caller, &format_args!("{}: {status:?}", method.unwrap_or_default()));
        }
    }

    /// The span contains the method. The panic message may quote the request, so it is left to the panic hook of the
    /// process.
    pub(crate) fn handler_panicked(&self) {
        count(&self.handler_panics);
        tracing::warn!(target: target::CALL, "handler panicked");
    }

    // Actors.

    /// The panic message may quote the message, so it is left to the actor's owner and the panic hook of the process.
    pub(crate) fn actor_panicked(&self, actor: &MailboxId) {
        count(&self.actor_panics);
        tracing::warn!(target: target::ACTOR, %actor, "actor panicked");
        self.remember(true, "actor panicked", actor, &"");
    }

    pub(crate) fn actor_restarting(&self, actor: &MailboxId, delay: Duration) {
        count(&self.actor_restarts);
        tracing::warn!(target: target::ACTOR, %actor, ?delay, "actor restarting");
        self.remember(true, "actor restarting", actor, &format_args!("after {delay:?}"));
    }

    pub(crate) fn actor_cancelled(&self, actor: &MailboxId) {
        tracing::warn!(target: target::ACTOR, %actor, "actor cancelled at stop timeout");
        self.remember(true, "actor cancelled at stop timeout", actor, &"");
    }

    pub(crate) fn supervisor_failed(&self, supervisor: u64) {
        tracing::warn!(target: target::ACTOR, supervisor, "supervisor reached restart limit");
        self.remember(true, "supervisor reached restart limit", &supervisor, &"");
    }

    /// The reason belongs to the application and is not logged.
    pub(crate) fn actor_ended(&self, actor: &MailboxId, exit: &str, is_clean: bool) {
        if is_clean {
            tracing::debug!(target: target::ACTOR, %actor, exit, "actor stopped");
        } else {
            tracing::warn!(target: target::ACTOR, %actor, exit, "actor stopped");
            self.remember(true, "actor stopped", actor, &exit);
        }
    }

    // Elections and trust.

    pub(crate) fn leadership_acquired(&self, election: &str, token: FencingToken) {
        tracing::info!(target: target::ELECTION, election, %token, "leadership acquired");
        self.remember(false, "leadership acquired", &election, &token);
    }

    pub(crate) fn leadership_lost(&self, election: &str, token: FencingToken, reason: StepDownReason) {
        tracing::info!(target: target::ELECTION, election, %token, ?reason, "leadership lost");
        self.remember(false, "leadership lost", &election, &AsDebug(reason));
    }

    pub(crate) fn trust_changed(&self, node: &NodeId, change: &str) {
        tracing::info!(target: target::TRUST, %node, change, "trust changed");
        self.remember(false, "trust changed", &"", &change);
    }

    /// Logs that the first send of a session is blocked, or that no send is blocked any more.
    pub(crate) fn peer_blocked(peer: &NodeId, is_blocked: bool) {
        if is_blocked {
            tracing::debug!(target: target::CONNECTION, %peer, "peer blocked");
        } else {
            tracing::debug!(target: target::CONNECTION, %peer, "peer unblocked");
        }
    }
}

/// The remote end of a connection, as far as it is known.
#[derive(Clone, Copy)]
pub(crate) enum End<'a> {
    Dialled(&'a dyn Display),
    From(SocketAddr),
    Peer { peer: &'a NodeId, is_dialled: bool },
}

/// Span of the handshake or the operation of a connection.
pub(crate) fn connection_span(connection: ConnectionId, end: End<'_>) -> tracing::Span {
    let (role, peer, address): (_, Option<&dyn Display>, _) = match end {
        End::Dialled(name) => ("dialler", Some(name), None),
        End::From(address) => ("responder", None, Some(address)),
        End::Peer { peer, is_dialled: true } => ("dialler", Some(peer), None),
        End::Peer { peer, is_dialled: false } => ("responder", Some(peer), None),
    };
    let peer = peer.map(tracing::field::display);
    let address = address.map(tracing::field::display);
    tracing::debug_span!(target: target::CONNECTION, "connection", connection = connection.0, role, peer, address)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A flood of events causes at most one warning per second.
    #[tokio::test(start_paused = true)]
    async fn warnings_are_limited_to_one_per_second() {
        let limit = RateLimit::default();
        assert!(limit.try_acquire());
        assert!((0..1000).all(|_| !limit.try_acquire()));
        tokio::time::advance(WARN_INTERVAL - Duration::from_millis(1)).await;
        assert!(!limit.try_acquire());
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(limit.try_acquire() && !limit.try_acquire());
    }

    #[tokio::test(start_paused = true)]
    async fn redials_do_not_displace_other_events() {
        let log = EventLog::new(8);
        let messages = || lock(&log.recent).events.iter().map(|event| event.message.clone()).collect::<Vec<_>>();
        let [a, b, duplicate] =
            [("a@h", 1), ("b@h", 1), ("b@h", 2)].map(|(name, n)| NodeId::new(name.parse().unwrap(), n));
        for _ in 0..20 {
            log.dial_failed(a.name(), &"timeout");
            log.duplicate_rejected(&b, &duplicate);
            tokio::time::advance(WARN_INTERVAL).await;
        }
        assert_eq!(messages(), ["dial failed", "duplicate node rejected"]);
        // A failure after a session is new. Further ones in the same second exceed the rate limit.
        log.session_up(&a, false);
        log.dial_failed(a.name(), &"timeout");
        assert_eq!(messages()[2..], ["session started", "dial failed"]);
        (0..20).for_each(|peer| log.dial_failed(&peer, &"timeout"));
        assert_eq!(messages().len(), 4);
        assert_eq!(log.stats(&PacketCounters::default()).dials_failed, 41);
    }

    /// The oldest events are dropped, and numbers continue.
    #[cfg(feature = "macros")]
    #[test]
    fn latest_events_are_remembered() {
        let log = EventLog::new(3);
        let peers: Vec<_> = (1..=5).map(|n| NodeId::new("a@h".parse().unwrap(), n)).collect();
        peers.iter().for_each(|peer| log.session_up(peer, false));
        let read = |after, limit| log.recent(after, limit).iter().map(|event| event.number).collect::<Vec<_>>();
        assert_eq!([read(0, 9), read(4, 9), read(0, 2), read(5, 9)], [vec![3, 4, 5], vec![5], vec![3, 4], vec![]]);
        let first = &log.recent(0, 1)[0];
        assert_eq!((&*first.message, &*first.subject, first.warning), ("session started", "a@h:4370#3", false));
        let off = EventLog::new(0);
        off.session_up(&peers[0], false);
        assert_eq!(off.recent(0, 9), []);
    }
}
