//! Sends to a mailbox of another node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::address::{RawAddress, until};
use super::sessions::{Offer, RemoteCall, SentIn, UsedSessions};
use super::unsent::AnyUnsent;
use crate::codec::Encoded;
use crate::error::{ConnectError, SendError};
use crate::session::Session;
use crate::session::blocked::{SendOutcome, SendRejection};
use crate::session::destinations::Recipient;
use crate::session::outbox::Body;
use crate::shared::Shared;
use crate::shared::dials::{DialledMessage, Offered};
use crate::trace::TraceContext;
use crate::util::sync::lock;

impl RawAddress {
    /// Handles the common case of a send: a small message, in the session of the last one, that need not wait.
    /// Otherwise returns the encoded message.
    #[inline]
    pub(super) fn try_send_small(
        &self,
        sent_in: &UsedSessions,
        unsent: &dyn AnyUnsent,
    ) -> Result<Option<Encoded>, SendError> {
        unsent.with_body(|body, format| {
            let trace = TraceContext::current();
            let is_sent = sent_in.try_send(|sent_in| {
                let Ok(schema) = sent_in.schema_of(self.kind, format) else { return false };
                sent_in.session.messages().try_send_small(self.id.serial(), schema, trace.as_ref(), body.bytes())
            });
            Ok((!is_sent).then(|| Encoded { format, bytes: body.into_owned() }))
        })
    }

    pub(super) fn try_send_remotely(&self, shared: &Shared, unsent: &dyn AnyUnsent) -> Result<(), SendError> {
        self.check_losses(shared)?;
        let outcome = unsent.with_body(|body, format| {
            SendError::check_size(body.len(), shared.config.max_message_size)?;
            self.offer(shared, Offer { body, format, wait: false, needs_connection: false, call: None })
        })?;
        if outcome.is_none() {
            shared.request_connection(self.node().name());
            return Err(SendError::NotConnected { node: self.node().name().clone(), source: None });
        }
        Ok(())
    }

    /// Returns `None` if the message was not sent in time. The message of a call stays in `unsent`, because the mailbox may
    /// reject it.
    pub(crate) async fn send_remotely(
        &self,
        shared: &Shared,
        unsent: &mut dyn AnyUnsent,
        deadline: Option<Instant>,
        call: Option<&RemoteCall>,
    ) -> Result<Option<()>, SendError> {
        if call.is_none() {
            self.check_losses(shared)?;
        }
        if deadline.is_some() && self.is_outdated(shared) {
            // The error of the dial says more than the end of a session, and an idle session may have a successor.
            let reached = Box::pin(until(shared, deadline, shared.reach(self.node().clone(), false))).await;
            let Some(()) = reached.transpose()? else { return Ok(None) };
        }
        let (taken, body) = unsent.with_body(|body, format| {
            SendError::check_size(body.len(), shared.config.max_message_size)?;
            let taken =
                self.offer(shared, Offer { body, format, wait: true, needs_connection: deadline.is_some(), call })?;
            let is_needed = call.is_some() || !matches!(taken, Some(SendOutcome::Accepted));
            Ok((taken, Encoded { format, bytes: if is_needed { body.into_owned() } else { Bytes::new() } }))
        })?;
        // The value is not needed again.
        if matches!(taken, Some(SendOutcome::Accepted)) {
            unsent.set_encoded(body);
            return Ok(Some(()));
        }
        unsent.set_encoded(body.clone());
        // Boxed to keep the future of other sends small.
        let sent = Box::pin(self.send_later(shared, taken, body, deadline, call)).await;
        if let (Ok(Some(())), None) = (&sent, call) {
            unsent.set_encoded(Encoded::default());
        }
        sent
    }

