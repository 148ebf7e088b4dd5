//! The processes of one library.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use distribute::{Cookie, Node};
use measure::child::{Process, answer, read};
use measure::hosts;
use serde::{Deserialize, Serialize};

use crate::load::{Body, Event, Form, Order, RECEIVERS, Readers, UncheckedEvent, Workload};
use crate::{nats, ours};

#[derive(Serialize, Deserialize)]
struct Setup {
    /// `None` for distribute.
    nats: Option<nats::Access>,
    cookie: String,
    /// Names of the earlier processes.
    seeds: Vec<String>,
}

#[derive(Serialize, Deserialize)]
enum Request {
    Subscribe(Workload),
    Send(Workload, u64),
    Collect,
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
    sender: Process,
    receivers: [Process; RECEIVERS],
}

impl MessagePipeline {
    pub(crate) fn start(server: Option<&nats::Server>, program: &Path) -> Self {
        let nats = server.map(|server| server.access.clone());
        let mut setup = Setup { nats, cookie: Cookie::generate().reveal(), seeds: Vec::new() };
        let mut start = |command| {
            let mut process = Process::start(command);
            setup.seeds.push(process.ask(&setup));
            process
        };
        let receivers = std::array::from_fn(|_| start(hosts::far_command(program)));
        Self { receivers, sender: start(Command::new(program)) }
    }

    pub(crate) fn processes(&self) -> Vec<u32> {
        self.receivers.iter().chain([&self.sender]).map(Process::id).collect()
    }

    pub(crate) fn prepare(&mut self, workload: Workload) {
        for receiver in &mut self.receivers {
            receiver.ask::<()>(&Request::Subscribe(workload));
        }
    }

    /// Sends this number of messages or requests.
    pub(crate) fn run(&mut self, workload: Workload, count: u64) -> Sample {
        let start = Instant::now();
        let mut delivered: u64 = self.sender.ask(&Request::Send(workload, count));
        for receiver in &mut self.receivers {
            delivered += receiver.ask::<u64>(&Request::Collect);
        }
        let lost = (count * workload.all_readers().max(1) as u64).saturating_sub(delivered);
        Sample { seconds: start.elapsed().as_secs_f64(), delivered, lost }
    }
}

#[derive(Clone)]
enum Library {
    Distribute(Node),
    Nats(async_nats::Client),
}

impl Library {
    async fn subscribe<B: Body>(&self, workload: Workload, index: usize) -> Readers {
        let mut readers = Readers::new();
        for _ in 0..workload.readers(index) {
            match self {
                Self::Distribute(node) => readers.add(ours::subscribe::<B>(node, workload)),
                Self::Nats(client) => readers.add(nats::subscribe::<B>(client, workload).await),
            }
        }
        readers
    }

    /// Returns the number of responses.
    async fn send<B: Body>(self, workload: Workload, count: u64) -> u64 {
        match self {
            Self::Distribute(node) => ours::send::<B>(node, workload, count).await,
            Self::Nats(client) => nats::send::<B>(client, workload, count).await,
        }
    }
}

/// The main thread is no worker, so it may block on its input.
#[tokio::main(worker_threads = 2)]
pub(crate) async fn run_child() {
    assert_eq!(Order::new(0).to_bytes().len(), 74, "the size that the manual states");
    let setup: Setup = read(std::io::stdin().lock()).unwrap();
    let index = setup.seeds.len();
    let (library, name) = match setup.nats {
        Some(access) => (Library::Nats(nats::connect(access, index < RECEIVERS).await), String::new()),
        None => {
            let node = ours::start(&setup.cookie, &setup.seeds, index < RECEIVERS).await;
            (Library::Distribute(node.clone()), node.name().to_string())
        }
    };
    answer(name);
    let mut readers = Readers::new();
    for request in std::iter::from_fn(|| read(std::io::stdin().lock())) {
        match request {
            Request::Subscribe(workload) => {
                readers = match workload.form {
                    Form::Struct => library.subscribe::<Order>(workload, index).await,
                    Form::Named => library.subscribe::<Event>(workload, index).await,
                    Form::Unchecked => library.subscribe::<UncheckedEvent>(workload, index).await,
                };
                answer(());
            }
            Request::Send(workload, count) => {
                let sending = match workload.form {
                    Form::Struct => tokio::spawn(library.clone().send::<Order>(workload, count)),
                    Form::Named => tokio::spawn(library.clone().send::<Event>(workload, count)),
                    Form::Unchecked => tokio::spawn(library.clone().send::<UncheckedEvent>(workload, count)),
                };
                answer(sending.await.unwrap());
            }
            Request::Collect => answer(readers.collect().await),
        }
    }
}
