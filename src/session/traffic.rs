//! Counters of a node's calls, and of the traffic of each session.
//!
//! Sessions count under locks that they hold anyway. The counters of ended sessions are added to one sum.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use crate::event_log::EventLog;
use crate::id::NodeId;
use crate::proto::admission::AdmissionStats;
use crate::proto::membership::MembershipStats;
use crate::proto::node::directory::RegistryStats;
use crate::proto::sessions::SessionId;
use crate::session::Session;
use crate::session::lane::Direction;
use crate::util::sync::lock;
use crate::wire::CallStatus;

/// Counters that only increase.
#[derive(Debug, Default)]
pub(crate) struct CallCounters {
    pub(crate) made: AtomicU64,
    pub(crate) answered: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) timed_out: AtomicU64,
    pub(crate) given_up: AtomicU64,
    pub(crate) late: AtomicU64,
    pub(crate) served: AtomicU64,
    pub(crate) overloaded: AtomicU64,
    pub(crate) rejected: AtomicU64,
    pub(crate) casts: AtomicU64,
    pub(crate) casts_failed: AtomicU64,
}

impl CallCounters {
    pub(crate) fn count(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// A response arrived for a call that is no longer pending.
    pub(crate) fn late(&self) {
        Self::count(&self.late);
    }

    /// A handler was started.
    pub(crate) fn served(&self) {
        Self::count(&self.served);
    }

    /// This node rejected a call.
    pub(crate) fn rejected(&self, status: CallStatus) {
        Self::count(if status == CallStatus::Overloaded { &self.overloaded } else { &self.rejected });
    }

    /// A cast reached no handler on this node, or its handler did not finish.
    pub(crate) fn cast_failed(&self) {
        Self::count(&self.casts_failed);
    }
}

/// Traffic in one direction between this node and others. Numbers of bytes include only payloads, without the overhead
/// of frames, QUIC and UDP. All values only increase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MessageStats {
    /// Messages to single mailboxes: accepted for sending, or received for an open mailbox.
    pub messages: u64,
    /// Bytes of these messages.
    pub message_bytes: u64,
    /// Broadcast messages, one for each mailbox.
    pub broadcasts: u64,
    /// Bytes of broadcast messages, counted for each mailbox, although the payload is sent only once to each node.
    pub broadcast_bytes: u64,
    /// Requests of calls, casts and streaming calls, and streamed requests.
    pub requests: u64,
    /// Bytes of these requests.
    pub request_bytes: u64,
    /// Responses to calls, streamed responses, and replies of mailboxes. Failed calls have none.
    pub responses: u64,
    /// Bytes of these responses.
    pub response_bytes: u64,
}

impl MessageStats {
    /// Returns the total bytes of all payloads.
    pub fn bytes(&self) -> u64 {
        self.message_bytes + self.broadcast_bytes + self.request_bytes + self.response_bytes
    }

    pub(crate) fn message(&mut self, messages: u64, bytes: usize) {
        self.messages += messages;
        self.message_bytes += bytes as u64;
    }

    pub(crate) fn copies(&mut self, messages: u64, bytes: u64) {
        self.broadcasts += messages;
        self.broadcast_bytes += bytes;
    }

    pub(crate) fn calls(&mut self, direction: Direction, values: u64, bytes: u64) {
        let (count, sum) = match direction {
            Direction::Request => (&mut self.requests, &mut self.request_bytes),
            Direction::Response => (&mut self.responses, &mut self.response_bytes),
        };
        *count += values;
        *sum += bytes;
    }

    fn add(&mut self, other: &Self) {
        self.messages += other.messages;
        self.message_bytes += other.message_bytes;
        self.broadcasts += other.broadcasts;
        self.broadcast_bytes += other.broadcast_bytes;
        self.requests += other.requests;
        self.request_bytes += other.request_bytes;
        self.responses += other.responses;
        self.response_bytes += other.response_bytes;
    }
}

