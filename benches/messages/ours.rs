//! The loops of the guide, with the default settings.

use distribute::node::NodeBuilder;
use distribute::{Cookie, Group, Mailbox, Message, Node, ReplyTo};
use measure::hosts;
use serde::{Deserialize, Serialize};

use crate::load::{Body, Order, Pattern, RECEIVERS, Workload, call};

const SHOPS: Group<()> = Group::new("shops");
const DESKS: Group<Place> = Group::new("desks");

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
    let builder = Node::builder(format!("shop@{}:0", hosts::own_address())).cookie(Cookie::from_text(cookie).unwrap());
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
    let mut desk = node.mailbox();
    node.groups().join(DESKS, &desk).unwrap();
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

pub(crate) fn subscribe<B: Body>(node: &Node, workload: Workload) -> Mailbox<B> {
    let mailbox = node.mailbox();
    node.groups().join(Group::parse(workload.subject()).unwrap(), &mailbox).unwrap();
    mailbox
}

/// Returns the number of responses.
pub(crate) async fn send<B: Body>(node: Node, workload: Workload, count: u64) -> u64 {
    let group = Group::<B>::parse(workload.subject()).unwrap();
    wait_for_members(&node, &group, workload.all_readers()).await;
    match workload.pattern {
        Pattern::Send | Pattern::SendEach => {
            let members = node.groups().members(group);
            for remaining in (0..count).rev() {
                for member in &members {
                    member.send(B::new(remaining)).await.unwrap();
                }
            }
        }
        Pattern::SendAll { .. } => {
            for remaining in (0..count).rev() {
                node.groups().send_all(group.clone(), &B::new(remaining)).await.unwrap();
            }
        }
        Pattern::Broadcast { .. } => {
            for remaining in (0..count).rev() {
                node.groups().broadcast(group.clone(), &B::new(remaining)).await.unwrap();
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
