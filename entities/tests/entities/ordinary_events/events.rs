//! The events. Each function returns when its event has ended.

use std::time::Duration;

use distribute::guest::{GATE, Revocations};
use distribute::sim::Conditions;
use distribute::{Bytes, Message};
use distribute_entities::store::{Fault, StoreOperation, export, import};
use distribute_entities::{Entities, MemoryStore, Queues, StoreError, queue};
use futures_util::future::join_all;
use kit::transfer::{Load, Transfer};
use kit::{ip, millis, secs};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::application::{Account, ClerkClient, FAULTY, FOREIGN, PRICES, REPORT, SCREENS, SHORT_JOBS, TRAINEES};
use super::ledger::Row::{self, LongJobs, Outboxes, ShortJobs, Timers, Watches};
use super::site::{DEVICE, SEED, SPARE, STORE, Site, WORKER};
use crate::poor_links::{NEIGHBOUR, SERVERS, SHOP};

/// The effects that an event may have.
pub(super) struct Expected {
    /// The work that needs the disturbed part.
    pub(super) disturbed: &'static [Row],
    /// The disturbed work that may start again, because its process has ended or its result could not be saved.
    pub(super) repeated: &'static [Row],
    /// Delay of the other work.
    pub(super) delay: Duration,
}

const JOBS: &[Row] = &[ShortJobs, LongJobs, Outboxes];
const STORED: &[Row] = &[Row::Entities, Watches, Timers, ShortJobs, LongJobs, Outboxes];

const UNDISTURBED: Expected = Expected { disturbed: &[], repeated: &[], delay: secs(1) };
/// A shard waits up to 2 s for its methods and jobs, and its new host reads its timers each second.
const MOVE: Expected = Expected { delay: secs(4), ..UNDISTURBED };
const OUTAGE: Expected = Expected { disturbed: &Row::ALL, ..UNDISTURBED };
const CRASH: Expected = Expected { repeated: &[Timers, ShortJobs, LongJobs, Outboxes], ..OUTAGE };

pub(super) async fn nothing(_: &mut Site) -> Expected {
    UNDISTURBED
}

pub(super) async fn rolling_restart(site: &mut Site) -> Expected {
    for server in SERVERS {
        site.stop(&[server]).await;
        site.boot(&[server]).await;
        sleep(secs(10)).await;
    }
    MOVE
}

pub(super) async fn restart_together(site: &mut Site) -> Expected {
    site.stop(&site.centre()).await;
    site.boot(&site.centre()).await;
    // A long job exceeds the time of a shutdown.
    Expected { repeated: &[LongJobs], ..OUTAGE }
}

pub(super) async fn one_more_server(site: &mut Site) -> Expected {
    site.boot(&[SPARE]).await;
    sleep(secs(30)).await;
    site.stop(&[SPARE]).await;
    MOVE
}

#[derive(Clone, Copy)]
pub(super) enum Step {
    Store,
    Seed,
    Others,
}

pub(super) async fn power_cut(site: &mut Site, order: [Step; 3], last_delay: Duration) -> Expected {
    site.cut_power();
    for (step, delay) in order.into_iter().zip([secs(10), secs(10), last_delay]) {
        sleep(delay).await;
        match step {
            Step::Store => site.boot(&[STORE]).await,
            Step::Seed => site.boot(&[SEED]).await,
            Step::Others => site.boot(&[SERVERS[1], SERVERS[2], WORKER]).await,
        }
    }
    CRASH
}

pub(super) async fn late_network(site: &mut Site) -> Expected {
    site.cut_power();
    sleep(secs(10)).await;
    site.boot(&site.centre()).await;
    take_offline(site, &site.centre(), secs(120)).await;
    CRASH
}

async fn take_offline(site: &Site, hosts: &[u8], time: Duration) {
    hosts.iter().for_each(|host| site.world.network.block_udp(ip(*host), true));
    sleep(time).await;
    hosts.iter().for_each(|host| site.world.network.block_udp(ip(*host), false));
}

pub(super) async fn store_pauses(site: &Site, time: Duration) -> Expected {
    let end = tokio::time::Instant::now() + time;
    site.store.set_faults(move |_| Some(Fault::Delay(end - tokio::time::Instant::now())));
    sleep(time).await;
    site.store.clear_faults();
    match time < secs(5) {
        true => Expected { delay: time + secs(1), ..UNDISTURBED },
        false => Expected { disturbed: STORED, repeated: &[Timers], ..UNDISTURBED },
    }
}

pub(super) async fn shop_is_offline(site: &Site, time: Duration) -> Expected {
    take_offline(site, &[SHOP, DEVICE], time).await;
    OUTAGE
}

