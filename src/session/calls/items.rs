//! Items of a streaming call: its streamed requests or responses, between their sender or reader and the connection.

use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot};

use crate::proto::streams::{ItemReceiver, ItemSender, LargeItem, NextItem, Notice, Unused, Violation, WindowTuner};
use crate::session::calls::readers::{Holder, ReaderSlot, Readers};
use crate::session::handlers::Account;
use crate::session::outbox::Body;
use crate::util::budget::MemoryShare;
use crate::util::buffers;
use crate::util::sync::{LazyNotify, lock};
use crate::wire::{CallHeader, CallSchema, CallStatus, Explanation};

/// Size from which a [`Batch`] is full, and from which a body is not copied into it, in bytes. Seven writes of
/// `tokio::io::copy` reach it, and their frame is small enough not to wait for memory at the receiver.
pub(crate) const FULL_BATCH: usize = 56 * 1024;

/// Size from which a batch without a permit is full, in bytes. It is above the size of a light write.
const SHORT_BATCH: usize = 8 * 1024;

/// Unit in which windows grow and take memory from the budget, in bytes.
const WINDOW_STEP: u64 = 64 * 1024;

/// Capacity of the batches of a transfer, in bytes. They are reused, and a small item fits beyond [`FULL_BATCH`].
const BATCH_CAPACITY: usize = 80 * 1024;

/// Reason for the end of a call without a response, or after its items.
#[derive(Clone, Debug)]
pub(crate) enum CallEnd {
    Status(CallStatus),
    /// The method takes requests with this schema.
    TypeMismatch(Arc<CallSchema>),
    Explained(Explanation),
    SessionEnded,
    /// The session ended before any connection had taken the request.
    Unsent,
}

/// Kind of a method or call, named as in gRPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    Unary,
    ServerStream,
    ClientStream,
    BidiStream,
}

impl CallKind {
    pub(crate) fn streams_requests(self) -> bool {
        matches!(self, Self::ClientStream | Self::BidiStream)
    }

    pub(crate) fn streams_responses(self) -> bool {
        matches!(self, Self::ServerStream | Self::BidiStream)
    }
}

/// Item before it is decoded, with its schema.
pub(crate) type Item = (Arc<CallSchema>, Bytes);

/// Items that have arrived for a reader.
#[derive(Debug)]
pub(crate) struct ReceivedItems(Mutex<Receiving>);

#[derive(Debug)]
struct Receiving {
    flow: ItemReceiver<Item, CallEnd>,
    reader: Option<Waker>,
    /// Absent if the window is fixed.
    growth: Option<Growth>,
    slot: Option<ReaderSlot>,
    /// Memory for a permitted request that exceeds the window, until it is read.
    large: Option<MemoryShare>,
    /// Whether the end of the items is known.
    has_end: bool,
    /// Both ends of a channel for the end of the call, if the responses have ended before it.
    on_call_end: Option<oneshot::Sender<CallEnd>>,
    call_end: Option<oneshot::Receiver<CallEnd>>,
}

impl Receiving {
    /// Returns the memory of a stream without further items. Its call can continue for any time.
    fn release_if_exhausted(&mut self) {
        if self.flow.is_exhausted() {
            self.growth = None;
            self.slot = None;
            self.large = None;
        }
    }
}

/// Growth of a window, with its memory.
#[derive(Debug)]
pub(super) struct Growth {
    pub(super) tuner: WindowTuner,
    /// For the growth up to the usual window, and beyond it.
    pub(super) usual: MemoryShare,
    pub(super) beyond: MemoryShare,
}

impl Growth {
    /// Takes or returns memory for a window. Returns its size, as far as the budgets allow it.
    pub(super) fn resize(&mut self, wanted: u64) -> u64 {
        let (initial, usual) = self.tuner.windows();
        let first = (wanted - initial).min((usual - initial).next_multiple_of(WINDOW_STEP));
        for (memory, bytes) in [(&mut self.usual, first), (&mut self.beyond, wanted - initial - first)] {
            memory.shrink_to(bytes as usize);
            while memory.bytes() < bytes as usize && memory.try_grow(WINDOW_STEP as usize) {}
        }
        initial + (self.usual.bytes() + self.beyond.bytes()) as u64
    }
}

