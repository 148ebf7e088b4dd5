//! Retries of operations that were not done.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use tokio::time::Instant;

use crate::config::LONGEST;
use crate::error::{Effect, Retryable};

/// Retries an operation with exponential backoff, if it had no effect.
///
/// An error is retried only if its effect is [`Effect::NotDone`] and it is not [permanent](Retryable::is_permanent).
/// Other errors are returned at once. An operation that consists of a single call or send is therefore executed at most
/// once. If an attempt consists of two calls, a failure of the second one repeats both.
///
/// Pass a policy to [`Call::retry`](crate::rpc::Call::retry) to repeat a call to a service. Such retries count towards
/// the [budget](crate::rpc::Destination#budget) of the node, and they also repeat an
/// [idempotent](crate::rpc::Call::idempotent) call whose effect is unknown. Use [`run`](Self::run) for any other
/// operation, such as a call to an actor or a mailbox. It has no budget. Without a policy, the library only repeats a
/// call to a group on another member, and a call to an entity on its next host.
///
/// A send that fails with [`SendError::SessionEnded`](crate::error::SendError::SessionEnded) or
/// [`SendError::Discarded`](crate::error::SendError::Discarded) is not retried, because that error is the only sign that *earlier* messages may be lost.
///
/// The delay between attempts doubles each time. A random part of up to the same length is added, so that many clients
/// with the same failure do not retry at the same moment.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use std::time::Duration;
/// use distribute::{Cookie, Method, Node, Retry};
///
/// const DOUBLE: Method<u64, u64> = Method::new("double");
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let serving = tokio::spawn({
///     let node = node.clone();
///     async move {
///         tokio::time::sleep(Duration::from_millis(20)).await;
///         node.handle(DOUBLE, |n| async move { 2 * n })
///     }
/// });
/// let retry = Retry::new().attempts(8).max_elapsed(Duration::from_secs(3));
/// let answer = retry.run(async || node.call(node.name(), DOUBLE, 4).await).await?; // not served yet
/// assert_eq!(answer, 8);
/// # serving.await.unwrap()?;
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "nothing is tried until `run`"]
pub struct Retry {
    attempts: usize,
    max_elapsed: Duration,
    first: Duration,
    longest: Duration,
}

impl Default for Retry {
    fn default() -> Self {
        Self::new()
    }
}

impl Retry {
    /// Creates a policy with 5 attempts. Its delays begin at 50 ms, so **it gives up after about one second** if the attempts fail at once.
    ///
    /// To outlast the restart of a server, allow more attempts and more time:
    ///
    /// ```
    /// # use std::time::Duration;
    /// let retry = distribute::Retry::new().attempts(usize::MAX).max_elapsed(Duration::from_secs(60));
    /// ```
    pub const fn new() -> Self {
        Self {
            attempts: 5,
            max_elapsed: Duration::from_secs(10),
            first: Duration::from_millis(50),
            longest: Duration::from_secs(2),
        }
    }

    /// Sets the maximum number of attempts, including the first one. The default is 5; 0 counts as 1.
    pub fn attempts(mut self, attempts: usize) -> Self {
        self.attempts = attempts.max(1);
        self
    }

    /// Sets the time after which no further attempt starts, measured from the start of [`run`](Self::run). The default
    /// is 10 seconds, the maximum one year.
    ///
    /// A running attempt is not cancelled, because its effect would be unknown. It should have its own timeout, as
    /// calls do.
    pub fn max_elapsed(mut self, time: Duration) -> Self {
        self.max_elapsed = time.min(LONGEST);
        self
    }

    /// Sets the first delay and the longest one. The defaults are 50 ms and 2 s. If `longest` is shorter than `first`,
    /// `first` is used for both. With the random part, a delay can take up to twice as long.
    pub fn backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.first = first.min(LONGEST);
        self.longest = longest.min(LONGEST).max(self.first);
        self
    }

    /// Lowers [`max_elapsed`](Self::max_elapsed) to this time.
    pub(crate) fn within(self, time: Duration) -> Self {
        self.max_elapsed(self.max_elapsed.min(time))
    }

    /// Runs the operation until it succeeds, an error cannot be retried, or the limits on attempts or time are reached.
    ///
    /// # Panics
    /// Panics if a delay is needed outside of a tokio runtime with time enabled.
    ///
    /// # Errors
    /// The error of the last attempt.
    ///
    /// # Cancel safety
    /// Cancel safe if the operation is.
    pub async fn run<T, E, F, Fut>(self, mut attempt: F) -> Result<T, E>
    where
        E: Retryable,
        F: FnMut() -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        tokio::task::consume_budget().await;
        let mut delays = self.delays(fastrand::u64(..));
        loop {
            let delay = match attempt().await {
                Err(error) if error.effect() == Effect::NotDone && !error.is_permanent() => {
                    delays.next().ok_or(error)?
                }
                result => return result,
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Returns the delays after the failed attempts of an operation that starts now.
    pub(crate) fn delays(self, seed: u64) -> impl Iterator<Item = Duration> + Send {
        let started = Instant::now();
        let delays = ExponentialBuilder::new()
            .with_jitter()
            .with_jitter_seed(seed)
            .with_min_delay(self.first)
            .with_max_delay(self.longest)
            .with_max_times(self.attempts - 1);
        delays.build().take_while(move |delay| started.elapsed() + *delay <= self.max_elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;
    use crate::error::{CallError, CodecError, SendError};

    fn millis(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    /// Runs an operation that fails `times` times with `error`. Returns the result and the number of attempts.
    async fn fails(retry: Retry, times: usize, error: CallError) -> (Result<usize, CallError>, usize) {
        let mut tried = 0;
        let outcome = retry.run(|| {
            tried += 1;
            std::future::ready(if tried > times { Ok(tried) } else { Err(error.clone()) })
        });
        (outcome.await, tried)
    }

    #[tokio::test(start_paused = true)]
    async fn retry_stops_after_configured_attempts() {
        let retry = Retry::new().attempts(3);
        assert_eq!(fails(retry, 0, CallError::Overloaded).await, (Ok(1), 1));
        assert_eq!(fails(retry, 2, CallError::Overloaded).await, (Ok(3), 3));
        assert_eq!(fails(retry, 3, CallError::Overloaded).await, (Err(CallError::Overloaded), 3));
        for attempts in [0, 1] {
            let once = Retry::new().attempts(attempts);
            assert_eq!(fails(once, 1, CallError::Overloaded).await, (Err(CallError::Overloaded), 1));
        }
    }

    /// Errors with a possible effect and permanent errors are not retried.
    #[tokio::test(start_paused = true)]
    async fn only_operations_without_effect_are_retried() {
        let started = Instant::now();
        for error in [
            CallError::Timeout(millis(1)),
            CallError::Panicked,
            CallError::Cancelled,
            CallError::BadResponse { method: "x".into(), source: CodecError::TooDeep },
            CallError::NotSent(SendError::TooLarge { size: 2, max: 1 }),
            CodecError::encode("x").into(),
            CallError::BadRequest,
            CallError::StreamMismatch("x".into()),
        ] {
            assert_eq!(fails(Retry::new(), 1, error.clone()).await, (Err(error), 1));
        }
        assert_eq!(started.elapsed(), Duration::ZERO, "there is no delay");
        for error in [CallError::ShuttingDown, CallError::NoSuchMethod("x".into()), CallError::Overloaded] {
            assert_eq!(fails(Retry::new(), 1, error).await, (Ok(2), 2));
        }
    }

    /// Wrapped errors have the effect of the inner error.
    #[test]
    fn wrapped_errors_keep_effect_and_permanence() {
        let permanent = SendError::TooLarge { size: 2, max: 1 };
        assert!(permanent.is_permanent() && CallError::from(permanent.clone()).is_permanent());
        assert!(Error::from(permanent).is_permanent());
        assert!(!Error::from(SendError::Full).is_permanent());
        assert_eq!(Retryable::effect(&Error::from(CallError::Panicked)), Effect::Unknown);
    }

    /// Each delay is at least as long as configured and less than twice as long.
    #[tokio::test(start_paused = true)]
    async fn retry_delay_doubles_up_to_maximum() {
        let retry = Retry::new().attempts(6).backoff(millis(100), millis(400)).max_elapsed(LONGEST);
        let mut times = vec![];
        let tried = retry.run(|| {
            times.push(Instant::now());
            std::future::ready(Err::<(), _>(CallError::Overloaded))
        });
        assert_eq!(tried.await, Err(CallError::Overloaded));
        let delays: Vec<_> = times.array_windows().map(|[time, next]| *next - *time).collect();
        for (delay, least) in delays.iter().zip([100, 200, 400, 400, 400].map(millis)) {
            assert!((least..=2 * least + millis(1)).contains(delay), "{delays:?}");
        }
        assert_eq!(delays.len(), 5);
        let odd = Retry::new().backoff(millis(100), millis(1));
        assert_eq!((odd.first, odd.longest), (millis(100), millis(100)));
    }

    /// No attempt starts after the time limit, but a running one is not cancelled.
    #[tokio::test(start_paused = true)]
    async fn retry_stops_at_its_time_limit() {
        let retry = Retry::new().attempts(1000).backoff(millis(10), millis(10)).max_elapsed(millis(500));
        let started = Instant::now();
        let mut last = Duration::ZERO;
        let tried = retry.run(|| {
            last = started.elapsed();
            async {
                tokio::time::sleep(millis(90)).await;
                Err::<(), _>(CallError::Overloaded)
            }
        });
        assert_eq!(tried.await, Err(CallError::Overloaded));
        assert!((millis(390)..=millis(500)).contains(&last), "{last:?}");
        assert_eq!(started.elapsed(), last + millis(90));
    }
}
