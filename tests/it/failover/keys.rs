//! Calls with a key while one of three members is broken.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use distribute::{Group, Method, Node};
use kit::{World, millis, secs, until};
use tokio::task::JoinSet;
use tokio::time::sleep;

const WHO: Method<u32, usize> = Method::new("who");
const SERVERS: Group<()> = Group::new("servers");
const KEYS: u32 = 60;

/// Returns whether a member fails for a key.
type Fault = Arc<Mutex<fn(usize, u32) -> bool>>;

async fn start(world: &World, fault: &Fault, panics: bool) -> Vec<Node> {
    let nodes = world.cluster(4).await;
    for (at, node) in nodes[..3].iter().enumerate() {
        let fault = fault.clone();
        let handler = move |key| {
            let fails = fault.lock().unwrap()(at, key);
            async move {
                match (fails, panics) {
                    (true, true) => std::panic::resume_unwind(Box::new("planned")),
                    (true, false) => std::future::pending().await,
                    (false, _) => at,
                }
            }
        };
        node.handle(WHO, handler).unwrap().join(SERVERS).unwrap();
    }
    until("the caller knows all servers", || nodes[3].groups().count(SERVERS) == 3).await;
    nodes
}

/// Makes ten calls in each second. Returns the member of each key that has succeeded, and the number of failures.
async fn call(caller: &Node, rounds: u32) -> (BTreeMap<u32, usize>, usize) {
    let mut calls = JoinSet::new();
    for key in (0..rounds * KEYS).map(|number| number % KEYS) {
        let call = caller.call(SERVERS, WHO, key).key(key);
        calls.spawn(async move { Some((key, call.await.ok()?)) });
        sleep(millis(100)).await;
    }
    let results = calls.join_all().await;
    (results.iter().flatten().copied().collect(), results.iter().filter(|result| result.is_none()).count())
}

#[tokio::test(start_paused = true)]
async fn keys_leave_a_broken_member_and_return_after_its_recovery() {
    for panics in [false, true] {
        let world = World::new(1);
        let fault = Fault::new(Mutex::new(|_, _| false));
        let nodes = start(&world, &fault, panics).await;
        let (usual, _) = call(&nodes[3], 1).await;

        *fault.lock().unwrap() = |_, key| key == 7;
        let (mut beside_bad_key, failures) = call(&nodes[3], 5).await;
        beside_bad_key.insert(7, usual[&7]);
        assert_eq!((&beside_bad_key, failures), (&usual, 5));

        *fault.lock().unwrap() = |member, _| member == 1;
        call(&nodes[3], 5).await;
        let (moved, failures) = call(&nodes[3], 10).await;
        assert!(failures <= 3, "{failures} of 600");
        assert!(usual.iter().all(|(key, member)| *member == 1 || moved[key] == *member));

        *fault.lock().unwrap() = |_, _| false;
        sleep(secs(30)).await;
        call(&nodes[3], 1).await;
        assert_eq!(call(&nodes[3], 1).await, (usual, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn busy_bad_key_does_not_keep_the_others_from_a_recovered_member() {
    for panics in [false, true] {
        let world = World::new(1);
        let fault = Fault::new(Mutex::new(|_, _| false));
        let nodes = start(&world, &fault, panics).await;
        let (mut usual, _) = call(&nodes[3], 1).await;
        let (&bad, _) = usual.iter().find(|(_, member)| **member == 1).unwrap();
        usual.remove(&bad);

        *fault.lock().unwrap() = |member, _| member == 1;
        let caller = nodes[3].clone();
        let mut busy = JoinSet::new();
        busy.spawn(async move {
            loop {
                tokio::spawn(caller.call(SERVERS, WHO, KEYS).key(bad).into_future());
                sleep(millis(30)).await;
            }
        });
        call(&nodes[3], 12).await;
        *fault.lock().unwrap() = |member, request| member == 1 && request == KEYS;
        call(&nodes[3], 11).await;
        let (mut members, _) = call(&nodes[3], 1).await;
        members.remove(&bad);
        assert_eq!(members, usual);
    }
}
