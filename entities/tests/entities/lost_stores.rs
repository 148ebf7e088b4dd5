//! Hosts whose store returns empty, or as an older copy.

use std::assert_matches;

use distribute::Node;
use distribute_entities::store::{Store, TransferError, export, import};
use distribute_entities::{Entities, HostError, MemoryStore, RemoteStore};
use kit::{ip, secs};
use tokio::time::sleep;

use crate::cluster::{Cluster, KIND};
use crate::log::Log;

const SERVER: u8 = 9;

async fn serve(cluster: &Cluster, store: &MemoryStore) -> Node {
    let server = cluster.node(SERVER).await;
    RemoteStore::serve(&server, store.connect()).await.unwrap();
    server
}

async fn host(cluster: &Cluster, node: &Node, store: impl Store) -> Result<(), HostError> {
    Entities::<Log>::new(node).host(store).shared(cluster.probe.clone()).await
}

/// Returns a cluster whose host uses a served store, which has the number 500. Also returns the server and the host.
async fn with_served_number() -> (Cluster, Node, Node) {
    let cluster = Cluster::new().await;
    let server = serve(&cluster, &cluster.store).await;
    let node = cluster.node(1).await;
    host(&cluster, &node, RemoteStore::new(&node, server.name())).await.unwrap();
    cluster.logs.get("a").append(500).await.unwrap();
    (cluster, server, node)
}

async fn assert_refused(cluster: &Cluster, node: &Node) {
    // The first call may be that which shows it to the host.
    for cause in ["has gone back", "it has gone back"] {
        let error = cluster.logs.get("a").append(1).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
    assert!(format!("{:?}", node.health()).contains("it has gone back"), "{:?}", node.health());
}

#[tokio::test(start_paused = true)]
async fn host_waits_while_its_store_is_empty() {
    for outage in [0, 30] {
        let (cluster, server, node) = with_served_number().await;
        server.shutdown().await;
        sleep(secs(outage)).await;
        let empty = MemoryStore::new();
        let server = serve(&cluster, &empty).await;
        let joined = host(&cluster, &server, empty.connect()).await;
        assert_matches!(joined, Err(HostError::Store(_) | HostError::OtherStore(_)), "{outage} s");
        assert_refused(&cluster, &node).await;
        sleep(secs(60)).await;
        let error = host(&cluster, &server, empty.connect()).await.unwrap_err();
        assert!(error.to_string().contains("it has gone back"), "{error}");
        assert_eq!(empty.rows(KIND, "").await, Ok(Vec::new()));

        server.shutdown().await;
        let _server = serve(&cluster, &cluster.store).await;
        assert_eq!(cluster.logs.get("a").append(1).timeout(secs(15)).await, Ok(2));
        assert!(!format!("{:?}", node.health()).contains("it has gone back"));
    }
}

#[tokio::test(start_paused = true)]
async fn host_that_has_started_alone_stops_when_it_meets_one_that_waits() {
    let (cluster, server, _node) = with_served_number().await;
    server.shutdown().await;
    cluster.network.block_udp(ip(SERVER), true);
    let server = Node::member(server.name(), cluster.cookie.clone()).network(&cluster.network.host(ip(SERVER)));
    let server = server.join(cluster.seed.name()).start().await.unwrap();
    let empty = MemoryStore::new();
    RemoteStore::serve(&server, empty.connect()).await.unwrap();
    host(&cluster, &server, empty.connect()).await.unwrap();
    cluster.network.block_udp(ip(SERVER), false);
    sleep(secs(30)).await;
    assert_refused(&cluster, &server).await;
}

#[tokio::test(start_paused = true)]
async fn backup_is_used_only_after_all_hosts_have_stopped() {
    let (cluster, server, node) = with_served_number().await;
    let (mut file, backup) = (Vec::new(), MemoryStore::new());
    assert_matches!(export(&cluster.store, KIND, Vec::new(), drop).await, Err(TransferError::HostsRunning(_)));
    node.shutdown().await;
    export(&cluster.store, KIND, &mut file, |_| {}).await.unwrap();
    import(&backup, KIND, &file[..], |_| {}).await.unwrap();
    // Each start raises the epochs.
    for _ in 0..2 {
        let node = cluster.node(1).await;
        host(&cluster, &node, RemoteStore::new(&node, server.name())).await.unwrap();
        node.shutdown().await;
    }
    let node = cluster.node(1).await;
    host(&cluster, &node, RemoteStore::new(&node, server.name())).await.unwrap();
    cluster.logs.get("a").append(2).await.unwrap();
    server.shutdown().await;
    let server = serve(&cluster, &backup).await;
    assert_refused(&cluster, &node).await;

    node.shutdown().await;
    host(&cluster, &server, backup.connect()).await.unwrap();
    assert_eq!(cluster.logs.get("a").numbers().await, Ok(vec![500]));
}
