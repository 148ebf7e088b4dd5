//! The connections to the file of a running voter. Jobs that write run in order, and waiting jobs share a transaction.
//!
//! Each transaction has a call of `spawn_blocking`, because virtual time would not wait for a thread of our own.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use rusqlite::Connection;
use rusqlite::config::DbConfig;
use tokio::sync::{Mutex as AsyncMutex, mpsc, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::file::connect;
use super::operation::Output;
use super::space::Space;
use crate::error::StoreError;
use crate::lock;
use crate::store::sqlite::files::{Files, file_error};
use crate::store::sqlite::room::{self, Purpose, Room};
use crate::store::sqlite::{IfMissing, column, open_error, stopped, store_error};

/// Size to which SQLite shortens its write-ahead log after a large transaction, in bytes.
const MAX_IDLE_WAL_SIZE: u64 = 16 << 20;

/// Duration of a transaction from which a disk is stalled. A leader then hands over, because its heartbeats do not wait for it.
pub(super) const STALL_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Durability {
    /// The job is on the disk when it is done.
    Synced,
    /// A power cut may undo the job, together with all later ones that are not synced. Raft then repeats it.
    Repeatable,
}

type Work = Box<dyn Fn(&Connection) -> rusqlite::Result<Vec<Output>> + Send>;

struct Job {
    durability: Durability,
    /// On a full disk, it runs again after a rollback.
    work: Work,
    done: Box<dyn FnOnce(Vec<Output>) + Send>,
}

/// The first error is final: no later job runs, because the log would have a hole.
pub(super) struct Disk {
    /// Raft bounds the entries that wait here.
    jobs: mpsc::UnboundedSender<Job>,
    shared: Arc<Shared>,
}

struct Shared {
    path: PathBuf,
    writer: Arc<AsyncMutex<Option<Writer>>>,
    reader: Arc<AsyncMutex<Option<Connection>>>,
    failure: OnceLock<StoreError>,
    space: Mutex<Space>,
    busy_since: Mutex<Option<Instant>>,
    /// The duration of the last transaction with a sync.
    sync_time: Mutex<Duration>,
}

pub(super) struct Writer {
    pub(super) connection: Connection,
    pub(super) room: Room,
    files: Files,
    durability: Durability,
}

impl Disk {
    pub(super) async fn open(path: &Path) -> Result<Self, StoreError> {
        let path = path.to_owned();
        let shared = spawn_blocking(move || room::open(&path, || Shared::open(&path))).await.map_err(stopped)??;
        let shared = Arc::new(shared);
        let (jobs, waiting) = mpsc::unbounded_channel();
        tokio::spawn(shared.clone().run_jobs(waiting));
        Ok(Self { jobs, shared })
    }

    pub(super) fn path(&self) -> &Path {
        &self.shared.path
    }

    /// Returns the space after the last transaction.
    pub(super) fn space(&self) -> Space {
        *lock(&self.shared.space)
    }

    /// Returns how long the present transaction has taken so far.
    pub(super) fn busy_time(&self) -> Option<Duration> {
        lock(&self.shared.busy_since).map(|since| since.elapsed())
    }

    pub(super) fn sync_time(&self) -> Duration {
        *lock(&self.shared.sync_time)
    }

    pub(super) fn failure(&self) -> Option<StoreError> {
        self.shared.failure.get().cloned()
    }

    pub(super) fn fail(&self, error: StoreError) -> StoreError {
        self.shared.fail(error)
    }

    /// Queues a job. After a failure, `done` is dropped without a call.
    pub(super) fn submit(
        &self,
        durability: Durability,
        work: impl Fn(&Connection) -> rusqlite::Result<Vec<Output>> + Send + 'static,
        done: impl FnOnce(Vec<Output>) + Send + 'static,
    ) {
        let _ = self.jobs.send(Job { durability, work: Box::new(work), done: Box::new(done) });
    }

    /// Queues a job, and waits for it.
    pub(super) async fn write(
        &self,
        durability: Durability,
        work: impl Fn(&Connection) -> rusqlite::Result<Vec<Output>> + Send + 'static,
    ) -> Result<Vec<Output>, StoreError> {
        let (done, outputs) = oneshot::channel();
        self.submit(durability, work, |outputs| _ = done.send(outputs));
        outputs.await.map_err(|_| self.failure().unwrap_or_else(closed))
    }

    /// Lets an idle disk measure its space, and notice that its files were deleted.
    pub(super) fn check(&self) {
        if self.busy_time().is_none() {
            self.submit(Durability::Repeatable, |_| Ok(Vec::new()), drop);
        }
    }

    /// Runs work with transactions of its own, between two jobs. They are synced.
    pub(super) async fn write_alone<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Writer) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.shared.with_writer(Durability::Synced, work).await
    }

    /// Reads one snapshot of the file. It has all jobs that are done.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let mut reader = self.shared.reader.clone().lock_owned().await;
        let shared = self.shared.clone();
        let read = move || {
            let connection = reader.as_mut().ok_or_else(closed)?;
            let result = connection.transaction().and_then(|transaction| work(&transaction));
            result.map_err(|error| shared.fail(store_error(&shared.path, &error)))
        };
        spawn_blocking(read).await.map_err(stopped)?
    }

    /// Waits for the running transactions, and closes the connections. Later jobs fail.
    pub(super) async fn close(&self) {
        let reader = self.shared.reader.lock().await.take();
        let writer = self.shared.writer.lock().await.take();
        let has_failed = self.failure().is_some();
        let close = move || {
            drop(reader);
            // The files may be damaged, or belong to another database by now.
            if has_failed && let Some(writer) = &writer {
                let _ = writer.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
            }
        };
        let _ = spawn_blocking(close).await;
    }
}

