use std::future::poll_fn;
use std::task::{Poll, Waker};

use shuttle::future::block_on;
use shuttle::thread;

use super::code::Standby;
use crate::doubles::{Arc, Notify};

/// Runs a handler that waits for another thread. Returns the signal of its end.
fn run_waiting(standby: &mut Standby) -> Arc<Notify> {
    let input = Arc::new(Notify::new());
    let ended = Arc::new(Notify::new());
    let sent = input.clone();
    let report = ended.clone();
    standby.run(Box::pin(async move {
        thread::spawn(move || sent.notify_one());
        input.notified().await;
        report.notify_one();
    }));
    ended
}

/// A handler may be woken before, while or after the reader assigns it to an idle task.
pub fn all_handlers_end() {
    let mut standby = Standby::default();
    for _ in 0..3 {
        let handlers = [run_waiting(&mut standby), run_waiting(&mut standby)];
        for ended in handlers {
            block_on(ended.notified());
        }
    }
}

/// The second handler ends at once, but its waker is used later.
pub fn idle_tasks_end_with_their_reader() {
    let mut standby = Standby::default();
    block_on(run_waiting(&mut standby).notified());
    standby.run(Box::pin(poll_fn(|context| {
        let waker = Waker::clone(context.waker());
        thread::spawn(|| waker.wake());
        Poll::Ready(())
    })));
    thread::yield_now();
}
