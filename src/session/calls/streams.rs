//! The two ends of a stream of items. The other end is on this node or on the peer of a session.

use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::{Poll, Waker};

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::codec::Format;
use crate::proto::streams::{ItemReceiver, ItemSender, LargeItem, Notice, WindowTuner};
use crate::session::Session;
use crate::session::calls::EncodedValue;
use crate::session::calls::items::{
    CallEnd, CallKind, CalleeItems, CallerItems, Growth, Item, NewStream, Pushed, ReceivedItems, SentItems,
};
use crate::session::handlers::Account;
use crate::session::lane::Direction;
use crate::session::outbox::Body;
use crate::session::schemas::{TypeInfo, Usage};
use crate::util::clock::now;
use crate::wire::{CallHeader, CallSchemaRef, CallStatus};

/// Initial window of the streamed requests of a peer, in bytes. It is small, because the peer decides how many streams
/// there are.
pub(crate) const REQUEST_WINDOW: u64 = 16 * 1024;

/// Location of the other end of a stream.
#[derive(Clone, Debug)]
enum Far<T> {
    Local(T),
    Peer { session: Arc<Session>, id: u64, direction: Direction },
}

/// Sending end of a stream.
#[derive(Debug)]
pub(crate) struct ItemWriter {
    items: Arc<SentItems>,
    reader: Far<Arc<ReceivedItems>>,
    /// Schema of the items, and its declaration for their QUIC stream.
    schema: OnceLock<(CallSchemaRef, Bytes)>,
}

/// Reading end of a stream.
#[derive(Clone, Debug)]
pub(crate) struct ItemReader {
    items: Arc<ReceivedItems>,
    writer: Far<Arc<SentItems>>,
    account: Account,
}

/// Streams of one side of a call.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    pub(crate) writer: Option<ItemWriter>,
    pub(crate) reader: Option<ItemReader>,
}

impl CallerItems {
    /// Creates the items of a call whose responses have this initial window. `session` is absent for a call to this
    /// node.
    pub(crate) fn new(kind: CallKind, account: Account, window: u64, session: Option<&Session>) -> Self {
        let growth = session.map(|session| growth(session, window, window));
        let requests = kind.streams_requests().then(|| match session {
            Some(_) => ItemSender::new(0).strict(),
            None => ItemSender::new(0),
        });
        Self {
            kind,
            account,
            responses: ReceivedItems::new(ItemReceiver::new(window), growth),
            requests: requests.map(SentItems::new),
        }
    }

    /// Returns the caller's streams of a call to a peer.
    pub(crate) fn to_peer(&self, session: &Arc<Session>, id: u64) -> (Option<ItemWriter>, ItemReader) {
        let writer =
            self.requests.clone().map(|items| ItemWriter::new(items, Far::peer(session, id, Direction::Request)));
        let handler = Far::peer(session, id, Direction::Response);
        (writer, ItemReader { items: self.responses.clone(), writer: handler, account: self.account })
    }

    /// Returns the streams of the caller and of the handler of a call to this node.
    pub(crate) fn to_own_node(&self, window: u64) -> ((Option<ItemWriter>, ItemReader), Streams) {
        let connect = |sent: Arc<SentItems>, received: Arc<ReceivedItems>| {
            let reader =
                ItemReader { items: received.clone(), writer: Far::Local(sent.clone()), account: self.account };
            (ItemWriter::new(sent, Far::Local(received)), reader)
        };
        let (writer, responses) = connect(SentItems::new(ItemSender::new(window)), self.responses.clone());
        let requests =
            self.requests.clone().map(|sent| connect(sent, ReceivedItems::new(ItemReceiver::new(window), None)));
        let (requests, reader) = requests.unzip();
        ((requests, responses), Streams { writer: self.kind.streams_responses().then_some(writer), reader })
    }
}

impl CalleeItems {
    /// Creates the items of a peer's call. `limit` is the credit for streamed responses, and `window` the usual window.
    pub(crate) fn new(kind: CallKind, limit: u64, window: u64, session: &Session) -> Self {
        let initial = window.min(REQUEST_WINDOW);
        let requests =
            || ReceivedItems::new(ItemReceiver::new(initial).strict(), Some(growth(session, initial, window)));
        Self {
            requests: kind.streams_requests().then(requests),
            responses: kind.streams_responses().then(|| SentItems::new(ItemSender::new(limit))),
        }
    }

