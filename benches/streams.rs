//! Copies 2 GB between two processes on loopback as a stream of bytes, compared with messages of 1 MiB. Needs Linux.
//!
//! ```text
//! cargo bench --bench streams          five rounds, about one minute
//! cargo bench --bench streams -- 1     one round
//! ```
//!
//! Each transfer has two new processes, which report their peak memory. Streams use `tokio::io::copy` on both sides,
//! which reads the source and the stream into a buffer. `messages` sends one prepared body again and again, and drops it
//! unread. `chunks` also reads each body from the source, and copies it to the sink.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use distribute::rpc::{RequestStream, StreamResult, StreamSender};
use distribute::{Address, Bytes, Cookie, Node, NodeName};
use measure::figures::{median, peak_mib};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, sink};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 2000 * MIB;
const CASES: [&str; 4] = ["messages", "chunks", "upload", "download"];

#[distribute::service]
trait Far {
    async fn upload(&self, bytes: RequestStream<Bytes>) -> u64;
    async fn download(&self, bytes: StreamSender<Bytes>) -> StreamResult;
    /// Sends the address of a mailbox, and ends when that has received all bytes.
    async fn mailbox(&self, copies: bool, address: StreamSender<Address<Bytes>>) -> StreamResult;
    async fn peak_mib(&self) -> f64;
}

struct Server(Node);

impl Far for Server {
    async fn upload(&self, bytes: RequestStream<Bytes>) -> u64 {
        copy(&mut bytes.into_reader(), &mut sink()).await.unwrap()
    }

    async fn download(&self, bytes: StreamSender<Bytes>) -> StreamResult {
        write_all(bytes.into_writer()).await;
        Ok(())
    }

    async fn mailbox(&self, copies: bool, mut address: StreamSender<Address<Bytes>>) -> StreamResult {
        let mut mailbox = self.0.mailbox();
        address.send(mailbox.address()).await.unwrap();
        for _ in 0..SIZE / MIB {
            let body: Bytes = mailbox.recv().await.unwrap();
            if copies {
                copy(&mut &body[..], &mut sink()).await.unwrap();
            }
        }
        Ok(())
    }

    async fn peak_mib(&self) -> f64 {
        peak_mib()
    }
}

async fn write_all(mut writer: impl AsyncWrite + Unpin) {
    copy(&mut tokio::io::repeat(7).take(SIZE), &mut writer).await.unwrap();
    writer.shutdown().await.unwrap();
}

/// Returns MiB per second, and the peak memory of the caller and of the callee in MiB.
async fn transfer(far: FarClient, case: String) -> [f64; 3] {
    far.peak_mib().await.unwrap();
    let start = Instant::now();
    match &*case {
        "upload" => {
            let (bytes, size) = far.upload().await.unwrap();
            write_all(bytes.into_writer()).await;
            assert_eq!(size.await, Ok(SIZE));
        }
        "download" => {
            let mut bytes = far.download().await.unwrap().into_reader();
            assert_eq!(copy(&mut bytes, &mut sink()).await.unwrap(), SIZE);
        }
        _ => {
            let mut addresses = far.mailbox(case == "chunks").idle_timeout(None).await.unwrap();
            let (address, mut message) = (addresses.next().await.unwrap().unwrap(), Bytes::from(vec![7; MIB as usize]));
            for _ in 0..SIZE / MIB {
                if case == "chunks" {
                    let mut chunk = Vec::with_capacity(MIB as usize);
                    tokio::io::repeat(7).take(MIB).read_buf(&mut chunk).await.unwrap();
                    assert_eq!(chunk.len() as u64, MIB);
                    message = chunk.into();
                }
                address.send(message.clone()).await.unwrap();
            }
            assert!(addresses.next().await.is_none());
        }
    }
    [(SIZE / MIB) as f64 / start.elapsed().as_secs_f64(), peak_mib(), far.peak_mib().await.unwrap()]
}

/// Starts this program, and returns its first line.
fn start(arguments: &[&str]) -> (Child, String) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    let mut child = command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    (child, line)
}

#[tokio::main]
async fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    if let [role, cookie, rest @ ..] = &arguments[..] {
        let builder = Node::member(format!("{role}@127.0.0.1:0"), Cookie::load_or_generate(cookie).unwrap());
        let node = builder.start().await.unwrap();
        if let [case, callee] = rest {
            let far = FarClient::new(&node, callee.parse::<NodeName>().unwrap());
            println!("{:?}", tokio::spawn(transfer(far, case.clone())).await.unwrap());
        } else {
            node.serve(FarServer::new(Server(node.clone()))).await.unwrap();
            println!("{}", node.name());
            tokio::task::spawn_blocking(|| std::io::stdin().lines().count()).await.unwrap();
        }
        return;
    }
    let cookie = format!("{}/streams.cookie", env!("CARGO_TARGET_TMPDIR"));
    let run = |case| -> [f64; 3] {
        let (mut callee, name) = start(&["callee", &cookie]);
        let (mut caller, result) = start(&["caller", &cookie, case, &name]);
        assert!(caller.wait().unwrap().success() && callee.wait().unwrap().success());
        eprintln!("{case}: {result}");
        serde_json::from_str(&result).unwrap()
    };
    let count = arguments.first().map_or(5, |count| count.parse().expect("a number of rounds"));
    let rounds: Vec<_> = (0..count).map(|_| CASES.map(run)).collect();
    println!(
        "| 2,000 MiB | MiB/s | ratio to messages | to chunks | peak memory of caller, callee |\n|---|---:|---:|---:|---:|"
    );
    for (at, case) in CASES.iter().enumerate() {
        let rate = median(rounds.iter().map(|round| round[at][0]).collect());
        let ratio = |to: usize| median(rounds.iter().map(|round| round[at][0] / round[to][0]).collect());
        let [caller, callee] = [1, 2].map(|side| rounds.iter().map(|round| round[at][side]).fold(0.0, f64::max));
        println!("| {case} | {rate:.0} | {:.2} | {:.2} | {caller:.0} MiB, {callee:.0} MiB |", ratio(0), ratio(1));
    }
}
