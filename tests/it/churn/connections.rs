//! Connections that fail one by one or repeatedly. Other nodes are not affected, and traffic stays bounded.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distribute::error::SendError;
use distribute::membership::{MemberChange, MemberEvent};
use distribute::node::SessionChange;
use distribute::registry::NameFamily;
use distribute::{Node, NodeId, Subscription};
use kit::{Sessions, World, ip, lossy, millis, secs};
use tokio::time::{Instant, sleep, timeout};

const NODES: u8 = 10;

/// Starts nodes on hosts 1 to `size`, and waits until their state is synchronized.
async fn cluster(world: &World, size: u8) -> Vec<Node> {
    let nodes = world.cluster(size).await;
    sleep(secs(30)).await;
    nodes
}

/// Membership and session events of one node.
struct Observer {
    members: Subscription<MemberEvent>,
    sessions: Sessions,
}

impl Observer {
    fn of(node: &Node) -> Self {
        Self { members: node.membership().subscribe(), sessions: Sessions::of(node) }
    }

    /// Waits for the death of this member. Panics if another member dies or leaves.
    async fn wait_for_death(&mut self, lost: &NodeId) {
        loop {
            match self.members.next().await.expect("the node is running") {
                MemberEvent::Change(MemberChange::Died { member, .. }) if member.id == *lost => return,
                event => assert_not_dead_or_left(&event),
            }
        }
    }

    /// Panics if another member has died or left, or if a session with another node has ended.
    async fn assert_no_other_loss(&mut self, lost: &NodeId) {
        while let Ok(event) = timeout(millis(1), self.members.next()).await {
            assert_not_dead_or_left(&event.expect("the node is running"));
        }
        while let Ok(event) = timeout(millis(1), self.sessions.next()).await {
            match event.expect("the node is running") {
                SessionChange::Up(_) => {}
                SessionChange::Down { node, .. } if node == *lost => {}
                event => panic!("{event:?}"),
            }
        }
    }
}

fn assert_not_dead_or_left(event: &MemberEvent) {
    use MemberChange::{Joined, Refuted, Suspected, Updated};
    match event {
        MemberEvent::Snapshot(_) | MemberEvent::Change(Refuted(_) | Joined(_) | Suspected { .. } | Updated(_)) => {}
        event => panic!("{event:?}"),
    }
}

/// Traffic of several nodes.
#[derive(Clone, Copy, Debug)]
struct Traffic {
    /// Membership packets.
    packets: u64,
    /// Connections that the membership protocol requested.
    dials: u64,
    /// Datagrams of all kinds.
    datagrams: u64,
    /// Datagrams that were dropped by a partition.
    dropped: u64,
}

impl Traffic {
    fn of(world: &World, nodes: &[Node]) -> Self {
        let counters = world.network.stats();
        let (mut packets, mut dials) = (0, 0);
        for node in nodes {
            let counters = node.stats().membership;
            packets += counters.packets_sent;
            dials += counters.dials;
        }
        Self { packets, dials, datagrams: counters.sent, dropped: counters.cut }
    }

    fn since(self, before: Self) -> Self {
        Self {
            packets: self.packets - before.packets,
            dials: self.dials - before.dials,
            datagrams: self.datagrams - before.datagrams,
            dropped: self.dropped - before.dropped,
        }
    }
}

