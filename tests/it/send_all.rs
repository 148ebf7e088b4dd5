//! Broadcasts that wait for space: their pace, their patience and their gaps.

#[cfg(feature = "full")]
mod pace;

use std::ops::Range;
use std::time::Duration;

use distribute::groups::{Delivery, SendAllReport};
use distribute::sim::Conditions;
use distribute::{Actor, ActorContext, Bytes, Config, Group, Mailbox, Node};
use kit::{World, config_without_probes, ip, millis, secs, start_cluster, until, within};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

const ROOM: Group<Bytes> = Group::new("room");
const RTT: Duration = Duration::from_millis(40);

/// Number of messages of [`SIZE`] bytes that fill a mailbox of [`small_mailboxes`]. They exceed the initial window.
const CAPACITY: u32 = 32;
const SIZE: usize = 1000;

fn small_mailboxes() -> Config {
    let mut config = config_without_probes();
    config.mailbox_capacity = CAPACITY as usize;
    config
}

/// The first node sends.
struct Room {
    world: World,
    nodes: Vec<Node>,
}

impl Room {
    async fn new(size: u8, config: Config) -> Self {
        let world = World::new(1);
        world.network.set_conditions(Conditions::default().latency(RTT / 2));
        let nodes = start_cluster((1..=size).map(|host| world.builder("n", host).config(config.clone()))).await;
        Self { world, nodes }
    }

    async fn join_many(&self, node: usize, count: usize) -> Vec<Mailbox<Bytes>> {
        let total = self.nodes[0].groups().count(ROOM) + count;
        let mailboxes: Vec<_> = (0..count).map(|_| self.nodes[node].mailbox()).collect();
        for mailbox in &mailboxes {
            self.nodes[node].groups().join(ROOM, mailbox).unwrap();
        }
        until("the members are known", || self.nodes[0].groups().count(ROOM) == total).await;
        mailboxes
    }

    async fn join(&self, node: usize) -> Mailbox<Bytes> {
        self.join_many(node, 1).await.remove(0)
    }

    async fn send(&self, number: u32, size: usize) -> SendAllReport {
        within(secs(300), self.nodes[0].groups().send_all(ROOM, &value(number, size))).await.unwrap()
    }

    /// Returns the number of skipped messages.
    async fn send_many(&self, numbers: Range<u32>, size: usize) -> usize {
        let mut skipped = 0;
        for number in numbers {
            skipped += self.send(number, size).await.skipped().len();
        }
        skipped
    }

    /// Returns the longest time that one message has waited. No member may be skipped.
    async fn longest_wait(&self, numbers: Range<u32>, size: usize) -> Duration {
        let mut longest = Duration::ZERO;
        for number in numbers {
            let start = Instant::now();
            assert_eq!(self.send(number, size).await.skipped(), []);
            longest = longest.max(start.elapsed());
        }
        longest
    }

    fn skipped(&self) -> u64 {
        self.nodes[0].stats().traffic.skipped
    }

    async fn wait_for_idle_close(&self) {
        until("the connections close", || self.nodes[0].stats().peers.iter().all(|it| it.connection.is_none())).await;
    }
}

fn value(number: u32, size: usize) -> Bytes {
    let mut value = vec![0; size];
    value[..4].copy_from_slice(&number.to_le_bytes());
    value.into()
}

/// Returns the number of the next message, and the gap before it.
async fn next(member: &mut Mailbox<Bytes>) -> (u32, u64) {
    let value = within(secs(300), member.recv()).await.unwrap();
    (u32::from_le_bytes(value[..4].try_into().unwrap()), member.take_missed())
}

async fn expect(member: &mut Mailbox<Bytes>, numbers: Range<u32>, pause: Duration) {
    for number in numbers {
        assert_eq!(next(member).await, (number, 0));
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }
}

