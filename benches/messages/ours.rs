//! The loops of the guide, with the default settings.

use std::sync::Arc;

use distribute::node::NodeBuilder;
use distribute::{Cookie, Group, Mailbox, Message, Node, ReplyTo};
use distribute_feeds::{Feed, Publisher};
use futures_util::StreamExt;
use measure::hosts;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::load::{Body, KEYS, Order, Pattern, RECEIVERS, Readers, Sender, Workload, call};

const SHOPS: Group<()> = Group::new("shops");
const DESKS: Group<Place> = Group::new("desks");
const THERE: Group<Order> = Group::new("there");
const BACK: Group<Order> = Group::new("back");

/// Number of values between two flushes of a feed, as in the guide, and their maximum size: half of the history.
const CHUNK_LEN: usize = 10_000;
const CHUNK_SIZE: usize = 4 << 20;

/// Not derived, because the package of zenoh lacks the macro.
impl Message for Order {
    const TAG: &'static str = "shop.order";
    const VERSION: u32 = 1;
    const HAS_SHAPE: bool = true;
}

#[derive(Serialize, Deserialize, Message)]
struct Place(Order, ReplyTo<Order>);

#[distribute::service]
trait Shop {
    async fn place(&self, order: Order) -> Order;
}

struct Replica;

impl Shop for Replica {
    async fn place(&self, order: Order) -> Order {
        order
    }
}

pub(crate) async fn start(cookie: &str, seeds: &[String], is_replica: bool) -> Node {
    let builder = Node::member(format!("shop@{}:0", hosts::own_address()), Cookie::from_text(cookie).unwrap());
    start_with(seeds.iter().fold(builder, |builder, seed| builder.join(&seed[..])), is_replica).await
}

pub(crate) async fn start_with(builder: NodeBuilder, is_replica: bool) -> Node {
    let node = builder.start().await.unwrap();
    node.ready().await.unwrap();
    if !is_replica {
        wait_for_members(&node, &SHOPS, RECEIVERS).await;
        wait_for_members(&node, &DESKS, RECEIVERS).await;
        return node;
    }
    node.serve(ShopServer::new(Replica)).in_group(SHOPS).await.unwrap();
    let mut desk = join(&node, DESKS);
    tokio::spawn(async move {
        while let Some(Place(order, reply_to)) = desk.recv().await {
            reply_to.reply(order).await.unwrap();
        }
    });
    node
}

async fn wait_for_members<M>(node: &Node, group: &Group<M>, members: usize) {
    let mut changes = node.groups().subscribe(group.clone());
    while node.groups().count(group.clone()) < members {
        changes.next().await;
    }
}

fn join<M: Message>(node: &Node, group: Group<M>) -> Mailbox<M> {
    let mailbox = node.mailbox();
    node.groups().join(group, &mailbox).unwrap();
    mailbox
}

pub(crate) async fn subscribe<B: Body + Message>(node: &Node, workload: Workload, index: usize, readers: &mut Readers) {
    if workload.pattern == Pattern::Echo && index == 0 {
        tokio::spawn(send_back(node.clone()));
    }
    for _ in 0..workload.readers(index) {
        if let Pattern::Feed { .. } = workload.pattern {
            let subscription = Feed::<B>::parse(workload.subject()).unwrap().subscribe(node, "orders/*").await.unwrap();
            readers.add(subscription.values().map(|value| value.expect("there is no gap").1.is_last()));
        } else {
            readers.add(join::<B>(node, Group::parse(workload.subject()).unwrap()).map(|message| message.is_last()));
        }
    }
}

async fn send_back(node: Node) {
    let mut there = join(&node, THERE);
    wait_for_members(&node, &BACK, 1).await;
    let back = node.groups().members(BACK).remove(0);
    while let Some(order) = there.recv().await {
        back.send(order).await.unwrap();
    }
}

pub(crate) fn sender<B: Body + Message>(node: Node, workload: Workload) -> Sender {
    match workload.pattern {
        Pattern::Feed { .. } => {
            let publisher = Feed::<B>::parse(workload.subject()).unwrap().publisher(&node).unwrap();
            Box::new(move |count| tokio::spawn(publish(publisher.clone(), workload, count)))
        }
        Pattern::Echo => {
            let back = Arc::new(Mutex::new(join(&node, BACK)));
            Box::new(move |count| tokio::spawn(send_there(node.clone(), back.clone(), count)))
        }
        _ => Box::new(move |count| tokio::spawn(send::<B>(node.clone(), workload, count))),
    }
}

async fn publish<B: Body + Message>(publisher: Publisher<B>, workload: Workload, count: u64) -> u64 {
    let message = B::source(workload.form);
    let keys = Vec::from_iter((0..KEYS).map(|key| format!("orders/{key}")));
    let chunk = CHUNK_LEN.min(CHUNK_SIZE / workload.form.size()) as u64;
    for (remaining, key) in (0..count).rev().zip(keys.iter().cycle()) {
        publisher.publish(key, &message(remaining)).unwrap();
        if remaining % chunk == 0 {
            publisher.flush().await.unwrap();
        }
    }
    0
}

async fn send_there(node: Node, back: Arc<Mutex<Mailbox<Order>>>, count: u64) -> u64 {
    wait_for_members(&node, &THERE, 1).await;
    let there = node.groups().members(THERE).remove(0);
    let mut back = back.lock().await;
    for number in 0..count {
        there.send(Order::new(number)).await.unwrap();
        assert_eq!(back.recv().await.unwrap().remaining(), number);
    }
    count
}

async fn send<B: Body + Message>(node: Node, workload: Workload, count: u64) -> u64 {
    let message = B::source(workload.form);
    let group = Group::<B>::parse(workload.subject()).unwrap();
    wait_for_members(&node, &group, workload.all_readers()).await;
    match workload.pattern {
        Pattern::Feed { .. } | Pattern::Echo => unreachable!("they have their own functions"),
        Pattern::Send | Pattern::SendEach { .. } => {
            let members = node.groups().members(group);
            for remaining in (0..count).rev() {
                for member in &members {
                    member.send(message(remaining)).await.unwrap();
                }
            }
        }
        Pattern::SendAll { .. } => {
            for remaining in (0..count).rev() {
                node.groups().send_all(group.clone(), &message(remaining)).await.unwrap();
            }
        }
        Pattern::Broadcast { .. } => {
            for remaining in (0..count).rev() {
                node.groups().broadcast(group.clone(), &message(remaining)).await.unwrap();
            }
        }
        Pattern::Service { callers } => {
            let shops = ShopClient::new(&node, SHOPS);
            let echo = move |order| {
                let shops = shops.clone();
                async move { shops.place(order).await.ok() }
            };
            return call(callers, count, echo).await;
        }
        Pattern::GroupCall { callers } => {
            let echo = move |order| {
                let groups = node.groups();
                async move { groups.call(DESKS, |reply_to| Place(order, reply_to)).await.ok() }
            };
            return call(callers, count, echo).await;
        }
    }
    0
}