    /// Returns the streams of the handler.
    pub(crate) fn streams(&self, session: &Arc<Session>, id: u64, account: Account) -> Streams {
        let responses = self.responses.clone();
        let requests = self.requests.clone();
        Streams {
            writer: responses.map(|items| ItemWriter::new(items, Far::peer(session, id, Direction::Response))),
            reader: requests.map(|items| ItemReader {
                items,
                writer: Far::peer(session, id, Direction::Request),
                account,
            }),
        }
    }
}

fn growth(session: &Session, initial: u64, usual: u64) -> Growth {
    Growth {
        tuner: WindowTuner::new(initial, usual, now()),
        usual: session.budgets.stream_windows.empty_share(session.source),
        beyond: session.budgets.large_stream_windows.empty_share(session.source),
    }
}

impl<T> Far<T> {
    fn peer(session: &Arc<Session>, id: u64, direction: Direction) -> Self {
        Self::Peer { session: session.clone(), id, direction }
    }
}

impl ItemWriter {
    fn new(items: Arc<SentItems>, reader: Far<Arc<ReceivedItems>>) -> Self {
        Self { items, reader, schema: OnceLock::new() }
    }

    /// Sends an item. Waits for credit. Returns false if the stream has ended.
    ///
    /// # Cancel safety
    /// If the future is dropped, nothing is sent.
    pub(crate) async fn send(&self, value: EncodedValue) -> bool {
        poll_fn(|context| self.poll_sendable(context.waker(), value.body.len())).await;
        self.try_send(value.kind, Body::Shared(&value.body))
    }

    /// Returns `Ready` if there is credit for an item with a body of this size, and after the end.
    pub(crate) fn poll_sendable(&self, waker: &Waker, body: usize) -> Poll<()> {
        self.items.poll_sendable(waker, body, |LargeItem { number, size }| {
            if let Far::Peer { session, id, .. } = &self.reader {
                session.calls().push_header(*id, &CallHeader::RequestBlocked { id: *id, number, size });
            }
        })
    }

    /// Sends an item after [`poll_sendable`](Self::poll_sendable). Returns false if the stream has ended.
    /// Borrowed bodies are parts of a stream of bytes, and may be joined.
    pub(crate) fn try_send(&self, kind: TypeInfo, body: Body<'_>) -> bool {
        let len = body.len();
        let (session, id, direction) = match &self.reader {
            Far::Peer { session, id, direction } => (session, *id, *direction),
            Far::Local(reader) => {
                let item = (Arc::new(kind.call_schema(Usage::Response)), body.into_owned());
                return self.items.number(len).is_some_and(|number| reader.arrived(number, item).is_ok());
            }
        };
        let calls = session.calls();
        if let Body::Borrowed(bytes) = body
            && self.items.extend(bytes, session.max_message)
        {
            calls.count_sent(direction, 0, len);
            return true;
        }
        let (call_schema, declaration) = self.schema.get_or_init(|| calls.declare(kind.in_format(Format::Compact)));
        let call_schema = match kind.schema.format() {
            Format::Compact => call_schema,
            Format::Named => &CallSchemaRef::Literal(Box::new(kind.call_schema(Usage::Response))),
        };
        let permit = || session.calls.batches.clone().try_acquire_owned().ok();
        match self.items.push(permit, body, |number| match (direction, call_schema.clone()) {
            (Direction::Request, call_schema) => CallHeader::RequestItem { id, number, call_schema },
            (Direction::Response, call_schema) => CallHeader::StreamItem { id, number, call_schema },
        }) {
            Pushed::Ended => return false,
            Pushed::NeedsWriter => {
                calls.push_stream(NewStream { declaration: declaration.clone(), items: self.items.clone() })
            }
            Pushed::Queued => {}
        }
        calls.count_sent(direction, 1, len);
        true
    }

    /// Waits for the first credit, or until the end. Returns whether there was credit.
    pub(crate) async fn started(&self) -> bool {
        poll_fn(|context| self.poll_sendable(context.waker(), 0)).await;
        self.items.has_credit()
    }

