//! Jobs that outlast hosts, pauses of the store, and gaps in the connection of their worker.

use std::time::Duration;

use distribute_entities::store::{Fault, export, import};
use distribute_entities::{JobError, MemoryStore, Queues, queue};
use kit::{ip, millis, secs};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::runs::Runs;
use super::{DONE, Member, NUMBERS, dead_letters, drained, send_numbers, start};
use crate::cluster::Cluster;

const WORKER: u8 = 9;
const MINUTE: Duration = secs(60);

/// Hosts with equal shares, and a worker that runs 16 jobs. The seed has an idle worker, which takes each free message.
struct Farm {
    cluster: Cluster,
    hosts: Vec<Member>,
    worker: Member,
    queues: Queues,
    runs: Runs,
}

impl Farm {
    async fn start(hosts: u8, job_time: Duration) -> Self {
        Self::on(Cluster::new().await, hosts, job_time).await
    }

    async fn on(cluster: Cluster, count: u8, job_time: Duration) -> Self {
        let mut hosts = Vec::new();
        for number in 1..=count {
            hosts.push(Member::host(&cluster, number).await);
        }
        let worker = Member::start(&cluster, WORKER).await;
        let queues = Queues::new(&cluster.seed);
        let runs = Runs::default();
        runs.work(&worker.queues.consumer(NUMBERS, "a"), job_time);
        sleep(secs(5)).await;
        send_numbers(&queues, 16).await;
        runs.started(16).await;
        runs.work(&queues.consumer(NUMBERS, "a"), Duration::ZERO);
        Self { cluster, hosts, worker, queues, runs }
    }

    fn set_offline(&self, number: u8, is_offline: bool) {
        self.cluster.network.block_udp(ip(number), is_offline);
    }

    async fn starts(&self) -> usize {
        drained(&self.queues.consumer(NUMBERS, "a")).await;
        self.runs.assert_no_overlap();
        self.runs.all().len()
    }

