//! Distinguishes a slow transaction from a lost one, by asking the server on a new connection.
//!
//! A time limit alone cannot do this. A commit that waits for a standby keeps its process on the server after its socket is
//! closed, so each replaced connection would add one.

use std::collections::HashSet;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::connection::Connection;
use super::connector::{Attempt, Connector, Failure};
use crate::error::StoreError;
use crate::host::TARGET;

/// Silence after which the server is asked.
const PATIENCE: Duration = Duration::from_secs(1);

/// Time for a request or a response that was on its way during the question.
const MARGIN: Duration = Duration::from_millis(500);

const ACTIVITY: &str = "
    SELECT EXISTS (
        SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND (query_start > now() - interval '0.5s') IS NOT TRUE
    ), ARRAY (SELECT classid::bigint << 32 | objid::bigint FROM pg_locks WHERE locktype = 'advisory')";

/// The last question, which all silent transactions share.
#[derive(Default)]
pub(super) struct Watchdog(Mutex<Option<Question>>);

struct Question {
    asked_at: Instant,
    /// Marks of the transactions on the first server that can commit.
    marks: Result<HashSet<i64>, Failure>,
}

enum Verdict {
    Running,
    Lost,
    Unknown,
}

impl Watchdog {
    /// Returns when a connection should be closed. `is_abandoned` tells whether the caller has stopped waiting.
    pub(super) async fn watch(
        &self,
        connector: &Connector,
        connection: &Connection,
        mark: i64,
        is_abandoned: impl Fn() -> bool,
    ) -> StoreError {
        let mut since = Instant::now();
        loop {
            sleep_until(since + PATIENCE).await;
            if connection.active_at() > since {
                since = connection.active_at();
                continue;
            }
            let is_lost = match self.verdict(connector, mark, since + MARGIN).await {
                Verdict::Running => false,
                Verdict::Lost => true,
                Verdict::Unknown => is_abandoned(),
            };
            if is_lost {
                sleep(MARGIN).await;
                if connection.active_at() <= since {
                    return StoreError::Unavailable("a connection to PostgreSQL has fallen silent".to_owned());
                }
            }
            since = Instant::now();
        }
    }

    async fn verdict(&self, connector: &Connector, mark: i64, earliest: Instant) -> Verdict {
        let mut last = self.0.lock().await;
        let question = match &mut *last {
            Some(question) if question.asked_at >= earliest => question,
            last => last.insert(Question::ask(connector).await),
        };
        match &question.marks {
            Ok(marks) if !marks.contains(&mark) => Verdict::Lost,
            Ok(_) | Err(Failure::Stuck) => Verdict::Running,
            Err(_) => Verdict::Unknown,
        }
    }
}

impl Question {
    async fn ask(connector: &Connector) -> Self {
        let asked_at = Instant::now();
        let marks = connector.connect(read_marks).await;
        if let Err(Failure::Stuck) = marks {
            tracing::warn!(target: TARGET, "commits wait for a synchronous standby");
        }
        Self { asked_at, marks }
    }
}

fn read_marks(connection: Connection) -> Attempt<'static, HashSet<i64>> {
    Box::pin(async move {
        let mut marks = HashSet::new();
        for row in connection.complete(connection.client.query_typed(ACTIVITY, &[])).await? {
            if row.try_get(0)? {
                return Err(Failure::Stuck);
            }
            marks.extend(row.try_get::<_, Vec<i64>>(1)?);
        }
        Ok(marks)
    })
}
