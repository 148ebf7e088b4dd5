//! Mailboxes and their addresses. The submodules have the code that does not depend on the type of the messages.
//!
//! [`Address`] must stay in this module, because its path can be a part of the tag of a generic message.

pub(crate) mod address;
mod local;
mod missed;
mod reader;
mod remote;
mod send;
pub(crate) mod sessions;
pub(crate) mod unsent;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::address::RawAddress;
use self::reader::Reader;
use self::send::Sending;
use self::unsent::Unsent;
use crate::api::message::types::{Message, decoders, type_info};
use crate::codec;
use crate::error::{SendError, TryRecvError, TrySendError};
use crate::id::{MailboxId, NodeId};
use crate::session::destinations::Destination;
use crate::session::mailbox_calls::ReceivedCall;
use crate::shared::mailboxes::senders::Place;
use crate::shared::mailboxes::{CloseCause, LocalDelivery, MailboxSink, Queue, QueuedEntry, UndecodableMessage};
use crate::shared::{Shared, sending_node};
use crate::trace::TraceContext;
use crate::wire::ReplyFailure;
use crate::wire::directory::monitor;

impl<M: Message> Message for Address<M> {
    const TAG: &'static str = "address";
    const VERSION: u32 = 1;

    fn tag() -> Cow<'static, str> {
        Cow::Owned(format!("address<{}>", M::tag()))
    }
}

/// Receiving end for messages of one type. Also a [`Stream`](futures_core::Stream).
///
/// Created by [`Node::mailbox`](crate::Node::mailbox). Dropping a mailbox closes it: unread messages are dropped, and
/// senders get an error.
///
/// Messages that cannot be decoded (another type, an unreadable version or malformed content) are skipped, counted by
/// [`Mailbox::undecodable`] and logged. If such a message is a call, the call fails. The mailbox and the connection
/// stay open.
///
/// By default, a mailbox takes 1,024 unread messages or 16 MiB from each node: see
/// [`Config::mailbox_capacity`](crate::Config::mailbox_capacity) and
/// [`mailbox_capacity_bytes`](crate::config::FlowControlConfig::mailbox_capacity_bytes). On a long or fast network
/// path, a node may send more than that, because its [window](crate::config::FlowControlConfig::max_window) grows while
/// the reader keeps up. A full mailbox does not delay the messages to other mailboxes. If unread messages use up the
/// [memory](crate::Config::memory_budget) of the node, only the mailboxes that are being read get more.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{Cookie, Node};
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let mut numbers = node.mailbox::<u64>();
/// let there = numbers.address();
/// there.send(42).await?;
/// assert_eq!(numbers.recv().await, Some(42));
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// Use `tokio::select!` to read several mailboxes or other sources. A receive is cancel safe, so no message is lost
/// when another branch completes first. Handle each message in the body of the branch, not in the future that is
/// selected:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use std::time::Duration;
/// use distribute::{Cookie, Node};
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let mut numbers = node.mailbox::<u64>();
/// let mut texts = node.mailbox::<String>();
/// numbers.address().send(2).await?;
/// numbers.address().send(4).await?;
/// texts.address().send("four".into()).await?;
///
/// let mut tick = tokio::time::interval(Duration::from_millis(10));
/// let (mut total, mut read) = (0, Vec::new());
/// while total < 6 || read.is_empty() {
///     tokio::select! {
///         Some(number) = numbers.recv() => total += number,
///         Some(text) = texts.recv() => read.push(text),
///         _ = tick.tick() => println!("still waiting"),
///         else => break, // both mailboxes have ended
///     }
/// }
/// assert_eq!((total, read), (6, vec!["four".to_owned()]));
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
#[doc(alias = "receive")]
#[doc(alias = "Subject")]
pub struct Mailbox<M: Message> {
    queue: Arc<Queue<M>>,
    /// Messages taken from the queue, to be read without locking it.
    taken: VecDeque<QueuedEntry<M>>,
    pub(super) reader: Box<Reader>,
}

impl<M: Message> Mailbox<M> {
    #[inline(never)]
    pub(crate) fn open(shared: &Arc<Shared>) -> Self {
        let queue = Arc::new(Queue::new(type_info::<M>, &shared.config));
        let reader = Reader::open(shared, queue.clone(), M::codec() == codec::RAW);
        Self { queue, taken: VecDeque::new(), reader }
    }

    /// Returns the id of the mailbox.
    pub fn id(&self) -> MailboxId {
        self.reader.id()
    }

    /// Returns whether the mailbox belongs to the node.
    pub(crate) fn is_of(&self, shared: &Arc<Shared>) -> bool {
        Arc::ptr_eq(&self.reader.shared, shared)
    }

