//! A store in a database of PostgreSQL.
//!
//! Each operation is one statement, so a paused client holds no lock. Statements lock rows in the order of their names.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::Bytes;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tokio_postgres::error::{Severity, SqlState};
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::types::{FromSql, ToSql, Type};
use tokio_postgres::{Client, Config, NoTls, Socket};

use super::{BATCH_SIZE, Change, CheckedWrite, Row, SaveOutcome, Store, Write, check_format, impl_store};
use crate::error::{StoreError, explain};
use crate::key::Key;
use crate::{BoxFuture, lock};

/// Without the advisory lock, concurrent creations of one table fail.
const TABLES: &str = r#"
    SELECT pg_advisory_xact_lock(7235442280523134005);
    CREATE TABLE IF NOT EXISTS distribute_entities_format (version bigint NOT NULL);
    INSERT INTO distribute_entities_format SELECT 1 WHERE NOT EXISTS (SELECT FROM distribute_entities_format);
    CREATE TABLE IF NOT EXISTS distribute_entities_rows (
        kind text COLLATE "C", name text COLLATE "C", version bigint NOT NULL, value bytea NOT NULL,
        PRIMARY KEY (kind, name)
    );
    CREATE TABLE IF NOT EXISTS distribute_entities_states (
        kind text COLLATE "C", key bytea, shard integer NOT NULL, epoch bigint NOT NULL, sequence bigint NOT NULL,
        state bytea,
        PRIMARY KEY (kind, key)
    ) WITH (fillfactor = 80);"#;

/// The statements depend on this isolation level. The timeout ends those whose client has stopped waiting.
const SESSION: &str = "
    SET default_transaction_isolation = 'read committed';
    SET statement_timeout = '20s';
    SET jit = off;
    SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off';";

const ROWS: &str =
    "SELECT name, version, value FROM distribute_entities_rows WHERE kind = $1 AND name >= $2 AND name < $2 || '~'";

const SWAP: &str = r#"
    WITH changes AS (
        SELECT * FROM unnest($2, $3, $4) AS change (name, version, value)
    ), locked AS MATERIALIZED (
        SELECT r.name, c.value FROM distribute_entities_rows r JOIN changes c USING (name, version)
        WHERE r.kind = $1 ORDER BY r.name FOR UPDATE OF r
    ), replaced AS (
        UPDATE distribute_entities_rows r SET version = r.version + 1, value = l.value FROM locked l
        WHERE r.kind = $1 AND r.name = l.name AND l.value IS NOT NULL
    ), deleted AS (
        DELETE FROM distribute_entities_rows r USING locked l WHERE r.kind = $1 AND r.name = l.name AND l.value IS NULL
    ), created AS (
        INSERT INTO distribute_entities_rows
        SELECT $1, name, 1, value FROM changes WHERE version = 0 AND value IS NOT NULL ORDER BY name COLLATE "C"
        ON CONFLICT DO NOTHING RETURNING name
    )
    SELECT name FROM locked UNION ALL SELECT name FROM created"#;

const LOAD: &str = "
    SELECT state FROM (
        SELECT at, state, sum(octet_length(state)) OVER (ORDER BY at) - coalesce(octet_length(state), 0) AS earlier
        FROM unnest($2) WITH ORDINALITY AS wanted (key, at)
        LEFT JOIN LATERAL (
            SELECT state FROM distribute_entities_states s WHERE s.kind = $1 AND s.key = wanted.key LIMIT 1
        ) found ON true
    ) states WHERE coalesce(earlier, 0) < $3 ORDER BY at";

/// `FOR SHARE` makes a claim wait for this write, and this write for a claim. With a weaker lock, the new owner could
/// load the state before the write commits.
const SAVE: &str = "
    WITH owned AS MATERIALIZED (
        SELECT name, version AS epoch FROM distribute_entities_rows WHERE kind = $1 AND name = ANY ($2)
        ORDER BY name FOR SHARE
    ), passed AS MATERIALIZED (
        SELECT * FROM unnest($2, $3, $4, $5, $6, $7) WITH ORDINALITY AS w (name, key, shard, epoch, sequence, state, at)
        WHERE ((name, epoch) IN (SELECT name, epoch FROM owned)) IS TRUE
    ), saved AS (
        INSERT INTO distribute_entities_states AS s
        SELECT DISTINCT ON (key) $1, key, shard, epoch, sequence, state FROM passed ORDER BY key, sequence DESC
        ON CONFLICT (kind, key) DO UPDATE SET epoch = excluded.epoch, sequence = excluded.sequence, state = excluded.state
        WHERE s.epoch <> excluded.epoch OR s.sequence < excluded.sequence
    )
    SELECT at FROM passed";

