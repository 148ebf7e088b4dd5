//! Seeded searches for messages to many mailboxes.

mod freshness;

use std::future::{IntoFuture, poll_fn};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use distribute::groups::Delivery;
use distribute::internals::limits::used_budgets;
use distribute::sim::Conditions;
use distribute::{Address, Bytes, Config, Group, Mailbox, Message, Node, ReplyTo};
use fastrand::Rng;
use kit::{World, config_without_probes, ip, millis, secs, start_cluster, until, within};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::search::{for_each_seed, pick};

const MIB: usize = 1 << 20;
const ROOM: Group<Line> = Group::new("room");

/// The last message to each mailbox.
const END: u32 = u32::MAX;

#[derive(Serialize, Deserialize, Message)]
struct Line(u32, Bytes, Option<ReplyTo<()>>);

fn line(number: u32, size: usize) -> Line {
    Line(number, vec![number as u8; size].into(), None)
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    SendAll,
    ImpatientSendAll,
    Broadcast,
    UnconfirmedBroadcast,
    Send,
    Cast,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Reader {
    Waiting,
    Slow,
    /// Starts after half a minute.
    Paused,
}

/// State of the sender towards the nodes of the members.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Start {
    Connected,
    IdleSession,
    NewClient,
    LargeCluster,
    /// Unread mailboxes of other senders have used up the memory of the receiver.
    Crowded,
}

/// Its messages fit each mailbox, so none may be skipped.
#[derive(Debug)]
struct Program {
    members: usize,
    readers: Vec<Reader>,
    ways: Vec<Way>,
    max_size: usize,
    messages: u32,
    /// Number of operations that start before any of them is awaited.
    overlap: usize,
    seed: u64,
}

impl Program {
    fn draw(rng: &mut Rng, start: Start) -> Self {
        let members = pick(rng, &[1, 1, 3, 3, 40, 40, 2000, 8200]);
        let max_size = pick(rng, &[8, 500, 1000, 5000, 33_000, 100_000]).min(64 * MIB / members / 4);
        let messages = pick(rng, &[20, 200, 1000])
            .min(80_000 / members)
            .min(4 * MIB / max_size)
            .min(128 * MIB / members / max_size);
        let mut ways = vec![Way::SendAll, Way::Broadcast, Way::Send, Way::Cast];
        let mut readers = vec![Reader::Waiting];
        if start != Start::Crowded {
            ways.extend([Way::ImpatientSendAll, Way::UnconfirmedBroadcast]);
            readers.extend([Reader::Slow, Reader::Paused]);
        }
        let ways = (0..rng.usize(1..6)).map(|_| pick(rng, &ways)).collect();
        let readers = (0..rng.usize(1..4)).map(|_| pick(rng, &readers)).collect();
        let overlap = pick(rng, &[1, 20, 1000]);
        Self { members, readers, ways, max_size, messages: messages as u32, overlap, seed: rng.u64(..) }
    }

    fn join(&self, nodes: &[Node]) -> Vec<Mailbox<Line>> {
        nodes.iter().cycle().take(self.members).map(join).collect()
    }

    /// Returns the numbers that each member has read.
    async fn run(&self, sender: &Node, members: Vec<Mailbox<Line>>) -> Vec<Vec<u32>> {
        let addresses: Vec<_> = members.iter().map(|member| member.address().bind(sender)).collect();
        let readers = members.into_iter().zip(self.readers.iter().cycle());
        let readers: Vec<_> = readers.map(|(member, reader)| tokio::spawn(read(member, *reader))).collect();
        let mut rng = Rng::with_seed(self.seed);
        let mut running = JoinSet::new();
        for number in 0..self.messages {
            let message = line(number, pick(&mut rng, &[self.max_size, self.max_size, 8]));
            let to = addresses[rng.usize(..addresses.len().min(3))].clone();
            let mut sending = Box::pin(send(pick(&mut rng, &self.ways), sender.clone(), to, message));
            if poll_once(sending.as_mut()).await.is_pending() {
                running.spawn(sending);
            }
            if running.len() >= self.overlap {
                std::mem::take(&mut running).join_all().await;
            }
        }
        running.join_all().await;
        for address in addresses {
            tokio::spawn(async move { address.send(line(END, 0)).await.unwrap() });
        }
        let mut numbers = Vec::new();
        for reader in readers {
            numbers.push(reader.await.unwrap());
        }
        numbers
    }
}

async fn poll_once<F: Future>(mut future: Pin<&mut F>) -> Poll<F::Output> {
    poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await
}

fn join(node: &Node) -> Mailbox<Line> {
    let mailbox = node.mailbox();
    node.groups().join(ROOM, &mailbox).unwrap();
    mailbox
}

