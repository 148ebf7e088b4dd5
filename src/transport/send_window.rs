//! Send buffer of a connection, which follows its congestion window and which all streams share.
//!
//! quinn has one limit for the unacknowledged data of all streams, and gives free space to the writer that comes first.
//! A transfer would thus delay calls, and starve other transfers. Here each write has a limit of its own, and blocked
//! writers take turns.
//!
//! Between writes, quinn's limit is three quarters of the buffer. A write that needs more raises the limit for
//! its own attempt. Once the buffer is full, transfers wait until quinn wakes them below that mark, so that each of
//! them writes a large piece.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use super::congestion::{Congestion, UNMETERED_BUFFER};
use crate::budget::MemoryShare;
use crate::sync::lock;

/// Minimum size of the buffer, in bytes.
const MIN_BUFFER: u64 = 64 * 1024;

/// Size of the smallest piece of a blocked writer, in bytes. Shorter writes may exceed the buffer by [`SMALL_RESERVE`].
const MIN_PIECE: usize = 4096;

/// Space beyond the buffer for small messages, in bytes.
const SMALL_RESERVE: u64 = 64 * 1024;

/// Range of the interval at which an urgent write is repeated. Within it, the interval is an eighth of the round trip.
const RETRY_INTERVAL: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

/// Number of bytes that QUIC has accepted.
type Written = Result<usize, quinn::WriteError>;

/// Rank of the writes to a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// Control frames, which do not wait for the buffer of calls either.
    Control,
    /// Calls, which do not wait for the buffer of a transfer.
    High,
    Normal,
}

/// All sizes are in bytes.
#[derive(Debug)]
pub(super) struct SendWindow {
    connection: quinn::Connection,
    congestion: Arc<Congestion>,
    /// Maximum size of the buffer. Without it, the buffer does not follow the path.
    max: OnceLock<u64>,
    /// [`Congestion::buffer_size`] at the last change of quinn's limit.
    applied: AtomicU64,
    /// quinn's limit between writes. Locked while the limit is raised.
    low_mark: Mutex<u64>,
    queue: Arc<Queue>,
}

impl SendWindow {
    pub(super) fn new(connection: quinn::Connection, congestion: Arc<Congestion>) -> Self {
        let (max, low_mark, queue) = Default::default();
        Self { connection, congestion, max, applied: AtomicU64::new(0), low_mark, queue }
    }

    /// Lets the buffer follow the path, up to `max` bytes.
    pub(super) fn follow_path(&self, max: u64, memory: MemoryShare) {
        *lock(&self.congestion.buffer_memory) = Some(memory);
        let _ = self.max.set(max);
    }

    /// Returns whether quinn's limit is current. Otherwise its memory may have returned to the budget, and only
    /// [`SendWindow::write`] may write.
    pub(super) fn is_applied(&self) -> bool {
        let applied = self.applied.load(Ordering::Relaxed);
        self.max.get().is_none() || self.congestion.buffer_size().abs_diff(applied) <= applied / 4
    }

