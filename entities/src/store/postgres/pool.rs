//! Transactions on pooled connections.
//!
//! A former primary cannot commit, but it answers reads with old content. A read therefore counts only if it comes from
//! the server of the last commit, or has committed a write itself.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use deadpool::managed::{self, Metrics, Object, PoolError, QueueMode, RecycleError, RecycleResult};
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

use super::connection::Connection;
use super::connector::{Attempt, Connector, Failure};
use super::scans::Tables;
use super::store_error;
use super::transaction::{Argument, Committed, Transaction};
use super::watchdog::Watchdog;
use crate::error::StoreError;
use crate::lock;

/// Connections that loads and saves leave to the renewals of leases.
const ROW_CONNECTIONS: usize = 1;

/// Time after which a surplus connection is closed. Another host may need it within its lease.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// Time for which a place stays empty after the server has refused its connection.
const REFUSAL_TIME: Duration = Duration::from_secs(4);

/// Time for which a transaction waits for a new connection, while others are open.
const OPEN_PATIENCE: Duration = Duration::from_millis(100);

pub(super) struct Pool {
    places: managed::Pool<Manager>,
    states: Semaphore,
    watchdog: Watchdog,
    primary: Mutex<Primary>,
    pub(super) tables: Tables,
}

struct Manager {
    connector: Arc<Connector>,
    /// Has one more reference for each connection.
    open: Arc<()>,
}

enum Place {
    Open {
        connection: Connection,
        _counted: Arc<()>,
    },
    /// Keeps the pool at the size that the server allows, so that transactions queue for the open connections.
    Refused,
    /// A full pooler lets a new connection wait. Its transaction takes the next free one instead.
    Opening(Attempt<'static, Connection>),
}

impl Manager {
    fn has_others(&self) -> bool {
        Arc::strong_count(&self.open) > 1
    }

    fn place(&self, opened: Result<Connection, Failure>) -> Result<Place, StoreError> {
        match opened {
            Ok(connection) => Ok(Place::Open { connection, _counted: self.open.clone() }),
            Err(Failure::Crowded(_)) if self.has_others() => Ok(Place::Refused),
            Err(failure) => Err(failure.into()),
        }
    }
}

/// Keeps a place without a connection, until it has one or may try again.
async fn settle(places: managed::Pool<Manager>, mut place: Object<Manager>) {
    if let Place::Opening(opening) = &mut *place {
        let opened = opening.await;
        match places.manager().place(opened) {
            Ok(settled) => *place = settled,
            Err(_) => return drop(Object::take(place)),
        }
    }
    if let Place::Refused = *place {
        sleep(REFUSAL_TIME).await;
        drop(Object::take(place));
    }
}

impl managed::Manager for Manager {
    type Type = Place;
    type Error = StoreError;

    async fn create(&self) -> Result<Place, StoreError> {
        let mut opening: Attempt<'static, Connection> = Box::pin(self.connector.clone().plain());
        loop {
            match timeout(OPEN_PATIENCE, &mut opening).await {
                Ok(opened) => return self.place(opened),
                Err(_) if self.has_others() => return Ok(Place::Opening(opening)),
                Err(_) => {}
            }
        }
    }

    async fn recycle(&self, place: &mut Place, _: &Metrics) -> RecycleResult<StoreError> {
        match place {
            Place::Open { connection, .. } if !connection.client.is_closed() => Ok(()),
            _ => Err(RecycleError::message("closed")),
        }
    }
}

/// The server of the last commit.
struct Primary {
    server: String,
    changed_at: Instant,
    /// The last commit of a former primary may be confirmed after the first one of its successor. Only a commit that has
    /// started after the last change is certainly the later one.
    is_certain: bool,
}

impl Primary {
    fn on_commit(&mut self, server: &str, started: Instant) {
        let is_later = started >= self.changed_at;
        if self.server == server {
            self.is_certain |= is_later;
        } else {
            *self = Self { server: server.to_owned(), changed_at: Instant::now(), is_certain: is_later };
        }
    }

    fn is(&self, server: &str) -> bool {
        self.is_certain && self.server == server
    }
}

impl Pool {
    pub(super) fn new(connector: Arc<Connector>, max_connections: usize) -> Self {
        // The watchdog has the last one.
        let size = max_connections.clamp(2, 1000) - 1;
        let builder = managed::Pool::builder(Manager { connector, open: Arc::default() });
        Self {
            places: builder.max_size(size).queue_mode(QueueMode::Lifo).build().expect("it has no timeouts"),
            states: Semaphore::new((size - ROW_CONNECTIONS).max(1)),
            watchdog: Watchdog::default(),
            tables: Tables::default(),
            primary: Mutex::new(Primary { server: String::new(), changed_at: Instant::now(), is_certain: false }),
        }
    }

