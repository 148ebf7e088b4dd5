//! A service of distribute in a group, with the default settings.

use std::sync::OnceLock;

use distribute::{Cookie, Group, Node};
use measure::hosts;

use crate::load::{Client, Payload, handle};
use crate::process::Setup;

const REPLICAS: Group<()> = Group::new("replicas");

#[distribute::service]
trait Shop {
    async fn place(&self, payload: Payload) -> Payload;
}

struct Replica;

impl Shop for Replica {
    async fn place(&self, payload: Payload) -> Payload {
        handle(payload).await
    }
}

async fn start(setup: &Setup) -> &'static Node {
    static NODE: OnceLock<Node> = OnceLock::new();
    let builder = Node::member(format!("shop@{}:0", hosts::own_address()), Cookie::from_text(&setup.cookie).unwrap());
    let node = setup.replicas.iter().fold(builder, |builder, seed| builder.join(&seed[..])).start().await.unwrap();
    node.ready().await.unwrap();
    NODE.get_or_init(|| node)
}

pub(crate) async fn serve(setup: &Setup) -> String {
    let node = start(setup).await;
    node.serve(ShopServer::new(Replica)).in_group(REPLICAS).await.unwrap();
    node.name().to_string()
}

pub(crate) async fn connect(setup: &Setup) -> impl Client {
    let node = start(setup).await;
    let mut changes = node.groups().subscribe(REPLICAS);
    while node.groups().count(REPLICAS) < setup.replicas.len() {
        changes.next().await;
    }
    ShopClient::new(node, REPLICAS)
}

impl Client for ShopClient {
    async fn echo(&mut self, payload: Payload) -> Payload {
        self.place(payload).await.unwrap()
    }
}
