//! Passes received frames to the session and to the node task.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{ConnectionDriver, USER_PINGS};
use crate::id::is_virtual;
#[cfg(feature = "guests")]
use crate::proto::guest::{self, Handling};
use crate::proto::streams::{LargeItem, Notice};
use crate::session::Session;
use crate::session::calls::items::CallEnd;
use crate::session::calls::outgoing::{CallOutcome, CompletedCall};
use crate::session::destinations::Recipient;
use crate::session::lane::Direction;
use crate::session::schemas::PeerSchemas;
use crate::shared::Shared;
use crate::shared::commands::PingAnswer;
use crate::shared::pending_replies::{ArrivedReply, PendingReplies, ReplyOutcome, ReplyTicket};
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::util::tasks::spawn_boxed;
use crate::wire::directory::DirectoryFrame;
use crate::wire::{CallFrame, CallHeader, CloseCode, ControlFrame, Frame, MAX_CONTROL, ReplyFailure};

/// A call whose outcome has not been passed to its caller yet.
pub(super) enum Completed {
    Method(CompletedCall),
    Mailbox(ArrivedReply),
}

impl From<CompletedCall> for Completed {
    fn from(call: CompletedCall) -> Self {
        Self::Method(call)
    }
}

impl Completed {
    pub(super) fn wake_caller(self) {
        match self {
            Self::Method(call) => call.wake_caller(),
            Self::Mailbox(reply) => reply.wake_caller(),
        }
    }
}

/// Handles a call frame that starts no call. Never waits. Calls whose callers must be woken are added to `completed`.
///
/// # Errors
/// The code to close the connection with, if the peer violated the protocol or reached a limit.
pub(super) fn receive_call(
    shared: &Arc<Shared>,
    session: &Arc<Session>,
    schemas: &mut PeerSchemas,
    CallFrame { head, body }: CallFrame,
    completed: &mut Vec<Completed>,
) -> Result<(), CloseCode> {
    #[cfg(feature = "guests")]
    if shared.config.role.is_restricted() && guest::on_call_frame(&head)? == Handling::Skip {
        return Ok(());
    }
    let calls = session.calls();
    let direction =
        if matches!(head, CallHeader::RequestItem { .. }) { Direction::Request } else { Direction::Response };
    if head.has_body() {
        calls.count_received(direction, body.len());
    }
    let mut end = |id, items, end| calls.on_outcome(id, items, CallOutcome::Ended(end), completed);
    let notify = |direction, id, notice| calls.on_notice(direction, id, notice).map(|()| true);
    let is_expected = match head {
        CallHeader::Request { .. } | CallHeader::StreamingRequest { .. } => {
            unreachable!("readers pass requests to their handlers")
        }
        CallHeader::Schema { number, call_schema } => calls.on_schema(schemas, number, call_schema).map(|()| true)?,
        CallHeader::Response { id, call_schema } => calls.on_outcome(
            id,
            0,
            CallOutcome::Answered { call_schema: schemas.read(call_schema)?, body },
            completed,
        )?,
        CallHeader::StreamItem { id, number, call_schema } | CallHeader::RequestItem { id, number, call_schema } => {
            // Streamed requests after the end of their handler are usual, and are not counted.
            calls.on_item(direction, id, number, (schemas.read_for_item(call_schema)?, body))?
                || direction == Direction::Request
        }
        CallHeader::End { id, status, items } => end(id, items, CallEnd::Status(status))?,
        CallHeader::TypeMismatch { id, call_schema } => end(id, 0, CallEnd::TypeMismatch(schemas.read(call_schema)?))?,
        CallHeader::Explained { id, items, explanation } => end(id, items, CallEnd::Explained(explanation))?,
        CallHeader::Cancel { id } => {
            calls.on_cancel(id, &shared.methods.load);
            true
        }
        CallHeader::MaxStreamData { id, limit } => notify(Direction::Response, id, Notice::Limit(limit))?,
        CallHeader::MaxRequestData { id, limit } => notify(Direction::Request, id, Notice::Limit(limit))?,
        CallHeader::RequestAwaited { id, number, size } => {
            notify(Direction::Request, id, Notice::Awaited(LargeItem { number, size }))?
        }
        CallHeader::RequestBlocked { id, number, size } => {
            calls.on_request_blocked(id, LargeItem { number, size });
            true
        }
        CallHeader::RequestEnd { id, items } => calls.on_request_end(id, items).map(|()| true)?,
        CallHeader::ResponseEnd { id, items } => calls.on_response_end(id, items).map(|()| true)?,
        CallHeader::ResponseCreditReturned { id, bytes } => {
            calls.on_credit_returned(Direction::Response, id, bytes).map(|()| true)?
        }
        CallHeader::RequestCreditReturned { id, bytes } => {
            calls.on_credit_returned(Direction::Request, id, bytes).map(|()| true)?
        }
        CallHeader::RequestWithdrawn { id, number, size } => {
            calls.on_request_withdrawn(id, LargeItem { number, size });
            true
        }
        CallHeader::StopRequests { id } => calls.on_stop_requests(id).map(|()| true)?,
        CallHeader::Reply { serial, secret, call_schema } => {
            let ticket = ReplyTicket { serial, secret };
            let reply = shared.pending_replies.replied(&session.peer, ticket, schemas.read(call_schema)?, body);
            let is_expected = reply.is_some();
            completed.extend(reply.map(Completed::Mailbox));
            is_expected
        }
        CallHeader::NoReply { id, failure: failure @ (ReplyFailure::MailboxClosed | ReplyFailure::Untracked) } => {
            if shared.pending_replies.read(&session.peer, id, failure == ReplyFailure::MailboxClosed) {
                let peer = session.peer.clone();
                after_last_replies(shared, session.rtt(), move |calls| {
                    calls.failed(&peer, id, ReplyOutcome::Failed(failure))
                });
            }
            true
        }
        CallHeader::NoReply { id, failure } => {
            shared.pending_replies.failed(&session.peer, id, ReplyOutcome::Failed(failure));
            true
        }
        CallHeader::MessageTypeMismatch { id, call_schema } => {
            shared.pending_replies.failed(&session.peer, id, ReplyOutcome::TypeMismatch(schemas.read(call_schema)?));
            true
        }
        CallHeader::MessageExplained { id, explanation } => {
            shared.pending_replies.failed(&session.peer, id, ReplyOutcome::Explained(explanation));
            true
        }
        CallHeader::MailboxCallsDrained => {
            session.on_mailbox_calls_drained();
            true
        }
    };
    if !is_expected {
        shared.counters.late();
    }
    Ok(())
}