/// Traffic between this node and others, and messages that were not delivered. All values only increase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrafficStats {
    /// Traffic sent by this node.
    pub sent: MessageStats,
    /// Traffic received by this node.
    pub received: MessageStats,
    /// Messages that were rejected because the mailbox or send buffer was full, by
    /// [`try_send`](crate::Address::try_send) or a broadcast.
    pub full: u64,
    /// Broadcast messages that open mailboxes have missed, one for each mailbox: it was full, its node was not reached, or the
    /// message was withdrawn. When a session fails, the messages that may have been on their way count too.
    /// The sum of a node includes its own mailboxes.
    pub skipped: u64,
    /// Messages received for a closed mailbox. They are not included in `received`.
    pub undeliverable: u64,
    /// Sent messages that their mailboxes could not decode, as reported by the peers.
    pub rejected: u64,
    /// Number of times that sending to a peer became blocked: an operation had to wait for credit or buffer space, and
    /// none was waiting before.
    pub blocked: u64,
    /// Total time that messages, requests and responses have waited for credit or buffer space, including operations
    /// that still wait.
    pub blocked_time: Duration,
}

impl TrafficStats {
    fn add(&mut self, other: &Self) {
        self.sent.add(&other.sent);
        self.received.add(&other.received);
        self.full += other.full;
        self.skipped += other.skipped;
        self.undeliverable += other.undeliverable;
        self.rejected += other.rejected;
        self.blocked += other.blocked;
        self.blocked_time += other.blocked_time;
    }
}

/// Data that is pending between this node and a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueStats {
    /// Messages, requests and responses that wait for credit or buffer space and are not accepted yet.
    pub blocked: u64,
    /// Bytes of accepted small messages that are not written yet, with 128 bytes of overhead for each message: see
    /// [`FlowControlConfig::send_buffer_size`](crate::config::FlowControlConfig::send_buffer_size).
    pub send_buffer: u64,
    /// The same for large messages: see
    /// [`FlowControlConfig::large_send_buffer_size`](crate::config::FlowControlConfig::large_send_buffer_size).
    pub large_send_buffer: u64,
    /// Bytes of accepted requests and responses that are not written yet.
    pub call_buffer: u64,
    /// Bytes of the peer's unread messages in mailboxes of this node, with 128 bytes of overhead for each message.
    pub unread: u64,
    /// Membership packets that are not sent yet.
    pub packets: u64,
}

/// Total time for which operations were blocked by a peer, and how often that began.
#[derive(Debug)]
pub(crate) struct BlockedMeter {
    peer: NodeId,
    state: Mutex<BlockedState>,
}

#[derive(Debug)]
struct BlockedState {
    waiting: u64,
    episodes: u64,
    blocked: Duration,
    /// Time up to which `blocked` is counted.
    counted: Instant,
}

impl BlockedState {
    fn advance(&mut self) {
        let now = Instant::now();
        let times = u32::try_from(self.waiting).unwrap_or(u32::MAX);
        self.blocked += now.saturating_duration_since(self.counted).saturating_mul(times);
        self.counted = now;
    }
}

/// A blocked operation, until it is dropped.
#[derive(Debug)]
pub(crate) struct BlockedGuard(Arc<BlockedMeter>);

impl BlockedMeter {
    pub(crate) fn new(peer: NodeId) -> Arc<Self> {
        let state = BlockedState { waiting: 0, episodes: 0, blocked: Duration::ZERO, counted: Instant::now() };
        Arc::new(Self { peer, state: Mutex::new(state) })
    }

    /// Registers a blocked operation. Must not be called under a lock, because it writes to the log.
    pub(crate) fn enter(self: &Arc<Self>) -> BlockedGuard {
        let mut state = lock(&self.state);
        state.advance();
        state.waiting += 1;
        let is_news = state.waiting == 1;
        state.episodes += u64::from(is_news);
        drop(state);
        if is_news {
            EventLog::peer_blocked(&self.peer, true);
        }
        BlockedGuard(self.clone())
    }

