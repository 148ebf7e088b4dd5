//! The room of a worker for jobs.
//!
//! A job that has crashed its process looks like the jobs beside it. These *suspects* first run alone, which finds the cause
//! with the fewest crashes. If that takes long, they run together again, and each further crash quarters their number.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, OwnedSemaphorePermit, RwLock, Semaphore, watch};
use tokio::time::{Instant, timeout};

use crate::lock;
use crate::queue::protocol::work::{CRASHES_OF_SUSPECT, Offer};
use crate::queue::stored::Millis;

/// Total time for which a worker runs suspects alone, or waits for that, although they could run together.
const ISOLATION_TIME: Duration = Duration::from_secs(5);

pub(super) struct Rooms {
    concurrency: usize,
    /// Has a permit for each further job.
    free: Arc<Semaphore>,
    suspects: Arc<RwLock<()>>,
    isolation_left: Arc<Mutex<Duration>>,
    /// Each offer that waits has a clone.
    waiting: Arc<()>,
    /// Times at which the offered retries were due, in nanoseconds from `created`.
    retries: watch::Sender<BTreeSet<i128>>,
    created: Instant,
}

struct PlaceOfRetry<'a> {
    retries: &'a watch::Sender<BTreeSet<i128>>,
    due: i128,
}

impl<'a> PlaceOfRetry<'a> {
    fn new(retries: &'a watch::Sender<BTreeSet<i128>>, mut due: i128) -> Self {
        retries.send_modify(|retries| {
            while !retries.insert(due) {
                due += 1;
            }
        });
        Self { retries, due }
    }
}

impl Drop for PlaceOfRetry<'_> {
    fn drop(&mut self) {
        self.retries.send_modify(|retries| _ = retries.remove(&self.due));
    }
}

/// The room for the jobs of one offer.
pub(super) struct Room {
    pub(super) accepted: Offer,
    pub(super) permits: OwnedSemaphorePermit,
    pub(super) among_suspects: Option<AmongSuspects>,
    pub(super) alone: Option<Alone>,
}

pub(super) type AmongSuspects = OwnedRwLockReadGuard<()>;

/// Keeps other jobs from starting.
pub(super) struct Alone {
    lock: OwnedRwLockWriteGuard<()>,
    /// All permits that the job would not need beside others.
    rest: OwnedSemaphorePermit,
    /// Present if the job may continue beside others.
    isolation: Option<Isolation>,
}

/// Uses up the time for isolation while it exists.
struct Isolation {
    since: Instant,
    left: Arc<Mutex<Duration>>,
}

impl Drop for Isolation {
    fn drop(&mut self) {
        let mut left = lock(&self.left);
        *left = left.saturating_sub(self.since.elapsed());
    }
}

impl Alone {
    pub(super) fn end(self) -> AmongSuspects {
        drop(self.rest);
        self.lock.downgrade()
    }
}

impl Rooms {
    pub(super) fn new(concurrency: usize, suspects: Arc<RwLock<()>>) -> Self {
        let free = Arc::new(Semaphore::new(concurrency));
        let isolation_left = Arc::new(Mutex::new(ISOLATION_TIME));
        Self {
            concurrency,
            free,
            suspects,
            isolation_left,
            waiting: Arc::default(),
            retries: watch::Sender::default(),
            created: Instant::now(),
        }
    }

    pub(super) async fn wait_for(&self, offer: Offer) -> Room {
        let _waiting = self.waiting.clone();
        match offer {
            Offer::Alone => self.alone(None).await,
            Offer::Suspect(crashes) => self.for_suspect(crashes).await,
            Offer::UpTo(count) => self.up_to(count, self.acquire(1).await),
            Offer::Retries { count, waited } => self.up_to(count, self.acquire_for_retry(waited).await),
        }
    }

    fn up_to(&self, count: u32, mut permits: OwnedSemaphorePermit) -> Room {
        let free = self.free.available_permits().saturating_sub(self.retries.borrow().len());
        if let Ok(further) = self.free.clone().try_acquire_many_owned(count.saturating_sub(1).min(free as u32)) {
            permits.merge(further);
        }
        Room { accepted: Offer::UpTo(permits.num_permits() as u32), permits, among_suspects: None, alone: None }
    }

    /// Sections take turns, but those with retries share one turn, the oldest first. Otherwise a section with few failing
    /// messages would repeat them, while older messages wait in another one.
    async fn acquire_for_retry(&self, waited: Millis) -> OwnedSemaphorePermit {
        let due = self.created.elapsed().as_nanos() as i128 - i128::from(waited) * 1_000_000;
        let place = PlaceOfRetry::new(&self.retries, due);
        let _ = self.retries.subscribe().wait_for(|retries| retries.first() == Some(&place.due)).await;
        self.acquire(1).await
    }

    async fn acquire(&self, count: usize) -> OwnedSemaphorePermit {
        self.free.clone().acquire_many_owned(count as u32).await.expect("it is never closed")
    }

    async fn for_suspect(&self, crashes: u8) -> Room {
        let share = 4usize.saturating_pow(crashes.saturating_sub(CRASHES_OF_SUSPECT).into()).saturating_mul(2);
        if share >= self.concurrency {
            return self.alone(None).await;
        }
        let left = *lock(&self.isolation_left);
        if !left.is_zero()
            && let Ok(room) = timeout(left, self.alone(Some(share))).await
        {
            return room;
        }
        *lock(&self.isolation_left) = Duration::ZERO;
        let among_suspects = Some(self.suspects.clone().read_owned().await);
        Room { accepted: Offer::Suspect(crashes), permits: self.acquire(share).await, among_suspects, alone: None }
    }

    /// `share` is the number of permits with which the job may continue beside others.
    async fn alone(&self, share: Option<usize>) -> Room {
        let lock = self.suspects.clone().write_owned().await;
        let mut rest = self.acquire(self.concurrency).await;
        let permits = rest.split(share.unwrap_or(0)).expect("a share is below the concurrency");
        let isolation = share.map(|_| Isolation { since: Instant::now(), left: self.isolation_left.clone() });
        Room { accepted: Offer::Alone, permits, among_suspects: None, alone: Some(Alone { lock, rest, isolation }) }
    }

    /// Returns whether other jobs have waited long enough for a job that runs alone.
    pub(super) fn must_end(&self, alone: &Alone) -> bool {
        let is_late = alone.isolation.as_ref().is_some_and(|it| it.since.elapsed() >= *lock(&it.left));
        is_late && Arc::strong_count(&self.waiting) > 1
    }
}