/// One of ten nodes drops out. The others declare only this node dead, and their traffic grows at most in proportion to
/// the number of nodes.
async fn one_drops_out(world: World, host: u8, drop_out: impl AsyncFnOnce(&World)) {
    let mut nodes = cluster(&world, NODES).await;
    let (index, others) = (usize::from(host - 1), u64::from(NODES - 1));
    let lost = nodes.remove(index);
    let before = Traffic::of(&world, &nodes);
    sleep(secs(60)).await;
    let baseline = Traffic::of(&world, &nodes).since(before);

    let mut observers: Vec<_> = nodes.iter().map(Observer::of).collect();
    let (before, started) = (Traffic::of(&world, &nodes), Instant::now());
    drop_out(&world).await;
    for observer in &mut observers {
        timeout(secs(60), observer.wait_for_death(&lost.id())).await.expect("the death is reported");
    }
    println!("all nodes reported the death after {:?}", started.elapsed());
    sleep(secs(60) - started.elapsed()).await;
    let minute = Traffic::of(&world, &nodes).since(before);
    println!("idle minute: {baseline:?}\nminute of the failure: {minute:?}");
    sleep(secs(60)).await;
    for (node, observer) in nodes.iter().zip(&mut observers) {
        observer.assert_no_other_loss(&lost.id()).await;
        assert_eq!(node.membership().alive().len(), nodes.len());
        assert!(!node.sessions().contains(&lost.id()));
    }
    assert!(minute.dials <= baseline.dials + 4 * others, "too many dials: {minute:?}");
    assert!(minute.packets <= baseline.packets + 60 * others, "too many membership packets: {minute:?}");
    assert!(minute.dropped <= baseline.dropped + 200 * others, "too many datagrams to the dead node: {minute:?}");
}

#[tokio::test(start_paused = true)]
async fn only_gradually_disconnected_node_is_declared_dead() {
    one_drops_out(World::new(151), NODES, async |world| {
        for other in 1..NODES {
            world.network.cut(ip(NODES), ip(other));
            sleep(secs(2) / u32::from(NODES - 1)).await;
        }
    })
    .await;
}

/// The node that dies is the seed of all others.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn only_crashed_node_is_declared_dead_under_packet_loss() {
    let world = World::new(152);
    world.network.set_conditions(lossy());
    one_drops_out(world, 1, async |world| {
        for other in 2..=NODES {
            world.network.cut(ip(1), ip(other));
        }
    })
    .await;
}

/// Sends messages for ever, and continues after errors.
async fn send_forever(remote: distribute::Address<u64>, session_ends: Arc<AtomicU64>) {
    for n in 0.. {
        match remote.send(n).await {
            Ok(()) => {}
            Err(SendError::SessionEnded(_)) => drop(session_ends.fetch_add(1, Ordering::Relaxed)),
            Err(SendError::NotConnected { .. }) => {}
            Err(error) => panic!("{error:?}"),
        }
        sleep(millis(10)).await;
    }
}

