//! Messages of one session, in both directions.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::event_log::target;
use crate::proto::flow::{BlockedSendId, CreditLimit, CreditPool, FlowReceiver, Violation};
use crate::session::Session;
use crate::session::batch::MessageBatch;
use crate::session::blocked::{BlockedSend, SendOutcome, SendRejection};
use crate::session::budgets::{BUDGET_STEP, PoolChange};
use crate::session::control_frames::ControlFrames;
use crate::session::inbox::Inbox;
use crate::session::mailbox_calls::OutgoingCall;
use crate::session::outbox::broadcast::BroadcastResult;
use crate::session::outbox::{Body, OutgoingMessage, Sent, StartedWait};
use crate::util::sync::lock;
use crate::wire::{Capability, CloseCode, DecodeFailure, Schema, TraceContext};

/// Maximum number of queued `MailboxClosed` frames that the peer has not read.
const MAX_CLOSES: usize = 64 * 1024;

/// Maximum size of queued broadcast acks that the peer has not read, in bytes.
const MAX_UNREAD_ACKS: usize = 1 << 20;

/// The messages of a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Messages<'a>(pub(super) &'a Arc<Session>);

impl Messages<'_> {
    /// Queues control frames, unless the session has ended.
    fn push_control<R: Default>(self, push: impl FnOnce(&mut ControlFrames) -> R) -> R {
        self.0.with_outbox(|outbox| if outbox.has_ended() { R::default() } else { push(outbox.control()) })
    }

    /// Changes the incoming flows, and notifies the peer and other sessions of the consequences. Returns `None` if the
    /// session has ended.
    fn with_flows<R>(
        self,
        change: impl FnOnce(&mut FlowReceiver<MessageBatch>, &mut CreditPool, &mut Vec<CreditLimit>) -> R,
    ) -> Option<R> {
        let (result, pool) = self.change_flows(change)?;
        self.0.notify_other_sessions(pool);
        Some(result)
    }

    fn change_flows<R>(
        self,
        change: impl FnOnce(&mut FlowReceiver<MessageBatch>, &mut CreditPool, &mut Vec<CreditLimit>) -> R,
    ) -> Option<(R, PoolChange)> {
        let mut inbox = lock(&self.0.inbox);
        if inbox.has_ended() {
            return None;
        }
        let mut limits = Vec::new();
        let mut pool = lock(&self.0.budgets.credit);
        let was_watching = inbox.flows.watched() > 0;
        let result = change(&mut inbox.flows, &mut pool, &mut limits);
        if !was_watching && inbox.flows.watched() > 0 {
            self.0.watching.notify_waiters();
        }
        let mut reports = inbox.flows.take_fullness_reports();
        if !self.0.capabilities.has(Capability::FlowReports) {
            reports.clear();
        }
        let scarcity = inbox.flows.take_scarcity_report(&mut pool);
        let reclaims = inbox.flows.take_reclaim_request();
        let change = PoolChange::of(&mut pool);
        drop(pool);
        drop(inbox);
        if !limits.is_empty() || scarcity.is_some() || reclaims || !reports.is_empty() {
            self.push_control(|control| {
                control.add_credit(&limits);
                control.add_scarcity(scarcity);
                control.add_fullness(&reports);
                if reclaims {
                    control.reclaim_idle_credit();
                }
            });
        }
        Some((result, change))
    }

    // Used by handles.

    /// Returns the number of a schema in this session, or `None` if the session has reached its limit.
    pub(crate) fn declare(self, schema: &Schema) -> Option<u64> {
        lock(&self.0.sending).outbox.declare(schema)
    }

    /// Sends a message to a mailbox of the peer. Messages are written in the order in which they were accepted.
    pub(crate) fn offer(
        self,
        mailbox: u64,
        schema: u64,
        trace: Option<&TraceContext>,
        body: Body<'_>,
        wait: bool,
        call: Option<&OutgoingCall>,
    ) -> Result<SendOutcome, SendRejection> {
        let call = call.filter(|_| self.0.capabilities.has(Capability::MailboxCalls));
        let message = OutgoingMessage { mailbox, schema, trace, body, wait, call };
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

    /// Sends one message to several mailboxes of the peer: see `Outbox::broadcast`.
    pub(crate) fn broadcast(
        self,
        mailboxes: &[u64],
        schema: u64,
        trace: Option<TraceContext>,
        body: &Bytes,
        stream: u64,
    ) -> BroadcastResult {
        self.0.with_outbox(|outbox| outbox.broadcast(mailboxes, schema, trace, body, stream))
    }

    /// Cancels a blocked send. Returns false if the message has already been accepted or rejected.
    pub(crate) fn cancel_send(self, mailbox: u64, ticket: BlockedSendId) -> bool {
        self.0.with_outbox(|outbox| outbox.cancel_blocked(mailbox, ticket))
    }

    /// Releases the credit of messages that their mailbox has read or discarded.
    pub(crate) fn consumed(self, mailbox: u64, cost: u64) {
        self.with_flows(|flows, pool, limits| flows.consumed(mailbox, cost, pool, limits));
    }

    /// Reports to the peer that a mailbox could not decode a message.
    pub(crate) fn refused(self, reason: DecodeFailure) {
        self.0.unreadable.fetch_add(1, Ordering::Relaxed);
        self.push_control(|control| control.count_undecodable(reason));
    }

    /// Reports to the peer that a mailbox of this node has closed.
    pub(crate) fn close_mailbox(self, mailbox: u64) {
        let is_known = self.with_flows(|flows, pool, limits| flows.close(mailbox, pool, limits));
        if is_known == Some(true) {
            self.push_control(|control| control.close_mailboxes(&[mailbox]));
        }
    }

    /// Gives credit to blocked flows after a change of the node's pool.
    pub(crate) fn pool_changed(self) -> PoolChange {
        let change = self.change_flows(|flows, pool, limits| flows.grant_blocked(pool, limits));
        change.map(|(_, change)| change).unwrap_or_default()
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

    /// Reports to the peer that these mailboxes do not exist.
    pub(crate) fn refuse_mailboxes(self, mailboxes: &[u64]) -> Result<(), CloseCode> {
        let unread = self.push_control(|control| control.close_mailboxes(mailboxes));
        if unread > MAX_CLOSES { Err(CloseCode::LIMIT_REACHED) } else { Ok(()) }
    }

    /// Reserves memory for messages that wait for an earlier one.
    pub(crate) fn reserve_for_reordered(self, inbox: &mut Inbox) -> Result<(), CloseCode> {
        let bytes = inbox.flows.reordered() as usize;
        let has_room = inbox.early_memory.try_resize(bytes - bytes % BUDGET_STEP);
        if has_room { Ok(()) } else { Err(CloseCode::LIMIT_REACHED) }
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
        seq: u64,
        sent: u64,
        limit: u64,
        is_open: impl FnOnce(&FlowReceiver<MessageBatch>) -> bool,
    ) -> Result<(), CloseCode> {
        let is_unknown = self.with_flows(|flows, pool, limits| {
            // Looked up under the lock of the flows, because a closing mailbox is removed from the open ones before its
            // flow is closed.
            if !is_open(flows) {
                return Ok(flows.reject(mailbox));
            }
            flows.on_blocked(mailbox, seq, sent, limit, pool, limits).map(|()| false)
        });
        match is_unknown {
            None | Some(Ok(false)) => Ok(()),
            Some(Ok(true)) => self.refuse_mailboxes(&[mailbox]),
            Some(Err(violation)) => Err(self.on_flow_violation(violation)),
        }
    }

    /// Handles the request of a sender that has accepted messages without credit. `is_open` returns whether the
    /// mailbox exists.
    pub(crate) fn on_promised(
        self,
        mailbox: u64,
        limit: u64,
        is_closing: bool,
        is_open: impl FnOnce(&FlowReceiver<MessageBatch>) -> bool,
    ) -> Result<(), CloseCode> {
        let is_refused = self.with_flows(|flows, pool, limits| {
            if is_open(flows) {
                limits.extend(flows.on_promised(mailbox, limit, is_closing, pool));
            }
            is_closing && limits.is_empty()
        });
        if is_refused == Some(true) { self.refuse_mailboxes(&[mailbox]) } else { Ok(()) }
    }

    /// Waits until mailboxes need [`check_mailboxes`](Self::check_mailboxes), and returns their number.
    pub(crate) async fn watched(self) -> usize {
        loop {
            // Created before the check, so that no notification is missed.
            let started = self.0.watching.notified();
            let watched = lock(&self.0.inbox).flows.watched();
            if watched > 0 {
                return watched;
            }
            started.await;
        }
    }

    /// See [`FlowReceiver::check_mailboxes`].
    pub(crate) fn check_mailboxes(self, is_awaited: impl Fn(u64) -> bool) {
        self.with_flows(|flows, pool, limits| flows.check_mailboxes(is_awaited, pool, limits));
    }

    pub(crate) fn on_credit_returned(self, mailbox: u64, seq: u64, limit: u64) -> Result<(), CloseCode> {
        let returned =
            self.with_flows(|flows, pool, limits| flows.on_credit_returned(mailbox, seq, limit, pool, limits));
        returned.unwrap_or(Ok(())).map_err(|violation| self.on_flow_violation(violation))
    }

    pub(crate) fn on_flow_violation(self, violation: Violation) -> CloseCode {
        tracing::debug!(target: target::PROTOCOL, peer = %self.0.peer, %violation, "flow control violation");
        CloseCode::PROTOCOL_VIOLATION
    }
}
