//! Replacements for the imports of the included files.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
pub use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use shuttle::future::block_on;
use shuttle::sync::MutexGuard;
pub use shuttle::sync::{Mutex, atomic};
use shuttle::thread::{self, JoinHandle, LocalKey, yield_now};
use tokio::sync::futures::Notified;

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

pub type HandlerFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Runs a task in a thread of its own. shuttle waits for all threads, so a task that never ends is a deadlock.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    thread::spawn(|| block_on(task))
}

/// tokio's `Notify`, with a possible switch of threads before each operation.
#[derive(Debug, Default)]
pub struct Notify(tokio::sync::Notify);

impl Notify {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn notify_one(&self) {
        yield_now();
        self.0.notify_one();
    }

    pub fn notify_waiters(&self) {
        yield_now();
        self.0.notify_waiters();
    }

    pub fn notified(&self) -> Notified<'_> {
        yield_now();
        self.0.notified()
    }
}

shuttle::thread_local! {
    /// Whether the timers of this thread fire. By default they do not, because a timer could hide a lost wake-up.
    pub static HAS_TIMERS: Cell<bool> = Cell::new(false);
}

pub async fn sleep(_: Duration) {
    if !HAS_TIMERS.get() {
        std::future::pending::<()>().await;
    }
    yield_now();
}

/// Methods of the thread-locals of `std` that shuttle lacks.
pub trait LocalCell<T: Copy + Default> {
    fn get(&'static self) -> T;

    fn replace(&'static self, value: T) -> T;

    fn set(&'static self, value: T) {
        self.replace(value);
    }

    fn take(&'static self) -> T {
        self.replace(T::default())
    }
}

impl<T: Copy + Default> LocalCell<T> for LocalKey<Cell<T>> {
    fn get(&'static self) -> T {
        self.with(Cell::get)
    }

    fn replace(&'static self, value: T) -> T {
        self.with(|cell| cell.replace(value))
    }
}

pub trait LocalRefCell<T> {
    fn with_borrow_mut<R>(&'static self, change: impl FnOnce(&mut T) -> R) -> R;
}

impl<T> LocalRefCell<T> for LocalKey<RefCell<T>> {
    fn with_borrow_mut<R>(&'static self, change: impl FnOnce(&mut T) -> R) -> R {
        self.with(|cell| change(&mut cell.borrow_mut()))
    }
}

// The surroundings of the send window. Their sizes do not matter, because the scenarios decide when a write fits.

pub const MAX_SHORT_BODY: usize = 4096;
pub const UNMETERED_BUFFER: u64 = 1 << 20;

pub fn log_change(_: &str, _: u64, _: u64) {}

pub type WriteError = std::convert::Infallible;

#[allow(dead_code, reason = "the schedule names all kinds")]
pub enum StreamKind {
    Control,
    Messages,
    Calls,
    LargeMessage,
    LargeCall,
    Membership,
    Directory,
    Items,
}

#[derive(Debug)]
pub struct Connection;

impl Connection {
    pub fn rtt(&self) -> Duration {
        Duration::ZERO
    }

    pub fn set_send_window(&self, _: u64) {}
}

#[derive(Debug, Default)]
pub struct Congestion {
    pub buffer_memory: Mutex<Option<MemoryShare>>,
}

impl Congestion {
    pub fn buffer_size(&self) -> u64 {
        64 * 1024
    }
}

#[derive(Debug)]
pub struct MemoryShare;

impl MemoryShare {
    pub fn bytes(&self) -> usize {
        0
    }

    pub fn try_grow(&mut self, _: usize) {}

    pub fn shrink_to(&mut self, _: usize) {}
}
