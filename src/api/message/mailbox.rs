//! Mailboxes and their addresses.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::task::coop::{consume_budget, has_budget_remaining};
use tokio::time::Instant;

use crate::api::deadlock::drain_deadlock;
use crate::api::message::reading::{Reading, Refusal};
use crate::api::message::reply_guard::{ReadCalls, ReplyGuard};
use crate::api::message::types::{Message, body, decode_own, decoders, named, schema, type_info};
use crate::codec::{self, Encoded, Format};
use crate::error::{CodecError, ConnectError, SendError, TryRecvError, TrySendError};
use crate::id::{MailboxId, NodeId};
use crate::session::Session;
use crate::session::batch::{MessageBatch, cost};
use crate::session::blocked::{SendOutcome, SendRejection};
use crate::session::mailbox_calls::{OutgoingCall, ReceivedCall};
use crate::session::outbox::Body;
use crate::session::schemas::TypeInfo;
use crate::shared::mailboxes::{CloseCause, LocalSendError, Queue, QueuedEntry, UndecodableHook, UndecodableMessage};
use crate::shared::{Shared, decoding_node, with_decoding_node};
use crate::sync::lock;
use crate::trace::TraceContext;
use crate::wire::services::monitor;
use crate::wire::{Cause, DecodeFailure, Explanation, ReplyFailure, Schema};

impl<M: Message> Message for Address<M> {
    const TAG: &'static str = "address";
    const VERSION: u32 = 1;
    const HAS_SHAPE: bool = true;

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
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{Cookie, Node};
///
/// let node = Node::builder("here@127.0.0.1:0").cookie(Cookie::generate()).start().await?;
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
/// let node = Node::builder("here@127.0.0.1:0").cookie(Cookie::generate()).start().await?;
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
    serial: u64,
    queue: Arc<Queue<M>>,
    shared: Arc<Shared>,
    /// Messages taken from the queue, to be read without locking it.
    taken: VecDeque<QueuedEntry<M>>,
    /// Batch that is being read.
    batch: Option<MessageBatch>,
    /// Schema of the last sender whose messages need no translation, and the version with which they are decoded.
    readable: Option<(Arc<Schema>, u32)>,
    unreturned: UnreturnedCredit,
    calls: ReadCalls,
    undecodable: u64,
    pub(super) on_undecodable: Option<UndecodableHook>,
    /// Reason that monitors receive when the mailbox is dropped.
    ending: CloseCause,
}

/// Local capacity and remote credit of messages that were read. They are returned in batches.
#[derive(Default)]
struct UnreturnedCredit {
    /// Bytes of messages from this node.
    room: usize,
    /// Bytes of messages from the session `to`.
    cost: u64,
    to: Option<Arc<Session>>,
}

impl<M: Message> Mailbox<M> {
    pub(crate) fn open(shared: &Arc<Shared>) -> Self {
        let (serial, queue) = shared.mailboxes.open(
            schema::<M>,
            shared.config.mailbox_capacity,
            shared.config.flow_control.mailbox_capacity_bytes,
        );
        Self {
            serial,
            queue,
            shared: shared.clone(),
            taken: VecDeque::new(),
            batch: None,
            readable: None,
            unreturned: UnreturnedCredit::default(),
            calls: ReadCalls::default(),
            undecodable: 0,
            on_undecodable: None,
            ending: CloseCause::Closed,
        }
    }

    /// Returns the id of the mailbox.
    pub fn id(&self) -> MailboxId {
        MailboxId::new(self.shared.id(), self.serial)
    }

