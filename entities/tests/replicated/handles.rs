//! Nodes without a file.

use std::assert_matches;

use distribute::error::CallError;
use distribute::guest::Revocations;
use distribute::{Cookie, Method, Node};
use distribute_entities::store::{Change, Store};
use distribute_entities::{ReplicatedStore, StoreError};
use kit::gates::credential;
use kit::{ip, secs, until};
use tokio::time::sleep;

use crate::site::{CLIENT, KIND, Mode, Site, VOTERS, get, names, put};

#[tokio::test(start_paused = true)]
async fn first_write_of_an_idle_handle_succeeds_after_its_leader_has_gone() {
    for is_crash in [false, true] {
        let mut site = Site::new().await;
        let (_, leader) = site.leader().await;
        if is_crash {
            site.crash(&[leader]).await;
            sleep(secs(15)).await;
        } else {
            site.stop(&[leader]).await;
        }
        let change = Change { name: "a".to_owned(), version: 0, value: Some("".into()) };
        assert_eq!(site.store(CLIENT).swap(KIND, &[change]).await, Ok(vec![true]));
    }
}

#[tokio::test(start_paused = true)]
async fn idle_handle_follows_a_change_of_all_voters() {
    const NEW: [u8; 3] = [4, 5, 6];
    let mut site = Site::new().await;
    put(&site.store(CLIENT), "a", "first").await;
    for host in NEW {
        site.start(host, &NEW, Mode::OpenExisting).await;
    }
    for host in VOTERS {
        site.restart(host, &NEW).await;
    }
    site.settle().await;
    site.stop(&VOTERS).await;
    assert_eq!(get(&site.store(CLIENT), "a").await.unwrap(), "first");
}

#[tokio::test(start_paused = true)]
async fn idle_handle_reports_a_lost_quorum_until_it_returns() {
    let mut site = Site::new().await;
    site.crash(&[1, 2]).await;
    site.await_stall(CLIENT, "no quorum without n@10.0.0.1:4370, n@10.0.0.2:4370").await;
    site.start_all(&[1], &VOTERS, Mode::OpenExisting).await;
    until("the stall ends", || site.stalls(CLIENT).is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn handle_without_a_path_or_relay_to_the_leader_names_it() {
    let site = Site::new().await;
    let (_, leader) = site.leader().await;
    site.world.network.cut(ip(CLIENT), ip(leader));
    site.await_stall(CLIENT, &format!("the leader is missing, because n@{}", ip(leader))).await;
}

#[tokio::test(start_paused = true)]
async fn wiped_voter_that_is_not_in_its_own_list_waits_until_it_is_removed() {
    const NEW: [u8; 3] = [1, 2, 4];
    let mut site = Site::new().await;
    site.stop(&[3]).await;
    site.wipe(3);
    site.start(3, &NEW, Mode::OpenExisting).await;
    site.await_stall(3, "is not in its own list").await;
    assert!(site.is_waiting(3));
    site.start(4, &NEW, Mode::OpenExisting).await;
    for host in [1, 2] {
        site.restart(host, &NEW).await;
    }
    site.opened(3).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn guest_cannot_use_the_store() {
    let site = Site::new().await;
    let cookie = Cookie::generate();
    let gate = site.node(1).gate("gate@10.0.0.1:4371", cookie.clone()).start().await.unwrap();
    gate.set_revocations(Revocations::default());
    for permission in ["distribute.store.execute", "distribute.store.*", "distribute.*"] {
        assert!(credential("device@shop").call(permission).issue(&cookie).is_err());
    }
    let credential = credential("device@shop").inspect().issue(&cookie).unwrap();
    let guest = Node::guest(credential).network(&site.world.network.host(ip(200))).join("10.0.0.1:4371");
    let guest = guest.start().await.unwrap();
    guest.ready().await.unwrap();
    for name in ["status", "execute", "raft", "snapshot"] {
        let method = Method::<(), ()>::parse(format!("distribute.store.{name}")).unwrap();
        let error = guest.call(gate.node().name(), method, ()).await.unwrap_err();
        assert_matches!(error, CallError::PermissionDenied(_), "{name}");
    }
    let opened = ReplicatedStore::open(&guest, site.path(200), names(&VOTERS)).await;
    assert_matches!(opened, Err(StoreError::Denied(_)));
}
