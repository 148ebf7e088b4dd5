//! The task that calls one publisher, again and again until it has ended.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use distribute::__companion::{Backoff, BackoffPolicy, Grade, response_time};
use distribute::MailboxId;
use distribute::error::{CallError, SendError};
use distribute::membership::MemberState;
use distribute::rpc::{RequestSender, ResponseStream};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::state::State;
use crate::TARGET;
use crate::protocol::{FOLLOW, Hello, Open, Request, Response, Violation};
use crate::router::link::{Link, Next};
use crate::router::page::PageReader;

/// The pause grows while calls fail at once.
const CALLS: BackoffPolicy = BackoffPolicy {
    operation: "subscription to a feed",
    first: Duration::from_millis(50),
    longest: Duration::from_secs(1),
};

/// Time limit for the start of a call. The limits of dials and sessions usually end it sooner.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Time for which the report of progress waits for more, unless a flush needs it.
const REPORT_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Violation(#[from] Violation),
}

enum Ending {
    /// The publisher has ended. Has the number of its last publication, if that is known.
    Publisher(Option<u64>),
    /// A subscription needs a new call.
    Restart,
    /// The delay of the hello would let a subscription start too early.
    LateHello,
}

type Streams = (RequestSender<Request>, ResponseStream<Response>);

/// Removes a publisher from the health when its task ends or is aborted.
struct HealthGuard<'a>(&'a State, &'a MailboxId);

impl Drop for HealthGuard<'_> {
    fn drop(&mut self) {
        self.0.change_health(|health| {
            health.overloaded.set(self.1, false);
            health.without_latest.set(self.1, false);
        });
    }
}

pub(super) async fn follow(state: Arc<State>, publisher: MailboxId, mut is_listed: watch::Receiver<bool>) {
    let mut backoff = Backoff::new(&state.node, CALLS);
    let _health = HealthGuard(&state, &publisher);
    let mut takes_late_hello = false;
    let last = loop {
        let started = Instant::now();
        let error = match call(&state, &publisher, std::mem::take(&mut takes_late_hello)).await {
            Ok(Ending::Publisher(last)) => break last,
            Ok(Ending::Restart) => continue,
            Ok(Ending::LateHello) => {
                // The path may be that slow.
                takes_late_hello = true;
                continue;
            }
            // A drained node has no publishers.
            Err(Failure::Call(CallError::ShuttingDown)) => break None,
            Err(Failure::Call(CallError::NotSent(SendError::Shutdown))) => return state.stop(),
            Err(error) => error,
        };
        state.change_health(|health| {
            health.overloaded.set(&publisher, matches!(error, Failure::Call(CallError::Overloaded)));
            health.without_latest.set(&publisher, false);
        });
        if state.with_link(&publisher, Link::on_call_failed) == Some(true) {
            tracing::info!(target: TARGET, feed = state.feed, %publisher, error = error.to_string(), "feed interrupted");
        }
        if started.elapsed() > CALLS.longest {
            backoff.reset();
        }
        backoff.wait(&error).await;
        if !may_return(&state, &publisher, &mut is_listed).await {
            break None;
        }
    };
    state.with_router(|router| router.remove_publisher(&publisher, last));
}

/// Waits while the node of a publisher is dead. Returns false if that node has left, is superseded or is forgotten.
async fn may_return(state: &State, publisher: &MailboxId, is_listed: &mut watch::Receiver<bool>) -> bool {
    let node = publisher.node();
    while !state.has_stopped() {
        if *is_listed.borrow_and_update() {
            return true;
        }
        match state.node.membership().member(node.name()).filter(|member| member.id == *node).map(|member| member.state)
        {
            None | Some(MemberState::Left) => return false,
            Some(MemberState::Dead) => _ = timeout(CALLS.longest, is_listed.changed()).await,
            Some(_) => return true,
        }
    }
    false
}