/// Fails calls to a closed mailbox after a delay. The last replies may still be on their way, on another stream or from
/// another node. They have three round trips, which is enough for a lost packet to be repeated.
fn after_last_replies(shared: &Arc<Shared>, rtt: Duration, fail: impl FnOnce(&PendingReplies) + Send + 'static) {
    let shared = Arc::downgrade(shared);
    spawn_boxed(async move {
        tokio::time::sleep(3 * rtt).await;
        if let Some(shared) = shared.upgrade() {
            fail(&shared.pending_replies);
        }
    });
}

impl ConnectionDriver {
    pub(super) fn handle_control(&self, frame: ControlFrame) -> Result<(), CloseCode> {
        let session = &self.session;
        #[cfg(feature = "guests")]
        if self.role.is_restricted() && guest::on_control_frame(&frame)? == Handling::Skip {
            return Ok(());
        }
        match frame {
            // HELLO_ACK is part of the handshake, and only the dialler sends it.
            ControlFrame::HelloAck => return Err(CloseCode::PROTOCOL_VIOLATION),
            ControlFrame::Blocked { mailbox, sent, limit, .. } => {
                let Some(shared) = self.shared.upgrade() else { return Ok(()) };
                session.messages().on_blocked(mailbox, sent, limit, |flows| {
                    shared.mailboxes.inbox_for(mailbox, session, flows).is_some()
                })?;
            }
            ControlFrame::SharedCredit { grant } => session.with_outbox(|outbox| outbox.on_grant(grant, now())),
            ControlFrame::SharedCreditWanted { demand } => session.messages().on_demand(demand)?,
            ControlFrame::SharedCreditReturned { total } => session.messages().on_credit_returned(total)?,
            ControlFrame::MailboxRead { mailbox, report } => {
                session.with_outbox(|outbox| outbox.on_report(mailbox, report, now()))
            }
            ControlFrame::BroadcastsReceived { total } => {
                session.with_outbox(|outbox| outbox.on_broadcasts_received(total))
            }
            ControlFrame::PauseStream { stream, on } => self.paused.set(stream, on)?,
            ControlFrame::MailboxClosed { mailbox } => session.with_outbox(|outbox| outbox.on_mailbox_closed(mailbox)),
            ControlFrame::Undecodable { reason, messages } => {
                session.messages().on_undecodable_report(reason, messages)?
            }
            ControlFrame::BroadcastAck { id, closed } => session.messages().on_broadcast_ack(id, closed)?,
            ControlFrame::Ping { seq } => {
                // Limits the pongs that a peer leaves unread.
                if lock(&self.control).len() > MAX_CONTROL {
                    return Err(CloseCode::LIMIT_REACHED);
                }
                if seq < USER_PINGS {
                    // A peer with pending operations sends pings, and needs the connection to stay open.
                    self.mark_used();
                }
                self.push_control(ControlFrame::Pong { seq });
                // A NAT may have assigned another port to the peer, which needs it for hole punching.
                let address = self.connection.address();
                if std::mem::replace(&mut *lock(&self.peer_address), address) != address && !is_virtual(address.ip()) {
                    self.push_control(ControlFrame::ObservedAddress { address });
                }
            }
            ControlFrame::Pong { seq } if seq >= USER_PINGS => {
                if let Some(done) = lock(&self.pings).waiting.remove(&seq) {
                    let _ = done.send(PingAnswer::Pong);
                }
            }
            ControlFrame::Pong { seq } => {
                let mut clock = lock(&self.clock);
                clock.calls_open(self.session.outstanding(), now());
                clock.pong(seq, now());
                drop(clock);
                self.timers_changed.notify_one();
            }
            ControlFrame::GoAway { code, streams } => {
                let outputs = lock(&self.clock).on_goaway(code, streams, now());
                self.apply(outputs);
            }
            ControlFrame::MessagesDiscarded { mailbox } => {
                if let Some(shared) = self.shared.upgrade() {
                    shared.on_discard_reported(session, Recipient::Mailbox(mailbox));
                }
            }
            ControlFrame::CastsDiscarded { method } => {
                if let Some(shared) = self.shared.upgrade() {
                    shared.on_discard_reported(session, Recipient::Method(&method));
                }
            }
            ControlFrame::CastsPileUp => {
                if let Some(shared) = self.shared.upgrade() {
                    lock(&shared.node_balancer).on_casts_piled_up(&session.peer, now());
                }
            }
            #[cfg(feature = "guests")]
            ControlFrame::GateImpaired { impairment } => {
                if let Some(uplink) = self.shared.upgrade().as_ref().and_then(|shared| shared.uplink()) {
                    session.gate_impairment.store(impairment.try_into().unwrap_or(u8::MAX), Ordering::Relaxed);
                    uplink.impairment_changed.notify_one();
                }
            }
            #[cfg(not(feature = "guests"))]
            ControlFrame::GateImpaired { .. } => {}
            ControlFrame::CallsDrained => self.is_drained.store(true, Ordering::Release),
            // If the node task is busy, the peer asks another relay, or repeats hole punching.
            frame @ (ControlFrame::RelayRequest { .. }
            | ControlFrame::RelayResponse { .. }
            | ControlFrame::ObservedAddress { .. }
            | ControlFrame::AddressChanged { .. }
            | ControlFrame::Candidates { .. }
            | ControlFrame::DialBack
            | ControlFrame::DialBackResponse { .. }
            | ControlFrame::Sync) => self.node_inbox.try_enqueue_control(frame),
            ControlFrame::GoAwayAck => {
                let outputs = lock(&self.clock).on_goaway_ack();
                self.apply(outputs);
            }
        }
        Ok(())
    }

    /// Receives a directory frame, and passes all frames that are next in order to the node task. Waits for space in its
    /// queue.
    ///
    /// # Cancel safety
    /// Frames that were not passed on wait for the next call.
    pub(super) async fn receive_directory_frame(&self, number: u64, frame: Frame) -> Result<(), CloseCode> {
        let session = &self.session;
        lock(&session.directory).arrived(number, frame)?;
        let _turn = session.directory_turn.lock().await;
        loop {
            let next = lock(&session.directory).peek();
            let Some(next) = next else { return Ok(()) };
            let kind = next.kind;
            let bytes = next.body.len();
            match DirectoryFrame::decode(next)? {
                Some(directory) => {
                    let Some(slot) = self.node_inbox.reserve_for_directory(bytes).await else { return Ok(()) };
                    slot.send(directory);
                }
                None => self.skipped(kind),
            }
            lock(&session.directory).advance();
        }
    }

    /// Records that a stream of the peer was read to its end.
    pub(super) fn stream_read(&self) {
        let outputs = lock(&self.clock).stream_read();
        self.apply(outputs);
    }
}
