//! Numbered values that move from one node to another, in each way that the library has.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::groups::Delivery;
use distribute::rpc::RequestStream;
use distribute::{Bytes, Config, Group, Mailbox, Method, Node};
use kit::transfer::path;
use kit::{World, millis, secs, start_cluster, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const PUT: Method<Bytes, ()> = Method::new("put");
const GET: Method<(u32, u32), Bytes> = Method::new("get");
const UPLOAD: Method<u32, (), RequestStream<Bytes>> = Method::new("upload");
const DOWNLOAD: Method<u32, Bytes> = Method::new("download");
const PIPE: Method<u32, Bytes, RequestStream<Bytes>> = Method::new("pipe");

const DAY: Duration = secs(24 * 60 * 60);

/// Time that a slow reader takes for a value.
pub(super) const SLOW_READ: Duration = millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Message,
    TrySend,
    Broadcast,
    Actor,
    Request,
    Response,
    Cast,
    Upload,
    Download,
    /// The writer of a call with streams in both directions.
    Pipe,
}

impl Kind {
    pub(super) const ALL: [Self; 10] = [
        Self::Message,
        Self::TrySend,
        Self::Broadcast,
        Self::Actor,
        Self::Request,
        Self::Response,
        Self::Cast,
        Self::Upload,
        Self::Download,
        Self::Pipe,
    ];

    pub(super) fn is_stream(self) -> bool {
        matches!(self, Self::Upload | Self::Download | Self::Pipe)
    }

    /// Returns whether a value is sent before the previous one was read.
    pub(super) fn is_pipelined(self) -> bool {
        self.is_stream() || self == Self::Message
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    Fast,
    /// Reads at once, and its sender pauses after each value.
    Probe,
    Slow,
    /// Stays after its last value, but never reads again. The sender stays too.
    Quiet,
    /// Like `Quiet`, but the sender has one more value.
    Stuck,
    /// Is dropped while the sender has more values.
    Dropped,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) kind: Kind,
    pub(super) reader: Reader,
    /// Indices of the nodes.
    pub(super) from: usize,
    pub(super) to: usize,
    /// Size of a value in bytes, at least 8.
    pub(super) size: usize,
    /// Number of values that are read.
    pub(super) values: u32,
}

impl Plan {
    /// Returns a transfer without an end from the first node to the second one.
    pub(super) fn endless(kind: Kind, size: usize) -> Self {
        Self { kind, reader: Reader::Fast, from: 0, to: 1, size, values: u32::MAX }
    }

    pub(super) fn probe(kind: Kind) -> Self {
        Self { reader: Reader::Probe, ..Self::endless(kind, 100) }
    }

    pub(super) fn bytes(&self) -> usize {
        self.size * self.values as usize
    }

    fn sent_values(&self) -> u32 {
        match self.reader {
            Reader::Stuck if self.kind.is_pipelined() => self.values + 1,
            Reader::Dropped if self.kind.is_pipelined() => self.values + 2,
            _ => self.values,
        }
    }
}

pub(super) struct Flow {
    id: u32,
    pub(super) plan: Plan,
    read: watch::Sender<u32>,
    /// Start of the last value of a probe.
    started: Mutex<Instant>,
    latencies: Mutex<Vec<Duration>>,
}

impl Flow {
    pub(super) fn bytes_read(&self) -> usize {
        *self.read.borrow() as usize * self.plan.size
    }

    pub(super) async fn has_read(&self, values: u32) {
        self.read.subscribe().wait_for(|read| *read >= values).await.unwrap();
    }

    /// Returns the median latency of a probe, including the time of its unfinished value.
    pub(super) fn median_latency(&self) -> Duration {
        let mut latencies = self.latencies.lock().unwrap().clone();
        latencies.push(self.started.lock().unwrap().elapsed());
        latencies.sort_unstable();
        latencies[latencies.len() / 2]
    }

    fn value(&self, number: u32) -> Bytes {
        let mut value = vec![0; self.plan.size];
        value[..4].copy_from_slice(&self.id.to_le_bytes());
        value[4..8].copy_from_slice(&number.to_le_bytes());
        value.into()
    }

    /// Waits until a value is due, and returns it. Returns `None` at the end of the flow.
    async fn next(&self, numbers: &mut u32) -> Option<Bytes> {
        let number = *numbers;
        *numbers += 1;
        if number == self.plan.sent_values() {
            self.linger().await;
            return None;
        }
        if self.plan.reader == Reader::Probe || !self.plan.kind.is_pipelined() {
            self.has_read(number).await;
        }
        if self.plan.reader == Reader::Probe {
            let latency = self.started.lock().unwrap().elapsed();
            self.latencies.lock().unwrap().push(latency);
            // The pauses vary, so that the values do not follow the rhythm of a transfer.
            sleep(millis(50 + u64::from(number + self.id) * 7 % 53)).await;
            *self.started.lock().unwrap() = Instant::now();
        }
        Some(self.value(number))
    }

