//! The wait of a new subscription for the known publishers.

use std::cell::LazyCell;
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use distribute::__companion::{Grade, response_time, round_trip, silence};
use distribute::{MailboxId, Node};
use tokio::time::timeout;

use super::state::State;
use crate::error::FeedError;
use crate::protocol::SubscriptionId;

/// Least time between two checks of the publishers. It grows with the wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Time after which a node without a connection is silent. It may need a relay.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_ROUND_TRIPS: u32 = 20;

/// Waits until each publisher has fixed the start of a subscription, or is unreachable or unresponsive.
pub(crate) async fn wait(state: &State, id: SubscriptionId) -> Result<(), FeedError> {
    // A sum of intervals, so that a pause of this process does not count.
    let mut waited = Duration::ZERO;
    loop {
        let interval = CHECK_INTERVAL.max(waited / 8);
        if let Ok(started) = timeout(interval, poll_fn(|context| poll_started(state, id, context))).await {
            return started;
        }
        waited += interval;
        let mut publishers = state.with_router(|router| router.awaited(id));
        retain_unresponsive(&state.node, &mut publishers, waited);
        state.with_router(|router| router.skip_unresponsive(id, &publishers));
    }
}

fn retain_unresponsive(node: &Node, publishers: &mut Vec<MailboxId>, waited: Duration) {
    let longest = LazyCell::new(|| node.sessions().iter().map(|peer| round_trip(node, peer)).max().unwrap_or_default());
    publishers.retain(|publisher| match silence(node, publisher.node()) {
        Some(silence) => silence.min(waited) >= response_time(node, publisher.node(), Grade::Silent),
        None => waited >= CONNECT_TIMEOUT + CONNECT_ROUND_TRIPS * *longest,
    });
}

fn poll_started(state: &State, id: SubscriptionId, context: &Context<'_>) -> Poll<Result<(), FeedError>> {
    state.with_router(|router| match router.queues.get(id) {
        _ if state.has_stopped() => Poll::Ready(Err(FeedError::Shutdown)),
        queue if queue.unstarted == 0 => Poll::Ready(Ok(())),
        queue => {
            queue.waker = Some(context.waker().clone());
            Poll::Pending
        }
    })
}