    /// Ends a stream of responses, and returns their number. The end of the call tells the reader.
    pub(crate) fn end(&self) -> u64 {
        self.items.end()
    }

    /// Ends a stream of requests, and tells the reader.
    pub(crate) fn finish(&self) {
        let items = self.items.end();
        match &self.reader {
            // The reader has gone, and some of the items were dropped.
            _ if self.is_aborted() => {}
            Far::Local(reader) => _ = reader.finish(items, CallEnd::Status(CallStatus::Ok)),
            Far::Peer { session, id, .. } => {
                session.calls().push_header(*id, &CallHeader::RequestEnd { id: *id, items })
            }
        }
    }

    /// Returns whether the reader has gone.
    pub(crate) fn is_aborted(&self) -> bool {
        self.items.is_aborted()
    }
}

impl ItemReader {
    /// Returns the next item, or the end of the stream.
    pub(crate) fn poll_next(&self, waker: &Waker) -> Poll<Result<Item, CallEnd>> {
        let (polled, notice) =
            self.items.poll_take(waker, |growth, consumed, window| self.tune(growth, consumed, window));
        if let Some(notice) = notice {
            self.notify(notice);
        }
        polled
    }

    /// Returns the next window, as far as the budget of the node allows it.
    fn tune(&self, growth: &mut Growth, consumed: u64, window: u64) -> u64 {
        let Far::Peer { session, .. } = &self.writer else { return window };
        let wanted = growth.tuner.on_credit_due(consumed, window, now(), || session.rtt());
        wanted.map_or(window, |wanted| growth.resize(wanted))
    }

    /// Reserves the memory for the reader of the QUIC stream. Returns false if the budget is exhausted.
    pub(crate) fn try_reserve(&self) -> bool {
        match &self.writer {
            Far::Local(_) => true,
            Far::Peer { session, .. } => self.items.try_reserve(&session.readers, self.account),
        }
    }

    /// Returns whether further items may be sent and read.
    pub(crate) fn is_open(&self) -> bool {
        !self.items.has_end()
    }

    /// Returns the end of a call whose responses have ended before it.
    pub(crate) fn take_call_end(&self) -> Option<oneshot::Receiver<CallEnd>> {
        self.items.take_call_end()
    }

    /// Drops the unread items and all later ones, and returns their memory.
    pub(crate) fn discard(&self) {
        self.items.discard();
    }

    /// Returns the next item if its sender waits for a permission.
    pub(crate) fn blocked(&self) -> Option<LargeItem> {
        self.items.blocked()
    }

    /// Waits for memory for a [`blocked`](Self::blocked) item, and then lets the peer send it.
    pub(crate) async fn permit(self, item: LargeItem) {
        let Far::Peer { session, .. } = &self.writer else { return };
        let bytes = item.size.min(session.max_message as u64) as usize;
        let budget = match self.account {
            Account::Application => &session.budgets.large_requests,
            Account::Library => &session.budgets.library_requests,
        };
        let _turn = session.calls.large_requests[self.account as usize].enter(bytes).await;
        let memory = budget.take(session.source, bytes).await;
        if let Some(notice) = self.items.permit(item, memory) {
            self.notify(notice);
        }
    }

    fn notify(&self, notice: Notice) {
        match &self.writer {
            Far::Local(writer) => writer.on_notice(notice),
            Far::Peer { session, id, direction } => session.calls().push_notice(*direction, *id, notice),
        }
    }

    /// Grants the first credit for streamed requests, which tells the caller that its handler starts.
    pub(crate) fn start(&self) {
        self.notify(Notice::Limit(self.items.limit()));
    }

    /// Tells the sender of streamed requests that the others will not be read.
    pub(crate) fn stop(&self) {
        self.discard();
        match &self.writer {
            Far::Local(writer) => writer.abort(),
            Far::Peer { session, id, .. } => session.calls().push_header(*id, &CallHeader::StopRequests { id: *id }),
        }
    }

    /// Takes the end of a stream that failed before its first item.
    pub(crate) fn take_failure(&self) -> Option<CallEnd> {
        self.items.take_failure()
    }

    /// Ends the stream after the items that have arrived, unless it is complete.
    pub(crate) fn cut(&self, end: CallEnd) {
        self.items.cut(end);
    }
}