    pub(super) fn connector(&self) -> &Arc<Connector> {
        &self.places.manager().connector
    }

    pub(super) async fn turn_of_states(&self) -> SemaphorePermit<'_> {
        self.states.acquire().await.expect("the semaphore is never closed")
    }

    pub(super) async fn run(
        self: &Arc<Self>,
        statement: &'static str,
        arguments: Vec<Argument>,
    ) -> Result<Vec<Row>, StoreError> {
        if self.connector().is_read_only {
            return Err(StoreError::Denied("the store is read-only".to_owned()));
        }
        self.prepare().await?;
        self.query(statement, arguments).await
    }

    /// Runs a statement on any server.
    pub(super) async fn query(
        self: &Arc<Self>,
        statement: &'static str,
        arguments: Vec<Argument>,
    ) -> Result<Vec<Row>, StoreError> {
        Ok(self.commit(Transaction { statement, arguments, needs_proof: false }).await?.rows)
    }

    /// Runs a statement that writes nothing on the primary.
    pub(super) async fn read(
        self: &Arc<Self>,
        statement: &'static str,
        arguments: impl Fn() -> Vec<Argument>,
    ) -> Result<Vec<Row>, StoreError> {
        self.prepare().await?;
        let read = self.commit(Transaction { statement, arguments: arguments(), needs_proof: false }).await?;
        if self.connector().is_read_only || lock(&self.primary).is(&read.server) {
            return Ok(read.rows);
        }
        match self.commit(Transaction { statement, arguments: arguments(), needs_proof: true }).await {
            // A role that cannot lock the rows cannot be that of a host.
            Err(StoreError::Denied(reason)) if reason.contains("distribute_entities_rows") => Ok(read.rows),
            proven => Ok(proven?.rows),
        }
    }

    /// The transaction has a task, so that it keeps its place until the server has ended it.
    async fn commit(self: &Arc<Self>, transaction: Transaction) -> Result<Committed, StoreError> {
        let place = self.take_place().await?;
        let (done, result) = oneshot::channel();
        let pool = self.clone();
        tokio::spawn(async move {
            let committed = pool.commit_in(place, &transaction, || done.is_closed()).await;
            let _ = done.send(committed);
        });
        result.await.unwrap_or_else(|_| Err(StoreError::Unavailable("the runtime has stopped".to_owned())))
    }

    async fn take_place(&self) -> Result<Object<Manager>, StoreError> {
        loop {
            let place = self.places.get().await.map_err(|error| match error {
                PoolError::Backend(error) => error,
                error => StoreError::Unavailable(error.to_string()),
            })?;
            if let Place::Open { .. } = *place {
                self.places.retain(|_, metrics| metrics.last_used() < IDLE_TIMEOUT);
                return Ok(place);
            }
            tokio::spawn(settle(self.places.clone(), place));
        }
    }

    async fn commit_in(
        &self,
        place: Object<Manager>,
        transaction: &Transaction,
        is_abandoned: impl Fn() -> bool,
    ) -> Result<Committed, StoreError> {
        let Place::Open { connection, .. } = &*place else { unreachable!("only open places are taken") };
        let mark = (RandomState::new().hash_one(()) >> 1).cast_signed();
        let started = Instant::now();
        let mut is_reusable = false;
        let requests = async {
            let result = transaction.run(&connection.client, mark).await;
            is_reusable = match &result {
                Ok(_) => true,
                // The server has become a replica.
                Err(error) if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => false,
                Err(_) => connection.client.batch_execute("ROLLBACK").await.is_ok(),
            };
            if connection.take_unreplicated_commit() {
                return Err(StoreError::Unavailable("the wait for the synchronous standby was cancelled".to_owned()));
            }
            result.map_err(store_error)
        };
        let result = tokio::select! {
            biased;
            result = connection.complete(requests) => result,
            error = self.watchdog.watch(self.connector(), connection, mark, is_abandoned) => Err(error),
        };
        if !is_reusable {
            // The idle connections probably have the same fault.
            self.places.retain(|_, _| false);
            drop(Object::take(place));
        }
        if let Ok(Committed { server, has_written: true, .. }) = &result {
            lock(&self.primary).on_commit(server, started);
        }
        result
    }
}
