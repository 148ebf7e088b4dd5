//! Items of a streaming call: its streamed requests or responses, between their sender or reader and the connection.

use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit};

use crate::budget::MemoryShare;
use crate::buffers;
use crate::proto::calls::{ItemReceiver, ItemSender, LargeItem, NextItem, Notice, Violation, WindowTuner};
use crate::session::handlers::LazyNotify;
use crate::session::outbox::Body;
use crate::sync::lock;
use crate::wire::{CallHeader, CallSchema, CallStatus, Explanation};

/// Size from which a [`Batch`] is full, and from which a body is not copied into it, in bytes. Seven writes of
/// `tokio::io::copy` reach it, and their frame is small enough not to wait for memory at the receiver.
const FULL_BATCH: usize = 56 * 1024;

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
}

/// Growth of a window, with its memory.
#[derive(Debug)]
pub(super) struct Growth {
    pub(super) tuner: WindowTuner,
    pub(super) memory: [Vec<MemoryShare>; 2],
}

impl ReceivedItems {
    pub(super) fn new(flow: ItemReceiver<Item, CallEnd>, growth: Option<Growth>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Receiving { flow, reader: None, growth })))
    }

    /// Changes the flow, and wakes the reader if `change` returns true.
    fn change(
        &self,
        change: impl FnOnce(&mut ItemReceiver<Item, CallEnd>) -> Result<bool, Violation>,
    ) -> Result<(), Violation> {
        let mut state = lock(&self.0);
        let reader = if change(&mut state.flow)? { state.reader.take() } else { None };
        drop(state);
        reader.into_iter().for_each(Waker::wake);
        Ok(())
    }

    pub(super) fn arrived(&self, number: u64, item: Item) -> Result<(), Violation> {
        self.change(|flow| flow.receive(number, item.1.len(), item))
    }

    pub(super) fn finish(&self, items: u64, end: CallEnd) -> Result<(), Violation> {
        self.change(|flow| flow.finish(items, end))
    }

    pub(super) fn on_blocked(&self, item: LargeItem) {
        let _ = self.change(|flow| Ok(flow.on_blocked(item)));
    }

    pub(super) fn blocked(&self) -> Option<LargeItem> {
        lock(&self.0).flow.blocked()
    }

    pub(super) fn permit(&self, item: LargeItem) -> Notice {
        lock(&self.0).flow.permit(item)
    }

    /// Ends the stream after the items that have arrived in order, unless it is complete.
    pub(super) fn cut(&self, end: CallEnd) {
        let _ = self.change(|flow| {
            flow.abort(end);
            Ok(true)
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
        let Receiving { flow, reader, growth } = &mut *lock(&self.0);
        let (next, notice) =
            flow.take(|consumed, window| growth.as_mut().map_or(window, |growth| tune(growth, consumed, window)));
        let polled = match next {
            NextItem::Item(item) => Poll::Ready(Ok(item)),
            NextItem::End(end) => Poll::Ready(Err(end)),
            NextItem::Pending => {
                growth.iter_mut().for_each(|growth| growth.tuner.on_empty());
                *reader = Some(waker.clone());
                Poll::Pending
            }
        };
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
    /// Limits the number of batches in a session.
    _permit: OwnedSemaphorePermit,
}

impl Batch {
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
    /// Nothing was queued, because the frame starts a batch.
    NeedsPermit,
    Ended,
}

impl SentItems {
    pub(super) fn new(flow: ItemSender) -> Arc<Self> {
        let state =
            Mutex::new(Sending { flow, batch: None, sender: None, last_size: 0, has_writer: false, is_aborted: false });
        Arc::new(Self { state, writable: Notify::new(), aborted: LazyNotify::default() })
    }

    /// Changes the state, and wakes the sender.
    fn change<T>(&self, change: impl FnOnce(&mut Sending) -> T) -> T {
        let mut state = lock(&self.state);
        let (result, sender) = (change(&mut state), state.sender.take());
        drop(state);
        sender.into_iter().for_each(Waker::wake);
        result
    }

    /// Returns `Ready` if an item with a body of this size can be sent, and after the end. `on_blocked` gets an item
    /// that needs the permission of the reader.
    pub(super) fn poll_sendable(&self, waker: &Waker, body: usize, on_blocked: impl FnOnce(LargeItem)) -> Poll<()> {
        let mut state = lock(&self.state);
        let is_full = state.batch.as_ref().is_some_and(|batch| batch.frames.len() + batch.body.len() >= FULL_BATCH);
        if state.flow.has_ended() || state.flow.may_send(body) && !is_full {
            return Poll::Ready(());
        }
        state.sender = Some(waker.clone());
        let blocked = state.flow.take_blocked(body);
        drop(state);
        blocked.map(on_blocked);
        Poll::Pending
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
        let Sending { flow, batch, .. } = &mut *lock(&self.state);
        let Some(Batch { frames, open: Some(start), .. }) = batch else { return false };
        let fits = frames.len() - *start + bytes.len() <= max.min(FULL_BATCH + 1024) && flow.extend(bytes.len());
        if fits {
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
        let Sending { flow, batch, last_size, has_writer, .. } = &mut *lock(&self.state);
        if flow.has_ended() {
            return Pushed::Ended;
        }
        let batch = match batch {
            Some(batch) => batch,
            None => {
                let Some(_permit) = permit() else { return Pushed::NeedsPermit };
                self.writable.notify_one();
                let frames = buffers::take(if *last_size < FULL_BATCH / 8 { *last_size } else { BATCH_CAPACITY });
                batch.insert(Batch { frames, body: Bytes::new(), open: None, _permit })
            }
        };
        debug_assert!(batch.body.is_empty(), "the sender waits while the batch is full");
        let (head, start) = (head(flow.send(body.len()).expect("the stream has not ended")), batch.frames.len());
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
            (state.batch, state.is_aborted) = (None, true);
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
            let batch = state.batch.take().inspect(|batch| state.last_size = batch.frames.len());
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

    /// Handles the single response of the call.
    pub(crate) fn respond(&self, response: Item) -> Result<(), Violation> {
        self.responses.arrived(0, response).and_then(|()| self.finish(1, CallEnd::Status(CallStatus::Ok)))
    }

    pub(super) fn stop_requests(&self) {
        self.requests.iter().for_each(|requests| requests.abort());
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
        self.requests.iter().for_each(|requests| requests.cut(end.clone()));
        self.responses.iter().for_each(|responses| responses.abort());
    }
}
