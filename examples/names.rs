//! Conflicting names after a partition, in virtual time.
//!
//! ```text
//! cargo run --bin names
//!
//!    east ── north ──╳── south        each side registers the same names for its own mailboxes;
//!      └───────────╳───────┘          after the partition heals, each name has one owner
//! ```
//!
//! As in the example `partition`, complete nodes run in this process on an in-memory network, and tokio's clock jumps
//! to the next timer whenever all tasks are idle.
//!
//! Start with [`Desk`] for the service. The two constants above it show the two ways to handle the loss of a name.

use std::net::IpAddr;
use std::time::Duration;

use distribute::error::{RegistryError, SendError};
use distribute::registry::{NameChange, NameEntry, NameEvent, NameFilter, Registration};
use distribute::sim::Network;
use distribute::{Cookie, Mailbox, MailboxId, Name, Node, Subscription};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// The loser of this name keeps its mailbox open, and forwards its messages to the owner.
const ORDERS: Name<String> = Name::new("orders");

/// Only the owner may write to the ledger, so the mailbox of the loser is closed.
const LEDGER: Name<String> = Name::new("ledger");

/// Time limit for every wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A mailbox with a registered name.
struct Desk {
    mailbox: Mailbox<String>,
    registration: Registration<String>,
}

impl Desk {
    async fn open(node: &Node, name: Name<String>) -> Result<Self, RegistryError> {
        let mailbox = node.mailbox();
        let closes = name.name() == LEDGER.name();
        let register = node.registry().register(name, &mailbox);
        let register = if closes { register } else { register.keep_open_on_loss() };
        Ok(Self { registration: register.await?, mailbox })
    }

    fn node(&self) -> &str {
        self.registration.mailbox().node().name().local()
    }
}

// A single thread, so that no task runs while the clock jumps.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> Result<()> {
    let start = Instant::now();
    let say = |text: &str| println!("{:>7.3} s  {text}", start.elapsed().as_secs_f64());

    let network = Network::new(1);
    let ips = [1, 2, 3].map(|host| IpAddr::from([10, 0, 0, host]));
    let cookie = Cookie::generate();
    let builder = |name: &str, ip| Node::member(name, cookie.clone()).network(&network.host(ip));
    let north = builder("north@10.0.0.1", ips[0]).start().await?;
    let east = builder("east@10.0.0.2", ips[1]).join(north.name()).start().await?;
    let south = builder("south@10.0.0.3", ips[2]).join(north.name()).start().await?;
    let nodes = [&north, &east, &south];
    for node in nodes {
        timeout(TIMEOUT, node.ready()).await??;
        timeout(TIMEOUT, node.membership().wait_for_alive(3)).await?;
    }
    say("North, east and south are ready. No name is registered yet.");

    println!("\nOne cluster, one owner");
    let desk = Desk::open(&north, ORDERS).await?;
    say("North registers \"orders\".");
    let error = Desk::open(&south, ORDERS).await.map(|_| ()).unwrap_err();
    assert!(
        matches!(&error, RegistryError::Taken { owner, is_confirmed: true } if owner == desk.registration.mailbox())
    );
    say(&format!("South claims the same name: \"{error}\". North has just confirmed it."));
    drop(desk);
    all_see(&nodes, ORDERS, None).await?;
    say("North's mailbox is dropped, and the name is free.");

    println!("\nA partition");
    network.partition(&ips[..2], &ips[2..]);
    say("South is cut off from north and east.");
    let wait_for_size = |node: &Node, size| {
        let membership = node.membership();
        async move {
            timeout(
                TIMEOUT,
                membership
                    .wait_until(move |members| members.iter().filter(|member| member.state.is_live()).count() == size),
            )
            .await
        }
    };
    wait_for_size(&south, 1).await?;
    say("South has declared the other two dead,");
    wait_for_size(&north, 2).await?;
    wait_for_size(&east, 2).await?;
    say("and they have declared south dead. Each side continues alone.");
    let mut orders = [Desk::open(&north, ORDERS).await?, Desk::open(&south, ORDERS).await?];
    say("North and south register \"orders\". Both claims are granted.");
    let mut ledgers = [Desk::open(&south, LEDGER).await?, Desk::open(&east, LEDGER).await?];
    say("South and east register \"ledger\".");
    all_see(&[&north, &east], ORDERS, Some(orders[0].registration.mailbox())).await?;
    all_see(&[&south], ORDERS, Some(orders[1].registration.mailbox())).await?;
    for (node, order) in [(&east, "an order of east"), (&south, "an order of south")] {
        node.registry().send(ORDERS, order.to_owned()).await?;
        node.registry().send(LEDGER, format!("{order} is written down")).await?;
    }
    say("An order is sent on each side, to the owner on that side.");

    println!("\nThe partition heals");
    let mut printers = JoinSet::new();
    for node in nodes {
        printers.spawn(print_changes(
            node.name().local().to_owned(),
            node.registry().subscribe(NameFilter::all()),
            start,
        ));
    }
    network.heal_all();
    say("The network is healed.");

    let loser = lost(&orders).await?;
    let (winner, loser) = (orders[1 - loser].registration.mailbox().clone(), &mut orders[loser]);
    all_see(&nodes, ORDERS, Some(&winner)).await?;
    say(&format!("{} has lost \"orders\", and its registration reports the winner: {winner}.", loser.node()));
    say("All three nodes see this owner.");
    // The mailbox stays open, so no message is lost.
    while let Ok(order) = loser.mailbox.try_recv() {
        say(&format!("{} forwards \"{order}\" to the owner.", loser.node()));
        let its_node = nodes.into_iter().find(|node| node.name().local() == loser.node()).ok_or("no such node")?;
        its_node.registry().send(ORDERS, order).await?;
    }
    let winner =
        orders.iter_mut().find(|desk| *desk.registration.mailbox() == winner).ok_or("the name has no owner")?;
    let mut received = Vec::new();
    while received.len() < 2 {
        received.extend(timeout(TIMEOUT, winner.mailbox.recv()).await?);
    }
    received.sort();
    assert_eq!(received, ["an order of east", "an order of south"]);
    assert!(!winner.registration.is_lost());
    say(&format!("{} has both orders.", winner.node()));

    let loser = lost(&ledgers).await?;
    let (winner, loser) = (ledgers[1 - loser].registration.mailbox().clone(), &mut ledgers[loser]);
    all_see(&nodes, LEDGER, Some(&winner)).await?;
    say(&format!("{} has lost \"ledger\" to {winner}, which all nodes see.", loser.node()));
    let entry = timeout(TIMEOUT, loser.mailbox.recv()).await?;
    assert!(entry.is_some());
    assert_eq!(timeout(TIMEOUT, loser.mailbox.recv()).await?, None);
    let error = loser.mailbox.address().send("too late".into()).await.unwrap_err();
    assert!(matches!(error, SendError::MailboxClosed(_)));
    say(&format!("Its mailbox is now closed. Its last message is {entry:?}, and a send to it fails: \"{error}\"."));
    for node in nodes {
        let entries = node.registry().entries();
        assert_eq!(entries.iter().map(|entry| &*entry.name).collect::<Vec<_>>(), ["ledger", "orders"]);
        assert_eq!(entries, north.registry().entries());
    }
    say("The names are the same on all nodes: \"ledger\" and \"orders\", each with one owner.");
    printers.abort_all();
    for node in nodes {
        node.shutdown().await;
    }
    Ok(())
}

