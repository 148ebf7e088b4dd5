//! Use of tokio's cooperative budget by operations whose first poll fixes the order of their messages.
//!
//! They must not yield before that, because tokio wakes such futures in another order.

use std::pin::pin;
use std::task::{Context, Waker};

use tokio::task::coop::consume_budget;

/// Uses a part of the budget of the task, without yielding.
pub(crate) fn use_budget() {
    let _ = pin!(consume_budget()).poll(&mut Context::from_waker(Waker::noop()));
}
