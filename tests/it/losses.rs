//! Each loss of a message has a sign, however its sender finds the receiver.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::error::{CallError, RegistryError, SendError};
use distribute::groups::Pick;
use distribute::monitor::DownReason;
use distribute::sim::Conditions;
use distribute::{Address, Group, Message, Method, Name, Node, ReplyTo, Retry};
use kit::test_env::seeds;
use kit::{World, ip, millis, secs, until, within};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

const DESK: Name<Note> = Name::new("desk");
const DESKS: Group<Note> = Group::new("desks");
const NOTE: Method<Note, ()> = Method::new("note");

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Way {
    Kept,
    Bound,
    Named,
    LookedUp,
    Tried,
    Retried,
    Picked,
    Listed,
    CastToName,
    CastToGroup,
    CastToMethod,
    Broadcast,
}

#[derive(Debug, Serialize, Deserialize, Message)]
struct Note(u64);

#[derive(Default)]
struct Ledger {
    received: BTreeSet<u64>,
    /// Numbers of the messages with which the reader got a count.
    counted: BTreeSet<u64>,
}

async fn start_desk(world: &World, host: u8, seed: &Node, ledger: &Arc<Mutex<Ledger>>) -> Node {
    let node = world.builder("desk", host).join(seed.name()).start().await.unwrap();
    let of_method = ledger.clone();
    within(secs(60), node.ready()).await.unwrap();
    node.handle_inline(NOTE, move |Note(number)| _ = of_method.lock().unwrap().received.insert(number)).unwrap();
    let mut mailbox = node.mailbox::<Note>();
    within(secs(120), async {
        while node.registry().register(DESK, &mailbox).await.is_err() {
            sleep(millis(100)).await;
        }
    })
    .await;
    node.groups().join(DESKS, &mailbox).unwrap();
    let ledger = ledger.clone();
    tokio::spawn(async move {
        while let Some(Note(number)) = mailbox.recv().await {
            let mut ledger = ledger.lock().unwrap();
            assert!(ledger.received.insert(number));
            ledger.counted.extend((mailbox.take_missed() > 0).then_some(number));
        }
    });
    node
}

struct Sender {
    node: Node,
    address: Address<Note>,
}

impl Sender {
    /// Returns whether the message was accepted.
    async fn send(&mut self, way: Way, number: u64) -> Result<bool, SendError> {
        let Self { node, address } = self;
        let (registry, note) = (node.registry(), Note(number));
        let look_up = || registry.lookup(DESK).map_err(|_| SendError::NotFound(String::new()));
        let sent = match way {
            Way::Kept => address.send(note).await,
            Way::Bound => address.bind(node).send(note).await,
            Way::Named => registry.send(DESK, note).await,
            Way::LookedUp => look_up()?.send(note).await,
            Way::Tried => look_up()?.try_send(note).map_err(|unsent| unsent.error),
            Way::Retried => Retry::new().run(|| registry.send(DESK, Note(number))).await,
            Way::Picked => match node.groups().pick(DESKS, Pick::Random) {
                Some(member) => member.send(note).await,
                None => return Ok(false),
            },
            Way::Listed => match node.groups().members(DESKS).pop() {
                Some(member) => member.send(note).await,
                None => return Ok(false),
            },
            Way::CastToName => registry.call(DESK, |_: ReplyTo<()>| note).cast().await,
            Way::CastToGroup => node.groups().call(DESKS, |_: ReplyTo<()>| note).cast().await,
            Way::CastToMethod => node.call(address.node().name(), NOTE, note).cast().await,
            Way::Broadcast => return Ok(node.groups().send_all(DESKS, &note).await?.accepted() > 0),
        };
        if let (Err(SendError::NotConnected { .. }), Ok(found)) = (&sent, look_up())
            && found != *address
        {
            *address = found;
        }
        sent.map(|()| true)
    }
}