/// Like [`SAVE`], with the rule of [`CheckedWrite::may_replace`]. A missing row cannot be locked, so the insertion checks
/// that no other transaction has created it.
const SAVE_CHECKED: &str = "
    WITH owned AS MATERIALIZED (
        SELECT name, version AS epoch FROM distribute_entities_rows WHERE kind = $1 AND name = ANY ($2)
        ORDER BY name FOR SHARE
    ), passed AS MATERIALIZED (
        SELECT * FROM unnest($2, $3, $4, $5, $6, $7, $8)
            WITH ORDINALITY AS w (name, key, shard, epoch, sequence, state, expected, at)
        WHERE ((name, epoch) IN (SELECT name, epoch FROM owned)) IS TRUE ORDER BY key
    ), checked AS MATERIALIZED (
        SELECT p.*, s.epoch IS NULL AS is_new FROM passed p LEFT JOIN LATERAL (
            SELECT epoch, sequence, state FROM distribute_entities_states WHERE kind = $1 AND key = p.key
            FOR NO KEY UPDATE
        ) s ON true
        WHERE CASE WHEN s.epoch = p.epoch AND s.sequence >= p.sequence THEN s.sequence = p.sequence
                   ELSE substr(sha256(s.state), 1, 16) IS NOT DISTINCT FROM p.expected END
    ), saved AS (
        INSERT INTO distribute_entities_states AS s SELECT $1, key, shard, epoch, sequence, state FROM checked
        ON CONFLICT (kind, key) DO UPDATE SET epoch = excluded.epoch, sequence = excluded.sequence, state = excluded.state
        WHERE s.key NOT IN (SELECT key FROM checked WHERE is_new)
            OR (s.epoch, s.sequence) = (excluded.epoch, excluded.sequence)
        RETURNING key
    )
    SELECT at, key IN (SELECT key FROM saved) FROM passed";

/// Time limit for a new connection, unless the configuration has one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for reaching one of several hosts. The renewal of a lease must get past a silent one.
const HOST_TIMEOUT: Duration = Duration::from_secs(1);

/// Connections for rows, and for states. Renewals of leases do not wait behind saves.
const ROW_CONNECTIONS: usize = 2;
const STATE_CONNECTIONS: usize = 8;

/// A store in a database of PostgreSQL. It needs version 12 or later, and is tested with 15. Cheap to clone.
///
/// It has up to 10 connections, which its clones share, and replaces failed ones. Its three tables start with
/// `distribute_entities_`, and are created in the first schema of the search path. A pooler in front of the database must
/// keep sessions.
///
/// A failover to a replica that lacks commits loses acknowledged changes, so use synchronous replication.
#[derive(Clone)]
pub struct PostgresStore(Arc<Pools>);

struct Pools {
    connect: Box<dyn Fn() -> BoxFuture<'static, Result<Connection, StoreError>> + Send + Sync>,
    rows: Pool,
    states: Pool,
}

/// Unlike the usual pools, it closes a connection whose operation is dropped, because that connection may be stuck.
struct Pool {
    permits: Semaphore,
    idle: Mutex<Vec<Connection>>,
}

struct Connection {
    client: Client,
    task: AbortHandle,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

type Arguments<'a> = [(&'a (dyn ToSql + Sync), Type)];

impl PostgresStore {
    /// Connects without TLS, and creates the tables unless they exist. The URL has a form such as
    /// `postgres://user:password@host/database`, or `host=… user=…`. Of several hosts, the first one that accepts writes is
    /// used. Each silent host before it delays a new connection by `connect_timeout`, by default 1 s. Leases are renewed only
    /// if these delays together are less than half a lease.
    ///
    /// # Errors
    /// [`StoreError`] if the URL is invalid, if the database cannot be reached within 5 s or denies access, or if the
    /// tables have a newer format. The database is unchanged then.
    pub async fn connect(url: &str) -> Result<Self, StoreError> {
        Self::connect_boxed(url).await
    }

