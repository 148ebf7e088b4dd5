//! Tasks that run each other without the scheduler.
//!
//! A response passes several tasks: quinn's endpoint and connection, a reader, and the caller. The next request passes
//! a writer and quinn's connection again. A scheduler that moves one of them to another thread must wake
//! that thread, which takes longer than all their work.
//!
//! If one [`Handoff`] wakes another, it therefore polls the other itself, after its own poll. All other wake-ups go to
//! the scheduler. Each `Handoff` still has its own task, which can be aborted and joined. This gains 35 % with one
//! caller (`--bench ordinary`).
//!
//! Code of the user may block, so it must not run in the task of another `Handoff`: see [`in_own_task`].

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use crate::util::sync::lock;

/// Maximum number of woken futures that a task polls before it returns to the scheduler. A response and the next
/// request need four polls, and the limit lets other tasks run if futures keep waking each other.
const MAX_POLLS: usize = 8;

/// Number of items from which [`wake_all`] spawns its helper. A lower one gains no more (`--bench ordinary`).
const MIN_ITEMS_FOR_HELPER: usize = 4;

thread_local! {
    /// The future that this thread is polling.
    static CURRENT: Cell<Option<Current>> = const { Cell::new(None) };
    /// Futures that this thread polls next.
    static WOKEN: RefCell<VecDeque<Arc<Task>>> = const { RefCell::new(VecDeque::new()) };
}

#[derive(Clone, Copy)]
struct Current {
    task: *const Task,
    is_in_own_task: bool,
    /// Whether this thread polls the futures that are woken now.
    is_direct: bool,
}

/// A future that other `Handoff`s may poll. All that wake each other must run on the same runtime.
pub(crate) struct Handoff(Arc<Task>);

struct Task {
    /// Locked during a poll.
    stage: Mutex<Stage>,
    /// Whether a second poll found `stage` locked, so that the future needs another poll.
    needs_poll: AtomicBool,
    /// Waker of the future's own task.
    waker: Mutex<Waker>,
}

enum Stage {
    Running(Pin<Box<dyn Future<Output = ()> + Send>>),
    Finished(std::thread::Result<()>),
}

impl Handoff {
    pub(crate) fn new(future: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(Arc::new(Task {
            stage: Mutex::new(Stage::Running(Box::pin(future))),
            needs_poll: AtomicBool::new(false),
            waker: Mutex::new(Waker::noop().clone()),
        }))
    }

    /// Takes the future or its result. Waits for the end of a poll on another thread.
    fn take(&self) -> Stage {
        std::mem::replace(&mut lock(&self.0.stage), Stage::Finished(Ok(())))
    }
}

impl Future for Handoff {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        lock(&self.0.waker).clone_from(context.waker());
        let polled = self.0.poll(true);
        poll_woken(Some(&self.0));
        polled.map(|()| {
            if let Stage::Finished(Err(panic)) = self.take() {
                resume_unwind(panic);
            }
        })
    }
}

impl Drop for Handoff {
    fn drop(&mut self) {
        // Wakers may outlive the task, and must not keep its future.
        self.take();
    }
}

impl Task {
    /// Polls the future. If a poll is in progress, the future is scheduled again after it.
    fn poll(self: &Arc<Self>, is_in_own_task: bool) -> Poll<()> {
        // Swaps order the flag and the lock: either this thread gets the lock, or its holder finds the flag.
        self.needs_poll.swap(true, Ordering::AcqRel);
        let Ok(mut stage) = self.stage.try_lock() else { return Poll::Pending };
        self.needs_poll.swap(false, Ordering::AcqRel);
        let Stage::Running(future) = &mut *stage else { return Poll::Ready(()) };
        let waker = Waker::from(self.clone());
        let outer = CURRENT.replace(Some(Current { task: Arc::as_ptr(self), is_in_own_task, is_direct: true }));
        // A panic must end the future's own task, not the task that polls it.
        let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut Context::from_waker(&waker))));
        CURRENT.set(outer);
        if !matches!(polled, Ok(Poll::Pending)) {
            *stage = Stage::Finished(polled.map(drop));
            return Poll::Ready(());
        }
        drop(stage);
        if self.needs_poll.swap(false, Ordering::AcqRel) {
            self.schedule();
        }
        Poll::Pending
    }

    fn schedule(&self) {
        lock(&self.waker).wake_by_ref();
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        // A future that wakes itself continues in its own task.
        if CURRENT.get().is_some_and(|current| current.is_direct && current.task != Arc::as_ptr(&self)) {
            WOKEN.with_borrow_mut(|woken| woken.push_back(self));
        } else {
            self.schedule();
        }
    }
}

/// Polls the futures that this thread has woken. `own` is the future of the running task.
fn poll_woken(own: Option<&Arc<Task>>) {
    let woken = std::iter::from_fn(|| WOKEN.with_borrow_mut(VecDeque::pop_front));
    for (polls, task) in woken.enumerate() {
        if polls >= MAX_POLLS || task.poll(own.is_some_and(|own| Arc::ptr_eq(own, &task))).is_ready() {
            task.schedule();
        }
    }
}

