//! A store in a database of PostgreSQL.

mod connection;
mod connector;
mod kind_index;
mod pool;
mod records;
mod reloading;
mod scans;
mod sql;
mod tls;
mod tls_files;
mod transaction;
mod url;
mod watchdog;

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use distribute::Bytes;
use tokio_postgres::error::Severity;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::types::{FromSql, ToSql, Type};
use tokio_postgres::{Config, Socket};

use self::connector::Connector;
use self::pool::Pool;
use self::transaction::Argument;
use super::checked::has_timers;
use super::operations::boxed_operations;
use super::{BATCH_SIZE, Change, CheckedWrite, Row, SaveOutcome, Store, Write, check_format};
use crate::BoxFuture;
use crate::error::{StoreError, explain};
use crate::key::Key;

const DEFAULT_CONNECTIONS: usize = 10;

const OTHER_MODES: &str = "for another machine, the default is `sslmode=verify-full`; `verify-ca` accepts any name, `require` any \
                           server with TLS, and `disable` sends the password and all data in clear text";

/// A store in a database of PostgreSQL. It needs version 12 or later, and is tested with 15. Cheap to clone.
///
/// Requires the feature `postgres`.
///
/// Each commit waits for the disk and for the synchronous standbys, with any `synchronous_commit` of the server.
///
/// # Failover
/// A failover to a replica that lacks commits loses acknowledged changes, so use synchronous replication. List the
/// servers in the URL, as in `postgres://user@one:5432,two:5432/chat`, or use a name that follows the primary.
///
/// Stop the former primary before you promote a standby, unless that is its only synchronous standby. In that case the
/// former primary cannot commit, so it may stay reachable.
///
/// # Tables and permissions
/// The store looks for its [tables](crate::store#tables) in all schemas of the search path. If it finds none, it
/// creates them in the first schema. So for a separate store in the same database, the search path must not contain the
/// schema of another store.
///
/// The role of a host needs the permission to create the tables, unless you create them in a migration. The
/// [last section](#statements-for-a-migration) has the statements for that. The role then needs `USAGE` on the schema,
/// and `SELECT`, `INSERT`, `UPDATE` and `DELETE` on the tables. Listing and exporting need only the right to read: see
/// [`connect_read_only`](Self::connect_read_only).
///
/// The table of timers has an index by kind. The store builds it in the background if it is missing, or if it is
/// invalid and no other session is building it. The build ignores the `statement_timeout` and `lock_timeout` of the
/// role, except behind a pooler that does not pass `options` on. After a temporary failure, the store tries again some
/// minutes later.
///
/// # Connections
/// A store and its clones share up to 10 connections, unless you set [`max_connections`](Self::max_connections). Keep
/// the sum over all hosts within the limit of the database. A connection that stops responding is replaced within a few
/// seconds, unless the server is still working on its statement.
///
/// The store keeps no state in a session, so poolers such as PgBouncer work both in session mode and in transaction
/// mode. In session mode, `default_pool_size` limits the connections of all hosts together.
///
/// # Long transactions
/// An old snapshot slows busy queues and outboxes down. The usual causes are a long transaction, a running `pg_dump`,
/// and a long query on a standby with `hot_standby_feedback`. Limit their duration, or dump a standby that does not
/// have this setting.
///
/// # Statements for a migration
/// The package also has them as the file `postgres.sql`.
///
#[doc = concat!("```sql\n", include_str!("../../postgres.sql"), "```")]
#[derive(Clone)]
pub struct PostgresStore(Arc<Pool>);