impl ReceivedItems {
    pub(super) fn new(flow: ItemReceiver<Item, CallEnd>, growth: Option<Growth>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Receiving {
            flow,
            reader: None,
            growth,
            slot: None,
            large: None,
            has_end: false,
            on_call_end: None,
            call_end: None,
        })))
    }

    /// Reserves the memory for the reader of the QUIC stream. Returns false if the budget is exhausted.
    pub(super) fn try_reserve(&self, readers: &Arc<Readers>, account: Account) -> bool {
        let mut state = lock(&self.0);
        state.slot = readers.try_reserve(Holder::Call(account));
        state.slot.is_some()
    }

    /// Changes the state, and wakes the reader if `change` returns true.
    fn change(&self, change: impl FnOnce(&mut Receiving) -> Result<bool, Violation>) -> Result<(), Violation> {
        let mut state = lock(&self.0);
        let reader = if change(&mut state)? { state.reader.take() } else { None };
        state.release_if_exhausted();
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
        Ok(())
    }

    pub(super) fn arrived(&self, number: u64, item: Item) -> Result<(), Violation> {
        self.change(|state| state.flow.receive(number, item.1.len(), item))
    }

    pub(super) fn finish(&self, items: u64, end: CallEnd) -> Result<(), Violation> {
        self.change(|state| {
            state.has_end = true;
            let Some(on_call_end) = state.on_call_end.take() else { return state.flow.finish(items, end) };
            let _ = on_call_end.send(end);
            Ok(false)
        })
    }

    /// Ends the responses of a call that continues, unless the end of the call has overtaken this one.
    fn finish_early(&self, items: u64) -> Result<(), Violation> {
        self.change(|state| {
            if state.has_end {
                return Ok(false);
            }
            state.has_end = true;
            let (on_call_end, call_end) = oneshot::channel();
            state.on_call_end = Some(on_call_end);
            state.call_end = Some(call_end);
            state.flow.finish(items, CallEnd::Status(CallStatus::Ok))
        })
    }

    pub(super) fn take_call_end(&self) -> Option<oneshot::Receiver<CallEnd>> {
        lock(&self.0).call_end.take()
    }

    pub(super) fn has_end(&self) -> bool {
        lock(&self.0).has_end
    }

    pub(super) fn on_blocked(&self, item: LargeItem) {
        let _ = self.change(|state| Ok(state.flow.on_blocked(item)));
    }

    pub(super) fn on_withdrawn(&self, item: LargeItem) {
        let mut state = lock(&self.0);
        if state.flow.on_withdrawn(item) {
            state.large = None;
        }
    }

    pub(super) fn on_credit_returned(&self, bytes: u64) -> Result<Option<Notice>, Violation> {
        let Receiving { flow, growth: Some(growth), .. } = &mut *lock(&self.0) else { return Ok(None) };
        let (window, notice) = flow.on_credit_returned(bytes, growth.tuner.windows().0)?;
        growth.tuner.on_credit_returned(bytes);
        growth.resize(window);
        Ok(notice)
    }

    /// Returns the next item if it needs a permission. An earlier, smaller permission loses its memory, so that no
    /// stream waits while it holds some.
    pub(super) fn blocked(&self) -> Option<LargeItem> {
        let mut state = lock(&self.0);
        let item = state.flow.blocked()?;
        state.large = None;
        Some(item)
    }

    /// Returns `None` if the item no longer needs the permission.
    pub(super) fn permit(&self, item: LargeItem, memory: MemoryShare) -> Option<Notice> {
        let mut state = lock(&self.0);
        if state.has_end || state.flow.blocked() != Some(item) {
            return None;
        }
        state.large = Some(memory);
        Some(state.flow.permit(item))
    }

    /// Ends the stream after the items that have arrived in order, unless it is complete.
    pub(super) fn cut(&self, end: CallEnd) {
        let _ = self.change(|state| {
            state.has_end = true;
            if let Some(on_call_end) = state.on_call_end.take() {
                let _ = on_call_end.send(end.clone());
            }
            state.flow.abort(end);
            Ok(true)
        });
    }

    /// Drops the unread items and all later ones, because the reader has gone.
    pub(super) fn discard(&self) {
        let _ = self.change(|state| {
            state.has_end = true;
            state.flow.discard(CallEnd::Status(CallStatus::Cancelled));
            Ok(false)
        });
    }

    /// Takes the end of a stream that failed before its first item.
    pub(super) fn take_failure(&self) -> Option<CallEnd> {
        lock(&self.0).flow.take_early_end(|end| !matches!(end, CallEnd::Status(CallStatus::Ok)))
    }

    /// Returns the first credit limit.
    pub(super) fn limit(&self) -> u64 {
        lock(&self.0).flow.limit()
    }

    /// Returns the next item, and a notice for the sender. `tune` gets the consumed bytes and the window when more
    /// credit is due, and returns the new window.
    pub(super) fn poll_take(
        &self,
        waker: &Waker,
        tune: impl FnOnce(&mut Growth, u64, u64) -> u64,
    ) -> (Poll<Result<Item, CallEnd>>, Option<Notice>) {
        let mut state = lock(&self.0);
        let Receiving { flow, reader, growth, large, .. } = &mut *state;
        let (next, notice) =
            flow.take(|consumed, window| growth.as_mut().map_or(window, |growth| tune(growth, consumed, window)));
        let polled = match next {
            NextItem::Item(item) => {
                *large = None;
                Poll::Ready(Ok(item))
            }
            NextItem::End(end) => Poll::Ready(Err(end)),
            NextItem::Pending => {
                if let Some(growth) = growth {
                    growth.tuner.on_empty();
                }
                *reader = Some(waker.clone());
                Poll::Pending
            }
        };
        state.release_if_exhausted();
        (polled, notice)
    }
}