    /// Returns the node of the mailbox.
    pub(crate) fn home(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Returns whether the mailbox belongs to the node.
    pub(crate) fn is_of(&self, shared: &Arc<Shared>) -> bool {
        Arc::ptr_eq(&self.shared, shared)
    }

    /// Returns the address of this mailbox, which is valid on all nodes.
    pub fn address(&self) -> Address<M> {
        Address::bound(self.id(), &self.shared)
    }

    /// Waits for the next message. Returns `None` when all messages have been read and the node is shut down, or when
    /// the mailbox was closed because it lost its name
    /// ([`Register::close_on_loss`](crate::registry::Register::close_on_loss)).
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
                return Err(TryRecvError::Empty);
            }
        }
    }

    /// Returns the number of messages that this mailbox has skipped because they could not be decoded.
    pub fn undecodable(&self) -> u64 {
        self.undecodable
    }

    /// Closes the mailbox like dropping it, but reports a failure to its monitors:
    /// [`DownReason::Failed`](crate::monitor::DownReason::Failed) with the reason, which is cut to
    /// [`MAX_FAILURE_REASON_LEN`](crate::limits::MAX_FAILURE_REASON_LEN) bytes.
    pub fn fail(mut self, reason: impl fmt::Display) {
        self.ending = CloseCause::Failed(monitor::reason(&reason.to_string()));
    }

    pub(crate) fn set_ending(&mut self, ending: CloseCause) {
        self.ending = ending;
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    pub(crate) fn queue(&self) -> &Arc<Queue<M>> {
        &self.queue
    }

    /// Returns the call of the message that was read last. Must be called after each message.
    pub(crate) fn take_call(&mut self) -> Option<Arc<ReceivedCall>> {
        self.calls.last.take()
    }

    #[inline]
    pub(super) fn poll_read<T>(
        &mut self,
        context: &mut Context<'_>,
        open: impl Fn(&mut Self, Opened<M>) -> Option<T> + Copy,
    ) -> Poll<Option<T>> {
        loop {
            if let Some(message) = self.read(open) {
                return Poll::Ready(Some(message));
            }
            if !std::task::ready!(self.queue.poll_take(&mut self.taken, context)) {
                return Poll::Ready(None);
            }
        }
    }

    /// Returns the next decodable message of those taken from the queue.
    #[inline]
    fn read<T>(&mut self, open: impl Fn(&mut Self, Opened<M>) -> Option<T>) -> Option<T> {
        loop {
            // The batch stays in its place, so if a decoder or hook panics, the other messages are kept.
            while let Some(body) = self.next_body() {
                let opened = open(self, Opened::Body(body));
                if self.batch.as_ref().is_some_and(MessageBatch::is_read) {
                    self.batch = None;
                }
                if opened.is_some() {
                    return opened;
                }
            }
            match self.taken.pop_front()? {
                QueuedEntry::Remote(batch) => {
                    let is_rejected = batch.call.as_ref().is_some_and(|call| !call.start_reading());
                    self.batch = Some(batch);
                    if is_rejected {
                        self.next_body();
                        self.batch = None;
                    }
                }
                QueuedEntry::Local { message, trace, room, call } => {
                    let mut is_withdrawn = false;
                    match call {
                        Some(call) if call.start_reading() => self.calls.push(call),
                        Some(call) => is_withdrawn = call.is_withdrawn(),
                        None => {}
                    }
                    self.queue.count_read();
                    self.unreturned.room += room as usize;
                    if self.taken.is_empty()
                        || self.unreturned.room
                            >= self.shared.config.flow_control.mailbox_capacity_bytes / RETURN_FRACTION
                    {
                        self.return_credit();
                    }
                    if !is_withdrawn {
                        return open(self, Opened::Local(message, trace));
                    }
                }
                QueuedEntry::Notification(notice) => {
                    self.queue.count_read();
                    if self.taken.is_empty() {
                        self.return_credit();
                    }
                    if let Some(message) = notice.into_message() {
                        return open(self, Opened::Local(message, None));
                    }
                }
            }
        }
    }

    /// Takes the next body of the current batch, and returns its credit to the sender. Credit is returned in batches,
    /// and completely when all available messages have been read, so that no sender waits for messages that were
    /// already read.
    #[inline]
    fn next_body(&mut self) -> Option<Bytes> {
        let batch = self.batch.as_mut()?;
        // An application that keeps raw bytes must not keep the buffer that they share with other messages.
        let Some(body) = batch.next(M::codec() == codec::RAW) else {
            self.batch = None;
            return None;
        };
        self.queue.count_read();
        let is_last = batch.is_read() && self.taken.is_empty();
        if self.unreturned.to.as_ref().is_none_or(|to| !Arc::ptr_eq(to, &batch.from)) {
            let from = batch.from.clone();
            self.return_credit();
            self.unreturned.to = Some(from);
        }
        self.unreturned.cost += cost(body.len());
        if is_last || self.unreturned.cost >= RETURN_THRESHOLD {
            self.return_credit();
        }
        Some(body)
    }

    fn return_credit(&mut self) {
        let UnreturnedCredit { room, cost, to } = std::mem::take(&mut self.unreturned);
        if room > 0 {
            self.queue.make_room(room);
        }
        if let Some(session) = to {
            session.messages().consumed(self.serial, cost);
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
            Opened::Local(message, trace) => (message, self.shared.id(), trace.map(|trace| *trace)),
            Opened::Body(body) => {
                let message = self.decode(body)?;
                let batch = current(&self.batch);
                (message, self.shared.members.raise(batch.from.peer.clone()), batch.trace.as_deref().copied())
            }
        };
        Ok(Received { message, from, trace })
    }

    /// Decodes a body of the current batch.
    #[inline(always)]
    fn decode(&mut self, body: Bytes) -> Result<M, Box<UndecodableMessage>> {
        match &current(&self.batch).call {
            None => self.decode_message(body),
            Some(call) => self.decode_call(call.clone(), body),
        }
    }

    #[inline(never)]
    fn decode_call(&mut self, call: Arc<ReceivedCall>, body: Bytes) -> Result<M, Box<UndecodableMessage>> {
        let MessageBatch { from, schema, .. } = current(&self.batch);
        let (caller, schema) = (from.peer.clone(), schema.clone());
        self.calls.push(call.clone());
        // A decoder that fails drops the `ReplyTo`. The guard is kept, so that the caller learns the true reason.
        let (_guard, decoded) = ReplyGuard::decode(&call, caller, || self.decode_message(body));
        if let Err(undecodable) = &decoded {
            match Refusal::of(&undecodable.error, &schema, type_info::<M>()) {
                Refusal::OtherType => call.reject_type(type_info::<M>()),
                Refusal::Incompatible(reason) => {
                    call.explain(ReplyFailure::Undecodable, Explanation::new(Cause::Incompatible, &reason));
                }
                Refusal::Malformed => call.fail(ReplyFailure::Undecodable),
            }
        }
        decoded
    }

    #[inline(always)]
    fn decode_message(&mut self, body: Bytes) -> Result<M, Box<UndecodableMessage>> {
        let schema = &current(&self.batch).schema;
        // The schema of a sender is checked once, not for each message.
        let version = match &self.readable {
            Some((readable, version)) if Arc::ptr_eq(readable, schema) => *version,
            _ => return self.check_and_decode(body),
        };
        let decoded = match M::codec() {
            // Raw bodies contain no addresses.
            codec::RAW => M::from_body(body, version),
            _ => with_decoding_node(&self.shared, || M::from_body(body, version)),
        };
        decoded.map_err(|error| self.report_undecodable(error))
    }

    #[inline(never)]
    fn check_and_decode(&mut self, body: Bytes) -> Result<M, Box<UndecodableMessage>> {
        let schema = &current(&self.batch).schema;
        let decoded = Reading::of(schema, type_info::<M>()).and_then(|reading| {
            self.readable = reading.hot_version().map(|version| (schema.clone(), version));
            with_decoding_node(&self.shared, || decoders().run(|slot| reading.decode(body, slot)))
        });
        decoded.map_err(|error| self.report_undecodable(error))
    }

    /// Reports an undecodable message of the current batch to its sender, the log and the hooks.
    #[cold]
    fn report_undecodable(&mut self, error: CodecError) -> Box<UndecodableMessage> {
        let MessageBatch { schema, from, .. } = current(&self.batch);
        let (schema, from) = (schema.clone(), from.clone());
        self.undecodable += 1;
        let reason = match &error {
            CodecError::Tag { .. } => DecodeFailure::Tag,
            CodecError::Version { .. } => DecodeFailure::Version,
            _ => DecodeFailure::Malformed,
        };
        from.messages().refused(reason);
        // Other errors may quote the message.
        let reason = if let CodecError::Mismatch { .. } = error { error.to_string() } else { format!("{reason:?}") };
        self.shared.event_log.undecodable_message(self.serial, &from.peer, &schema.tag, schema.version, &reason);
        let refused = UndecodableMessage {
            mailbox: self.id(),
            from: from.peer.clone(),
            tag: schema.tag.clone(),
            version: schema.version,
            error,
        };
        for hook in self.on_undecodable.iter().chain(&self.shared.on_undecodable) {
            hook.call(&refused);
        }
        Box::new(refused)
    }
}

