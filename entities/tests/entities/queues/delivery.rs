//! Workers, their failures, and dead letters.

use std::future::pending;

use distribute::Message;
use distribute::trace::TraceId;
use distribute_entities::queue::Cause;
use distribute_entities::store::{Fault, StoreOperation};
use distribute_entities::{Job, JobError, Queue, QueueError, Queues};
use kit::{ip, millis, secs, until, within};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::{DONE, Events, Inbox, Member, NUMBERS, dead_letters, drained, fail_saves, send_numbers, start};
use crate::cluster::{Cluster, RECOVERY};

#[tokio::test(start_paused = true)]
async fn idle_queue_does_not_poll_and_delivers_after_one_save() {
    let (_cluster, host, queues) = start().await;
    let mut inbox = Inbox::of(&queues.consumer(NUMBERS, "a"));
    sleep(secs(5)).await;
    let calls = || host.node.stats().calls.handled;
    let before = calls();
    let operations = Events::new();
    let observed = operations.clone();
    host.store.set_faults(move |operation| {
        let is_for_lease = matches!(operation, StoreOperation::Rows(_) | StoreOperation::Swap(_));
        (!is_for_lease).then(|| observed.add(format!("{operation:?}"))).map(|()| Fault::Delay(millis(100)))
    });
    sleep(secs(40)).await;
    assert_eq!((operations.all(), calls()), (vec![], before));

    let started = Instant::now();
    queues.send(NUMBERS, "k", &1).await.unwrap();
    inbox.next().await;
    assert!((millis(100)..millis(120)).contains(&started.elapsed()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn workers_share_slow_jobs_within_their_concurrency() {
    let (_cluster, host, queues) = start().await;
    send_numbers(&queues, 40).await;
    let starts = Events::new();
    let started = Instant::now();
    for (queues, concurrency) in [(&queues, 3), (&host.queues, 1)] {
        let starts = starts.clone();
        tokio::spawn(queues.consumer(NUMBERS, "a").concurrency(concurrency).run(async move |_| {
            starts.add(started.elapsed().as_secs() / 3);
            sleep(secs(3)).await;
            DONE
        }));
    }
    drained(&queues.consumer(NUMBERS, "a")).await;
    assert_eq!(starts.all(), Vec::from_iter((0..40).map(|job| job / 4)));
}

#[tokio::test(start_paused = true)]
async fn failing_message_blocks_only_its_key_and_becomes_a_dead_letter() {
    strict_tokio::expect_panics("planned");
    let (_cluster, _host, queues) = start().await;
    let mut other = Inbox::of(&queues.consumer(NUMBERS, "other"));
    for (key, number) in [("error", 0), ("panic", 1), ("hang", 2), ("error", 3), ("good", 4)] {
        queues.send(NUMBERS, key, &number).await.unwrap();
    }
    let consumer = queues.consumer(NUMBERS, "a").attempts(3).timeout(secs(2));
    let runs = Events::new();
    let observed = runs.clone();
    let started = Instant::now();
    let worker = tokio::spawn(consumer.run(async move |job| {
        observed.add((job.value, job.attempt, started.elapsed().as_secs()));
        match job.value {
            0 => Err("€".repeat(1000)),
            1 => panic!("planned"),
            2 => pending().await,
            _ => Ok(()),
        }
    }));
    drained(&consumer).await;
    let mut runs = runs.all();
    runs.sort();
    let expected = [(0, 1, 0), (0, 2, 1), (0, 3, 3), (1, 1, 0), (1, 2, 1), (1, 3, 3), (2, 1, 0), (2, 2, 3), (2, 3, 7)];
    assert_eq!(runs, [&expected[..], &[(3, 1, 3), (4, 1, 0)]].concat());

    let mut dead = dead_letters(&consumer).await;
    dead.sort_by_key(|letter| letter.value.clone().unwrap());
    assert_eq!((dead.len(), dead[0].attempts, &dead[0].error), (3, 3, &"€".repeat(341)));
    assert!(dead[1].error.contains("planned") && dead[2].error.contains("within 2s"), "{dead:?}");
    assert_eq!(Vec::from_iter(dead.iter().map(|letter| letter.cause)), [Cause::Error, Cause::Panic, Cause::Timeout]);

    worker.abort();
    let mut inbox = Inbox::of(&consumer);
    for _ in 0..2 {
        tokio::try_join!(consumer.retry(&dead[0]), consumer.retry(&dead[0]), consumer.delete(&dead[1])).unwrap();
    }
    let retried = inbox.next().await;
    assert!((retried.id, retried.attempt) == (dead[0].id, 1) && retried.position > dead[0].position + 1);
    assert_eq!((inbox.rest().await.len(), other.rest().await.len(), dead_letters(&consumer).await.len()), (0, 5, 1));
}

#[tokio::test(start_paused = true)]
async fn broken_worker_does_not_use_up_the_attempts() {
    let (_cluster, host, queues) = start().await;
    let mut distant = Inbox::of(&queues.consumer(NUMBERS, "a").attempts(2));
    tokio::spawn(host.queues.consumer(NUMBERS, "a").attempts(2).run(async |_| Err("broken")));
    sleep(secs(1)).await;
    send_numbers(&queues, 20).await;
    assert_eq!(distant.rest().await.len(), 20);
}

/// Replaces each worker that message 0 crashes. Returns the number of crashes.
async fn crash_until_drained(cluster: &Cluster, is_host: bool) -> u8 {
    let consumer = Queues::new(&cluster.seed).consumer(NUMBERS, "a");
    for crashes in 0..10 {
        let number = 10 + crashes;
        let member = if is_host { Member::host(cluster, number).await } else { Member::start(cluster, number).await };
        let (crash, mut crashed) = mpsc::unbounded_channel();
        tokio::spawn(member.queues.consumer(NUMBERS, "a").attempts(2).run(async move |job| {
            sleep(millis(100)).await;
            if job.value == 0 {
                crash.send(()).unwrap();
            }
            sleep(millis(100)).await;
            DONE
        }));
        tokio::select! {
            _ = crashed.recv() => member.crash(cluster),
            () = drained(&consumer) => {
                let dead = dead_letters(&consumer).await;
                assert!(dead.len() == 1 && dead[0].value == Ok(0) && dead[0].error.contains("lost"), "{dead:?}");
                assert_eq!(dead[0].cause, Cause::Crash);
                return crashes;
            }
        }
    }
    panic!("the message never dies")
}

#[tokio::test(start_paused = true)]
async fn message_that_crashes_its_worker_dies_alone() {
    let (cluster, _host, queues) = start().await;
    send_numbers(&queues, 12).await;
    assert_eq!(crash_until_drained(&cluster, false).await, 4);
}

#[tokio::test(start_paused = true)]
async fn message_that_crashes_worker_and_host_dies_alone() {
    let (cluster, host, queues) = start().await;
    send_numbers(&queues, 12).await;
    host.node.shutdown().await;
    assert_eq!(
        crash_until_drained(&cluster, true).await,
        5,
        "only inherited messages are marked, so the first crash does not count"
    );
}

#[tokio::test(start_paused = true)]
async fn deployments_are_no_attempts() {
    let (cluster, mut host, queues) = start().await;
    queues.send(NUMBERS, "k", &1).await.unwrap();
    let (started, mut starts) = mpsc::unbounded_channel();
    let handler = async move |job: Job<u64>| {
        started.send(job.attempt).unwrap();
        pending::<Result<(), String>>().await
    };
    for round in 0..4 {
        let member = Member::start(&cluster, 10 + round).await;
        let consumer = member.queues.consumer(NUMBERS, "a").attempts(1);
        let dropped = tokio::spawn(consumer.run(handler.clone()));
        assert_eq!(within(secs(1), starts.recv()).await, Some(1));
        dropped.abort();
        let drained = tokio::spawn(consumer.run(handler.clone()));
        assert_eq!(within(secs(1), starts.recv()).await, Some(1));
        host.node.shutdown().await;
        host = Member::host(&cluster, 20 + round).await;
        assert!(timeout(secs(2), starts.recv()).await.is_err());
        member.node.shutdown().await;
        assert_eq!(within(secs(1), drained).await.unwrap(), Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn queue_continues_within_eight_seconds_after_its_host_has_failed() {
    for is_frozen in [false, true] {
        let (cluster, first, queues) = start().await;
        let _others = [Member::host(&cluster, 2).await, Member::host(&cluster, 3).await];
        let mut inbox = Inbox::of(&queues.consumer(NUMBERS, "a"));
        sleep(secs(10)).await;
        first.store.set_faults(|_| Some(Fault::Hang));
        if is_frozen {
            cluster.network.freeze(ip(1))
        } else {
            cluster.network.kill(ip(1))
        }
        let started = Instant::now();
        send_numbers(&queues, 100).await;
        for _ in 0..100 {
            inbox.next().await;
        }
        assert!((secs(4)..RECOVERY).contains(&started.elapsed()), "{:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_id_is_stored_once_also_after_a_crash() {
    let (cluster, host, queues) = start().await;
    let send = |key, number| queues.send(NUMBERS, key, &number).id("order 7").into_future();
    fail_saves(&host.store, [Some(Fault::DelayResponse(secs(60)))]);
    let crash = async {
        sleep(secs(1)).await;
        host.crash(&cluster);
        Member::host(&cluster, 2).await
    };
    let (first, concurrent, _host) = tokio::join!(send("k", 1), send("k", 1), crash);
    assert_eq!([first, concurrent, send("other", 3).await], [const { Ok(()) }; 3]);
    assert_eq!(send("k", 2).await, Err(QueueError::IdTaken));
    let mut values = Inbox::of(&queues.consumer(NUMBERS, "a")).rest().await;
    values.sort();
    assert_eq!(values, [1, 3]);
}

#[tokio::test(start_paused = true)]
async fn newer_message_waits_for_a_newer_worker() {
    #[derive(Debug, PartialEq, Serialize, Deserialize, Message)]
    #[message(tag = "test.order")]
    enum Old {
        Tea { cups: u8 },
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize, Message)]
    #[message(tag = "test.order")]
    enum New {
        Cake,
        Tea { milk: Option<bool>, cups: u32 },
    }
    let (_cluster, host, queues) = start().await;
    queues.send(Queue::new("orders"), "a", &New::Cake).await.unwrap();
    for (key, cups) in [("a", 1), ("b", 2)] {
        queues.send(Queue::new("orders"), key, &Old::Tea { cups }).await.unwrap();
    }
    let consumer = host.queues.consumer(Queue::<Old>::new("orders"), "a").attempts(1);
    let mut old = Inbox::of(&consumer);
    assert_eq!(old.rest().await, [Old::Tea { cups: 2 }]);
    assert!(consumer.stats().await.unwrap().unwrap().error.unwrap().contains("Cake"));
    let mut new = Inbox::of(&queues.consumer(Queue::<New>::new("orders"), "a"));
    assert_eq!(new.next().await.value, New::Cake);
    let all = Inbox::of(&queues.consumer(Queue::<New>::new("orders"), "later")).rest().await;
    assert!(all.len() == 3 && all.contains(&New::Tea { milk: None, cups: 2 }), "{all:?}");
}

#[tokio::test(start_paused = true)]
async fn handler_runs_in_the_trace_of_its_sender() {
    let (_cluster, _host, queues) = start().await;
    let trace = TraceId::generate();
    trace.scope(async { queues.send(NUMBERS, "k", &1).await }).await.unwrap();
    trace.scope(queues.send(NUMBERS, "k", &2).into_future()).await.unwrap();
    queues.send(NUMBERS, "k", &3).await.unwrap();
    let traces = Events::new();
    let observed = traces.clone();
    tokio::spawn(queues.consumer(NUMBERS, "a").run(async move |_| {
        observed.add(TraceId::current());
        DONE
    }));
    until("all have run", || traces.all().len() == 3).await;
    assert_eq!(traces.all(), [Some(trace), Some(trace), None]);
}

#[tokio::test(start_paused = true)]
async fn metrics_show_the_backlog_until_the_host_stops() {
    let recorder = kit::recorder::Recorder::default();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let (_cluster, host, queues) = start().await;
    send_numbers(&queues, 20).await;
    tokio::spawn(queues.consumer(NUMBERS, "a").concurrency(3).run(|_| pending::<Result<(), String>>()));
    sleep(secs(6)).await;
    let value =
        |name| f64::from_bits(recorder.values()[&format!("distribute_queues_{name} n1@10.0.0.1:4370 numbers a")]);
    let names = ["backlog", "running", "workers", "dead_letters", "oldest_age_seconds"];
    assert_eq!(names.map(value).map(f64::round), [20.0, 3.0, 1.0, 0.0, 5.0]);
    let documentation = include_str!("../../../src/queue/stats.rs");
    for name in recorder.values().keys().filter_map(|key| key.strip_prefix("distribute_queues_")?.split(' ').next()) {
        assert!(documentation.contains(&format!("`{name}`")), "`QueueStats` does not list the metric {name}");
    }
    host.node.shutdown().await;
    until("the gauges are reset", || names.map(value) == [0.0; 5]).await;
}

#[tokio::test(start_paused = true)]
async fn handler_fails_for_good_or_asks_for_a_later_run() {
    let (_cluster, _host, queues) = start().await;
    for number in 0..4 {
        queues.send(NUMBERS, "k", &number).await.unwrap();
    }
    let consumer = queues.consumer(NUMBERS, "a").attempts(2);
    let runs = Events::new();
    let observed = runs.clone();
    let started = Instant::now();
    tokio::spawn(consumer.run(async move |job| {
        observed.add((job.value, job.attempt, started.elapsed().as_secs()));
        match job.value {
            0 => Err(JobError::permanent("no such file")),
            1 if started.elapsed() < secs(90) => Err(JobError::retry_after(secs(30))),
            2 => Err(JobError::new("the handler has not ended within another program")),
            _ => Ok(()),
        }
    }));
    drained(&consumer).await;
    assert_eq!(
        runs.all(),
        [(0, 1, 0), (1, 1, 0), (1, 1, 30), (1, 1, 60), (1, 1, 90), (2, 1, 90), (2, 2, 91), (3, 1, 91)]
    );
    let dead = dead_letters(&consumer).await;
    assert_eq!(
        Vec::from_iter(dead.iter().map(|it| (it.cause, it.attempts))),
        [(Cause::Permanent, 1), (Cause::Error, 2)]
    );
}

#[tokio::test(start_paused = true)]
async fn only_one_sender_of_an_id_is_new_even_if_its_request_is_repeated() {
    let (cluster, host, queues) = start().await;
    let send = || queues.send(NUMBERS, "k", &1).id("order 7").if_new();
    fail_saves(&host.store, [Some(Fault::DelayResponse(secs(60)))]);
    let crash = async {
        sleep(secs(1)).await;
        host.crash(&cluster);
        Member::host(&cluster, 2).await
    };
    let (first, concurrent, _host) = tokio::join!(send(), send(), crash);
    assert_ne!(first.unwrap(), concurrent.unwrap());
    assert_eq!(send().await, Ok(false));
    assert_eq!(Inbox::of(&queues.consumer(NUMBERS, "a")).rest().await, [1]);
}
