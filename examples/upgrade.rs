//! A rolling upgrade: nodes of three releases, with different versions of a message, communicate.
//!
//! ```text
//! cargo run --bin upgrade
//!     upgrades one of two nodes to release 2, adds a node of release 3, and shows which messages each can read
//!
//! cargo run --bin upgrade -- --name one@10.0.0.1 --cookie-file cluster.cookie --release 1
//! cargo run --bin upgrade -- --name two@10.0.0.2 --cookie-file cluster.cookie --join one@10.0.0.1 --release 2
//!     on two hosts: `send NODE TEXT` sends an order, `call NODE TEXT` makes a call and prints how the peer read it,
//!     `rejected NODE` prints the number of messages that NODE could not decode
//! ```
//!
//! | | reads release 1 | reads release 2 | reads release 3 |
//! |---|---|---|---|
//! | release 1 | yes | yes, without the note, which was added at the end | no |
//! | release 2 | by migration | yes | no |
//! | release 3 | by migration | by migration | yes |
//!
//! A message that a node cannot decode is rejected, never misread, and both nodes can find out. Therefore, release 2
//! can be rolled out in any order, but release 3 must reach the receivers first.
//!
//! Start with the modules [`release_1`], [`release_2`] and [`release_3`]. Each contains the message as the program of
//! that release defines it. [`demo`] performs the upgrade.

use std::process::ExitCode;
use std::time::Duration;

use distribute::node::NodeBuilder;
use distribute::{Message, Method, Name, NodeName};

use crate::common::{LocalCluster, Process, Result, TIMEOUT, explain, say};

mod common;

/// Time limit for finding the desk of another node.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

mod release_1 {
    use distribute::Message;
    use serde::{Deserialize, Serialize};

    #[derive(Debug, Serialize, Deserialize, Message)]
    #[message(tag = "shop.order")]
    pub(crate) struct Order {
        pub(crate) item: String,
    }

    impl From<String> for Order {
        fn from(item: String) -> Self {
            Self { item }
        }
    }
}

mod release_2 {
    use distribute::Message;
    use serde::{Deserialize, Serialize};

    use crate::release_1;

    /// Release 1 can read this version, because the only change is a field added at the end.
    #[derive(Debug, Serialize, Deserialize, Message)]
    #[message(tag = "shop.order", version = 2, readable_since = 1, previous = release_1::Order)]
    pub(crate) struct Order {
        pub(crate) item: String,
        pub(crate) note: String,
    }

    impl From<release_1::Order> for Order {
        fn from(old: release_1::Order) -> Self {
            Self { item: old.item, note: "none".into() }
        }
    }

    impl From<String> for Order {
        fn from(item: String) -> Self {
            Self { item, note: "soon".into() }
        }
    }
}

mod release_3 {
    use distribute::Message;
    use serde::{Deserialize, Serialize};

    use crate::release_2;

    /// The item became a list, which no earlier release can read.
    #[derive(Debug, Serialize, Deserialize, Message)]
    #[message(tag = "shop.order", version = 3, previous = release_2::Order)]
    pub(crate) struct Order {
        pub(crate) items: Vec<String>,
        pub(crate) note: String,
    }

    /// Messages of release 1 are converted to release 2 first.
    impl From<release_2::Order> for Order {
        fn from(old: release_2::Order) -> Self {
            Self { items: vec![old.item], note: old.note }
        }
    }

    impl From<String> for Order {
        fn from(item: String) -> Self {
            Self { items: vec![item], note: "soon".into() }
        }
    }
}

#[derive(clap::Args)]
struct Options {
    /// 1, 2 or 3
    #[arg(long, value_name = "NUMBER")]
    release: u32,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let run = async |builder, options: Options| match options.release {
        1 => desk::<release_1::Order>(builder).await,
        2 => desk::<release_2::Order>(builder).await,
        3 => desk::<release_3::Order>(builder).await,
        _ => Err("--release must be 1, 2 or 3".into()),
    };
    common::main(run, demo).await
}

