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

use super::connections::connect;
use super::file::random;
use super::format::{Commits, Run, VoterId};
use super::operation::Output;
use super::receipt::{self, Receipt};
use super::schema;
use super::space::Usage;
use crate::error::StoreError;
use crate::lock;
use crate::store::sqlite::files::{Files, file_error};
use crate::store::sqlite::opening::{IfMissing, has_log, open_error, start_log};
use crate::store::sqlite::room::{self, Purpose, Room};
use crate::store::sqlite::{column, stopped, store_error};
use crate::store::voters::status::Space;

/// Size to which SQLite shortens its write-ahead log after a large transaction, in bytes.
const MAX_IDLE_WAL_SIZE: u64 = 16 << 20;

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
    /// Raft bounds the entries that wait here. `None` only asks for a [check](Disk::check).
    jobs: mpsc::UnboundedSender<Option<Job>>,
    shared: Arc<Shared>,
}

struct Shared {
    path: PathBuf,
    writer: Arc<AsyncMutex<Option<Writer>>>,
    reader: Arc<AsyncMutex<Option<Connection>>>,
    failure: OnceLock<StoreError>,
    usage: Mutex<Usage>,
    run: Mutex<Run>,
    busy_since: Mutex<Option<Instant>>,
    /// The duration of the last transaction with a sync.
    sync_time: Mutex<Duration>,
}

pub(super) struct Writer {
    pub(super) connection: Connection,
    pub(super) room: Room,
    files: Files,
    durability: Durability,
    commits: Commits,
    run: Run,
    receipt: Receipt,
}

impl Disk {
    pub(super) async fn open(path: &Path, voter: VoterId) -> Result<Self, StoreError> {
        let path = path.to_owned();
        let shared =
            spawn_blocking(move || room::open(&path, || Shared::open(&path, voter))).await.map_err(stopped)??;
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
        self.usage().space()
    }

    pub(super) fn usage(&self) -> Usage {
        *lock(&self.shared.usage)
    }

    pub(super) fn run(&self) -> Run {
        *lock(&self.shared.run)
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
        let _ = self.jobs.send(Some(Job { durability, work: Box::new(work), done: Box::new(done) }));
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
            let _ = self.jobs.send(None);
        }
    }

    /// Runs work with transactions of its own, between two jobs. They are synced.
    pub(super) async fn write_alone<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Writer) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let work_and_count = |writer: &mut Writer| {
            let value = work(writer)?;
            writer.commit(|_| Ok(()))?;
            Ok(value)
        };
        self.shared.with_writer(Durability::Synced, work_and_count).await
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
    /// The caller has checked the file against its receipt, so this may repair the log.
    fn open(path: &Path, voter: VoterId) -> Result<Self, StoreError> {
        let failed = |error| open_error(path, &error);
        let connection = connect(path, IfMissing::Fail)?;
        let reader = connect(path, IfMissing::Fail)?;
        let files = start_log(path, &connection, &reader, None)?;
        if !has_log(&connection).map_err(failed)? {
            let reason = format!("{}: the file system does not support a write-ahead log", path.display());
            return Err(StoreError::InvalidLocation(reason));
        }
        column::<i64>(&connection, &format!("PRAGMA journal_size_limit = {MAX_IDLE_WAL_SIZE}")).map_err(failed)?;
        let room = Room::new(path, &connection)?;
        room.prepare(&connection)?;
        // A conversion can leave a log of the size of the state.
        room.checkpoint(&connection, "PASSIVE")?;
        let commits = receipt::present(path, &connection)?;
        let run = Run { id: random()?, first: commits, synced: Commits::default() };
        let receipt = Receipt::new(path, voter);
        let mut writer = Writer { connection, room, files, durability: Durability::Synced, commits, run, receipt };
        // A killed process can leave a commit without its sync. Raft would acknowledge those entries at once.
        writer.commit(|_| Ok(()))?;
        Ok(Self {
            path: path.to_owned(),
            usage: Mutex::new(writer.usage()?),
            run: Mutex::new(writer.run),
            writer: Arc::new(AsyncMutex::new(Some(writer))),
            reader: Arc::new(AsyncMutex::new(Some(reader))),
            failure: OnceLock::new(),
            busy_since: Mutex::new(None),
            sync_time: Mutex::default(),
        })
    }

    async fn run_jobs(self: Arc<Self>, mut waiting: mpsc::UnboundedReceiver<Option<Job>>) {
        let mut jobs = Vec::new();
        while waiting.recv_many(&mut jobs, usize::MAX).await > 0 {
            let needs_sync = jobs.iter().flatten().any(|job| job.durability == Durability::Synced);
            let durability = if needs_sync { Durability::Synced } else { Durability::Repeatable };
            let (works, callbacks): (Vec<_>, Vec<_>) = jobs.drain(..).flatten().map(|job| (job.work, job.done)).unzip();
            let transaction = move |writer: &mut Writer| {
                if works.is_empty() {
                    return Ok(Vec::new());
                }
                writer.commit(|connection| works.iter().map(|work| work(connection)).collect())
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
            let writer = writer.as_mut().ok_or_else(closed)?;
            let result = writer.perform(durability, work);
            let began = lock(&shared.busy_since).take();
            if let Some(began) = began.filter(|_| durability == Durability::Synced) {
                *lock(&shared.sync_time) = began.elapsed();
            }
            let (value, usage) = result.map_err(|error| shared.fail(error))?;
            *lock(&shared.usage) = usage;
            *lock(&shared.run) = writer.run;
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
    fn perform<T>(
        &mut self,
        durability: Durability,
        work: impl FnOnce(&mut Self) -> Result<T, StoreError>,
    ) -> Result<(T, Usage), StoreError> {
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
        Ok((value, self.usage()?))
    }

    /// Runs and counts one transaction.
    fn commit<T>(&mut self, work: impl Fn(&Connection) -> rusqlite::Result<T>) -> Result<T, StoreError> {
        let commits = Commits(self.commits.0 + 1);
        let count_and_work = |connection: &Connection| {
            schema::set(connection, &commits)?;
            work(connection)
        };
        // The leader has already decided whether the store has space for this work.
        let value = self.room.write(&mut self.connection, Purpose::Upkeep, count_and_work)?;
        self.commits = commits;
        if self.durability == Durability::Synced {
            self.run.synced = commits;
            self.receipt.write(commits);
        }
        Ok(value)
    }

    fn usage(&self) -> Result<Usage, StoreError> {
        let path = &self.files.path;
        let on_disk = fs4::available_space(path).map_err(|error| file_error(path, &error))?;
        let pages = self.room.pages(&self.connection)?;
        Ok(Usage { on_disk, in_file: pages.free, used: pages.used() })
    }
}
