//! The part of a section that its task shares with the calls of its workers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::error::StoreError;
use crate::lock;
use crate::queue::clock::system_time;
use crate::queue::name::SectionKey;
use crate::queue::section::{CallId, Section, Window};
use crate::queue::stored::Millis;
use crate::queue::{QueueStats, TARGET};
use crate::shards::Shards;

pub(super) struct Shared {
    pub(super) key: SectionKey,
    pub(super) host: Arc<Shards>,
    loaded: Mutex<Option<Loaded>>,
    /// Reason why the section cannot read its state or a record, and therefore refuses messages.
    damage: Mutex<Option<StoreError>>,
    last_call: AtomicU64,
    /// Wakes the task.
    pub(super) has_work: Notify,
    /// Wakes the calls of the workers.
    pub(super) changed: watch::Sender<()>,
}

/// The clock of a section is set when it is loaded. It then follows tokio's, so it never jumps, and works in virtual time.
struct Loaded {
    section: Section,
    start: Millis,
    started: Instant,
}

impl Loaded {
    /// An instant before the load counts as the load, because an earlier time might precede the saves of the previous host.
    fn time_of(&self, instant: Instant) -> Millis {
        self.start + instant.saturating_duration_since(self.started).as_millis() as Millis
    }
}

impl Shared {
    pub(super) fn new(key: SectionKey, host: Arc<Shards>) -> Self {
        Self {
            key,
            host,
            loaded: Mutex::default(),
            damage: Mutex::default(),
            last_call: AtomicU64::new(0),
            has_work: Notify::new(),
            changed: watch::Sender::default(),
        }
    }

    pub(super) fn load(&self, mut section: Section) {
        let start = section.resume_clock(system_time());
        *lock(&self.loaded) = Some(Loaded { section, start, started: Instant::now() });
    }

    /// Also ends the calls of the workers.
    pub(super) fn unload(&self) {
        *lock(&self.loaded) = None;
        self.changed.send_replace(());
    }

    /// Passes the section and its time to a function, if it is loaded.
    pub(super) fn with<T>(&self, run: impl FnOnce(&mut Section, Millis) -> T) -> Option<T> {
        let mut loaded = lock(&self.loaded);
        let loaded = loaded.as_mut()?;
        let now = loaded.time_of(Instant::now());
        Some(run(&mut loaded.section, now))
    }

    /// Converts an instant to the time of the section, if that is loaded.
    pub(super) fn time_of(&self, instant: Instant) -> Option<Millis> {
        Some(lock(&self.loaded).as_ref()?.time_of(instant))
    }

    /// Offers no more jobs, and returns the number of the running ones.
    pub(super) fn end_deliveries(&self) -> usize {
        let running = self.with(|section, _| {
            section.windows.values_mut().for_each(Window::close);
            section.windows.values().map(Window::running).sum()
        });
        running.unwrap_or(0)
    }

    pub(super) fn is_loaded(&self) -> bool {
        lock(&self.loaded).is_some()
    }

    pub(super) async fn wait_while(&self, is_busy: fn(&Self) -> bool) {
        let mut changed = self.changed.subscribe();
        while is_busy(self) && changed.changed().await.is_ok() {}
    }

    pub(super) fn has_last_jobs(&self) -> bool {
        self.with(|section, _| section.windows.values().any(Window::has_last_jobs)) == Some(true)
    }

    pub(super) fn next_call(&self) -> CallId {
        CallId(self.last_call.fetch_add(1, Ordering::Relaxed) + 1)
    }

    pub(super) fn damage(&self) -> Option<StoreError> {
        lock(&self.damage).clone()
    }

    pub(super) fn on_read(&self, result: &Result<(), StoreError>) {
        // Without a lease, another host may have changed the records.
        let damage = result.clone().err().filter(|error| error.is_permanent() && self.host.has_lease());
        let before = std::mem::replace(&mut *lock(&self.damage), damage.clone());
        if let (None, Some(error)) = (before, damage) {
            tracing::error!(target: TARGET, section = %self.key, error = error.to_string(), "section of a queue stopped");
            self.host.remember("section of a queue stopped", Some(self.key.key()), error);
        }
    }

    /// Returns `None` while the section is loading.
    pub(super) fn stats(&self) -> Option<QueueStats> {
        let error = self.damage().map(|error| error.to_string());
        let unloaded =
            || error.as_ref().map(|_| QueueStats { name: self.key.queue().to_owned(), ..QueueStats::default() });
        let stats = self.with(|section, now| section.stats(now)).or_else(unloaded)?;
        Some(QueueStats { error, ..stats })
    }
}
