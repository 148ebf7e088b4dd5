//! Writes a stream as server-sent events.
//!
//! A task drives the stream, because hyper does not poll a body whose reader has stalled. Its timers would never fire, and its
//! subscriptions would keep their memory.

use std::convert::Infallible;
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
use crate::failure::{Code, Failure, catch_panic};
use crate::slots::Slot;

/// Longest silence. `bridge.js` gives up after three times as long.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Longest wait for a reader to take an event.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of events that wait for the connection.
const EVENT_CAPACITY: usize = 4;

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
    pub(crate) route: Arc<str>,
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
    loop {
        let text = match timeout(KEEP_ALIVE_INTERVAL, items.next()).await {
            Ok(Some(item)) => event("item", &item?),
            Ok(None) => return Ok(()),
            Err(_) => COMMENT.to_owned(),
        };
        if sender.send_timeout(text, STALL_TIMEOUT).await.is_err() {
            return Err(Failure::new(Code::TooSlow, "the client does not read its events"));
        }
    }
}

fn event(name: &str, json: &str) -> String {
    // A `RawValue` can have line breaks between its tokens.
    let line = json.replace('\n', " ").replace('\r', "");
    format!("event: {name}\ndata: {line}\n\n")
}

pub(crate) fn in_trace<F: Future>(trace: Option<TraceContext>, work: F) -> impl Future<Output = F::Output> {
    match trace {
        Some(trace) => Either::Left(trace.scope(work)),
        None => Either::Right(work),
    }
}
