//! Replacement of all nodes under load.

use std::collections::BTreeSet;
use std::fs;

use kit::ports::reserve_name;
use serde_json::{Value, json};

use crate::guests::{issue, write_files_of_guests};
use crate::harness::{Build, Cluster, Process, lead, wait_until_members};

in_both_orders! {
    rolling_update_and_rollback_lose_no_call_and_give_no_name_twice,
    workers_watches_feeds_and_guests_follow_a_rolling_update_and_rollback,
}

/// Three workers are the callees, arbiters and voters. A client of each build calls them and competes for names.
fn rolling_update_and_rollback_lose_no_call_and_give_no_name_twice(from: Build, to: Build) {
    let cluster = Cluster::new();
    let names = ["a", "b", "c"].map(reserve_name);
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

/// Two servers host the entities and the queues, publish, and have a gate each. A client and a guest of each build keep their
/// workers, watches, maps and publishers throughout.
fn workers_watches_feeds_and_guests_follow_a_rolling_update_and_rollback(from: Build, to: Build) {
    let cluster = Cluster::new();
    write_files_of_guests(&cluster, from);
    let names = ["a", "b"].map(reserve_name);
    let gates = ["gate-a", "gate-b"].map(reserve_name);
    let seeds = names.each_ref().map(|name| format!("join={name}")).join(" ");
    let serve = |server: &Process, index: usize| {
        server.run_all(&["ready", "entities host sqlite", "queues host sqlite"]);
        server.run(format!("guests gate {}", gates[index]));
    };
    let mut servers = Vec::from(names.each_ref().map(|name| cluster.spawn(from, name, &seeds)));
    servers.iter().enumerate().for_each(|(index, server)| serve(server, index));

    // The guest runs in the process of the client with its name.
    let clients = [(from, "first"), (to, "second")].map(|(build, name)| {
        issue(&cluster, from, name);
        let client = cluster.start(build, name, &format!("{seeds} client"));
        client.run_all(&[&format!("queues work {name}"), "feeds map **"]);
        client.run_all(&[&format!("guests connect {name}.guest {}", gates.join(" ")), "guests feeds map down/*"]);
        (client, name)
    });

    let mut lines = Vec::new();
    let mut check = |step: usize, newest: &Process| {
        newest.run(format!("entities append {step}"));
        newest.run(format!("feeds publish down/{step} {step}"));
        for (client, name) in &clients {
            client.run(format!("guests feeds publish up/{name} {step}"));
            for (queues, sender) in [("queues", "member"), ("guests queues", "guest")] {
                let line = format!("{name}-{sender}-{step}");
                client.run(format!("{queues} send {line}"));
                lines.push(line);
            }
        }
        for (client, _) in &clients {
            client.run(format!("entities await {step}"));
            assert_eq!(client.run(format!("queues await {}", lines.last().unwrap())), json!(lines));
            client.run(format!("guests feeds await down/{step} {step}"));
            for key in [&format!("down/{step}"), "up/first", "up/second"] {
                client.run(format!("feeds await {key} {step}"));
            }
        }
    };
    check(0, &servers[1]);
    for (step, build) in [to, to, from, from].into_iter().enumerate() {
        servers.remove(0).stop();
        servers.push(cluster.spawn(build, &names[step % 2], &seeds));
        serve(&servers[1], step % 2);
        check(step + 1, &servers[1]);
    }
    for (client, _) in clients {
        client.run("guests shutdown");
        client.run("entities expect 0 1 2 3 4");
        client.stop();
    }
    servers.into_iter().for_each(Process::stop);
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