/// Sends numbers through three faults, and returns how many were lost.
async fn count_holes(way: Way, seed: u64) -> usize {
    let world = World::new(seed);
    world.network.set_conditions(Conditions::default().latency(millis(20)));
    let (node, ledger) = (world.node("sender", 1).await, Arc::default());
    let mut desk = start_desk(&world, 2, &node, &ledger).await;
    let mut sender = Sender { address: node.registry().wait_for(DESK).await.unwrap(), node: node.clone() };
    until("the group is known", || node.groups().count(DESKS) == 1).await;
    let mut rng = fastrand::Rng::with_seed(seed);
    let faults = async {
        for round in 0..3 {
            sleep(millis(rng.u64(1000..5000))).await;
            let time = millis(if round == 0 { 20_000 } else { rng.u64(100..20_000) });
            match if round == 0 { 0 } else { (seed + round) % 4 } {
                0 => {
                    world.network.cut(ip(1), ip(2));
                    sleep(time).await;
                    world.network.heal_all();
                }
                1 => {
                    world.network.freeze(ip(2));
                    sleep(time).await;
                    world.network.thaw(ip(2));
                }
                // The reader of a new mailbox cannot count the broadcasts to its predecessor.
                2 if way == Way::Broadcast => continue,
                kind => {
                    if kind == 2 {
                        world.network.kill(ip(2))
                    } else {
                        desk.shutdown().await
                    }
                    sleep(time / 4).await;
                    desk = start_desk(&world, 2, &node, &ledger).await;
                }
            }
            within(secs(120), node.registry().wait_for(DESK)).await.unwrap();
        }
        sleep(secs(30)).await;
    };
    let (mut accepted, mut signs) = (Vec::new(), BTreeSet::new());
    let sends = async {
        for number in 0..u64::MAX {
            match sender.send(way, number).await {
                Ok(true) => accepted.push(number),
                Err(SendError::SessionEnded(_) | SendError::Discarded(_)) => _ = signs.insert(number),
                _ => {}
            }
            sleep(millis(200)).await;
        }
    };
    tokio::select! {
        biased;
        () = faults => {}
        () = sends => {}
    }
    sleep(secs(1)).await;
    let Ledger { received, counted } = &*ledger.lock().unwrap();
    assert!(received.contains(accepted.last().unwrap()), "{way:?}, seed {seed}: sending works again");
    let holes: Vec<_> = accepted.iter().copied().filter(|number| !received.contains(number)).collect();
    for hole in &holes {
        let next = *received.range(hole..).next().unwrap();
        let has_sign = signs.range(*hole..next).next().is_some() || way == Way::Broadcast && counted.contains(&next);
        assert!(has_sign, "{way:?}, seed {seed}: {hole} is lost, {next} has arrived, errors at {signs:?}");
    }
    // A node that has restarted rejects casts until it serves the method.
    let most = if way == Way::CastToMethod { 3 + holes.len() } else { 3 };
    assert!(signs.len() <= most, "{way:?}, seed {seed}: each fault is reported once, not at {signs:?}");
    holes.len()
}

