//! Calls to mailboxes: messages that expect a reply.
//!
//! A method call goes to a node, and a mailbox call to a mailbox, on any node. The receiver can forward the [`ReplyTo`]
//! in another message, so that another task or node replies.

use std::any::TypeId;
use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::coop::consume_budget;

use super::letter::TypedLetter;
use super::mailbox_attempts::{MailboxAttempts, Recipient, cast};
use super::outcome::{CallTally, Response};
use super::send::StartedCall;
use super::span::trace_failure;
use crate::api::groups::Groups;
use crate::api::message::coder::Coder;
use crate::api::message::mailbox::Address;
use crate::api::message::reply::ReplyTo;
use crate::api::message::types::Message;
use crate::api::registry::Registry;
use crate::config::LONGEST;
use crate::error::{CallError, SendError};
use crate::names::{Group, Name};
use crate::proto::balance::MethodKey;
use crate::proto::rendezvous::Key;
use crate::shared::Shared;

impl<M: Message> Address<M> {
    /// Sends a message that contains a [`ReplyTo`], and waits for the reply. Await the returned [`MailboxCall`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Message, Node, ReplyTo};
    /// use serde::{Deserialize, Serialize};
    ///
    /// #[derive(Serialize, Deserialize, Message)]
    /// struct Stock { item: u64, reply_to: ReplyTo<u32> }
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// let mut requests = node.mailbox::<Stock>();
    /// let stock = requests.address();
    /// tokio::spawn(async move {
    ///     while let Some(Stock { item, reply_to }) = requests.recv().await {
    ///         let _ = reply_to.reply(if item == 7 { 40 } else { 0 }).await;
    ///     }
    /// });
    /// let left = stock.call(|reply_to| Stock { item: 7, reply_to }).await?;
    /// assert_eq!(left, 40);
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "gen_server")]
    pub fn call<R: Message>(&self, message: impl FnOnce(ReplyTo<R>) -> M + Send + 'static) -> MailboxCall<M, R> {
        let timeout = self.sender().map_or(LONGEST, |shared| shared.config.call_timeout);
        MailboxCall::new(MailboxTarget::Address(self.share()), timeout, Coder::of(), message)
    }
}

/// A call to a mailbox, created by [`Address::call`], [`Registry::call`] and [`Groups::call`]. It is made when it is
/// awaited.
///
/// The call ends with a reply, at its deadline, or when the mailbox or the session with its node ends. The message is
/// ordered with the other messages from this node to the mailbox. The reply has no order with messages.
///
/// Unlike the handler of a service, the receiver is not cancelled when the caller stops waiting, and its own calls do
/// not inherit the deadline. An actor therefore runs a call that was cancelled while it was queued. It can
/// [skip](crate::Actor::SKIPS_LATE_CALLS) a call whose deadline has passed. To repeat a call that had no effect, use
/// [`Retry::run`](crate::Retry::run).
///
/// # Errors
/// [`CallError`] if the call fails or its deadline passes.
///
/// # Cancel safety
/// If the future is dropped before the message is sent, the message is not sent. Otherwise the mailbox may still
/// receive it, and the reply is dropped.
#[must_use = "a call is made when it is awaited"]
pub struct MailboxCall<M: Message, R> {
    to: MailboxTarget<M>,
    message: Box<dyn FnOnce(ReplyTo<R>) -> M + Send>,
    /// Type of the function `message`. A generated client has one for each method.
    method: TypeId,
    coder: Coder<R>,
    timeout: Duration,
    is_idempotent: bool,
    key: Option<Key>,
}

/// Mailbox that a call goes to.
#[expect(unnameable_types, reason = "the trait that uses it is sealed")]
pub enum MailboxTarget<M: Message> {
    Address(Address<M>),
    /// The owner of a name.
    Name(Registry, Name<M>),
    /// A member of a group.
    Group(Groups, Group<M>),
}

impl<M: Message> MailboxTarget<M> {
    fn shared(&self) -> Result<&Arc<Shared>, SendError> {
        match self {
            Self::Address(address) => address.sender().ok_or(SendError::Unbound),
            Self::Name(registry, _) => Ok(registry.shared()),
            Self::Group(groups, _) => Ok(groups.shared()),
        }
    }

    /// Returns the recipient, with its address unless it is a group.
    fn resolve(&self, method: TypeId, key: Option<Key>) -> Result<(Recipient<'_>, Option<Address<M>>), SendError> {
        let address = match self {
            Self::Address(address) => address.share(),
            Self::Name(registry, name) => registry.find_for_send(name.name())?,
            Self::Group(groups, group) => {
                return Ok((
                    Recipient::Group { groups, group: group.name(), method: MethodKey::of(&method), key },
                    None,
                ));
            }
        };
        Ok((Recipient::Mailbox(address.id().clone()), Some(address)))
    }

    /// Returns a copy that remembers the same session: see [`Address::share`].
    pub(super) fn share(&self) -> Self {
        match self {
            Self::Address(address) => Self::Address(address.share()),
            other => other.clone(),
        }
    }
}