/// Runs code of the library outside of a [`Handoff`]. Afterwards polls the futures that it has woken while
/// [`set_direct`] was on.
pub(crate) fn then_poll_woken<T>(run: impl FnOnce() -> T) -> T {
    let outer = CURRENT.replace(Some(Current { task: std::ptr::null(), is_in_own_task: false, is_direct: false }));
    let result = catch_unwind(AssertUnwindSafe(run));
    CURRENT.set(outer);
    poll_woken(None);
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Sets whether the next wake-ups within [`then_poll_woken`] bypass the scheduler.
pub(crate) fn set_direct(is_direct: bool) {
    CURRENT.set(CURRENT.get().map(|current| Current { is_direct, ..current }));
}

/// Runs code that may block, in the own task of the current [`Handoff`]. Its wake-ups go to the scheduler.
pub(crate) async fn in_own_task<T>(run: impl FnOnce() -> T) -> T {
    poll_fn(|context| {
        if CURRENT.get().is_none_or(|current| current.is_in_own_task) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
    // The futures that were woken so far must not wait until `run` returns.
    poll_woken(None);
    let current = CURRENT.take();
    let result = run();
    CURRENT.set(current);
    result
}

/// Calls `wake` for each item, to wake many tasks.
///
/// Each wake-up may unpark an idle worker. If that worker preempts the caller, it runs the single task and parks
/// again, so each task costs two context switches. Therefore a helper task is queued first. The worker runs the helper,
/// which wakes the remaining tasks. Without it, 256 callers lose a quarter of their rate on an AMD EPYC, but nothing on a
/// Xeon.
pub(crate) fn wake_all<T: Send + 'static>(items: Vec<T>, wake: fn(T)) {
    if items.len() < MIN_ITEMS_FOR_HELPER {
        return items.into_iter().for_each(wake);
    }
    let items = Arc::new(Mutex::new(items.into_iter()));
    let wake_rest = move || std::iter::from_fn(|| lock(&items).next()).for_each(wake);
    let helper = wake_rest.clone();
    tokio::spawn(async move { helper() });
    wake_rest();
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};
    use tokio::task::{self, JoinHandle};

    use super::*;

    /// Runs `future` after a wake-up by another `Handoff`. Returns the waking task and the woken one.
    async fn wake_and_run(future: impl Future<Output = ()> + Send + 'static) -> [JoinHandle<()>; 2] {
        let ((wake, woken), (start, started)) = (oneshot::channel(), oneshot::channel());
        let second = tokio::spawn(Handoff::new(async {
            start.send(()).unwrap();
            woken.await.unwrap();
            future.await;
        }));
        started.await.unwrap();
        [tokio::spawn(Handoff::new(async { wake.send(()).unwrap() })), second]
    }

    /// Spawns two futures that wake each other `rounds` times.
    fn ping_pong(rounds: u64) -> [JoinHandle<()>; 2] {
        let ((ping, pings), (pong, pongs)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        [(ping, pongs), (pong, pings)].map(|(send, mut receive)| {
            tokio::spawn(Handoff::new(task::unconstrained(async move {
                for round in 0..rounds {
                    send.send(round).unwrap();
                    assert_eq!(receive.recv().await, Some(round));
                }
            })))
        })
    }

    #[tokio::test]
    async fn woken_future_runs_in_the_waking_task_until_it_may_block() {
        let (report, ids) = oneshot::channel();
        let [first, second] =
            wake_and_run(async { report.send([task::id(), in_own_task(task::id).await]).unwrap() }).await;
        assert_eq!(ids.await.unwrap(), [first.id(), second.id()]);
    }

    #[tokio::test]
    async fn other_task_polls_a_woken_future_only_on_request() {
        for is_direct in [false, true] {
            let (wake, woken) = oneshot::channel();
            let (report, mut has_run) = oneshot::channel();
            let task = tokio::spawn(Handoff::new(async { report.send(woken.await).unwrap() }));
            task::yield_now().await;
            then_poll_woken(|| {
                set_direct(is_direct);
                wake.send(()).unwrap();
            });
            assert_eq!(has_run.try_recv().is_ok(), is_direct);
            task.await.unwrap();
        }
    }

    #[tokio::test]
    async fn panic_ends_only_the_own_task() {
        strict_tokio::expect_panics("deliberate panic");
        let [first, second] = wake_and_run(async { panic!("deliberate panic") }).await;
        first.await.unwrap();
        assert!(second.await.unwrap_err().is_panic());
    }

    #[tokio::test]
    async fn abort_drops_the_future_while_its_waker_exists() {
        let (report, mut wakers) = mpsc::unbounded_channel();
        let task = tokio::spawn(Handoff::new(poll_fn(move |context| {
            report.send(context.waker().clone()).unwrap();
            Poll::Pending
        })));
        let _waker = wakers.recv().await.unwrap();
        task.abort();
        task.await.unwrap_err();
        assert!(wakers.is_closed());
    }

    #[tokio::test]
    async fn futures_that_wake_each_other_let_other_tasks_run() {
        let tasks = ping_pong(100_000);
        tokio::spawn(async {}).await.unwrap();
        assert!(!tasks.iter().any(JoinHandle::is_finished));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn helper_wakes_the_rest_while_the_waking_thread_is_stopped() {
        let (woken, all_woken) = std::sync::mpsc::channel();
        let mut items: Vec<Box<dyn FnOnce() + Send>> = Vec::new();
        let (done, finished) = oneshot::channel();
        items.push(Box::new(move || {
            let others = std::iter::from_fn(|| all_woken.recv_timeout(std::time::Duration::from_secs(60)).ok());
            done.send(others.count()).unwrap();
        }));
        items.extend(vec![woken; 20].into_iter().map(|woken| Box::new(move || woken.send(()).unwrap()) as _));
        wake_all(items, |wake| wake());
        assert_eq!(finished.await, Ok(20));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn no_wakeup_is_lost_between_threads() {
        let tasks: Vec<_> = (0..3).flat_map(|_| ping_pong(20_000)).collect();
        for task in tasks {
            tokio::time::timeout(std::time::Duration::from_secs(120), task).await.unwrap().unwrap();
        }
    }
}
