//! Cooperation with tokio's scheduler.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use tokio::task::coop::consume_budget;

/// Uses a part of the budget of the task, without yielding.
///
/// An operation whose first poll fixes the order of its messages must not yield before that, because tokio wakes such futures
/// in another order.
pub(crate) fn use_budget() {
    let _ = pin!(consume_budget()).poll(&mut Context::from_waker(Waker::noop()));
}

/// Lets the tasks run that are ready now.
///
/// `tokio::task::yield_now` would also wait for the I/O driver, and thereby for other workers that block.
pub(crate) async fn run_ready_tasks() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