fn spawn_reader(mut member: Mailbox<Bytes>, messages: u32, pause: Duration) -> JoinHandle<()> {
    tokio::spawn(async move { expect(&mut member, 0..messages, pause).await })
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn loop_sends_20_000_messages_per_second_on_a_long_path() {
    let room = Room::new(4, Config::default()).await;
    let mut readers = Vec::new();
    for node in 1..4 {
        readers.push(spawn_reader(room.join(node).await, 30_000, Duration::ZERO));
    }
    let start = Instant::now();
    assert_eq!(room.send_many(0..30_000, 74).await, 0);
    for reader in readers {
        reader.await.unwrap();
    }
    let rate = 30_000.0 / start.elapsed().as_secs_f64();
    kit::print_measurement(format!("{rate:.0} broadcasts per second at a round trip of {RTT:?}"));
    assert!(rate >= 20_000.0);
}

#[tokio::test(start_paused = true)]
async fn member_is_skipped_only_if_its_pauses_exceed_the_patience() {
    for node in [0, 1] {
        let room = Room::new(2, small_mailboxes()).await;
        let reader = spawn_reader(room.join(node).await, 2 * CAPACITY, millis(990));
        assert_eq!(room.send_many(0..2 * CAPACITY, SIZE).await, 0);
        reader.await.unwrap();

        let room = Room::new(2, small_mailboxes()).await;
        let reader = spawn_reader(room.join(node).await, CAPACITY, millis(1400));
        assert!(room.send_many(0..2 * CAPACITY, SIZE).await >= CAPACITY as usize / 2);
        reader.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn silent_member_is_skipped_until_it_has_read_its_whole_backlog() {
    for node in [0, 1] {
        let room = Room::new(2, small_mailboxes()).await;
        let mut silent = room.join(node).await;
        let healthy = spawn_reader(room.join(node).await, 102, Duration::ZERO);
        let start = Instant::now();
        assert_eq!(room.send_many(0..100, SIZE).await, 68);
        assert!((secs(1)..millis(1600)).contains(&start.elapsed()), "{:?}", start.elapsed());

        expect(&mut silent, 0..CAPACITY - 1, Duration::ZERO).await;
        sleep(5 * RTT).await;
        let report = room.send(100, SIZE).await;
        assert_eq!((report.accepted(), report.skipped()), (1, &[(silent.id(), Delivery::Full)][..]));
        assert_eq!(next(&mut silent).await, (CAPACITY - 1, 0));
        sleep(RTT).await;
        assert_eq!(room.send(101, SIZE).await.accepted(), 2);
        assert_eq!((next(&mut silent).await, room.skipped()), ((101, 69), 69));
        healthy.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn patience_runs_from_the_first_unread_message() {
    for node in [0, 1] {
        let room = Room::new(2, small_mailboxes()).await;
        let mut member = room.join(node).await;
        // A long time without unread messages does not count.
        room.send(0, SIZE).await;
        sleep(secs(5)).await;
        expect(&mut member, 0..1, secs(5)).await;
        let reading = async {
            sleep(millis(900)).await;
            expect(&mut member, 1..41, Duration::ZERO).await;
        };
        assert_eq!(tokio::join!(room.send_many(1..41, SIZE), reading).0, 0);

        for number in 41..141 {
            let start = Instant::now();
            room.send(number, SIZE).await;
            assert_eq!(start.elapsed(), Duration::ZERO, "message {number}");
            sleep(millis(100)).await;
        }
        assert!(room.skipped() > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn messages_of_other_senders_count_as_progress() {
    let room = Room::new(2, small_mailboxes()).await;
    let mut member = room.join(1).await;
    kit::send_all(&member.address(), (0..10).map(|number| value(number, 4))).await.unwrap();
    let reading = expect(&mut member, 0..50, millis(700));
    assert_eq!(tokio::join!(room.send_many(10..50, SIZE), reading).0, 0);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn arriving_bytes_count_as_progress() {
    let room = Room::new(2, Config::wan()).await;
    let reader = spawn_reader(room.join(1).await, 5, Duration::ZERO);
    room.world.network.set_conditions(kit::transfer::path(4, RTT).loss(0.005));
    assert_eq!(room.send_many(0..5, 6_000_000).await, 0);
    reader.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn frozen_node_delays_the_others_once() {
    let room = Room::new(3, small_mailboxes()).await;
    let mut frozen = room.join(1).await;
    let healthy = spawn_reader(room.join(2).await, 401, Duration::ZERO);
    room.world.network.freeze(ip(2));
    let mut waited = Duration::ZERO;
    // The session ends meanwhile, and several dials fail.
    for first in (0..400).step_by(20) {
        let start = Instant::now();
        room.send_many(first..first + 20, SIZE).await;
        waited += start.elapsed();
        sleep(secs((first / 40).min(3).into())).await;
    }
    assert!((secs(1)..secs(2)).contains(&waited), "{waited:?}");
    assert_eq!(room.skipped(), 400);
    room.world.network.thaw(ip(2));
    room.nodes[0].connect(room.nodes[1].name()).await.unwrap();
    assert_eq!(room.send(400, SIZE).await.accepted(), 2);
    let mut accounted = 0;
    while accounted <= 400 {
        let (number, missed) = next(&mut frozen).await;
        assert_eq!(u64::from(number), accounted + missed);
        accounted += missed + 1;
    }
    healthy.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn failed_dial_is_reported_to_the_sender_and_the_member() {
    let room = Room::new(2, small_mailboxes()).await;
    let mut member = room.join(1).await;
    room.wait_for_idle_close().await;
    room.world.network.cut(ip(1), ip(2));
    let start = Instant::now();
    for number in 0..10 {
        assert_eq!(room.send(number, 4).await.skipped(), [(member.id(), Delivery::NotConnected)]);
    }
    assert_eq!(start.elapsed().as_secs(), Config::default().connect_timeout.as_secs());
    room.world.network.heal_all();
    member.address().bind(&room.nodes[0]).send(value(10, 4)).await.unwrap();
    assert_eq!((next(&mut member).await, room.skipped()), ((10, 10), 10));
}

#[tokio::test(start_paused = true)]
async fn dropped_future_withdraws_only_the_waiting_messages() {
    for node in [0, 1] {
        let room = Room::new(2, small_mailboxes()).await;
        let mut full = room.join(node).await;
        let healthy = spawn_reader(room.join(node).await, CAPACITY + 2, Duration::ZERO);
        room.send_many(0..CAPACITY, SIZE).await;
        let reading = async {
            sleep(millis(500)).await;
            expect(&mut full, 0..CAPACITY, Duration::ZERO).await;
        };
        let dropped = timeout(millis(400), room.send(CAPACITY, SIZE));
        let (dropped, later, ()) = tokio::join!(dropped, room.send(CAPACITY + 1, SIZE), reading);
        assert_eq!((dropped.is_err(), later.accepted()), (true, 2));
        assert_eq!((next(&mut full).await, room.skipped()), ((CAPACITY + 1, 1), 1));
        healthy.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn zero_patience_never_waits_and_does_not_affect_patient_broadcasts() {
    for node in [0, 1] {
        let room = Room::new(2, small_mailboxes()).await;
        let mut member = room.join(node).await;
        room.send_many(0..CAPACITY, SIZE).await;
        sleep(millis(400)).await;
        let start = Instant::now();
        let report = room.nodes[0].groups().send_all(ROOM, &value(CAPACITY, SIZE)).patience(Duration::ZERO).await;
        assert_eq!((report.unwrap().accepted(), start.elapsed()), (0, Duration::ZERO));
        tokio::join!(room.send(CAPACITY + 1, SIZE), expect(&mut member, 0..CAPACITY, millis(1)));
        assert_eq!(next(&mut member).await, (CAPACITY + 1, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn closed_mailbox_ends_the_wait() {
    for node in [0, 1] {
        let room = Room::new(2, small_mailboxes()).await;
        let member = room.join(node).await;
        let expected = [(member.id(), Delivery::MailboxClosed)];
        room.send_many(0..CAPACITY, SIZE).await;
        let (report, ()) = tokio::join!(within(5 * RTT, room.send(CAPACITY, SIZE)), async { drop(member) });
        assert_eq!((report.skipped(), room.skipped()), (&expected[..], 0));
    }
}

#[tokio::test(start_paused = true)]
async fn excluded_members_see_no_gap() {
    let room = Room::new(2, Config::default()).await;
    let mut members = [room.join(0).await, room.join(1).await, room.join(1).await];
    let groups = room.nodes[0].groups();
    assert_eq!(groups.send_all(ROOM, &value(0, 4)).local().await.unwrap().accepted(), 1);
    assert_eq!(
        groups.send_all(ROOM, &value(1, 4)).except(&members[2]).except(&members[0]).await.unwrap().accepted(),
        1
    );
    assert_eq!(room.send(2, 4).await.accepted(), 3);
    for (member, first) in members.iter_mut().zip(0..) {
        assert_eq!(next(member).await, (first, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn accepted_messages_of_a_new_client_survive_its_shutdown() {
    let room = Room::new(5, Config::default()).await;
    let mut members = Vec::new();
    for node in 0..5 {
        members.push(room.join(node).await);
    }
    let client = room.world.builder("client", 9).client().join(room.nodes[0].name()).start().await.unwrap();
    client.ready().await.unwrap();
    assert!(client.stats().peers.len() < 5, "some nodes need a dial");
    let start = Instant::now();
    for number in (0..20).step_by(2) {
        let report = client.groups().broadcast(ROOM, &value(number, 4)).timeout(Duration::ZERO).await.unwrap();
        assert_eq!(report.count(Delivery::Unconfirmed), 5);
        let report = client.groups().send_all(ROOM, &value(number + 1, 4)).patience(Duration::ZERO).await.unwrap();
        assert_eq!(report.accepted(), 5);
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
    client.shutdown().await;
    for member in &mut members {
        expect(member, 0..20, Duration::ZERO).await;
    }
}

#[tokio::test(start_paused = true)]
async fn actor_skips_its_own_full_mailbox_at_once() {
    const ECHOES: Group<u64> = Group::new("echoes");

    /// Broadcasts as many zeros as each message says, and reports its gaps.
    struct Echo(Node, tokio::sync::mpsc::UnboundedSender<u64>);

    impl Actor for Echo {
        type Message = u64;

        async fn handle(&mut self, zeros: u64, context: &ActorContext<u64>) {
            for _ in 0..zeros {
                self.0.groups().send_all(ECHOES, &0).await.unwrap();
            }
            self.1.send(context.take_missed()).unwrap();
        }
    }

    let room = Room::new(1, small_mailboxes()).await;
    let node = room.nodes[0].clone();
    let (gaps, mut reported) = tokio::sync::mpsc::unbounded_channel();
    let echo = room.nodes[0].spawn(Echo(node, gaps)).in_group(ECHOES).await.unwrap();
    let start = Instant::now();
    echo.address().send(u64::from(CAPACITY) + 5).await.unwrap();
    for _ in 0..=CAPACITY {
        assert_eq!(reported.recv().await, Some(0));
    }
    echo.address().send(0).await.unwrap();
    assert_eq!((reported.recv().await, start.elapsed()), (Some(5), Duration::ZERO));
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn broadcast_reaches_100_000_unread_members_within_a_small_budget() {
    let mut config = Config::default();
    config.memory_budget = Some(256 << 20);
    let room = Room::new(2, config).await;
    let mut members = room.join_many(1, 100_000).await;
    let report = room.nodes[0].groups().broadcast(ROOM, &value(0, 1000)).await.unwrap();
    assert_eq!(report.delivered(), 100_000);
    assert!(room.nodes[1].stats().peers[0].queues.unread < 13_000_000);
    for member in &mut members {
        assert_eq!(member.try_recv(), Ok(value(0, 1000)));
    }
    assert_eq!(room.send(1, 1000).await.accepted(), 100_000);
    assert_eq!(next(&mut members[99_999]).await, (1, 0));

    // The session survives the end of all members during a broadcast.
    let mut events = kit::Sessions::of(&room.nodes[0]);
    events.next().await;
    drop(members);
    room.send(2, 1000).await;
    assert!(kit::no_event_within(&mut events, secs(10)).await);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn members_with_different_speeds_share_a_long_body() {
    let mut config = Config::default();
    config.mailbox_capacity = 2;
    let room = Room::new(2, config).await;
    let members = room.join_many(1, 100).await.into_iter().zip(0..);
    let readers: Vec<_> = members.map(|(member, at)| spawn_reader(member, 10, millis(500 + 4 * at))).collect();
    assert_eq!(room.send_many(0..10, 200_000).await, 0);
    for reader in readers {
        reader.await.unwrap();
    }
    let sent = room.nodes[0].stats().peers.remove(0).connection.unwrap().bytes_sent;
    assert!(sent < 3 * 10 * 200_000, "{sent}");
}

#[cfg(feature = "full")]
fn smallest_budget() -> Config {
    let mut config = Config::default();
    config.memory_budget = Some(137 << 20);
    config
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn waiting_reader_is_not_skipped_while_other_transfers_hold_the_memory() {
    let room = Room::new(6, smallest_budget()).await;
    let mut member = room.join(5).await;
    until("the member is known", || room.nodes.iter().all(|node| node.groups().count(ROOM) == 1)).await;
    room.world.network.set_conditions(kit::transfer::path(16, RTT));
    for node in &room.nodes[..5] {
        tokio::spawn(node.groups().send_all(ROOM, &value(0, 8_000_000)).into_future());
    }
    for _ in 0..5 {
        assert_eq!(next(&mut member).await, (0, 0));
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn silent_member_leaves_a_window_for_the_others_within_a_small_budget() {
    let room = Room::new(2, smallest_budget()).await;
    let _silent = room.join(1).await;
    let healthy = spawn_reader(room.join(1).await, 200, Duration::ZERO);
    within(100 * RTT, room.send_many(0..200, 100_000)).await;
    healthy.await.unwrap();
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn burst_reaches_2000_waiting_readers_within_a_small_budget() {
    let room = Room::new(2, smallest_budget()).await;
    let members = room.join_many(1, 2000).await.into_iter();
    let readers: Vec<_> = members.map(|member| spawn_reader(member, 50, Duration::ZERO)).collect();
    for number in 0..50 {
        room.nodes[0].groups().broadcast(ROOM, &value(number, SIZE)).timeout(Duration::ZERO).await.unwrap();
    }
    for reader in readers {
        reader.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_counts_only_the_broadcasts_that_it_could_not_deliver() {
    for lost in [0, 10] {
        let room = Room::new(2, Config::default()).await;
        let _member = room.join(1).await;
        if lost > 0 {
            room.world.network.cut(ip(1), ip(2));
        }
        room.send_many(0..10, SIZE).await;
        room.nodes[0].shutdown().await;
        assert_eq!(room.skipped(), lost);
    }
}

#[tokio::test(start_paused = true)]
async fn large_message_is_not_delayed_by_the_later_ones_to_its_mailbox() {
    const BYTES_PER_SECOND: usize = 200_000;
    for is_broadcast in [false, true] {
        let room = Room::new(2, config_without_probes()).await;
        let mut member = room.join(1).await;
        let line = Conditions::default().latency(RTT / 2).bandwidth(BYTES_PER_SECOND as u64).queue(20_000);
        room.world.network.set_conditions(line);
        let sender = room.nodes[0].clone();
        let address = member.address().bind(&sender);
        tokio::spawn(async move {
            for number in 0..6 {
                let value = value(number, 3 * BYTES_PER_SECOND);
                if is_broadcast {
                    sender.groups().send_all(ROOM, &value).await.unwrap();
                } else {
                    address.send(value).await.unwrap();
                }
            }
        });
        for number in 0..6 {
            assert_eq!(within(secs(5), next(&mut member)).await, (number, 0));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn sender_moves_at_the_pace_of_a_slow_member() {
    for node in [0, 1] {
        for pause in [20, 400, 900].map(millis) {
            let room = Room::new(2, config_without_probes()).await;
            let reader = spawn_reader(room.join(node).await, u32::MAX, pause);
            let start = Instant::now();
            let longest = room.longest_wait(0..1024 + 20, 40).await;
            assert!(longest <= pause + millis(200), "node {node}, {pause:?}: {longest:?}");
            assert!(start.elapsed() >= 19 * pause);
            reader.abort();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn broadcasts_behind_the_backlog_of_another_node_fill_a_mailbox_twice() {
    const BACKLOG: u32 = 100;
    for node in [0, 1] {
        let room = Room::new(3, small_mailboxes()).await;
        let member = room.join(node).await;
        kit::send_all(&member.address().bind(&room.nodes[2]), (0..BACKLOG).map(|it| value(it, 4))).await.unwrap();
        sleep(secs(1)).await;
        let end = BACKLOG + 2 * CAPACITY;
        let reader = spawn_reader(member, end + 5, millis(700));
        assert!(room.longest_wait(BACKLOG..end, SIZE).await < secs(2));
        assert!(room.longest_wait(end..end + 1, SIZE).await > secs(10));
        assert!(room.longest_wait(end + 1..end + 5, SIZE).await < secs(2));
        reader.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn long_message_does_not_wait_until_many_short_ones_are_read() {
    for node in [0, 1] {
        let mut config = small_mailboxes();
        config.flow_control.mailbox_capacity_bytes = 40 * SIZE;
        let room = Room::new(2, config).await;
        let reader = spawn_reader(room.join(node).await, CAPACITY + 5, millis(400));
        room.send_many(0..CAPACITY, SIZE).await;
        assert!(room.longest_wait(CAPACITY..CAPACITY + 1, 30 * SIZE).await < secs(2));
        assert!(room.longest_wait(CAPACITY + 1..CAPACITY + 5, SIZE).await < secs(2));
        reader.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn unreachable_node_is_skipped_until_a_dial_succeeds() {
    for is_idle in [false, true] {
        let room = Room::new(2, small_mailboxes()).await;
        let mut member = room.join(1).await;
        if is_idle {
            room.wait_for_idle_close().await;
        }
        room.world.network.cut(ip(1), ip(2));
        room.send(0, 4).await;
        for number in 1..5 {
            sleep(secs(30)).await;
            let report = within(RTT, room.send(number, 4)).await;
            assert_eq!(report.skipped(), [(member.id(), Delivery::NotConnected)]);
        }
        // The dial of the last broadcast fails too.
        sleep(secs(30)).await;
        room.world.network.heal_all();
        sleep(secs(15)).await;
        assert_eq!(room.send(5, 4).await.accepted(), 1);
        assert_eq!(next(&mut member).await, (5, 5));
    }
}

#[tokio::test(start_paused = true)]
async fn member_learns_of_the_broadcasts_while_its_node_was_considered_dead() {
    // The second outage is longer than the time for which dead members are remembered.
    for outage in [secs(20), secs(900)] {
        let room = Room::new(2, Config::default()).await;
        let groups = room.nodes[0].groups();
        let mut member = room.join(1).await;
        room.send(0, 4).await;
        assert_eq!(next(&mut member).await, (0, 0));
        room.world.network.cut(ip(1), ip(2));
        room.send_many(1..3, 4).await;
        until("the node is dead", || groups.count(ROOM) == 0).await;
        room.send_many(3..6, 4).await;
        sleep(outage).await;
        groups.broadcast(ROOM, &value(6, 4)).await.unwrap();
        groups.send_all(ROOM, &value(0, 4)).local().await.unwrap();
        groups.send_all(ROOM, &value(0, 4)).except(&member).except(&member).await.unwrap();
        room.world.network.heal_all();
        room.nodes[0].connect(room.nodes[1].name()).await.unwrap();
        until("the member returns", || groups.count(ROOM) == 1).await;
        room.send_many(7..9, 4).await;
        assert_eq!([next(&mut member).await, next(&mut member).await], [(7, 6), (8, 0)]);
    }
}

#[tokio::test(start_paused = true)]
async fn sender_that_is_replaced_during_an_outage_leaves_a_gap_of_unknown_size() {
    for (successor, is_cut) in [("n", true), ("other", true), ("n", false)] {
        let mut room = Room::new(2, Config::default()).await;
        let mut member = room.join(1).await;
        room.send(0, 4).await;
        assert_eq!(next(&mut member).await, (0, 0));
        if is_cut {
            room.world.network.cut(ip(1), ip(2));
        }
        room.nodes[0].shutdown().await;
        sleep(secs(20)).await;
        room.world.network.heal_all();
        room.nodes[0] = room.world.builder(successor, 1).join(room.nodes[1].name()).start().await.unwrap();
        until("the member is known", || room.nodes[0].groups().count(ROOM) == 1).await;
        room.send_many(1..3, 4).await;
        assert_eq!([next(&mut member).await, next(&mut member).await], [(1, is_cut.into()), (2, 0)]);
    }
}

#[tokio::test(start_paused = true)]
async fn sender_that_starts_during_an_outage_leaves_a_gap_of_unknown_size() {
    for outage in [0, 30, 900] {
        let mut room = Room::new(2, Config::default()).await;
        let mut member = room.join(1).await;
        if outage > 0 {
            room.world.network.partition(&[ip(1), ip(3)], &[ip(2)]);
        }
        sleep(secs(outage)).await;
        let sender = room.world.builder("new", 3).join(room.nodes[0].name()).start().await.unwrap();
        room.nodes.insert(0, sender);
        room.world.network.heal_all();
        until("the member is known", || room.nodes[0].groups().count(ROOM) == 1).await;
        sleep(secs(5)).await;
        let mut later = room.join(2).await;
        room.send_many(1..3, 4).await;
        assert_eq!([next(&mut member).await, next(&mut member).await], [(1, outage.min(1)), (2, 0)]);
        expect(&mut later, 1..3, Duration::ZERO).await;
    }
}

#[tokio::test(start_paused = true)]
async fn sender_that_ends_during_an_outage_leaves_a_gap_of_unknown_size() {
    for ends in [false, true] {
        let room = Room::new(3, Config::default()).await;
        let mut member = room.join(1).await;
        for sender in [0, 2] {
            until("the member is known", || room.nodes[sender].groups().count(ROOM) == 1).await;
            room.nodes[sender].groups().send_all(ROOM, &value(0, 4)).await.unwrap();
            assert_eq!(next(&mut member).await, (0, 0));
        }
        room.world.network.partition(&[ip(1), ip(3)], &[ip(2)]);
        sleep(secs(30)).await;
        if ends {
            room.nodes[2].shutdown().await;
        }
        room.world.network.heal_all();
        until("the member has returned", || room.nodes[0].groups().count(ROOM) == 1).await;
        for (pause, gap) in [(0, 0), (9, 0), (1, ends.into()), (20, 0)] {
            sleep(secs(pause)).await;
            room.send(1, 4).await;
            assert_eq!(next(&mut member).await, (1, gap));
        }
    }
}
