//! The effect of each response is true, on poor links and through ordinary events.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use distribute::Group;
use distribute::sim::Conditions;
use futures_util::future::join_all;
use kit::gates::{Site, credential};
use kit::test_env::seeds;
use kit::{World, ip, lossy, millis, secs, start_cluster, until};
use tokio::time::sleep;

use crate::client::{bridge, post};

const LEDGERS: Group<()> = Group::new("ledgers");

#[distribute::service]
trait Ledger {
    async fn book(&self, id: u64);
}

#[derive(Clone, Default)]
struct Booked(Arc<Mutex<Vec<u64>>>);

impl Ledger for Booked {
    async fn book(&self, id: u64) {
        self.0.lock().unwrap().push(id);
        sleep(secs(1)).await;
    }
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Kill,
    Shutdown,
    Cut,
    CutResponses,
}

/// Lets the event hit each replica under load. Returns the effects of the failures.
async fn effects(seed: u64, link: Conditions, event: Event) -> BTreeSet<String> {
    let world = World::new(seed);
    let nodes = start_cluster((1..=4).map(|host| world.builder("secret", host))).await;
    let booked = Booked::default();
    for replica in &nodes[1..] {
        replica.serve(LedgerServer::new(booked.clone())).in_group(LEDGERS).await.unwrap();
    }
    until("all replicas serve", || nodes[0].groups().count(LEDGERS) == 3).await;
    world.network.set_conditions(link);
    let ledgers = LedgerClient::new(&nodes[0], LEDGERS);
    let router = bridge(&nodes[0]).call("book", async move |_, id| Ok(ledgers.book(id).await?)).router();
    let load = join_all((0..200).map(async |id| {
        sleep(millis(200 * id)).await;
        post(&router, "book", id).await
    }));
    let events = async {
        for (replica, host) in nodes[1..].iter().zip(2..) {
            sleep(secs(4)).await;
            match event {
                Event::Kill => world.network.kill(ip(host)),
                Event::Shutdown => replica.shutdown().await,
                Event::Cut => world.network.cut(ip(host), ip(1)),
                Event::CutResponses => world.network.cut_one_way(ip(host), ip(1)),
            }
        }
    };
    let (replies, ()) = tokio::join!(load, events);
    // A request that is still buffered can now arrive.
    world.network.heal_all();
    sleep(secs(20)).await;

    assert!(replies.iter().any(|reply| reply.status == 200));
    for (reply, id) in replies.iter().zip(0..) {
        let runs = booked.0.lock().unwrap().iter().filter(|booked| **booked == id).count();
        let outcome = (reply.status, reply.json["effect"].as_str(), runs);
        let is_true =
            matches!(outcome, (200, None, 1) | (503, Some("not_done"), 0) | (502 | 504, Some("unknown"), 0 | 1));
        assert!(is_true, "seed {seed}, {event:?}: {outcome:?}");
        assert!(!reply.json.to_string().contains("secret"), "{reply:?}");
    }
    replies.iter().filter_map(|reply| Some(reply.json["effect"].as_str()?.to_owned())).collect()
}

#[tokio::test(start_paused = true)]
async fn no_callee_has_run_for_not_done() {
    for seed in seeds(0..1) {
        for link in [Conditions::default(), lossy()] {
            let mut seen = BTreeSet::new();
            for event in [Event::Kill, Event::Shutdown, Event::Cut, Event::CutResponses] {
                seen.extend(effects(seed, link.clone(), event).await);
            }
            assert_eq!(Vec::from_iter(seen), ["not_done", "unknown"]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn credential_limits_a_bridge_on_a_guest() {
    let site = Site::start(1, 1).await;
    let booked = Booked::default();
    let gate = site.gates[0].node();
    gate.serve(LedgerServer::new(booked.clone())).await.unwrap();
    for (name, method, status) in [("a@web", "Ledger.book", 200), ("b@web", "Other.*", 502)] {
        let guest = site.guest(credential(name).call(method)).await;
        let ledger = LedgerClient::new(&guest, gate.name());
        let router = bridge(&guest).call("book", async move |_, id| Ok(ledger.book(id).await?)).router();
        assert_eq!(post(&router, "book", status).await.status, status);
    }
    assert_eq!(*booked.0.lock().unwrap(), [200]);
}