impl<M: Message> Clone for MailboxTarget<M> {
    fn clone(&self) -> Self {
        match self {
            Self::Address(address) => Self::Address(address.clone()),
            Self::Name(registry, name) => Self::Name(registry.clone(), name.clone()),
            Self::Group(groups, group) => Self::Group(groups.clone(), group.clone()),
        }
    }
}

impl<M: Message> fmt::Debug for MailboxTarget<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(_, name) => name.fmt(f),
            Self::Group(_, group) => group.fmt(f),
        }
    }
}

impl<M: Message, R> MailboxCall<M, R> {
    pub(crate) fn new<F>(to: MailboxTarget<M>, timeout: Duration, coder: Coder<R>, message: F) -> Self
    where
        F: FnOnce(ReplyTo<R>) -> M + Send + 'static,
    {
        Self {
            to,
            message: Box::new(message),
            method: TypeId::of::<F>(),
            coder,
            timeout,
            is_idempotent: false,
            key: None,
        }
    }

    /// Selects the member of a group by a key: see [`Call::key`](crate::rpc::Call::key).
    pub fn key(mut self, key: impl fmt::Display) -> Self {
        self.key = Some(Key::new(&key.to_string()));
        self
    }

    /// Declares that several members of a group may receive the message: see
    /// [`Call::idempotent`](crate::rpc::Call::idempotent). The first reply counts. The message is encoded even for
    /// members on this node. A call to an address or a name is not repeated.
    pub fn idempotent(mut self) -> Self {
        self.is_idempotent = true;
        self
    }

    /// Sets the timeout, including the time to connect and to wait for room in the mailbox. The default is
    /// [`Config::call_timeout`](crate::Config::call_timeout), which is 5 seconds by default. The maximum is one year.
    ///
    /// Within a handler, the remaining time of the handler is also a limit.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(LONGEST);
        self
    }
}

impl<M: Message, R: Send + 'static> MailboxCall<M, R> {
    /// Sends the message without waiting for a reply, within the [`timeout`](Self::timeout). Returns when the message
    /// is accepted. The receiver need not reply: replies are discarded without being sent.
    ///
    /// # Errors
    /// [`SendError`] if the message was not sent.
    ///
    /// # Cancel safety
    /// If the future is dropped, the message was either not sent or already accepted.
    pub async fn cast(self) -> Result<(), SendError> {
        let Self { to, message, method, timeout, key, .. } = self;
        let sending = async {
            let shared = to.shared()?;
            let (recipient, address) = to.resolve(method, key)?;
            let group = if let MailboxTarget::Group(groups, group) = &to {
                Some(groups.destination(group.name()))
            } else {
                None
            };
            let mut letter = TypedLetter::new(message(ReplyTo::discard(shared)), address).cast_to(group);
            cast(shared, &recipient, &mut letter, timeout).await
        };
        let sent = sending.await;
        // The task yields last, because the first poll fixes the order of the message. A loss is reported only once, so its
        // error must not be dropped with the future.
        if sent.as_ref().is_err_and(|error| !error.reports_loss()) {
            consume_budget().await;
        }
        sent
    }

    async fn run(self) -> Result<R, CallError> {
        let Self { to, message, method, coder, timeout, is_idempotent, key } = self;
        let started = StartedCall { is_idempotent, ..StartedCall::new(timeout, None) };
        let shared = to.shared()?;
        let (recipient, address) = match to.resolve(method, key) {
            Ok(resolved) => resolved,
            Err(error) => {
                return CallTally::start(&**shared)
                    .end(Err(error.into()))
                    .inspect_err(|error| trace_failure(M::TAG, error));
            }
        };
        let (call, message) = MailboxAttempts::prepare(shared, message);
        let mut response = Response::new(coder);
        call.run(M::TAG, &recipient, &mut TypedLetter::new(message, address), &started, &response).await?;
        Ok(response.of_success())
    }
}

/// Creates the message for one member of a gather, and returns its call.
pub(crate) fn call_member<M: Message, R: Message>(
    shared: &Arc<Shared>,
    member: Address<M>,
    message: &mut dyn FnMut(ReplyTo<R>) -> M,
    started: StartedCall,
) -> impl Future<Output = Result<R, CallError>> + use<M, R> {
    let (call, message) = MailboxAttempts::prepare(shared, message);
    async move {
        let recipient = Recipient::Mailbox(member.id().clone());
        let mut response = Response::new(Coder::of());
        call.run(M::TAG, &recipient, &mut TypedLetter::new(message, Some(member)), &started, &response).await?;
        Ok(response.of_success())
    }
}

impl<M: Message, R> fmt::Debug for MailboxCall<M, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { to, timeout, .. } = self;
        f.debug_struct("MailboxCall").field("to", to).field("timeout", timeout).finish_non_exhaustive()
    }
}

impl<M: Message, R: Send + 'static> IntoFuture for MailboxCall<M, R> {
    type Output = Result<R, CallError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async {
            let result = self.run().await;
            if result.as_ref().is_err_and(|error| !matches!(error, CallError::NotSent(it) if it.reports_loss())) {
                consume_budget().await;
            }
            result
        })
    }
}
