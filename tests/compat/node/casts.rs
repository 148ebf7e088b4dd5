//! Casts that pile up on their callee.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use distribute::{Error, Method, Node, NodeName};

const HOLD: Method<(), ()> = Method::new("casts.hold");
const COUNT: Method<(), u32> = Method::new("casts.count");

static STARTED: AtomicU32 = AtomicU32::new(0);

pub(crate) fn serve(node: &Node) -> Result<(), Error> {
    node.handle(HOLD, |()| async {
        STARTED.fetch_add(1, Ordering::Relaxed);
        std::future::pending().await
    })?;
    node.handle(COUNT, |()| async { STARTED.load(Ordering::Relaxed) })?;
    Ok(())
}

/// Sends casts that run until their timeout, and returns the number of sessions that have ended meanwhile.
pub(crate) async fn pile_up(node: &Node, callee: &NodeName) -> Result<u64, Error> {
    let mut ticks = tokio::time::interval(Duration::from_millis(50));
    while node.call(callee, COUNT, ()).await? < 20 {
        ticks.tick().await;
        node.call(callee, HOLD, ()).timeout(Duration::from_secs(2)).cast().await?;
    }
    Ok(node.stats().events.sessions_ended)
}
