//! How to test your own service under a partition, in virtual time.
//!
//! ```text
//! cargo run --bin partition
//! ```
//!
//! Two complete nodes run in this process, with real QUIC and TLS. They use the sockets of
//! [`distribute::sim::Network`], an in-memory network that can be partitioned. tokio's clock is paused, so it jumps to
//! the next timer whenever all tasks are idle. A minute of partition takes less than a second, and the result does not
//! depend on the speed of the machine.
//!
//! To turn this example into a test, replace the attribute of `main` with `#[tokio::test(start_paused = true)]`. In
//! your own crate, add `distribute = { version = "…", features = ["sim"] }` and the feature `test-util` of tokio to the
//! dev-dependencies.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use distribute::error::{CallError, SendError};
use distribute::node::{DisconnectReason, SessionChange};
use distribute::sim::Network;
use distribute::{Cookie, Effect, Event, Node};
use tokio::time::{Instant, sleep};

// The service: a counter with idempotent additions.

#[distribute::service]
trait Account {
    /// Adds to the counter. The service remembers the number of each order and ignores duplicates, so a caller can
    /// safely retry when the effect of a call is unknown.
    async fn add(&self, order: u64, amount: u64) -> u64;
}

#[derive(Default)]
struct Counter {
    state: Mutex<(u64, HashSet<u64>)>,
}

impl Account for Counter {
    async fn add(&self, order: u64, amount: u64) -> u64 {
        let (value, orders) = &mut *self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if orders.insert(order) {
            *value += amount;
        }
        *value
    }
}

impl Counter {
    fn value(&self) -> u64 {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).0
    }
}

// The test. It uses a single thread, so that no task runs while the clock jumps.

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> Result<(), distribute::Error> {
    let start = Instant::now();
    let say = |text: &str| println!("{:>7.3} s  {text}", start.elapsed().as_secs_f64());

    // Two hosts on one network. Any addresses work, because no packet leaves the process.
    let network = Network::new(1);
    let (here, there): (IpAddr, IpAddr) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
    let cookie = Cookie::generate();
    let shop = Node::member("shop@10.0.0.1", cookie.clone()).network(&network.host(here)).start().await?;
    let bank = Node::member("bank@10.0.0.2", cookie).network(&network.host(there)).start().await?;
    let counter = Arc::new(Counter::default());
    bank.serve(AccountServer::from_arc(counter.clone())).await?;
    let mut events = shop.subscribe();
    assert_eq!(events.next().await, Some(Event::Snapshot(Vec::new())));

    let add = |order| AccountClient::new(&shop, bank.name()).add(order, 1);
    let secs = Duration::from_secs;

    assert_eq!(add(1).await?, 1);
    assert_eq!(events.next().await, Some(Event::Change(SessionChange::Up(bank.id()))));
    say("The shop's first call dialled the bank and was answered. The counter is at 1.");

    println!("\nA cut of 4 s, shorter than `Config::connection.liveness_timeout` (10 s)");
    network.cut(here, there);
    say("The network between the two is cut.");
    let healing = tokio::spawn({
        let network = network.clone();
        async move {
            sleep(secs(4)).await;
            network.heal(here, there);
        }
    });
    let called = Instant::now();
    assert_eq!(add(2).timeout(secs(20)).await?, 2);
    assert!(healing.is_finished() && called.elapsed() >= secs(4));
    say(&format!(
        "A call made during the cut was answered after {:.3} s: late, and once.",
        called.elapsed().as_secs_f64()
    ));
    assert_eq!(shop.sessions(), [bank.id()]);
    say("The session has continued, so there was no event.");

    println!("\nA cut of 40 s, both ways");
    let cut = Instant::now();
    network.cut(here, there);
    say("The network is cut again.");
    let error = add(3).timeout(secs(3)).await.unwrap_err();
    assert_eq!((&error, error.effect()), (&CallError::Timeout(secs(3)), Effect::Unknown));
    say(&format!("A call that waits for 3 s: \"{error}\". Its effect is unknown."));
    let error = add(4).timeout(secs(60)).await.unwrap_err();
    assert_eq!((&error, error.effect()), (&CallError::Disconnected(bank.id()), Effect::Unknown));
    say(&format!("A call that waits for 60 s ends sooner: \"{error}\". Unknown as well."));
    // The two reasons occur within milliseconds of each other, so either may come first.
    let down = [DisconnectReason::Dead, DisconnectReason::ConnectionLost]
        .map(|reason| Some(Event::Change(SessionChange::Down { node: bank.id(), reason })));
    assert!(down.contains(&events.next().await));
    say("The shop is notified that the bank is down: its connection was lost, or membership declared it dead.");
    let error = add(5).await.unwrap_err();
    assert!(matches!(error, CallError::NotSent(SendError::NotConnected { .. })));
    assert_eq!(error.effect(), Effect::NotDone);
    say(&format!("A call that begins now: \"{error}\". It has certainly had no effect."));
    tokio::time::sleep_until(cut + secs(40)).await;
    network.heal(here, there);
    say("The network is healed.");
    for order in [3, 4, 5] {
        add(order).timeout(secs(20)).await?;
    }
    assert_eq!(events.next().await, Some(Event::Change(SessionChange::Up(bank.id()))));
    assert_eq!(counter.value(), 5);
    say("The shop repeats the three orders: the node dials by itself, and the counter is at 5.");

    println!("\nA cut of 40 s, of the responses only");
    let cut = Instant::now();
    network.cut_one_way(there, here);
    say("Packets of the shop arrive, and packets of the bank are lost.");
    let error = add(6).timeout(secs(60)).await.unwrap_err();
    assert_eq!((&error, error.effect()), (&CallError::Disconnected(bank.id()), Effect::Unknown));
    assert_eq!(counter.value(), 6);
    say(&format!("\"{error}\". The same error, but this time the handler ran: the counter is at 6."));
    tokio::time::sleep_until(cut + secs(40)).await;
    network.heal_all();
    assert_eq!(add(6).timeout(secs(20)).await?, 6);
    say("After healing the shop repeats the order, which the bank recognises. The counter stays at 6.");

    let counters = network.stats();
    shop.shutdown().await;
    bank.shutdown().await;
    say("Both nodes have left gracefully.");
    println!("\n{} datagrams were sent, and the cuts dropped {} of them.", counters.sent, counters.cut);
    Ok(())
}