/// Prints the changes of names that a node sees.
async fn print_changes(node: String, mut changes: Subscription<NameEvent>, start: Instant) {
    let at = |entry: Option<NameEntry>| {
        entry.map_or_else(|| "nowhere".to_owned(), |entry| format!("at {}", entry.owner.node().name().local()))
    };
    while let Some(event) = changes.next().await {
        if let NameEvent::Change(NameChange { name, before, after: now, reason, .. }) = event {
            let (before, now, time) = (at(before), at(now), start.elapsed().as_secs_f64());
            println!("{time:>7.3} s      {node} sees: \"{name}\" was {before} and is {now} ({reason:?})");
        }
    }
}

/// Waits until one of the two desks has lost its name to the other. Returns the index of the loser.
async fn lost(desks: &[Desk; 2]) -> Result<usize> {
    let [one, two] = desks.each_ref().map(|desk| &desk.registration);
    let (loser, owner) = timeout(TIMEOUT, async {
        tokio::select! {
            owner = one.lost() => (0, owner),
            owner = two.lost() => (1, owner),
        }
    })
    .await?;
    if owner.as_ref() != Some(desks[1 - loser].registration.mailbox()) || !desks[loser].registration.is_lost() {
        return Err(format!("{} lost its name to {owner:?}", desks[loser].node()).into());
    }
    Ok(loser)
}

/// Waits until all of the nodes see the given owner.
async fn all_see(nodes: &[&Node], name: Name<String>, owner: Option<&MailboxId>) -> Result<()> {
    for node in nodes {
        let registry = node.registry();
        let mut changes = registry.subscribe(name.clone());
        timeout(TIMEOUT, async {
            while registry.entry(name.clone()).map(|entry| entry.owner).as_ref() != owner {
                changes.next().await.ok_or("the node has ended")?;
            }
            Ok::<_, &str>(())
        })
        .await??;
    }
    Ok(())
}
