//! Watching files by reading them. The time of a file does not show each change.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::event_log::target;
use crate::identity::mounts;
use crate::shared::Shared;

const READ_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a read counts as a fault. A network file system can block forever.
const SLOW_READ: Duration = Duration::from_secs(4);

/// Files whose content a running node applies.
pub(crate) trait Watched {
    /// Reads the files, and applies their changes. Returns the reason why the node may lack their newest content.
    fn check(&mut self, node: &Shared) -> impl Future<Output = Option<String>> + Send;
}

/// Checks files until the node has stopped, and reports the result of each check.
pub(crate) async fn watch(node: &Shared, mut files: impl Watched, mut report: impl FnMut(Option<String>)) {
    let watching = async {
        loop {
            sleep(READ_INTERVAL).await;
            let mut check = pin!(files.check(node));
            let fault = match timeout(SLOW_READ, &mut check).await {
                Ok(fault) => fault,
                Err(_) => {
                    report(Some(format!("reading the file takes more than {SLOW_READ:?}")));
                    check.await
                }
            };
            report(fault);
        }
    };
    tokio::select! {
        biased;
        () = node.stopped() => {}
        () = watching => {}
    }
}

/// Logs a warning if a file with revocations is mounted without its directory.
pub(crate) fn warn_if_mounted(path: &Path) {
    if mounts::is_mount_point(path) {
        let path = path.display();
        tracing::warn!(target: target::TRUST, %path, "a mounted file misses new revocations; mount its directory");
    }
}

/// Returns a fault if a mount still shows a file that was replaced.
pub(crate) fn fault_of_mount(path: &Path) -> Option<String> {
    mounts::is_orphan(path)
        .then(|| format!("{} was replaced outside of its mount; mount its directory", path.display()))
}