    /// Returns the number of blocked operations, how often blocking began, and the total time.
    pub(crate) fn snapshot(&self) -> (u64, u64, Duration) {
        let mut state = lock(&self.state);
        state.advance();
        (state.waiting, state.episodes, state.blocked)
    }
}

impl Drop for BlockedGuard {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.advance();
        state.waiting -= 1;
        let is_news = state.waiting == 0;
        drop(state);
        if is_news {
            EventLog::peer_blocked(&self.0.peer, false);
        }
    }
}

/// The sessions of a node, and the sum of the counters of ended ones.
#[derive(Debug, Default)]
pub(crate) struct SessionTotals(Mutex<SessionTotalsState>);

#[derive(Debug, Default)]
struct SessionTotalsState {
    live: BTreeMap<SessionId, Arc<Session>>,
    ended: TrafficStats,
}

impl SessionTotals {
    pub(crate) fn open(&self, session: &Arc<Session>) {
        lock(&self.0).live.insert(session.id, session.clone());
    }

    /// Returns a session that has not ended.
    pub(crate) fn session(&self, id: SessionId) -> Option<Arc<Session>> {
        lock(&self.0).live.get(&id).cloned()
    }

    /// Counts broadcast messages that were skipped outside of a session.
    pub(crate) fn count_skipped(&self, messages: usize) {
        lock(&self.0).ended.skipped += messages as u64;
    }

    /// Adds the counters of an ended session to the sum.
    pub(crate) fn close(&self, session: SessionId) {
        let mut totals = lock(&self.0);
        if let Some(session) = totals.live.remove(&session) {
            totals.ended.add(&session.traffic());
        }
    }

    /// Returns the sum over all sessions, and the counters of each open one.
    pub(crate) fn snapshot(&self) -> (TrafficStats, Vec<(Arc<Session>, TrafficStats)>) {
        let totals = lock(&self.0);
        let mut all = totals.ended;
        let live: Vec<_> = totals.live.values().map(|session| (session.clone(), session.traffic())).collect();
        drop(totals);
        for (_, traffic) in &live {
            all.add(traffic);
        }
        (all, live)
    }
}

/// Statistics of the tunnel of a node, or of the tunnels that it serves. All are 0 without the feature `tunnel`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TunnelStats {
    /// Authenticated tunnels that are open now.
    pub open: usize,
    /// Tunnels that were authenticated. A node opens a new one after each failure.
    pub opened: u64,
    /// WebSockets that this server closed without forwarding: after a failed authentication, a timeout, or at a limit.
    pub rejected: u64,
    /// Packets that were dropped because a queue was full or long. Transfers find their rate in this way.
    pub packets_dropped: u64,
}

/// Counters of the node task's state machines, as of its latest iteration.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProtocolStats {
    pub(crate) membership: MembershipStats,
    pub(crate) registry: RegistryStats,
    pub(crate) admission: AdmissionStats,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Blocking begins with the first operation that waits and ends with the last. The waiting times of all are added.
    #[tokio::test(start_paused = true)]
    async fn overlapping_waits_count_as_one_blocked_period() {
        let second = Duration::from_secs(1);
        let meter = BlockedMeter::new(NodeId::new("a@h".parse().unwrap(), 1));
        assert_eq!(meter.snapshot(), (0, 0, Duration::ZERO));
        let first = meter.enter();
        tokio::time::advance(second).await;
        let later = meter.enter();
        assert_eq!(meter.snapshot(), (2, 1, second));
        tokio::time::advance(second).await;
        drop(first);
        tokio::time::advance(second).await;
        assert_eq!(meter.snapshot(), (1, 1, 4 * second), "who waits now is counted up to now");
        drop(later);
        tokio::time::advance(second).await;
        assert_eq!(meter.snapshot(), (0, 1, 4 * second));
        drop(meter.enter());
        assert_eq!(meter.snapshot(), (0, 2, 4 * second));
    }
}