    async fn linger(&self) {
        if matches!(self.plan.reader, Reader::Quiet | Reader::Stuck) {
            pending().await
        }
    }

    /// Returns whether the reader reads another value.
    async fn wants_more(&self) -> bool {
        let is_complete = *self.read.borrow() == self.plan.values;
        if is_complete {
            self.linger().await;
        }
        !is_complete
    }

    async fn consume(&self, value: Bytes) {
        let number = *self.read.borrow();
        assert!(value == self.value(number), "wrong value {number} in {:?}", self.plan);
        drop(value);
        if self.plan.reader == Reader::Slow {
            sleep(SLOW_READ).await;
        }
        self.read.send_replace(number + 1);
    }

    async fn read_mailbox(&self, mut mailbox: Mailbox<Bytes>) {
        while self.wants_more().await {
            self.consume(mailbox.recv().await.unwrap()).await;
        }
    }
}

struct Consumer(Arc<Flow>);

#[distribute::actor]
impl Consumer {
    async fn consume(&self, value: Bytes) {
        self.0.consume(value).await;
    }
}

#[derive(Clone, Default)]
struct Flows(Arc<Mutex<Vec<Arc<Flow>>>>);

impl Flows {
    fn get(&self, id: u32) -> Arc<Flow> {
        self.0.lock().unwrap()[id as usize].clone()
    }
}

type Outcome = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Nodes with flows between them. Each direction of a pair has its own bottleneck, which queues one round trip.
pub(super) struct Traffic {
    _world: World,
    pub(super) nodes: Vec<Node>,
    flows: Flows,
    tasks: JoinSet<()>,
}

impl Traffic {
    pub(super) async fn new(seed: u64, mbit: u64, rtt: Duration, configs: &[Config]) -> Self {
        Self::with(seed, mbit, rtt, configs, false).await
    }

    /// With `has_tunnel`, node 0 has no UDP, and node 1 is its server.
    pub(super) async fn with(seed: u64, mbit: u64, rtt: Duration, configs: &[Config], has_tunnel: bool) -> Self {
        let world = World::new(seed);
        let hosts = 1..=configs.len() as u8;
        if has_tunnel {
            world.network.block_udp(kit::ip(1), true);
            world.network.set_conditions_between(kit::ip(1), kit::ip(2), path(mbit, rtt));
            world.network.set_conditions_between(kit::ip(2), kit::ip(1), path(mbit, rtt));
        } else {
            world.network.set_conditions(path(mbit, rtt));
        }
        let builders = hosts.zip(configs).map(|(host, config)| {
            let builder = world.builder("n", host).config(config.clone());
            match host {
                1 if has_tunnel => builder.tunnel("ws://10.0.0.2"),
                2 if has_tunnel => builder.listen_for_tunnels(([0, 0, 0, 0], 80).into()),
                _ => builder,
            }
        });
        // The first node is the seed, so it must accept connections.
        let mut builders: Vec<_> = builders.collect();
        builders.rotate_left(has_tunnel.into());
        let mut nodes = start_cluster(builders).await;
        nodes.rotate_right(has_tunnel.into());
        let flows = Flows::default();
        for node in &nodes {
            serve(node, &flows).unwrap();
        }
        Self { _world: world, nodes, flows, tasks: JoinSet::new() }
    }

    pub(super) fn start(&mut self, plan: Plan) -> Arc<Flow> {
        let mut flows = self.flows.0.lock().unwrap();
        let flow = Arc::new(Flow {
            id: flows.len() as u32,
            plan,
            read: watch::Sender::new(0),
            started: Mutex::new(Instant::now()),
            latencies: Mutex::default(),
        });
        flows.push(flow.clone());
        let running = run(flow.clone(), self.nodes[plan.from].clone(), self.nodes[plan.to].clone());
        self.tasks.spawn(async move {
            let outcome = running.await;
            assert!(outcome.is_ok() || plan.reader == Reader::Dropped, "{plan:?}: {outcome:?}");
        });
        flow
    }

    pub(super) fn start_many(&mut self, count: usize, plan: Plan) -> Vec<Arc<Flow>> {
        (0..count).map(|_| self.start(plan)).collect()
    }

    /// Panics if a flow has failed or a session has ended.
    pub(super) fn check(&mut self) {
        for node in &self.nodes {
            assert_eq!(node.stats().events.sessions_ended, 0, "a session has ended");
        }
        while let Some(task) = self.tasks.try_join_next() {
            task.unwrap();
        }
    }

    /// Ends all flows.
    pub(super) async fn stop(&mut self) {
        self.check();
        self.tasks.shutdown().await;
    }
}

