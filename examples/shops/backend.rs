//! A member of the cluster, with a gate for tills. All backends are equal.

use std::time::Duration;

use distribute::error::{CallError, SendError};
use distribute::guest::{self, Gate, GuestCredential, WeakGate};
use distribute::{Cookie, Node};
use distribute_entities::store::Store;
use distribute_entities::{Entities, Job, Queues, WatchEvent};
use distribute_feeds::Change;
use distribute_http::Failure;
use tokio::task::JoinSet;

use crate::Error;
use crate::protocol::{CHAIN, CounterClient, Line, PRICES, READINGS, Reading, SALES, Sale, ShopId, key_of};
use crate::state::{Directory, Prices, Receipt, Shop};

/// Lets a call wait for the successor of a crashed host.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);

/// Issues the credential of a till, which is valid until the till is withdrawn.
pub(crate) fn issue(shop: &ShopId, guest_cookie: &Cookie) -> Result<GuestCredential, Error> {
    let permissions = GuestCredential::builder(&shop.till, None)
        .call("queue.sales.send")
        .call("feed.readings.publish")
        .call("feed.prices.subscribe")
        .serve("Counter.*");
    Ok(permissions.issue(guest_cookie)?)
}

/// Starts the work of a backend. A task ends only if it has failed for good, or if the node has stopped.
pub(crate) async fn start(gate: Gate, store: impl Store + Clone) -> Result<JoinSet<Result<(), Error>>, Error> {
    let node = gate.member().clone();
    node.ready().await?;
    Entities::<Directory>::new(&node).host(store.clone()).wait_for_store().await?;
    Entities::<Prices>::new(&node).host(store.clone()).wait_for_store().await?;
    Entities::<Shop>::new(&node).host(store.clone()).wait_for_store().await?;
    Entities::<Receipt>::new(&node).host(store.clone()).wait_for_store().await?;
    Queues::new(&node).host(store).wait_for_store().await?;

    SALES.allow_sending(&gate, |till| [key_of(till)])?;
    READINGS.allow_publishing(&gate, |till| [key_of(till)])?;
    PRICES.allow_subscribing(&gate, |_| [CHAIN])?;
    node.serve(FleetServer::new(Forwarder(gate.downgrade()))).await?;
    gate.open();

    let mut tasks = JoinSet::new();
    tasks.spawn(lower_stock(node.clone()));
    tasks.spawn(render_receipts(node.clone()));
    tasks.spawn(publish_prices(node.clone()));
    tasks.spawn(store_readings(node));
    tasks.spawn(follow_revocations(gate));
    Ok(tasks)
}

async fn lower_stock(node: Node) -> Result<(), Error> {
    let shops = Entities::<Shop>::new(&node);
    let lower = async move |job: Job<Sale>| shops.get(job.key).lower_stock(job.position, job.value).await;
    // Without dead letters, the positions of sales never change.
    Ok(Queues::new(&node).consumer(SALES, "stock").attempts(None).run(lower).await?)
}

async fn render_receipts(node: Node) -> Result<(), Error> {
    let shops = Entities::<Shop>::new(&node);
    let receipts = Entities::<Receipt>::new(&node);
    let render = async move |job: Job<Sale>| {
        receipts.get(job.id).write(format!("{}\n{}", job.key, job.value)).await?;
        shops.get(job.key).set_receipt(job.id.to_string()).await
    };
    Ok(Queues::new(&node).consumer(SALES, "receipts").attempts(None).run(render).await?)
}

async fn publish_prices(node: Node) -> Result<(), Error> {
    let publisher = PRICES.publisher(&node)?;
    let mut events = Entities::<Prices>::new(&node).get(CHAIN).list().watch_events();
    while let Some(event) = events.next().await {
        if let WatchEvent::Current(list) = event? {
            publisher.publish(CHAIN, &list)?;
        }
    }
    Ok(())
}

/// The gate admits no till before the first list.
async fn follow_revocations(gate: Gate) -> Result<(), Error> {
    let mut events = Entities::<Directory>::new(gate.member()).get(CHAIN).revocations().watch_events();
    while let Some(event) = events.next().await {
        match event.inspect_err(|error| gate.set_revocations_error(error))? {
            WatchEvent::Current(list) => gate.set_revocations(list),
            WatchEvent::CutOff(cause) => gate.set_revocations_error(cause),
        }
    }
    Ok(())
}

/// Stores the readings of the tills at this backend, because the feed drops a reading when its till is cut off.
async fn store_readings(node: Node) -> Result<(), Error> {
    let mut events = READINGS.subscribe(&node, "**").await?;
    while let Some(event) = events.next().await {
        if let Change::Value { key, value } = event.change
            && event.publisher.node().name() == node.name()
            && let Err(error) = store_reading(&node, &key, value).await
        {
            eprintln!("skipping a reading of {key}: {error}");
        }
    }
    Ok(())
}

async fn store_reading(node: &Node, shop: &str, reading: Reading) -> Result<(), Error> {
    Entities::<Directory>::new(node).get(CHAIN).add(shop.parse()?).timeout(TIMEOUT).await?;
    Ok(Entities::<Shop>::new(node).get(shop).set_reading(reading).timeout(TIMEOUT).await?)
}

/// Prints a line in a shop, from any backend. Returns the end of the paper.
pub(crate) async fn print(node: &Node, shop: ShopId, line: Line) -> Result<Vec<String>, Failure> {
    match FleetClient::new(node, guest::group(&shop.till)).print(shop, line).await {
        Err(CallError::NotSent(SendError::NotFound { .. })) => Err(Failure::unavailable("The till is not connected.")),
        result => result?.map_err(Failure::other),
    }
}

#[distribute::service]
trait Fleet {
    async fn print(&self, shop: ShopId, line: Line) -> Result<Vec<String>, String>;
}

struct Forwarder(WeakGate);

impl Fleet for Forwarder {
    async fn print(&self, shop: ShopId, line: Line) -> Result<Vec<String>, String> {
        let gate = self.0.upgrade().ok_or("the gate has stopped")?;
        CounterClient::new(gate.node(), &shop.till).print(line).await.map_err(|error| error.to_string())?
    }
}
