//! The two processes of a trial. The near one creates the path, starts the far one, and calls it.

use std::time::Instant;

use distribute::Cookie;
use measure::child::{Process, answer, read};
use measure::emulator::{Emulator, Packets};
use measure::figures::percentile;
use measure::hosts;
use measure::raw::{Identity, Raw};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::case::{Control, Kind, Trial};
use crate::load::{Load, TIMEOUT, Uploaded};
use crate::{ours, tcp};

#[derive(Serialize, Deserialize)]
struct Setup {
    trial: Trial,
    identity: Identity,
    cookie: String,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Sample {
    /// In milliseconds.
    pub(crate) p50: f64,
    pub(crate) p90: f64,
    pub(crate) p99: f64,
    pub(crate) failed_calls: usize,
    pub(crate) upload_mbit: f64,
    pub(crate) competitor_mbit: f64,
    pub(crate) packets: Packets,
}

pub(crate) fn run(trial: Trial) -> Sample {
    let mut near = Process::start(hosts::near_command(std::env::current_exe().unwrap()));
    near.ask(&Setup { trial, identity: Identity::generate(), cookie: Cookie::generate().reveal() })
}

/// The main thread is no worker, so it may block on its input and on other processes.
#[tokio::main(worker_threads = 2)]
pub(crate) async fn run_child() {
    let setup: Setup = read(std::io::stdin().lock()).unwrap();
    let raw = Raw::new(setup.identity.clone());
    match hosts::own_address() == hosts::far_address() {
        true => serve(&setup, &raw).await,
        false => answer(call(&setup, &raw).await),
    }
}

/// Responds to each line with the rates of both uploads since the previous line, in Mbit/s.
async fn serve(setup: &Setup, raw: &Raw) {
    let own = Uploaded::default();
    let competing = Uploaded::default();
    let address = match setup.trial.contender.tcp_control() {
        Some(control) => tcp::serve(raw, control, own.clone()),
        None => ours::serve(&setup.cookie, own.clone()).await,
    };
    answer([address, tcp::serve(raw, Control::Cubic, competing.clone())]);
    let mut since = Instant::now();
    for _ in std::io::stdin().lines() {
        let seconds = since.elapsed().as_secs_f64();
        since = Instant::now();
        answer([&own, &competing].map(|bytes| bytes.take() as f64 * 8e-6 / seconds));
    }
}

async fn call(setup: &Setup, raw: &Raw) -> Sample {
    let trial = setup.trial;
    let mut emulator = Emulator::start(trial.path);
    let mut far = Process::start(hosts::far_command(&std::env::current_exe().unwrap()));
    let [address, competitor]: [String; 2] = far.ask(setup);
    let mut tasks = JoinSet::new();
    if trial.kind == Kind::Cubic {
        tcp::upload_apart(raw, Control::Cubic, &competitor, trial, &mut tasks).await;
    }
    let (mut load, responses) = Load::new(trial);
    let senders = match trial.contender.tcp_control() {
        Some(control) => vec![tcp::start(raw, control, &address, trial, responses, &mut tasks).await],
        None => ours::start(&setup.cookie, &address, trial, responses, &mut tasks).await,
    };
    load.warm_up(&senders).await;

    emulator.take_packets();
    far.ask::<[f64; 2]>(&());
    load.send(&senders, trial.duration).await;
    let [upload_mbit, competitor_mbit] = far.ask(&());
    let packets = emulator.take_packets();

    let latencies = load.finish().await;
    assert!(tasks.try_join_next().is_none(), "a load of {} has failed", trial.contender);
    tasks.shutdown().await;
    let failed_calls = latencies.iter().filter(|latency| **latency == TIMEOUT).count();
    let millis: Vec<_> = latencies.iter().map(|latency| latency.as_secs_f64() * 1e3).collect();
    let [p50, p90, p99] = [50, 90, 99].map(|percent| percentile(millis.clone(), percent));
    Sample { p50, p90, p99, failed_calls, upload_mbit, competitor_mbit, packets }
}
