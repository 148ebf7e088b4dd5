//! The far end, which serves the requests and counts messages, in a child process.
//!
//! The child process runs this program again. The first line of its input contains its [`Secrets`], and it responds
//! with its [`Addresses`]. It responds to each further line with a [`Report`]. It exits when its input ends, so
//! it never outlives the near end.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use distribute::{Cookie, Node, NodeName};
use measure::figures::resident_kib;
use measure::raw::{Identity, Raw};
use measure::{hosts, machine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

use crate::options::RuntimeKind;
use crate::{baseline, ours, tarpc};

/// Argument that starts this program as a far end.
pub(crate) const ARGUMENT: &str = "--far-end";

/// Settings that both ends share.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Secrets {
    pub(crate) runtime: RuntimeKind,
    /// MTU of the link between the ends.
    pub(crate) mtu: Option<u16>,
    pub(crate) cookie: String,
    pub(crate) identity: Identity,
}

/// Addresses of the far end.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Addresses {
    pub(crate) raw: SocketAddr,
    pub(crate) tarpc: SocketAddr,
    pub(crate) node: NodeName,
}

/// Counters of the far end, with the time of its own clock.
#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) at: Duration,
    pub(crate) arrived: u64,
    /// CPU time of the process.
    pub(crate) cpu: Duration,
    /// Resident memory of the process.
    pub(crate) resident_kib: f64,
}

/// The far end in a child process.
pub(crate) struct Far {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    pub(crate) places: Addresses,
}

impl Secrets {
    pub(crate) fn generate(runtime: RuntimeKind, mtu: Option<u16>) -> Self {
        Self { runtime, mtu, cookie: Cookie::generate().reveal(), identity: Identity::generate() }
    }

    /// Returns raw quinn for the address of this end.
    pub(crate) fn raw(&self) -> Raw {
        // Without the headers of IPv4 and UDP.
        Raw::on(self.identity.clone(), hosts::own_address(), self.mtu.map(|mtu| mtu - 28))
    }
}

impl Far {
    pub(crate) fn start(secrets: &Secrets) -> Self {
        let mut command = hosts::far_command(&std::env::current_exe().unwrap());
        let mut child = command.arg(ARGUMENT).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut input, output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let mut output = BufReader::new(output);
        let places = call(&mut input, &mut output, secrets);
        Self { child, input, output, places }
    }

    pub(crate) fn process(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn report(&mut self) -> Report {
        call(&mut self.input, &mut self.output, &())
    }

    /// Waits until all messages in flight have arrived.
    pub(crate) async fn settle(&mut self) {
        let mut before = self.report().arrived;
        for _ in 0..200 {
            tokio::time::sleep(Duration::from_millis(10)).await;
            let after = self.report().arrived;
            if after == before {
                return;
            }
            before = after;
        }
    }
}

/// Writes a line and reads the next one.
fn call<T: DeserializeOwned>(input: &mut impl Write, output: &mut impl BufRead, request: &impl Serialize) -> T {
    writeln!(input, "{}", serde_json::to_string(request).unwrap()).expect("the far end reads");
    let mut answer = String::new();
    output.read_line(&mut answer).unwrap();
    serde_json::from_str(&answer).expect("the far end answers")
}

impl Drop for Far {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Servers of the far end.
struct Server {
    started: Instant,
    arrived: Arc<AtomicU64>,
    places: Addresses,
    _node: Node,
}

impl Server {
    async fn start(secrets: &Secrets) -> Self {
        let arrived = Arc::new(AtomicU64::new(0));
        let endpoint = secrets.raw().endpoint();
        let listener = TcpListener::bind((hosts::own_address(), 0)).await.unwrap();
        let node = ours::start("far", &secrets.cookie).await;
        ours::serve(&node, &secrets.cookie, &arrived);
        let (raw, tarpc) = (endpoint.local_addr().unwrap(), listener.local_addr().unwrap());
        let places = Addresses { raw, tarpc, node: node.name().clone() };
        tokio::spawn(baseline::serve(endpoint, arrived.clone()));
        tokio::spawn(tarpc::serve(listener, secrets.raw(), arrived.clone()));
        Self { started: Instant::now(), arrived, places, _node: node }
    }

    fn report(&self) -> Report {
        let arrived = self.arrived.load(Ordering::Relaxed);
        Report { at: self.started.elapsed(), arrived, cpu: machine::cpu(), resident_kib: resident_kib() }
    }
}

/// Runs the child process of a far end.
pub(crate) fn run() {
    let Some(Ok(first)) = std::io::stdin().lines().next() else { return };
    let secrets: Secrets = serde_json::from_str(&first).expect("the near end tells its secrets first");
    let runtime = secrets.runtime.build();
    let server = runtime.block_on(Server::start(&secrets));
    println!("{}", serde_json::to_string(&server.places).unwrap());
    // The runtime uses this thread. Another thread reads the requests of the near end.
    let (done, end) = tokio::sync::oneshot::channel::<()>();
    std::thread::spawn(move || {
        for _ in std::io::stdin().lines().map_while(Result::ok) {
            println!("{}", serde_json::to_string(&server.report()).unwrap());
        }
        drop(done);
    });
    let _ = runtime.block_on(end);
    // Exits without a graceful shutdown, because the near end no longer needs it.
    std::process::exit(0);
}
