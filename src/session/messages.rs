//! Messages of one session, in both directions.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use crate::event_log::target;
use crate::proto::flow::{BlockedSendId, CreditPool, FlowReceiver, ReceiverOutputs, Violation};
use crate::session::Session;
use crate::session::batch::MessageBatch;
use crate::session::blocked::{BlockedSend, SendOutcome, SendRejection};
use crate::session::budgets::PoolChange;
use crate::session::control_frames::ControlFrames;
use crate::session::destinations::{Destination, Recipient};
use crate::session::fates::{Fate, LazyFates, Whereabouts};
use crate::session::inbox::Inbox;
use crate::session::outbox::broadcast::GroupMessage;
use crate::session::outbox::{OutgoingMessage, Sent, StartedWait};
use crate::util::sync::lock;
use crate::wire::credit::CreditDemand;
use crate::wire::{CloseCode, DecodeFailure, Schema, TraceContext};

/// Time between two checks of the mailboxes whose senders need to know whether they keep up.
pub(crate) const MAILBOX_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of queued `MailboxClosed` frames that the peer has not read. All members of a large group may close
/// at once.
const MAX_CLOSES: usize = 256 * 1024;

/// Maximum number of methods with discarded casts whose reports the peer has not read.
const MAX_CAST_DISCARDS: usize = 4096;

/// Maximum size of queued broadcast acks that the peer has not read, in bytes.
const MAX_UNREAD_ACKS: usize = 1 << 20;

/// The messages of a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Messages<'a>(pub(super) &'a Arc<Session>);

