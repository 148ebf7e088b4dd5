//! The backends and tills of the example `shops` on the in-memory network, in virtual time. This is a module of that program.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::SystemTime;

use distribute::guest::{self, GuestCredential};
use distribute::sim::{Conditions, Host, Nat};
use distribute::{Cookie, Message, Node};
use distribute_entities::store::{self, Fault};
use distribute_entities::{Entities, MemoryStore, Queues};
use fastrand::Rng;
use futures_util::future::join_all;
use kit::{World, ip, millis, secs, until, within};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::protocol::{CHAIN, Item, PriceList, SALES, Sale, ShopId};
use crate::state::{Directory, FIRST_STOCK, Prices, Receipt, Shop};
use crate::till::{self, ROLL_LEN, Till};
use crate::{Error, backend};

const BACKENDS: [u8; 3] = [1, 2, 3];

struct Backend {
    node: Node,
    store: MemoryStore,
    tasks: JoinSet<Result<(), Error>>,
}

struct Chain {
    world: World,
    cookie: Cookie,
    backends: Vec<Backend>,
}

/// The parts of a shop that survive a power cut.
struct Premises {
    id: ShopId,
    router: IpAddr,
    host: Host,
    credential: GuestCredential,
    disk: MemoryStore,
    files: TempDir,
}

struct Running {
    node: Node,
    store: MemoryStore,
    till: Till,
}

impl Premises {
    async fn power_on(&self) -> Running {
        let builder = Node::guest(self.credential.clone()).network(&self.host);
        let builder = BACKENDS.iter().fold(builder, |builder, host| builder.join(format!("{}:4371", ip(*host))));
        let node = builder.start().await.unwrap();
        let store = self.disk.connect();
        let till = till::start(&node, store.clone(), self.files.path().join("prices.json"), self.credential.issued())
            .await
            .unwrap();
        Running { node, store, till }
    }
}

impl Running {
    async fn await_prices(&mut self, version: u64) {
        within(secs(180), self.till.prices.wait_for(|list| list.version >= version)).await.unwrap();
    }
}

impl Chain {
    async fn start(seed: u64) -> Self {
        let world = World::new(seed);
        let cookie = Cookie::generate();
        let database = MemoryStore::new();
        let mut backends = Vec::new();
        for node in world.cluster(3).await {
            let gate = node
                .gate(format!("gate@{}:4371", node.local_addr().ip()), cookie.clone())
                .closed()
                .start()
                .await
                .unwrap();
            let store = database.connect();
            backends.push(Backend { node, tasks: backend::start(gate, store.clone()).await.unwrap(), store });
        }
        Self { world, cookie, backends }
    }

    /// Returns a backend that is never lost.
    fn office(&self) -> &Node {
        &self.backends[2].node
    }

    fn build_shop(&self, number: u8, line: &Conditions) -> Premises {
        let id: ShopId = format!("region{}/shop{number}", number % 3).parse().unwrap();
        let router = IpAddr::from([203, 0, 113, number]);
        let network = &self.world.network;
        let nat = if number.is_multiple_of(2) { Nat::easy() } else { Nat::hard() };
        let host = network.nat(router, nat).host([192, 168, 1, 2]);
        for backend in BACKENDS.map(ip) {
            network.set_conditions_between(router, backend, line.clone());
            network.set_conditions_between(backend, router, line.clone());
        }
        let credential = backend::issue(&id, &self.cookie).unwrap();
        Premises { id, router, host, credential, disk: MemoryStore::new(), files: TempDir::new().unwrap() }
    }

    fn crash(&self, host: IpAddr, store: &MemoryStore) {
        self.world.network.kill(host);
        store.set_faults(|_| Some(Fault::Hang));
    }

    fn is_online(&self, shop: &Premises) -> bool {
        self.office().groups().count(guest::group(&shop.id.till)) > 0
    }

