//! Voters on small file systems. `.ci/long voter-disks` mounts them below `SMALL_DISKS`.

use std::assert_matches;
use std::fs::{self, File};
use std::path::PathBuf;

use distribute::Bytes;
use distribute::sim::Conditions;
use distribute_entities::{Queue, Queues, StoreError};
use kit::{ip, millis, secs, until};
use tokio::time::sleep;

use crate::load::Load;
use crate::signals::download;
use crate::site::{CLIENT, Site, VOTERS, claim_shards, name, save};

const JOBS: Queue<Bytes> = Queue::new("test.jobs");

async fn site_on_small_disks() -> Site {
    let disks = PathBuf::from(std::env::var_os("SMALL_DISKS").expect("run `.ci/long voter-disks`"));
    let mut site = Site::empty().await;
    for host in VOTERS {
        site.disks.insert(host, disks.join(host.to_string()));
        site.wipe(host);
    }
    site.create().await;
    site
}

/// Lets another file take the whole disk of a host, and returns its path.
fn fill(site: &Site, host: u8) -> PathBuf {
    let path = site.directory(host).join("filler");
    std::io::copy(&mut std::io::repeat(0), &mut File::create(&path).unwrap()).unwrap_err();
    path
}

#[tokio::test(start_paused = true)]
#[ignore = "needs small file systems"]
async fn one_full_disk_stops_no_write_and_its_voter_returns() {
    let site = site_on_small_disks().await;
    claim_shards(&site.store(CLIENT)).await;
    let (_, leader) = site.leader().await;
    let filler = fill(&site, leader);
    site.await_stall(leader % 3 + 1, "is full").await;
    assert_ne!(site.leader().await.1, leader);
    for key in 0..8 {
        save(&site.store(CLIENT), &key.to_string(), 1, 1 << 20).await.unwrap();
    }
    site.await_stall(leader, "free space on its disk").await;
    let overview = site.overview().await;
    assert_eq!(overview.absent_beside(&name(leader % 3 + 1)), Some(name(leader).to_string()));
    assert_eq!(overview.absent_beside(&name(leader)), None);
    fs::remove_file(filler).unwrap();
    site.settle().await;
    site.assert_equal_states(&VOTERS).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "needs small file systems"]
async fn leases_continue_while_other_files_fill_all_disks() {
    let site = site_on_small_disks().await;
    let store = site.store(CLIENT);
    claim_shards(&store).await;
    let fillers = VOTERS.map(|host| fill(&site, host));
    sleep(secs(1)).await;
    assert_matches!(save(&store, "a", 1, 1 << 20).await, Err(StoreError::Full(_)));
    let faults = site.overview().await.faults();
    assert_eq!(faults.iter().filter(|(_, text)| text.contains("is full")).count(), 3, "{faults:?}");
    let refusal = download(&site, 1).await.unwrap_err();
    assert_matches!(refusal, StoreError::Full(_));
    let load = Load::start(store.clone());
    sleep(secs(120)).await;
    assert_eq!(load.finish().await.errors, 0);
    fillers.into_iter().for_each(|filler| fs::remove_file(filler).unwrap());
    sleep(secs(1)).await;
    save(&store, "a", 1, 1 << 20).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "needs small file systems"]
async fn queue_that_fills_all_disks_is_consumed_and_accepts_messages_again() {
    let site = site_on_small_disks().await;
    for host in VOTERS {
        Queues::new(site.node(host)).host(site.store(host)).await.unwrap();
    }
    let queues = Queues::new(site.node(CLIENT));
    queues.consumer(JOBS, "worker").create().await.unwrap();
    let message = Bytes::from(vec![7; 200_000]);
    for round in 0..2 {
        let mut sent = 0;
        let error = loop {
            match queues.send(JOBS, sent, &message).await {
                Ok(_) => sent += 1,
                Err(error) => break error,
            }
        };
        assert!(sent > 50 && error.to_string().contains("full"), "round {round}, after {sent} messages: {error}");
        let (done, jobs) = tokio::sync::mpsc::unbounded_channel();
        let handler = move |_| std::future::ready(done.send(()));
        let worker = tokio::spawn(queues.consumer(JOBS, "worker").run(handler));
        until("all jobs have run", || jobs.len() >= sent).await;
        sleep(secs(30)).await;
        assert_eq!(jobs.len(), sent);
        worker.abort();
        site.settle().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs small file systems"]
async fn member_with_a_full_disk_or_a_slow_path_does_not_fill_the_other_disks() {
    for is_full in [true, false] {
        let site = site_on_small_disks().await;
        let store = site.store(CLIENT);
        claim_shards(&store).await;
        let (_, leader) = site.leader().await;
        let follower = site.follower().await;
        let set_rate = |rate| {
            let conditions = Conditions::default().latency(millis(1)).bandwidth(rate);
            site.world.network.set_conditions_between(ip(leader), ip(follower), conditions);
        };
        let filler = is_full.then(|| fill(&site, follower));
        set_rate(if is_full { 100_000_000 } else { 500_000 });
        for sequence in 1..=300 {
            save(&store, &(sequence % 10).to_string(), sequence, 1 << 20).await.unwrap();
            sleep(millis(100)).await;
        }
        let size = site.path(leader).metadata().unwrap().len() >> 20;
        assert!(size <= 64, "the file of the leader has {size} MiB");
        filler.into_iter().for_each(|filler| fs::remove_file(filler).unwrap());
        set_rate(100_000_000);
        site.settle().await;
        site.assert_equal_states(&VOTERS).await;
    }
}