/// Returns the batch of the body that is being decoded.
#[inline]
fn current(batch: &Option<MessageBatch>) -> &MessageBatch {
    batch.as_ref().expect("bodies are part of a batch")
}

/// A message before it is decoded.
pub(super) enum Opened<M> {
    Local(M, Option<Box<TraceContext>>),
    /// A body of the current batch.
    Body(Bytes),
}

/// Capacity is returned to senders in batches: to senders on this node after this fraction of the capacity was read,
/// and to a peer after this number of bytes.
const RETURN_FRACTION: usize = 16;
const RETURN_THRESHOLD: u64 = 16 * 1024;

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
    /// let node = Node::builder("here@127.0.0.1:0").cookie(Cookie::generate()).start().await?;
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
        self.shared.cancel_monitors(self.serial);
        self.shared.close_mailbox(self.serial, std::mem::take(&mut self.ending));
        self.calls.fail_all();
        for entry in self.taken.drain(..).chain(self.queue.abandon()) {
            // Calls of other nodes notify their caller when they are dropped.
            if let QueuedEntry::Local { message, call: Some(call), .. } = entry {
                call.reject(ReplyFailure::NotRead, message);
            }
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
/// Each address, and each clone of it, reports the end of the session in which it last sent: see
/// [`SendError::SessionEnded`].
#[doc(alias = "pid")]
pub struct Address<M: Message> {
    id: MailboxId,
    shared: Option<Arc<Shared>>,
    /// Set when the address first sends to another node. Calls share it.
    sent_in: OnceLock<Arc<UsedSessions>>,
    message: PhantomData<fn(M)>,
}

/// Sessions in which an address has sent.
#[derive(Default)]
struct UsedSessions {
    last: Mutex<Option<SentIn>>,
    /// First session that accepted a message. Most addresses use no other one, and then send without the lock of
    /// `last`. The address keeps this session in memory, even after it has ended.
    first: OnceLock<SentIn>,
    /// Whether a send has found an ended session. `first` is not used afterwards.
    has_session_ended: AtomicBool,
}

impl UsedSessions {
    /// Returns the result of `send` for the last session, or false if that session has not accepted a message yet.
    /// `send` must fail if its session is closing.
    #[inline]
    fn try_send(&self, send: impl Fn(&SentIn) -> bool) -> bool {
        if let Some(first) = self.first.get()
            && !self.has_session_ended.load(Ordering::Relaxed)
        {
            return send(first);
        }
        let last = lock(&self.last);
        let Some(last) = last.as_ref().filter(|last| last.has_sent) else { return false };
        self.first.get_or_init(|| last.clone());
        send(last)
    }
}

/// The session in which an address last sent.
#[derive(Clone)]
struct SentIn {
    session: Arc<Session>,
    schema: u64,
    /// Whether the session accepted a message of this address. Such a message may be lost when the session ends.
    has_sent: bool,
}

impl SentIn {
    fn offer(
        &self,
        mailbox: u64,
        kind: fn() -> TypeInfo,
        offer: Offer<'_>,
    ) -> Result<Result<SendOutcome, SendRejection>, SendError> {
        let Offer { body, format, wait, call } = offer;
        SendError::check_size(body.len(), self.session.max_message)?;
        let schema = match format {
            Format::Compact => self.schema,
            Format::Named => {
                let schema = &kind().in_format(format).schema;
                self.session.check_codec(schema)?;
                self.session.messages().declare(schema).ok_or(SendError::TooManyTypes)?
            }
        };
        let call = call.map(|RemoteCall { call, session }| {
            *lock(session) = Some(self.session.clone());
            call
        });
        Ok(self.session.messages().offer(mailbox, schema, TraceContext::current().as_ref(), body, wait, call))
    }
}

/// A message for a session.
#[derive(Clone, Copy)]
struct Offer<'a> {
    body: Body<'a>,
    format: Format,
    /// Whether the message may wait for credit and buffer space.
    wait: bool,
    call: Option<&'a RemoteCall>,
}

