//! Replies to calls of mailboxes.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::api::message::coder::Coder;
use crate::api::message::reply_guard::ReplyGuard;
use crate::api::message::types::Message;
use crate::error::{CodecError, ConnectError, SendError};
use crate::id::NodeId;
use crate::session::Session;
use crate::session::calls::EncodedValue;
use crate::session::schemas::Usage;
use crate::shared::pending_replies::ReplyTicket;
use crate::shared::{Shared, sending_node};
use crate::wire::{Cause, Explanation, ReplyFailure};

/// Reply address of a call to a mailbox. It is part of the message, and created by
/// [`Address::call`](crate::Address::call).
///
/// A `ReplyTo` can be serialized, and can be used on any node that receives it. Only the first reply counts. Further
/// replies, and replies after the end of the call, are dropped and counted by the calling node
/// ([`CallStats::late_responses`](crate::stats::CallStats::late_responses)).
///
/// A `ReplyTo` that a node receives in a message is bound to this node. One from another source must be bound with
/// [`ReplyTo::bind`] before it can be used.
///
/// # Dropping without a reply
/// When the last clone is dropped without a reply, the call fails at once with
/// [`NoReply`](crate::error::CallError::NoReply), or with [`Panicked`](crate::error::CallError::Panicked) if a panic
/// dropped it. Clones may move to other tasks and to other mailboxes of the same node.
///
/// A serialized copy may reply at any time. A drop is therefore not reported once the `ReplyTo` was serialized again,
/// sent on to a third node or bound to another node, or if the caller has cloned it. Such a call ends with its reply, its
/// timeout or its mailbox. Use [`clone`](Clone::clone) for copies: a reference that the caller keeps to the `ReplyTo` in
/// its message, for example through an `Arc`, is not noticed.
pub struct ReplyTo<R> {
    raw: RawReplyTo,
    reply: PhantomData<fn(R)>,
}

#[derive(Clone)]
struct RawReplyTo {
    node: NodeId,
    ticket: ReplyTicket,
    shared: Option<Arc<Shared>>,
    /// `None` if a drop is not reported.
    guard: Option<Arc<ReplyGuard>>,
}

impl<R> ReplyTo<R> {
    pub(crate) fn new(
        node: NodeId,
        ticket: ReplyTicket,
        shared: Option<Arc<Shared>>,
        guard: Option<Arc<ReplyGuard>>,
    ) -> Self {
        Self { raw: RawReplyTo { node, ticket, shared, guard }, reply: PhantomData }
    }

    /// Creates a `ReplyTo` that discards the reply, for messages whose sender does not wait for one.
    pub(crate) fn discard(shared: &Arc<Shared>) -> Self {
        Self::new(shared.id(), ReplyTicket::NONE, Some(shared.clone()), None)
    }

    /// Creates a `ReplyTo` whose replies succeed, but are not sent. `node` is the sender of its message.
    ///
    /// A [broadcast](crate::groups::Groups::send_all) to actors needs it, because each generated message has a `ReplyTo`.
    ///
    /// Use it to broadcast a method of a generated actor:
    ///
    /// ```rust
    /// use distribute::{Group, Node, ReplyTo};
    ///
    /// struct Board(u64);
    ///
    /// #[distribute::actor]
    /// impl Board {
    ///     pub fn show(&mut self, cents: u64) {
    ///         self.0 = cents;
    ///     }
    /// }
    ///
    /// async fn show_all(node: &Node, boards: Group<BoardMessage>, cents: u64) -> Result<(), distribute::Error> {
    ///     node.groups().send_all(boards, &BoardMessage::Show { cents, reply_to: ReplyTo::none(node) }).await?;
    ///     Ok(())
    /// }
    /// ```
    pub fn none(node: &crate::Node) -> Self {
        Self::discard(node.shared())
    }

    /// Returns the node of the caller.
    pub fn node(&self) -> &NodeId {
        &self.raw.node
    }

