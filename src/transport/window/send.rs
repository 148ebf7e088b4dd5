//! Send buffer of a connection, which follows its congestion window and which all streams share.
//!
//! quinn has one limit for the unacknowledged data of all streams, and gives free space to the writer that comes first.
//! Here the [schedule](super::schedule) selects the writer, and each write has a limit of its own.
//!
//! Between writes, quinn's limit is three quarters of the buffer. A write that needs more raises the limit for
//! its own attempt. Once the buffer is full, transfers wait until quinn wakes them below that mark, so that each of
//! them writes a large piece.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;

use super::schedule::{History, Rank, Schedule, Share, Ticket};
use crate::transport::path::congestion::{Congestion, UNMETERED_BUFFER};
use crate::util::budget::MemoryShare;
use crate::util::sync::lock;

/// Minimum size of the buffer, in bytes.
const MIN_BUFFER: u64 = 64 * 1024;

/// Size of the smallest turn, in bytes. A round of 1,000 turns takes 17 s at 1 Mbit/s.
const MIN_PIECE: usize = 2048;

/// Range of the time for which a refused write waits for quinn. Within it, the time is an eighth of the round trip.
const MIN_PATIENCE: Duration = Duration::from_millis(2);
const MAX_PATIENCE: Duration = Duration::from_millis(100);

/// Number of bytes that QUIC has accepted.
type Written = Result<usize, quinn::WriteError>;

