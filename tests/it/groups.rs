//! Groups of mailboxes, on one node and in a cluster.

use std::time::Duration;

use distribute::error::{CallError, RegistryError, TryRecvError};
use distribute::groups::{Delivery, GroupChange, GroupEvent, LeaveReason, Pick};
use distribute::sim::Conditions;
use distribute::{Config, Group, Mailbox, MailboxId, Message, Node, ReplyTo, Subscription};
use kit::{World, ip, millis, secs, start_cluster, within};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

const NUMBERS: Group<u64> = Group::new("numbers");
const OTHERS: Group<u64> = Group::new("others");

/// Time limit until all nodes have a change of a group, including the death of a node.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize, Deserialize)]
struct Request {
    reply_to: ReplyTo<u64>,
}

impl Message for Request {
    const TAG: &'static str = "test.request";
    const VERSION: u32 = 1;
}

const SERVERS: Group<Request> = Group::new("servers");

/// Returns the members of a group and how often each has joined.
fn listing_of(node: &Node, group: &Group<u64>) -> Vec<(MailboxId, u32)> {
    node.groups().entries(group.clone()).into_iter().map(|member| (member.mailbox, member.count)).collect()
}

/// Returns the expected listing of these mailboxes, in order.
fn listing<'a>(mailboxes: impl IntoIterator<Item = (&'a Mailbox<u64>, u32)>) -> Vec<(MailboxId, u32)> {
    let mut listing: Vec<_> = mailboxes.into_iter().map(|(mailbox, count)| (mailbox.id(), count)).collect();
    listing.sort();
    listing
}

/// Waits until a node lists exactly these members.
async fn wait_for_listing(node: &Node, group: &Group<u64>, expected: Vec<(MailboxId, u32)>) {
    let mut events = node.groups().subscribe(group.clone());
    let waiting = async {
        while listing_of(node, group) != expected {
            events.next().await.expect("the node is running");
        }
    };
    let done = timeout(TIMEOUT, waiting).await;
    assert!(done.is_ok(), "{node:?} lists {:?}, not {expected:?}", listing_of(node, group));
}

async fn next(events: &mut Subscription<GroupEvent>) -> GroupEvent {
    timeout(TIMEOUT, events.next()).await.expect("an event").expect("the node is running")
}

/// Returns the member, the change of its count, its new count, and the reason if it left.
fn parse_change(event: GroupEvent) -> (MailboxId, i64, u32, Option<LeaveReason>) {
    match event {
        GroupEvent::Change(GroupChange::Joined { member, times, .. }) => {
            (member.mailbox, times.into(), member.count, None)
        }
        GroupEvent::Change(GroupChange::Left { member, times, reason, .. }) => {
            (member.mailbox, -i64::from(times), member.count, Some(reason))
        }
        other => panic!("{other:?}"),
    }
}

fn snapshot(event: GroupEvent) -> Vec<(MailboxId, u32)> {
    let GroupEvent::Snapshot(members) = event else { panic!("{event:?}") };
    members.into_iter().map(|member| (member.mailbox, member.count)).collect()
}

/// Starts nodes that join through the first one, and waits until they see each other.
async fn cluster(world: &World, hosts: u8) -> Vec<Node> {
    start_cluster((1..=hosts).map(|host| world.builder(&format!("n{host}"), host).config(Config::local()))).await
}

/// Joins are counted, and each leave undoes one of them. After the last leave the group is no longer listed.
#[tokio::test(start_paused = true)]
async fn membership_ends_after_as_many_leaves_as_joins() {
    let node = World::new(1).node("a", 1).await;
    let groups = node.groups();
    let member = node.mailbox();
    for count in 1..=3 {
        groups.join(NUMBERS, &member).unwrap();
        assert_eq!(listing_of(&node, &NUMBERS), [(member.id(), count)]);
    }
    assert_eq!((groups.members(NUMBERS), groups.count(NUMBERS)), (vec![member.address()], 1));
    assert_eq!(groups.names().iter().map(|name| &**name).collect::<Vec<_>>(), ["numbers"]);
    assert_eq!(groups.broadcast(NUMBERS, &7).await.unwrap().len(), 1, "one message, however often it joined");
    for count in [2, 1] {
        groups.leave(NUMBERS, &member).unwrap();
        assert_eq!(listing_of(&node, &NUMBERS), [(member.id(), count)]);
    }
    groups.leave(NUMBERS, &member).unwrap();
    assert_eq!((listing_of(&node, &NUMBERS), groups.names().len()), (vec![], 0));
    assert_eq!(groups.leave(NUMBERS, &member), Err(RegistryError::NotJoined(member.id())));
    assert_eq!(groups.leave(OTHERS, &member), Err(RegistryError::NotJoined(member.id())));
}