async fn open(state: &State, publisher: &MailboxId) -> Result<Streams, CallError> {
    let open = Open {
        feed: state.feed.clone(),
        publisher: publisher.serial(),
        is_untyped: state.is_untyped,
        max_message_size: state.node.config().max_message_size as u64,
        shares_sweeps: true,
    };
    state.node.call_bidi_stream(publisher.node(), FOLLOW, open).start_timeout(START_TIMEOUT).await
}

async fn call(state: &State, publisher: &MailboxId, takes_late_hello: bool) -> Result<Ending, Failure> {
    let asked = state.now();
    let due = asked + response_time(&state.node, publisher.node(), Grade::Silent);
    let (requests, mut responses) = open(state, publisher).await?;
    let needs_age =
        |hello| state.with_link(publisher, |link, queues| link.needs_age(hello, asked, queues)) == Some(true);
    match responses.next().await.transpose()? {
        Some(Response::Hello(hello)) if !takes_late_hello && state.now() > due && needs_age(hello) => {
            Ok(Ending::LateHello)
        }
        Some(Response::Hello(hello)) => exchange(state, publisher, hello, (requests, responses)).await,
        Some(_) => Err(Violation.into()),
        None => Ok(Ending::Publisher(None)),
    }
}

async fn exchange(
    state: &State,
    publisher: &MailboxId,
    hello: Hello,
    (requests, responses): Streams,
) -> Result<Ending, Failure> {
    state.change_health(|health| {
        health.overloaded.set(publisher, false);
        health.without_latest.set(publisher, !hello.keeps_latest);
    });
    state.with_link(publisher, |link, queues| link.on_call_started(hello, state.now(), queues));
    // The publisher reads no requests while it waits for this node to read, so neither half may wait for the other.
    tokio::select! {
        biased;
        failed = write(state, publisher, requests) => failed.map(|never| match never {}),
        ended = read(state, publisher, responses) => ended,
    }
}

async fn read(
    state: &State,
    publisher: &MailboxId,
    mut responses: ResponseStream<Response>,
) -> Result<Ending, Failure> {
    let mut reader = PageReader::new(publisher.clone());
    while let Some(response) = responses.next().await.transpose()? {
        if let Response::Ping = response {
            state.with_link(publisher, Link::on_ping);
            continue;
        }
        let Some(checked) = reader.read(response)? else { continue };
        let last = checked.page.is_last.then_some(checked.page.newest);
        let is_large = checked.records.len() > 1;
        let handled =
            state.with_link(publisher, |link, queues| link.on_page(&checked, queues).map(|()| link.is_unresponsive()));
        let needs_restart = handled.transpose()? == Some(true);
        if last.is_some() {
            return Ok(Ending::Publisher(last));
        }
        if needs_restart {
            return Ok(Ending::Restart);
        }
        if is_large {
            // The subscriptions may need this thread to make room.
            tokio::task::yield_now().await;
        }
    }
    Ok(Ending::Publisher(None))
}

async fn write(
    state: &State,
    publisher: &MailboxId,
    mut requests: RequestSender<Request>,
) -> Result<Infallible, Failure> {
    let mut report = None;
    loop {
        let request = poll_fn(|context| poll_request(state, publisher, &mut report, context)).await;
        match requests.send(request).await {
            Ok(()) => {}
            // The responses have the reason.
            Err(SendError::StreamClosed) => pending().await,
            Err(error) => return Err(CallError::from(error).into()),
        }
    }
}

/// `report` ends when the next report of progress is due.
fn poll_request(
    state: &State,
    publisher: &MailboxId,
    report: &mut Option<Pin<Box<Sleep>>>,
    context: &mut Context<'_>,
) -> Poll<Request> {
    loop {
        let is_due = report.as_mut().is_some_and(|delay| delay.as_mut().poll(context).is_ready());
        match state.with_link(publisher, |link, _| link.next_request(is_due, context.waker())) {
            Some(Next::Send(request)) => {
                report.take_if(|_| matches!(request, Request::Progress(_)));
                return Poll::Ready(request);
            }
            Some(Next::ReportLater) if report.is_none() => *report = Some(Box::pin(sleep(REPORT_DELAY))),
            _ => return Poll::Pending,
        }
    }
}
