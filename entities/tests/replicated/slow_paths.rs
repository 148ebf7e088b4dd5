//! Entries and snapshots that take long to reach a member.

use distribute::sim::Conditions;
use kit::log::Log;
use kit::{ip, millis, print_measurement, secs, until, within};
use tokio::time::{Instant, sleep};

use crate::load::Load;
use crate::site::{CLIENT, Mode, Site, VOTERS, claim_shards, put, save};
use crate::snapshots::{has_snapshot_file, log, site_with_slow_path, write_mib};

const MIB: usize = 1 << 20;

/// 2 Mbit/s, in bytes per second.
const RATE: u64 = 250_000;

/// The voters after 4 has replaced 3.
const NEW: [u8; 3] = [1, 2, 4];

/// Returns a store whose new voter has begun to receive a slow snapshot.
async fn site_with_slow_replacement() -> Site {
    let mut site = site_with_slow_path(4).await;
    site.start(4, &NEW, Mode::OpenExisting).await;
    for host in VOTERS {
        site.restart(host, &NEW).await;
    }
    site
}

/// Returns a store whose voter 3 lacks one entry, and has a slow path.
async fn site_with_large_entry(size: usize, rate: u64) -> Site {
    let mut site = Site::new().await;
    claim_shards(&site.store(CLIENT)).await;
    site.stop(&[3]).await;
    save(&site.store(CLIENT), "a", 1, size).await.unwrap();
    site.set_rate(3, rate);
    site.start(3, &VOTERS, Mode::OpenExisting).await;
    site
}

fn has_entry_of(site: &Site, host: u8, size: usize) -> bool {
    log(site, host).1 as usize >= size / MIB
}

/// Makes the other voters elect a new leader.
async fn pause_leader(site: &Site) {
    let (_, leader) = site.leader().await;
    site.world.network.freeze(ip(leader));
    sleep(secs(2)).await;
    site.world.network.thaw(ip(leader));
}

/// Cuts off voter 3 for `outage` seconds after every 20 s, until its transfer of about 30 s is done. Returns how often.
async fn interrupt_until(site: &Site, outage: u64, is_done: impl Fn() -> bool) -> usize {
    for outages in 0..5 {
        sleep(secs(20)).await;
        if is_done() {
            return outages;
        }
        site.world.network.partition(&[ip(3)], &[ip(1), ip(2), ip(CLIENT)]);
        sleep(secs(outage)).await;
        site.world.network.heal_all();
    }
    panic!("outages of {outage} s: {:?}", site.stalls(1));
}