/// While a task reads a mailbox, others can remove the mailbox from a group by its address.
#[tokio::test(start_paused = true)]
async fn mailbox_can_leave_group_by_address() {
    let (a, b) = World::new(1).pair().await;
    let mut member = a.mailbox();
    a.groups().join(NUMBERS, &member).unwrap();
    let address = member.address();
    let reading = tokio::spawn(async move { (member.recv().await, member.recv().await) });
    assert_eq!(a.groups().broadcast(NUMBERS, &7).await.unwrap().len(), 1);
    let elsewhere = b.groups().leave(NUMBERS, &address);
    assert_eq!(elsewhere, Err(RegistryError::NotJoined(address.id().clone())), "only its own node can remove it");
    a.groups().leave(NUMBERS, &address).unwrap();
    assert_eq!(a.groups().broadcast(NUMBERS, &8).await.unwrap().len(), 0);
    address.send(9).await.unwrap();
    assert_eq!(reading.await.unwrap(), (Some(7), Some(9)), "the mailbox is open");
    assert_eq!(a.groups().leave(NUMBERS, address.id()), Err(RegistryError::NotJoined(address.id().clone())));
}

/// A mailbox of another node and a scope that the node does not belong to are rejected without changes.
#[tokio::test(start_paused = true)]
async fn invalid_group_join_returns_the_reason() {
    let world = World::new(1);
    let (a, b) = world.pair().await;
    let mailbox = b.mailbox();
    assert_eq!(a.groups().join(NUMBERS, &mailbox), Err(RegistryError::NotLocal(mailbox.id())));
    assert_eq!(a.groups().leave(NUMBERS, &mailbox), Err(RegistryError::NotJoined(mailbox.id())));
    assert_eq!(a.groups().names().len(), 0);
    assert_eq!(a.groups().in_scope("x").unwrap_err(), RegistryError::NotInScope("x".to_owned()));
    assert!(a.groups().in_scope("").is_ok());
    b.shutdown().await;
    assert_eq!(b.groups().join(NUMBERS, &mailbox), Err(RegistryError::Shutdown));
}

/// The limit on memberships of a node applies to new members. Repeated joins of a member do not count.
#[tokio::test(start_paused = true)]
async fn group_join_beyond_limit_is_rejected() {
    let mut config = Config::default();
    config.registry.max_group_memberships = 2;
    let node = World::new(1).builder("a", 1).config(config).start().await.unwrap();
    let (one, two) = (node.mailbox(), node.mailbox());
    node.groups().join(NUMBERS, &one).unwrap();
    node.groups().join(NUMBERS, &two).unwrap();
    node.groups().join(NUMBERS, &two).unwrap();
    assert_eq!(node.groups().join(OTHERS, &one), Err(RegistryError::LimitReached { max: 2 }));
    drop(two);
    assert_eq!(node.groups().join(OTHERS, &one), Ok(()));
}

