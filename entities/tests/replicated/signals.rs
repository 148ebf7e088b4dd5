//! The readiness check, the facts that the tool shows, and the backup that it fetches.

use std::assert_matches;
use std::fs;

use distribute::sim::Conditions;
use distribute_entities::__private::{BACKUP, BackupItem, FaultKind, Role};
use distribute_entities::{SqliteStore, StoreError};
use kit::log::Log;
use kit::recorder::Recorder;
use kit::{ip, millis, secs, until, within};
use tokio::time::sleep;
use tracing::Level;

use crate::site::{CLIENT, Mode, Site, VOTERS, claim_shards, get, name, put, save};

/// Returns the bytes of a backup.
pub(crate) async fn download(site: &Site, host: u8) -> Result<Vec<u8>, StoreError> {
    let mut items = site.seed.call_stream(name(host), BACKUP, ()).idle_timeout(None).await.unwrap();
    let mut file = Vec::new();
    loop {
        match items.next().await.unwrap().unwrap() {
            BackupItem::Preparing | BackupItem::Start { .. } => {}
            BackupItem::Chunk(chunk) => file.extend(chunk),
            BackupItem::End(_) => return Ok(file),
            BackupItem::Failed(error) => return Err(error),
        }
    }
}

async fn value_in(site: &Site, backup: Vec<u8>, row: &str) -> Option<String> {
    let directory = tempfile::tempdir_in(site.root.path()).unwrap();
    let path = directory.path().join("backup.db");
    fs::write(&path, backup).unwrap();
    get(&SqliteStore::open_existing(path).await.unwrap(), row).await
}

async fn kinds_of_faults(site: &Site) -> Vec<FaultKind> {
    site.overview().await.faults().into_iter().map(|(kind, _)| kind).collect()
}

async fn roles(site: &Site) -> Vec<Role> {
    site.overview().await.voters().into_iter().map(|voter| voter.role).collect()
}

#[tokio::test(start_paused = true)]
async fn node_serves_from_the_end_of_open_until_its_drain() {
    let mut site = Site::empty().await;
    for host in [1, 2, CLIENT] {
        site.start(host, &VOTERS, Mode::Open).await;
    }
    sleep(secs(20)).await;
    assert!([1, 2, CLIENT].iter().all(|host| site.node(*host).is_ready() && !site.node(*host).is_serving()));
    site.start(3, &VOTERS, Mode::Open).await;
    for host in [1, 2, 3, CLIENT] {
        site.opened(host).await.unwrap();
        within(secs(1), until("the node serves", || site.node(host).is_serving())).await;
    }
    site.node(1).drain().await;
    assert!(site.node(1).is_ready() && !site.node(1).is_serving());
    sleep(secs(20)).await;
    assert!(site.node(2).is_serving() && site.node(3).is_serving());
}

#[tokio::test(start_paused = true)]
async fn node_does_not_serve_after_a_failed_open() {
    let mut site = Site::empty().await;
    fs::write(site.path(1), [7; 4096]).unwrap();
    site.start(1, &[1], Mode::Open).await;
    site.opened(1).await.unwrap_err();
    site.node(1).ready().await.unwrap();
    assert!(!site.node(1).is_serving());
}

#[tokio::test(start_paused = true)]
async fn voter_does_not_serve_without_a_quorum_or_its_file() {
    let mut site = Site::new().await;
    for survivor in [site.leader().await.1, site.follower().await] {
        let others = Vec::from_iter(VOTERS.into_iter().filter(|host| *host != survivor));
        site.crash(&others).await;
        within(secs(7), until("the voter is not ready", || !site.node(survivor).is_serving())).await;
        assert!(site.node(CLIENT).is_serving());
        site.start_all(&others, &VOTERS, Mode::OpenExisting).await;
        until("the voter is ready", || site.node(survivor).is_serving()).await;
    }
    site.wipe(1);
    within(secs(1), until("the voter is not ready", || !site.node(1).is_serving())).await;
    assert_eq!(roles(&site).await[0], Role::Failed);
}

#[tokio::test(start_paused = true)]
async fn listed_node_serves_before_it_is_a_voter() {
    let mut site = Site::new().await;
    site.start_all(&[4, 5], &[1, 2, 3, 4, 5], Mode::OpenExisting).await;
    sleep(secs(20)).await;
    assert!(site.node(4).is_serving() && site.node(5).is_serving());
    assert_eq!(roles(&site).await[3..], [Role::Outside; 2]);
    assert_eq!(kinds_of_faults(&site).await, [FaultKind::List]);
}