    /// Sells for about 10 minutes, with an outage of 2 to 4 minutes, a power cut within it, and another at any time.
    async fn trade(&self, shop: &Premises, mut rng: Rng) -> (Running, Vec<Sale>) {
        let network = &self.world.network;
        let mut running = shop.power_on().await;
        running.await_prices(1).await;
        let first = rng.u32(..30);
        let outage = first..first + rng.u32(12..24);
        let power_cuts = [rng.u32(outage.clone()), rng.u32(..60)];
        let mut sales = Vec::new();
        for step in 0..60 {
            sales.push(
                running.till.register.sell(rng.choice(Item::ALL).unwrap(), rng.u16(1..50)).await.unwrap().unwrap(),
            );
            // The fault may hit the sale or its confirmation on the line.
            sleep(millis(rng.u64(..200))).await;
            if step == outage.start {
                network.partition(&[shop.router], &BACKENDS.map(ip));
            }
            if step == outage.end {
                assert!(!self.is_online(shop) && running.till.outbox.stats().size > 0, "{}", shop.id);
                network.rebind(shop.router);
                BACKENDS.into_iter().for_each(|backend| network.heal(shop.router, ip(backend)));
            }
            if power_cuts.contains(&step) {
                let version = running.till.prices.borrow().version;
                self.crash(shop.router, &running.store);
                running.node.shutdown().await;
                running = shop.power_on().await;
                assert_eq!(running.till.prices.borrow().version, version);
            }
            sleep(secs(10)).await;
        }
        within(secs(180), running.till.outbox.flush()).await.unwrap();
        (running, sales)
    }

    async fn change_prices_and_lose_a_backend(&self, mut rng: Rng) {
        for round in 0..4 {
            sleep(millis(rng.u64(60_000..140_000))).await;
            if round == 1 {
                let lost = &self.backends[rng.usize(..2)];
                self.crash(lost.node.local_addr().ip(), &lost.store);
            }
            let prices = Entities::<Prices>::new(self.office()).get(CHAIN);
            prices.set(Item::Tea, 301 + round).timeout(backend::TIMEOUT).await.unwrap();
        }
    }

    async fn await_workers(&self) {
        let queues = Queues::new(self.office());
        while queues.stats(SALES).await.unwrap().consumers.values().any(|consumer| consumer.backlog > 0) {
            sleep(secs(1)).await;
        }
    }

