//! Cancellation, deadline and panics of a running handler.

use std::any::Any;
use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::Poll;

use tokio::task::unconstrained;
use tokio::time::sleep_until;

use crate::session::handlers::CallState;
use crate::wire::CallStatus;

/// Runs a handler until it returns, is cancelled or reaches its deadline. Panics are caught.
pub(crate) async fn supervise<T, F: Future<Output = Result<T, CallStatus>>>(
    mut work: Pin<&mut F>,
    call: &CallState,
) -> Result<T, CallStatus> {
    let mut work = poll_fn(|context| {
        // Unwind safe, because the future is not polled again after a panic.
        catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context)))
            .unwrap_or_else(|panic| Poll::Ready(panicked(panic)))
    });
    // Most handlers return on the first poll. They need neither a timer nor a notification.
    if let Poll::Ready(outcome) = poll_fn(|context| Poll::Ready(Pin::new(&mut work).poll(context))).await {
        return outcome;
    }
    // Boxed, because otherwise every task would have the size of a waiting one.
    let waiting = Box::pin(async {
        tokio::select! {
            biased;
            () = call.over() => Err(CallStatus::Cancelled),
            outcome = &mut work => outcome,
            // The handler may use up the budget of the task in each poll.
            () = unconstrained(sleep_until(call.deadline)) => Err(CallStatus::DeadlineExceeded),
        }
    });
    waiting.await
}

/// Runs user code, and returns a panic as an error.
pub(crate) fn catch_panic<T>(run: impl FnOnce() -> Result<T, CallStatus>) -> Result<T, CallStatus> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(panicked)
}

fn panicked<T>(panic: Box<dyn Any + Send>) -> Result<T, CallStatus> {
    drop(panic);
    Err(CallStatus::Panicked)
}
