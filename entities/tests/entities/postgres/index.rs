//! Builds of the index of timers by kind.

use distribute_entities::PostgresStore;
use distribute_entities::store::Store;
use kit::{millis, secs, within};
use tokio::time::sleep;
use tokio_postgres::Client;

use super::{connect, server, text, variable, with_ports};

const BUILD: &str = "CREATE INDEX CONCURRENTLY distribute_entities_timers_by_kind ON distribute_entities_timers ((kind || ''), (due + 0), key)";
const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
const NO_TIMEOUT: &str = "SELECT set_config(name, '0', false) FROM pg_settings WHERE name = 'transaction_timeout'";
const INDEX: &str = "SELECT to_regclass('distribute_entities_timers_by_kind')::oid::text";
const IS_VALID: &str = "pg_index WHERE indexrelid = to_regclass('distribute_entities_timers_by_kind') AND indisvalid";
const BUILD_WAITS: &str =
    "pg_stat_activity WHERE query LIKE 'CREATE INDEX%' AND state = 'active' AND query_start < now() - interval '1.5s'";

/// Creates a database without the index, in which the role has a timeout. Returns its URL and a client without that timeout.
async fn database(name: &str) -> (String, Client) {
    connect(&server()).await.batch_execute(&format!("CREATE DATABASE {name}")).await.unwrap();
    let url = format!("{}?dbname={name}", server());
    let client = connect(&url).await;
    client.batch_execute(include_str!("../../../postgres.sql")).await.unwrap();
    client.batch_execute("DROP INDEX distribute_entities_timers_by_kind").await.unwrap();
    client.batch_execute(&format!("ALTER ROLE test IN DATABASE {name} SET statement_timeout = '1s'")).await.unwrap();
    if text(&client, "SELECT current_setting('transaction_timeout', true)").await.is_some() {
        client
            .batch_execute(&format!("ALTER ROLE test IN DATABASE {name} SET transaction_timeout = '2s'"))
            .await
            .unwrap();
    }
    (url, client)
}

/// Returns the session whose snapshot has delayed the build.
async fn fail_a_build(url: &str) -> Client {
    let reader = connect(url).await;
    reader.batch_execute(NO_TIMEOUT).await.unwrap();
    reader.batch_execute(SNAPSHOT).await.unwrap();
    connect(url).await.batch_execute(BUILD).await.unwrap_err();
    reader
}

/// Scans like a host until some rows exist.
async fn scan_until(store: &PostgresStore, client: &Client, rows: &str) {
    let scan = serde_json::json!({ "shards": [0], "after": [0, ""], "until": 1, "limit": 1 });
    let scan = serde_json::from_value(scan).unwrap();
    let scanning = async {
        while client.query(&format!("SELECT FROM {rows}"), &[]).await.unwrap().is_empty() {
            store.scan_timers("kind", &scan).await.unwrap();
            sleep(millis(50)).await;
        }
    };
    within(secs(30), scanning).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn invalid_index_is_rebuilt_once_despite_the_timeout_of_the_role() {
    let (url, client) = database("invalid_index").await;
    let reader = fail_a_build(&url).await;
    assert!(text(&client, INDEX).await.is_some());
    scan_until(&PostgresStore::connect(&url).await.unwrap(), &client, BUILD_WAITS).await;
    let building = text(&client, INDEX).await;

    let other = PostgresStore::connect(&url).await.unwrap();
    scan_until(&other, &client, &BUILD_WAITS.replace("1.5s", "3s")).await;
    drop(reader);
    scan_until(&other, &client, IS_VALID).await;
    assert_eq!(text(&client, INDEX).await, building);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn invalid_index_is_rebuilt_through_a_pooler() {
    let (url, client) = database("pooled_index").await;
    drop(fail_a_build(&url).await);
    client.batch_execute("ALTER ROLE test IN DATABASE pooled_index RESET ALL").await.unwrap();
    let invalid = text(&client, INDEX).await;
    let pooled = with_ports(&url, &[variable("POSTGRES_POOLER_PORT").parse().unwrap()]);
    scan_until(&PostgresStore::connect(&pooled).await.unwrap(), &client, IS_VALID).await;
    assert_ne!(text(&client, INDEX).await, invalid);
}