    /// Returns the address of this mailbox, which is valid on all nodes.
    pub fn address(&self) -> Address<M> {
        Address::bound(self.id(), &self.reader.shared)
    }

    /// Waits for the next message. Returns `None` when all messages have been read and the node is shut down, or when
    /// the mailbox was closed because it lost its name in a [conflict](crate::registry::Registry#conflicts).
    ///
    /// # Cancel safety
    /// No message is lost if the future is dropped.
    pub async fn recv(&mut self) -> Option<M> {
        poll_fn(|context| self.poll_read(context, Self::message)).await
    }

    /// Waits for the next message, and returns it with its sender and trace context. Otherwise like
    /// [`recv`](Self::recv).
    ///
    /// # Cancel safety
    /// No message is lost if the future is dropped.
    pub async fn recv_from(&mut self) -> Option<Received<M>> {
        poll_fn(|context| self.poll_read(context, Self::received)).await
    }

    /// Returns the next message without waiting.
    ///
    /// # Errors
    /// - [`TryRecvError::Empty`] if no message has arrived.
    /// - [`TryRecvError::Closed`] if the node is shut down and all messages have been read.
    pub fn try_recv(&mut self) -> Result<M, TryRecvError> {
        loop {
            if let Some(message) = self.read(Self::message) {
                return Ok(message);
            }
            if !self.queue.try_take(&mut self.taken) {
                return Err(TryRecvError::Closed);
            }
            if self.taken.is_empty() {
                self.reader.on_empty(self.queue.core());
                return Err(TryRecvError::Empty);
            }
        }
    }

    /// Returns the number of messages that this mailbox has skipped because they could not be decoded.
    pub fn undecodable(&self) -> u64 {
        self.reader.undecodable
    }

    /// Returns the number of messages that this mailbox has missed since the last call: lost broadcasts, and messages that it
    /// could not [decode](Self::undecodable). Calls do not count, because their callers get an error.
    ///
    /// A gap counts when the next message of its sending node is read. After each receive, the result is thus the number
    /// of that node's broadcasts that are missing directly before the message. They were
    /// [skipped](crate::groups::SendAll#slow-members), lost with a session, or sent while their sender considered this node dead.
    ///
    /// After an outage above [`dead_retention`](crate::config::MembershipConfig::dead_retention), or one of more than 1,024 nodes,
    /// the size of a gap may be unknown. The result is then at least 1. A sender that has started during an outage
    /// causes such a gap before its first broadcast, even if it has sent none earlier. One that has ended during an outage causes
    /// it before the first broadcast of a new sender, or 10 s after the first one of a sender that has returned.
    ///
    /// Otherwise, broadcasts do not count until their sender has received the join of the mailbox.
    #[doc(alias = "lagged")]
    pub fn take_missed(&mut self) -> u64 {
        self.reader.missed.take()
    }

    /// Closes the mailbox like dropping it, but reports a failure to its monitors:
    /// [`DownReason::Failed`](crate::monitor::DownReason::Failed) with the reason, which is cut to
    /// [`MAX_FAILURE_REASON_LEN`](crate::limits::MAX_FAILURE_REASON_LEN) bytes.
    pub fn fail(mut self, reason: impl fmt::Display) {
        self.reader.ending = CloseCause::Failed(monitor::reason(&reason.to_string()));
    }

    pub(crate) fn set_ending(&mut self, ending: CloseCause) {
        self.reader.ending = ending;
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.reader.shared
    }

    pub(crate) fn queue(&self) -> &Arc<Queue<M>> {
        &self.queue
    }

    /// Returns the call of the message that was read last. Must be called after each message.
    pub(crate) fn take_call(&mut self) -> Option<Arc<ReceivedCall>> {
        self.reader.calls.last.take()
    }

    /// Lets the next send to a name or group fail, if messages that came by it have not been read.
    #[inline(never)]
    pub(crate) fn report_unread(&mut self) {
        let mut queued = VecDeque::new();
        self.queue.try_take(&mut queued);
        self.taken.append(&mut queued);
        self.reader.report_current_batch();
        let mut has_local = false;
        for entry in &self.taken {
            match entry {
                QueuedEntry::Remote(batch) => self.reader.report_unread(batch),
                QueuedEntry::Local(_, delivery) => has_local |= delivery.call.is_none(),
                QueuedEntry::Notification(_) => {}
            }
        }
        if has_local {
            self.reader.report_unread_locally();
        }
    }

