//! Continuous calls and downloads, which measure their longest pause. A failure or the end of a session is a panic.

use std::collections::HashMap;
use std::time::Duration;

use distribute::{Bytes, Method, Node, NodeId, NodeName};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::{LONG, Result};

const ECHO: Method<u64, u64> = Method::new("pauses.echo");
const DOWNLOAD: Method<(), Bytes> = Method::new("pauses.download");

const CALL_INTERVAL: Duration = Duration::from_millis(20);
const CHUNK_SIZE: usize = 32 << 10;

/// Number of responses which shows that a path works. The first ones may have been in flight when the path failed.
const FRESH_RESPONSES: u64 = 20;

#[derive(Default)]
struct Progress {
    responses: u64,
    longest_wait: Duration,
}

impl Progress {
    fn record(&mut self, wait: Duration) {
        self.responses += 1;
        self.longest_wait = self.longest_wait.max(wait);
    }
}

struct Flow {
    progress: watch::Sender<Progress>,
    task: JoinHandle<()>,
}

pub(crate) struct Pauses {
    node: Node,
    /// Flows by their kind and peer.
    flows: HashMap<[String; 2], Flow>,
}

impl Pauses {
    pub(crate) fn new(node: &Node) -> Self {
        Self { node: node.clone(), flows: HashMap::new() }
    }

    pub(crate) async fn run(&mut self, words: &[&str]) -> Result {
        match *words {
            ["serve"] => serve(&self.node)?,
            ["start", kind, peer] => {
                let flow = self.start(kind, peer.parse()?);
                self.flows.insert([kind, peer].map(str::to_owned), flow);
            }
            ["stop", kind, peer] => {
                let flow = self.flows.remove(&[kind, peer].map(str::to_owned)).ok_or("no such flow")?;
                flow.task.abort();
            }
            ["wait"] => self.wait_for_responses().await?,
            ["take-longest"] => return Ok(json!(self.take_longest_wait().as_millis())),
            _ => panic!("unknown command {words:?}"),
        }
        Ok(Value::Null)
    }

    fn start(&self, kind: &str, peer: NodeName) -> Flow {
        let progress = watch::Sender::default();
        let task = match kind {
            "calls" => tokio::spawn(call_in_one_session(self.node.clone(), peer, progress.clone())),
            "download" => tokio::spawn(download(self.node.clone(), peer, progress.clone())),
            _ => panic!("unknown flow {kind}"),
        };
        Flow { progress, task }
    }

    async fn wait_for_responses(&self) -> Result<()> {
        for flow in self.flows.values() {
            flow.progress.send_modify(|progress| progress.responses = 0);
        }
        for flow in self.flows.values() {
            flow.progress.subscribe().wait_for(|progress| progress.responses >= FRESH_RESPONSES).await?;
        }
        Ok(())
    }

    fn take_longest_wait(&self) -> Duration {
        let mut longest = Duration::ZERO;
        for flow in self.flows.values() {
            let progress = flow.progress.send_replace(Progress::default());
            longest = longest.max(progress.longest_wait);
        }
        longest
    }
}

fn serve(node: &Node) -> Result<()> {
    node.handle(ECHO, |number| async move { number })?;
    node.handle_stream(DOWNLOAD, |(), mut chunks| async move {
        let chunk = Bytes::from(vec![7; CHUNK_SIZE]);
        while chunks.send(chunk.clone()).await.is_ok() {}
        crate::stream_ends::complete()
    })?;
    Ok(())
}

async fn call_in_one_session(node: Node, peer: NodeName, progress: watch::Sender<Progress>) {
    let start = Instant::now();
    let peer = node.connect(&peer).await.unwrap_or_else(|error| panic!("cannot connect to {peer}: {error:?}"));
    progress.send_modify(|progress| progress.record(start.elapsed()));
    tokio::select! {
        down = node.monitor(peer.clone()) => panic!("the session with {peer} has ended: {:?}", down.reason),
        () = call(&node, &peer, progress) => {}
    }
}

async fn call(node: &Node, peer: &NodeId, progress: watch::Sender<Progress>) {
    for number in 0.. {
        let start = Instant::now();
        let response = node.call(peer.name(), ECHO, number).timeout(LONG).await;
        assert_eq!(response, Ok(number), "call to {peer}");
        progress.send_modify(|progress| progress.record(start.elapsed()));
        sleep(CALL_INTERVAL).await;
    }
}

async fn download(node: Node, peer: NodeName, progress: watch::Sender<Progress>) {
    let mut chunks = node.call_stream(&peer, DOWNLOAD, ()).await.unwrap();
    loop {
        let start = Instant::now();
        let chunk = chunks.next().await.expect("the download has no end");
        assert_eq!(chunk.map(|chunk| chunk.len()), Ok(CHUNK_SIZE), "download from {peer}");
        progress.send_modify(|progress| progress.record(start.elapsed()));
    }
}
