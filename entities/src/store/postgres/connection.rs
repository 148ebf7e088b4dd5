//! An open connection, with the task that drives it.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};

use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_postgres::tls::TlsStream;
use tokio_postgres::{AsyncMessage, Client, Socket};

use crate::lock;

pub(super) struct Connection {
    pub(super) client: Client,
    task: AbortHandle,
    events: Arc<Mutex<Events>>,
}

struct Events {
    /// Time of the last request, or of the last event of the socket.
    active_at: Instant,
    has_unreplicated_commit: bool,
}

impl Connection {
    pub(super) fn new<T: TlsStream + Send + Unpin + 'static>(
        client: Client,
        mut driver: tokio_postgres::Connection<Socket, T>,
    ) -> Self {
        let events = Arc::new(Mutex::new(Events { active_at: Instant::now(), has_unreplicated_commit: false }));
        let seen = events.clone();
        let task = tokio::spawn(poll_fn(move |context| {
            lock(&seen).active_at = Instant::now();
            while let Some(Ok(message)) = ready!(driver.poll_message(context)) {
                // The warning has no code of its own, and its text is translated.
                if matches!(message, AsyncMessage::Notice(notice) if notice.routine() == Some("SyncRepWaitForLSN")) {
                    lock(&seen).has_unreplicated_commit = true;
                }
            }
            Poll::Ready(())
        }));
        Self { client, task: task.abort_handle(), events }
    }

    pub(super) fn active_at(&self) -> Instant {
        lock(&self.events).active_at
    }

    /// Returns whether the wait for the standby was cancelled since the last call. Such a commit succeeds with a warning.
    pub(super) fn take_unreplicated_commit(&self) -> bool {
        std::mem::take(&mut lock(&self.events).has_unreplicated_commit)
    }

    /// Awaits requests, and closes the socket if they are dropped. The client would wait for their responses.
    pub(super) async fn complete<T>(&self, requests: impl Future<Output = T>) -> T {
        struct Abort<'a>(Option<&'a AbortHandle>);
        impl Drop for Abort<'_> {
            fn drop(&mut self) {
                self.0.inspect(|task| task.abort());
            }
        }
        let mut abort = Abort(Some(&self.task));
        let output = requests.await;
        abort.0.take();
        output
    }
}
