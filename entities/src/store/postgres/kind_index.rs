//! The index of timers by kind, which a table of version 0.1.2 lacks. A failed build leaves an invalid index.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::sleep;

use super::connection::Connection;
use super::connector::Connector;
use super::{PostgresStore, column, sql, store_error};
use crate::TARGET;
use crate::error::StoreError;

/// Minimum time between two builds. A random part is added, because the builds of two hosts can abort each other.
const BUILD_INTERVAL: Duration = Duration::from_secs(300);

/// A build waits for all older snapshots. It cannot run in a transaction, and a pooler would pass the effect of `SET` on.
/// So these settings are options of its connection. A server before version 17 would reject the last one.
const TIMEOUTS: &str =
    "SELECT name FROM pg_settings WHERE name IN ('statement_timeout', 'lock_timeout', 'transaction_timeout')";

impl PostgresStore {
    /// Starts to build an index that is missing or invalid, unless another session does so.
    pub(super) async fn has_kind_index(&self) -> Result<bool, StoreError> {
        let tables = &self.0.tables;
        if self.has_table(&tables.has_kind_index, sql::HAS_KIND_INDEX).await? {
            return Ok(true);
        }
        if self.0.connector().is_read_only || tables.has_tried_index.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let is_busy = column::<bool>(&self.0.read(sql::TIMERS_ARE_MAINTAINED, Vec::new).await?)? == [true];
        if !is_busy && !tables.has_tried_index.swap(true, Ordering::Relaxed) {
            tokio::spawn(build_and_pause(self.0.connector().clone(), tables.has_tried_index.clone()));
        }
        Ok(false)
    }
}

async fn build_and_pause(connector: Arc<Connector>, has_tried: Arc<AtomicBool>) {
    if let Err(error) = build(connector).await {
        let reason = error.to_string();
        tracing::warn!(target: TARGET, reason, statement = sql::KIND_INDEX, "timers lack their index by kind");
        if error.is_permanent() {
            return;
        }
    }
    let jitter = Duration::from_secs(RandomState::new().hash_one(()) % BUILD_INTERVAL.as_secs());
    sleep(BUILD_INTERVAL + jitter).await;
    has_tried.store(false, Ordering::Relaxed);
}

async fn build(connector: Arc<Connector>) -> Result<(), StoreError> {
    let connection = connect_without_timeouts(&connector).await?;
    let client = &connection.client;
    let ask = |query| async move { column::<bool>(&client.query_typed(query, &[]).await.map_err(store_error)?) };
    // Another host may have started while this one connected.
    if ask(sql::TIMERS_ARE_MAINTAINED).await? == [true] {
        return Ok(());
    }
    if ask(sql::HAS_KIND_INDEX).await? == [false] {
        tracing::debug!(target: TARGET, "dropping the invalid index of timers");
        client.batch_execute(sql::DROP_KIND_INDEX).await.map_err(store_error)?;
    }
    client.batch_execute(sql::KIND_INDEX).await.map_err(store_error)
}

async fn connect_without_timeouts(connector: &Arc<Connector>) -> Result<Connection, StoreError> {
    let ordinary = connector.clone().plain().await?;
    let timeouts = column::<String>(&ordinary.client.query_typed(TIMEOUTS, &[]).await.map_err(store_error)?)?;
    let options = Vec::from_iter(timeouts.iter().map(|name| format!("-c {name}=0")));
    // A pooler may reject the options.
    Ok(connector.with_options(&options.join(" ")).plain().await.unwrap_or(ordinary))
}