/// Credit of a sender, and the frames that wait for the QUIC stream of its items. Only one task may send.
#[derive(Debug)]
pub(crate) struct SentItems {
    state: Mutex<Sending>,
    /// Notified when the writer has frames, or must finish.
    writable: Notify,
    aborted: LazyNotify,
}

#[derive(Debug)]
struct Sending {
    flow: ItemSender,
    batch: Option<Batch>,
    /// Sender that waits for credit, or for the writer.
    sender: Option<Waker>,
    /// Size of the last batch, which the next one probably has too.
    last_size: usize,
    /// Whether a connection writes the frames, or the call queue has them for the next one.
    has_writer: bool,
    /// Whether the writer has a batch without a permit. The stream then starts no other.
    is_writing_short: bool,
    /// Whether the sender has found credit for an item, and has not queued it yet.
    is_sending: bool,
    is_aborted: bool,
}

/// Frames that are passed to QUIC together.
#[derive(Debug)]
pub(crate) struct Batch {
    frames: Vec<u8>,
    /// Body of the last frame, if it is large.
    pub(crate) body: Bytes,
    /// Start of the last frame, if more bytes may join its body.
    open: Option<usize>,
    /// Limits the number of full batches in a session.
    permit: Option<OwnedSemaphorePermit>,
}

impl Batch {
    fn is_full(&self) -> bool {
        self.frames.len() + self.body.len() >= if self.permit.is_some() { FULL_BATCH } else { SHORT_BATCH }
    }

    /// Takes the frames before the large body.
    pub(crate) fn take_frames(&mut self) -> Bytes {
        let frames = std::mem::take(&mut self.frames);
        // QUIC keeps the buffer, and limits only its length.
        if 2 * frames.len() >= frames.capacity() {
            return buffers::share(frames);
        }
        let copy = Bytes::copy_from_slice(&frames);
        buffers::recycle(frames);
        copy
    }
}

/// Result of [`SentItems::push`].
pub(super) enum Pushed {
    Queued,
    /// The frame is queued, and the call queue must pass it to a connection.
    NeedsWriter,
    Ended,
}