    /// Drops the unread ones among the first `arrived` messages, and returns their number. Their calls fail.
    #[cold]
    pub(crate) fn discard(&mut self, arrived: u64) -> u64 {
        let core = self.queue.core();
        let before = self.queue.read();
        while self.queue.read() < arrived {
            if self.reader.next_body(core, self.taken.is_empty()).is_some() {
                continue;
            }
            if self.taken.is_empty() {
                self.queue.try_take(&mut self.taken);
            }
            let place = match self.taken.pop_front() {
                None => break,
                Some(QueuedEntry::Remote(batch)) => {
                    if let Some(call) = &batch.call {
                        call.fail(ReplyFailure::NotRead);
                    }
                    self.reader.start_batch(batch, core, self.taken.is_empty());
                    continue;
                }
                Some(QueuedEntry::Local(message, LocalDelivery { place, call, .. })) => {
                    if let Some(call) = call {
                        call.reject(ReplyFailure::NotRead, Box::new(message));
                    }
                    place
                }
                Some(QueuedEntry::Notification(_)) => Place::default(),
            };
            self.reader.start_local(place, None, core, self.taken.is_empty());
        }
        self.reader.drop_read_batch();
        self.queue.read() - before
    }

    #[inline(never)]
    pub(super) fn poll_read<T>(
        &mut self,
        context: &mut Context<'_>,
        open: impl Fn(&mut Self, Opened<M>) -> Option<T> + Copy,
    ) -> Poll<Option<T>> {
        loop {
            if let Some(message) = self.read(open) {
                return Poll::Ready(Some(message));
            }
            let Poll::Ready(is_open) = self.queue.poll_take(&mut self.taken, context) else {
                self.reader.on_empty(self.queue.core());
                return Poll::Pending;
            };
            if !is_open {
                return Poll::Ready(None);
            }
        }
    }

    /// Returns the next decodable message of those taken from the queue.
    #[inline]
    fn read<T>(&mut self, open: impl Fn(&mut Self, Opened<M>) -> Option<T>) -> Option<T> {
        loop {
            let core = self.queue.core();
            // The batch stays in its place, so if a decoder or hook panics, the other messages are kept.
            let opened = match self.reader.next_body(core, self.taken.is_empty()) {
                Some(body) => Opened::Body(body),
                None => match self.taken.pop_front()? {
                    QueuedEntry::Remote(batch) => {
                        self.reader.start_batch(batch, core, self.taken.is_empty());
                        continue;
                    }
                    QueuedEntry::Local(message, LocalDelivery { trace, place, call }) => {
                        if !self.reader.start_local(place, call, core, self.taken.is_empty()) {
                            continue;
                        }
                        Opened::Local(message, trace)
                    }
                    QueuedEntry::Notification(notice) => {
                        self.reader.start_local(Place::default(), None, core, self.taken.is_empty());
                        let Some(message) = notice.into_message() else { continue };
                        Opened::Local(message, None)
                    }
                },
            };
            let message = open(self, opened);
            self.reader.drop_read_batch();
            if message.is_some() {
                return message;
            }
        }
    }

    #[inline(always)]
    fn message(&mut self, opened: Opened<M>) -> Option<M> {
        match opened {
            Opened::Local(message, _) => Some(message),
            Opened::Body(body) => self.decode(body).ok(),
        }
    }

    fn received(&mut self, opened: Opened<M>) -> Option<Received<M>> {
        self.received_or_undecodable(opened).ok()
    }

    pub(super) fn received_or_undecodable(
        &mut self,
        opened: Opened<M>,
    ) -> Result<Received<M>, Box<UndecodableMessage>> {
        let (message, from, trace) = match opened {
            Opened::Local(message, trace) => (message, self.reader.shared.id(), trace.map(|trace| *trace)),
            Opened::Body(body) => {
                let message = self.decode(body)?;
                let (from, trace) = self.reader.origin();
                (message, from, trace)
            }
        };
        Ok(Received { message, from, trace })
    }

    /// Decodes a body of the current batch.
    #[inline]
    fn decode(&mut self, body: Bytes) -> Result<M, Box<UndecodableMessage>> {
        decoders().run(|slot| self.reader.decode(body, slot))
    }
}

/// A message before it is decoded.
pub(super) enum Opened<M> {
    Local(M, Option<Box<TraceContext>>),
    /// A body of the current batch.
    Body(Bytes),
}

/// A message with its sender and trace context, returned by [`Mailbox::recv_from`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Received<M> {
    /// The message.
    pub message: M,
    /// The node that sent the message.
    pub from: NodeId,
    /// The trace context of the sender.
    pub trace: Option<TraceContext>,
}

