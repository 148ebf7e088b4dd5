//! Long jobs while the processes of their hosts are replaced.

use distribute::{Cookie, Node};
use distribute_entities::Queues;
use kit::process::Process;
use kit::secs;
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::money::OPTIONS;
use super::{Events, NUMBERS, drained, send_numbers};

/// The jobs last until the restarts have ended, and with `LONG_TESTS` at least a minute.
pub(crate) async fn jobs_start_once_through_two_rolling_restarts(store: &str) {
    let directory = tempfile::tempdir().unwrap();
    let cookie = directory.path().join("cookie");
    let node = Node::member("test@127.0.0.1:0", Cookie::load_or_generate(&cookie).unwrap()).start().await.unwrap();
    let options = ["host", cookie.to_str().unwrap(), node.name().as_str(), store].join("\n");
    let start_host = || block_in_place(|| Process::start("queues::money::child", OPTIONS, &options));
    let mut hosts = vec![start_host(), start_host(), start_host()];

    let queues = Queues::new(&node);
    let consumer = queues.consumer(NUMBERS, "farm").concurrency(32);
    let starts = Events::new();
    let observed = starts.clone();
    let (restarted, mut has_restarted) = watch::channel(false);
    tokio::spawn(consumer.run(async move |job| {
        observed.add(job.value);
        sleep(secs(if kit::test_env::is_long() { 60 } else { 0 })).await;
        has_restarted.wait_for(|has_restarted| *has_restarted).await.map(drop)
    }));
    send_numbers(&queues, 16).await;
    kit::until("all jobs run", || starts.all().len() == 16).await;
    for _ in 0..2 * hosts.len() {
        // This closes its standard input, at which it shuts down.
        assert!(block_in_place(|| hosts.remove(0).child.wait()).unwrap().success());
        hosts.push(start_host());
    }
    restarted.send_replace(true);
    drained(&consumer).await;
    assert_eq!((starts.all().len(), consumer.stats().await.unwrap().unwrap().repeated_runs), (16, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn jobs_start_once_through_two_rolling_restarts_on_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    jobs_start_once_through_two_rolling_restarts(directory.path().join("store.db").to_str().unwrap()).await;
}