    /// Waits until a message is accepted, or until there is a session that accepts it.
    async fn send_later(
        &self,
        shared: &Shared,
        mut taken: Option<SendOutcome>,
        body: Encoded,
        deadline: Option<Instant>,
        call: Option<&RemoteCall>,
    ) -> Result<Option<()>, SendError> {
        loop {
            match taken {
                Some(SendOutcome::Accepted) => return Ok(Some(())),
                Some(SendOutcome::Blocked(mut waiting)) => {
                    let has_sent = self.has_sent_in(waiting.session());
                    if deadline.is_some()
                        && !waiting.session().is_connected()
                        && let Some(Err(error)) =
                            until(shared, deadline, shared.connect(self.node().name(), false)).await
                    {
                        if waiting.cancel_send() || waiting.accepted().await.is_err() {
                            return Err(self.not_connected(error));
                        }
                        self.accepted(waiting.session(), call);
                        return Ok(Some(()));
                    }
                    let outcome = match until(shared, deadline, waiting.accepted()).await {
                        Some(outcome) => outcome,
                        None if waiting.cancel_send() => return Ok(None),
                        None => waiting.accepted().await,
                    };
                    match outcome {
                        Ok(()) => {
                            self.accepted(waiting.session(), call);
                            return Ok(Some(()));
                        }
                        Err(refused) => self.refused(waiting.session(), refused, has_sent)?,
                    }
                }
                None => {}
            }
            if call.is_none() {
                self.check_losses(shared)?;
            }
            let needs_connection = deadline.is_some();
            let offer =
                Offer { body: Body::Shared(&body.bytes), format: body.format, wait: true, needs_connection, call };
            let (done, mut offered) = oneshot::channel();
            let ticket = match shared.queue_for_dial(self.node(), self.dialled(offer, done)) {
                Ok(ticket) => ticket,
                Err(session) => {
                    taken = self.offer_first(session, offer)?;
                    continue;
                }
            };
            let connected = until(shared, deadline, shared.connect(self.node().name(), false)).await;
            drop(ticket);
            taken = match (offered.try_recv(), connected) {
                (Ok((session, result)), _) => {
                    if let Some(call) = call {
                        call.offer_to(&session);
                    }
                    self.remember(session, call, |_| Ok(result))?
                }
                // The session has not taken the message, and this offer finds the reason.
                (Err(_), Some(Ok(session))) => self.offer_first(session, offer)?,
                (Err(_), Some(Err(error))) => return Err(self.not_connected(error)),
                (Err(_), None) => return Ok(None),
            };
        }
    }

    fn dialled(&self, offer: Offer<'_>, done: oneshot::Sender<Offered>) -> DialledMessage {
        DialledMessage {
            mailbox: self.id.serial(),
            found_by: self.found_by().filter(|_| offer.call.is_none()),
            schema: &(self.kind)().in_format(offer.format).schema,
            trace: TraceContext::current(),
            body: offer.body.into_owned(),
            call: offer.call.map(|remote| remote.call),
            needs_connection: offer.needs_connection,
            done,
        }
    }

    /// Returns whether an offer would fail because of an ended session, or one with another generation.
    fn is_outdated(&self, shared: &Shared) -> bool {
        match &*lock(&self.sent_in().last) {
            Some(last) => last.has_sent && last.session.is_closing(),
            None => shared.session(self.node().name()).is_some_and(|session| session.peer != *self.node()),
        }
    }

    /// Offers a message to the session of the last send, or else to the current one. Returns `None` if there is no
    /// session yet.
    fn offer(&self, shared: &Shared, offer: Offer<'_>) -> Result<Option<SendOutcome>, SendError> {
        let mut cached = lock(&self.sent_in().last);
        if let Some(sent_in) = &mut *cached {
            let refused = match sent_in.offer(self.id.serial(), self.kind, offer)? {
                Ok(taken) => {
                    if offer.call.is_none() && matches!(taken, SendOutcome::Accepted) {
                        self.on_sent(sent_in);
                    }
                    return Ok(Some(taken));
                }
                Err(refused) => refused,
            };
            let session = sent_in.session.clone();
            drop(cached);
            self.refused(&session, refused, false)?;
        } else {
            drop(cached);
        }
        if shared.id().name() == self.node().name() {
            return Err(SendError::other_generation(self.node(), &shared.id()));
        }
        if shared.config.role.is_restricted() {
            return Err(SendError::OnlyCalls);
        }
        match shared.open_session(self.node().name()) {
            Some(session) => self.offer_first(session, offer),
            None if shared.is_closing() => Err(SendError::Shutdown),
            None => Ok(None),
        }
    }

    /// Offers a message to a session in which this address has not sent yet, if its peer has the generation of the
    /// mailbox's node. Returns `None` if the session is closing.
    fn offer_first(&self, session: Arc<Session>, offer: Offer<'_>) -> Result<Option<SendOutcome>, SendError> {
        if session.peer != *self.node() {
            return Err(SendError::other_generation(self.node(), &session.peer));
        }
        let found_by = self.found_by().filter(|_| offer.call.is_none());
        session.messages().add_route(Recipient::Mailbox(self.id.serial()), found_by);
        self.remember(session, offer.call, |sent_in| sent_in.offer(self.id.serial(), self.kind, offer))
    }

