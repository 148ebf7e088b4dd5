//! The wait of a broadcast for the members on another node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::id::NodeId;
use crate::session::blocked::WaitingBroadcast;
use crate::session::fates::{Fates, Whereabouts};
use crate::session::messages::MAILBOX_INTERVAL;
use crate::session::outbox::broadcast::Mode;
use crate::session::outbox::skips::Patience;
use crate::shared::Shared;
use crate::transport::path::acks::Delivery;

/// Number of round trips in addition to the patience. They let QUIC repeat a lost report.
const ROUND_TRIPS: u32 = 4;

/// Time for which members that have got space wait for the others on their node, in order to share a long body.
const MAX_CONVOY_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct RemoteWait {
    /// Time limit of the current dial.
    dial_deadline: Option<Instant>,
    waiting: Option<WaitingBroadcast>,
    convoy_deadline: Option<Instant>,
}

impl RemoteWait {
    /// Skips the members that have used up the patience. Returns the time at which the next one will.
    pub(super) fn skip_stopped(
        &mut self,
        shared: &Arc<Shared>,
        node: &NodeId,
        fates: &Fates,
        patience: Duration,
        now: Instant,
    ) -> Option<Instant> {
        if fates.is_settled() {
            self.waiting = None;
            return None;
        }
        if let Some(Whereabouts::Session(session, ticket)) = fates.whereabouts()
            && let Some(session) = session.upgrade()
            && let Some(connection) = session.connection()
        {
            self.dial_deadline = None;
            self.waiting.get_or_insert_with(|| WaitingBroadcast::new(&session));
            let transport = connection.transport();
            // The peer may have frozen after its last report.
            if transport.delivery(now) == Delivery::Quiet && transport.claim_ping(now) {
                shared.ping_once(node.name());
            }
            // Acknowledgements may be delayed, whatever the patience is.
            let total = patience.max(MAILBOX_INTERVAL) + ROUND_TRIPS * transport.path().rtt;
            let ends_convoy = *self.convoy_deadline.get_or_insert(now + MAX_CONVOY_TIME) <= now;
            let patience = Patience { ends_convoy, selected: patience, total, stalled_since: transport.silent_since() };
            return session.with_outbox(|outbox| outbox.skip_stopped(ticket, fates, patience, now));
        }
        let deadline = *self.dial_deadline.get_or_insert(now + shared.config.connect_timeout);
        if now < deadline {
            return Some(deadline);
        }
        shared.mark_unreachable(node);
        withdraw(shared, node, fates, Mode::Patient(patience));
        None
    }
}

/// Takes the waiting messages of a broadcast out of their queue.
pub(super) fn withdraw(shared: &Shared, node: &NodeId, fates: &Fates, mode: Mode) {
    if fates.is_settled() {
        return;
    }
    if let Some(Whereabouts::Dial(ticket)) = fates.whereabouts() {
        shared.withdraw_from_dial(node, ticket);
    }
    // A session may have taken them meanwhile.
    if let Some(Whereabouts::Session(session, ticket)) = fates.whereabouts()
        && let Some(session) = session.upgrade()
    {
        session.with_outbox(|outbox| outbox.withdraw(ticket, fates, !mode.waits_for_space()));
    }
}
