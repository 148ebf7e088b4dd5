//! Entities on the voters of their store.

use distribute::Message;
use distribute_entities::{Entities, entity};
use kit::{millis, print_measurement, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::site::{Mode, Site, VOTERS};

const KEYS: u32 = 30;

#[derive(Clone, Default, Serialize, Deserialize, Message)]
#[message(tag = "test.counter")]
struct Counter(u32);

#[entity]
impl Counter {
    #[idempotent]
    fn raise_to(&mut self, value: u32) -> u32 {
        let before = self.0;
        self.0 = before.max(value);
        before
    }
}

/// Starts hosts that save their changes only when they must.
async fn start_hosts(site: &mut Site, defers: bool) {
    site.start_all(&VOTERS, &VOTERS, Mode::Open).await;
    for host in VOTERS {
        let hosting = Entities::<Counter>::new(site.node(host)).host(site.store(host));
        let hosting = hosting.balance_delay(secs(0)).max_moves(1024);
        if defers { hosting.save_every(secs(3600)).await.unwrap() } else { hosting.await.unwrap() }
    }
    sleep(secs(10)).await;
}

/// Raises each counter by one.
async fn raise_all(site: &Site, value: u32) {
    for key in 0..KEYS {
        let before = Entities::<Counter>::new(&site.seed).get(key).raise_to(value).timeout(secs(20)).await.unwrap();
        assert_eq!(before, value - 1, "key {key}");
    }
}

#[tokio::test(start_paused = true)]
async fn voters_that_stop_together_keep_the_deferred_changes() {
    let mut site = Site::empty().await;
    for value in 1..=4 {
        start_hosts(&mut site, true).await;
        raise_all(&site, value).await;
        let began = Instant::now();
        site.stop(&VOTERS).await;
        assert!(began.elapsed() < secs(3), "shutdown has taken {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn voters_that_stop_one_by_one_keep_the_deferred_changes() {
    let mut site = Site::empty().await;
    for (value, order) in (1..).zip([[1, 2, 3], [3, 2, 1], [2, 1, 3], [1, 3, 2]]) {
        start_hosts(&mut site, true).await;
        raise_all(&site, value).await;
        for host in order {
            site.stop(&[host]).await;
            sleep(secs(1)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn entities_of_a_killed_leader_continue_within_8_seconds() {
    let mut site = Site::empty().await;
    site.world.network.report_closed_ports();
    start_hosts(&mut site, false).await;
    raise_all(&site, 1).await;
    let (_, leader) = site.leader().await;
    let began = Instant::now();
    site.crash(&[leader]).await;
    sleep(millis(1500)).await;
    raise_all(&site, 2).await;
    print_measurement(format!("pause of {:?}", began.elapsed()));
    assert!(began.elapsed() <= secs(8));
}
