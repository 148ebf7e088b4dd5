//! The processes of one library.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use distribute::{Bytes, Cookie, Message};
use measure::child::{Process, answer, read};
use measure::hosts;
use serde::{Deserialize, Serialize};

use crate::events::{Event, UncheckedEvent};
use crate::load::{Body, Form, ORDER_SIZE, Order, RECEIVERS, Readers, Setup, Workload, send_rounds};
use crate::{nats, ours};

/// Selects the library of a process that runs this program.
#[derive(Serialize, Deserialize)]
pub(crate) enum Access {
    Cookie(String),
    Nats(nats::Access),
}

impl Access {
    pub(crate) fn ours() -> Self {
        Self::Cookie(Cookie::generate().reveal())
    }
}

pub(crate) struct Sample {
    pub(crate) seconds: f64,
    pub(crate) delivered: u64,
    pub(crate) lost: u64,
}

impl Sample {
    pub(crate) fn rate(&self) -> f64 {
        self.delivered as f64 / self.seconds
    }
}

pub(crate) struct MessagePipeline {
    /// They end first, because the end of a publisher would be a gap.
    receivers: [Process; RECEIVERS],
    sender: Process,
    workload: Workload,
}

impl MessagePipeline {
    pub(crate) fn start(program: &Path, access: impl Serialize, workload: Workload) -> Self {
        let mut setup = Setup { access, workload, seeds: Vec::new() };
        let mut start = |command| {
            let mut process = Process::start(command);
            setup.seeds.push(process.ask(&setup));
            process
        };
        let receivers = std::array::from_fn(|_| start(hosts::far_command(program)));
        Self { receivers, sender: start(Command::new(program)), workload }
    }

    pub(crate) fn processes(&self) -> Vec<u32> {
        self.receivers.iter().chain([&self.sender]).map(Process::id).collect()
    }

    /// Sends this number of messages or requests.
    pub(crate) fn run(&mut self, count: u64) -> Sample {
        let start = Instant::now();
        let mut delivered: u64 = self.sender.ask(&count);
        for receiver in &mut self.receivers {
            delivered += receiver.ask::<u64>(&());
        }
        let lost = (count * self.workload.all_readers().max(1) as u64).saturating_sub(delivered);
        Sample { seconds: start.elapsed().as_secs_f64(), delivered, lost }
    }
}

/// The main thread is no worker, so it may block on its input.
#[tokio::main(worker_threads = 2)]
pub(crate) async fn run_child() {
    assert_eq!(Order::new(0).into_bytes().len(), ORDER_SIZE);
    let setup: Setup<Access> = read(std::io::stdin().lock()).unwrap();
    match setup.workload.form {
        Form::Struct => run::<Order>(setup).await,
        Form::Named => run::<Event>(setup).await,
        Form::Unchecked => run::<UncheckedEvent>(setup).await,
        Form::Ready { .. } => run::<Bytes>(setup).await,
    }
}

async fn run<B: Body + Message>(Setup { access, workload, seeds }: Setup<Access>) {
    let index = seeds.len();
    let mut readers = Readers::new();
    match access {
        Access::Cookie(cookie) if index < RECEIVERS => {
            let node = ours::start(&cookie, &seeds, true).await;
            ours::subscribe::<B>(&node, workload, index, &mut readers).await;
            answer(node.name().to_string());
            readers.answer_rounds().await;
        }
        Access::Nats(access) if index < RECEIVERS => {
            let client = nats::connect(access, true).await;
            nats::subscribe::<B>(&client, workload, index, &mut readers).await;
            answer("");
            readers.answer_rounds().await;
        }
        Access::Cookie(cookie) => {
            send_rounds(ours::sender::<B>(ours::start(&cookie, &seeds, false).await, workload)).await
        }
        Access::Nats(access) => send_rounds(nats::sender::<B>(nats::connect(access, false).await, workload)).await,
    }
}
