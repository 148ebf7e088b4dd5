//! Schemas, roles and replicas.

use std::assert_matches;

use distribute::Message;
use distribute_entities::store::{Store, export};
use distribute_entities::{PostgresStore, StoreError};
use kit::{millis, secs, within};
use tokio::time::sleep;

use super::{COLUMNS, schema, standby_port, text, with_ports};
use crate::alarm::Alarm;
use crate::queues::stored::opens_first_format;
use crate::timers::timer_survives_a_restart;

const INDEXES: &str = "
    SELECT string_agg(replace(indexdef, schemaname, ''), ', ' ORDER BY indexname) FROM pg_indexes
    WHERE schemaname = current_schema()";

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn timers_and_records_join_the_other_tables_in_a_later_schema() {
    let (first, of_first) = schema("first").await;
    let (second, of_second) = schema("second").await;
    PostgresStore::connect(&second).await.unwrap();
    timer_survives_a_restart(PostgresStore::connect(&format!("{first},test_second")).await.unwrap()).await;
    opens_first_format(PostgresStore::connect(&format!("{first},test_second")).await.unwrap()).await;
    assert_eq!(text(&of_first, COLUMNS).await, None);
    assert!(text(&of_second, COLUMNS).await.unwrap().contains("distribute_entities_timers"));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn published_tables_and_grants_suffice_with_and_without_the_index_by_kind() {
    let (own, of_own) = schema("own").await;
    timer_survives_a_restart(PostgresStore::connect(&own).await.unwrap()).await;
    opens_first_format(PostgresStore::connect(&own).await.unwrap()).await;
    let (url, client) = schema("published").await;
    client.batch_execute(include_str!("../../../postgres.sql")).await.unwrap();
    for query in [COLUMNS, INDEXES] {
        assert_eq!(text(&client, query).await, text(&of_own, query).await);
    }
    let roles = "
        DROP INDEX distribute_entities_timers_by_kind;
        CREATE ROLE hosting LOGIN PASSWORD 'x';
        CREATE ROLE reading LOGIN PASSWORD 'x';
        GRANT USAGE ON SCHEMA test_published TO hosting, reading;
        GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA test_published TO hosting;
        GRANT SELECT ON ALL TABLES IN SCHEMA test_published TO reading";
    client.batch_execute(roles).await.unwrap();
    let as_role = |role| format!("{url}&user={role}&password=x");
    timer_survives_a_restart(PostgresStore::connect(&as_role("hosting")).await.unwrap()).await;
    opens_first_format(PostgresStore::connect(&as_role("hosting")).await.unwrap()).await;

    let reader = PostgresStore::connect(&as_role("reading")).await.unwrap();
    assert_eq!(export(&reader, Alarm::TAG, Vec::new(), drop).await, Ok(1));
    // Returns when the standby has applied all earlier commits.
    client
        .batch_execute("SET synchronous_commit = remote_apply; UPDATE distribute_entities_format SET version = 1")
        .await
        .unwrap();
    let replica = PostgresStore::connect_read_only(&with_ports(&as_role("reading"), &[standby_port()])).await.unwrap();
    assert_eq!(export(&replica, Alarm::TAG, Vec::new(), drop).await, Ok(1));
    assert_matches!(replica.swap(Alarm::TAG, &[]).await, Err(StoreError::Denied(_)));

    client.batch_execute("DELETE FROM distribute_entities_states").await.unwrap();
    timer_survives_a_restart(PostgresStore::connect(&url).await.unwrap()).await;
    let has_index = async {
        while text(&client, INDEXES).await != text(&of_own, INDEXES).await {
            sleep(millis(20)).await;
        }
    };
    within(secs(60), has_index).await;
}
