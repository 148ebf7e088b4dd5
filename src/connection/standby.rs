//! Tasks that stand by for the next handlers that must wait.
//!
//! A new task runs at once, only to register its waker, and that wakes another thread. A reader instead polls a handler
//! with the waker of an idle task, which first runs when the handler can continue.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};

use crate::shared::methods::HandlerFuture;
use crate::util::sync::lock;

/// Maximum number of tasks that are offered to one reader.
const MAX_OFFERED: usize = 64;

/// The idle tasks of one reader. They end with it.
#[derive(Default)]
pub(super) struct Standby {
    /// The task for the next handler. It is kept here, so that handlers that do not wait take no lock.
    next: Option<IdleTask>,
    offered: Arc<Offered>,
}

/// Tasks whose handlers have returned.
type Offered = Mutex<Vec<IdleTask>>;

/// Handle of a task without a handler. Dropping it ends the task, unless the task has received one.
struct IdleTask {
    waker: Waker,
    state: Arc<Mutex<State>>,
}

enum State {
    Waiting,
    /// The task has run without a handler, so it may have used up a wake-up of the next one.
    Woken,
    Assigned(HandlerFuture),
    Ended,
}

impl Standby {
    /// Polls a handler, and moves it to a task if it must wait. Returns whether it waits.
    pub(super) fn run(&mut self, mut handler: HandlerFuture) -> bool {
        let has_tasks = Arc::weak_count(&self.offered) > 0;
        if self.next.is_none() && has_tasks {
            self.next = lock(&self.offered).pop();
        }
        let waker = self.next.as_ref().map_or(Waker::noop(), |task| &task.waker);
        if handler.as_mut().poll(&mut Context::from_waker(waker)).is_ready() {
            return false;
        }
        match self.next.take() {
            Some(task) => task.assign(handler),
            // The new task polls the handler again, and registers its own waker.
            None => drop(tokio::spawn(work(handler, Arc::downgrade(&self.offered)))),
        }
        true
    }
}

impl IdleTask {
    fn assign(self, handler: HandlerFuture) {
        let before = std::mem::replace(&mut *lock(&self.state), State::Assigned(handler));
        if matches!(before, State::Woken) {
            self.waker.wake_by_ref();
        }
    }
}

impl Drop for IdleTask {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        if matches!(*state, State::Waiting | State::Woken) {
            *state = State::Ended;
            drop(state);
            self.waker.wake_by_ref();
        }
    }
}

async fn work(first: HandlerFuture, offered: Weak<Offered>) {
    first.await;
    while let Some(handler) = next_handler(&offered).await {
        handler.await;
    }
}

/// Offers the current task to the reader. Returns `None` if the task is not needed.
async fn next_handler(offered: &Weak<Offered>) -> Option<HandlerFuture> {
    let mut shared = None;
    poll_fn(|context| {
        let Some(state) = &shared else {
            shared = offer(offered, context.waker());
            return if shared.is_some() { Poll::Pending } else { Poll::Ready(None) };
        };
        poll_assigned(state)
    })
    .await
}

fn offer(offered: &Weak<Offered>, waker: &Waker) -> Option<Arc<Mutex<State>>> {
    let offered = offered.upgrade()?;
    let mut offered = lock(&offered);
    if offered.len() >= MAX_OFFERED {
        return None;
    }
    let state = Arc::new(Mutex::new(State::Waiting));
    offered.push(IdleTask { waker: waker.clone(), state: state.clone() });
    Some(state)
}

fn poll_assigned(state: &Mutex<State>) -> Poll<Option<HandlerFuture>> {
    let mut state = lock(state);
    match std::mem::replace(&mut *state, State::Ended) {
        State::Assigned(handler) => Poll::Ready(Some(handler)),
        State::Ended => Poll::Ready(None),
        State::Waiting | State::Woken => {
            *state = State::Woken;
            Poll::Pending
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::runtime::Handle;
    use tokio::sync::oneshot;
    use tokio::task::{self, yield_now};
    use tokio::time::timeout;

    use super::*;

    /// Runs a handler that waits once. Returns the task in which it ends.
    fn run_waiting(standby: &mut Standby) -> oneshot::Receiver<task::Id> {
        let (report, id) = oneshot::channel();
        standby.run(Box::pin(async {
            yield_now().await;
            report.send(task::id()).unwrap();
        }));
        id
    }

    #[tokio::test]
    async fn limited_number_of_tasks_stays_until_their_reader_ends() {
        let tasks = || Handle::current().metrics().num_alive_tasks();
        let mut standby = Standby::default();
        let mut ids = Vec::new();
        for id in [(); MAX_OFFERED + 1].map(|()| run_waiting(&mut standby)) {
            ids.push(id.await.unwrap());
        }
        assert!(ids.contains(&run_waiting(&mut standby).await.unwrap()));
        assert_eq!(tasks(), MAX_OFFERED);
        drop(standby);
        for _ in 0..MAX_OFFERED {
            yield_now().await;
        }
        assert_eq!(tasks(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn wake_up_before_the_assignment_is_not_lost() {
        let mut standby = Standby::default();
        run_waiting(&mut standby).await.unwrap();
        let task = lock(&standby.offered).pop().unwrap();
        task.waker.wake_by_ref();
        yield_now().await;
        let (report, has_run) = oneshot::channel();
        task.assign(Box::pin(async { report.send(()).unwrap() }));
        assert_eq!(timeout(Duration::from_secs(1), has_run).await, Ok(Ok(())));
    }
}