    fn connect_boxed(url: &str) -> BoxFuture<'_, Result<Self, StoreError>> {
        Box::pin(Self::connect_to_url(url))
    }

    async fn connect_to_url(url: &str) -> Result<Self, StoreError> {
        // The parser would read another URL as a name and a value, and quote it with its password.
        let scheme = url.split_once("://").map(|(scheme, _)| scheme).filter(|scheme| !scheme.contains(['=', ' ']));
        if let Some(scheme) = scheme.filter(|scheme| !["postgres", "postgresql"].contains(scheme)) {
            return Err(StoreError::InvalidLocation(format!("URL starts with `{scheme}://`, not `postgres://`")));
        }
        let config = url.parse().map_err(|error| match explain(&error) {
            reason if reason.contains('@') => {
                StoreError::InvalidLocation("URL does not start with `postgres://`".to_owned())
            }
            reason => StoreError::InvalidLocation(reason),
        })?;
        Self::connect_with(config, NoTls).await
    }

    /// Like [`connect`](Self::connect), with a configuration and a TLS connector of the crate `tokio-postgres` 0.7. The
    /// crate `tokio-postgres-rustls` has such a connector.
    ///
    /// # Errors
    /// The same as for [`connect`](Self::connect).
    pub async fn connect_with<T>(mut config: Config, tls: T) -> Result<Self, StoreError>
    where
        T: MakeTlsConnect<Socket, Stream: Send + 'static, TlsConnect: Send> + Clone + Send + Sync + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        // A replica would return outdated states, which the next save would keep.
        config.target_session_attrs(tokio_postgres::config::TargetSessionAttrs::ReadWrite);
        let hosts = config.get_hosts().len().max(config.get_hostaddrs().len());
        if hosts == 0 {
            return Err(StoreError::InvalidLocation("URL has no host".to_owned()));
        }
        let timeout = config.get_connect_timeout().map_or(CONNECT_TIMEOUT, |each| each.saturating_mul(hosts as u32));
        if hosts > 1 && config.get_connect_timeout().is_none() {
            config.connect_timeout(HOST_TIMEOUT);
        }
        let connect = move || -> BoxFuture<'static, _> {
            let (config, tls) = (config.clone(), tls.clone());
            let connecting = async move {
                let (client, driver) = config.connect(tls).await.map_err(store_error)?;
                let connection = Connection { client, task: tokio::spawn(driver).abort_handle() };
                connection.client.batch_execute(SESSION).await.map_err(store_error)?;
                Ok(connection)
            };
            Box::pin(async move {
                let late = |_| StoreError::Unavailable(format!("no connection to PostgreSQL within {timeout:?}"));
                tokio::time::timeout(timeout, connecting).await.map_err(late)?
            })
        };
        let first = connect().await?;
        let format = || first.client.query_typed("SELECT version FROM distribute_entities_format", &[]);
        let versions = match format().await {
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {
                first.client.batch_execute(TABLES).await.map_err(store_error)?;
                format().await
            }
            versions => versions,
        };
        check_format(&column(&versions.map_err(store_error)?)?)?;
        let pool = |size, idle| Pool { permits: Semaphore::new(size), idle: Mutex::new(idle) };
        let (rows, states) = (pool(ROW_CONNECTIONS, vec![first]), pool(STATE_CONNECTIONS, Vec::new()));
        Ok(Self(Arc::new(Pools { connect: Box::new(connect), rows, states })))
    }

    async fn query(
        &self,
        pool: &Pool,
        statement: &str,
        arguments: &Arguments<'_>,
    ) -> Result<Vec<tokio_postgres::Row>, StoreError> {
        let _permit = pool.permits.acquire().await.expect("the semaphore is never closed");
        let idle = std::iter::from_fn(|| lock(&pool.idle).pop()).find(|idle| !idle.client.is_closed());
        let connection = match idle {
            Some(connection) => connection,
            None => (self.0.connect)().await?,
        };
        let rows = connection.client.query_typed(statement, arguments).await.map_err(store_error);
        // After other errors, the server may have become a replica.
        if matches!(rows, Ok(_) | Err(StoreError::Full(_))) {
            lock(&pool.idle).push(connection);
        }
        rows
    }
}

fn column<'a, T: FromSql<'a>>(rows: &'a [tokio_postgres::Row]) -> Result<Vec<T>, StoreError> {
    rows.iter().map(|row| value(row, 0)).collect()
}

fn value<'a, T: FromSql<'a>>(row: &'a tokio_postgres::Row, column: usize) -> Result<T, StoreError> {
    row.try_get(column).map_err(|error| StoreError::InvalidContent(explain(&error)))
}

fn store_error(error: tokio_postgres::Error) -> StoreError {
    let Some(database) = error.as_db_error() else { return StoreError::Unavailable(explain(&error)) };
    let (reason, code) = (database.message().to_owned(), database.code().code());
    // The classes are listed in the appendix "PostgreSQL Error Codes" of its manual.
    match (code.get(..2).unwrap_or_default(), code) {
        // After a panic of the server, the commit may be on the disk.
        (_, "53100") if database.parsed_severity() != Some(Severity::Panic) => StoreError::Full(reason),
        ("28", _) | (_, "42501") => StoreError::Denied(reason),
        ("3D" | "3F", _) => StoreError::InvalidLocation(reason),
        ("22" | "23" | "42", _) | (_, "XX001" | "XX002") => StoreError::InvalidContent(reason),
        _ => StoreError::Unavailable(reason),
    }
}