/// A subscriber receives a snapshot and then each change once, including changes by closed mailboxes.
#[tokio::test(start_paused = true)]
async fn subscribers_read_each_change_once() {
    let node = World::new(1).node("a", 1).await;
    let groups = node.groups();
    let (one, two) = (node.mailbox(), node.mailbox());
    groups.join(NUMBERS, &one).unwrap();
    let (mut events, mut all) = (groups.subscribe(NUMBERS), groups.subscribe_all());
    groups.join(NUMBERS, &two).unwrap();
    groups.join(NUMBERS, &two).unwrap();
    groups.join(OTHERS, &two).unwrap();
    groups.leave(NUMBERS, &one).unwrap();
    let (one_id, two_id) = (one.id(), two.id());
    drop((one, two));
    let left = Some(LeaveReason::Left);
    assert_eq!(snapshot(next(&mut events).await), [(one_id.clone(), 1)]);
    let expected = [
        (two_id.clone(), 1, 1, None),
        (two_id.clone(), 1, 2, None),
        (one_id.clone(), -1, 0, left),
        (two_id.clone(), -2, 0, left),
    ];
    for expected in expected {
        assert_eq!(parse_change(next(&mut events).await), expected);
    }
    assert_eq!(snapshot(next(&mut all).await), [(one_id, 1)]);
    let mut names = Vec::new();
    for _ in 0..6 {
        match next(&mut all).await {
            GroupEvent::Change(GroupChange::Joined { member, .. }) => names.push(format!("+{}", member.group)),
            GroupEvent::Change(GroupChange::Left { member, times, .. }) => {
                names.push(format!("-{times} {}", member.group))
            }
            other => panic!("{other:?}"),
        }
    }
    let expected = ["+numbers", "+numbers", "+others", "-1 numbers", "-2 numbers", "-1 others"];
    assert_eq!(names, expected);
    node.shutdown().await;
    assert_eq!((events.next().await, all.next().await), (None, None));
}

/// A slow subscriber lags when one more event arrives than its buffer holds.
#[tokio::test(start_paused = true)]
async fn slow_subscriber_receives_lagged_and_new_snapshot() {
    let mut config = Config::default();
    config.event_capacity = 4;
    let node = World::new(1).builder("a", 1).config(config).start().await.unwrap();
    let member = node.mailbox();
    let mut events = node.groups().subscribe(NUMBERS);
    (0..3).for_each(|_| node.groups().join(NUMBERS, &member).unwrap());
    assert_eq!(snapshot(next(&mut events).await), []);
    for count in 1..=3 {
        assert_eq!(parse_change(next(&mut events).await).2, count);
    }
    (0..5).for_each(|_| node.groups().join(NUMBERS, &member).unwrap());
    assert_eq!(next(&mut events).await, GroupEvent::Lagged);
    assert_eq!(snapshot(next(&mut events).await), [(member.id(), 8)]);
}

/// Sending to an empty group is not an error.
#[tokio::test(start_paused = true)]
async fn broadcast_to_empty_group_is_empty() {
    let node = World::new(1).node("a", 1).await;
    let report = node.groups().broadcast(NUMBERS, &7).await.unwrap();
    assert_eq!((report.len(), report.is_complete()), (0, true));
    assert!(node.groups().pick(NUMBERS, Pick::First).is_none());
    assert!(node.groups().pick(NUMBERS, Pick::Random).is_none());
    assert!(node.groups().pick(NUMBERS, Pick::Nearest).is_none());
    assert_eq!(node.groups().gather(SERVERS, |reply_to| Request { reply_to }).await, []);
}

/// A full local mailbox is skipped, like a full remote one.
#[tokio::test(start_paused = true)]
async fn broadcast_reports_full_local_mailbox() {
    let mut config = Config::default();
    config.mailbox_capacity = 2;
    config.flow_control.mailbox_capacity_bytes = 32;
    let node = World::new(1).builder("a", 1).config(config).start().await.unwrap();
    let (mut full, mut reader) = (node.mailbox(), node.mailbox());
    node.groups().join(NUMBERS, &full).unwrap();
    node.groups().join(NUMBERS, &reader).unwrap();
    for number in 0..3 {
        let report = node.groups().broadcast(NUMBERS, &number).await.unwrap();
        let expected = if number < 2 { Delivery::Delivered } else { Delivery::Full };
        assert_eq!(report.get(&full.id()), Some(expected));
        assert_eq!(reader.recv().await, Some(number));
    }
    assert_eq!((full.try_recv(), full.try_recv(), full.try_recv()), (Ok(0), Ok(1), Err(TryRecvError::Empty)));
}

