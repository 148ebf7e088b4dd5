//! The timer of a QUIC connection, which nearly each packet moves.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use tokio::task::unconstrained;
use tokio::time::{Instant, Sleep, sleep_until};

/// A timer that tells tokio only of earlier times, because each change takes a lock and may wake another thread.
/// It may wake its task early, but is never ready before its time.
#[derive(Debug)]
pub(super) struct LazyTimer {
    due: Instant,
    /// Ends at `due` or earlier.
    sleep: Pin<Box<Sleep>>,
    /// The waker that `sleep` has.
    registered: Option<Waker>,
}

impl LazyTimer {
    pub(super) fn new(due: Instant) -> Self {
        Self { due, sleep: Box::pin(sleep_until(due)), registered: None }
    }
}

impl quinn::AsyncTimer for LazyTimer {
    fn reset(self: Pin<&mut Self>, due: std::time::Instant) {
        let timer = self.get_mut();
        timer.due = due.into();
        if timer.due < timer.sleep.deadline() {
            timer.sleep.as_mut().reset(timer.due);
            timer.registered = None;
        }
    }

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Self { due, sleep, registered } = self.get_mut();
        if !sleep.is_elapsed() && registered.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            return Poll::Pending;
        }
        *registered = Some(context.waker().clone());
        loop {
            // Without a budget, the sleep would not keep the waker.
            ready!(pin!(unconstrained(sleep.as_mut())).poll(context));
            if sleep.deadline() == *due {
                return Poll::Ready(());
            }
            sleep.as_mut().reset(*due);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use quinn::AsyncTimer;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timer_ends_at_its_last_time_after_any_changes() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut timer = LazyTimer::new(Instant::now());
        for _ in 0..2000 {
            let [delay, patience] = [(); 2].map(|()| Duration::from_millis(rng.u64(..20)));
            let start = Instant::now();
            Pin::new(&mut timer).reset((start + delay).into_std());
            if rng.bool() {
                let _ = Pin::new(&mut timer).poll(&mut Context::from_waker(Waker::noop()));
            }
            let ended = timeout(patience, poll_fn(|context| Pin::new(&mut timer).poll(context))).await;
            assert_eq!((ended.is_ok(), start.elapsed()), (delay <= patience, delay.min(patience)));
        }
    }
}