impl<M> Received<M> {
    /// Runs a future in the trace context of the sender, so that its messages and calls carry it on. If the message has
    /// no trace context, the future runs in that of the current task.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::trace::TraceId;
    /// use distribute::{Cookie, Node};
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// let (mut first, mut second) = (node.mailbox::<u64>(), node.mailbox::<u64>());
    /// let order = TraceId::generate();
    /// order.scope(async { first.address().send(7).await }).await?;
    ///
    /// let received = first.recv_from().await.expect("the node runs");
    /// received.scope(second.address().send(8)).await?;
    /// assert_eq!(second.recv_from().await.and_then(|received| received.trace).map(|trace| trace.trace_id()), Some(order));
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub async fn scope<F: Future>(&self, future: F) -> F::Output {
        match self.trace {
            Some(trace) => trace.scope(future).await,
            None => future.await,
        }
    }
}

/// Messages are moved and never pinned.
impl<M: Message> Unpin for Mailbox<M> {}

impl<M: Message> futures_core::Stream for Mailbox<M> {
    type Item = M;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<M>> {
        self.get_mut().poll_read(context, Self::message)
    }
}

impl<M: Message> Drop for Mailbox<M> {
    fn drop(&mut self) {
        self.reader.report_current_batch();
        self.reader.close();
        self.taken.append(&mut self.queue.abandon());
        self.report_unread();
        reject_unread(&mut self.reader, std::mem::take(&mut self.taken));
    }
}

#[inline(never)]
fn reject_unread<M: Message>(reader: &mut Reader, mut entries: VecDeque<QueuedEntry<M>>) {
    while let Some(entry) = entries.pop_front() {
        match entry {
            QueuedEntry::Local(message, LocalDelivery { call: Some(call), .. }) => {
                call.reject(ReplyFailure::NotRead, Box::new(message));
            }
            // Calls of other nodes notify their caller when they are dropped.
            QueuedEntry::Remote(batch) => reader.discard(batch),
            _ => {}
        }
    }
}

impl<M: Message> fmt::Debug for Mailbox<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mailbox").field("id", &self.id()).field("tag", &M::tag()).finish()
    }
}

/// Reference to a mailbox, with which messages are sent to it.
///
/// Two addresses are equal if they lead to the same mailbox. Addresses can be serialized. An address that a node
/// receives in a message or call is bound to this node. An address from another source, such as JSON or a file, must be
/// bound with [`Address::bind`] before it can send.
///
/// Each address, and each clone from before that end, reports the end of the session in which it last sent: see
/// [`SendError::SessionEnded`].
#[doc(alias = "pid")]
pub struct Address<M: Message> {
    pub(crate) raw: RawAddress,
    message: PhantomData<fn(M)>,
}

impl<M: Message> Address<M> {
    fn of(raw: RawAddress) -> Self {
        Self { raw, message: PhantomData }
    }

    pub(crate) fn bound(id: MailboxId, shared: &Arc<Shared>) -> Self {
        Self::of(RawAddress::bound(id, shared, type_info::<M>))
    }

    /// Lets the node also remember a loss of its messages for this name or group.
    pub(crate) fn found_by(mut self, destination: Option<Destination>) -> Self {
        self.raw.set_found_by(destination);
        self
    }

    /// Returns the id of the mailbox.
    pub fn id(&self) -> &MailboxId {
        &self.raw.id
    }

    /// Returns the node to which the address is bound.
    pub(crate) fn sender(&self) -> Option<&Arc<Shared>> {
        self.raw.shared.as_ref()
    }

    /// Returns a copy that remembers the same session as this address. Unlike with a clone, messages of both report the
    /// end of that session once.
    pub(crate) fn share(&self) -> Self {
        Self::of(self.raw.share())
    }

    /// Returns the node of the mailbox.
    pub fn node(&self) -> &NodeId {
        self.raw.id.node()
    }

    /// Returns a copy of this address that is bound to a node, through which it sends.
    #[must_use]
    pub fn bind(&self, node: &crate::Node) -> Self {
        Self::bound(self.raw.id.clone(), node.shared()).found_by(self.raw.found_by())
    }