/// Other nodes see how often a mailbox has joined. When its node dies, its memberships end.
#[tokio::test(start_paused = true)]
async fn join_count_is_replicated_to_other_nodes() {
    let world = World::new(2);
    let nodes = cluster(&world, 2).await;
    let member = nodes[1].mailbox();
    for _ in 0..16 {
        nodes[1].groups().join(NUMBERS, &member).unwrap();
    }
    wait_for_listing(&nodes[0], &NUMBERS, listing([(&member, 16)])).await;
    let mut events = nodes[0].groups().subscribe(NUMBERS);
    assert_eq!(snapshot(next(&mut events).await), listing([(&member, 16)]));
    for _ in 0..4 {
        nodes[1].groups().leave(NUMBERS, &member).unwrap();
    }
    wait_for_listing(&nodes[0], &NUMBERS, listing([(&member, 12)])).await;
    world.network.freeze(ip(2));
    wait_for_listing(&nodes[0], &NUMBERS, vec![]).await;
    assert_eq!(nodes[0].groups().names().len(), 0);
    // The leaves may be reported one by one or together. The rest is reported with the death of the node.
    let mut left = 0;
    loop {
        let (mailbox_id, change, count, reason) = parse_change(next(&mut events).await);
        assert_eq!((mailbox_id, count), (member.id(), (16 + left + change) as u32));
        left += change;
        if count == 0 {
            assert_eq!((change, reason), (-12, Some(LeaveReason::NodeDead)));
            break;
        }
        assert_eq!(reason, Some(LeaveReason::Left));
    }
}

/// Each member on each node receives a message exactly once, and other mailboxes do not. All nodes list the members in
/// the same order.
#[tokio::test(start_paused = true)]
async fn broadcast_reaches_each_member_once() {
    let world = World::new(3);
    let nodes = cluster(&world, 3).await;
    let mut members: Vec<Mailbox<u64>> = nodes.iter().flat_map(|node| [node.mailbox(), node.mailbox()]).collect();
    let mut outsider = nodes[1].mailbox::<u64>();
    nodes[1].groups().join(OTHERS, &outsider).unwrap();
    for (index, member) in members.iter().enumerate() {
        nodes[index / 2].groups().join(NUMBERS, member).unwrap();
    }
    for node in &nodes {
        wait_for_listing(node, &NUMBERS, listing(members.iter().map(|member| (member, 1)))).await;
    }
    for (number, node) in nodes.iter().enumerate() {
        let report = node.groups().broadcast(NUMBERS, &(number as u64)).await.unwrap();
        assert_eq!((report.len(), report.delivered()), (6, 6));
        for member in &mut members {
            assert_eq!(within(TIMEOUT, member.recv()).await, Some(number as u64));
            assert_eq!(member.try_recv(), Err(TryRecvError::Empty));
        }
    }
    let report = nodes[0].groups().broadcast(NUMBERS, &9).local().await.unwrap();
    assert_eq!(report.len(), 2);
    assert_eq!(outsider.try_recv(), Err(TryRecvError::Empty));
    let firsts = nodes.iter().map(|node| node.groups().pick(NUMBERS, Pick::First).unwrap());
    assert!(firsts.into_iter().all(|first| first == members[0].address()));
    for (index, node) in nodes.iter().enumerate() {
        let own = [members[2 * index].id(), members[2 * index + 1].id()];
        assert!(own.contains(node.groups().pick(NUMBERS, Pick::Nearest).unwrap().id()));
        assert_eq!(node.groups().local_members(NUMBERS).len(), 2);
    }
}

