//! One key, one failing service or many queues, beside other work.

use std::sync::{Arc, Mutex};

use distribute::Bytes;
use distribute_entities::{LocalOutbox, MemoryStore, Queue, QueueError};
use kit::{millis, secs, within};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::runs::Runs;
use super::{DONE, FILES, Inbox, Member, NUMBERS, dead_letters, drained, neighbours, send_all, send_numbers, start};

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retries_go_behind_a_message_that_was_ready_before() {
    let (_cluster, _host, queues) = start().await;
    send_numbers(&queues, 1000).await;
    queues.send(NUMBERS, "healthy", &1000).await.unwrap();
    let (sender, mut healthy) = mpsc::unbounded_channel();
    tokio::spawn(queues.consumer(NUMBERS, "a").run(async move |job| {
        if job.value == 1000 {
            return sender.send(()).map_err(|_| "the test has ended");
        }
        sleep(secs(10)).await;
        Err("planned")
    }));
    // The first attempts take 625 s. The sections differ in their lengths, and each gives one job per round trip.
    within(secs(700), healthy.recv()).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn jobs_for_a_service_with_a_rate_limit_do_not_die() {
    for (jobs, rate) in [(1000, 10), (100, 1)] {
        let (_cluster, _host, queues) = start().await;
        send_numbers(&queues, jobs).await;
        let consumer = queues.consumer(NUMBERS, "a");
        let successes = Arc::new(Mutex::new(Vec::<Instant>::new()));
        tokio::spawn(consumer.run(async move |_| {
            let mut successes = successes.lock().unwrap();
            successes.retain(|time| time.elapsed() < secs(1));
            (successes.len() < rate).then(|| successes.push(Instant::now())).ok_or("too many requests")
        }));
        while consumer.stats().await.unwrap().is_none_or(|stats| stats.backlog > 0) {
            sleep(secs(30)).await;
        }
        assert_eq!(dead_letters(&consumer).await.len(), 0);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn backlog_of_a_few_keys_delays_no_other_key() {
    for keys in [1, 50] {
        let (cluster, host, queues) = start().await;
        let busy = Vec::from_iter(neighbours("k").skip(100).take(keys));
        send_all(busy.iter().cycle().take(15_000).map(|key| queues.send(NUMBERS, key, &u64::MAX))).await;
        let runs = Runs::default();
        runs.work(&queues.consumer(NUMBERS, "a").concurrency(400), secs(5));
        let others = || runs.values().into_iter().filter(|value| *value < 320).count();
        send_numbers(&queues, 320).await;
        within(secs(1), kit::until("the others start", || others() == 320)).await;
        host.node.shutdown().await;
        let _host = Member::host(&cluster, 2).await;
        send_numbers(&queues, 320).await;
        within(secs(5), kit::until("the others start again", || others() == 640)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn keys_with_a_backlog_take_turns_with_a_new_key_on_a_busy_worker() {
    let (_cluster, _host, queues) = start().await;
    let busy = Vec::from_iter(neighbours("k").take(8));
    send_all(busy.iter().cycle().take(800).map(|key| queues.send(NUMBERS, key, &0))).await;
    queues.send(NUMBERS, "k", &1).await.unwrap();
    let runs = Runs::default();
    runs.work(&queues.consumer(NUMBERS, "a").concurrency(2), secs(1));
    runs.started(9).await;
    assert_eq!(runs.values()[8], 1);
}

#[tokio::test(start_paused = true)]
async fn other_keys_get_space_beyond_a_key_that_has_filled_its_section() {
    let file = Bytes::from(vec![0; 10_000]);
    for (heavy_keys, expected) in [(1, [50, 50]), (2, [50, 50]), (25, [50, 0])] {
        let (_cluster, _host, queues) = start().await;
        queues.set_max_size(FILES, 16 * 500_000).await.unwrap();
        let fill = async |keys: &mut dyn Iterator<Item = String>| {
            let mut accepted = 0;
            loop {
                match queues.send(FILES, keys.next().unwrap(), &file).await {
                    Err(QueueError::Full { .. }) => return accepted,
                    sent => sent.unwrap(),
                }
                accepted += 1usize;
            }
        };
        let heavy = Vec::from_iter(neighbours("k").take(heavy_keys));
        assert_eq!(fill(&mut heavy.into_iter().cycle()).await, expected[0]);
        let others = fill(&mut neighbours("k").skip(100)).await;
        assert!((expected[1] * 9 / 10..=expected[1]).contains(&others), "{others} beside {heavy_keys} keys");
    }
}

#[tokio::test(start_paused = true)]
async fn heavy_key_is_found_however_it_has_filled_its_section() {
    for way in ["among small messages", "from a handler", "with dead letters", "with delays"] {
        let (cluster, host, queues) = start().await;
        queues.set_max_size(FILES, 16 * 500_000).await.unwrap();
        let delay = secs(if way == "with delays" { 3600 } else { 0 });
        let sender = queues.clone();
        let fill = async move || {
            while sender.send(FILES, "k", &vec![0; 30_000].into()).delay(delay).await.is_ok() {}
            DONE
        };
        match way {
            "among small messages" => {
                send_all(neighbours("k").take(1000).map(|key| queues.send(FILES, key, &Bytes::new()))).await
            }
            "with dead letters" => {
                _ = tokio::spawn(queues.consumer(FILES, "a").attempts(1).run(async |_| Err("planned")))
            }
            "from a handler" => {
                let fill = fill.clone();
                send_numbers(&queues, 1).await;
                tokio::spawn(queues.consumer(NUMBERS, "a").run(async move |_| fill().await));
                drained(&queues.consumer(NUMBERS, "a")).await;
            }
            _ => {}
        }
        fill().await.unwrap();
        host.node.shutdown().await;
        let _host = Member::host(&cluster, 2).await;
        for key in neighbours("k").take(10) {
            assert_eq!(queues.send(FILES, key, &vec![0; 30_000].into()).delay(delay).await, Ok(()), "{way}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn outbox_passes_a_key_that_has_filled_its_section() {
    let (cluster, _host, queues) = start().await;
    queues.set_max_size(NUMBERS, 16 * 5000).await.unwrap();
    let outbox = LocalOutbox::open(&cluster.seed, MemoryStore::new()).await.unwrap();
    for number in 0..300 {
        outbox.send(NUMBERS, "k", &number).await.unwrap();
        sleep(millis(2)).await;
    }
    outbox.send(NUMBERS, neighbours("k").next().unwrap(), &1000).await.unwrap();
    let runs = Runs::default();
    runs.work(&queues.consumer(NUMBERS, "a"), millis(200));
    assert_eq!(outbox.refused(), []);
    outbox.flush().await.unwrap();
    drained(&queues.consumer(NUMBERS, "a")).await;
    assert_eq!(runs.values(), Vec::from_iter([0, 1000].into_iter().chain(1..300)));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn emptied_queues_make_room_for_new_ones() {
    let (_cluster, host, _) = start().await;
    let queue = |number| Queue::<u64>::parse(format!("q{number}")).unwrap();
    host.queues.send(NUMBERS, "k", &7).await.unwrap();
    for number in 0..4200 {
        host.queues.consumer(queue(number), "a").create().await.unwrap();
    }
    for number in [0, 4199] {
        host.queues.send(queue(number), "k", &1).await.unwrap();
        let consumer = host.queues.consumer(queue(number), "a");
        assert_eq!(consumer.stats().await.unwrap().unwrap().backlog, 1);
        tokio::spawn(consumer.run(async |_| DONE));
        drained(&consumer).await;
    }
    assert_eq!(Inbox::of(&host.queues.consumer(NUMBERS, "a")).next().await.value, 7);
}