/// An upload fills the congestion window of the shop's connection to one server.
pub(super) async fn shop_is_offline_during_an_upload(site: &Site, time: Duration) -> Expected {
    let usual = Conditions::default().latency(millis(40));
    let network = &site.world.network;
    network.set_conditions_between(ip(SHOP), ip(SEED), usual.clone().bandwidth(64_000).queue(8_000));
    let mut upload = Transfer::start(site.node(SHOP), site.node(SEED), Load::Messages(1024));
    sleep(secs(3)).await;
    take_offline(site, &[SHOP, DEVICE], time).await;
    let before = upload.received();
    sleep(secs(1)).await;
    assert!(upload.received() > before, "the upload has not resumed");
    network.set_conditions_between(ip(SHOP), ip(SEED), usual);
    OUTAGE
}

pub(super) async fn worker_is_offline(site: &Site, time: Duration) -> Expected {
    take_offline(site, &[WORKER], time).await;
    Expected { disturbed: JOBS, repeated: JOBS, ..UNDISTURBED }
}

/// Holds the packets as the socket of a stopped process does. The timers continue, so `tests/it/pauses.rs` also stops a process.
async fn pause(site: &Site, host: u8, time: Duration) {
    site.world.network.freeze(ip(host));
    sleep(time).await;
    site.world.network.thaw(ip(host));
}

pub(super) async fn shop_pauses(site: &Site, time: Duration) -> Expected {
    pause(site, SHOP, time).await;
    OUTAGE
}

pub(super) async fn server_pauses(site: &Site, time: Duration) -> Expected {
    pause(site, SERVERS[1], time).await;
    if time < secs(5) { OUTAGE } else { CRASH }
}

pub(super) async fn worker_pauses(site: &Site, time: Duration) -> Expected {
    pause(site, WORKER, time).await;
    Expected { disturbed: JOBS, repeated: if time < secs(5) { &[] } else { JOBS }, ..UNDISTURBED }
}

/// The worker still reaches the server through the others.
pub(super) async fn pair_is_cut(site: &Site, is_both_ways: bool) -> Expected {
    let network = &site.world.network;
    network.cut_one_way(ip(WORKER), ip(SERVERS[1]));
    if is_both_ways {
        network.cut_one_way(ip(SERVERS[1]), ip(WORKER));
    }
    sleep(secs(60)).await;
    network.heal_all();
    Expected { delay: secs(20), ..UNDISTURBED }
}

/// The device still reaches the other gates.
pub(super) async fn member_of_the_gate_is_cut_off(site: &Site) -> Expected {
    let gate: std::net::IpAddr = site.node(DEVICE).sessions()[0].name().host().to_string().parse().unwrap();
    let others: Vec<_> = site.centre().into_iter().chain([SHOP]).map(ip).filter(|host| *host != gate).collect();
    site.world.network.partition(&[gate], &others);
    sleep(secs(90)).await;
    site.world.network.heal_all();
    const OF_SHOP: &[Row] = {
        use Row::*;
        &[Calls, Streams, Messages, Broadcasts, Feeds, Entities, Watches, Timers, ShortJobs, LongJobs, Actors]
    };
    Expected { disturbed: OF_SHOP, delay: secs(70), ..CRASH }
}

pub(super) async fn nats_change_their_ports(site: &Site) -> Expected {
    site.world.network.rebind(ip(SHOP));
    sleep(secs(1)).await;
    site.world.network.rebind(ip(DEVICE));
    Expected { delay: secs(3), ..UNDISTURBED }
}

pub(super) async fn server_moves(site: &mut Site) -> Expected {
    site.stop(&[SERVERS[2]]).await;
    site.boot(&[SPARE]).await;
    MOVE
}

pub(super) async fn worker_moves(site: &mut Site) -> Expected {
    site.move_worker(WORKER + 1).await;
    Expected { disturbed: JOBS, repeated: &[LongJobs], ..UNDISTURBED }
}

pub(super) async fn stuck_key(site: &Site) -> Expected {
    let account = Entities::<Account>::new(site.node(WORKER)).get("stuck");
    let calls = (0..1000).map(|_| account.charge(FOREIGN, secs(3600)).timeout(secs(20)).into_future());
    assert!(join_all(calls).await.iter().all(Result::is_err));
    UNDISTURBED
}

/// Each other key has one call in 10 s.
pub(super) async fn busy_key(site: &Site) -> Expected {
    let account = Entities::<Account>::new(site.node(WORKER)).get("busy");
    for _ in 0..20 {
        let calls = (0..100).map(|_| account.charge(FOREIGN, millis(10)).into_future());
        assert!(join_all(calls).await.iter().all(Result::is_ok));
    }
    UNDISTURBED
}

/// The first attempts take all places of the worker for 40 s.
pub(super) async fn failing_jobs(site: &Site) -> Expected {
    let queues = Queues::new(site.node(WORKER));
    for key in 0..64 {
        queues.send(SHORT_JOBS, format!("faulty {key}"), &FAULTY).await.unwrap();
    }
    sleep(secs(120)).await;
    site.ledger.repair_service();
    sleep(secs(30)).await;
    Expected { delay: secs(60), ..UNDISTURBED }
}