impl PostgresStore {
    /// Connects, and creates the tables unless they exist. The URL has a form such as
    /// `postgres://user:password@host/database`, or `host=… user=…`. Whitespace and quotes around it are
    /// ignored. Of several hosts or addresses, the first one that accepts writes is used. The next one is tried after 0.5 s
    /// without a response.
    ///
    /// It takes the parameters of [`tokio_postgres::Config`], such as `channel_binding`, and these:
    ///
    /// | parameter | meaning |
    /// |---|---|
    /// | `sslmode` | `disable`, `allow`, `prefer`, `require`, `verify-ca` or `verify-full`, as in libpq. Only the last one checks the name of the server. It is the default, unless each host is a socket, `localhost` or a loopback address: then that is `prefer`. |
    /// | `sslrootcert` | PEM file of the trusted CAs, or `system`. The default is `~/.postgresql/root.crt` if it exists, and otherwise `system` for `verify-full`. With a file, all modes check the CA. |
    /// | `sslcert`, `sslkey` | PEM files of a client certificate and its unencrypted key. The defaults are `postgresql.crt` and `postgresql.key` in the same directory. |
    /// | `sslcrl` | PEM file that lists revoked certificates, by default `root.crl`. It applies if the CA is checked. |
    /// | `connection_limit` | [`max_connections`](Self::max_connections) |
    /// | `pgbouncer`, `pool_timeout`, `supa`, `schema=public`, `client_encoding`, `sslcompression` | ignored |
    ///
    /// The files are read for each connection. On Windows, their directory is `%APPDATA%\postgresql`.
    /// Variables such as `PGHOST` are not read.
    ///
    /// # TLS
    /// The modes below `verify-ca` accept any server, unless there is a file of CAs.
    /// Without such a file, `verify-full` trusts the CAs of the system, which the store reads again after it has
    /// rejected a server. A fresh installation of Windows lacks many public CAs, so name a file there.
    ///
    /// The revocations in `sslcrl` also apply to the certificates in `sslrootcert`. If the list of an authority is
    /// expired or is missing from the file, the store logs a warning and connects, unlike libpq. An expired list still
    /// revokes its certificates.
    ///
    /// # Errors
    /// [`StoreError`] if the URL is invalid, if the database cannot be reached within `connect_timeout` (default 5 s) or
    /// denies access, if its certificate is rejected, or if the tables have a newer format. The database is unchanged then.
    pub async fn connect(url: &str) -> Result<Self, StoreError> {
        let (connector, size) = Self::read_url(url)?;
        Self::open(connector, size).await
    }

    /// Like [`connect`](Self::connect), but connects and creates the tables at the first use. With
    /// [`Hosting::wait_for_store`](crate::Hosting::wait_for_store), a node can thus start before its database.
    ///
    /// # Errors
    /// [`StoreError::InvalidLocation`] if the URL or its files are invalid. Operations return the other errors of `connect`.
    pub fn connect_lazy(url: &str) -> Result<Self, StoreError> {
        let (connector, size) = Self::read_url(url)?;
        Ok(Self(Arc::new(Pool::new(Arc::new(connector), size))))
    }

    /// Connects for [`keys`](super::keys()) and [`export`](super::export), with the URL of [`connect`](Self::connect). The server
    /// may be a replica, whose content can be outdated. All writes fail with [`StoreError::Denied`].
    ///
    /// # Errors
    /// [`StoreError::InvalidLocation`] if the tables are missing, and the errors of `connect`.
    pub async fn connect_read_only(url: &str) -> Result<Self, StoreError> {
        let (mut connector, size) = Self::read_url(url)?;
        connector.is_read_only = true;
        Self::open(connector, size).await
    }

    /// Like [`connect`](Self::connect), with a configuration and a TLS connector of the crate `tokio-postgres` 0.7.
    ///
    /// # Errors
    /// The same as for [`connect`](Self::connect).
    pub async fn connect_with<T>(config: Config, tls: T) -> Result<Self, StoreError>
    where
        T: MakeTlsConnect<Socket, Stream: Send + 'static, TlsConnect: Send> + Clone + Send + Sync + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        Self::open(Connector::new(config, None, tls)?, DEFAULT_CONNECTIONS).await
    }

    /// Returns a store with at most this many connections, which its clones share. Earlier clones keep their own. The
    /// default is 10, and the value is limited to between 2 and 1,000.
    ///
    /// One connection is reserved for checking the server while others are silent. The store uses fewer if the server
    /// refuses more, and closes those that it has not needed for 4 s.
    #[must_use]
    pub fn max_connections(self, connections: usize) -> Self {
        let mut pool = Pool::new(self.0.connector().clone(), connections);
        pool.tables.prepared = self.0.tables.prepared.clone();
        Self(Arc::new(pool))
    }

    fn read_url(url: &str) -> Result<(Connector, usize), StoreError> {
        let (mut config, extras) = url::parse(url).map_err(StoreError::InvalidLocation)?;
        let tls = tls::Tls::new(&extras).map_err(StoreError::InvalidLocation)?;
        config.ssl_mode(tls.mode);
        let size = extras.connection_limit.unwrap_or(DEFAULT_CONNECTIONS);
        Ok((Connector::new(config, tls.fallback, reloading::Reloading::new(extras, tls))?, size))
    }

    fn open(connector: Connector, size: usize) -> BoxFuture<'static, Result<Self, StoreError>> {
        Box::pin(async move {
            let pool = Arc::new(Pool::new(Arc::new(connector), size));
            let limit = pool.connector().timeout().saturating_mul(4);
            let late = |_| StoreError::Unavailable(format!("no response of PostgreSQL within {limit:?}"));
            tokio::time::timeout(limit, pool.prepare()).await.map_err(late)??;
            Ok(Self(pool))
        })
    }
}

