//! Limits, silence and failovers of the database.

use std::time::Duration;

use distribute_entities::store::{Change, Store};
use distribute_entities::{Entities, PostgresStore};
use kit::{millis, secs, within};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::Client;

use super::proxy::Proxy;
use super::{control, host, primary_port, schema, standby_port, text, with_ports};
use crate::log::Log;
use crate::stores::{claim, state, write};

const LEASE: Duration = secs(5);

/// Changes many keys at once, each within the default timeout, which is one lease.
async fn change_keys(logs: &Entities<Log>) {
    let calls: JoinSet<_> = (0..200).map(|key| logs.get(key).append(1).into_future()).collect();
    calls.join_all().await.into_iter().for_each(|result| _ = result.unwrap());
}

/// Loads a key on all connections of the pool.
async fn load_concurrently(store: &PostgresStore) -> Vec<Option<distribute::Bytes>> {
    let load = |store: PostgresStore| async move { store.load("kind", &["a".into()]).await };
    let loads: JoinSet<_> = std::iter::repeat_n(store.clone(), 32).map(load).collect();
    loads.join_all().await.into_iter().flatten().flatten().collect()
}

async fn count_connections(client: &Client, application: &str) -> usize {
    let query = format!("SELECT count(*)::text FROM pg_stat_activity WHERE application_name = '{application}'");
    text(client, &query).await.unwrap().parse().unwrap()
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn host_works_within_the_connection_limit_of_its_role() {
    for limit in [1, 4] {
        let role = format!("limited_{limit}");
        let (url, client) = schema(&role).await;
        let create = format!(
            "CREATE ROLE {role} LOGIN PASSWORD 'x' CONNECTION LIMIT {limit}; ALTER SCHEMA test_{role} OWNER TO {role}"
        );
        client.batch_execute(&create).await.unwrap();
        let store = PostgresStore::connect(&format!("{url}&user={role}&password=x")).await.unwrap();
        let (node, logs) = host(store.clone()).await;
        assert_eq!(load_concurrently(&store).await.len(), 32);
        control("crash").await;
        let end = Instant::now() + LEASE;
        while Instant::now() < end {
            tokio::join!(load_concurrently(&store), change_keys(&logs));
        }
        assert!(!logs.stats().unwrap().lease.is_zero());
        node.shutdown().await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn silent_connections_are_replaced_within_a_lease() {
    let proxy = Proxy::start(primary_port()).await;
    let store = PostgresStore::connect(&with_ports(&schema("silenced").await.0, &[proxy.port])).await.unwrap();
    let (node, logs) = host(store.clone()).await;
    for _ in 0..2 {
        load_concurrently(&store).await;
        proxy.silence();
        let started = Instant::now();
        change_keys(&logs).await;
        println!("all keys have answered {:.1?} after the silence", started.elapsed());
    }
    node.shutdown().await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn connection_that_falls_silent_in_its_handshake_is_replaced() {
    let proxy = Proxy::start(primary_port()).await;
    let store = PostgresStore::connect(&with_ports(&schema("handshake").await.0, &[proxy.port])).await.unwrap();
    proxy.limit_next(100);
    assert_eq!(load_concurrently(&store).await.len(), 32);

    // The watchdog opens the next connection.
    proxy.silence();
    proxy.limit_next(100);
    assert!(within(LEASE, store.load("kind", &["a".into()])).await.is_err());
    assert_eq!(load_concurrently(&store).await.len(), 32);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn server_whose_handshakes_become_slow_is_reached() {
    let proxy = Proxy::start(primary_port()).await;
    let url = format!("{}&connect_timeout=10", with_ports(&schema("waking").await.0, &[proxy.port]));
    let store = PostgresStore::connect(&url).await.unwrap();
    proxy.delay_handshakes(secs(3));
    assert_eq!(load_concurrently(&store).await.len(), 32);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn slow_statement_keeps_its_connection() {
    let (url, client) = schema("slow").await;
    let store = PostgresStore::connect(&url).await.unwrap();
    let delay = "
        CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(4); RETURN NULL; END $$;
        CREATE TRIGGER delay AFTER INSERT ON distribute_entities_rows FOR EACH ROW EXECUTE FUNCTION delay()";
    client.batch_execute(delay).await.unwrap();
    assert_eq!(claim(&store, "kind", "a").await, 1);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn hung_host_and_replica_are_skipped() {
    let hung = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let ports = [hung.local_addr().unwrap().port(), standby_port(), primary_port()];
    let url = with_ports(&schema("hung").await.0, &ports);
    let (node, logs) = host(within(LEASE, PostgresStore::connect(&url)).await.unwrap()).await;
    change_keys(&logs).await;
    node.shutdown().await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn damaged_row_fails_only_its_key() {
    let (url, client) = schema("damaged").await;
    let (node, logs) = host(PostgresStore::connect(&url).await.unwrap()).await;
    client.batch_execute("ALTER TABLE distribute_entities_states ADD CHECK (key <> 'damaged')").await.unwrap();
    let (damaged, ()) = tokio::join!(logs.get("damaged").append(1).into_future(), change_keys(&logs));
    assert!(damaged.unwrap_err().to_string().contains("violates check constraint"));
    node.shutdown().await;
}

/// Each of these commits has a row of its own, so no lock limits their number.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn connections_stay_within_their_limit_while_the_standby_is_away() {
    let (url, client) = schema("away").await;
    let store = async |name: &str| PostgresStore::connect(&format!("{url}&application_name={name}")).await.unwrap();
    let stores = [store("10").await, store("3").await.max_connections(3), store("2&connection_limit=2").await];
    let (node, logs) = host(stores[0].clone()).await;
    control("stop-standby").await;
    for row in 0..30 {
        for (store, max) in stores.iter().zip([10, 3, 2]) {
            let change = Change { name: format!("{max}/{row}"), version: 0, value: Some("x".into()) };
            assert!(
                timeout(millis(100), store.swap("kind", &[change])).await.is_err(),
                "confirmed without the standby"
            );
            let count = count_connections(&client, &max.to_string()).await;
            assert!(count <= max, "{count} connections instead of {max}");
        }
    }
    control("add-standby").await;
    change_keys(&logs).await;
    within(secs(30), async {
        while count_connections(&client, "10").await > 1 {
            sleep(millis(100)).await;
        }
    })
    .await;
    node.shutdown().await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn former_primary_answers_no_load_after_a_save_on_its_successor() {
    let (url, blocker) = schema("former").await;
    let proxy = Proxy::start(primary_port()).await;
    let store = PostgresStore::connect(&with_ports(&url, &[proxy.port])).await.unwrap();
    let epoch = claim(&store, "kind", "a").await;
    assert_eq!(store.save("kind", &[write("a", epoch, 1, Some("old"))]).await, Ok(vec![true]));
    control("promote").await;
    proxy.redirect(standby_port());

    // The first connection is busy, so the save opens another one. No operation fails.
    blocker.batch_execute("BEGIN; LOCK distribute_entities_states").await.unwrap();
    let save = async {
        assert_eq!(store.save("kind", &[write("a", epoch, 2, Some("new"))]).await, Ok(vec![true]));
        blocker.batch_execute("ROLLBACK").await.unwrap();
    };
    let keys = ["a".into()];
    let (early, ()) = tokio::join!(biased; store.load("kind", &keys), save);
    assert_ne!(early, Ok(vec![Some("old".into())]));
    assert!(load_concurrently(&store).await.iter().all(|state| *state == Some("new".into())));
    assert_eq!(state(&store, "kind", "a").await.unwrap(), "new");

    // A new store finds the former primary first.
    let (node, logs) =
        host(PostgresStore::connect(&with_ports(&url, &[primary_port(), standby_port()])).await.unwrap()).await;
    change_keys(&logs).await;
    node.shutdown().await;
    control("add-standby").await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn history_is_linearizable_through_a_crash_silence_and_a_promotion() {
    for lists_both in [false, true] {
        let proxy = Proxy::start(primary_port()).await;
        let ports = if lists_both { vec![proxy.port, standby_port()] } else { vec![proxy.port] };
        let url = schema(&format!("history_{lists_both}")).await.0;
        let mut processes = crate::processes::Processes::start(with_ports(&url, &ports)).await;
        processes.restart_each().await;
        control("crash").await;
        processes.assert_changes_within(LEASE, "the crash").await;
        proxy.silence();
        processes.assert_changes_within(LEASE, "the silence").await;
        control("promote").await;
        if !lists_both {
            proxy.redirect(standby_port());
        }
        processes.assert_changes_within(LEASE, "the promotion").await;
        processes.kill_one().await;
        processes.check().await;
        control("add-standby").await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn commit_whose_wait_for_the_standby_is_cancelled_is_not_confirmed() {
    let (url, client) = schema("cancelled").await;
    let store = PostgresStore::connect(&format!("{url}%20-cclient_min_messages%3Derror")).await.unwrap();
    let writes = [write("a", claim(&store, "kind", "a").await, 1, Some("state"))];
    control("stop-standby").await;
    // The second attempt finds its write already there.
    for _ in 0..2 {
        let cancel =
            "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND usename = 'test'";
        let cancelling = async { while client.query(cancel, &[]).await.unwrap().is_empty() {} };
        let (saved, ()) = within(secs(30), async { tokio::join!(store.save("kind", &writes), cancelling) }).await;
        assert!(saved.unwrap_err().to_string().contains("standby was cancelled"));
    }
    control("add-standby").await;
    assert_eq!(store.save("kind", &writes).await, Ok(vec![true]));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn connection_that_falls_silent_within_a_transfer_is_replaced() {
    let proxy = Proxy::start(primary_port()).await;
    let url = format!("{}&connection_limit=2", with_ports(&schema("transfer").await.0, &[proxy.port]));
    let limited = async || {
        proxy.limit_next(50_000);
        PostgresStore::connect(&url).await.unwrap()
    };
    let store = limited().await;
    let writes = [write("a", claim(&store, "kind", "a").await, 1, Some(vec![7; 8 << 20]))];
    assert!(within(2 * LEASE, store.save("kind", &writes)).await.is_err());
    assert_eq!(store.save("kind", &writes).await, Ok(vec![true]));
    let store = limited().await;
    assert!(within(2 * LEASE, store.load("kind", &["a".into()])).await.is_err());
    assert!(state(&store, "kind", "a").await == writes[0].state);
}