impl SentItems {
    pub(super) fn new(flow: ItemSender) -> Arc<Self> {
        let state = Mutex::new(Sending {
            flow,
            batch: None,
            sender: None,
            last_size: 0,
            has_writer: false,
            is_writing_short: false,
            is_sending: false,
            is_aborted: false,
        });
        Arc::new(Self { state, writable: Notify::new(), aborted: LazyNotify::default() })
    }

    /// Changes the state, and wakes the sender.
    fn change<T>(&self, change: impl FnOnce(&mut Sending) -> T) -> T {
        let mut state = lock(&self.state);
        let result = change(&mut state);
        let sender = state.sender.take();
        drop(state);
        if let Some(sender) = sender {
            sender.wake();
        }
        result
    }

    /// Returns `Ready` if an item with a body of this size can be sent, and after the end. `on_blocked` gets an item
    /// that needs the permission of the reader.
    pub(super) fn poll_sendable(&self, waker: &Waker, body: usize, on_blocked: impl FnOnce(LargeItem)) -> Poll<()> {
        let mut state = lock(&self.state);
        let is_full = state.batch.as_ref().map_or(state.is_writing_short, Batch::is_full);
        if state.flow.has_ended() || state.flow.may_send(body) && !is_full {
            state.is_sending = true;
            return Poll::Ready(());
        }
        state.is_sending = false;
        state.sender = Some(waker.clone());
        let blocked = state.flow.take_blocked(body);
        drop(state);
        if let Some(item) = blocked {
            on_blocked(item);
        }
        Poll::Pending
    }

    /// See [`ItemSender::take_unused`].
    pub(super) fn take_unused(&self) -> Option<Unused> {
        let mut state = lock(&self.state);
        if state.is_sending {
            return None;
        }
        let unused = state.flow.take_unused()?;
        drop(state);
        // A waiting sender may need a permission now.
        self.change(|_| Some(unused))
    }

    pub(super) fn has_credit(&self) -> bool {
        lock(&self.state).flow.may_send(0)
    }

    pub(super) fn on_notice(&self, notice: Notice) {
        self.change(|state| state.flow.on_notice(notice));
    }

    /// Returns the number of an item that is sent in another way than in a batch, or `None` after the end.
    pub(super) fn number(&self, body: usize) -> Option<u64> {
        lock(&self.state).flow.send(body)
    }

    /// Adds bytes to the last item, if it is borrowed and still queued, and its frame stays within `max` bytes.
    pub(super) fn extend(&self, bytes: &[u8], max: usize) -> bool {
        let Sending { flow, batch, is_sending, .. } = &mut *lock(&self.state);
        let Some(Batch { frames, open: Some(start), .. }) = batch else { return false };
        let fits = frames.len() - *start + bytes.len() <= max.min(FULL_BATCH + 1024) && flow.extend(bytes.len());
        if fits {
            *is_sending = false;
            frames.extend_from_slice(bytes);
            CallHeader::set_len(&mut frames[*start..]);
        }
        fits
    }

    /// Queues an item. `head` gets its number.
    pub(super) fn push(
        &self,
        permit: impl FnOnce() -> Option<OwnedSemaphorePermit>,
        body: Body<'_>,
        head: impl FnOnce(u64) -> CallHeader,
    ) -> Pushed {
        let Sending { flow, batch, last_size, has_writer, is_sending, .. } = &mut *lock(&self.state);
        *is_sending = false;
        if flow.has_ended() {
            return Pushed::Ended;
        }
        let batch = match batch {
            Some(batch) => batch,
            None => {
                let permit = permit();
                self.writable.notify_one();
                let is_transfer = permit.is_some() && *last_size >= FULL_BATCH / 8;
                let frames = buffers::take(if is_transfer { BATCH_CAPACITY } else { SHORT_BATCH.min(*last_size) });
                batch.insert(Batch { frames, body: Bytes::new(), open: None, permit })
            }
        };
        debug_assert!(batch.body.is_empty(), "the sender waits while the batch is full");
        let head = head(flow.send(body.len()).expect("the stream has not ended"));
        let start = batch.frames.len();
        batch.open = matches!(body, Body::Borrowed(_)).then_some(start);
        match body {
            Body::Borrowed(bytes) => {
                head.put_open(&mut batch.frames);
                batch.frames.extend_from_slice(bytes);
                CallHeader::set_len(&mut batch.frames[start..]);
            }
            Body::Shared(body) => {
                head.put(&mut batch.frames, body.len());
                if body.len() < FULL_BATCH { batch.frames.extend_from_slice(body) } else { batch.body = body.clone() }
            }
        }
        if std::mem::replace(has_writer, true) { Pushed::Queued } else { Pushed::NeedsWriter }
    }