impl Pool {
    /// Creates the tables and checks their format, unless that has succeeded before.
    async fn prepare(self: &Arc<Self>) -> Result<(), StoreError> {
        self.tables.prepared.get_or_try_init(|| Box::pin(self.check_tables())).await.copied()
    }

    async fn check_tables(self: &Arc<Self>) -> Result<(), StoreError> {
        if column::<bool>(&self.query(sql::HAS_TABLES, Vec::new()).await?)? != [true] {
            if self.connector().is_read_only {
                return Err(StoreError::InvalidLocation("the search path has no tables of a store".to_owned()));
            }
            self.query(sql::TABLES, Vec::new()).await?;
        }
        if let [schema] = column::<&str>(&self.query(sql::LATER_SCHEMA, Vec::new()).await?)?[..] {
            tracing::warn!(target: crate::TARGET, schema, "store is not in the first schema of the search path");
        }
        check_format(&column(&self.query(sql::FORMAT, Vec::new()).await?)?)
    }
}

fn column<'a, T: FromSql<'a>>(rows: &'a [tokio_postgres::Row]) -> Result<Vec<T>, StoreError> {
    rows.iter().map(|row| value(row, 0)).collect()
}

fn value<'a, T: FromSql<'a>>(row: &'a tokio_postgres::Row, column: usize) -> Result<T, StoreError> {
    row.try_get(column).map_err(|error| StoreError::InvalidContent(explain(&error)))
}

fn store_error(error: tokio_postgres::Error) -> StoreError {
    if tls::is_rejected_certificate(&error) {
        return StoreError::Denied(format!(
            "{}; check `sslrootcert`, `sslcrl` and the name of the host; {OTHER_MODES}",
            explain(&error)
        ));
    }
    let Some(database) = error.as_db_error() else {
        let reason = explain(&error);
        if reason.contains("does not support TLS") {
            return StoreError::Denied(format!("{reason}; {OTHER_MODES}"));
        }
        let is_denied = ["channel binding", "password missing"].iter().any(|it| reason.contains(it));
        return if is_denied { StoreError::Denied(reason) } else { StoreError::Unavailable(reason) };
    };
    let reason = database.message().to_owned();
    let code = database.code().code();
    // The classes are listed in the appendix "PostgreSQL Error Codes" of its manual.
    match (code.get(..2).unwrap_or_default(), code) {
        // After a panic of the server, the commit may be on the disk.
        (_, "53100") if database.parsed_severity() != Some(Severity::Panic) => StoreError::Full(reason),
        ("28" | "P0", _) | (_, "42501") => StoreError::Denied(reason),
        // PgBouncer has one code for all errors.
        (_, "08P01") if reason.contains("authentication failed") || reason.contains("SSL required") => {
            StoreError::Denied(reason)
        }
        (_, "08P01") if reason.starts_with("no such database") || reason.ends_with("does not exist") => {
            StoreError::InvalidLocation(reason)
        }
        ("3D" | "3F", _) => StoreError::InvalidLocation(reason),
        ("22" | "23" | "42" | "54", _) | (_, "XX001" | "XX002") => StoreError::InvalidContent(reason),
        _ => StoreError::Unavailable(reason),
    }
}

impl Store for PostgresStore {
    boxed_operations!(PostgresStore, BoxFuture);
}