/// Passes at most a number of bytes to QUIC, with a rank.
pub(crate) trait Write: FnMut(&mut Context<'_>, Rank, usize) -> Poll<Written> {}

impl<F: FnMut(&mut Context<'_>, Rank, usize) -> Poll<Written>> Write for F {}

/// Shares of the memory that a write of each rank leaves to the higher ranks, as divisors.
const IN_TURN_RESERVE: u64 = 8;
const SHARED_RESERVE: u64 = 16;
const LIGHT_RESERVE: u64 = 32;

/// Share of the buffer that must be free before quinn wakes the transfers, as a divisor.
const WAKE_SPACE: u64 = 4;

/// Sizes for one write, in bytes.
struct Limits {
    buffer: u64,
    /// quinn's limit between writes.
    mark: u64,
    /// quinn's limit for this write.
    limit: u64,
}

impl Limits {
    /// Returns the memory for a buffer and its reserve.
    fn memory_for(buffer: u64) -> u64 {
        buffer + buffer / (IN_TURN_RESERVE - 1)
    }

    fn new(rank: Rank, is_full: bool, wanted: u64, available: u64) -> Self {
        let buffer = wanted.max(MIN_BUFFER).min(available - available / IN_TURN_RESERVE);
        let mark = buffer - buffer / WAKE_SPACE;
        let limit = match rank {
            Rank::Control => available,
            Rank::Light => available - available / LIGHT_RESERVE,
            Rank::Shared => available - available / SHARED_RESERVE,
            Rank::InTurn if is_full => mark,
            Rank::InTurn => buffer,
        };
        Self { buffer, mark, limit }
    }
}

/// All sizes are in bytes.
#[derive(Debug)]
pub(crate) struct SendWindow {
    connection: quinn::Connection,
    congestion: Arc<Congestion>,
    /// Maximum size of the buffer. Without it, the buffer does not follow the path.
    max: OnceLock<u64>,
    /// [`Congestion::buffer_size`] at the last change of quinn's limit.
    applied: AtomicU64,
    /// quinn's limit between writes. Locked while the limit is raised.
    low_mark: Mutex<u64>,
    queue: Arc<Queue>,
    /// Notified when several writes wait.
    pub(crate) contended: Notify,
}

impl SendWindow {
    pub(crate) fn new(connection: quinn::Connection, congestion: Arc<Congestion>) -> Self {
        Self {
            connection,
            congestion,
            max: OnceLock::new(),
            applied: AtomicU64::new(0),
            low_mark: Mutex::new(0),
            queue: Arc::default(),
            contended: Notify::new(),
        }
    }

    /// Lets the buffer follow the path, up to `max` bytes.
    pub(crate) fn follow_path(&self, max: u64, memory: MemoryShare) {
        *lock(&self.congestion.buffer_memory) = Some(memory);
        let _ = self.max.set(max);
    }

    /// Returns whether quinn's limit is current. Otherwise its memory may have returned to the budget.
    fn is_applied(&self) -> bool {
        let applied = self.applied.load(Ordering::Relaxed);
        self.max.get().is_none() || self.congestion.buffer_size().abs_diff(applied) <= applied / 4
    }

    /// Writes up to `len` bytes, if there is space and no other write comes first.
    pub(crate) fn try_write(&self, history: &mut History, len: usize, mut write: impl Write) -> Poll<Written> {
        let schedule = lock(&self.queue.schedule);
        let claim = schedule.claim(history, len);
        let Some(rank) = schedule.rank_at_once(claim).filter(|_| self.is_applied()) else { return Poll::Pending };
        drop(schedule);
        let written = write(&mut Context::from_waker(Waker::noop()), rank, len);
        if let Poll::Ready(Ok(bytes)) = written {
            self.queue.change(|schedule| schedule.on_written(history, claim, rank, bytes));
        }
        written
    }

    /// Waits until a part of `len` bytes is written.
    pub(crate) async fn write(
        &self,
        history: &mut History,
        share: &Share,
        len: usize,
        mut write: impl Write,
    ) -> Written {
        let Some(&max) = self.max.get() else { return poll_fn(|context| write(context, Rank::InTurn, len)).await };
        match self.try_write(history, len, &mut write) {
            Poll::Ready(written) => written,
            // Boxed, because most writers never wait.
            Poll::Pending => Box::pin(self.write_in_order(history, share, len, max, write)).await,
        }
    }

    async fn write_in_order(
        &self,
        history: &mut History,
        share: &Share,
        len: usize,
        max: u64,
        mut write: impl Write,
    ) -> Written {
        let (claim, piece, ticket) = {
            let mut schedule = lock(&self.queue.schedule);
            let claim = schedule.claim(history, len);
            let writers = schedule.len() + 1;
            if writers > 1 {
                self.contended.notify_one();
            }
            let turn = MIN_PIECE.max(schedule.buffer as usize / 4 / writers);
            let piece = if claim.is_light { len } else { len.min(turn) };
            (claim, piece, schedule.enqueue(share, claim, piece))
        };
        let place = Place::new(&self.queue, ticket);
        let waker = Waker::from(place.0.clone());
        loop {
            let rank = poll_fn(|context| place.poll_turn(context.waker())).await;
            let attempt = || write(&mut Context::from_waker(&waker), rank, piece);
            if let Poll::Ready(written) = self.write_raised(rank, piece, max, attempt) {
                let bytes = written?;
                let mut schedule = lock(&self.queue.schedule);
                schedule.end_turn(ticket, share, rank, bytes);
                schedule.on_written(history, claim, rank, bytes);
                return Ok(bytes);
            }
            self.wait_for_space(&place, rank).await;
        }
    }

    /// Waits after QUIC has refused a write. quinn does not tell whether the connection or only the stream is blocked.
    async fn wait_for_space(&self, place: &Place, rank: Rank) {
        let patience = (self.connection.rtt() / 8).clamp(MIN_PATIENCE, MAX_PATIENCE);
        // In turn, the usual cause is the full buffer. Waking each writer for an attempt would take quadratic time.
        if rank != Rank::InTurn {
            place.park();
        }
        tokio::select! {
            biased;
            () = place.0.has_space.notified() => {}
            // quinn wakes writers only below the low mark, so a write with a higher limit is repeated.
            () = sleep(patience) => if rank == Rank::InTurn {
                place.park();
                place.0.has_space.notified().await;
            },
        }
        self.queue.change(|schedule| schedule.unpark(place.0.ticket));
    }

    fn write_raised(&self, rank: Rank, piece: usize, max: u64, write: impl FnOnce() -> Poll<Written>) -> Poll<Written> {
        let mut low_mark = lock(&self.low_mark);
        let wanted = self.congestion.buffer_size();
        self.applied.store(wanted, Ordering::Relaxed);
        let needed = Limits::memory_for(wanted).min(max).saturating_sub(UNMETERED_BUFFER) as usize;
        let memory = self.change_memory(|memory| {
            if needed > memory.bytes() {
                memory.try_grow(needed - memory.bytes());
            }
        });
        let available = max.min(UNMETERED_BUFFER + memory);
        let is_full = self.queue.is_full.load(Ordering::Relaxed);
        let Limits { buffer, mark, limit } = Limits::new(rank, is_full, wanted, available);
        let buffer_before = std::mem::replace(&mut lock(&self.queue.schedule).buffer, buffer);
        // Each change wakes the task of the connection.
        if limit != std::mem::replace(&mut *low_mark, mark) {
            self.connection.set_send_window(limit);
        }
        let written = write();
        if limit != mark {
            self.connection.set_send_window(mark);
        }
        if rank == Rank::InTurn && !matches!(written, Poll::Ready(Ok(written)) if written == piece) {
            self.queue.is_full.store(true, Ordering::Relaxed);
        }
        // Only a successful write shows that the data in the buffer has fallen below the limit.
        if written.is_ready() && rank == Rank::InTurn && memory > needed as u64 {
            self.change_memory(|memory| memory.shrink_to(needed));
        }
        drop(low_mark);
        super::log_change("send", buffer_before, buffer);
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

#[derive(Debug, Default)]
struct Queue {
    /// quinn calls wakers under its own lock, so no call of quinn may hold this one.
    schedule: Mutex<Schedule>,
    /// Whether a transfer has been blocked since quinn last reported space.
    is_full: AtomicBool,
}

impl Queue {
    /// Changes the schedule, and wakes the next writer if that is another one afterwards.
    fn change(&self, change: impl FnOnce(&mut Schedule)) {
        let mut schedule = lock(&self.schedule);
        let before = schedule.next();
        change(&mut schedule);
        if schedule.next() != before
            && let Some(next) = schedule.next_waker()
        {
            drop(schedule);
            next.wake();
        }
    }
}

/// A write in the [`Queue`], until this value is dropped.
struct Place(Arc<Waiter>);

/// The waker that quinn gets. It restores the turn at once, because tokio runs woken tasks in any order.
struct Waiter {
    queue: Arc<Queue>,
    ticket: Ticket,
    has_space: Notify,
}

impl Wake for Waiter {
    fn wake(self: Arc<Self>) {
        self.queue.is_full.store(false, Ordering::Relaxed);
        self.queue.change(|schedule| schedule.unpark(self.ticket));
        self.has_space.notify_one();
    }
}

impl Place {
    fn new(queue: &Arc<Queue>, ticket: Ticket) -> Self {
        Self(Arc::new(Waiter { queue: queue.clone(), ticket, has_space: Notify::new() }))
    }

    fn poll_turn(&self, waker: &Waker) -> Poll<Rank> {
        let mut schedule = lock(&self.0.queue.schedule);
        schedule.set_waker(self.0.ticket, waker);
        match schedule.next() {
            Some((ticket, rank)) if ticket == self.0.ticket => Poll::Ready(rank),
            _ => Poll::Pending,
        }
    }

    fn park(&self) {
        self.0.queue.change(|schedule| schedule.park(self.0.ticket));
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut schedule = lock(&self.0.queue.schedule);
        schedule.remove(self.0.ticket);
        let next = schedule.next_waker();
        drop(schedule);
        if let Some(next) = next {
            next.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rank_leaves_space_for_the_higher_ones() {
        const MIB: u64 = 1 << 20;
        let limit = |rank, is_full, wanted| Limits::new(rank, is_full, wanted, 32 * MIB).limit;
        let ranks = [Rank::InTurn, Rank::Shared, Rank::Light, Rank::Control];
        assert_eq!(ranks.map(|rank| limit(rank, false, 64 * MIB) / MIB), [28, 30, 31, 32]);
        assert_eq!(ranks.map(|rank| limit(rank, true, 4 * MIB) / MIB), [3, 30, 31, 32]);
        assert_eq!(limit(Rank::InTurn, false, 0), MIN_BUFFER);
        assert_eq!(Limits::memory_for(28 * MIB), 32 * MIB);
    }
}