impl Messages<'_> {
    /// Queues control frames, unless the session has ended.
    pub(crate) fn push_control<R: Default>(self, push: impl FnOnce(&mut ControlFrames) -> R) -> R {
        self.0.with_outbox(|outbox| if outbox.has_ended() { R::default() } else { push(outbox.control()) })
    }

    /// Changes the incoming flows, and notifies the peer and other sessions of the consequences. Returns `None` if the
    /// session has ended.
    fn with_flows<R>(self, change: impl FnOnce(&mut FlowReceiver<MessageBatch>, &CreditPool) -> R) -> Option<R> {
        let inbox = lock(&self.0.inbox);
        if inbox.has_ended() {
            return None;
        }
        let (result, pool) = self.change_flows(inbox, change);
        self.0.notify_other_sessions(pool);
        Some(result)
    }

    fn change_flows<R>(
        self,
        mut inbox: MutexGuard<'_, Inbox>,
        change: impl FnOnce(&mut FlowReceiver<MessageBatch>, &CreditPool) -> R,
    ) -> (R, PoolChange) {
        let mut pool = lock(&self.0.budgets.credit);
        let was_watching = inbox.flows.watched() > 0;
        let result = change(&mut inbox.flows, &pool);
        if !was_watching && inbox.flows.watched() > 0 {
            self.0.watching.notify_waiters();
        }
        let outputs = inbox.flows.settle(&mut pool);
        let change = PoolChange::of(&pool);
        drop(pool);
        drop(inbox);
        self.apply(outputs);
        (result, change)
    }

    fn apply(self, ReceiverOutputs { grants, reports, notices }: ReceiverOutputs) {
        if grants.iter().any(Option::is_some) || !reports.is_empty() {
            self.push_control(|control| control.add_credit(grants, &reports));
        }
        if !notices.is_empty()
            && let Some(node) = self.0.node.upgrade()
        {
            node.request_notices(self.0.id, &notices);
        }
    }

    // Used by handles.

    /// Returns the number of a schema in this session, or `None` if the session has reached its limit.
    pub(crate) fn declare(self, schema: &Schema) -> Option<u64> {
        lock(&self.0.sending).outbox.declare(schema)
    }

    /// Records by which name or group a sender has found a recipient on the peer.
    pub(crate) fn add_route(self, recipient: Recipient<'_>, found_by: Option<Destination>) {
        if let Some(destination) = found_by {
            lock(&self.0.sent_to).routes.add(recipient, destination);
        }
    }

    /// Reports to the peer that mailboxes have discarded its messages. Returns the number of reports that it has not read.
    pub(crate) fn report_discarded(self, mailboxes: impl IntoIterator<Item = u64>) -> usize {
        self.0.has_discarded.store(true, Ordering::Relaxed);
        self.push_control(|control| {
            control.discarding_mailboxes.extend(mailboxes);
            control.discarding_mailboxes.len()
        })
    }

    /// Reports to the peer that its cast was rejected.
    pub(crate) fn report_discarded_cast(self, method: &str) -> Result<(), CloseCode> {
        self.0.has_discarded.store(true, Ordering::Relaxed);
        let unread = self.push_control(|control| {
            control.discarding_methods.insert(method.to_owned());
            control.discarding_methods.len()
        });
        if unread > MAX_CAST_DISCARDS { Err(CloseCode::LIMIT_REACHED) } else { Ok(()) }
    }

    /// Sends a message to a mailbox of the peer. Messages are written in the order in which they were accepted.
    pub(crate) fn offer(self, message: OutgoingMessage<'_>) -> Result<SendOutcome, SendRejection> {
        let mailbox = message.mailbox;
        match self.0.with_outbox(|outbox| outbox.send(&message))? {
            Sent::Accepted => Ok(SendOutcome::Accepted),
            Sent::Blocked(blocked) => {
                let StartedWait { ticket, outcome, is_first } = *blocked;
                if is_first && let Some(connection) = self.0.connection() {
                    connection.on_operation_started();
                }
                let _blocked = Some(self.0.blocked_meter.enter());
                let session = self.0.clone();
                Ok(SendOutcome::Blocked(Box::new(BlockedSend { session, mailbox, ticket, outcome, _blocked })))
            }
        }
    }

    /// Handles the common case of [`offer`](Self::offer): see `Outbox::try_send_small`.
    pub(crate) fn try_send_small(self, mailbox: u64, schema: u64, trace: Option<&TraceContext>, body: &[u8]) -> bool {
        body.len() <= self.0.max_message
            && self.0.with_outbox(|outbox| outbox.try_send_small(mailbox, schema, trace, body))
    }

    /// Offers one message to several mailboxes of the peer. Returns false, and changes nothing, if the session is closing.
    pub(crate) fn broadcast(self, message: &GroupMessage, mailboxes: &[u64], fates: &mut LazyFates) -> bool {
        let is_acceptable = message.body.len() <= self.0.max_message;
        self.0.with_outbox(|outbox| {
            if outbox.is_closing() {
                return false;
            }
            if !is_acceptable {
                outbox.miss(mailboxes, Fate::Rejected, fates);
            } else if message.mode.patience().is_some() && outbox.is_unreachable {
                outbox.miss(mailboxes, Fate::NotConnected, fates);
            } else if let Some(ticket) = outbox.broadcast(message, mailboxes, fates)
                && let Some(fates) = fates
            {
                fates.move_to(Whereabouts::Session(Arc::downgrade(self.0), ticket));
            }
            true
        })
    }

    /// Cancels a blocked send. Returns false if the message has already been accepted or rejected.
    pub(crate) fn cancel_send(self, mailbox: u64, ticket: BlockedSendId) -> bool {
        self.0.with_outbox(|outbox| outbox.cancel_blocked(mailbox, ticket))
    }

    /// Releases the credit of messages that their mailbox has read or discarded, also after the end of the session.
    pub(crate) fn consumed(self, mailbox: u64, messages: u64, cost: u64) {
        let inbox = lock(&self.0.inbox);
        let ((), pool) = self.change_flows(inbox, |flows, _| flows.read(mailbox, messages, cost));
        self.0.notify_other_sessions(pool);
    }

    /// Reports to the peer that a mailbox could not decode a message.
    pub(crate) fn refused(self, reason: DecodeFailure) {
        self.0.unreadable.fetch_add(1, Ordering::Relaxed);
        self.push_control(|control| control.count_undecodable(reason));
    }

    /// Reports to the peer that a mailbox of this node has closed.
    pub(crate) fn close_mailbox(self, mailbox: u64) {
        let inbox = lock(&self.0.inbox);
        let (is_known, pool) = self.change_flows(inbox, |flows, _| flows.close(mailbox));
        self.0.notify_other_sessions(pool);
        if is_known {
            self.push_control(|control| control.close_mailboxes(&[mailbox]));
        }
    }

    /// Serves the demands of the peer after a change of the node's pool.
    pub(crate) fn pool_changed(self) -> PoolChange {
        let ((), change) = self.change_flows(lock(&self.0.inbox), |_, _| {});
        change
    }

    // Used by connections.

    /// Handles the peer's ack for a broadcast frame. `closed` lists the mailboxes that do not exist.
    pub(crate) fn on_broadcast_ack(self, id: u64, closed: Vec<u64>) -> Result<(), CloseCode> {
        lock(&self.0.sending).outbox.on_broadcast_ack(id, closed)
    }

    /// Acknowledges broadcast frames, each with its mailboxes that do not exist.
    pub(crate) fn ack_broadcasts(self, delivered: Vec<(u64, Vec<u64>)>) -> Result<(), CloseCode> {
        let unread = self.push_control(|control| control.ack_broadcasts(delivered));
        if unread > MAX_UNREAD_ACKS { Err(CloseCode::LIMIT_REACHED) } else { Ok(()) }
    }

    /// Reports to the peer that it has sent messages to mailboxes that do not exist.
    pub(crate) fn refuse_messages(self, mailboxes: Vec<u64>) -> Result<(), CloseCode> {
        if self.report_discarded(mailboxes) > MAX_CLOSES { Err(CloseCode::LIMIT_REACHED) } else { Ok(()) }
    }

    /// Reports to the peer that these mailboxes do not exist.
    pub(crate) fn refuse_mailboxes(self, mailboxes: &[u64]) -> Result<(), CloseCode> {
        let unread = self.push_control(|control| control.close_mailboxes(mailboxes));
        if unread > MAX_CLOSES { Err(CloseCode::LIMIT_REACHED) } else { Ok(()) }
    }

    /// Records that the peer could not decode `messages` messages. More reports than sent messages violate the
    /// protocol.
    pub(crate) fn on_undecodable_report(self, reason: DecodeFailure, messages: u64) -> Result<(), CloseCode> {
        // The lock also serializes the check and the update between two connections of the session.
        let sending = lock(&self.0.sending);
        let sent = sending.outbox.sent.messages + sending.outbox.sent.broadcasts;
        if messages > sent.saturating_sub(self.0.refusals.total()) {
            return Err(CloseCode::PROTOCOL_VIOLATION);
        }
        self.0.refusals.0[reason as usize - 1].fetch_add(messages, Ordering::Relaxed);
        Ok(())
    }

    /// Handles the request of a sender without credit. `is_open` returns whether the mailbox exists.
    pub(crate) fn on_blocked(
        self,
        mailbox: u64,
        sent: u64,
        limit: u64,
        is_open: impl FnOnce(&FlowReceiver<MessageBatch>) -> bool,
    ) -> Result<(), CloseCode> {
        let is_unknown = self.with_flows(|flows, _| {
            // Looked up under the lock of the flows, because a closing mailbox is removed from the open ones before its
            // flow is closed.
            if !is_open(flows) {
                // After many closes, the sender may have forgotten the first report.
                flows.reject(mailbox);
                return Ok(true);
            }
            flows.on_blocked(mailbox, sent, limit).map(|()| false)
        });
        match is_unknown {
            None | Some(Ok(false)) => Ok(()),
            Some(Ok(true)) => self.refuse_mailboxes(&[mailbox]),
            Some(Err(violation)) => Err(self.on_flow_violation(violation)),
        }
    }

    /// Waits until mailboxes need [`check_readers`](Self::check_readers).
    pub(crate) async fn watched(self) {
        loop {
            // Created before the check, so that no notification is missed.
            let started = self.0.watching.notified();
            if lock(&self.0.inbox).flows.watched() > 0 {
                return;
            }
            started.await;
        }
    }

    /// Applies the consequences of a delivery. `was_watching` is the state before it.
    pub(crate) fn after_delivery(self, inbox: MutexGuard<'_, Inbox>, was_watching: bool) {
        let starts_watching = !was_watching && inbox.flows.watched() > 0;
        let is_unsettled = inbox.flows.is_unsettled();
        drop(inbox);
        if starts_watching {
            self.0.watching.notify_waiters();
        }
        if is_unsettled {
            self.with_flows(|_, _| {});
        }
    }

    /// See [`FlowReceiver::check_readers`]. Also tells the peer how many broadcasts have arrived.
    pub(crate) fn check_readers(self, flows: usize, reads: impl Fn(u64) -> u64) {
        let mut inbox = lock(&self.0.inbox);
        inbox.flows.check_readers(flows, reads);
        // Messages that wait for an earlier one would end with the session.
        let total = if inbox.flows.has_early_messages() { inbox.reported } else { inbox.broadcasts };
        let is_news = std::mem::replace(&mut inbox.reported, total) != total;
        drop(inbox);
        self.with_flows(|flows, pool| flows.reassure(pool));
        if is_news {
            self.push_control(|control| control.broadcasts_received = control.broadcasts_received.max(Some(total)));
        }
    }

    /// See [`FlowReceiver::on_reader`].
    pub(crate) fn on_reader(self, mailbox: u64, is_waiting: bool) {
        self.with_flows(|flows, _| flows.on_reader(mailbox, is_waiting));
    }

    pub(crate) fn on_demand(self, demand: CreditDemand) -> Result<(), CloseCode> {
        let result = self.with_flows(|flows, _| flows.on_demand(demand));
        result.unwrap_or(Ok(())).map_err(|violation| self.on_flow_violation(violation))
    }

    pub(crate) fn on_credit_returned(self, total: u64) -> Result<(), CloseCode> {
        let result = self.with_flows(|flows, _| flows.on_credit_returned(total));
        result.unwrap_or(Ok(())).map_err(|violation| self.on_flow_violation(violation))
    }

    pub(crate) fn on_flow_violation(self, violation: Violation) -> CloseCode {
        tracing::debug!(target: target::PROTOCOL, peer = %self.0.peer, violation = violation.to_string(), "flow control violation");
        CloseCode::PROTOCOL_VIOLATION
    }
}
