//! A voter or a handle of the replicated store. The commands of `entities` and `queues` use it as the store `replicated`.

use distribute::membership::HealthIssue;
use distribute::{Bytes, Message, Method, Node, NodeName};
use distribute_entities::store::{BATCH_SIZE, Change, Store, conformance};
use distribute_entities::{ReplicatedStore, SqliteStore, StoreError};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::SetOnce;

use crate::Result;

const KIND: &str = "compat.rows";

static STORE: SetOnce<ReplicatedStore> = SetOnce::const_new();

/// The part of a voter's status that names its leader.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.status")]
struct Status {
    voter: Option<VoterStatus>,
}

#[derive(Serialize, Deserialize)]
struct VoterStatus {
    leader: Option<Leader>,
}

#[derive(Serialize, Deserialize)]
struct Leader {
    node: NodeName,
}

const STATUS: Method<(), Status> = Method::new("distribute.store.status");

/// Waits until the store is open.
pub(crate) async fn store() -> ReplicatedStore {
    STORE.wait().await.clone()
}

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    match *words {
        // Returns at once, because the voters wait for each other.
        [mode @ ("open" | "open-existing"), path, ref voters @ ..] => {
            let node = node.clone();
            let may_create = mode == "open";
            let path = path.to_owned();
            let voters: Vec<NodeName> = voters.iter().map(|name| name.parse().unwrap()).collect();
            tokio::spawn(async move {
                let store = match may_create {
                    true => ReplicatedStore::open(&node, path, voters).await,
                    false => ReplicatedStore::open_existing(&node, path, voters).await,
                };
                STORE.set(store.unwrap()).unwrap();
            });
        }
        // Returns the error of a file that must not vote.
        ["try-open", path, ref voters @ ..] => {
            let voters = voters.iter().map(|name| name.parse::<NodeName>().unwrap());
            let store = ReplicatedStore::open_existing(node, path, voters).await;
            return Ok(json!(store.err().map(|error| error.to_string())));
        }
        ["wait"] => drop(store().await),
        ["put", name] => put(&store().await, KIND, name, name.to_owned().into()).await?,
        // The entry exceeds the largest request, so the leader sends it in parts.
        ["put-large", name] => put(&store().await, "compat.large", name, vec![7; BATCH_SIZE + 1].into()).await?,
        ["rows"] => return row_names(&store().await).await,
        // Runs each operation of a store.
        ["conform"] => {
            let store = store().await;
            conformance::check(store.clone(), store.clone()).await;
            conformance::check_conflicts(store.clone(), store.clone()).await;
            conformance::check_keys(store.clone()).await;
            conformance::check_timers(store.clone()).await;
            conformance::check_records(store.clone(), store).await;
        }
        ["leader"] => {
            let status = node.call(node.name(), STATUS, ()).await?;
            return Ok(json!(status.voter.and_then(|voter| voter.leader).map(|leader| leader.node)));
        }
        ["stalls"] => {
            let health = node.health();
            let stalls = health.issues().iter().filter(|issue| matches!(issue, HealthIssue::Stalled { .. }));
            return Ok(stalls.map(ToString::to_string).collect());
        }
        ["backup", path, target] => drop(ReplicatedStore::salvage(path, target).await?),
        ["rows-of-backup", path] => return row_names(&SqliteStore::open_existing(path).await?).await,
        _ => panic!("unknown command {words:?}"),
    }
    Ok(Value::Null)
}

/// Creates a row. A write whose leader is lost may have had its effect, so a repetition may find the row.
async fn put(store: &ReplicatedStore, kind: &str, name: &str, value: Bytes) -> Result<()> {
    let changes = [Change { name: name.to_owned(), version: 0, value: Some(value) }];
    loop {
        match store.swap(kind, &changes).await {
            Err(StoreError::Unavailable(_)) => {}
            result => return Ok(result.map(drop)?),
        }
    }
}

async fn row_names(store: &impl Store) -> Result {
    let mut names = Vec::new();
    for row in store.rows(KIND, "").await? {
        assert_eq!(row.value, row.name);
        names.push(row.name);
    }
    names.sort();
    Ok(json!(names))
}