async fn send(way: Way, sender: Node, to: Address<Line>, message: Line) {
    let groups = sender.groups();
    match way {
        Way::SendAll => _ = groups.send_all(ROOM, &message).await.unwrap(),
        Way::ImpatientSendAll => _ = groups.send_all(ROOM, &message).patience(Duration::ZERO).await.unwrap(),
        Way::Broadcast => _ = groups.broadcast(ROOM, &message).await.unwrap(),
        Way::UnconfirmedBroadcast => _ = groups.broadcast(ROOM, &message).timeout(Duration::ZERO).await.unwrap(),
        Way::Send => to.send(message).await.unwrap(),
        Way::Cast => {
            to.call(move |reply_to| Line(message.0, message.1, Some(reply_to))).timeout(secs(600)).cast().await.unwrap()
        }
    }
}

async fn read(mut member: Mailbox<Line>, reader: Reader) -> Vec<u32> {
    if reader == Reader::Paused {
        sleep(secs(30)).await;
    }
    let mut numbers = Vec::new();
    while let Some(Line(number, body, _)) = member.recv().await
        && number != END
    {
        assert_eq!(body.last(), Some(&(number as u8)));
        numbers.push(number);
        if reader == Reader::Slow {
            sleep(millis(10)).await;
        }
    }
    numbers
}

/// Sends more to unread mailboxes of a node than it has memory for.
async fn crowd(rng: &mut Rng, node: &Node, peers: &[Node]) -> (Vec<Mailbox<Bytes>>, JoinSet<()>) {
    let (count, size) = pick(rng, &[(1, 5_000_000), (30, 200_000), (300, 20_000)]);
    let mailboxes: Vec<_> = (0..count).map(|_| node.mailbox()).collect();
    let body = Bytes::from(vec![0; size]);
    let mut senders = JoinSet::new();
    for address in peers.iter().flat_map(|peer| mailboxes.iter().map(|mailbox| mailbox.address().bind(peer))) {
        let body = body.clone();
        senders.spawn(async move { while address.send(body.clone()).await.is_ok() {} });
    }
    sleep(secs(20)).await;
    let unread: u64 = node.stats().peers.iter().map(|peer| peer.queues.unread).sum();
    assert!((4 * MIB..12 * MIB).contains(&(unread as usize)), "{unread} unread bytes");
    (mailboxes, senders)
}

fn draw_path(rng: &mut Rng) -> Conditions {
    let path = Conditions::default().latency(millis(pick(rng, &[1, 20, 75])));
    if rng.u8(..4) == 0 { path.loss(0.01).reorder(0.01) } else { path }
}

async fn wait_for_empty_budgets(node: &Node) {
    let is_of_messages = |(name, _): &(String, usize)| matches!(&**name, "MailboxWindows" | "LargeMessages");
    until("the credit is returned", || !used_budgets(node).iter().any(is_of_messages)).await;
}

async fn compare_with_one_node(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let starts = [Start::Connected, Start::IdleSession, Start::NewClient, Start::LargeCluster, Start::Crowded];
    let start = starts[seed as usize % starts.len()];
    let mut program = Program::draw(&mut rng, start);
    let world = World::new(seed);
    world.network.set_conditions(draw_path(&mut rng));
    let mut config = Config::default();
    let (size, hosts) = match start {
        Start::Connected => (3, rng.usize(1..=3)),
        Start::NewClient => (6, 6),
        Start::IdleSession => {
            config = config_without_probes();
            (2, 1)
        }
        Start::LargeCluster => {
            program.members = program.members.min(40);
            (36, 35)
        }
        Start::Crowded => (4, 1),
    };
    println!("seed {seed}: {start:?}, {program:?}");
    let mut configs = vec![config; size];
    if start == Start::Crowded {
        configs[0].memory_budget = Some(137 * MIB);
    }
    let nodes = start_cluster(configs.into_iter().zip(1..).map(|(it, host)| world.builder("n", host).config(it))).await;
    let members = program.join(&nodes[..hosts]);
    let mut sender = nodes[size - 1].clone();
    until("the members are known", || sender.groups().count(ROOM) == program.members).await;
    let mut unread = None;
    match start {
        Start::Connected | Start::LargeCluster => {}
        Start::IdleSession => until("the connection closes", || sender.stats().peers[0].connection.is_none()).await,
        Start::NewClient => {
            sender = world.builder("client", 100).client().join(sender.name()).start().await.unwrap();
            sender.ready().await.unwrap();
        }
        Start::Crowded => unread = Some(crowd(&mut rng, &nodes[0], &nodes[1..]).await),
    }
    let received = within(secs(600), program.run(&sender, members)).await;
    drop(unread);
    for node in &nodes {
        wait_for_empty_budgets(node).await;
    }
    drop((nodes, sender));

    let alone = [World::new(seed).node("alone", 1).await];
    alone[0].ready().await.unwrap();
    let expected = program.run(&alone[0], program.join(&alone)).await;
    for (member, (received, expected)) in received.iter().zip(&expected).enumerate() {
        assert!(expected.is_sorted(), "member {member} on one node: {expected:?}");
        assert!(received == expected, "member {member} has {} of {}: {received:?}", received.len(), expected.len());
    }
}

#[test]
#[ignore = "slow"]
fn remote_members_receive_the_same_as_local_ones() {
    for_each_seed(0..15, compare_with_one_node);
}