/// Among remote members, the nearest is the one with the lowest round-trip time.
#[tokio::test(start_paused = true)]
async fn pick_nearest_selects_lowest_round_trip_time() {
    let world = World::new(4);
    for (from, to) in [(1, 3), (3, 1)] {
        world.network.set_conditions_between(ip(from), ip(to), Conditions::default().latency(millis(80)));
    }
    let nodes = cluster(&world, 3).await;
    let (near, far) = (nodes[1].mailbox(), nodes[2].mailbox());
    nodes[2].groups().join(NUMBERS, &far).unwrap();
    nodes[1].groups().join(NUMBERS, &near).unwrap();
    wait_for_listing(&nodes[0], &NUMBERS, listing([(&near, 1), (&far, 1)])).await;
    for node in &nodes[1..] {
        nodes[0].connect(node.name()).await.unwrap();
        nodes[0].ping(node.name()).timeout(secs(5)).await.unwrap();
    }
    for _ in 0..20 {
        assert_eq!(nodes[0].groups().pick(NUMBERS, Pick::Nearest), Some(near.address()));
    }
    // The choice follows a change of the paths.
    for (from, to) in [(1, 2), (2, 1)] {
        world.network.set_conditions_between(ip(from), ip(to), Conditions::default().latency(millis(200)));
    }
    for _ in 0..20 {
        nodes[0].ping(nodes[1].name()).timeout(secs(5)).await.unwrap();
    }
    assert_eq!(nodes[0].groups().pick(NUMBERS, Pick::Nearest), Some(far.address()));
    // A change of the members takes effect at once. Each message type has its own nearest member.
    let (texts, text) = (Group::<String>::new("numbers"), nodes[2].mailbox());
    nodes[2].groups().join(texts.clone(), &text).unwrap();
    nodes[2].groups().leave(NUMBERS, &far).unwrap();
    wait_for_listing(&nodes[0], &NUMBERS, vec![(near.id(), 1), (text.id(), 1)]).await;
    assert_eq!(nodes[0].groups().pick(NUMBERS, Pick::Nearest), Some(near.address()));
    assert_eq!(nodes[0].groups().pick(texts, Pick::Nearest), Some(text.address()));
}

/// During a partition, one side leaves one group and joins another, and both sides join a third. After the heal, all
/// nodes have all changes.
#[tokio::test(start_paused = true)]
async fn groups_contain_changes_of_both_sides_after_a_partition() {
    const THIRD: Group<u64> = Group::new("third");
    let world = World::new(5);
    let nodes = cluster(&world, 2).await;
    let (local, remote, closing) = (nodes[0].mailbox(), nodes[1].mailbox(), nodes[1].mailbox());
    nodes[1].groups().join(NUMBERS, &remote).unwrap();
    nodes[1].groups().join(OTHERS, &closing).unwrap();
    wait_for_listing(&nodes[0], &NUMBERS, listing([(&remote, 1)])).await;
    wait_for_listing(&nodes[0], &OTHERS, listing([(&closing, 1)])).await;
    world.network.cut(ip(1), ip(2));
    wait_for_listing(&nodes[0], &NUMBERS, vec![]).await;
    nodes[1].groups().leave(NUMBERS, &remote).unwrap();
    drop(closing);
    nodes[1].groups().join(OTHERS, &remote).unwrap();
    nodes[1].groups().join(THIRD, &remote).unwrap();
    nodes[0].groups().join(THIRD, &local).unwrap();
    assert_eq!(nodes[0].groups().leave(OTHERS, &local), Err(RegistryError::NotJoined(local.id())));
    assert_eq!(listing_of(&nodes[1], &THIRD), listing([(&remote, 1)]));
    world.network.heal(ip(1), ip(2));
    for node in &nodes {
        wait_for_listing(node, &THIRD, listing([(&local, 1), (&remote, 1)])).await;
        wait_for_listing(node, &OTHERS, listing([(&remote, 1)])).await;
        wait_for_listing(node, &NUMBERS, vec![]).await;
    }
}

/// Nodes leave and die one after another. The members on the remaining nodes are listed without interruption.
#[tokio::test(start_paused = true)]
async fn members_of_remaining_nodes_never_leave_their_group() {
    let world = World::new(6);
    let nodes = cluster(&world, 4).await;
    let members: Vec<_> = nodes.iter().map(|node| node.mailbox::<u64>()).collect();
    for (node, member) in nodes.iter().zip(&members) {
        node.groups().join(NUMBERS, member).unwrap();
    }
    wait_for_listing(&nodes[0], &NUMBERS, listing(members.iter().map(|member| (member, 1)))).await;
    wait_for_listing(&nodes[1], &NUMBERS, listing(members.iter().map(|member| (member, 1)))).await;
    let mut events = nodes[0].groups().subscribe(NUMBERS);
    snapshot(next(&mut events).await);
    nodes[2].shutdown().await;
    world.network.freeze(ip(4));
    let mut left = vec![parse_change(next(&mut events).await), parse_change(next(&mut events).await)];
    left.sort_by(|one, other| one.0.cmp(&other.0));
    let expected =
        [(members[2].id(), -1, 0, Some(LeaveReason::NodeLeft)), (members[3].id(), -1, 0, Some(LeaveReason::NodeDead))];
    assert_eq!(left, expected);
    assert!(timeout(secs(30), events.next()).await.is_err(), "no other member left");
    wait_for_listing(&nodes[1], &NUMBERS, listing([(&members[0], 1), (&members[1], 1)])).await;
}