pub(super) async fn stuck_reader(site: &Site) -> Expected {
    let node = site.node(WORKER);
    let screen = node.mailbox();
    for server in SERVERS {
        let address = screen.address().bind(site.node(server));
        while timeout(secs(1), address.send(FOREIGN)).await == Ok(Ok(())) {}
    }
    node.groups().join(SCREENS, &screen).unwrap();
    let _prices = PRICES.subscribe(node, "*").await.unwrap();
    sleep(secs(30)).await;
    UNDISTURBED
}

pub(super) async fn failing_child(site: &Site) -> Expected {
    let trainees = ClerkClient::new(site.node(WORKER), TRAINEES);
    for _ in 0..200 {
        trainees.stumble().cast().await.unwrap();
        sleep(millis(100)).await;
    }
    UNDISTURBED
}

pub(super) async fn flooding_device(site: &Site) -> Expected {
    let neighbour = site.guest(NEIGHBOUR).await;
    neighbour.ready().await.unwrap();
    while neighbour.sessions() != site.node(DEVICE).sessions() {
        for gate in neighbour.sessions() {
            neighbour.disconnect(gate.name()).await;
        }
        sleep(secs(1)).await;
    }
    for _ in 0..10 {
        join_all((0..1000).map(|_| neighbour.call(GATE, REPORT, FOREIGN).into_future())).await;
        sleep(secs(1)).await;
    }
    neighbour.shutdown().await;
    UNDISTURBED
}

pub(super) async fn full_disk(site: &Site) -> Expected {
    site.store.set_faults(|operation| {
        let needs_space = matches!(operation, StoreOperation::Save(_) | StoreOperation::SaveRecords(_));
        needs_space.then(|| Fault::Fail(StoreError::Full("planned".to_owned())))
    });
    sleep(secs(20)).await;
    site.store.clear_faults();
    Expected { disturbed: STORED, repeated: &[Timers], ..UNDISTURBED }
}

pub(super) async fn many_idle_queues(site: &Site) -> Expected {
    let _workers: JoinSet<_> = site.idle_consumers().map(|it| it.run(async |_| Err("it has no messages"))).collect();
    sleep(secs(20)).await;
    UNDISTURBED
}

/// Downloads fill 256 kbit/s from each server.
pub(super) async fn slow_path(site: &Site) -> Expected {
    let usual = Conditions::default().latency(millis(40));
    let mut downloads = JoinSet::new();
    for server in SERVERS {
        site.world.network.set_conditions_between(ip(server), ip(SHOP), usual.clone().bandwidth(32_000).queue(32_000));
        let mut inbox = site.node(SHOP).mailbox::<Bytes>();
        let address = inbox.address().bind(site.node(server));
        downloads.spawn(async move { while inbox.recv().await.is_some() {} });
        downloads.spawn(async move {
            while address.send(vec![0; 50_000].into()).await.is_ok() {
                sleep(secs(1)).await;
            }
        });
    }
    sleep(secs(30)).await;
    for server in SERVERS {
        site.world.network.set_conditions_between(ip(server), ip(SHOP), usual.clone());
    }
    Expected { delay: secs(5), ..UNDISTURBED }
}

pub(super) async fn restore(site: &mut Site) -> Expected {
    site.stop(&site.centre()).await;
    let backup = MemoryStore::new();
    for kind in [Account::TAG, queue::KIND] {
        let mut file = Vec::new();
        export(&site.store, kind, &mut file, |_| {}).await.unwrap();
        import(&backup, kind, &file[..], |_| {}).await.unwrap();
    }
    site.boot(&site.centre()).await;
    sleep(secs(20)).await;
    site.stop(&site.centre()).await;
    site.store = backup;
    for row in STORED {
        site.ledger.report_gap(*row, usize::MAX, "the operator has discarded it");
    }
    site.boot(&site.centre()).await;
    CRASH
}

pub(super) async fn server_is_drained(site: &mut Site) -> Expected {
    site.processes.get_mut(&SERVERS[1]).unwrap().sources.shutdown().await;
    assert_eq!(site.node(SERVERS[1]).drain().await, 0);
    sleep(secs(20)).await;
    site.stop(&[SERVERS[1]]).await;
    site.boot(&[SERVERS[1]]).await;
    MOVE
}

pub(super) async fn revocation(site: &Site) -> Expected {
    let neighbour = site.guest(NEIGHBOUR).await;
    neighbour.call(GATE, REPORT, FOREIGN).await.unwrap();
    let mut list = Revocations::default();
    list.revoke(neighbour.name(), std::time::SystemTime::now());
    for gate in site.processes.values().filter_map(|process| process.gate.as_ref()) {
        gate.set_revocations(list.clone());
    }
    sleep(secs(20)).await;
    neighbour.call(GATE, REPORT, FOREIGN).await.unwrap_err();
    neighbour.shutdown().await;
    UNDISTURBED
}

pub(super) async fn mistyped_store(site: &mut Site) -> Expected {
    site.store_name = format!("sever@{}", ip(STORE)).parse().unwrap();
    site.boot(&[SPARE]).await;
    sleep(secs(20)).await;
    let health = format!("{:?}", site.node(SPARE).health());
    assert!(health.contains("sever@"), "{health}");
    site.stop(&[SPARE]).await;
    UNDISTURBED
}