impl PostgresStore {
    async fn rows(&self, kind: &str, prefix: &str) -> Result<Vec<Row>, StoreError> {
        let rows = self.0.read(sql::ROWS, || vec![text(kind), text(prefix)]).await?;
        let row = |row| {
            let version = value::<i64>(row, 1)?.cast_unsigned();
            Ok(Row { name: value(row, 0)?, version, value: value::<Vec<u8>>(row, 2)?.into() })
        };
        rows.iter().map(row).collect()
    }

    async fn swap(&self, kind: &str, changes: &[Change]) -> Result<Vec<bool>, StoreError> {
        let arguments = vec![
            text(kind),
            array(changes.iter().map(|change| change.name.clone()), Type::TEXT_ARRAY),
            array(changes.iter().map(|change| change.version.cast_signed()), Type::INT8_ARRAY),
            array(changes.iter().map(|change| change.value.as_deref().map(Vec::from)), Type::BYTEA_ARRAY),
        ];
        let rows = self.0.run(sql::SWAP, arguments).await?;
        let changed: HashSet<&str> = column(&rows)?.into_iter().collect();
        Ok(changes.iter().map(|change| changed.contains(&change.name[..])).collect())
    }

    async fn load(&self, kind: &str, keys: &[Key]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let _turn = self.0.turn_of_states().await;
        let rows = self.0.read(sql::LOAD, || load_arguments(kind, keys)).await?;
        Ok(column::<Option<Vec<u8>>>(&rows)?.into_iter().map(|state| state.map(Bytes::from)).collect())
    }

    async fn save(&self, kind: &str, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        let _turn = self.0.turn_of_states().await;
        let rows = self.0.run(sql::SAVE, write_arguments(kind, writes.iter())).await?;
        listed_positions(&rows, writes.len())
    }

    async fn save_checked(&self, kind: &str, writes: &[CheckedWrite]) -> Result<Vec<SaveOutcome>, StoreError> {
        let _turn = self.0.turn_of_states().await;
        let mut arguments = write_arguments(kind, writes.iter().map(|checked| &checked.write));
        arguments.push(array(writes.iter().map(|checked| checked.expected.map(Vec::from)), Type::BYTEA_ARRAY));
        let rows = if has_timers(writes) {
            self.create_timer_table().await?;
            arguments.push(scans::times(writes.iter().map(|checked| checked.timer)));
            self.0.run(sql::SAVE_TIMED, arguments).await?
        } else {
            self.0.run(sql::SAVE_CHECKED, arguments).await?
        };
        outcomes(&rows, writes.len())
    }
}

/// Reads the result of `len` checked writes.
fn outcomes(rows: &[tokio_postgres::Row], len: usize) -> Result<Vec<SaveOutcome>, StoreError> {
    let row = rows.first().ok_or_else(|| StoreError::Unavailable("the save has no result".to_owned()))?;
    let mut outcomes = vec![SaveOutcome::Fenced; len];
    for (column, outcome) in [SaveOutcome::Conflict, SaveOutcome::Saved].into_iter().enumerate() {
        for at in value::<Vec<i64>>(row, column)? {
            if let Some(listed) = outcomes.get_mut((at as usize).wrapping_sub(1)) {
                *listed = outcome;
            }
        }
    }
    Ok(outcomes)
}

/// Returns for each of `len` positions whether a row has it.
fn listed_positions(rows: &[tokio_postgres::Row], len: usize) -> Result<Vec<bool>, StoreError> {
    let listed: HashSet<i64> = column(rows)?.into_iter().collect();
    Ok((1..).take(len).map(|at| listed.contains(&at)).collect())
}

fn text(text: &str) -> Argument {
    (Box::new(text.to_owned()), Type::TEXT)
}

fn array<T: ToSql + Send + Sync + 'static>(values: impl Iterator<Item = T>, kind: Type) -> Argument {
    (Box::new(Vec::from_iter(values)), kind)
}

fn load_arguments(kind: &str, keys: &[Key]) -> Vec<Argument> {
    let keys = array(keys.iter().map(|key| key.as_bytes().to_vec()), Type::BYTEA_ARRAY);
    vec![text(kind), keys, (Box::new(BATCH_SIZE as i64), Type::INT8)]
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