#[tokio::test(start_paused = true)]
async fn backlog_passes_a_slow_path_once() {
    for (count, size, rate) in [(6, MIB, RATE), (1, 6 * MIB, RATE), (40, 50_000, RATE / 8)] {
        let mut site = Site::new().await;
        claim_shards(&site.store(CLIENT)).await;
        site.stop(&[3]).await;
        for sequence in 1..=count {
            save(&site.store(CLIENT), "a", sequence, size).await.unwrap();
        }
        site.set_rate(3, rate);
        let began = Instant::now();
        site.start_all(&[3], &VOTERS, Mode::OpenExisting).await;
        let least = secs(count * size as u64 / rate);
        assert!(began.elapsed() < least.mul_f64(1.3) + secs(5), "{:?} instead of {least:?}", began.elapsed());
        site.assert_equal_states(&VOTERS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn large_write_to_two_slow_followers_is_reported_and_ends() {
    let site = Site::new().await;
    claim_shards(&site.store(CLIENT)).await;
    let (_, leader) = site.leader().await;
    VOTERS.into_iter().for_each(|host| site.set_rate(host, RATE));
    let load = Load::start(site.store(CLIENT));
    let store = site.store(CLIENT);
    let saving = tokio::spawn(async move { save(&store, "a", 1, 6 * MIB).await });
    site.await_stall(leader, "is behind").await;
    assert!(saving.await.unwrap().is_err(), "the write takes longer than its caller waits");
    let service = load.finish().await;
    assert!(service.pause < secs(40), "{service:?}");
    site.settle().await;
    site.assert_equal_states(&VOTERS).await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_ends_although_another_voter_keeps_pausing() {
    for (pause, interval, is_leader) in [(700, 20, false), (700, 5, false), (2000, 10, false), (2000, 10, true)] {
        let mut site = site_with_slow_path(3).await;
        site.stop(&[3]).await;
        site.wipe(3);
        put(&site.store(CLIENT), "a", "first").await;
        let (log, _capture) = Log::capture(tracing::Level::INFO);
        let began = Instant::now();
        site.start(3, &VOTERS, Mode::OpenExisting).await;
        let mut sequence = 0;
        while site.is_waiting(3) {
            sleep(secs(interval)).await;
            // These entries follow the snapshot, and take half of the path.
            sequence += 1;
            let _ = save(&site.store(CLIENT), "later", sequence, 100_000 * interval as usize).await;
            let (_, leader) = site.leader().await;
            let host = if is_leader { leader } else { 3 - leader.min(2) };
            site.world.network.freeze(ip(host));
            sleep(millis(pause)).await;
            site.world.network.thaw(ip(host));
            // The snapshot and the entries need up to 77 s on this path.
            assert!(began.elapsed() < secs(100), "{:?}", site.stalls(3));
        }
        let transfers = log.with_message("sending a snapshot").len();
        print_measurement(format!("{pause} ms every {interval} s: {:?}, {transfers} transfers", began.elapsed()));
        assert!(transfers <= 2, "each voter sends at most one");
        site.assert_equal_states(&VOTERS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_ends_although_the_leader_keeps_changing() {
    let site = site_with_slow_replacement().await;
    let (log, _capture) = Log::capture(tracing::Level::INFO);
    let (first_term, _) = site.leader().await;
    let began = Instant::now();
    while log.with_message("installing a snapshot").is_empty() {
        sleep(secs(6)).await;
        pause_leader(&site).await;
        assert!(began.elapsed() < secs(60), "{:?}", site.stalls(4));
    }
    assert!(site.leader().await.0 >= first_term + 3);
    within(secs(20), site.settle()).await;
    assert_eq!(log.with_message("installing a snapshot").len(), 1);
    site.assert_equal_states(&NEW).await;
}

#[tokio::test(start_paused = true)]
async fn slow_snapshot_of_a_former_leader_delays_no_other() {
    let site = site_with_slow_replacement().await;
    sleep(secs(2)).await;
    let (_, leader) = site.leader().await;
    for host in VOTERS.into_iter().filter(|host| *host != leader) {
        site.world.network.set_conditions_between(ip(host), ip(4), Conditions::default().latency(millis(1)));
    }
    pause_leader(&site).await;
    within(secs(10), site.settle()).await;
    assert!(![1, 2, 3, 4].into_iter().any(|host| has_snapshot_file(&site, host)));
}

#[tokio::test(start_paused = true)]
async fn large_entry_arrives_although_the_leader_keeps_changing() {
    for (size, rate, interval) in [(6 * MIB, RATE, 18), (MIB, RATE / 4, 8), (15 * MIB, RATE, 8)] {
        let site = site_with_large_entry(size, rate).await;
        let began = Instant::now();
        while !has_entry_of(&site, 3, size) {
            assert!(began.elapsed() < 3 * secs(size as u64 / rate), "{size} bytes: {:?}", site.stalls(1));
            sleep(secs(interval)).await;
            pause_leader(&site).await;
        }
        site.assert_equal_states(&VOTERS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn large_entry_arrives_although_the_link_keeps_failing() {
    for outage in [3, 8, 40] {
        let site = site_with_large_entry(6 * MIB, RATE).await;
        let outages = interrupt_until(&site, outage, || has_entry_of(&site, 3, 6 * MIB)).await;
        assert!(outages >= 1);
        site.assert_equal_states(&VOTERS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_continues_after_each_outage_of_the_link() {
    for outage in [3, 8, 40] {
        let mut site = site_with_slow_path(3).await;
        site.stop(&[3]).await;
        site.wipe(3);
        let (log, _capture) = Log::capture(tracing::Level::INFO);
        site.start(3, &VOTERS, Mode::OpenExisting).await;
        let outages = interrupt_until(&site, outage, || !site.is_waiting(3)).await;
        assert!(outages >= 1);
        assert_eq!(log.with_message("sending a snapshot").len(), 1);
        site.assert_equal_states(&VOTERS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn both_sides_delete_an_interrupted_snapshot_after_a_long_outage() {
    let mut site = site_with_slow_path(3).await;
    site.stop(&[3]).await;
    site.wipe(3);
    site.start(3, &VOTERS, Mode::OpenExisting).await;
    until("the transfer starts", || has_snapshot_file(&site, 3)).await;
    let copies = || VOTERS.into_iter().filter(|host| has_snapshot_file(&site, *host)).count();
    site.world.network.partition(&[ip(3)], &[ip(1), ip(2), ip(CLIENT)]);
    sleep(secs(110)).await;
    assert_eq!(copies(), 2);
    sleep(secs(30)).await;
    assert_eq!(copies(), 0);
    site.world.network.heal_all();
    site.opened(3).await.unwrap();
    site.assert_equal_states(&VOTERS).await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_begins_again_at_once_for_a_restarted_recipient() {
    let mut site = site_with_slow_path(3).await;
    site.stop(&[3]).await;
    site.wipe(3);
    site.start(3, &VOTERS, Mode::OpenExisting).await;
    sleep(secs(15)).await;
    site.crash(&[3]).await;
    within(secs(50), site.start_all(&[3], &VOTERS, Mode::OpenExisting)).await;
    site.assert_equal_states(&VOTERS).await;
}

#[tokio::test(start_paused = true)]
async fn backlog_passes_a_long_path_in_few_requests() {
    let mut site = Site::new().await;
    claim_shards(&site.store(CLIENT)).await;
    site.stop(&[3]).await;
    for sequence in 1..=120 {
        save(&site.store(CLIENT), "a", sequence, 50_000).await.unwrap();
    }
    for host in [1, 2] {
        site.world.network.set_conditions_between(ip(host), ip(3), Conditions::default().latency(millis(550)));
    }
    site.start(3, &VOTERS, Mode::OpenExisting).await;
    within(secs(45), site.assert_equal_states(&VOTERS)).await;
}

#[tokio::test(start_paused = true)]
async fn log_is_kept_for_a_slow_member_only_while_it_makes_progress() {
    let site = Site::new().await;
    claim_shards(&site.store(CLIENT)).await;
    let (_, leader) = site.leader().await;
    let follower = site.follower().await;
    let conditions = Conditions::default().latency(millis(1)).bandwidth(RATE);
    site.world.network.set_conditions_between(ip(leader), ip(follower), conditions);
    write_mib(&site, "a", 48).await;
    sleep(secs(20)).await;
    assert!(log(&site, leader).1 >= 40);
    site.world.network.freeze(ip(follower));
    let began = Instant::now();
    until("the log is purged", || log(&site, leader).1 <= 33).await;
    assert!(began.elapsed() < secs(25));
}