/// The copy for each new disk takes seconds.
#[tokio::test(start_paused = true)]
async fn replacing_each_machine_at_either_signal_loses_nothing() {
    for uses_readiness in [true, false] {
        let mut site = Site::new().await;
        claim_shards(&site.store(CLIENT)).await;
        save(&site.store(CLIENT), "large", 1, 1 << 20).await.unwrap();
        for host in VOTERS {
            site.set_rate(host, 300_000);
        }
        for host in VOTERS.repeat(2) {
            put(&site.store(CLIENT), "row", &host.to_string()).await;
            site.crash(&[host]).await;
            site.wipe(host);
            site.start(host, &VOTERS, Mode::OpenExisting).await;
            let signal = async {
                loop {
                    sleep(millis(1)).await;
                    let is_done = match uses_readiness {
                        true => site.node(host).is_serving(),
                        false => kinds_of_faults(&site).await.is_empty(),
                    };
                    if is_done {
                        return;
                    }
                }
            };
            within(secs(120), signal).await;
        }
        assert_eq!(get(&site.store(CLIENT), "row").await.unwrap(), "3");
    }
}

#[tokio::test(start_paused = true)]
async fn stopped_voter_is_a_fault_at_once_and_the_others_must_not_drain() {
    let mut site = Site::new().await;
    site.settle().await;
    assert_eq!(kinds_of_faults(&site).await, []);
    assert_eq!(site.overview().await.absent_beside(&name(1)), None);
    site.stop(&[3]).await;
    assert!(kinds_of_faults(&site).await.contains(&FaultKind::Voter));
    assert_eq!(site.overview().await.absent_beside(&name(1)), Some(name(3).to_string()));
    assert_eq!(site.overview().await.absent_beside(&name(3)), None);

    site.start_all(&[3], &VOTERS, Mode::OpenExisting).await;
    let _drain = tokio::spawn(site.node(2).drain().into_future());
    for pause in [millis(1), secs(20)] {
        sleep(pause).await;
        assert_eq!(site.overview().await.absent_beside(&name(1)), Some(name(2).to_string()));
        assert!(site.overview().await.keeps_quorum());
    }
    site.stop(&[3]).await;
    assert!(!site.overview().await.keeps_quorum());
    assert_eq!(roles(&site).await, [Role::Follower, Role::Missing, Role::Missing]);
    assert!(kinds_of_faults(&site).await.contains(&FaultKind::Outage));
}

#[tokio::test(start_paused = true)]
async fn only_voter_may_drain_and_five_may_lose_two() {
    let mut site = Site::empty().await;
    site.start_all(&[1], &[1], Mode::Open).await;
    assert_eq!(site.overview().await.absent_beside(&name(1)), None);

    let mut site = Site::empty().await;
    site.start_all(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5], Mode::Open).await;
    site.stop(&[5]).await;
    assert_eq!(site.overview().await.absent_beside(&name(1)), None);
    site.stop(&[4]).await;
    assert_eq!(site.overview().await.absent_beside(&name(1)), Some(format!("{}, {}", name(4), name(5))));
}

#[tokio::test(start_paused = true)]
async fn metrics_have_the_row_of_each_voter() {
    let recorder = Recorder::default();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let mut site = Site::new().await;
    claim_shards(&site.store(CLIENT)).await;
    save(&site.store(CLIENT), "large", 1, 1 << 20).await.unwrap();
    site.settle().await;
    let gauge =
        |metric: &str, host| f64::from_bits(recorder.values()[&format!("distribute_store_{metric} {}", name(host))]);
    let (_, leader) = site.leader().await;
    for (host, voter) in VOTERS.into_iter().zip(site.overview().await.voters()) {
        assert_eq!(voter.role, if host == leader { Role::Leader } else { Role::Follower });
        assert_eq!([gauge("voter", host), gauge("leader", host)], [1.0, f64::from(host == leader)]);
        assert_eq!((voter.behind, gauge("behind_entries", host)), (Some(0), 0.0));
        for (metric, size) in [("state_bytes", voter.state_size), ("log_bytes", voter.log_size)] {
            assert!((1 << 20..2 << 20).contains(&size.unwrap()), "{metric}: {size:?}");
            assert_eq!(gauge(metric, host), size.unwrap() as f64);
        }
        assert!(gauge("free_bytes", host) > 0.0);
    }

    let follower = site.follower().await;
    site.stop(&[leader]).await;
    assert_eq!([gauge("voter", leader), gauge("leader", leader)], [0.0; 2]);
    let dashboard = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/grafana.json")).unwrap();
    let shown: Vec<_> =
        dashboard.split("distribute_store_").skip(1).map(|rest| rest.split('{').next().unwrap()).collect();
    assert_eq!(shown.len(), 6);
    assert!(shown.iter().all(|metric| gauge(metric, follower) >= 0.0));
}