    /// Makes a session the current one of this address, if it takes the offer. Returns `None` if it is closing.
    fn remember(
        &self,
        session: Arc<Session>,
        call: Option<&RemoteCall>,
        offer: impl FnOnce(&SentIn) -> Result<Result<SendOutcome, SendRejection>, SendError>,
    ) -> Result<Option<SendOutcome>, SendError> {
        let schema = session.messages().declare(&(self.kind)().schema).ok_or(SendError::TooManyTypes)?;
        // Locked until the session is stored, before another task can send with this address.
        let mut cached = lock(&self.sent_in().last);
        let sent_in = SentIn { schema, session, has_sent: false, is_counted: false };
        match offer(&sent_in)? {
            Ok(taken) => {
                self.store(&mut cached, sent_in, call.is_none() && matches!(taken, SendOutcome::Accepted));
                Ok(Some(taken))
            }
            Err(refused) => {
                drop(cached);
                self.refused(&sent_in.session, refused, false).map(|()| None)
            }
        }
    }

    fn has_sent_in(&self, session: &Arc<Session>) -> bool {
        let cached = lock(&self.sent_in().last);
        cached.as_ref().is_some_and(|sent_in| sent_in.has_sent && Arc::ptr_eq(&sent_in.session, session))
    }

    /// Records that a waiting message was accepted.
    fn accepted(&self, session: &Arc<Session>, call: Option<&RemoteCall>) {
        // The schema was already declared when the message was offered.
        let schema = session.messages().declare(&(self.kind)().schema).unwrap_or_default();
        let sent_in = SentIn { session: session.clone(), schema, has_sent: false, is_counted: false };
        self.store(&mut lock(&self.sent_in().last), sent_in, call.is_none());
    }

    fn store(&self, cached: &mut Option<SentIn>, mut new: SentIn, has_sent: bool) {
        let sent_in = match cached {
            Some(before) if Arc::ptr_eq(&before.session, &new.session) => before,
            // The earlier session has ended, and the next send must report that.
            Some(before) if before.has_sent && before.session.is_closing() => &mut new,
            _ => cached.insert(new),
        };
        if has_sent {
            self.on_sent(sent_in);
        }
    }

    #[inline]
    fn on_sent(&self, sent_in: &mut SentIn) {
        if !std::mem::replace(&mut sent_in.has_sent, true)
            && let Some(shared) = &self.shared
        {
            sent_in.is_counted = true;
            shared.on_sent(&sent_in.session, &self.destinations());
        }
    }

    /// Converts a rejection to an error. Returns `Ok` if the session has ended without accepting a message of this
    /// address, because the next session can take the message. `has_sent` tells whether the session had accepted one
    /// before this message started to wait.
    fn refused(&self, session: &Arc<Session>, refused: SendRejection, has_sent: bool) -> Result<(), SendError> {
        Err(match refused {
            SendRejection::Full => SendError::Full,
            SendRejection::MailboxClosed => SendError::MailboxClosed(self.id.clone()),
            SendRejection::TooManyMailboxes => SendError::TooManyMailboxes(self.node().name().clone()),
            SendRejection::SessionEnded => {
                self.sent_in().has_session_ended.store(true, Ordering::Relaxed);
                // Another sender may have reported the end of the session, and may have sent in the next one since.
                let ended = lock(&self.sent_in().last).take_if(|sent_in| Arc::ptr_eq(&sent_in.session, session));
                if !has_sent && !ended.as_ref().is_some_and(|sent_in| sent_in.has_sent) {
                    return Ok(());
                }
                self.sent_in().has_reported.store(true, Ordering::Relaxed);
                if let Some(shared) = self.shared.as_ref().filter(|_| ended.is_some_and(|it| it.is_counted)) {
                    shared.on_loss_reported(session, &self.destinations());
                }
                SendError::SessionEnded(self.node().clone())
            }
        })
    }

    fn not_connected(&self, error: ConnectError) -> SendError {
        SendError::not_connected(self.node().name(), error)
    }
}
