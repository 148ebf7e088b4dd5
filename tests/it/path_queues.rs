//! A transfer keeps its own queue short, and does not mistake other delays for that queue.

#![cfg(feature = "full")]

use std::time::Duration;

use distribute::config::CongestionControl;
use distribute::sim::Conditions;
use distribute::{Config, Message, Method, Node, ReplyTo};
use kit::runs::{Spread, spreads};
use kit::transfer::{Load, Transfer, call_for, path};
use kit::{World, ip, millis, secs};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// Returns a path of 5 Mbit/s, whose queue holds 640 ms.
fn deep_path(rtt: u64) -> Conditions {
    path(5, millis(rtt)).queue(400_000)
}

fn world(path: &Conditions) -> World {
    let world = World::new(kit::test_env::seeds(1..2).start);
    world.network.set_conditions(path.clone());
    world
}

async fn pair(world: &World, port: u16) -> (Node, Node) {
    let node = |host| world.builder_at("n", (ip(host), port).into()).config(Config::default()).start();
    (node(1).await.unwrap(), node(2).await.unwrap())
}

fn median(sorted: &[Duration]) -> Duration {
    sorted[sorted.len() / 2]
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Upload {
    Later,
    Earlier,
    OnAnotherConnection,
    BesideCalls,
}

/// Gives host 2 a line with 10 Mbit/s down and 0.5 up.
fn set_home_line(world: &World) {
    let down = path(10, millis(40));
    world.network.set_conditions(down.clone());
    world.network.set_conditions_between(ip(2), ip(1), down.bandwidth(62_500).queue(64 * 1024));
}

/// Returns the share of a download in its first 40 s beside an upload.
async fn download_beside(case: Upload, world: World, offset: Duration) -> f64 {
    set_home_line(&world);
    let (server, home) = pair(&world, 1).await;
    let other = match case {
        Upload::OnAnotherConnection => pair(&world, 2).await,
        _ => (server.clone(), home.clone()),
    };
    let start_download = || Transfer::start(&server, &home, Load::Stream);
    let start_upload = || Transfer::start(&other.1, &other.0, Load::Messages(8 * 1024));
    let (mut download, mut upload);
    if case == Upload::Earlier {
        upload = start_upload();
        sleep(secs(10) + offset).await;
        download = start_download();
    } else {
        download = start_download();
        sleep(secs(1) + offset).await;
        upload = start_upload();
    }
    let before = download.received();
    let end = Instant::now() + secs(40);
    if case == Upload::BesideCalls {
        call_for(&home, &server, secs(38)).await;
    }
    sleep_until(end).await;
    assert!(upload.received() > 40 * 62_500 / 2, "the upload has less than half of its direction");
    (download.received() - before) as f64 / (40.0 * 1_250_000.0)
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn queue_of_an_upload_does_not_starve_a_download() {
    for case in [Upload::Later, Upload::Earlier, Upload::OnAnotherConnection] {
        let run = async |world, offset| [download_beside(case, world, offset).await];
        let [share] = spreads(1..5, [&format!("share of the download, {case:?}")], run).await;
        assert!(share.mean > 0.42 && share.min > 0.35);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn upload_and_calls_do_not_starve_a_download() {
    let run = async |world, offset| [download_beside(Upload::BesideCalls, world, offset).await];
    let [share] = spreads(1..41, ["share of the download"], run).await;
    assert!(share.mean > 0.4 && share.min > 0.2);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn download_beside_a_later_upload_keeps_up_with_plain_cubic() {
    for load in [Load::Stream, Load::Messages(64 * 1024)] {
        let download = async |world: &World, port, control, offset| {
            let mut config = Config::wan();
            config.quic.congestion_control = control;
            let node = |host| world.builder_at("n", (ip(host), port).into()).config(config.clone()).start();
            let (server, home) = (node(1).await.unwrap(), node(2).await.unwrap());
            let mut download = Transfer::start(&server, &home, load);
            sleep(secs(6) + offset).await;
            let (upload, before) = (Transfer::start(&home, &server, load), download.received());
            sleep(secs(40)).await;
            let received = download.received() - before;
            drop((download, upload));
            tokio::join!(server.shutdown().into_future(), home.shutdown().into_future());
            received as f64
        };
        let run = async |world: World, offset| {
            set_home_line(&world);
            let ours = download(&world, 1, CongestionControl::LossTolerant, offset).await;
            [ours / download(&world, 2, CongestionControl::Cubic, offset).await]
        };
        let [ratio] = spreads(1..41, [&format!("ratio to CUBIC, {load:?}")], run).await;
        assert!(ratio.mean > 0.8 && ratio.min > 0.5);
    }
}

/// quinn sends no acknowledgement while its window is full, so two limited senders could wait for each other.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn opposite_transfers_do_not_stall_on_a_narrow_uplink() {
    let run = async |world: World, offset| {
        let down = path(4, millis(80));
        world.network.set_conditions(down.clone());
        world.network.set_conditions_between(ip(2), ip(1), down.bandwidth(32_000).queue(64 * 1024));
        let (server, home) = pair(&world, 1).await;
        let mut download = Transfer::start(&server, &home, Load::Stream);
        sleep(secs(4) + 5 * offset).await;
        let (mut upload, before) = (Transfer::start(&home, &server, Load::Stream), download.received());
        sleep(secs(40)).await;
        [(download.received() - before) as f64 / (40.0 * 500_000.0), upload.received() as f64 / (40.0 * 32_000.0)]
    };
    let [download, upload] = spreads(1..25, ["share of the download", "share of the upload"], run).await;
    assert!(download.min > 0.15 && upload.min > 0.6);
}

/// The queue then holds 4 s, and overflows at first. A call in a lost packet would time out, and so would the calls behind it.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn calls_rarely_time_out_when_a_path_with_an_upload_slows_down() {
    const PING: Method<(), ()> = Method::new("ping");
    for pause in [Duration::ZERO, secs(8)] {
        let run = async |world: World, offset| {
            let fast = path(50, millis(40));
            world.network.set_conditions(fast.clone());
            let (from, to) = pair(&world, 1).await;
            to.handle_inline(PING, |()| ()).unwrap();
            let _upload = Transfer::start(&from, &to, Load::Stream);
            let mut calls = JoinSet::new();
            sleep(offset).await;
            for number in 0..150 {
                if number == 25 {
                    sleep(offset / 5).await;
                    world.network.set_conditions(fast.clone().bandwidth(62_500));
                } else if number == 30 {
                    sleep(pause).await;
                }
                calls.spawn(from.call(to.name(), PING, ()).into_future());
                sleep(millis(200)).await;
            }
            [f64::from(calls.join_all().await.iter().any(Result::is_err))]
        };
        let [share] = spreads(1..25, [&format!("share of the runs with a timeout, pause of {pause:?}")], run).await;
        assert!(share.mean < 0.1);
    }
}

/// Each sender may take the queue of the other one for the delay of a foreign flow, and compete with it.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn calls_do_not_time_out_beside_transfers_in_both_directions() {
    let run = async |world: World, offset| {
        // The queue holds 32 s.
        world.network.set_conditions(path(1, millis(40)).queue(4_000_000));
        let (a, b) = pair(&world, 1).await;
        let mut upload = Transfer::start(&a, &b, Load::Messages(16_000));
        sleep(offset).await;
        let mut download = Transfer::start(&b, &a, Load::Messages(16_000));
        let calls = call_for(&a, &b, secs(600)).await;
        let share = upload.received().min(download.received()) as f64 / (600.0 * 125_000.0);
        [calls[calls.len() - 1].as_secs_f64(), share]
    };
    let [slowest, share] = spreads(1..13, ["slowest call in seconds", "share of the slower transfer"], run).await;
    assert!(slowest.max < Config::default().call_timeout.as_secs_f64());
    assert!(share.min > 0.6);
}

/// Runs an upload beside calls, on each path for some seconds. Returns the median of the calls on the last one, in round trips.
async fn calls_after(changes: &[(Conditions, u64)]) -> Spread {
    let run = async |world: World, offset| {
        world.network.set_conditions(changes[0].0.clone());
        let (from, to) = world.pair().await;
        let mut upload = Transfer::start(&from, &to, Load::Stream);
        let mut calls = call_for(&from, &to, offset).await;
        let mut share = 0.0;
        for (path, seconds) in changes {
            world.network.set_conditions(path.clone());
            let before = upload.received();
            calls = call_for(&from, &to, secs(*seconds)).await;
            share = (upload.received() - before) as f64 / (seconds * path.bandwidth.unwrap()) as f64;
        }
        let rtt = 2 * changes[changes.len() - 1].0.latency;
        [median(&calls).div_duration_f64(rtt), share]
    };
    let [calls, share] = spreads(1..5, ["calls in round trips", "share beside them"], run).await;
    assert!(share.min > 0.9);
    calls
}

#[tokio::test(start_paused = true)]
async fn calls_recover_after_the_rate_has_dipped() {
    let path = deep_path(60);
    for divisor in [2, 10] {
        let dip = path.clone().bandwidth(625_000 / divisor);
        let changes = [(path.clone(), 3), (dip, 1), (path.clone(), 2), (path.clone(), 3)];
        let calls = calls_after(&changes).await;
        assert!(calls.max < 1.5, "a dip to 1/{divisor}");
    }
}

#[tokio::test(start_paused = true)]
async fn short_queue_follows_a_changed_route() {
    for (before, after) in [(20, 200), (200, 40)] {
        let changes = [(deep_path(before), 3), (deep_path(after), 12), (deep_path(after), 4)];
        let calls = calls_after(&changes).await;
        assert!(calls.mean < 1.5 && calls.max < 2.0, "from {before} to {after} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn transfer_keeps_the_queue_short_after_its_node_has_left_a_lan() {
    let world = world(&Conditions::default());
    let (from, to) = world.pair().await;
    call_for(&from, &to, secs(1)).await;
    world.network.set_conditions(deep_path(60));
    sleep(secs(10)).await;
    let _upload = Transfer::start(&from, &to, Load::Stream);
    assert!(median(&call_for(&from, &to, secs(5)).await) < millis(90));
}

#[tokio::test(start_paused = true)]
async fn calls_to_a_mailbox_get_a_short_queue_beside_a_transfer_in_either_direction() {
    #[derive(Serialize, Deserialize, Message)]
    struct Ask(ReplyTo<()>);

    for is_upload in [true, false] {
        let world = world(&deep_path(60));
        let (caller, callee) = world.pair().await;
        let mut inbox = callee.mailbox::<Ask>();
        let address = inbox.address().bind(&caller);
        tokio::spawn(async move {
            while let Some(Ask(reply_to)) = inbox.recv().await {
                reply_to.reply(()).await.unwrap();
            }
        });
        let (from, to) = if is_upload { (&caller, &callee) } else { (&callee, &caller) };
        let _transfer = Transfer::start(from, to, Load::Messages(8 * 1024));
        let mut calls = Vec::new();
        for _ in 0..50 {
            let start = Instant::now();
            address.call(Ask).await.unwrap();
            calls.push(start.elapsed());
        }
        calls.sort_unstable();
        assert!(median(&calls) < millis(90), "{:?}", median(&calls));
    }
}

#[tokio::test(start_paused = true)]
async fn transfer_keeps_its_rate_on_a_route_that_becomes_longer_than_the_long_target() {
    for rtt in [450, 560] {
        let world = world(&path(1, millis(20)).queue(125_000));
        let (from, to) = world.pair().await;
        let mut upload = Transfer::start(&from, &to, Load::Stream);
        sleep(secs(10)).await;
        world.network.set_conditions(path(1, millis(rtt)).queue(125_000));
        sleep(secs(20)).await;
        let before = upload.received();
        sleep(secs(30)).await;
        let share = (upload.received() - before) as f64 / (30.0 * 125_000.0);
        assert!(share > 0.75, "{share} at {rtt} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn calls_recover_after_the_route_has_grown_beyond_the_long_target() {
    let path = |rtt| path(1, millis(rtt)).queue(400_000);
    for rtt in [600, 800] {
        let calls = calls_after(&[(path(20), 10), (path(rtt), 60), (path(rtt), 40)]).await;
        assert!(calls.mean < 1.25 && calls.max < 1.5, "{rtt} ms");
    }
}
