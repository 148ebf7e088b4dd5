//! No operation completes forever without yielding to the scheduler. Otherwise a task that repeats a failing operation
//! would starve its runtime.

use std::future::{IntoFuture, poll_fn};
use std::pin::pin;
use std::task::Poll;

use distribute::election::Voters;
use distribute::error::RegistryError;
use distribute::{Cookie, Group, Identity, Method, Name, NodeName, ReplyTo, Retry, Topic};
use kit::{World, secs};

const NAME: Name<u64> = Name::new("name");
const REQUESTS: Name<ReplyTo<u64>> = Name::new("requests");
const UNUSED: Name<u64> = Name::new("unused");
const GROUP: Group<u64> = Group::new("group");
const TOPIC: Topic<String> = Topic::new("topic");
const METHOD: Method<u64, u64> = Method::new("method");

/// Number of completions within one poll after which an operation counts as never yielding.
const MAX_COMPLETIONS: usize = 10_000;

/// Repeats an operation within one poll of this task until it yields. If it never does, adds its name to `spinning`.
async fn repeat<F: IntoFuture>(spinning: &mut Vec<&'static str>, name: &'static str, mut operation: impl FnMut() -> F) {
    // Start with a full coop budget.
    tokio::task::yield_now().await;
    let yields = poll_fn(|context| {
        let yields = (0..MAX_COMPLETIONS).any(|_| pin!(operation().into_future()).poll(context).is_pending());
        Poll::Ready(yields)
    });
    if !yields.await {
        spinning.push(name);
    }
}

macro_rules! repeat_all {
    ($($name:literal: $operation:expr,)*) => {{
        let mut spinning = Vec::new();
        $(repeat(&mut spinning, $name, || $operation).await;)*
        spinning
    }};
}

#[tokio::test(start_paused = true)]
async fn every_operation_yields_to_the_scheduler() {
    let world = World::new(1);
    let (node, peer) = (world.node("a", 1).await, world.node("b", 2).await);
    node.ready().await.unwrap();
    let (own, absent) = (node.name().clone(), "absent@10.0.0.9".parse::<NodeName>().unwrap());
    node.connect(peer.name()).await.unwrap();
    let (registry, groups) = (node.registry(), node.groups());
    let (gossip, membership, trust) = (node.gossip(), node.membership(), node.trust());
    let mailbox = node.mailbox::<u64>();
    let registration = registry.register(NAME, &mailbox).await.unwrap();
    let closed = { node.mailbox::<u64>().address() };
    let closed_requests = { node.mailbox::<ReplyTo<u64>>().address() };
    let closed_remote = { peer.mailbox::<u64>().address().bind(&node) };
    while closed_remote.send(1).await.is_ok() {}
    let expired: ReplyTo<u64> = {
        let mut requests = node.mailbox::<ReplyTo<u64>>();
        let address = requests.address();
        let calling = tokio::spawn(async move { address.call(|reply_to| reply_to).timeout(secs(1)).await });
        let reply_to = requests.recv().await.unwrap();
        drop(requests);
        assert!(calling.await.unwrap().is_err());
        reply_to
    };
    let mut inbox = node.mailbox::<u64>();
    let mut events = node.subscribe();
    let mut publications = gossip.subscribe(TOPIC);
    let publication = "text".to_owned();
    let other_cookie = Cookie::generate();

    let spinning = repeat_all! {
        "connect to this node": node.connect(&own),
        "connect": node.connect(&absent),
        "disconnect": node.disconnect(&absent),
        "ping this node": node.ping(&own),
        "ping": node.ping(&absent),
        "send to a closed mailbox": closed.send(1),
        "send to a closed mailbox of a peer": closed_remote.send(1),
        "call a closed mailbox": closed_requests.call::<u64>(|reply_to| reply_to),
        "reply": expired.clone().reply(1),
        "send to an unused name": registry.send(UNUSED, 1),
        "call an unused name": registry.call::<_, u64>(REQUESTS, |reply_to| reply_to),
        "wait for a name": registry.wait_for(NAME),
        "register again": registry.register(NAME, &mailbox),
        "unregister an unused name": registry.unregister(UNUSED, mailbox.id()),
        "update an unused name": registry.update(UNUSED, |bytes| Some(bytes.clone())),
        "update without a change": registration.update(|bytes| Some(bytes.clone())),
        "call this node": node.call(&own, METHOD, 1),
        "call": node.call(&absent, METHOD, 1),
        "cast to this node": node.call(&own, METHOD, 1).cast(),
        "multicall": node.multicall(Vec::<&NodeName>::new(), METHOD, 1),
        "call for a stream": node.call_stream(&own, METHOD, 1),
        "send to all": groups.send_all(GROUP, &1),
        "broadcast": groups.broadcast(GROUP, &1),
        "gather": groups.gather(Group::<ReplyTo<u64>>::new("group"), |reply_to: ReplyTo<u64>| reply_to),
        "publish": gossip.publish(TOPIC, &publication),
        "ready": node.ready(),
        "wait for members": membership.wait_for_alive(1),
        "ping all members": membership.ping_all(),
        "forget a cookie": trust.forget(&other_cookie),
        "reload": trust.reload(Identity::cookie(other_cookie.clone())),
        "reload files": trust.reload_files(),
        "open an election": node.election("", Voters::new(1, ["a@10.0.0.1"])),
        "start": distribute::Node::member("no name", Cookie::generate()).start(),
        "retry": Retry::new().attempts(1).run(|| std::future::ready(Err::<(), _>(RegistryError::Shutdown))),
    };
    assert_eq!(spinning, Vec::<&str>::new(), "these operations never yield");

    peer.shutdown().await;
    node.shutdown().await;
    while events.next().await.is_some() {}
    let mut spinning = repeat_all! {
        "connect": node.connect(&absent),
        "leave": membership.leave(),
        "send": closed_remote.send(1),
        "send by name": registry.send(NAME, 1),
        "call": node.call(&absent, METHOD, 1),
        "cast": node.call(&absent, METHOD, 1).cast(),
        "call for a stream": node.call_stream(&absent, METHOD, 1),
        "send to all": groups.send_all(GROUP, &1),
        "broadcast": groups.broadcast(GROUP, &1),
        "register": registry.register(NAME, &mailbox),
        "unregister": registry.unregister(NAME, mailbox.id()),
        "lose a name": registration.lost(),
        "wait for a name": registry.wait_for(NAME),
        "publish": gossip.publish(TOPIC, &publication),
        "ready": node.ready(),
        "drain": node.drain(),
        "shutdown": node.shutdown(),
        "wait for members": membership.wait_for_alive(1),
        "monitor": node.monitor(mailbox.id()),
    };
    // These operations need exclusive access to their receivers.
    for name in ["events", "publications", "mailbox"] {
        tokio::task::yield_now().await;
        let yields = poll_fn(|context| {
            let yields = (0..MAX_COMPLETIONS).any(|_| match name {
                "events" => pin!(events.next()).poll(context).is_pending(),
                "publications" => pin!(publications.next()).poll(context).is_pending(),
                _ => pin!(inbox.recv()).poll(context).is_pending(),
            });
            Poll::Ready(yields)
        });
        if !yields.await {
            spinning.push(name);
        }
    }
    assert_eq!(spinning, Vec::<&str>::new(), "these operations never yield after the shutdown");
}
