//! Faults of voters and of their network.

use std::assert_matches;

use distribute::sim::Conditions;
use distribute_entities::StoreError;
use distribute_entities::store::{Change, Store};
use kit::{World, ip, millis, print_measurement, secs};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::load::Load;
use crate::site::{CLIENT, KIND, Mode, Site, VOTERS, claim_shards, get, put, save};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Freeze,
    /// The client still reaches the leader.
    CutFromVoters,
    CannotSend,
    CannotReceive,
}

async fn leader_fails(world: fn(u64) -> World) {
    for fault in [Fault::Kill, Fault::Freeze, Fault::CutFromVoters, Fault::CannotSend, Fault::CannotReceive] {
        let mut site = Site::on(world(1)).await;
        site.create().await;
        let load = Load::start(site.store(CLIENT));
        load.progress().await;
        let (_, leader) = site.leader().await;
        let network = site.world.network.clone();
        let followers = VOTERS.into_iter().filter(|host| *host != leader).map(ip);
        match fault {
            Fault::Kill => site.crash(&[leader]).await,
            Fault::Freeze => network.freeze(ip(leader)),
            Fault::CutFromVoters => followers.for_each(|follower| network.cut(ip(leader), follower)),
            Fault::CannotSend => followers.for_each(|follower| network.cut_one_way(ip(leader), follower)),
            Fault::CannotReceive => followers.for_each(|follower| network.cut_one_way(follower, ip(leader))),
        }
        sleep(secs(20)).await;
        network.thaw(ip(leader));
        network.heal_all();
        if !site.is_running(leader) {
            site.start_all(&[leader], &VOTERS, Mode::OpenExisting).await;
        }
        site.settle().await;
        let service = load.finish().await;
        print_measurement(format!("{fault:?}: {service:?}"));
        assert!(service.pause <= millis(2500) && service.errors <= 2, "{fault:?}: {service:?}");
        site.assert_equal_states(&VOTERS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn writes_resume_soon_after_each_fault_of_the_leader() {
    leader_fails(World::new).await;
}

#[tokio::test(start_paused = true)]
async fn writes_resume_soon_after_each_fault_of_the_leader_with_relays() {
    leader_fails(World::with_fallback).await;
}

#[tokio::test(start_paused = true)]
async fn follower_that_is_cut_off_starts_no_election() {
    let site = Site::new().await;
    let load = Load::start(site.store(CLIENT));
    let before = site.leader().await;
    site.world.network.cut(ip(before.1), ip(site.follower().await));
    site.await_stall(before.1, "a voter is missing").await;
    assert!(!site.has_outage(before.1));
    site.world.network.heal_all();
    site.settle().await;
    assert_eq!(site.leader().await, before);
    assert_eq!(load.finish().await.errors, 0);
}

#[tokio::test(start_paused = true)]
async fn write_whose_response_is_lost_is_not_repeated() {
    let mut site = Site::new().await;
    let (_, leader) = site.leader().await;
    let store = site.store(CLIENT);
    site.world.network.cut_one_way(ip(leader), ip(CLIENT));
    let change = Change { name: "a".to_owned(), version: 0, value: Some("once".into()) };
    let swap = tokio::spawn(async move { store.swap(KIND, &[change]).await });
    while get(&site.store(leader), "a").await.is_none() {}
    site.crash(&[leader]).await;
    // A repetition would report that the change was not made.
    assert_matches!(swap.await.unwrap(), Err(StoreError::Unavailable(_)));
    assert_eq!(get(&site.store(CLIENT), "a").await.unwrap(), "once");
}

#[tokio::test(start_paused = true)]
async fn former_leader_serves_no_stale_read() {
    let site = Site::new().await;
    let (_, leader) = site.leader().await;
    let cut_off = site.store(leader);
    put(&cut_off, "a", "first").await;
    let others = VOTERS.into_iter().chain([CLIENT]).filter(|host| *host != leader);
    site.world.network.partition(&[ip(leader)], &Vec::from_iter(others.map(ip)));
    put(&site.store(CLIENT), "a", "second").await;
    let read = cut_off.rows(KIND, "a").await;
    assert_matches!(read, Err(StoreError::Unavailable(_)));
    site.world.network.heal_all();
    site.settle().await;
    assert_eq!(get(&cut_off, "a").await.unwrap(), "second");
}

#[tokio::test(start_paused = true)]
async fn rolling_restart_fails_no_call() {
    let mut site = Site::new().await;
    let load = Load::start(site.store(CLIENT));
    for host in [1, 2, 3, 3, 2, 1] {
        site.restart(host, &VOTERS).await;
    }
    let service = load.finish().await;
    print_measurement(format!("{service:?}"));
    assert!(service.pause <= millis(500) && service.errors == 0, "{service:?}");
}

#[tokio::test(start_paused = true)]
async fn operations_fail_without_a_quorum_and_name_the_missing_voters() {
    let mut site = Site::new().await;
    let store = site.store(CLIENT);
    put(&store, "a", "first").await;
    let (_, leader) = site.leader().await;
    let followers: Vec<_> = VOTERS.into_iter().filter(|host| *host != leader).collect();
    site.crash(&followers).await;
    let began = Instant::now();
    let error = store.rows(KIND, "a").await.unwrap_err();
    assert!(began.elapsed() <= secs(10));
    assert_matches!(&error, StoreError::Unavailable(reason) if reason.contains("no quorum without"));
    site.await_stall(leader, "no quorum without").await;
    assert!(site.has_outage(leader));
    site.start_all(&followers[..1], &VOTERS, Mode::OpenExisting).await;
    assert_eq!(get(&store, "a").await.unwrap(), "first");
}

#[tokio::test(start_paused = true)]
async fn power_cut_of_all_voters_loses_no_confirmed_write() {
    let mut site = Site::new().await;
    let load = Load::start(site.store(CLIENT));
    for order in [[1, 2, 3], [3, 2, 1], [2, 3, 1]] {
        load.progress().await;
        site.crash(&VOTERS).await;
        site.start_all(&order[..2], &VOTERS, Mode::OpenExisting).await;
        load.progress().await;
        site.start_all(&order[2..], &VOTERS, Mode::OpenExisting).await;
    }
    load.finish().await;
    site.assert_equal_states(&VOTERS).await;
}

#[tokio::test(start_paused = true)]
async fn large_saves_delay_no_lease_and_start_no_election() {
    let site = Site::new().await;
    claim_shards(&site.store(CLIENT)).await;
    site.world.network.set_conditions(Conditions::default().latency(millis(1)).bandwidth(100_000_000 / 8));
    let before = site.leader().await;
    let mut writers = JoinSet::new();
    for host in [1, 2, 3, CLIENT].repeat(16) {
        let store = site.store(host);
        writers.spawn(async move { save(&store, &host.to_string(), 1, 1 << 20).await });
    }
    let load = Load::start(site.store(CLIENT));
    assert!(writers.join_all().await.iter().all(Result::is_ok));
    let service = load.finish().await;
    print_measurement(format!("{service:?}"));
    assert!(service.pause <= millis(2500) && service.errors == 0, "{service:?}");
    assert_eq!(site.leader().await, before);
}
