//! A second poll for the tasks of quinn.
//!
//! An endpoint wakes itself after some work, on a slow machine after each datagram. It then usually finds the socket empty,
//! but tokio wakes another thread for each task that has woken itself.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use crate::util::sync::lock;

/// Polls a future again at once if it is woken during its poll. A wake-up during the second poll goes to the scheduler.
pub(super) struct Twice<F> {
    future: F,
    relay: Arc<Relay>,
    /// Wakes `relay`.
    waker: Waker,
}

struct Relay(Mutex<State>);

struct State {
    task: Waker,
    is_in_first_poll: bool,
    is_woken: bool,
}

impl<F> Twice<F> {
    pub(super) fn new(future: F) -> Self {
        let state = State { task: Waker::noop().clone(), is_in_first_poll: false, is_woken: false };
        let relay = Arc::new(Relay(Mutex::new(state)));
        Self { future, waker: relay.clone().into(), relay }
    }
}

impl<F: Future + Unpin> Future for Twice<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { future, relay, waker } = self.get_mut();
        let mut poll = || Pin::new(&mut *future).poll(&mut Context::from_waker(waker));
        relay.start_first_poll(context.waker());
        let polled = poll();
        let is_woken = relay.end_first_poll();
        if is_woken && polled.is_pending() { poll() } else { polled }
    }
}

impl Relay {
    fn start_first_poll(&self, task: &Waker) {
        let mut state = lock(&self.0);
        state.task.clone_from(task);
        state.is_in_first_poll = true;
    }

    /// Returns whether the future was woken meanwhile.
    fn end_first_poll(&self) -> bool {
        let mut state = lock(&self.0);
        state.is_in_first_poll = false;
        std::mem::take(&mut state.is_woken)
    }
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        let mut state = lock(&self.0);
        if state.is_in_first_poll {
            state.is_woken = true;
            return;
        }
        let task = state.task.clone();
        drop(state);
        task.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn each_second_wake_up_reaches_the_scheduler() {
        for (mut wake_ups, expected) in [(0, 1), (1, 1), (2, 2), (3, 2), (4, 3)] {
            let mut twice = Twice::new(poll_fn(|context| {
                if wake_ups == 0 {
                    return Poll::Ready(());
                }
                wake_ups -= 1;
                context.waker().wake_by_ref();
                Poll::Pending
            }));
            let mut polls = 0;
            let counted = poll_fn(|context| {
                polls += 1;
                Pin::new(&mut twice).poll(context)
            });
            counted.await;
            assert_eq!(polls, expected);
        }
    }
}
