//! `distribute entities`, and the findings of `doctor` about hosts.

use std::time::Duration;

use distribute::Message;
use distribute_entities::store::Fault;
use distribute_entities::{Entities, EntityContext, MemoryStore, StoreError, entity};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Cluster, texts};

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.counter")]
struct Counter(u64);

#[entity]
impl Counter {
    fn activated(&self, context: &EntityContext) -> Result<(), &'static str> {
        if context.key() == "broken" { Err("no licence") } else { Ok(()) }
    }

    fn add(&mut self) {
        self.0 += 1;
    }
}

fn has_finding(findings: &[Value], cause: &str, text: &str) -> bool {
    findings.iter().any(|finding| finding["cause"] == cause && finding["text"].as_str().unwrap().contains(text))
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_are_listed_and_their_faults_explained() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    assert!(cluster.json("entities").is_empty());
    let nodes =
        [cluster.join(cluster.member("b@127.0.0.1:0")).await, cluster.join(cluster.member("c@127.0.0.1:0")).await];
    let (store, counters) = (MemoryStore::new(), nodes.each_ref().map(Entities::<Counter>::new));
    let stores = [store.connect(), store.connect()];
    for (counters, store) in counters.iter().zip(&stores) {
        counters.host(store.clone()).balance_delay(Duration::ZERO).max_moves(1024).await.unwrap();
    }
    cluster.until("entities", |hosts| hosts.len() == 2 && hosts.iter().all(|host| host["stats"]["shards"] == 512));
    counters[0].get("a").add().await.unwrap();
    let hosts = cluster.json("entities test.");
    assert_eq!(texts(&hosts, "node"), nodes.each_ref().map(|node| node.name().as_str()));
    assert_eq!((texts(&hosts, "kind"), texts(&hosts, "status")), (vec!["test.counter"; 2], vec!["active"; 2]));
    assert_eq!(hosts.iter().map(|host| host["stats"]["active"].as_u64().unwrap()).sum::<u64>(), 1);
    assert!(hosts[0]["stats"]["lease"].as_f64().unwrap() > 0.0 && cluster.json("entities other").is_empty());
    let (status, out, _) = cluster.run("entities");
    assert!(status == 0 && out.starts_with("KIND ") && out.contains("1024 in, 512 out"), "{out}");
    cluster.until("doctor", |findings| texts(findings, "cause").iter().all(|cause| !cause.starts_with("entities")));

    counters[0].get("broken").add().await.unwrap_err();
    assert!(has_finding(
        &cluster.json("doctor"),
        "entities-activation-failed",
        "\"broken\": `activated` has failed: no licence"
    ));
    assert!(cluster.run("events --warnings").1.contains("activation failed test.counter \"broken\""));
    stores[1].set_faults(|_| Some(Fault::Fail(StoreError::Full("no space".to_owned()))));
    cluster.until("doctor", |findings| has_finding(findings, "entities-no-lease", "store is full: no space"));
    let (_, out, error) = cluster.run("entities");
    assert!(out.contains("expired") && error.contains("store is full"), "{out}{error}");
}

/// Hosts that start at the same time do not find each other in their group.
#[tokio::test(flavor = "multi_thread")]
async fn doctor_finds_hosts_with_different_stores() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let nodes =
        [cluster.join(cluster.member("b@127.0.0.1:0")).await, cluster.join(cluster.member("c@127.0.0.1:0")).await];
    let host = |node| {
        let store = MemoryStore::new();
        store.set_faults(|_| Some(Fault::Delay(Duration::from_millis(50))));
        Entities::<Counter>::new(node).host(store).into_future()
    };
    tokio::try_join!(host(&nodes[0]), host(&nodes[1])).unwrap();
    cluster.until("doctor", |findings| has_finding(findings, "entities-different-stores", "both serve the same keys"));
}
