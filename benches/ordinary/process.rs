//! The processes of one library.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use distribute::Cookie;
use futures_util::future::join_all;
use measure::child::{Process, answer, read};
use measure::raw::{Identity, Raw};
use measure::tcp::{serve, socket};
use measure::{hosts, machine};
use serde::{Deserialize, Serialize};

use crate::load::{self, Client, Sample, Workload};
use crate::{MTU, ours, quic, tcp};

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Library {
    Tarpc,
    Distribute,
    Tonic,
    Quinn,
    TarpcWithBytes,
}

impl Library {
    /// The first one is the baseline.
    pub(crate) const ALL: [(Self, &str); 5] = [
        (Self::Tarpc, "tarpc"),
        (Self::Distribute, "distribute"),
        (Self::Tonic, "tonic"),
        (Self::Quinn, "raw quinn"),
        (Self::TarpcWithBytes, "tarpc with serde_bytes"),
    ];
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Setup {
    library: Library,
    identity: Identity,
    pub(crate) cookie: String,
    /// Addresses of the replicas so far.
    pub(crate) replicas: Vec<String>,
    is_caller: bool,
}

#[derive(Serialize, Deserialize)]
enum Request {
    Cpu,
    Run(Workload),
}

/// A library in one build of this benchmark.
pub(crate) struct Entrant {
    pub(crate) library: Library,
    pub(crate) name: String,
    pub(crate) program: PathBuf,
}

pub(crate) struct ReplicatedService {
    caller: Process,
    replicas: Vec<Process>,
}

impl ReplicatedService {
    pub(crate) fn start(library: Library, program: &Path, replicas: usize) -> Self {
        let cookie = Cookie::generate().reveal();
        let identity = Identity::generate();
        let mut setup = Setup { library, identity, cookie, replicas: Vec::new(), is_caller: false };
        let start_replica = || {
            let mut replica = Process::start(hosts::far_command(program));
            setup.replicas.push(replica.ask(&setup));
            replica
        };
        let replicas = std::iter::repeat_with(start_replica).take(replicas).collect();
        let mut caller = Process::start(Command::new(program));
        caller.ask::<()>(&Setup { is_caller: true, ..setup });
        Self { caller, replicas }
    }

    pub(crate) fn processes(&self) -> Vec<u32> {
        self.replicas.iter().chain([&self.caller]).map(Process::id).collect()
    }

    fn cpu(&mut self) -> Duration {
        self.replicas.iter_mut().chain([&mut self.caller]).map(|process| process.ask::<Duration>(&Request::Cpu)).sum()
    }

    pub(crate) fn run(&mut self, workload: Workload) -> Sample {
        let before = self.cpu();
        let sample = self.caller.ask(&Request::Run(workload));
        Sample { cpu: self.cpu().saturating_sub(before), ..sample }
    }
}

/// The main thread is no worker, so it may block on its input.
#[tokio::main(worker_threads = 2)]
pub(crate) async fn run_child() {
    let setup: Setup = read(std::io::stdin().lock()).unwrap();
    let own = hosts::own_address();
    // The headers of IPv4 and UDP take 28 bytes.
    let raw = &Raw::on(setup.identity.clone(), own, (!own.is_loopback()).then_some(MTU - 28));
    if !setup.is_caller {
        answer(match setup.library {
            Library::Distribute => ours::serve(&setup).await,
            Library::Tarpc | Library::TarpcWithBytes => serve(raw, socket(), tcp::serve_tarpc),
            Library::Tonic => serve(raw, socket(), tcp::serve_tonic),
            Library::Quinn => quic::serve(raw),
        });
        return std::io::stdin().lines().for_each(|_| answer(machine::cpu()));
    }
    let addresses = setup.replicas.iter().map(|address| address.parse().unwrap());
    match setup.library {
        Library::Distribute => call(&[ours::connect(&setup).await]).await,
        Library::Tarpc | Library::TarpcWithBytes => {
            let has_bytes = setup.library == Library::TarpcWithBytes;
            call(&join_all(addresses.map(|to| tcp::connect_tarpc(raw, to, has_bytes))).await).await;
        }
        Library::Tonic => call(&join_all(addresses.map(|to| tcp::connect_tonic(raw, to))).await).await,
        Library::Quinn => {
            let endpoint = raw.endpoint();
            call(&join_all(addresses.map(|to| quic::connect(raw, &endpoint, to))).await).await;
        }
    }
}

async fn call(clients: &[impl Client]) {
    answer(());
    for request in std::iter::from_fn(|| read(std::io::stdin().lock())) {
        match request {
            Request::Cpu => answer(machine::cpu()),
            Request::Run(workload) => answer(load::run(clients, workload).await),
        }
    }
}
