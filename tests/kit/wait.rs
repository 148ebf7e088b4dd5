//! Durations, and waiting with a time limit.

use std::time::Duration;

use tokio::time::{Instant, sleep};

pub const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

pub const fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Panics if the future does not complete in time.
pub async fn within<T>(time: Duration, future: impl IntoFuture<Output = T>) -> T {
    tokio::time::timeout(time, future).await.expect("timed out")
}

/// Waits until a condition holds for which there is no event. Panics after three minutes.
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + secs(180);
    while !condition() {
        assert!(Instant::now() < deadline, "timeout: {what}");
        sleep(millis(50)).await;
    }
}