#[tokio::test(start_paused = true)]
async fn loss_of_messages_to_a_name_is_reported() {
    assert!(count_holes(Way::Named, 1).await > 0);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn each_hole_in_numbered_messages_has_a_sign() {
    use Way::*;
    for way in
        [Kept, Bound, Named, LookedUp, Tried, Retried, Picked, Listed, CastToName, CastToGroup, CastToMethod, Broadcast]
    {
        for seed in seeds(0..4) {
            assert!(count_holes(way, seed).await > 0, "{way:?}, seed {seed}: the first cut loses messages");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn kept_addresses_and_new_ones_each_report_a_loss_once() {
    let world = World::new(2);
    let node = world.node("sender", 1).await;
    let _desk = start_desk(&world, 2, &node, &Arc::default()).await;
    let kept = node.registry().wait_for(DESK).await.unwrap();
    let lose_session = async || {
        world.network.cut(ip(1), ip(2));
        sleep(secs(20)).await;
        world.network.heal_all();
        within(secs(60), node.registry().wait_for(DESK)).await.unwrap();
    };
    kept.send(Note(1)).await.unwrap();
    lose_session().await;
    assert_matches!(kept.send(Note(2)).await, Err(SendError::SessionEnded(_)));
    node.registry().send(DESK, Note(3)).await.expect("the only sender knows of the loss");
    kept.send(Note(4)).await.unwrap();

    lose_session().await;
    assert_matches!(kept.send(Note(5)).await, Err(SendError::SessionEnded(_)));
    kept.send(Note(6)).await.unwrap();
    assert_matches!(node.registry().send(DESK, Note(7)).await, Err(SendError::SessionEnded(_)));
    node.registry().send(DESK, Note(8)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn sign_of_a_loss_is_neither_repeated_by_clones_nor_taken_by_others() {
    let world = World::new(5);
    let node = world.node("sender", 1).await;
    let desk = start_desk(&world, 2, &node, &Arc::default()).await;
    let kept = node.registry().wait_for(DESK).await.unwrap();
    let heal = async || {
        world.network.heal_all();
        sleep(secs(60)).await;
    };
    kept.send(Note(1)).await.unwrap();
    world.network.cut(ip(1), ip(2));
    sleep(secs(20)).await;
    heal().await;
    assert_matches!(kept.clone().send(Note(2)).await, Err(SendError::SessionEnded(_)));
    kept.clone().send(Note(3)).await.unwrap();

    world.network.cut(ip(1), ip(2));
    node.registry().send(DESK, Note(4)).await.unwrap();
    let _ = node.disconnect(desk.name()).await;
    heal().await;
    assert_matches!(kept.send(Note(5)).await, Err(SendError::SessionEnded(_)), "that of the first session");
    let unanswered = node.registry().call(DESK, |_: ReplyTo<()>| Note(6)).await;
    assert!(!matches!(unanswered, Err(CallError::NotSent(_))), "{unanswered:?}");
    assert_matches!(node.registry().send(DESK, Note(7)).await, Err(SendError::SessionEnded(_)));
}

#[tokio::test(start_paused = true)]
async fn name_reports_a_crash_of_its_former_owner_but_no_orderly_stop() {
    for is_crash in [true, false] {
        let world = World::new(3);
        let node = world.node("sender", 1).await;
        let desk = start_desk(&world, 2, &node, &Arc::default()).await;
        node.registry().wait_for(DESK).await.unwrap().send(Note(1)).await.unwrap();
        if is_crash {
            world.network.kill(ip(2))
        } else {
            desk.shutdown().await
        }
        sleep(secs(30)).await;
        let successor = node.mailbox();
        node.registry().register(DESK, &successor).await.unwrap();
        let expected = if is_crash { Err(SendError::SessionEnded(desk.id())) } else { Ok(()) };
        assert_eq!(node.registry().send(DESK, Note(2)).await, expected);
        node.registry().send(DESK, Note(3)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn broadcasts_and_gathers_wait_until_their_node_is_ready() {
    const COUNTERS: Group<ReplyTo<u8>> = Group::new("counters");
    let world = World::new(4);
    let seed = world.node("seed", 1).await;
    let mut desk = seed.mailbox();
    seed.groups().join(DESKS, &desk).unwrap();
    world.network.cut(ip(1), ip(2));
    let node = world.builder("late", 2).join(seed.name()).start().await.unwrap();
    let (groups, start) = (node.groups(), Instant::now());
    assert_eq!(groups.send_all(DESKS, &Note(1)).patience(Duration::ZERO).await, Err(SendError::NotReady));
    assert_eq!(groups.send_all(DESKS, &Note(2)).local().await.unwrap().accepted(), 0);
    assert_eq!(node.registry().lookup(DESK), Err(RegistryError::NotReady));
    assert_eq!(node.monitor(DESK).await.reason, DownReason::Disconnected);
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert_eq!(groups.send_all(DESKS, &Note(3)).await, Err(SendError::NotReady));
    assert_eq!(groups.broadcast(DESKS, &Note(4)).await, Err(SendError::NotReady));
    let not_ready = CallError::NotSent(SendError::NotReady);
    assert_matches!(&groups.gather(COUNTERS, |reply_to| reply_to).await[..], [(_, Err(error))] if *error == not_ready);
    assert_eq!(node.call(Group::<()>::new("servers"), NOTE, Note(5)).gather().await, Err(not_ready));

    let node = world.builder("next", 3).join(seed.name()).start().await.unwrap();
    assert_eq!(node.groups().send_all(DESKS, &Note(6)).await.unwrap().accepted(), 1);
    assert_matches!(desk.recv().await, Some(Note(6)));
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    AllRead,
    Unread,
    OnTheWay,
    UnreadAtShutdown,
    OnTheWayAtShutdown,
}

#[tokio::test(start_paused = true)]
async fn name_reports_the_messages_that_its_former_owner_has_not_read() {
    use End::*;
    let remote = [AllRead, Unread, OnTheWay, UnreadAtShutdown, OnTheWayAtShutdown].map(|end| (end, false));
    for (end, is_local) in remote.into_iter().chain([(AllRead, true), (Unread, true)]) {
        let world = World::new(6);
        world.network.set_conditions(Conditions::default().latency(millis(20)));
        let node = world.node("sender", 1).await;
        let other = world.builder("desk", 2).join(node.name()).start().await.unwrap();
        other.ready().await.unwrap();
        let owner = if is_local { &node } else { &other };
        let mut desk = owner.mailbox();
        owner.registry().register(DESK, &desk).await.unwrap();
        node.registry().wait_for(DESK).await.unwrap();
        node.registry().send(DESK, Note(1)).await.unwrap();
        desk.recv().await.unwrap();
        if end != AllRead {
            node.registry().send(DESK, Note(2)).await.unwrap();
        }
        if matches!(end, Unread | UnreadAtShutdown) {
            sleep(secs(1)).await;
        }
        if end == UnreadAtShutdown {
            owner.shutdown().await;
        }
        drop(desk);
        if end == OnTheWayAtShutdown {
            owner.shutdown().await;
        }
        sleep(secs(5)).await;

        let successor = node.mailbox();
        node.registry().register(DESK, &successor).await.unwrap();
        let expected = if end == AllRead { Ok(()) } else { Err(SendError::Discarded(owner.id())) };
        assert_eq!(node.registry().send(DESK, Note(3)).await, expected, "{end:?}, local: {is_local}");
        node.registry().send(DESK, Note(4)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn cast_reports_that_an_earlier_one_was_rejected() {
    const SERVERS: Group<()> = Group::new("servers");
    let world = World::new(7);
    world.network.set_conditions(Conditions::default().latency(millis(20)));
    let node = world.node("sender", 1).await;
    let callee = world.builder("desk", 2).join(node.name()).start().await.unwrap();
    let member = callee.mailbox();
    callee.groups().join(SERVERS, &member).unwrap();
    until("the group is known", || node.groups().count(SERVERS) == 1).await;
    let cast = async |to: usize| match to {
        0 => node.call(callee.name(), NOTE, Note(0)).cast().await,
        1 => node.call(SERVERS, NOTE, Note(0)).cast().await,
        _ => node.call(node.name(), NOTE, Note(0)).cast().await,
    };
    for (to, rejecting) in [&callee, &callee, &node].into_iter().enumerate() {
        cast(to).await.unwrap();
        sleep(secs(1)).await;
        assert_eq!(cast(to).await, Err(SendError::Discarded(rejecting.id())), "{to}");
    }
    let of_other_type = callee.handle_inline(Method::<String, ()>::new("note"), drop).unwrap();
    cast(0).await.unwrap();
    sleep(secs(1)).await;
    assert_eq!(cast(0).await, Err(SendError::Discarded(callee.id())));
    of_other_type.stop();
    callee.handle_inline(NOTE, drop).unwrap();
    for to in [0, 1, 0, 1] {
        cast(to).await.unwrap();
        sleep(secs(1)).await;
    }
}
