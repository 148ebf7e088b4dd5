//! A zone with all callers and one of six servers. The callers do not slow down when the responses do.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::{Method, Node};
use kit::{World, millis, print_measurement, secs, start_cluster};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Counts, SERVERS, wait_for_count};

const JOB: Method<(), ()> = Method::new("job");
/// The request says whether a response precedes the work.
const REPORT: Method<bool, ()> = Method::new("report");

#[derive(Clone, Copy, Debug)]
enum Work {
    Call,
    Cast,
    Stream,
    StreamWithHeader,
}

impl Work {
    /// The servers count the results, because a cast has none.
    async fn submit(self, caller: Node) {
        match self {
            Self::Call => _ = caller.call(SERVERS, JOB, ()).await,
            Self::Cast => caller.call(SERVERS, JOB, ()).cast().await.unwrap(),
            Self::Stream | Self::StreamWithHeader => {
                let has_header = matches!(self, Self::StreamWithHeader);
                let mut stream = caller.call_stream(SERVERS, REPORT, has_header).await.unwrap();
                while stream.next().await.is_some() {}
            }
        }
    }
}

fn serve(server: &Node, zone: usize, workers: u32, time: Duration, counts: Arc<Mutex<Counts>>) {
    let workers = Arc::new(Semaphore::new(workers as usize));
    let job = move |()| {
        let worker = workers.clone().acquire_owned();
        let counts = counts.clone();
        async move {
            let _worker = worker.await;
            sleep(time).await;
            counts.lock().unwrap().zones[zone] += 1;
        }
    };
    server.handle(JOB, job.clone()).unwrap();
    let served = server.handle_stream(REPORT, move |has_header, mut responses| {
        let job = job(());
        async move {
            if has_header {
                let _ = responses.send(()).await;
            }
            job.await;
            let _ = responses.send(()).await;
            Ok(())
        }
    });
    served.unwrap();
}

/// `load` is in multiples of the capacity of one server.
async fn run(work: Work, callers: u8, workers: u32, time: Duration, load: f64, jobs: u32) -> Counts {
    let world = World::new(1);
    let zone = |host| usize::from((2..=6).contains(&host));
    let nodes =
        start_cluster((1..=6 + callers).map(|host| world.builder("n", host).zone(zone(host).to_string()))).await;
    let (servers, callers) = nodes.split_at(6);
    let counts = Arc::<Mutex<Counts>>::default();
    let members: Vec<_> = servers.iter().map(Node::mailbox).collect();
    for ((server, member), host) in servers.iter().zip(&members).zip(1..) {
        serve(server, zone(host), workers, time, counts.clone());
        server.groups().join(SERVERS, member).unwrap();
    }
    for caller in callers {
        wait_for_count(caller, SERVERS, 6).await;
    }
    let start = Instant::now();
    for (number, caller) in (0..jobs).zip(callers.iter().cycle()) {
        sleep_until(start + (time * number / workers).div_f64(load)).await;
        tokio::spawn(work.submit(caller.clone()));
    }
    sleep(secs(6)).await;
    let zones = counts.lock().unwrap().zones;
    let counts = Counts { zones, failed: jobs - zones[0] - zones[1] };
    print_measurement(format!("{work:?}, {} callers, {workers} x {time:?}, load {load}: {counts:?}", callers.len()));
    counts
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn no_work_fails_at_half_of_the_total_capacity() {
    let mut most_failed = 0;
    for work in [Work::Call, Work::Cast, Work::Stream, Work::StreamWithHeader] {
        for (callers, workers, time) in [(1, 4, 100), (1, 8, 1200), (3, 2, 1200)] {
            most_failed = most_failed.max(run(work, callers, workers, millis(time), 3.0, 800).await.failed);
        }
    }
    assert!(most_failed <= 4);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn light_work_stays_in_the_zone() {
    let short = [Work::Call, Work::Cast, Work::Stream, Work::StreamWithHeader].map(|work| (work, 100));
    let long = [Work::Call, Work::Cast, Work::Stream].map(|work| (work, 1200));
    for (work, time) in short.into_iter().chain(long).chain([(Work::Call, 3000)]) {
        assert!(run(work, 1, 16, millis(time), 0.5, 800).await.percent_local() >= 90.0);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn many_callers_with_little_work_each_notice_the_overload() {
    let mut most_failed = 0;
    for work in [Work::Call, Work::Cast, Work::Stream, Work::StreamWithHeader] {
        most_failed = most_failed.max(run(work, 12, 2, secs(1), 3.0, 2400).await.failed);
    }
    assert!(most_failed <= 12);
}