    /// Returns a copy that is bound to a node, through which it replies.
    #[must_use]
    pub fn bind(&self, node: &crate::Node) -> Self {
        if self.raw.shared.as_ref().is_some_and(|shared| Arc::ptr_eq(shared, node.shared())) {
            return self.clone();
        }
        self.raw.escape();
        Self::new(self.raw.node.clone(), self.raw.ticket, Some(node.shared().clone()), None)
    }
}

impl<R: Message> ReplyTo<R> {
    /// Sends the reply. Waits for a session with the node of the caller, and for buffer space.
    ///
    /// Returns when the reply is accepted. It is delivered unless the session ends before. Without a session, the node
    /// is dialled, for at most the connect timeout.
    ///
    /// # Errors
    /// [`SendError`] if the reply was not sent. There is no error if the call has already ended, because this is only
    /// known at the calling node.
    ///
    /// # Cancel safety
    /// If the future is dropped, the reply was either not sent or already accepted.
    pub async fn reply(self, value: R) -> Result<(), SendError> {
        self.reply_with(Coder::of(), value).await
    }

    /// Sends the reply without waiting.
    ///
    /// Without a session, this function starts to connect and returns [`SendError::NotConnected`].
    ///
    /// # Errors
    /// [`SendError`] if the reply was not sent. It can be sent again.
    pub fn try_reply(&self, value: R) -> Result<(), SendError> {
        let reply = self.raw.is_awaited().then(|| Coder::of().encode(value));
        self.raw.record(self.raw.try_send(reply))
    }
}

impl<R> ReplyTo<R> {
    /// Like [`reply`](Self::reply), for the result of a generated actor.
    #[doc(hidden)]
    pub async fn reply_with(self, coder: Coder<R>, value: R) -> Result<(), SendError> {
        tokio::task::consume_budget().await;
        let reply = self.raw.is_awaited().then(|| coder.encode(value));
        self.raw.reply(reply).await
    }
}

/// An encoded reply, or `None` if no caller waits for it.
type Reply = Option<Result<EncodedValue, CodecError>>;

impl RawReplyTo {
    fn is_awaited(&self) -> bool {
        self.ticket.serial != ReplyTicket::NONE.serial
    }