fn serve(node: &Node, all: &Flows) -> Outcome {
    let flows = all.clone();
    node.handle(PUT, move |value| {
        let flow = flows.get(u32::from_le_bytes(*value.first_chunk().unwrap()));
        async move { flow.consume(value).await }
    })?;
    let flows = all.clone();
    node.handle_inline(GET, move |(id, number)| flows.get(id).value(number))?;
    let flows = all.clone();
    node.handle_client_stream(UPLOAD, move |id, mut values| {
        let flow = flows.get(id);
        async move {
            while flow.wants_more().await {
                flow.consume(values.next().await.unwrap().unwrap()).await;
            }
        }
    })?;
    let flows = all.clone();
    node.handle_stream(DOWNLOAD, move |id, mut values| {
        let flow = flows.get(id);
        async move {
            let mut numbers = 0;
            while let Some(value) = flow.next(&mut numbers).await {
                values.send(value).await.unwrap();
            }
            Ok(())
        }
    })?;
    let flows = all.clone();
    node.handle_bidi_stream(PIPE, move |id, values, _responses| {
        let flow = flows.get(id);
        async move {
            let mut reader = values.into_reader();
            while flow.wants_more().await {
                let mut value = vec![0; flow.plan.size];
                reader.read_exact(&mut value).await.unwrap();
                flow.consume(value.into()).await;
            }
            Ok(())
        }
    })?;
    Ok(())
}

async fn run(flow: Arc<Flow>, from: Node, to: Node) -> Outcome {
    let mut numbers = 0;
    match flow.plan.kind {
        Kind::Message | Kind::TrySend | Kind::Broadcast => send_messages(&flow, &from, &to).await?,
        Kind::Actor => {
            let consumer = ConsumerClient::new(&from, to.spawn(Consumer(flow.clone())).await?);
            while let Some(value) = flow.next(&mut numbers).await {
                consumer.consume(value).timeout(DAY).await?;
            }
        }
        Kind::Request => {
            while let Some(value) = flow.next(&mut numbers).await {
                from.call(to.name(), PUT, value).timeout(DAY).await?;
            }
        }
        Kind::Response => {
            while flow.next(&mut numbers).await.is_some() {
                let value = to.call(from.name(), GET, (flow.id, numbers - 1)).timeout(DAY).await?;
                flow.consume(value).await;
            }
        }
        Kind::Cast => {
            while let Some(value) = flow.next(&mut numbers).await {
                from.call(to.name(), PUT, value).timeout(DAY).cast().await?;
            }
        }
        Kind::Upload => {
            let (mut values, response) = from.call_client_stream(to.name(), UPLOAD, flow.id).start_timeout(DAY).await?;
            while let Some(value) = flow.next(&mut numbers).await {
                values.send(value).await?;
            }
            values.finish()?;
            response.await?;
        }
        Kind::Download => {
            let mut values = to.call_stream(from.name(), DOWNLOAD, flow.id).timeout(DAY).await?;
            while flow.wants_more().await {
                let value = values.next().await.ok_or("the stream ended early")??;
                flow.consume(value).await;
            }
        }
        Kind::Pipe => {
            let (values, mut responses) = from.call_bidi_stream(to.name(), PIPE, flow.id).start_timeout(DAY).await?;
            let mut writer = values.into_writer();
            while let Some(value) = flow.next(&mut numbers).await {
                writer.write_all(&value).await?;
            }
            writer.shutdown().await?;
            responses.next().await.transpose()?;
        }
    }
    Ok(())
}

async fn send_messages(flow: &Flow, from: &Node, to: &Node) -> Outcome {
    let mailbox = to.mailbox::<Bytes>();
    let address = mailbox.address().bind(from);
    let group = Group::parse(format!("flow{}", flow.id))?;
    if flow.plan.kind == Kind::Broadcast {
        to.groups().join(group.clone(), &mailbox)?;
        until("the member is known", || from.groups().count(group.clone()) == 1).await;
    }
    from.connect(to.name()).await?;
    let sending = async {
        let mut numbers = 0;
        while let Some(value) = flow.next(&mut numbers).await {
            match flow.plan.kind {
                Kind::TrySend => address.try_send(value).map_err(|rejected| rejected.error)?,
                Kind::Broadcast => {
                    let report = from.groups().broadcast(group.clone(), &value).timeout(DAY).await?;
                    assert_eq!(report.get(address.id()), Some(Delivery::Delivered), "{:?}", flow.plan);
                }
                _ => address.send(value).await?,
            }
        }
        Outcome::Ok(())
    };
    let reading = async {
        flow.read_mailbox(mailbox).await;
        Ok(())
    };
    tokio::try_join!(biased; sending, reading)?;
    Ok(())
}
