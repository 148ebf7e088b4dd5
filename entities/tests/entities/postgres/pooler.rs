//! The store behind PgBouncer in transaction mode.

use distribute_entities::PostgresStore;
use distribute_entities::store::Store;

use super::{connect, control, server, text, variable, with_ports};
use crate::stores::{claim, conforms, state, write};

/// Creates a database with unsuitable defaults, and returns its direct URL and that of the pooler.
async fn database(name: &str) -> (String, String) {
    let client = connect(&server()).await;
    client.batch_execute(&format!("CREATE DATABASE {name}")).await.unwrap();
    for setting in ["synchronous_commit = off", "default_transaction_isolation = serializable"] {
        client.batch_execute(&format!("ALTER DATABASE {name} SET {setting}")).await.unwrap();
    }
    let direct = format!("{}?dbname={name}", server());
    let pooled = with_ports(&direct, &[variable("POSTGRES_POOLER_PORT").parse().unwrap()]);
    (direct, pooled)
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn store_conforms_and_leaves_nothing_in_the_sessions() {
    let (_, url) = database("pooled").await;
    let store = async || PostgresStore::connect(&format!(" \"{url}&pgbouncer=true\"\r\n")).await.unwrap();
    conforms(store().await, store().await).await;
    let other = connect(&url).await;
    // The pooler sets the last two itself.
    let remains = "
        SELECT locktype FROM pg_locks WHERE locktype = 'advisory' UNION SELECT name FROM pg_prepared_statements UNION
        SELECT name FROM pg_settings WHERE source = 'session' AND name NOT IN ('application_name', 'client_encoding')";
    for _ in 0..8 {
        let names: Vec<String> = other.query_typed(remains, &[]).await.unwrap().iter().map(|row| row.get(0)).collect();
        assert_eq!(names, [""; 0]);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn crash_loses_nothing_although_the_server_commits_asynchronously() {
    let (direct, pooled) = database("asynchronous").await;
    let store = PostgresStore::connect(&pooled).await.unwrap();
    let epoch = claim(&store, "kind", "a").await;
    let client = connect(&direct).await;
    let record = "ALTER TABLE distribute_entities_states ADD mode text DEFAULT current_setting('synchronous_commit')";
    client.batch_execute(record).await.unwrap();
    let others = [connect(&pooled).await, connect(&pooled).await];
    for sequence in 1..=20 {
        let reset = |at: usize| others[at].batch_execute("SET synchronous_commit = off; SELECT pg_sleep(0.01)");
        tokio::try_join!(reset(0), reset(1)).unwrap();
        assert_eq!(
            store.save("kind", &[write("a", epoch, sequence, Some(sequence.to_string()))]).await,
            Ok(vec![true])
        );
    }
    assert_eq!(text(&client, "SELECT mode FROM distribute_entities_states").await.unwrap(), "on");
    control("crash").await;
    assert_eq!(state(&PostgresStore::connect(&direct).await.unwrap(), "kind", "a").await.unwrap(), "20");
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn processes_lose_nothing() {
    let mut processes = crate::processes::Processes::start(database("pooled_processes").await.1).await;
    processes.restart_each().await;
    control("crash").await;
    processes.check().await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn wrong_settings_are_permanent_errors() {
    let (_, url) = database("misconfigured").await;
    for option in ["password=wrong", "dbname=missing", "sslmode=require", "channel_binding=require"] {
        let error = PostgresStore::connect(&format!("{url}&{option}")).await.unwrap_err();
        assert!(error.is_permanent(), "{option}: {error}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn full_pooler_in_session_mode_fails_no_operation() {
    let store = PostgresStore::connect(&database("sessions").await.1).await.unwrap();
    let reads = std::iter::repeat_n(store, 100).map(|store| async move { store.rows("kind", "").await });
    assert_eq!(reads.collect::<tokio::task::JoinSet<_>>().join_all().await, vec![Ok(Vec::new()); 100]);
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn each_transfer_through_a_queue_takes_effect_once() {
    let mut bank = crate::queues::money::Bank::start(database("bank").await.1).await;
    bank.freeze_and_kill(|| ()).await;
    control("fail-over-bank").await;
    bank.progress().await;
    bank.check().await;
    control("add-standby").await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn jobs_start_once_through_two_rolling_restarts() {
    crate::queues::farm::jobs_start_once_through_two_rolling_restarts(&database("farm").await.1).await;
}