    async fn receipts(&self) -> Vec<String> {
        let receipts = Entities::<Receipt>::new(self.office());
        let mut keys = store::keys(&self.backends[2].store, Receipt::TAG, "");
        let mut texts = Vec::new();
        while let Some(key) = keys.next().await {
            texts.push(receipts.get(key.unwrap()).text().await.unwrap().unwrap());
        }
        texts.sort();
        texts
    }
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn trade_under_faults(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let mut chain = Chain::start(seed).await;
    let line = Conditions::default().latency(millis(60)).jitter(millis(20)).loss(0.05).bandwidth(32_000);
    let shops: Vec<_> = (1..=20).map(|number| chain.build_shop(number, &line)).collect();
    let trading = join_all(shops.iter().map(|shop| chain.trade(shop, rng.fork())));
    let (results, ()) = tokio::join!(trading, chain.change_prices_and_lose_a_backend(rng));
    within(secs(120), chain.await_workers()).await;

    let mut receipts = Vec::new();
    for (shop, (mut running, sales)) in shops.iter().zip(results) {
        let mut stock = BTreeMap::new();
        for sale in sales {
            *stock.entry(sale.item).or_insert(FIRST_STOCK) -= i64::from(sale.pieces);
            receipts.push(format!("{}\n{sale}", shop.id));
        }
        let state = Entities::<Shop>::new(chain.office()).get(&shop.id).state().await.unwrap();
        assert_eq!(state.stock, stock, "{}", shop.id);
        assert!(state.last_reading.is_some());
        running.await_prices(5).await;
        assert_eq!(running.till.prices.borrow().cents[&Item::Tea], 304);
        until("the till is online", || chain.is_online(shop)).await;
        assert!(running.till.tasks.try_join_next().is_none());
    }
    receipts.sort();
    assert_eq!(chain.receipts().await, receipts);
    assert_eq!(Entities::<Directory>::new(chain.office()).get(CHAIN).shops().await.unwrap().len(), shops.len());
    assert!(chain.backends[2].tasks.try_join_next().is_none());
}

#[test]
#[ignore = "slow"]
fn stock_and_receipts_match_the_sales_of_twenty_tills_under_faults() {
    for seed in kit::test_env::seeds(0..1) {
        println!("SEED={seed}");
        trade_under_faults(seed);
    }
}

#[tokio::test(start_paused = true)]
async fn register_restarts_with_its_printer() {
    let chain = Chain::start(1).await;
    let shop = chain.build_shop(1, &Conditions::default());
    let mut running = shop.power_on().await;
    running.await_prices(1).await;
    until("the till is online", || chain.is_online(&shop)).await;
    let print = async |id: usize, text: &str| {
        let line = crate::protocol::Line { id: id.to_string(), text: text.to_owned() };
        backend::print(chain.office(), shop.id.clone(), line).await.unwrap()
    };
    for id in 1..ROLL_LEN {
        print(id, "old roll").await;
    }
    running.till.register.sell(Item::Tea, 2).await.unwrap().unwrap();
    assert_eq!(print(0, "new roll").await, ["Journal of region1/shop1", "2 x Tea: 5.60", "new roll"]);
}

#[tokio::test(start_paused = true)]
async fn till_takes_a_new_price_after_a_restored_backup() {
    let chain = Chain::start(1).await;
    let shop = chain.build_shop(1, &Conditions::default());
    let lost = PriceList { version: 9, changed: Some(SystemTime::UNIX_EPOCH), cents: [(Item::Tea, 999)].into() };
    std::fs::write(shop.files.path().join("prices.json"), serde_json::to_vec(&lost).unwrap()).unwrap();
    let mut running = shop.power_on().await;
    assert_eq!(running.till.prices.borrow().version, 9);

    Entities::<Prices>::new(chain.office()).get(CHAIN).set(Item::Tea, 300).await.unwrap();
    within(secs(30), running.till.prices.wait_for(|list| list.version == 2)).await.unwrap();
    assert_eq!(running.till.register.sell(Item::Tea, 1).await.unwrap().unwrap().cents, 300);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn stolen_till_reaches_no_other_shop_and_nothing_after_its_withdrawal() {
    let chain = Chain::start(1).await;
    let mut shop = chain.build_shop(1, &Conditions::default());
    let mut running = shop.power_on().await;
    running.await_prices(1).await;
    let sale = Sale { item: Item::Tea, pieces: 1, cents: 1 };
    let error = Queues::new(&running.node).send(SALES, "region2/shop2", &sale).await.unwrap_err();
    assert!(error.to_string().contains("is outside"), "{error}");

    let started = Instant::now();
    Entities::<Directory>::new(chain.office()).get(CHAIN).withdraw(shop.id.clone()).await.unwrap();
    until("the till is offline", || !running.node.is_ready() && !chain.is_online(&shop)).await;
    assert!(started.elapsed() < secs(5));
    running.node.shutdown().await;
    let running = shop.power_on().await;
    running.till.register.sell(Item::Tea, 1).await.unwrap().unwrap();
    assert!(timeout(secs(90), running.till.outbox.flush()).await.is_err());
    assert!(running.till.outbox.stats().error.unwrap().contains("revoked"));
    assert!(chain.receipts().await.is_empty());

    running.node.shutdown().await;
    shop.credential = backend::issue(&shop.id, &chain.cookie).unwrap();
    within(secs(30), shop.power_on().await.till.outbox.flush()).await.unwrap();
    within(secs(30), chain.await_workers()).await;
    assert_eq!(chain.receipts().await, ["region1/shop1\n1 x Tea: 2.80"]);
}
