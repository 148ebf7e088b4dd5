//! A cluster in one process, for trying and measuring the tool. It prints the name of its first node when it is complete.

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use distribute::{Actor, ActorContext, Address, Config, Cookie, Group, Name, Node, NodeName};

#[derive(Parser)]
struct Options {
    /// Number of nodes.
    #[arg(default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..))]
    nodes: u16,
    /// File with the cookie. It is created if it does not exist.
    #[arg(long, default_value = "cluster.cookie")]
    cookie_file: PathBuf,
    /// Sends no messages and makes no calls.
    #[arg(long)]
    idle: bool,
    /// Turns `Config::inspection` off.
    #[arg(long)]
    no_inspection: bool,
}

#[distribute::service]
trait Shop {
    async fn price(&self, item: u64) -> u64;
    async fn reserve(&self, item: u64) -> Result<u64, String>;
    async fn search(&self, text: String) -> Vec<u64>;
}

struct Store;

impl Shop for Store {
    async fn price(&self, item: u64) -> u64 {
        item * 100
    }

    async fn reserve(&self, item: u64) -> Result<u64, String> {
        tokio::time::sleep(Duration::from_millis(item)).await;
        if item < 14 { Ok(item) } else { Err("sold out".to_owned()) }
    }

    async fn search(&self, text: String) -> Vec<u64> {
        text.bytes().map(u64::from).collect()
    }
}

struct Orders;

impl Actor for Orders {
    type Message = u64;

    async fn handle(&mut self, _order: u64, _context: &ActorContext<u64>) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let options = Options::parse();
    let cookie = Cookie::load_or_generate(&options.cookie_file)?;
    let mut config = Config::default();
    config.inspection = !options.no_inspection;
    let (mut nodes, mut actors) = (Vec::<Node>::new(), Vec::new());
    for n in 1..=options.nodes {
        let mut builder = Node::member(format!("shop-{n}@127.0.0.1:0"), cookie.clone()).config(config.clone());
        if let Some(first) = nodes.first() {
            builder = builder.join(first.name());
        }
        // One after the other, because the handshakes of hundreds of joining nodes overload a small machine.
        let node = builder.start().await?;
        node.ready().await?;
        nodes.push(node);
    }
    for node in &nodes {
        let complete = node.membership().wait_for_alive(nodes.len()).timeout(Duration::from_secs(120));
        complete.await.ok_or("the nodes have not found each other")?;
        node.serve(ShopServer::new(Store)).await?;
    }
    for node in nodes.iter().take(6) {
        let name = Name::parse(format!("orders/{}", node.name().local()))?;
        actors.push((node, node.spawn(Orders).named(name).in_group(Group::new("orders")).await?));
    }
    if !options.idle {
        for (at, (node, _)) in actors.iter().enumerate() {
            let peer = actors[(at + 1) % actors.len()].0.name();
            let orders = node.registry().wait_for(Name::parse(format!("orders/{}", peer.local()))?).await?;
            tokio::spawn(order((*node).clone(), peer.clone(), orders, at as f64));
        }
    }
    println!("{}", nodes[0].name());
    Ok(tokio::signal::ctrl_c().await?)
}

/// Sends orders to a peer, at a rate that rises and falls.
async fn order(node: Node, peer: NodeName, orders: Address<u64>, mut phase: f64) -> Result<(), distribute::Error> {
    let shop = ShopClient::new(&node, &peer);
    loop {
        phase += 0.05;
        let items = (8.0 + 7.0 * phase.sin()) as u64;
        if shop.reserve(items).await?.is_err() {
            shop.search("similar".to_owned()).await?;
        }
        for item in 0..items {
            orders.send(item).await?;
            if item % 3 == 0 {
                shop.price(item).await?;
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
