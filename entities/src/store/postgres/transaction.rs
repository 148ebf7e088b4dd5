//! One statement with its settings, in one round trip. Nothing stays in the session, which a pooler may pass on.

use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row, SimpleQueryMessage};

pub(super) type Argument = (Box<dyn ToSql + Send + Sync>, Type);

/// The limits end the locks of a client that is paused or has vanished. `lock_timeout` is above the patience of the
/// watchdog, which must notice locks that a stuck commit holds. All statements look up keys, so they need no scans.
const BEGIN: &str = "
    BEGIN ISOLATION LEVEL READ COMMITTED;
    SELECT set_config('synchronous_commit',
            CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END, true),
        set_config('client_min_messages', 'warning', true),
        set_config('jit', 'off', true),
        set_config('enable_seqscan', 'off', true),
        set_config('enable_bitmapscan', 'off', true),
        set_config('statement_timeout', '20s', true),
        set_config('lock_timeout', '2s', true),
        set_config('idle_in_transaction_session_timeout', '2s', true),
        set_config('tcp_keepalives_idle', '5', true),
        set_config('tcp_keepalives_interval', '1', true)";

/// The lock of a row is written to the log, so the commit waits for the standby.
const PROOF: &str = "SELECT FROM distribute_entities_rows LIMIT 1 FOR KEY SHARE";

const COMMIT: &str = "SELECT extract(epoch FROM pg_postmaster_start_time()), txid_current_if_assigned(); COMMIT";

pub(super) struct Transaction {
    pub(super) statement: &'static str,
    pub(super) arguments: Vec<Argument>,
    /// Whether a read must show that its server can commit.
    pub(super) needs_proof: bool,
}

pub(super) struct Committed {
    pub(super) rows: Vec<Row>,
    /// Identifies the server by the time of its start.
    pub(super) server: String,
    pub(super) has_written: bool,
}

impl Transaction {
    /// Holds an advisory lock with the key `mark`, by which other connections see that the server has the transaction.
    /// After an error of the database, the caller must roll back.
    pub(super) async fn run(&self, client: &Client, mark: i64) -> Result<Committed, Error> {
        let proof = if self.needs_proof { PROOF } else { "" };
        let begin = format!("{BEGIN}, pg_try_advisory_xact_lock_shared({mark}); {proof}");
        let arguments: Vec<_> = self.arguments.iter().map(|(value, kind)| (&**value as _, kind.clone())).collect();
        // Each request is sent when it is first polled.
        let (begun, rows, committed) = tokio::join!(
            biased;
            client.batch_execute(&begin),
            client.query_typed(self.statement, &arguments),
            client.simple_query(COMMIT),
        );
        begun?;
        let mut result = Committed { rows: rows?, server: String::new(), has_written: false };
        for message in committed? {
            if let SimpleQueryMessage::Row(row) = message {
                result.server = row.try_get(0)?.unwrap_or_default().to_owned();
                result.has_written = row.try_get(1)?.is_some();
            }
        }
        Ok(result)
    }
}
