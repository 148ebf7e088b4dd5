//! The guest in a shop. Once it has a price list, it starts and sells without a connection.

use std::collections::VecDeque;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use distribute::actor::Strategy;
use distribute::{ActorContext, Node, Restart};
use distribute_entities::LocalOutbox;
use distribute_entities::store::Store;
use tempfile::NamedTempFile;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

use crate::Error;
use crate::protocol::{
    CHAIN, Counter, CounterServer, Item, Line, PRICES, PriceList, READINGS, Reading, SALES, Sale, ShopId,
};

/// Lines on a roll of paper. The simulated printer fails at its end.
pub(crate) const ROLL_LEN: usize = 40;

/// Restarts in a minute after which the till gives up.
const MAX_RESTARTS: u32 = 100;
const MINUTE: Duration = Duration::from_secs(60);

const READING_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Till {
    pub register: RegisterClient,
    #[cfg_attr(not(test), expect(dead_code, reason = "the tests read it"))]
    pub prices: watch::Receiver<PriceList>,
    #[cfg_attr(not(test), expect(dead_code, reason = "the tests read it"))]
    pub outbox: LocalOutbox,
    /// A task ends only if it has failed for good, or if the node has stopped.
    pub tasks: JoinSet<Result<(), Error>>,
}

pub(crate) async fn start(
    node: &Node,
    store: impl Store,
    price_file: PathBuf,
    issued: SystemTime,
) -> Result<Till, Error> {
    let shop = ShopId { till: node.name().clone() };
    let outbox = LocalOutbox::open(node, store).await?;
    let saved = load_prices(&price_file).map_err(|error| format!("cannot read {}: {error}", price_file.display()))?;
    let (new_prices, prices) = watch::channel(saved);

    let policy = || Restart::always().limit(MAX_RESTARTS, MINUTE);
    let root = node.supervisor(Strategy::OneForAll).limit(MAX_RESTARTS, MINUTE);
    let printer = node.spawn(Printer::default()).restart(policy(), Printer::default).under(&root).await?;
    let printer = PrinterClient::new(node, printer);
    node.serve(CounterServer::new(Desk { printer: printer.clone(), printed: Mutex::default() })).await?;
    let register = Register { shop: shop.clone(), printer, prices: prices.clone(), outbox: outbox.clone() };
    let register = node.spawn(register.clone()).restart(policy(), move || register.clone());
    let register = RegisterClient::new(node, register.under(&root).await?);

    let mut tasks = JoinSet::new();
    tasks.spawn(follow_prices(node.clone(), price_file, new_prices));
    tasks.spawn(publish_readings(node.clone(), shop, issued, prices.clone()));
    tasks.spawn(async move { Err(format!("the actors have ended: {:?}", root.wait().await).into()) });
    Ok(Till { register, prices, outbox, tasks })
}

#[derive(Default)]
struct Printer {
    paper: Vec<String>,
}

#[distribute::actor]
impl Printer {
    fn write(&mut self, context: &ActorContext<PrinterMessage>, line: String) -> Vec<String> {
        self.paper.push(line);
        if self.paper.len() == ROLL_LEN {
            context.fail("out of paper");
        }
        self.paper[self.paper.len().saturating_sub(4)..].to_vec()
    }
}

struct Desk {
    printer: PrinterClient,
    /// The ids of the last lines, each with its response.
    printed: Mutex<VecDeque<(String, Vec<String>)>>,
}

impl Counter for Desk {
    async fn print(&self, Line { id, text }: Line) -> Result<Vec<String>, String> {
        // A repetition waits here for the first run.
        let mut printed = self.printed.lock().await;
        if let Some((_, paper)) = printed.iter().find(|(known, _)| *known == id) {
            return Ok(paper.clone());
        }
        let paper = self.printer.write(text).await.map_err(|error| error.to_string())?;
        printed.push_front((id, paper.clone()));
        printed.truncate(ROLL_LEN);
        Ok(paper)
    }
}

#[derive(Clone)]
pub(crate) struct Register {
    shop: ShopId,
    printer: PrinterClient,
    prices: watch::Receiver<PriceList>,
    outbox: LocalOutbox,
}

#[distribute::actor]
impl Register {
    /// Each roll needs this heading, so the register restarts together with the printer.
    async fn started(&mut self, context: &ActorContext<RegisterMessage>) {
        if let Err(error) = self.printer.write(format!("Journal of {}", self.shop)).await {
            context.fail(error);
        }
    }

    /// Returns when the sale is on the disk of the till.
    pub(crate) async fn sell(
        &self,
        context: &ActorContext<RegisterMessage>,
        item: Item,
        pieces: u16,
    ) -> Result<Sale, String> {
        let cents = *self.prices.borrow().cents.get(&item).ok_or("the till has no price list yet")?;
        let sale = Sale { item, pieces, cents };
        self.outbox.send(SALES, &self.shop, &sale).await.map_err(|error| error.to_string())?;
        if let Err(error) = self.printer.write(sale.to_string()).cast().await {
            context.fail(error);
        }
        Ok(sale)
    }
}

async fn follow_prices(node: Node, file: PathBuf, prices: watch::Sender<PriceList>) -> Result<(), Error> {
    let mut lists = PRICES.subscribe(&node, CHAIN).await?.values();
    while let Some(list) = lists.next().await {
        // The latest list follows each gap. All backends publish it, and one of them may be behind.
        if let Ok((_, list)) = list
            && list.is_newer_than(&prices.borrow())
        {
            save_prices(&file, &list).map_err(|error| format!("cannot write {}: {error}", file.display()))?;
            prices.send_replace(list);
        }
    }
    Ok(())
}

fn load_prices(path: &Path) -> Result<PriceList, Error> {
    match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(PriceList::default()),
        read => Ok(serde_json::from_slice(&read?)?),
    }
}

/// A power cut leaves either the old list or the new one.
fn save_prices(path: &Path, list: &PriceList) -> Result<(), Error> {
    let mut draft = NamedTempFile::new_in(path.parent().ok_or("the list needs a directory")?)?;
    draft.write_all(&serde_json::to_vec(list)?)?;
    draft.as_file().sync_all()?;
    draft.persist(path)?;
    Ok(())
}

async fn publish_readings(
    node: Node,
    shop: ShopId,
    issued: SystemTime,
    mut prices: watch::Receiver<PriceList>,
) -> Result<(), Error> {
    let publisher = READINGS.publisher(&node)?;
    let mut thermometer = tokio::time::interval(READING_INTERVAL);
    loop {
        tokio::select! {
            biased;
            _ = thermometer.tick() => {}
            Ok(()) = prices.changed() => {}
        }
        let reading =
            Reading { freezer_celsius: -19.0 + 2.0 * fastrand::f32(), prices: prices.borrow().version, issued };
        publisher.publish(shop.to_string(), &reading)?;
    }
}
