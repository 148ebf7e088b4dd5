//! Writes a stream as server-sent events.
//!
//! A task drives the stream, because hyper does not poll a body whose reader has stalled. Its timers would never fire, and its
//! subscriptions would keep their memory.

use std::convert::Infallible;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use distribute::Effect;
use distribute::trace::TraceContext;
use futures_util::future::{BoxFuture, Either};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::Instrument;

use crate::EVENT_STREAM;
use crate::failure::{Code, Failure, Route, catch_panic};
use crate::slots::Slot;

/// Longest silence. `bridge.js` gives up after three times as long.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Longest wait for a reader to take an event.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of events that wait for the connection.
const EVENT_CAPACITY: usize = 4;

/// Size in bytes from which an event waits alone. A slow client would otherwise get old values.
const LARGE_EVENT: usize = 4 << 10;

/// Longest wait for the refusal of a streaming call, before the response starts.
const REFUSAL_TIME: Duration = Duration::from_millis(250);

const COMMENT: &str = ":\n\n";

/// The last two keep proxies from collecting events.
const HEADERS: [(&str, &str); 3] =
    [("content-type", EVENT_STREAM), ("cache-control", "no-store, no-transform"), ("x-accel-buffering", "no")];

/// The values of a handler, as JSON.
pub(crate) type Items = BoxStream<'static, Result<String, Failure>>;

/// Marks a response that sends a last event when its server stops.
#[derive(Clone)]
pub(crate) struct EndsItself;

pub(crate) struct EventStream {
    pub(crate) route: Arc<Route>,
    pub(crate) items: Items,
    /// Completes when the stream must end.
    pub(crate) interruption: BoxFuture<'static, Failure>,
    pub(crate) slot: Slot,
}

impl EventStream {
    pub(crate) fn start(self) -> Response {
        let (sender, mut receiver) = mpsc::channel(EVENT_CAPACITY);
        let task = tokio::spawn(in_trace(TraceContext::current(), self.run(sender)).in_current_span());
        // Some proxies and browsers pass on the head only with the first bytes of the body.
        let first = stream::iter([COMMENT.to_owned()]);
        let items = stream::poll_fn(move |context| receiver.poll_recv(context));
        let last = task.map(Result::unwrap_or_default).into_stream();
        let events = first.chain(items).chain(last);
        (HEADERS, Extension(EndsItself), Body::from_stream(events.map(Ok::<_, Infallible>))).into_response()
    }

    /// Returns the last event, for which the channel may have no room.
    async fn run(self, sender: mpsc::Sender<String>) -> String {
        let result = tokio::select! {
            biased;
            () = sender.closed() => Ok(()),
            failure = self.interruption => Err(failure),
            result = catch_panic(forward(self.items, &sender)) => result,
        };
        drop(self.slot);
        match result {
            Ok(()) => event("end", "null"),
            // The handler has run, also if this failure had no effect.
            Err(failure) => event("failure", &failure.with_effect(Effect::Unknown).report(Some(&self.route))),
        }
    }
}

async fn forward(mut items: Items, sender: &mpsc::Sender<String>) -> Result<(), Failure> {
    let mut needed = 1;
    loop {
        // An item is taken only when there is room for it, so that it is as recent as possible.
        let room = timeout(STALL_TIMEOUT, sender.reserve_many(needed)).await;
        let permit = room.ok().and_then(|permits| permits.ok()?.next());
        let permit = permit.ok_or_else(|| Failure::new(Code::TooSlow, "the client does not read its events"))?;
        let text = match timeout(KEEP_ALIVE_INTERVAL, items.next()).await {
            Ok(Some(item)) => event("item", &item?),
            Ok(None) => return Ok(()),
            Err(_) => COMMENT.to_owned(),
        };
        needed = if text.len() < LARGE_EVENT { 1 } else { EVENT_CAPACITY };
        permit.send(text);
    }
}

/// A callee does not confirm the start of a stream, so its refusal is the first item.
pub(crate) async fn unless_refused(mut items: Items) -> Result<Items, Failure> {
    match timeout(REFUSAL_TIME, items.next()).await {
        Ok(Some(Err(failure))) if failure.is_refusal() => Err(failure),
        Ok(Some(first)) => Ok(stream::iter([first]).chain(items).boxed()),
        Ok(None) => Ok(stream::empty().boxed()),
        Err(_) => Ok(items),
    }
}

/// Writes only ASCII. Clients disagree on the encoding of a stream, and on the characters that end a line.
fn event(name: &str, json: &str) -> String {
    let mut text = String::with_capacity(name.len() + json.len() + "event: \ndata: \n\n".len());
    text.extend(["event: ", name, "\ndata: "]);
    let mut rest = json;
    while let Some(index) = rest.bytes().position(|byte| !byte.is_ascii() || byte == b'\n' || byte == b'\r') {
        let (plain, special) = rest.split_at(index);
        let mut characters = special.chars();
        text.push_str(plain);
        match characters.next() {
            // A `RawValue` can have line breaks between its tokens.
            Some('\n' | '\r') | None => text.push(' '),
            Some(character) => {
                for unit in character.encode_utf16(&mut [0; 2]) {
                    write!(text, "\\u{unit:04x}").expect("a string takes any text");
                }
            }
        }
        rest = characters.as_str();
    }
    text.extend([rest, "\n\n"]);
    text
}

pub(crate) fn in_trace<F: Future>(trace: Option<TraceContext>, work: F) -> impl Future<Output = F::Output> {
    match trace {
        Some(trace) => Either::Left(trace.scope(work)),
        None => Either::Right(work),
    }
}