    /// Returns the seconds until the first and the last repetition.
    async fn move_times(&self, since: Instant) -> [u64; 2] {
        self.runs.started(32).await;
        [16, 31].map(|at| (self.runs.all()[at].started - since).as_secs())
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn restarts_and_crashes_of_hosts_repeat_no_job() {
    for (hosts, crashes) in [(1, false), (1, true), (3, false), (3, true)] {
        for job_time in [millis(500), secs(4), MINUTE] {
            let mut farm = Farm::start(hosts, job_time).await;
            for number in 20..24 {
                let host = farm.hosts.remove(0);
                if crashes {
                    host.crash(&farm.cluster)
                } else {
                    host.node.shutdown().await
                }
                farm.hosts.push(Member::host(&farm.cluster, number).await);
            }
            assert_eq!(farm.starts().await, 16, "oracle: {hosts} hosts, crashes: {crashes}, jobs of {job_time:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn pause_of_the_store_repeats_no_job() {
    for (hosts, pause, job_time) in [(1, 6, 60), (3, 6, 1), (3, 6, 60), (1, 100, 10), (3, 100, 120)] {
        let farm = Farm::start(hosts, secs(job_time)).await;
        let end = Instant::now() + secs(pause);
        for host in &farm.hosts {
            host.store.set_faults(move |_| Some(Fault::Delay(end - Instant::now())));
        }
        assert_eq!(farm.starts().await, 16, "oracle: {hosts} hosts, pause of {pause} s, jobs of {job_time} s");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn host_that_fails_together_with_the_store_repeats_no_job() {
    let mut farm = Farm::start(3, secs(40)).await;
    farm.hosts.remove(0).crash(&farm.cluster);
    let end = Instant::now() + secs(30);
    for host in &farm.hosts {
        host.store.set_faults(move |_| Some(Fault::Delay(end - Instant::now())));
    }
    assert_eq!(farm.starts().await, 16);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn host_that_loses_the_network_and_keeps_the_store_repeats_no_job() {
    for hosts in [2, 3] {
        let farm = Farm::start(hosts, secs(40)).await;
        farm.runs.work(&farm.hosts[0].queues.consumer(NUMBERS, "a"), Duration::ZERO);
        farm.set_offline(1, true);
        sleep(secs(45)).await;
        farm.set_offline(1, false);
        assert_eq!(farm.starts().await, 16, "oracle: {hosts} hosts");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn lasting_cut_between_two_hosts_only_delays_the_jobs_of_a_lost_worker() {
    for reaches_one in [false, true] {
        let farm = Farm::start(2, secs(200)).await;
        farm.cluster.network.partition(&[ip(1)], &[2, WORKER].map(ip));
        farm.set_offline(WORKER, !reaches_one);
        assert!(farm.starts().await > 16);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn jobs_wait_for_the_only_host_unless_their_worker_is_cut_off() {
    for (is_offline, starts) in [(false, 16), (true, 32)] {
        let mut farm = Farm::start(1, secs(100)).await;
        farm.hosts.remove(0).node.shutdown().await;
        sleep(secs(20)).await;
        farm.set_offline(WORKER, is_offline);
        farm.hosts.push(Member::host(&farm.cluster, 1).await);
        assert_eq!(farm.starts().await, starts);
    }
}

#[tokio::test(start_paused = true)]
async fn later_run_that_a_job_asks_for_keeps_its_time_through_a_gap() {
    let (cluster, _host, queues) = start().await;
    let worker = Member::start(&cluster, WORKER).await;
    let (sender, mut starts) = mpsc::unbounded_channel();
    tokio::spawn(worker.queues.consumer(NUMBERS, "a").run(async move |_| {
        sender.send(Instant::now())?;
        Err(JobError::retry_after(MINUTE))
    }));
    send_numbers(&queues, 1).await;
    let first = starts.recv().await.unwrap();
    cluster.network.block_udp(ip(WORKER), true);
    sleep(secs(30)).await;
    cluster.network.block_udp(ip(WORKER), false);
    assert_eq!((starts.recv().await.unwrap() - first).as_secs(), 60);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn gap_within_the_grace_repeats_no_job() {
    for (age, gap, job_time) in [(0, 2, 60), (15, 15, 60), (15, 15, 20), (60, 50, 200)] {
        let farm = Farm::start(2, secs(job_time)).await;
        sleep(secs(age)).await;
        farm.set_offline(WORKER, true);
        sleep(secs(gap)).await;
        farm.set_offline(WORKER, false);
        assert_eq!(farm.starts().await, 16, "oracle: gap of {gap} s after {age} s");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn grace_ends_first_on_the_worker_and_is_logged() {
    for (age, expected) in [(0, 5..=10), (20, 24..=26), (100, 65..=66)] {
        let (log, _guard) = kit::log::Log::capture(tracing::Level::WARN);
        let farm = Farm::start(2, secs(290)).await;
        sleep(secs(age)).await;
        farm.set_offline(WORKER, true);
        let times = farm.move_times(Instant::now()).await;
        assert!(times.iter().all(|time| expected.contains(time)), "oracle: {times:?} after {age} s");
        assert_eq!(farm.starts().await, 32);
        sleep(secs(2)).await;
        for (message, cause) in [("jobs dropped", "grace"), ("jobs run again", "unresponsive")] {
            let lines = log.with_message(message);
            assert!(lines.len() <= 6 && lines.iter().all(|line| line.field("cause").contains(cause)), "{lines:?}");
            assert_eq!(lines.iter().map(|line| line.field("jobs").parse::<u64>().unwrap()).sum::<u64>(), 16);
        }
        assert_eq!(farm.queues.stats(NUMBERS).await.unwrap().consumers["a"].repeated_runs, 16);
    }
}

#[tokio::test(start_paused = true)]
async fn next_host_waits_for_the_grace() {
    for crashes in [false, true] {
        let mut farm = Farm::start(2, secs(290)).await;
        sleep(secs(30)).await;
        farm.set_offline(WORKER, true);
        let host = farm.hosts.remove(0);
        if crashes {
            host.crash(&farm.cluster)
        } else {
            host.node.shutdown().await
        }
        assert_eq!(farm.starts().await, 32);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn host_that_is_cut_off_with_the_worker_does_not_extend_the_grace() {
    for (age, keeps_store) in [(0, false), (20, false), (20, true)] {
        let farm = Farm::start(3, secs(290)).await;
        sleep(secs(age)).await;
        farm.cluster.network.partition(&[1, WORKER].map(ip), &[2, 3, crate::cluster::SEED].map(ip));
        farm.hosts[0].store.set_faults(move |_| (!keeps_store).then_some(Fault::Hang));
        assert_eq!(farm.starts().await, 32, "after {age} s");
    }
}

#[tokio::test(start_paused = true)]
async fn long_jobs_of_an_ended_process_move_at_once() {
    for restarts in [false, true] {
        let network = distribute::sim::Network::new(1);
        if !restarts {
            network.report_closed_ports();
        }
        let farm = Farm::on(Cluster::on(network, MemoryStore::new(), crate::cluster::SEED).await, 2, secs(290)).await;
        sleep(MINUTE).await;
        let killed = Instant::now();
        farm.cluster.network.kill(ip(WORKER));
        let _restarted = if restarts { Some(farm.cluster.node(WORKER).await) } else { None };
        assert!(farm.move_times(killed).await[1] < 3, "restarts: {restarts}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn worker_that_loses_one_host_finishes_its_jobs_through_another() {
    let farm = Farm::start(3, secs(100)).await;
    farm.cluster.network.partition(&[ip(WORKER)], &[ip(1)]);
    assert_eq!(farm.starts().await, 16, "oracle: the worker is healthy");
}

#[tokio::test(start_paused = true)]
async fn lost_host_pauses_the_others_shortly_and_shows_in_the_statistics() {
    let farm = Farm::start(3, Duration::ZERO).await;
    send_numbers(&farm.queues, 600).await;
    let runs = Runs::default();
    runs.work(&farm.worker.queues.consumer(NUMBERS, "b").concurrency(2), millis(100));
    runs.started(20).await;
    let unreached = async || farm.queues.stats(NUMBERS).await.unwrap().consumers["b"].sections_without_workers;
    assert_eq!(unreached().await, 0);
    farm.cluster.network.partition(&[ip(WORKER)], &[ip(1)]);
    runs.started(280).await;
    let pause = runs.all().array_windows().map(|[run, next]| next.started - run.started).max().unwrap();
    assert!(pause < millis(1500), "{pause:?}");
    assert!((1..16).contains(&unreached().await));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn shared_losses_do_not_make_a_worker_serial() {
    for (losses, crashes, limit) in [(2, false, 70), (6, false, 70), (2, true, 135)] {
        let (cluster, _host, queues) = start().await;
        send_numbers(&queues, 100).await;
        let runs = Runs::default();
        let mut worker = Member::start(&cluster, 10).await;
        runs.work(&worker.queues.consumer(NUMBERS, "a").concurrency(100), MINUTE);
        for loss in 1..=losses {
            runs.started(100 * usize::from(loss)).await;
            cluster.network.block_udp(ip(worker.number), true);
            sleep(secs(20)).await;
            if crashes {
                std::mem::replace(&mut worker, Member::start(&cluster, 10 + loss).await).crash(&cluster);
                runs.work(&worker.queues.consumer(NUMBERS, "a").concurrency(100), MINUTE);
            }
            cluster.network.block_udp(ip(worker.number), false);
        }
        let started = Instant::now();
        drained(&queues.consumer(NUMBERS, "a")).await;
        assert!(started.elapsed() < secs(limit), "{:?} after {losses} losses, crashes: {crashes}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn long_job_that_crashes_its_process_is_the_only_dead_letter() {
    let (cluster, _host, queues) = start().await;
    send_numbers(&queues, 100).await;
    let consumer = queues.consumer(NUMBERS, "a");
    for crashes in 0..=6 {
        let worker = Member::start(&cluster, 10 + crashes).await;
        let (crash, mut crashed) = mpsc::unbounded_channel();
        tokio::spawn(worker.queues.consumer(NUMBERS, "a").concurrency(100).attempts(1).run(async move |job| {
            sleep(secs(8)).await;
            if job.value == 50 {
                crash.send(()).unwrap();
            }
            sleep(secs(2)).await;
            DONE
        }));
        tokio::select! {
            _ = crashed.recv() => worker.crash(&cluster),
            () = drained(&consumer) => break,
        }
    }
    assert_eq!(Vec::from_iter(dead_letters(&consumer).await.into_iter().map(|letter| letter.value)), [Ok(50)]);
}

#[tokio::test(start_paused = true)]
async fn job_from_before_a_restore_does_not_finish_the_new_message_at_its_position() {
    let (mut cluster, host, queues) = start().await;
    queues.consumer(NUMBERS, "a").create().await.unwrap();
    host.node.shutdown().await;
    let mut backup = Vec::new();
    export(&cluster.store, queue::KIND, &mut backup, |_| {}).await.unwrap();
    let host = Member::host(&cluster, 2).await;
    let worker = Member::start(&cluster, WORKER).await;
    let runs = Runs::default();
    runs.work(&worker.queues.consumer(NUMBERS, "a"), secs(3));
    queues.send(NUMBERS, "k", &1).await.unwrap();
    runs.started(1).await;

    cluster.network.block_udp(ip(WORKER), true);
    host.node.shutdown().await;
    cluster.store = MemoryStore::new();
    import(&cluster.store, queue::KIND, &backup[..], |_| {}).await.unwrap();
    let _host = Member::host(&cluster, 3).await;
    queues.send(NUMBERS, "k", &2).await.unwrap();
    cluster.network.block_udp(ip(WORKER), false);
    drained(&queues.consumer(NUMBERS, "a")).await;
    assert_eq!(runs.values(), [1, 2], "oracle: a message is lost");
}

#[tokio::test(start_paused = true)]
async fn last_host_waits_within_its_timeout_for_a_worker_that_stops_with_it() {
    // Hosts, their timeout, the delay of the worker's shutdown, and the duration of their own, in seconds.
    for (count, limit, delay, duration) in [(1, 70, 0, 60), (2, 70, 1, 60), (1, 20, 0, 20), (1, 70, 10, 2)] {
        let (cluster, host, queues) = start().await;
        let mut hosts = vec![host];
        if count == 2 {
            hosts.push(Member::host(&cluster, 2).await);
        }
        let worker = Member::start(&cluster, 3).await;
        send_numbers(&queues, 16).await;
        let runs = Runs::default();
        runs.work(&worker.queues.consumer(NUMBERS, "a"), secs(63));
        runs.started(16).await;
        sleep(secs(3)).await;
        tokio::spawn(async move {
            sleep(secs(delay)).await;
            worker.node.shutdown().timeout(secs(70)).await;
        });
        let shutdowns = hosts.iter().map(|host| host.node.shutdown().timeout(secs(limit)).into_future());
        kit::within(secs(duration + 3), futures_util::future::join_all(shutdowns)).await;
        let _next = Member::host(&cluster, 4).await;
        let backlog = queues.consumer(NUMBERS, "a").stats().await.unwrap().unwrap().backlog;
        assert_eq!(backlog, if duration == 60 { 0 } else { 16 }, "{count} hosts with {limit} s");
    }
}

#[tokio::test(start_paused = true)]
async fn host_waits_for_a_stopping_worker_although_its_successor_has_stopped_first() {
    let (cluster, host, queues) = start().await;
    let worker = Member::start(&cluster, 3).await;
    send_numbers(&queues, 16).await;
    let runs = Runs::default();
    runs.work(&worker.queues.consumer(NUMBERS, "a"), secs(10));
    runs.started(16).await;
    let successor = Member::host(&cluster, 2).await;
    let stop = async |member: Member, delay| {
        sleep(millis(delay)).await;
        member.node.shutdown().timeout(secs(70)).await;
    };
    tokio::join!(biased; stop(host, 0), stop(successor, 1), stop(worker, 0));
    let _next = Member::host(&cluster, 4).await;
    assert_eq!(queues.consumer(NUMBERS, "a").stats().await.unwrap().unwrap().backlog, 0);
}
