//! Replacement of all nodes under load.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;

use crate::harness::{Build, Cluster, Process, lead, wait_until_members};

in_both_orders!(rolling_update_and_rollback_lose_no_call_and_give_no_name_twice);

/// Three workers are the callees, arbiters and voters. A client of each build calls them and competes for names.
fn rolling_update_and_rollback_lose_no_call_and_give_no_name_twice(from: Build, to: Build) {
    let cluster = Cluster::new();
    let names = ["a", "b", "c"].map(kit::ports::reserve_name);
    let (all, seeds) = (names.join(" "), names.each_ref().map(|name| format!("join={name}")).join(" "));
    let spawn = |build, name: &String| {
        fs::create_dir_all(cluster.path().join(name)).unwrap();
        cluster.spawn(build, name, &format!("{seeds} votes={name}"))
    };
    let serve = |worker: &Process| {
        worker.run("ready");
        worker.run("load serve");
        assert_eq!(worker.run(format!("election open disk 1 {all}")), Value::Null);
    };
    let mut workers = Vec::from(names.each_ref().map(|name| spawn(from, name)));
    workers.iter().for_each(serve);
    let clients = [from, to].map(|build| cluster.start(build, "client", &format!("{seeds} client")));
    wait_until_members(&workers.iter().chain(&clients).collect::<Vec<_>>());
    clients.iter().for_each(|client| drop(client.run(format!("load start {all}"))));

    let mut done = Vec::new();
    let mut stop = |worker: Process| {
        worker.run("shutdown");
        done.extend(texts(&worker.run("load journal")));
        worker.stop();
    };
    let mut token = Vec::new();
    for build in [to, from] {
        for name in &names {
            // The next worker to stop is the leader.
            let next = lead(&workers[0], &[&workers[1], &workers[2]]);
            assert!(next > token, "token {next:?} follows {token:?}");
            token = next;
            clients.iter().for_each(|client| drop(client.run("load wait")));
            stop(workers.remove(0));
            workers.push(spawn(build, name));
            serve(&workers[2]);
            wait_until_members(&workers.iter().chain(&clients).collect::<Vec<_>>());
        }
    }
    clients.iter().for_each(|client| drop(client.run("load wait")));
    let results = clients.each_ref().map(|client| client.run("load stop"));
    clients.into_iter().for_each(Process::stop);
    workers.into_iter().for_each(stop);

    let answered = unique(results.iter().flat_map(|result| texts(&result["jobs"])));
    assert!(unique(done) == answered, "the workers did other jobs than the clients saw");
    let tickets = unique(results.iter().flat_map(|result| texts(&result["tickets"])));
    let claims = results.iter().map(|result| result["claims"].as_u64().unwrap()).max();
    assert_eq!(Some(tickets.len() as u64), claims, "each claimed name has an owner");
    println!("{} calls, {} names", answered.len(), tickets.len());
}

pub(crate) fn texts(list: &Value) -> Vec<String> {
    serde_json::from_value(list.clone()).unwrap()
}

#[track_caller]
pub(crate) fn unique(items: impl IntoIterator<Item = String>) -> BTreeSet<String> {
    let mut set = BTreeSet::new();
    for item in items {
        assert!(set.insert(item.clone()), "{item} occurs twice");
    }
    set
}
