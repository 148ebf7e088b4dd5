//! The causes of failed jobs, and workers that fail.

use std::error::Error;
use std::sync::Arc;

use distribute_entities::JobError;
use distribute_entities::queue::Cause;
use kit::{millis, secs, within};
use tokio::time::{Instant, sleep, sleep_until};

use super::runs::Runs;
use super::{DONE, Events, Member, NUMBERS, dead_letters, drained, neighbours, send_all, send_numbers, start};

type Boxed = Box<dyn Error + Send + Sync>;

#[derive(Debug, thiserror::Error)]
enum Wrapper {
    #[error(transparent)]
    Transparent(Boxed),
    #[error("cannot bill")]
    Context(#[source] Boxed),
}

#[tokio::test(start_paused = true)]
async fn decision_survives_the_wrapping_of_its_error() {
    let wrappers: [fn(Boxed) -> Boxed; 6] = [
        |error| JobError::new(error).into(),
        |error| std::io::Error::other(error).into(),
        |error| Arc::<dyn Error + Send + Sync>::from(error).into(),
        |error| Wrapper::Transparent(error).into(),
        |error| Wrapper::Context(error).into(),
        |error| JobError::from(Wrapper::Context(error)).into(),
    ];
    let (_cluster, _host, queues) = start().await;
    send_numbers(&queues, wrappers.len() as u64).await;
    let consumer = queues.consumer(NUMBERS, "a");
    tokio::spawn(
        consumer.run(async move |job| Err(wrappers[job.value as usize](JobError::permanent("no card").into()))),
    );
    drained(&consumer).await;
    let letters = dead_letters(&consumer).await;
    assert_eq!(letters.len(), wrappers.len());
    for letter in letters {
        assert_eq!((letter.cause, letter.attempts), (Cause::Permanent, 1), "{letter:?}");
        assert!(letter.error.ends_with(": no card"), "{letter:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn broken_worker_gets_few_jobs_until_it_works_again() {
    let (cluster, host, queues) = start().await;
    let repaired_at = Instant::now() + secs(30);
    let results = Events::new();
    let of_broken = results.clone();
    // On the host, it responds faster than the other one.
    tokio::spawn(host.queues.consumer(NUMBERS, "a").run(async move |_| {
        let works = Instant::now() >= repaired_at;
        of_broken.add(works);
        if works { Ok(()) } else { Err("connection refused") }
    }));
    let other = Member::start(&cluster, 2).await;
    let consumer = other.queues.consumer(NUMBERS, "a");
    let runs = Runs::default();
    runs.work(&consumer, millis(10));
    let send = || send_all((0..200).map(|number| queues.send(NUMBERS, number % 4, &number)));
    send().await;
    within(secs(3), runs.started(200)).await;
    assert!(results.all().len() <= 8, "{:?}", results.all());

    sleep_until(repaired_at).await;
    send().await;
    drained(&consumer).await;
    assert!(results.all().into_iter().filter(|works| *works).count() >= 100);
}

#[tokio::test(start_paused = true)]
async fn worker_with_a_short_fault_soon_takes_the_jobs_for_which_others_lack_room() {
    for failures in [1, 3, 10] {
        let (cluster, host, queues) = start().await;
        let mut keys = neighbours("k");
        let quick = Events::new();
        let started = quick.clone();
        tokio::spawn(host.queues.consumer(NUMBERS, "a").run(async move |job| {
            if job.value == 0 {
                return Err("connection refused");
            }
            started.add(Instant::now());
            Ok(())
        }));
        send_all(keys.by_ref().take(failures).map(|key| queues.send(NUMBERS, key, &0))).await;
        let other = Member::start(&cluster, 2).await;
        let consumer = other.queues.consumer(NUMBERS, "a").concurrency(1);
        let completed = Events::new();
        let of_other = completed.clone();
        tokio::spawn(consumer.run(async move |job| {
            of_other.add(());
            sleep(secs(60 * job.value)).await;
            DONE
        }));
        kit::until("the other worker has completed the jobs", || completed.all().len() == failures).await;
        let sent = Instant::now();
        send_all(keys.take(5).map(|key| queues.send(NUMBERS, key, &1))).await;
        kit::until("the first worker has the other jobs", || quick.all().len() >= 4).await;
        assert!(quick.all()[3] < sent + millis(1100), "{failures} failures: {:?}", quick.all()[3] - sent);
    }
}

#[tokio::test(start_paused = true)]
async fn pause_that_starts_with_a_long_job_also_ends_for_messages_that_wait() {
    let (_cluster, _host, queues) = start().await;
    let mut keys = neighbours("k");
    let consumer = queues.consumer(NUMBERS, "a").attempts(1);
    let starts = Events::new();
    let work = |concurrency| {
        let starts = starts.clone();
        tokio::spawn(consumer.clone().concurrency(concurrency).run(async move |job| {
            starts.add(job.value);
            sleep(secs(job.value)).await;
            if job.value == 0 { Err("connection refused") } else { Ok(()) }
        }))
    };
    work(1);
    queues.send(NUMBERS, "k", &5).await.unwrap();
    kit::until("the first worker is full", || starts.all() == [5]).await;
    work(10);
    send_all(keys.by_ref().take(8).map(|key| queues.send(NUMBERS, key, &0))).await;
    drained(&consumer).await;
    // No timer of these jobs remains.
    sleep(secs(10)).await;
    send_all(keys.take(6).map(|key| queues.send(NUMBERS, key, &60))).await;
    within(millis(1100), kit::until("all jobs have started", || starts.all().len() == 1 + 8 + 6)).await;
}

#[tokio::test(start_paused = true)]
async fn retries_pass_over_several_broken_workers() {
    let (cluster, _host, queues) = start().await;
    let mut members = Vec::new();
    for host in 2..=5 {
        members.push(Member::start(&cluster, host).await);
    }
    for broken in &members[1..] {
        tokio::spawn(broken.queues.consumer(NUMBERS, "a").run(async |_| Err::<(), _>("connection refused")));
    }
    let runs = Runs::default();
    runs.work(&members[0].queues.consumer(NUMBERS, "a"), millis(10));
    send_all((0..200).map(|number| queues.send(NUMBERS, number % 4, &number))).await;
    within(secs(30), runs.started(200)).await;
}
