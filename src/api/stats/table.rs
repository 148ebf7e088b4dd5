//! The metrics of a node, as the documentation of [`NodeStats`] lists them.

use self::Value::{Counter, Gauge};
use super::NodeStats;

/// Name, description and value of a metric. The name shows the unit.
pub(super) type Metric = (&'static str, &'static str, Value);

pub(super) enum Value {
    Counter(fn(&NodeStats) -> u64),
    Gauge(fn(&NodeStats) -> f64),
}

#[rustfmt::skip]
pub(super) static METRICS: &[Metric] = &[
    ("distribute_messages_sent_total", "Messages sent to other nodes", Counter(|s| s.traffic.sent.messages)),
    ("distribute_messages_received_total", "Messages received from other nodes", Counter(|s| s.traffic.received.messages)),
    ("distribute_broadcasts_sent_total", "Broadcast messages sent, one for each mailbox", Counter(|s| s.traffic.sent.broadcasts)),
    ("distribute_broadcasts_received_total", "Broadcast messages received, one for each mailbox", Counter(|s| s.traffic.received.broadcasts)),
    ("distribute_requests_sent_total", "Requests of calls and casts sent", Counter(|s| s.traffic.sent.requests)),
    ("distribute_requests_received_total", "Requests of calls and casts received", Counter(|s| s.traffic.received.requests)),
    ("distribute_responses_sent_total", "Responses, streamed responses and replies sent", Counter(|s| s.traffic.sent.responses)),
    ("distribute_responses_received_total", "Responses, streamed responses and replies received", Counter(|s| s.traffic.received.responses)),
    ("distribute_body_bytes_sent_total", "Bytes of payloads sent", Counter(|s| s.traffic.sent.bytes())),
    ("distribute_body_bytes_received_total", "Bytes of payloads received", Counter(|s| s.traffic.received.bytes())),
    ("distribute_messages_local_total", "Messages within the node", Counter(|s| s.local_messages)),
    ("distribute_messages_full_total", "Messages rejected because a mailbox or send buffer was full", Counter(|s| s.traffic.full)),
    ("distribute_broadcasts_skipped_total", "Broadcast messages that members have missed", Counter(|s| s.traffic.skipped)),
    ("distribute_messages_undeliverable_total", "Messages received for closed mailboxes", Counter(|s| s.traffic.undeliverable)),
    ("distribute_messages_undecodable_total", "Messages that could not be decoded", Counter(|s| s.events.undecodable_messages)),
    ("distribute_publications_undecodable_total", "Publications that could not be decoded", Counter(|s| s.events.undecodable_publications)),
    ("distribute_values_guessed_total", "Values of another build that were read with a guess", Counter(|s| s.events.guessed_values)),
    ("distribute_handshakes_accepted_total", "Incoming handshakes accepted", Counter(|s| s.admission.admitted)),
    ("distribute_handshakes_failed_total", "Incoming handshakes that failed", Counter(|s| s.admission.failed)),
    ("distribute_handshakes_rejected_total", "Incoming handshakes rejected because of a limit or a timeout", Counter(|s| s.admission.rejected + s.admission.ignored + s.admission.ignored_throttled)),
    ("distribute_send_blocked_total", "Times that sending to a peer became blocked", Counter(|s| s.traffic.blocked)),
    ("distribute_send_blocked_microseconds_total", "Time that messages, requests and responses were blocked", Counter(|s| s.traffic.blocked_time.as_micros() as u64)),
    ("distribute_calls_made_total", "Calls made", Counter(|s| s.calls.made)),
    ("distribute_calls_completed_total", "Calls that received a response", Counter(|s| s.calls.completed)),
    ("distribute_calls_failed_total", "Calls that failed, except timeouts", Counter(|s| s.calls.failed)),
    ("distribute_calls_timed_out_total", "Calls that timed out", Counter(|s| s.calls.timed_out)),
    ("distribute_calls_cancelled_total", "Calls cancelled by the caller", Counter(|s| s.calls.cancelled)),
    ("distribute_responses_late_total", "Responses that arrived after their call had ended", Counter(|s| s.calls.late_responses)),
    ("distribute_calls_handled_total", "Handlers started", Counter(|s| s.calls.handled)),
    ("distribute_calls_rejected_total", "Calls rejected because of an unknown method or a shutdown", Counter(|s| s.calls.rejected)),
    ("distribute_calls_overloaded_total", "Calls rejected because of a limit", Counter(|s| s.calls.overloaded)),
    ("distribute_casts_total", "Casts made", Counter(|s| s.calls.casts)),
    ("distribute_casts_failed_total", "Casts to this node that were not handled", Counter(|s| s.calls.failed_casts)),
    ("distribute_handler_panics_total", "Handlers that panicked", Counter(|s| s.events.handler_panics)),
    ("distribute_actor_panics_total", "Panics of actors", Counter(|s| s.events.actor_panics)),
    ("distribute_actor_restarts_total", "Restarts of actors", Counter(|s| s.events.actor_restarts)),
    ("distribute_sessions_started_total", "Sessions started", Counter(|s| s.events.sessions_started)),
    ("distribute_sessions_lost_total", "Sessions lost", Counter(|s| s.events.sessions_lost)),
    ("distribute_forced_disconnects_total", "Sessions that this node ended by force", Counter(|s| s.events.forced_disconnects)),
    ("distribute_frames_rejected_total", "Connections closed because of an invalid frame", Counter(|s| s.events.frames_rejected)),
    ("distribute_frames_skipped_total", "Frames of a newer protocol version skipped", Counter(|s| s.events.frames_skipped)),
    ("distribute_connections_rejected_total", "Incoming connections rejected", Counter(|s| s.events.connections_rejected)),
    ("distribute_dials_failed_total", "Dials that failed", Counter(|s| s.events.dials_failed)),
    ("distribute_duplicate_nodes_rejected_total", "Nodes rejected because their name was in use", Counter(|s| s.events.duplicate_nodes_rejected)),
    ("distribute_membership_packets_dropped_total", "Membership packets dropped", Counter(|s| s.events.packets_dropped_in + s.events.packets_dropped_out)),
    ("distribute_names_lost_total", "Names lost in conflicts", Counter(|s| s.registry.lost)),
    ("distribute_member_deaths_total", "Members declared dead", Counter(|s| s.membership.deaths)),
    ("distribute_member_suspicions_total", "Members suspected", Counter(|s| s.membership.suspicions)),
    ("distribute_member_false_positives_total", "Suspicions and deaths that were refuted", Counter(|s| s.membership.false_positives)),
    ("distribute_tunnels_opened_total", "Tunnels opened", Counter(|s| s.tunnels.opened)),
    ("distribute_tunnels_rejected_total", "Tunnels rejected by this server", Counter(|s| s.tunnels.rejected)),
    ("distribute_tunnel_packets_dropped_total", "Packets dropped in tunnels", Counter(|s| s.tunnels.packets_dropped)),
    ("distribute_tunnels", "Open tunnels", Gauge(|s| s.tunnels.open as f64)),
    ("distribute_peers_tunnelled", "Peers whose connection takes a tunnel", Gauge(|s| s.peers.iter().filter(|peer| matches!(peer.route, Some(super::Route::Tunnelled { .. }))).count() as f64)),
    ("distribute_sessions", "Current sessions", Gauge(|s| s.peers.len() as f64)),
    ("distribute_peers_blocked", "Peers to which sending is blocked", Gauge(|s| s.peers.iter().filter(|peer| peer.is_blocked()).count() as f64)),
    ("distribute_send_buffer_bytes", "Bytes accepted for sending and not written yet", Gauge(|s| s.peers.iter().map(|peer| peer.queues.send_buffer + peer.queues.large_send_buffer + peer.queues.call_buffer).sum::<u64>() as f64)),
    ("distribute_mailboxes", "Open mailboxes", Gauge(|s| s.mailboxes as f64)),
    ("distribute_unread_messages", "Unread messages in mailboxes", Gauge(|s| s.unread_messages as f64)),
    ("distribute_calls_pending", "Pending calls to other nodes", Gauge(|s| s.calls.pending as f64)),
    ("distribute_handlers_running", "Running handlers", Gauge(|s| s.calls.handlers as f64)),
    ("distribute_uptime_seconds", "Time since the start of the node", Gauge(|s| s.uptime.as_secs_f64())),
];

impl NodeStats {
    /// Returns the names and values of the metrics in the first table above, except the histogram. Counters are exact up to
    /// 2^53.
    pub fn metrics(&self) -> impl Iterator<Item = (&'static str, f64)> {
        METRICS.iter().map(|(name, _, value)| match value {
            Counter(value) => (*name, value(self) as f64),
            Gauge(value) => (*name, value(self)),
        })
    }
}