/// A call whose message is being sent to another node.
pub(crate) struct RemoteCall {
    call: OutgoingCall,
    session: Mutex<Option<Arc<Session>>>,
}

impl RemoteCall {
    pub(crate) fn new(call: OutgoingCall) -> Self {
        Self { call, session: Mutex::new(None) }
    }

    /// Returns the session to which the message was offered last.
    pub(crate) fn into_session(self) -> Option<Arc<Session>> {
        lock(&self.session).take()
    }
}

/// Returns the memory that a message takes in a mailbox of its own node, in bytes.
pub(crate) fn footprint<M: Message>(message: &M) -> usize {
    size_of::<M>() + message.heap_size()
}

/// Message that was not accepted yet. It stays here if a send fails, so that it can be sent to another mailbox.
pub(crate) enum Unsent<M> {
    Value(M),
    /// Encoded by an earlier attempt. Empty once the message is accepted, except for a call to another node.
    Encoded(Encoded),
}

impl<M: Message> Unsent<M> {
    /// Takes the message for a mailbox of this node.
    fn take(&mut self, shared: &Arc<Shared>, call: Option<&Arc<ReceivedCall>>) -> Result<M, SendError> {
        let unsent = match std::mem::replace(self, Self::Encoded(Encoded::default())) {
            Self::Value(message) if !shared.config.encode_local => return Ok(message),
            unsent => unsent,
        };
        let decode = || match unsent {
            Self::Value(message) => recoded(shared, &message),
            Self::Encoded(body) => Ok(with_decoding_node(shared, || decode_own(body))?),
        };
        match call {
            Some(call) => ReplyGuard::decode(call, shared.id(), decode).1,
            None => decode(),
        }
    }