/// Runs a node of one release, which sends and receives orders.
async fn desk<Order: Message + From<String> + std::fmt::Debug>(builder: NodeBuilder) -> Result<()> {
    let report = |message: &distribute::message::UndecodableMessage| {
        say!("cannot decode a message from {}: {}", message.from.name(), message.error)
    };
    let node = builder.on_undecodable(report).start().await?;
    let read = Method::<Order, String>::new("shop.read");
    node.handle(read.clone(), |order| async move { format!("{order:?}") })?;
    say!("node {}", node.name());
    node.ready().await?;
    let mut orders = node.mailbox::<Order>();
    let desk = |node: &NodeName| Name::<Order>::parse(format!("desk/{}", node.local()));
    node.registry().register(desk(node.name())?, &orders).await?;
    say!("ready, release {}", Order::VERSION);

    let mut input = common::input();
    loop {
        let line = tokio::select! {
            line = input.recv() => line,
            Some(order) = orders.recv() => {
                say!("reads {order:?}");
                continue;
            }
        };
        let Some(line) = line else { break };
        let mut words = line.splitn(3, ' ');
        let (command, other) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let order = Order::from(words.next().unwrap_or_default().to_owned());
        let other: NodeName = other.parse()?;
        match command {
            "send" => {
                // This node may not have received a new name yet.
                let sending = async {
                    Ok(node.registry().wait_for(desk(&other)?).timeout(LOOKUP_TIMEOUT).await?.send(order).await?)
                };
                match sending.await as Result<()> {
                    Ok(()) => say!("sent"),
                    Err(error) => say!("not sent: {}", explain(&*error)),
                }
            }
            "call" => match node.call(&other, read.clone(), order).await {
                Ok(response) => say!("it was read as {response}"),
                Err(error) => say!("it was not read: {} (effect: {:?})", explain(&error), error.effect()),
            },
            "rejected" => {
                let peer = node.stats().peers.into_iter().find(|peer| *peer.id.name() == other);
                let count = peer.map_or(0, |peer| peer.rejected.version);
                say!("{other} could not read {count} of this node's messages because of their version");
            }
            _ => say!("send NODE TEXT, call NODE TEXT, or rejected NODE"),
        }
    }
    node.shutdown().await;
    Ok(())
}

/// Runs the upgrade on this host.
async fn demo() -> Result<()> {
    let mut cluster = LocalCluster::new()?;
    let mut a = start(&mut cluster, "a", 1).await?;
    let mut b = start(&mut cluster, "b", 1).await?;
    send(&mut a, "tea", &mut b, r#"Order { item: "tea" }"#).await?;

    say!("\nNode b is upgraded, node a is not yet");
    let name = b.node.clone();
    b.stop().await?;
    let mut b = start(&mut cluster, &name, 2).await?;
    send(&mut a, "cake", &mut b, r#"Order { item: "cake", note: "none" }"#).await?;
    send(&mut b, "jam", &mut a, r#"Order { item: "jam" }"#).await?;
    call(&mut a, "cake", &b, r#"read as Order { item: "cake", note: "none" }"#).await?;
    call(&mut b, "jam", &a, r#"read as Order { item: "jam" }"#).await?;

    say!("\nA node of release 3 joins, and the others cannot read its messages");
    let mut c = start(&mut cluster, "c", 3).await?;
    send(&mut a, "milk", &mut c, r#"Order { items: ["milk"], note: "none" }"#).await?;
    send(&mut b, "rice", &mut c, r#"Order { items: ["rice"], note: "soon" }"#).await?;
    for old in [&mut a, &mut b] {
        c.type_line(&format!("send {} salt", old.node)).await?;
        old.expect(&format!("cannot decode a message from {}: ", c.node)).await?;
        wait_for_rejection(&mut c, &old.node).await?;
        call(&mut c, "salt", old, "(effect: NotDone)").await?;
    }

    say!("\nAll nodes are upgraded");
    let (name_a, name_b) = (a.node.clone(), b.node.clone());
    a.stop().await?;
    b.stop().await?;
    let mut a = start(&mut cluster, &name_a, 3).await?;
    let mut b = start(&mut cluster, &name_b, 3).await?;
    for desk in [&mut a, &mut b] {
        send(&mut c, "salt", desk, r#"Order { items: ["salt"], note: "soon" }"#).await?;
    }
    for desk in [a, b, c] {
        desk.stop().await?;
    }
    Ok(())
}

async fn start(cluster: &mut LocalCluster, name: &str, release: u32) -> Result<Process> {
    let mut desk = cluster.start(name, &["--release", &release.to_string()]).await?;
    desk.expect("ready, release ").await?;
    Ok(desk)
}

async fn send(from: &mut Process, item: &str, to: &mut Process, reads: &str) -> Result<()> {
    from.type_line(&format!("send {} {item}", to.node)).await?;
    from.expect("sent").await?;
    to.expect(&format!("reads {reads}")).await.map(drop)
}

async fn call(from: &mut Process, item: &str, to: &Process, response: &str) -> Result<()> {
    from.type_line(&format!("call {} {item}", to.node)).await?;
    from.expect(response).await.map(drop)
}

/// Waits until the sender is notified of the undecodable message, which happens with a short delay.
async fn wait_for_rejection(sender: &mut Process, reader: &str) -> Result<()> {
    let polling = async {
        loop {
            sender.type_line(&format!("rejected {reader}")).await?;
            if sender.expect("could not read").await?.contains("could not read 1 ") {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, polling).await.map_err(|_| "the sender was not notified")?
}