fn closed() -> StoreError {
    StoreError::Unavailable("the voter has closed its file".to_owned())
}

impl Shared {
    fn open(path: &Path) -> Result<Self, StoreError> {
        let failed = |error| open_error(path, &error);
        let connection = connect(path, IfMissing::Fail)?;
        if column::<String>(&connection, "PRAGMA journal_mode = WAL").map_err(failed)? != ["wal"] {
            let reason = format!("{}: the file system does not support a write-ahead log", path.display());
            return Err(StoreError::InvalidLocation(reason));
        }
        column::<i64>(&connection, &format!("PRAGMA journal_size_limit = {MAX_IDLE_WAL_SIZE}")).map_err(failed)?;
        let reader = connect(path, IfMissing::Fail)?;
        // From its first read on, a connection keeps the write-ahead log from being removed.
        for connection in [&reader, &connection] {
            column::<i64>(connection, "PRAGMA schema_version").map_err(failed)?;
        }
        let room = Room::new(path, &connection)?;
        room.prepare(&connection)?;
        // A killed process can leave a commit without its sync. Raft would acknowledge those entries at once.
        room.checkpoint(&connection, "PASSIVE")?;
        let writer = Writer { connection, room, files: Files::of(path.to_owned())?, durability: Durability::Synced };
        Ok(Self {
            path: path.to_owned(),
            space: Mutex::new(writer.space()?),
            writer: Arc::new(AsyncMutex::new(Some(writer))),
            reader: Arc::new(AsyncMutex::new(Some(reader))),
            failure: OnceLock::new(),
            busy_since: Mutex::new(None),
            sync_time: Mutex::default(),
        })
    }

    async fn run_jobs(self: Arc<Self>, mut waiting: mpsc::UnboundedReceiver<Job>) {
        let mut jobs = Vec::new();
        while waiting.recv_many(&mut jobs, usize::MAX).await > 0 {
            let needs_sync = jobs.iter().any(|job| job.durability == Durability::Synced);
            let durability = if needs_sync { Durability::Synced } else { Durability::Repeatable };
            let (works, callbacks): (Vec<_>, Vec<_>) = jobs.drain(..).map(|job| (job.work, job.done)).unzip();
            let transaction = move |writer: &mut Writer| {
                let run_all = |connection: &Connection| works.iter().map(|work| work(connection)).collect();
                // The leader has already decided whether the store has space for these jobs.
                writer.room.write(&mut writer.connection, Purpose::Upkeep, run_all)
            };
            let Ok::<Vec<_>, _>(outputs) = self.with_writer(durability, transaction).await else { return };
            for (done, outputs) in callbacks.into_iter().zip(outputs) {
                done(outputs);
            }
        }
    }

    async fn with_writer<T: Send + 'static>(
        self: &Arc<Self>,
        durability: Durability,
        work: impl FnOnce(&mut Writer) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let mut writer = self.writer.clone().lock_owned().await;
        if let Some(error) = self.failure.get().cloned() {
            return Err(error);
        }
        *lock(&self.busy_since) = Some(Instant::now());
        let shared = self.clone();
        let write = move || {
            let result = writer.as_mut().ok_or_else(closed)?.run(durability, work);
            let began = lock(&shared.busy_since).take();
            if let Some(began) = began.filter(|_| durability == Durability::Synced) {
                *lock(&shared.sync_time) = began.elapsed();
            }
            let (value, space) = result.map_err(|error| shared.fail(error))?;
            *lock(&shared.space) = space;
            Ok(value)
        };
        spawn_blocking(write).await.map_err(|error| self.fail(stopped(error)))?
    }

    fn fail(&self, error: StoreError) -> StoreError {
        self.failure.get_or_init(|| error.clone());
        error
    }
}

impl Writer {
    fn run<T>(
        &mut self,
        durability: Durability,
        work: impl FnOnce(&mut Self) -> Result<T, StoreError>,
    ) -> Result<(T, Space), StoreError> {
        if self.durability != durability {
            let statement = match durability {
                Durability::Synced => "PRAGMA synchronous = FULL",
                Durability::Repeatable => "PRAGMA synchronous = NORMAL",
            };
            self.connection.execute_batch(statement).map_err(|error| store_error(&self.files.path, &error))?;
            self.durability = durability;
        }
        let value = work(self)?;
        // SQLite continues to write into deleted files.
        self.files.check().map_err(StoreError::InvalidLocation)?;
        Ok((value, self.space()?))
    }

    fn space(&self) -> Result<Space, StoreError> {
        let path = &self.files.path;
        let on_disk = fs4::available_space(path).map_err(|error| file_error(path, &error))?;
        Ok(Space::new(on_disk, self.room.pages(&self.connection)?.free))
    }
}