    /// Sends a message. Waits for a session with the node of the mailbox, and until the mailbox has room.
    ///
    /// Returns when the message is accepted. It is delivered unless the session ends before. Messages to a mailbox of
    /// the same node are moved, not encoded, unless [`Config::encode_local`](crate::Config::encode_local) is set.
    /// Without a session, the node is dialled, for at most the connect timeout. There is no timeout for the wait for
    /// room.
    ///
    /// # Order
    /// Messages from one node to one mailbox arrive in the order in which they were sent, and at most once. Sends,
    /// [calls](Self::call) and [broadcasts](crate::groups::Groups::broadcast) share this order. A message takes its
    /// place in the order when its future is first polled, even if there is no connection yet. Messages to different
    /// mailboxes may arrive in any order.
    ///
    /// # Deadlocks
    /// A full mailbox has room again when another task reads it. If the handler of an actor sends to the full mailbox
    /// of its own actor, it gets [`SendError::Deadlock`]. Other deadlocks are not detected: a task that sends to a full
    /// mailbox which it reads itself, and two tasks that send to each other's full mailboxes. In these cases, use
    /// [`try_send`](Self::try_send) or a timeout, or send from a separate task.
    ///
    /// # Errors
    /// [`SendError`] if the message was not sent. In particular:
    /// - [`SendError::SessionEnded`] if earlier messages to this mailbox or its name may have been lost. The next send works again.
    /// - [`SendError::TooLarge`] if the encoded message exceeds the
    ///   [`max_message_size`](crate::Config::max_message_size) of either node. The limit does not apply to a message
    ///   that is moved within one node.
    ///
    /// # Cancel safety
    /// If the future is dropped, the message was either not sent or already accepted.
    #[doc(alias = "!")]
    pub async fn send(&self, message: M) -> Result<(), SendError> {
        let Some(rest) = self.start_send(message) else { return Ok(()) };
        rest.await
    }

    /// Sends a message if it need not wait. Otherwise returns a future that sends it. The box keeps the future of
    /// [`send`](Self::send) small, which is moved for each message.
    #[inline(never)]
    fn start_send(&self, message: M) -> Option<Sending<'_>> {
        let mut unsent = Unsent::Value(message);
        match self.raw.send_at_once(&mut unsent) {
            Ok(true) => None,
            Ok(false) => Some(self.raw.finish_send(Ok(Box::new(unsent)))),
            Err(error) => Some(self.raw.finish_send(Err(error))),
        }
    }

    /// Sends a message without waiting.
    ///
    /// If a message to another node cannot leave at once, it is still accepted and waits on this node, so that a short
    /// burst does not fail. The result is [`SendError::Full`] in these cases:
    /// - The message cannot leave at once, and the other node has reported that the mailbox is full and that its reader
    ///   does not keep up.
    /// - Too many messages [wait on this node](Self#memory-of-waiting-messages).
    ///
    /// Without a session, this function starts to connect and returns [`SendError::NotConnected`].
    ///
    /// # Memory of waiting messages
    /// The waiting messages to one peer, including broadcasts, can always take twice the
    /// [`send_buffer_size`](crate::config::FlowControlConfig::send_buffer_size), which makes 2 MiB by default. One
    /// mailbox gets about 33% of that, so that a mailbox that is not read leaves room for the others. A large message
    /// counts as at most 25%.
    ///
    /// In a burst, as many messages can wait as their mailbox takes, up to a further 64 MiB for each peer. This memory
    /// comes from a [budget](crate::Config::memory_budget) that all peers share, so it may not be available. It is not
    /// used if you have set `send_buffer_size` below its default.
    ///
    /// # Errors
    /// [`TrySendError`] if the message was not sent. It contains the message.
    pub fn try_send(&self, message: M) -> Result<(), TrySendError<M>> {
        let mut unsent = Unsent::Value(message);
        self.raw.try_send(&mut unsent).map_err(|error| TrySendError { message: unsent.into_value(), error })
    }
}

impl<M: Message> Clone for Address<M> {
    fn clone(&self) -> Self {
        Self::of(self.raw.clone())
    }
}

impl<M: Message> PartialEq for Address<M> {
    fn eq(&self, other: &Self) -> bool {
        self.raw.id == other.raw.id
    }
}

impl<M: Message> Eq for Address<M> {}

impl<M: Message> Hash for Address<M> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.raw.id.hash(state);
    }
}

impl<M: Message> From<&Address<M>> for MailboxId {
    fn from(address: &Address<M>) -> Self {
        address.raw.id.clone()
    }
}

impl<M: Message> From<&Mailbox<M>> for MailboxId {
    fn from(mailbox: &Mailbox<M>) -> Self {
        mailbox.id()
    }
}

impl<M: Message> fmt::Debug for Address<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Address({})", self.raw.id)
    }
}

impl<M: Message> Serialize for Address<M> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.raw.id.serialize(serializer)
    }
}

impl<'de, M: Message> Deserialize<'de> for Address<M> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let id = MailboxId::deserialize(deserializer)?;
        Ok(Self::of(RawAddress::new(id, sending_node().map_err(serde::de::Error::custom)?, type_info::<M>)))
    }
}