#[tokio::test(start_paused = true)]
async fn backup_of_a_slow_voter_has_each_confirmed_write() {
    let site = Site::new().await;
    let store = site.store(CLIENT);
    claim_shards(&store).await;
    let follower = site.follower().await;
    let (_, leader) = site.leader().await;
    let slow = Conditions::default().latency(millis(1)).bandwidth(200_000);
    site.world.network.set_conditions_between(ip(leader), ip(follower), slow);
    for key in 0..4 {
        save(&store, &key.to_string(), 1, 1 << 18).await.unwrap();
    }
    put(&store, "row", "confirmed").await;
    assert!(site.overview().await.voters()[usize::from(follower - 1)].behind > Some(0));
    let backup = download(&site, follower).await.unwrap();
    assert_eq!(value_in(&site, backup, "row").await.unwrap(), "confirmed");
    let copies = || fs::read_dir(site.file(follower, "-snapshots")).unwrap().count();
    until("the copy is deleted", || copies() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn removed_voter_and_voter_without_a_quorum_send_no_backup() {
    let mut site = Site::new().await;
    site.start_all(&[4], &[1, 2, 4], Mode::OpenExisting).await;
    for host in VOTERS {
        site.restart(host, &[1, 2, 4]).await;
    }
    site.settle().await;
    put(&site.store(1), "row", "new").await;
    assert_matches!(download(&site, 3).await, Err(StoreError::Unavailable(_)));
    assert_eq!(value_in(&site, download(&site, 4).await.unwrap(), "row").await.unwrap(), "new");
    site.crash(&[1, 2]).await;
    assert_matches!(download(&site, 4).await, Err(StoreError::Unavailable(_)));
}

#[tokio::test(start_paused = true)]
async fn abandoned_backup_delays_no_later_one() {
    let site = Site::new().await;
    claim_shards(&site.store(CLIENT)).await;
    for key in 0..24 {
        save(&site.store(CLIENT), &key.to_string(), 1, 1 << 20).await.unwrap();
    }
    for is_dropped in [true, false] {
        let mut items = site.seed.call_stream(name(1), BACKUP, ()).idle_timeout(None).await.unwrap();
        while !matches!(items.next().await.unwrap().unwrap(), BackupItem::Chunk(_)) {}
        let _unread = (!is_dropped).then_some(items);
        let limit = if is_dropped { secs(5) } else { secs(35) };
        assert!(within(limit, download(&site, 1)).await.unwrap().len() > 24 << 20);
    }
}

#[tokio::test(start_paused = true)]
async fn log_of_a_restart_names_neither_a_wait_nor_the_list() {
    let (log, _capture) = Log::capture(Level::WARN);
    let mut site = Site::new().await;
    site.stop(&[3]).await;
    site.await_stall(1, "a voter is missing").await;
    assert!(site.stalls(1).iter().all(|stall| !stall.contains("is waiting")));
    site.wipe(3);
    site.start_all(&[3], &VOTERS, Mode::OpenExisting).await;
    site.restart(2, &VOTERS).await;
    site.settle().await;
    assert!(!log.with_message("replicated store needs attention").is_empty());
    for text in ["store is waiting", "correct the list", "the voters are , "] {
        assert!(!log.text().contains(text), "{text}: {}", log.text());
    }
}

#[tokio::test(start_paused = true)]
async fn loss_of_all_states_is_not_blamed_on_the_network() {
    let mut site = Site::new().await;
    claim_shards(&site.store(CLIENT)).await;
    save(&site.store(CLIENT), "large", 1, 1 << 20).await.unwrap();
    // Each new file has joined the store, but lacks the state.
    for host in VOTERS {
        site.set_rate(host, 20_000);
    }
    for host in [site.follower().await, site.follower().await % 3 + 1, site.leader().await.1] {
        site.crash(&[host]).await;
        site.wipe(host);
        site.start(host, &VOTERS, Mode::OpenExisting).await;
        sleep(secs(3)).await;
    }
    for host in [1, 2, 3, CLIENT] {
        site.await_stall(host, "restore a backup").await;
    }
    sleep(secs(20)).await;
    for host in [1, 2, 3, CLIENT] {
        assert!(site.stalls(host).iter().all(|stall| !stall.contains("check the network")), "{:?}", site.stalls(host));
    }
    assert_eq!(kinds_of_faults(&site).await, [FaultKind::Outage]);
}

#[tokio::test(start_paused = true)]
async fn slow_change_of_the_voters_is_logged() {
    let mut site = Site::new().await;
    site.world.network.set_conditions(Conditions::default().latency(millis(120)));
    let (log, _capture) = Log::capture(Level::INFO);
    for host in VOTERS {
        site.restart(host, &[1]).await;
    }
    site.settle().await;
    let changes = log.with_message("members of the store have changed");
    assert!(changes.iter().any(|line| line.field("voters") == name(1).as_str()), "{changes:?}");
}