    /// Boxed, so that it is compiled once. The future is `Sync`, because the public one contains it.
    fn reply(&self, reply: Reply) -> Pin<Box<dyn Future<Output = Result<(), SendError>> + Send + Sync + '_>> {
        Box::pin(async { self.record(self.send(reply).await) })
    }

    fn escape(&self) {
        self.guard.as_ref().inspect(|guard| guard.escape());
    }

    /// Records the result of a reply in the guard.
    fn record(&self, sent: Result<(), SendError>) -> Result<(), SendError> {
        let explanation = match (&sent, &self.shared) {
            (Err(SendError::Codec(error)), Some(shared)) => {
                shared.event_log.unencodable_response(&self.node, &error.without_values());
                Some(Explanation::new(Cause::Unencodable, &error.to_string()))
            }
            _ => None,
        };
        match (&self.guard, &sent) {
            (Some(guard), Ok(())) => guard.replied(),
            (Some(guard), Err(SendError::TooLarge { .. })) => guard.set_failure(ReplyFailure::TooLarge, None),
            (Some(guard), Err(SendError::Codec(_))) => guard.set_failure(ReplyFailure::Panicked, explanation),
            _ => {}
        }
        sent
    }

    async fn send(&self, reply: Reply) -> Result<(), SendError> {
        let Some((shared, content)) = self.prepare(reply)? else { return Ok(()) };
        loop {
            let session = match shared.open_session(self.node.name()) {
                Some(session) => session,
                None => Box::pin(shared.connect(self.node.name(), false))
                    .await
                    .map_err(|error| self.not_connected(error))?,
            };
            self.check(&session, &content)?;
            // A session that has ended rejects the reply, and the loop waits for the next one.
            if let Some(room) = session.calls().buffers().reserve(content.body.len()).await
                && session.calls().reply(room, self.ticket.serial, self.ticket.secret, &content).is_ok()
            {
                return Ok(());
            }
        }
    }

    fn try_send(&self, reply: Reply) -> Result<(), SendError> {
        let Some((shared, content)) = self.prepare(reply)? else { return Ok(()) };
        let Some(session) = shared.open_session(self.node.name()) else {
            if shared.is_closing() {
                return Err(SendError::Shutdown);
            }
            shared.request_connection(self.node.name());
            return Err(SendError::NotConnected { node: self.node.name().clone(), source: None });
        };
        self.check(&session, &content)?;
        let room = session.calls().buffers().try_reserve(content.body.len()).ok_or(SendError::Full)?;
        let sent = session.calls().reply(room, self.ticket.serial, self.ticket.secret, &content);
        sent.map_err(|_| SendError::NotConnected { node: self.node.name().clone(), source: None })
    }

    /// Checks the reply. Returns `None` if nothing is to be sent: no caller waits, or the caller is on this node and
    /// has received the reply.
    fn prepare(&self, reply: Reply) -> Result<Option<(&Arc<Shared>, EncodedValue)>, SendError> {
        let shared = self.shared.as_ref().ok_or(SendError::Unbound)?;
        let Some(content) = reply.transpose()? else { return Ok(None) };
        SendError::check_size(content.body.len(), shared.config.max_message_size)?;
        if shared.is_own(&self.node) {
            let call_schema = content.kind.call_schema(Usage::Response);
            match shared.pending_replies.replied(&self.node, self.ticket, Arc::new(call_schema), content.body) {
                Some(reply) => reply.wake_caller(),
                None => shared.counters.late(),
            }
            return Ok(None);
        }
        if shared.config.role.is_restricted() {
            return Err(SendError::OnlyCalls);
        }
        if shared.id().name() == self.node.name() {
            return Err(SendError::other_generation(&self.node, &shared.id()));
        }
        Ok(Some((shared, content)))
    }

    fn check(&self, session: &Session, content: &EncodedValue) -> Result<(), SendError> {
        if session.peer != self.node {
            return Err(SendError::other_generation(&self.node, &session.peer));
        }
        SendError::check_size(content.body.len(), session.max_message)
    }

    fn not_connected(&self, error: ConnectError) -> SendError {
        SendError::not_connected(self.node.name(), error)
    }
}

impl<R: Message> Message for ReplyTo<R> {
    const TAG: &'static str = "reply-to";
    const VERSION: u32 = 1;

    fn tag() -> Cow<'static, str> {
        Cow::Owned(format!("reply-to<{}>", R::tag()))
    }
}

impl<R> Clone for ReplyTo<R> {
    fn clone(&self) -> Self {
        Self { raw: self.raw.clone(), reply: PhantomData }
    }
}

impl<R> fmt::Debug for ReplyTo<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The secret is omitted, because it authorizes the reply.
        write!(f, "ReplyTo({}/{})", self.raw.node, self.raw.ticket.serial)
    }
}

impl<R> Serialize for ReplyTo<R> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.raw.escape();
        (&self.raw.node, self.raw.ticket.serial, self.raw.ticket.secret).serialize(serializer)
    }
}

impl<'de, R> Deserialize<'de> for ReplyTo<R> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (node, serial, secret) = Deserialize::deserialize(deserializer)?;
        // Larger serials cannot be encoded in frames, so they are invalid.
        if serial >= 1 << 62 {
            return Err(serde::de::Error::custom("invalid serial of a call"));
        }
        let shared = sending_node().map_err(serde::de::Error::custom)?;
        let guard = shared.as_ref().and_then(|_| ReplyGuard::for_decoded(&node, serial));
        Ok(Self::new(node, ReplyTicket { serial, secret }, shared, guard))
    }
}