impl_store!(PostgresStore, BoxFuture);

impl PostgresStore {
    async fn read_rows(&self, kind: &str, prefix: &str) -> Result<Vec<Row>, StoreError> {
        let rows = self.query(&self.0.rows, ROWS, &[(&kind, Type::TEXT), (&prefix, Type::TEXT)]).await?;
        let row = |row| {
            let version = value::<i64>(row, 1)?.cast_unsigned();
            Ok(Row { name: value(row, 0)?, version, value: value::<Vec<u8>>(row, 2)?.into() })
        };
        rows.iter().map(row).collect()
    }

    async fn swap_rows(&self, kind: &str, changes: &[Change]) -> Result<Vec<bool>, StoreError> {
        let names: Vec<_> = changes.iter().map(|change| &change.name[..]).collect();
        let versions: Vec<_> = changes.iter().map(|change| change.version.cast_signed()).collect();
        let values: Vec<_> = changes.iter().map(|change| change.value.as_deref()).collect();
        let arguments: &Arguments<'_> = &[
            (&kind, Type::TEXT),
            (&names, Type::TEXT_ARRAY),
            (&versions, Type::INT8_ARRAY),
            (&values, Type::BYTEA_ARRAY),
        ];
        let rows = self.query(&self.0.rows, SWAP, arguments).await?;
        let changed: HashSet<&str> = column(&rows)?.into_iter().collect();
        Ok(names.iter().map(|name| changed.contains(name)).collect())
    }

    async fn load_states(&self, kind: &str, keys: &[Key]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let (keys, size): (Vec<_>, _) = (keys.iter().map(|key| key.as_bytes()).collect(), BATCH_SIZE as i64);
        let arguments: &Arguments<'_> = &[(&kind, Type::TEXT), (&keys, Type::BYTEA_ARRAY), (&size, Type::INT8)];
        let rows = self.query(&self.0.states, LOAD, arguments).await?;
        Ok(column::<Option<Vec<u8>>>(&rows)?.into_iter().map(|state| state.map(Bytes::from)).collect())
    }

    async fn save_states(&self, kind: &str, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        let rows = self.query(&self.0.states, SAVE, &borrowed(&write_arguments(kind, writes.iter()))).await?;
        let passed: HashSet<i64> = column(&rows)?.into_iter().collect();
        Ok((1..).take(writes.len()).map(|at| passed.contains(&at)).collect())
    }

    async fn replace_states(&self, kind: &str, writes: &[CheckedWrite]) -> Result<Vec<SaveOutcome>, StoreError> {
        let mut arguments = write_arguments(kind, writes.iter().map(|checked| &checked.write));
        arguments.push(array(writes.iter().map(|checked| checked.expected.map(Vec::from)), Type::BYTEA_ARRAY));
        let mut passed = HashMap::new();
        for row in self.query(&self.0.states, SAVE_CHECKED, &borrowed(&arguments)).await? {
            let outcome = if value(&row, 1)? { SaveOutcome::Saved } else { SaveOutcome::Conflict };
            passed.insert(value::<i64>(&row, 0)?, outcome);
        }
        Ok((1..).take(writes.len()).map(|at| passed.remove(&at).unwrap_or(SaveOutcome::Fenced)).collect())
    }
}

type Argument = (Box<dyn ToSql + Send + Sync>, Type);

fn borrowed(arguments: &[Argument]) -> Vec<(&(dyn ToSql + Sync), Type)> {
    arguments.iter().map(|(value, kind)| (&**value as _, kind.clone())).collect()
}

fn text(text: &str) -> Argument {
    (Box::new(text.to_owned()), Type::TEXT)
}

fn array<T: ToSql + Send + Sync + 'static>(values: impl Iterator<Item = T>, kind: Type) -> Argument {
    (Box::new(Vec::from_iter(values)), kind)
}

fn write_arguments<'a>(kind: &str, writes: impl Iterator<Item = &'a Write> + Clone) -> Vec<Argument> {
    vec![
        text(kind),
        array(writes.clone().map(Write::shard_row), Type::TEXT_ARRAY),
        array(writes.clone().map(|write| write.key.as_bytes().to_vec()), Type::BYTEA_ARRAY),
        array(writes.clone().map(|write| i32::from(write.key.shard())), Type::INT4_ARRAY),
        array(writes.clone().map(|write| write.epoch.cast_signed()), Type::INT8_ARRAY),
        array(writes.clone().map(|write| write.sequence.cast_signed()), Type::INT8_ARRAY),
        array(writes.map(|write| write.state.as_deref().map(Vec::from)), Type::BYTEA_ARRAY),
    ]
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresStore").finish_non_exhaustive()
    }
}