/// Reads with random pauses, and checks that each gap is announced. Returns the numbers.
async fn read_with_gaps(mut member: Mailbox<Line>, mut rng: Rng, messages: u32) -> Vec<u32> {
    let pause = millis(pick(&mut rng, &[0, 30, 400, 3000]));
    let mut numbers: Vec<u32> = Vec::new();
    loop {
        let number = member.recv().await.unwrap().0.min(messages);
        let expected = numbers.last().map_or(0, |last| last + 1);
        assert_eq!(u64::from(expected) + member.take_missed(), u64::from(number), "{member:?}");
        if number == messages {
            return numbers;
        }
        numbers.push(number);
        if rng.u8(..20) == 0 {
            sleep(pause).await;
        }
    }
}

/// Mailboxes and budgets overflow, futures are dropped, paths fail, and sessions end. No member is declared dead.
async fn account_for_gaps(seed: u64) {
    const MESSAGES: u32 = 400;
    let mut rng = Rng::with_seed(seed);
    let world = World::new(seed);
    world.network.set_conditions(draw_path(&mut rng));
    let mut config = config_without_probes();
    config.mailbox_capacity = pick(&mut rng, &[1, 16, 1024]);
    config.idle_timeout = secs(pick(&mut rng, &[1, 60]));
    config.flow_control.send_buffer_size = pick(&mut rng, &[20_000, MIB]);
    config.flow_control.window_budget = pick(&mut rng, &[0, 200_000, 256 * MIB]);
    config.flow_control.large_message_budget_per_peer = pick(&mut rng, &[0, 200_000, 32 * MIB]);
    let has_faults = rng.bool();
    let nodes = start_cluster((1..=2).map(|host| world.builder("n", host).config(config.clone()))).await;
    let groups = nodes[0].groups();
    let members = [0, 0, 1, 1, 1, 1].map(|node| join(&nodes[node]));
    until("the members are known", || groups.count(ROOM) == members.len()).await;
    let readers = members.map(|member| (member.address(), tokio::spawn(read_with_gaps(member, rng.fork(), MESSAGES))));
    let mut running = JoinSet::new();
    let mut results = Vec::new();
    let overlap = pick(&mut rng, &[1, 5, 50]);
    for number in 0..MESSAGES {
        if has_faults && rng.u8(..100) == 0 {
            world.network.cut(ip(1), ip(2));
            let (network, time) = (world.network.clone(), secs(pick(&mut rng, &[1, 4, 30])));
            tokio::spawn(async move {
                sleep(time).await;
                network.heal_all();
            });
        }
        if rng.u8(..10) == 0 {
            sleep(millis(pick(&mut rng, &[10, 200, 3000]))).await;
        }
        assert_eq!(groups.count(ROOM), readers.len());
        let message = line(number, pick(&mut rng, &[8, 8, 1000, 5000, 5000, 70_000]));
        let wait = millis(pick(&mut rng, &[0, 100, 1000, 1000]));
        let send_all = groups.send_all(ROOM, &message).patience(wait).into_future();
        let broadcast = groups.broadcast(ROOM, &message).timeout(wait).into_future();
        let has_report = rng.u8(..4) == 0;
        let mut sending = Box::pin(timeout(millis(pick(&mut rng, &[5, 600_000, 600_000])), async move {
            let outcomes = match has_report {
                true => broadcast.await.unwrap().iter().map(|(member, outcome)| (member.clone(), outcome)).collect(),
                false => send_all.await.unwrap().skipped().to_vec(),
            };
            (number, outcomes)
        }));
        match poll_once(sending.as_mut()).await {
            Poll::Ready(result) => results.push(result),
            Poll::Pending => _ = running.spawn(sending),
        }
        if running.len() >= overlap || number == MESSAGES - 1 {
            results.extend(within(secs(120), std::mem::take(&mut running).join_all()).await);
        }
    }
    // All cuts heal, and all timeouts of their sessions pass.
    sleep(secs(120)).await;
    let mut missed = 0;
    for (address, reader) in readers {
        within(secs(120), address.bind(&nodes[0]).send(line(END, 0))).await.unwrap();
        let numbers = within(secs(120), reader).await.unwrap();
        missed += u64::from(MESSAGES) - numbers.len() as u64;
        for (number, outcomes) in results.iter().flatten() {
            let has_arrived = numbers.binary_search(number).is_ok();
            match outcomes.iter().find(|(member, _)| member == address.id()).map(|(_, outcome)| *outcome) {
                None | Some(Delivery::Delivered) => assert!(has_arrived || has_faults, "{number} is lost"),
                Some(Delivery::Unconfirmed) => {}
                Some(outcome) => assert!(!has_arrived, "{number} was reported as {outcome:?}"),
            }
        }
    }
    let skipped = nodes[0].stats().traffic.skipped;
    println!("seed {seed}: {missed} missed, {skipped} counted");
    assert!(skipped == missed || has_faults && skipped > missed);
    wait_for_empty_budgets(&nodes[1]).await;
}

#[test]
#[ignore = "slow"]
fn each_missed_broadcast_is_known_to_its_sender_and_its_member() {
    for_each_seed(0..15, account_for_gaps);
}