/// A gather returns the replies that arrive in time, and a timeout for the other members. Late replies are dropped.
#[tokio::test(start_paused = true)]
async fn gather_returns_partial_replies_at_deadline() {
    let node = World::new(7).node("a", 1).await;
    let (mut prompt, mut slow) = (node.mailbox::<Request>(), node.mailbox::<Request>());
    let (closed, full) = (node.mailbox::<Request>(), node.mailbox::<u64>());
    for member in [&prompt, &slow, &closed] {
        node.groups().join(SERVERS, member).unwrap();
    }
    node.groups().join(NUMBERS, &full).unwrap();
    drop(closed);
    let prompt_id = prompt.id();
    tokio::spawn(async move {
        while let Some(Request { reply_to }) = prompt.recv().await {
            reply_to.reply(7).await.unwrap();
        }
    });
    let started = Instant::now();
    let gathered = node.groups().gather(SERVERS, |reply_to| Request { reply_to }).timeout(millis(100)).await;
    assert_eq!(started.elapsed(), millis(100));
    assert_eq!(gathered, [(prompt_id, Ok(7)), (slow.id(), Err(CallError::Timeout(millis(100))))]);
    let before = node.stats().calls;
    assert_eq!((before.pending_mailbox_calls, before.late_responses), (0, 0));
    slow.recv().await.unwrap().reply_to.reply(8).await.unwrap();
    assert_eq!(node.stats().calls.late_responses, 1);
    // A cancelled gather leaves no pending calls.
    let groups = node.groups();
    let gather = groups.gather(SERVERS, |reply_to| Request { reply_to });
    assert!(timeout(millis(10), gather).await.is_err());
    sleep(millis(1)).await;
    assert_eq!(node.stats().calls.pending_mailbox_calls, 0);
}

/// A join takes effect before it returns, even with ten thousand groups.
#[tokio::test]
async fn join_takes_effect_at_once_with_ten_thousand_groups() {
    let node = World::new(8).node("a", 1).await;
    let members: Vec<Mailbox<u64>> = (0..100).map(|_| node.mailbox()).collect();
    for number in 0..10_000 {
        let group = Group::parse(format!("group/{number}")).unwrap();
        node.groups().join(group, &members[number % 100]).unwrap();
    }
    assert_eq!(node.groups().names().len(), 10_000);
    let late = node.mailbox();
    node.groups().join(NUMBERS, &late).unwrap();
    assert_eq!(node.groups().members(NUMBERS), [late.address()]);
    drop(members);
    assert_eq!(node.groups().names().len(), 1);
}

/// Outbound-only nodes do not probe each other, so only their scope connects them.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn clients_find_each_other_in_a_scope_of_their_own() {
    const GROUP: Group<u64> = Group::new("clients");
    for had_arbiter in [false, true] {
        let world = World::new(4809);
        let servers = (1..=3).map(|host| world.builder("n", host));
        let clients = (4..=5).map(|host| world.builder("n", host).client().outbound_only().scope("own"));
        let arbiter = had_arbiter.then(|| world.builder("n", 6).scope("own"));
        let nodes = start_cluster(servers.chain(clients).chain(arbiter)).await;
        if let Some(arbiter) = nodes.get(5) {
            arbiter.shutdown().await;
        }
        let mailboxes = [nodes[3].mailbox(), nodes[4].mailbox()];
        let groups = [3, 4].map(|index| nodes[index].groups().in_scope("own").unwrap());
        for (groups, mailbox) in groups.iter().zip(&mailboxes) {
            groups.join(GROUP, mailbox).unwrap();
        }
        within(secs(5), kit::until("both members", || groups.iter().all(|groups| groups.count(GROUP) == 2))).await;
    }
}
