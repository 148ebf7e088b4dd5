//! Hedging, ejection and the limit of executions must not harm the replicas that work.

use distribute::Config;
use tokio::sync::Semaphore;

use super::*;

const FOLLOW: Method<(), usize> = Method::new("follow");

/// Serves quiet streams. Returns the number that each replica has started.
fn serve_quiet_streams(cluster: &Cluster) -> Arc<[AtomicUsize; 3]> {
    let started = Arc::<[AtomicUsize; 3]>::default();
    for (number, node) in cluster.replicas.iter().enumerate() {
        let started = started.clone();
        node.handle_stream(FOLLOW, move |(), _responses| {
            started[number].fetch_add(1, Ordering::Relaxed);
            pending()
        })
        .unwrap();
    }
    started
}

fn take(counts: &[AtomicUsize; 3]) -> [usize; 3] {
    counts.each_ref().map(|count| count.swap(0, Ordering::Relaxed))
}

/// Six workers are busy for 80 % of the time.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn calls_of_their_usual_duration_are_not_hedged() {
    for work in [2000, 2400, 2600, 3000] {
        let cluster = Cluster::start(3, 1).await;
        for node in &cluster.replicas {
            let workers = Arc::new(Semaphore::new(2));
            node.handle(WORK, move |()| {
                let worker = workers.clone().acquire_owned();
                async move {
                    let _worker = worker.await;
                    sleep(millis(work)).await;
                    Ok(0)
                }
            })
            .unwrap();
        }
        let calls = cluster.calls(millis(work * 10 / 48), secs(120), WORK.idempotent()).await;
        let handled: u64 = cluster.replicas.iter().map(|node| node.stats().calls.handled).sum();
        assert_eq!(calls.failed(), 0);
        // Below half of the timeout, a call that waits for a worker can still succeed elsewhere.
        let max_hedges = if work < 2500 { calls.slower_than(millis(2500)) } else { 1 };
        assert!(handled as usize <= calls.0.len() + max_hedges, "{work} ms: {handled} for {} calls", calls.0.len());
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_subscriptions_eject_no_replica() {
    let cluster = Cluster::start(3, 1).await;
    let started = serve_quiet_streams(&cluster);
    let follow = async || cluster.callers[0].call_stream(REPLICAS, FOLLOW, ()).idle_timeout(None).await.unwrap();
    for _ in 0..2 {
        assert!(timeout(secs(1), follow().await.next()).await.is_err());
    }
    take(&started);
    let mut streams = Vec::new();
    for _ in 0..300 {
        streams.push(follow().await);
        sleep(millis(10)).await;
    }
    let started = take(&started);
    assert!(started.iter().all(|count| (95..=105).contains(count)), "{started:?}");
}

#[tokio::test(start_paused = true)]
async fn quiet_streams_keep_no_calls_from_their_replica() {
    for is_local in [false, true] {
        let mut cluster = Cluster::start(3, 1).await;
        if is_local {
            cluster.callers = vec![cluster.replicas[0].clone()];
        }
        cluster.serve(0, millis(50));
        let _started = serve_quiet_streams(&cluster);
        let mut streams = Vec::new();
        for _ in 0..20 {
            streams.push(cluster.callers[0].call_stream(cluster.replicas[0].name(), FOLLOW, ()).await.unwrap());
        }
        assert!(cluster.calls(millis(20), secs(4), WORK).await.percent(Some(0)) > 25.0);
    }
}

/// The first replica is at the limit for a while, and must get its share as soon as it is not.
#[tokio::test(start_paused = true)]
async fn limit_of_the_caller_ejects_no_replica() {
    const HANG: Method<(), ()> = Method::new("hang");
    let mut cluster = Cluster::start(2, 0).await;
    let mut config = Config::default();
    config.rpc.max_pending_calls = 1;
    let caller = cluster.world.builder("c", 101).config(config).join(cluster.replicas[0].name()).start().await.unwrap();
    wait_for_members(&caller, REPLICAS, 2).await;
    cluster.callers.push(caller.clone());
    cluster.serve(0, millis(15));
    cluster.replicas[0].handle(HANG, |()| pending()).unwrap();
    let hanging = tokio::spawn(caller.call(cluster.replicas[0].name(), HANG, ()).timeout(secs(60)).into_future());
    assert!(cluster.calls(millis(10), secs(5), WORK).await.failed() > 0);
    hanging.abort();
    assert!(cluster.calls(millis(30), secs(2), WORK).await.percent(Some(0)) > 30.0);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn idempotent_calls_find_the_few_replicas_that_live() {
    for is_connected in [false, true] {
        let mut cluster = Cluster::start(if is_connected { 15 } else { 50 }, is_connected.into()).await;
        let replicas = cluster.replicas.len();
        if !is_connected {
            cluster.callers.push(cluster.replicas[replicas - 1].clone());
            wait_for_members(&cluster.callers[0], REPLICAS, replicas).await;
        }
        cluster.serve(0, Duration::ZERO);
        for host in 1..=replicas * 4 / 5 {
            cluster.world.network.freeze(ip(host as u8));
        }
        assert_eq!(cluster.calls(millis(10), secs(2), WORK.idempotent()).await.failed(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn quiet_idempotent_stream_fails_over_at_any_age() {
    for (age, is_read) in [(3, true), (6, true), (100, true), (20, false)] {
        let cluster = Cluster::start(3, 1).await;
        let started = serve_quiet_streams(&cluster);
        let call = cluster.callers[0].call_stream(REPLICAS, FOLLOW, ()).idle_timeout(None).idempotent();
        let mut stream = call.await.unwrap();
        if is_read {
            assert!(timeout(secs(age), stream.next()).await.is_err());
        } else {
            sleep(secs(age)).await;
        }
        let first = take(&started).iter().position(|count| *count == 1).unwrap();
        cluster.world.network.freeze(ip(first as u8 + 1));
        assert!(timeout(secs(3), stream.next()).await.is_err());
        assert_eq!(take(&started).iter().sum::<usize>(), 1, "after {age} s");
        assert!(timeout(secs(30), stream.next()).await.is_err(), "the end of the first session ends the stream");
    }
}