    /// Passes the encoded message to a function.
    #[inline]
    fn with_body<T>(&self, then: impl FnOnce(Body<'_>, Format) -> Result<T, SendError>) -> Result<T, SendError> {
        match self {
            Self::Value(message) => with_body(message, then),
            Self::Encoded(body) => then(Body::Shared(&body.bytes), body.format),
        }
    }
}

/// Encodes and decodes a message of this node, as if it came from another node.
fn recoded<M: Message>(shared: &Arc<Shared>, message: &M) -> Result<M, SendError> {
    let body = body(message)?;
    SendError::check_size(body.bytes.len(), shared.config.max_message_size)?;
    Ok(with_decoding_node(shared, || decode_own(body))?)
}

thread_local! {
    /// Buffer for encoding small messages without an allocation.
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Maximum size of a scratch buffer that is kept for the next message, in bytes.
const MAX_SCRATCH: usize = 64 * 1024;

/// Encodes a message and passes the bytes to a function.
#[inline]
fn with_body<M: Message, T>(
    message: &M,
    then: impl FnOnce(Body<'_>, Format) -> Result<T, SendError>,
) -> Result<T, SendError> {
    if let Some(body) = message.shared_body() {
        return then(Body::Shared(body), Format::Compact);
    }
    let mut scratch = SCRATCH.take();
    scratch.clear();
    let encoded = codec::encode_any(message, &mut scratch, M::encode)
        .map_err(|error| SendError::Codec(named(std::any::type_name::<M>(), error)));
    if let Ok(format) = encoded
        && scratch.len() > MAX_SCRATCH
    {
        return then(Body::Shared(&scratch.into()), format);
    }
    let result = encoded.and_then(|format| then(Body::Borrowed(&scratch), format));
    SCRATCH.set(scratch);
    result
}

impl<M: Message> Address<M> {
    pub(crate) fn bound(id: MailboxId, shared: &Arc<Shared>) -> Self {
        let id = id.map_node(|node| shared.members.raise(node));
        Self { id, shared: Some(shared.clone()), sent_in: OnceLock::new(), message: PhantomData }
    }

    /// Returns the id of the mailbox.
    pub fn id(&self) -> &MailboxId {
        &self.id
    }

    /// Returns the node to which the address is bound.
    pub(crate) fn sender(&self) -> Option<&Arc<Shared>> {
        self.shared.as_ref()
    }

    fn sent_in(&self) -> &Arc<UsedSessions> {
        self.sent_in.get_or_init(Arc::default)
    }

    /// Returns a copy that remembers the same session as this address. Unlike with a clone, messages of both report the
    /// end of that session once.
    pub(crate) fn share(&self) -> Self {
        let is_local = self.shared.as_ref().is_none_or(|shared| shared.is_own(self.node()));
        let sent_in = if is_local { OnceLock::new() } else { OnceLock::from(self.sent_in().clone()) };
        Self { id: self.id.clone(), shared: self.shared.clone(), sent_in, message: PhantomData }
    }

    /// Returns the node of the mailbox.
    pub fn node(&self) -> &NodeId {
        self.id.node()
    }

    /// Returns a copy of this address that is bound to a node, through which it sends.
    #[must_use]
    pub fn bind(&self, node: &crate::Node) -> Self {
        Self::bound(self.id.clone(), node.shared())
    }

    /// Sends a message. Waits for a session with the node of the mailbox, and until the mailbox has room.
    ///
    /// Returns when the message is accepted. It is delivered unless the session ends before. Messages to a mailbox of
    /// the same node are moved, not encoded, unless [`Config::encode_local`](crate::Config::encode_local) is set.
    /// Without a session, the node is dialled, for at most the connect timeout. There is no timeout for the wait for
    /// room.
    ///
    /// # Deadlocks
    /// A full mailbox has room again when another task reads it. If the handler of an actor sends to the full mailbox
    /// of its own actor, it gets [`SendError::Deadlock`]. Other deadlocks are not detected: a task that sends to a full
    /// mailbox which it reads itself, and two tasks that send to each other's full mailboxes. In these cases, use
    /// [`try_send`](Self::try_send) or a timeout, or send from a separate task.
    ///
    /// # Errors
    /// [`SendError`] if the message was not sent.
    ///
    /// # Cancel safety
    /// If the future is dropped, the message was either not sent or already accepted.
    #[doc(alias = "!")]
    pub async fn send(&self, message: M) -> Result<(), SendError> {
        // The credit limits a loop of successful sends to another node. Other loops use up the cooperative budget of
        // their task and yield here, before the state of the address changes. Otherwise, a `SessionEnded` error could
        // be lost if the future is dropped.
        if !has_budget_remaining() || self.sent_in.get().is_none() {
            consume_budget().await;
        }
        let Some(rest) = self.start_send(message) else { return Ok(()) };
        rest.await
    }

    /// Sends a message if it need not wait. Otherwise returns a future that sends it. The box keeps the future of
    /// [`send`](Self::send) small, which is moved for each message.
    #[inline]
    fn start_send(&self, message: M) -> Option<Pin<Box<impl Future<Output = Result<(), SendError>>>>> {
        let unsent = match (self.sent_in.get(), &self.shared) {
            (Some(sent_in), _) => self.try_send_small(sent_in, &message).transpose()?.map(Unsent::Encoded),
            (None, Some(shared)) if shared.is_own(self.node()) => {
                Ok(Unsent::Value(self.try_send_local(shared, message).err()?.message))
            }
            (None, _) => Ok(Unsent::Value(message)),
        };
        Some(Box::pin(self.finish_send(unsent)))
    }

    async fn finish_send(&self, unsent: Result<Unsent<M>, SendError>) -> Result<(), SendError> {
        let sent = match unsent {
            Ok(mut unsent) => self.send_by(&mut unsent, None).await,
            Err(error) => Err(error),
        };
        let Err(error) = sent else { return Ok(()) };
        poll_fn(|context| {
            let _ = pin!(consume_budget()).poll(context);
            Poll::Ready(())
        })
        .await;
        Err(error)
    }

    /// Handles the common case of a send: a small message, in the session of the last one, that need not wait.
    /// Otherwise returns the encoded message.
    #[inline]
    fn try_send_small(&self, sent_in: &UsedSessions, message: &M) -> Result<Option<Encoded>, SendError> {
        with_body(message, |body, format| {
            let trace = TraceContext::current();
            let is_sent = format == Format::Compact
                && sent_in.try_send(|SentIn { session, schema, .. }| {
                    session.messages().try_send_small(self.id.serial(), *schema, trace.as_ref(), body.bytes())
                });
            Ok((!is_sent).then(|| Encoded { format, bytes: body.into_owned() }))
        })
    }

    /// Like [`send`](Self::send), but with a deadline. Returns `None` if the message was not sent in time.
    pub(crate) async fn send_by(
        &self,
        unsent: &mut Unsent<M>,
        deadline: Option<Instant>,
    ) -> Result<Option<()>, SendError> {
        let Some(shared) = &self.shared else { return Err(SendError::Unbound) };
        // An address that has sent to another node does not belong to this one, so the comparison can be skipped.
        if self.sent_in.get().is_none() && shared.is_own(self.node()) {
            self.send_locally(shared, unsent, deadline, None).await
        } else {
            self.send_remotely(shared, unsent, deadline, None).await
        }
    }

    /// Like [`send_by`](Self::send_by), for a mailbox of this node.
    pub(crate) async fn send_locally(
        &self,
        shared: &Arc<Shared>,
        unsent: &mut Unsent<M>,
        deadline: Option<Instant>,
        call: Option<&Arc<ReceivedCall>>,
    ) -> Result<Option<()>, SendError> {
        consume_budget().await;
        let queue = self.local(shared)?;
        let message = unsent.take(shared, call)?;
        let size = footprint(&message);
        match queue.try_push(message, size, TraceContext::current(), call) {
            Ok(()) => return Ok(Some(())),
            Err(LocalSendError::Closed(message)) => {
                *unsent = Unsent::Value(message);
                return Err(self.closed(shared));
            }
            Err(LocalSendError::Full(message)) => *unsent = Unsent::Value(message),
        }
        if shared.mailboxes.is_own_actor(self.id.serial()) {
            return Err(SendError::Deadlock(self.id.clone()));
        }
        // Boxed to keep the future of remote sends small.
        let room = Box::pin(until(shared, deadline, async {
            tokio::select! {
                biased;
                room = queue.reserve(size) => Ok(room),
                () = drain_deadlock(shared, self.id.serial()) => Err(SendError::Deadlock(self.id.clone())),
            }
        }));
        let Some(room) = room.await else { return Ok(None) };
        if let Some(room) = room? {
            match queue.push_entry(unsent.take(shared, call)?, room, TraceContext::current(), call) {
                Ok(()) => return Ok(Some(())),
                // A call to a group sends it to another member.
                Err(LocalSendError::Full(message) | LocalSendError::Closed(message)) => {
                    *unsent = Unsent::Value(message);
                }
            }
        }
        Err(self.closed(shared))
    }

    /// Like [`send_by`](Self::send_by), for a mailbox of another node. The message of a call stays in `unsent`, because
    /// the mailbox may reject it.
    pub(crate) async fn send_remotely(
        &self,
        shared: &Shared,
        unsent: &mut Unsent<M>,
        deadline: Option<Instant>,
        call: Option<&RemoteCall>,
    ) -> Result<Option<()>, SendError> {
        let (taken, body) = unsent.with_body(|body, format| {
            SendError::check_size(body.len(), shared.config.max_message_size)?;
            let taken = self.offer(shared, Offer { body, format, wait: true, call })?;
            let is_needed = call.is_some() || !matches!(taken, Some(SendOutcome::Accepted));
            Ok((taken, Encoded { format, bytes: if is_needed { body.into_owned() } else { Bytes::new() } }))
        })?;
        // The value is not needed again.
        if matches!(taken, Some(SendOutcome::Accepted)) {
            *unsent = Unsent::Encoded(body);
            return Ok(Some(()));
        }
        *unsent = Unsent::Encoded(body.clone());
        // Boxed to keep the future of other sends small.
        let sent = Box::pin(self.send_later(shared, taken, body, deadline, call)).await;
        if let (Ok(Some(())), None) = (&sent, call) {
            *unsent = Unsent::Encoded(Encoded::default());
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
                    let outcome = match until(shared, deadline, waiting.accepted()).await {
                        Some(outcome) => outcome,
                        None if waiting.cancel_send() => return Ok(None),
                        None => waiting.accepted().await,
                    };
                    match outcome {
                        Ok(()) => {
                            self.accepted(waiting.session());
                            return Ok(Some(()));
                        }
                        Err(refused) => self.refused(waiting.session(), refused, has_sent)?,
                    }
                }
                None => {}
            }
            let connecting = until(shared, deadline, shared.connect(self.node().name(), false));
            let Some(session) = connecting.await else { return Ok(None) };
            let session = session.map_err(|error| self.not_connected(error))?;
            taken = self.offer_first(
                session,
                Offer { body: Body::Shared(&body.bytes), format: body.format, wait: true, call },
            )?;
        }
    }

    /// Sends a message without waiting.
    ///
    /// A message to another node is also accepted without credit or buffer space, and then waits on this node. The
    /// result is [`SendError::Full`] in these cases:
    /// - The message cannot leave at once, and the other node has reported that the mailbox does not keep up.
    /// - Too many messages wait. The messages to one peer may take twice
    ///   [`send_buffer_size`](crate::config::FlowControlConfig::send_buffer_size), of which one mailbox gets a third, and
    ///   a message of any size at most a quarter.
    /// - The message cannot leave at once, and the other node has a version before 0.1.2. A later attempt may succeed.
    ///
    /// Without a session, this function starts to connect and returns [`SendError::NotConnected`].
    ///
    /// # Errors
    /// [`TrySendError`] if the message was not sent. It contains the message.
    pub fn try_send(&self, message: M) -> Result<(), TrySendError<M>> {
        let Some(shared) = &self.shared else { return Err(TrySendError { message, error: SendError::Unbound }) };
        if shared.is_own(self.node()) {
            return self.try_send_local(shared, message);
        }
        let attempt = with_body(&message, |body, format| {
            SendError::check_size(body.len(), shared.config.max_message_size)?;
            self.offer(shared, Offer { body, format, wait: false, call: None })
        });
        match attempt {
            Ok(Some(_)) => Ok(()),
            Ok(None) => {
                shared.request_connection(self.node().name());
                let error = SendError::NotConnected { node: self.node().name().clone(), source: None };
                Err(TrySendError { message, error })
            }
            Err(error) => Err(TrySendError { message, error }),
        }
    }

    fn try_send_local(&self, shared: &Arc<Shared>, message: M) -> Result<(), TrySendError<M>> {
        let queue = match self.local(shared) {
            Ok(queue) => queue,
            Err(error) => return Err(TrySendError { message, error }),
        };
        let (message, original) = match shared.config.encode_local.then(|| recoded(shared, &message)) {
            None => (message, None),
            Some(Ok(copy)) => (copy, Some(message)),
            Some(Err(error)) => return Err(TrySendError { message, error }),
        };
        let size = footprint(&message);
        queue.try_push(message, size, TraceContext::current(), None).map_err(|refused| {
            let (message, error) = match refused {
                LocalSendError::Full(message) => (message, SendError::Full),
                LocalSendError::Closed(message) => (message, self.closed(shared)),
            };
            TrySendError { message: original.unwrap_or(message), error }
        })
    }

    fn local(&self, shared: &Shared) -> Result<Arc<Queue<M>>, SendError> {
        let inbox = shared.mailboxes.inbox(self.id.serial()).ok_or_else(|| self.closed(shared))?;
        inbox.as_any().downcast().map_err(|_| {
            let found = shared.mailboxes.inbox(self.id.serial()).map(|inbox| inbox.tag()).unwrap_or_default();
            SendError::TypeMismatch { expected: schema::<M>().tag, found }
        })
    }

    fn closed(&self, shared: &Shared) -> SendError {
        if shared.is_closing() { SendError::Shutdown } else { SendError::MailboxClosed(self.id.clone()) }
    }

    /// Offers a message to the session of the last send, or else to the current one. Returns `None` if there is no
    /// session yet.
    fn offer(&self, shared: &Shared, offer: Offer<'_>) -> Result<Option<SendOutcome>, SendError> {
        let mut cached = lock(&self.sent_in().last);
        if let Some(sent_in) = &mut *cached {
            let refused = match sent_in.offer(self.id.serial(), type_info::<M>, offer)? {
                Ok(taken) => {
                    sent_in.has_sent |= matches!(taken, SendOutcome::Accepted);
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
        let schema = session.messages().declare(&type_info::<M>().schema).ok_or(SendError::TooManyTypes)?;
        // Locked until the session is stored, before another task can send with this address.
        let mut cached = lock(&self.sent_in().last);
        let mut sent_in = SentIn { schema, session, has_sent: false };
        match sent_in.offer(self.id.serial(), type_info::<M>, offer)? {
            Ok(taken) => {
                sent_in.has_sent = matches!(taken, SendOutcome::Accepted);
                match &mut *cached {
                    Some(before) if Arc::ptr_eq(&before.session, &sent_in.session) => {
                        before.has_sent |= sent_in.has_sent
                    }
                    // The earlier session has ended, and the next send must report that.
                    Some(before) if before.has_sent => {}
                    _ => *cached = Some(sent_in),
                }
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
    fn accepted(&self, session: &Arc<Session>) {
        let mut cached = lock(&self.sent_in().last);
        match &mut *cached {
            Some(sent_in) if Arc::ptr_eq(&sent_in.session, session) => sent_in.has_sent = true,
            // The earlier session has ended, and the next send must report that.
            Some(before) if before.has_sent && before.session.is_closing() => {}
            _ => {
                // The schema was already declared when the message was offered.
                let schema = session.messages().declare(&type_info::<M>().schema).unwrap_or_default();
                *cached = Some(SentIn { session: session.clone(), schema, has_sent: true });
            }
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
                if !has_sent && !ended.is_some_and(|sent_in| sent_in.has_sent) {
                    return Ok(());
                }
                SendError::SessionEnded(self.node().clone())
            }
        })
    }

    pub(crate) fn not_connected(&self, error: ConnectError) -> SendError {
        SendError::not_connected(self.node().name(), error)
    }
}

/// Waits for a future until an optional deadline.
pub(crate) async fn until<T>(shared: &Shared, deadline: Option<Instant>, what: impl Future<Output = T>) -> Option<T> {
    match deadline {
        None => Some(what.await),
        Some(deadline) => shared.in_runtime(|| tokio::time::timeout_at(deadline, what)).await.ok(),
    }
}

impl<M: Message> Clone for Address<M> {
    fn clone(&self) -> Self {
        let last = self.sent_in.get().map(|sent_in| Mutex::new(lock(&sent_in.last).clone()));
        let sent_in =
            last.map_or_else(OnceLock::new, |last| Arc::new(UsedSessions { last, ..Default::default() }).into());
        Self { id: self.id.clone(), shared: self.shared.clone(), sent_in, message: PhantomData }
    }
}

impl<M: Message> PartialEq for Address<M> {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

impl<M: Message> Eq for Address<M> {}

impl<M: Message> Hash for Address<M> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.id.hash(state);
    }
}

impl<M: Message> From<&Address<M>> for MailboxId {
    fn from(address: &Address<M>) -> Self {
        address.id.clone()
    }
}

impl<M: Message> From<&Mailbox<M>> for MailboxId {
    fn from(mailbox: &Mailbox<M>) -> Self {
        mailbox.id()
    }
}

impl<M: Message> fmt::Debug for Address<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Address({})", self.id)
    }
}

impl<M: Message> Serialize for Address<M> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.id.serialize(serializer)
    }
}

impl<'de, M: Message> Deserialize<'de> for Address<M> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let id = MailboxId::deserialize(deserializer)?;
        let shared = decoding_node();
        Ok(Self { id, shared, sent_in: OnceLock::new(), message: PhantomData })
    }
}