/// One connection in a cluster of four nodes fails 250 times in half a minute, by short partitions and by disconnects.
/// The number of tasks stays bounded, the other nodes register names as fast as usual, up and down events alternate,
/// and no member is declared dead. Afterwards, all nodes agree.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn flapping_connection_does_not_affect_other_nodes() {
    const FLAPS: u64 = 250;
    const MAX_REGISTRATION_TIME: Duration = Duration::from_secs(2);
    let names: NameFamily<u64> = NameFamily::new("number");
    let world = World::new(153);
    let nodes = cluster(&world, 4).await;
    let (a, b) = (&nodes[0], &nodes[1]);
    let (mut at_a, mut at_b) = (a.mailbox::<u64>(), b.mailbox::<u64>());
    let session_ends = Arc::new(AtomicU64::new(0));
    let senders = [(&at_a, b), (&at_b, a)]
        .map(|(inbox, from)| tokio::spawn(send_forever(inbox.address().bind(from), session_ends.clone())));
    sleep(secs(5)).await;
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let usual_tasks = tasks();
    let mut observers: Vec<_> = nodes.iter().map(Observer::of).collect();

    let registering = {
        let others = [nodes[2].clone(), nodes[3].clone()];
        tokio::spawn(async move {
            let mut slowest = Duration::ZERO;
            let mailboxes = others.each_ref().map(|node| node.mailbox::<u64>());
            for n in 0..usize::MAX {
                let (node, mailbox) = (&others[n % 2], &mailboxes[n % 2]);
                let started = Instant::now();
                let registration = node.registry().register(names.name(n).unwrap(), mailbox).await.unwrap();
                slowest = slowest.max(started.elapsed());
                if n >= 300 {
                    return (n, slowest);
                }
                registration.unregister().await.unwrap();
                sleep(millis(100) - started.elapsed().min(millis(100))).await;
            }
            (0, slowest)
        })
    };

    let mut rng = fastrand::Rng::with_seed(153);
    let (mut last, mut max_tasks, mut received) = ([None; 2], 0, 0);
    let started = Instant::now();
    for flap in 0..FLAPS {
        match flap % 4 {
            0 => a.disconnect(b.name()).await,
            2 => b.disconnect(a.name()).await,
            _ => {
                world.network.cut(ip(1), ip(2));
                sleep(millis(rng.u64(1..110))).await;
                world.network.heal(ip(1), ip(2));
            }
        }
        sleep_until_flap(started, flap + 1).await;
        max_tasks = max_tasks.max(tasks());
        for (inbox, last) in [&mut at_a, &mut at_b].into_iter().zip(&mut last) {
            while let Ok(n) = inbox.try_recv() {
                assert!(last.replace(n).is_none_or(|last| last < n), "{n} after {last:?}");
                received += 1;
            }
        }
    }
    assert!(started.elapsed() < secs(31), "{:?}", started.elapsed());
    let (registered, slowest) = registering.await.unwrap();
    println!("{registered} names were registered, the slowest in {slowest:?}");
    assert!(slowest < MAX_REGISTRATION_TIME, "{slowest:?}");
    println!("{received} messages arrived, {session_ends:?} sessions ended; {usual_tasks} tasks, at most {max_tasks}");
    assert!(session_ends.load(Ordering::Relaxed) >= FLAPS / 4 && received > 500);
    assert!(max_tasks < usual_tasks + 50, "{max_tasks} tasks, of {usual_tasks}");

    // Afterwards, the two nodes exchange messages again and all nodes agree.
    let deadline = Instant::now() + secs(10);
    let exchange = async {
        let (n, m) = tokio::join!(at_a.recv(), at_b.recv());
        assert!(n.is_some() && m.is_some());
    };
    timeout(secs(10), exchange).await.expect("messages arrive again");
    senders.iter().for_each(tokio::task::JoinHandle::abort);
    let entries = nodes[2].registry().entries();
    for (node, observer) in nodes.iter().zip(&mut observers) {
        while node.registry().entries() != entries || tasks() >= usual_tasks + 50 {
            assert!(Instant::now() < deadline, "{} tasks, {:?}", tasks(), node.registry().entries());
            sleep(millis(100)).await;
        }
        assert_eq!(node.membership().members().len(), nodes.len());
        assert_eq!(node.membership().alive().len(), nodes.len());
        let mut up = std::collections::BTreeSet::new();
        let mut downs = 0;
        while let Ok(event) = timeout(millis(1), observer.sessions.next()).await {
            match event.expect("the node is running") {
                SessionChange::Up(peer) => assert!(up.insert(peer)),
                SessionChange::Down { node: peer, .. } => {
                    assert!(up.remove(&peer));
                    downs += 1;
                }
                event => panic!("{event:?}"),
            }
        }
        assert_eq!(up.into_iter().collect::<Vec<_>>(), node.sessions());
        let is_affected = [a.id(), b.id()].contains(&node.id());
        assert!(if is_affected { downs >= FLAPS / 4 } else { downs == 0 }, "{node:?} reported {downs} ended sessions");
        observer.assert_no_other_loss(&node.id()).await;
    }
}

/// Waits for the start of a flap. Flaps start 120 ms apart.
async fn sleep_until_flap(started: Instant, flap: u64) {
    tokio::time::sleep_until(started + millis(120 * flap)).await;
}