    /// Ends the stream. Its queued items are still written. Returns the number of all items.
    pub(super) fn end(&self) -> u64 {
        let items = self.change(|state| state.flow.end());
        self.writable.notify_one();
        items
    }

    /// Ends the stream and drops its queued items, because the reader has gone.
    pub(super) fn abort(&self) {
        self.change(|state| {
            state.flow.end();
            state.batch = None;
            state.is_aborted = true;
        });
        self.aborted.notify();
    }

    pub(crate) fn is_aborted(&self) -> bool {
        lock(&self.state).is_aborted
    }

    // Used by the writer.

    pub(crate) async fn aborted(&self) {
        self.aborted.wait_until(|| self.is_aborted()).await;
    }

    pub(crate) async fn writable(&self) {
        self.writable.notified().await;
    }

    /// Takes the queued frames. Also returns whether they are the last ones for this writer: the stream has ended, or
    /// `is_leaving`, so that later frames get another writer.
    pub(crate) fn take(&self, is_leaving: bool) -> (Option<Batch>, bool) {
        self.change(|state| {
            state.has_writer = !is_leaving;
            let batch = state.batch.take();
            if let Some(batch) = &batch {
                state.last_size = batch.frames.len();
            }
            state.is_writing_short = !is_leaving && batch.as_ref().is_some_and(|batch| batch.permit.is_none());
            (batch, is_leaving || state.flow.has_ended())
        })
    }
}

/// Items that wait for a QUIC stream, with the frames that it starts with.
#[derive(Debug)]
pub(crate) struct NewStream {
    pub(crate) declaration: Bytes,
    pub(crate) items: Arc<SentItems>,
}

/// Items of a streaming call on the side of its caller.
#[derive(Clone, Debug)]
pub(crate) struct CallerItems {
    pub(super) kind: CallKind,
    pub(super) account: Account,
    /// A single response is its only item.
    pub(super) responses: Arc<ReceivedItems>,
    pub(super) requests: Option<Arc<SentItems>>,
}

impl CallerItems {
    /// Handles the end of the call after `items` responses.
    pub(crate) fn finish(&self, items: u64, end: CallEnd) -> Result<(), Violation> {
        // A sender that the abort wakes must find the reason.
        self.responses.finish(items, end).map(|()| self.stop_requests())
    }

    /// Handles the end of the responses before the end of the call. Without open requests, nothing can depend on it, so
    /// the reader waits for the result of the handler instead.
    pub(crate) fn end_responses(&self, items: u64) -> Result<(), Violation> {
        let is_open = self.requests.as_ref().is_some_and(|requests| !lock(&requests.state).flow.has_ended());
        if is_open && self.kind == CallKind::BidiStream { self.responses.finish_early(items) } else { Ok(()) }
    }

    /// Handles the single response of the call.
    pub(crate) fn respond(&self, response: Item) -> Result<(), Violation> {
        self.responses.arrived(0, response).and_then(|()| self.finish(1, CallEnd::Status(CallStatus::Ok)))
    }

    pub(super) fn stop_requests(&self) {
        if let Some(requests) = &self.requests {
            requests.abort();
        }
    }
}

/// Items of a call on the side of its handler. A unary call has none.
#[derive(Clone, Debug, Default)]
pub(crate) struct CalleeItems {
    pub(super) requests: Option<Arc<ReceivedItems>>,
    pub(super) responses: Option<Arc<SentItems>>,
}

impl CalleeItems {
    /// Ends both directions, because the caller has gone.
    pub(super) fn cut(&self, end: CallEnd) {
        if let Some(requests) = &self.requests {
            requests.cut(end.clone());
        }
        if let Some(responses) = &self.responses {
            responses.abort();
        }
    }
}