    /// Waits until `write` succeeds. Its second argument is the maximum size of the piece, of `len` bytes in total.
    pub(super) async fn write(
        &self,
        urgency: Urgency,
        len: usize,
        mut write: impl FnMut(&mut Context<'_>, usize) -> Poll<Written>,
    ) -> Written {
        let Some(&max) = self.max.get() else { return poll_fn(|context| write(context, len)).await };
        let mut is_behind = urgency == Urgency::Normal && self.queue.len.load(Ordering::Relaxed) > 0;
        if !is_behind
            && self.is_applied()
            && let Poll::Ready(written) = write(&mut Context::from_waker(Waker::noop()), len)
        {
            return written;
        }
        let (place, waker) = (Place::new(&self.queue, urgency), Waker::from(self.queue.clone()));
        let writing = poll_fn(|context| {
            if !place.may_attempt(context.waker()) {
                return Poll::Pending;
            }
            if std::mem::take(&mut is_behind) {
                // Writers that are awake go first.
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let written = self.write_raised(urgency, len, max, |piece| write(&mut Context::from_waker(&waker), piece));
            place.end_turn();
            written
        });
        if urgency == Urgency::Normal {
            return writing.await;
        }
        tokio::select! {
            biased;
            // First, so that the timer of this writer gives more urgent ones their turn before its own attempt.
            never = async { Box::pin(self.retry(&waker)).await } => match never {},
            written = writing => written,
        }
    }

    /// Wakes the blocked writers regularly. quinn does so only below the low mark, which calls can exceed by far.
    async fn retry(&self, queue: &Waker) -> Infallible {
        loop {
            tokio::time::sleep((self.connection.rtt() / 8).clamp(RETRY_INTERVAL.0, RETRY_INTERVAL.1)).await;
            queue.wake_by_ref();
        }
    }

    fn write_raised(
        &self,
        urgency: Urgency,
        len: usize,
        max: u64,
        write: impl FnOnce(usize) -> Poll<Written>,
    ) -> Poll<Written> {
        let mut low_mark = lock(&self.low_mark);
        let wanted = self.congestion.buffer_size();
        self.applied.store(wanted, Ordering::Relaxed);
        // An eighth of the memory is reserved for urgent writes.
        let needed = (wanted + wanted / 7).min(max).saturating_sub(UNMETERED_BUFFER) as usize;
        let memory = self.change_memory(|memory| {
            if needed > memory.bytes() {
                memory.try_grow(needed - memory.bytes());
            }
        });
        let available = max.min(UNMETERED_BUFFER + memory);
        let buffer = wanted.max(MIN_BUFFER).min(available - available / 8);
        let (mark, writers) = (buffer - buffer / 4, self.queue.len.load(Ordering::Relaxed));
        let is_transfer = urgency == Urgency::Normal && len >= MIN_PIECE;
        let limit = match urgency {
            Urgency::Control => available,
            Urgency::High => available - available / 32,
            Urgency::Normal if !is_transfer => (buffer + SMALL_RESERVE).min(available - available / 16),
            Urgency::Normal if self.queue.is_full.load(Ordering::Relaxed) => mark,
            Urgency::Normal => buffer,
        };
        let piece =
            if is_transfer && writers > 1 { len.min(MIN_PIECE.max(buffer as usize / 4 / writers)) } else { len };
        // Each change wakes the task of the connection.
        if limit != std::mem::replace(&mut *low_mark, mark) {
            self.connection.set_send_window(limit);
        }
        let written = write(piece);
        if limit != mark {
            self.connection.set_send_window(mark);
        }
        if is_transfer && !matches!(written, Poll::Ready(Ok(written)) if written == piece) {
            self.queue.is_full.store(true, Ordering::Relaxed);
        }
        // Only a successful write shows that the data in the buffer has fallen below the limit.
        if written.is_ready() && urgency == Urgency::Normal && memory > needed as u64 {
            self.change_memory(|memory| memory.shrink_to(needed));
        }
        written
    }

    /// Returns the size of the share afterwards.
    fn change_memory(&self, change: impl FnOnce(&mut MemoryShare)) -> u64 {
        lock(&self.congestion.buffer_memory).as_mut().map_or(0, |memory| {
            change(memory);
            memory.bytes() as u64
        })
    }
}

/// Blocked writers. As a waker, it wakes them by their urgency and then in the order of their arrival.
///
/// tokio runs woken tasks in any order, and the first one can take all credit of the peer. An urgent writer is therefore
/// woken alone, and wakes the next ones after its attempt.
#[derive(Debug, Default)]
struct Queue {
    len: AtomicUsize,
    /// Whether a transfer has been blocked since the last wake-up.
    is_full: AtomicBool,
    next_ticket: AtomicU64,
    writers: Mutex<Writers>,
}

#[derive(Debug, Default)]
struct Writers {
    asleep: BTreeMap<Key, Waker>,
    /// Urgent writer that was woken, and has not made its attempt yet.
    turn: Option<Key>,
    /// Writers that wait for this attempt.
    due: BTreeMap<Key, Waker>,
}

/// Urgency and ticket of a writer.
type Key = (Urgency, u64);

impl Queue {
    /// Changes the writers. If no writer has its turn afterwards, wakes the first urgent one that is due, or else all.
    fn change(&self, change: impl FnOnce(&mut Writers)) {
        let mut writers = lock(&self.writers);
        change(&mut writers);
        if writers.turn.is_some() {
            return;
        }
        writers.turn = writers.due.keys().next().copied().filter(|(urgency, _)| *urgency != Urgency::Normal);
        let woken = match writers.turn {
            Some(_) => writers.due.pop_first().into_iter().collect(),
            None => std::mem::take(&mut writers.due),
        };
        drop(writers);
        woken.into_values().for_each(Waker::wake);
    }
}

impl Wake for Queue {
    fn wake(self: Arc<Self>) {
        self.is_full.store(false, Ordering::Relaxed);
        self.change(|Writers { asleep, due, .. }| due.append(asleep));
    }
}

/// Place of a writer in the [`Queue`].
struct Place<'a> {
    queue: &'a Queue,
    key: Key,
}

impl<'a> Place<'a> {
    fn new(queue: &'a Queue, urgency: Urgency) -> Self {
        queue.len.fetch_add(1, Ordering::Relaxed);
        Self { queue, key: (urgency, queue.next_ticket.fetch_add(1, Ordering::Relaxed)) }
    }

    /// Registers the waker. Returns false if a more urgent writer has been woken, whose attempt comes first.
    fn may_attempt(&self, waker: &Waker) -> bool {
        let mut is_first = true;
        self.queue.change(|Writers { asleep, turn, due }| {
            is_first = turn.iter().chain(due.keys().next()).all(|(urgency, _)| *urgency >= self.key.0);
            if is_first {
                asleep.insert(self.key, waker.clone());
            } else {
                turn.take_if(|turn| *turn == self.key);
                due.insert(self.key, waker.clone());
            }
        });
        is_first
    }

    fn end_turn(&self) {
        self.queue.change(|writers| _ = writers.turn.take_if(|turn| *turn == self.key));
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.queue.len.fetch_sub(1, Ordering::Relaxed);
        self.queue.change(|Writers { asleep, turn, due }| {
            asleep.remove(&self.key);
            due.remove(&self.key);
            turn.take_if(|turn| *turn == self.key);
        });
    }
}
