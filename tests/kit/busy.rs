//! Tasks that never wait.

use std::time::Duration;

/// Never returns, and yields only when tokio's budget of the task is used up.
pub async fn spin() {
    loop {
        tokio::task::consume_budget().await;
    }
}

/// Awaits a future while the paused clock advances. By itself, that clock stands still beside [`spin`].
pub async fn with_running_clock<F: IntoFuture>(future: F) -> F::Output {
    let clock = tokio::spawn(async {
        loop {
            tokio::time::advance(Duration::from_millis(10)).await;
        }
    });
    let output = future.await;
    clock.abort();
    output
}
