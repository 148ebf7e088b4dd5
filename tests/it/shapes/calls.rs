//! Services and actors of two builds.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use distribute::error::CallError;
use distribute::rpc::{StreamResult, StreamSender};
use distribute::{Effect, Group, Method, Node};
use kit::log::Log;
use kit::{World, retype};
use tracing::Level;

use super::types;

/// Counts the handlers that have run.
#[derive(Clone, Default)]
struct Runs(Arc<AtomicUsize>);

impl Runs {
    fn count<T>(&self, response: T) -> T {
        self.0.fetch_add(1, Ordering::Relaxed);
        response
    }

    fn take(&self) -> usize {
        self.0.swap(0, Ordering::Relaxed)
    }
}

pub(super) mod old {
    use super::*;

    types! {
        pub(crate) struct Item { pub(crate) price: u64 }

        #[message(tag = "order")]
        pub(crate) struct Order { pub(crate) items: Vec<Item> }

        #[message(tag = "receipt")]
        pub(crate) struct Receipt { pub(crate) id: u32, pub(crate) cents: u32 }

        #[message(tag = "total")]
        pub(crate) struct Total { pub(crate) cents: u64 }
    }

    #[distribute::service]
    pub(crate) trait Shop {
        async fn pay(&self, from: String, to: String) -> String;
        async fn ship(&self, item: String, count: u32) -> String;
        async fn find(&self, name: String) -> String;
        async fn ping(&self) -> String;
        async fn refund(&self, id: u32) -> String;
        async fn place(&self, order: Order) -> usize;
        async fn receipts(&self, receipts: StreamSender<Receipt>) -> StreamResult;
        async fn total(&self) -> Result<Total, String>;
    }

    impl Shop for Runs {
        async fn pay(&self, from: String, to: String) -> String {
            format!("{from} pays {to}")
        }

        async fn ship(&self, item: String, count: u32) -> String {
            format!("{count} {item}")
        }

        async fn find(&self, name: String) -> String {
            name
        }

        async fn ping(&self) -> String {
            "pong".into()
        }

        async fn refund(&self, id: u32) -> String {
            self.count(id.to_string())
        }

        async fn place(&self, order: Order) -> usize {
            self.count(order.items.len())
        }

        async fn receipts(&self, mut receipts: StreamSender<Receipt>) -> StreamResult {
            receipts.send(Receipt { id: 1, cents: 2 }).await.unwrap();
            Ok(())
        }

        async fn total(&self) -> Result<Total, String> {
            self.count(Ok(Total { cents: 3 }))
        }
    }

    pub(crate) struct Account(pub(crate) u64);

    #[distribute::actor(tag = "account")]
    impl Account {
        pub(crate) fn deposit(&mut self, amount: u64) -> u64 {
            self.0 += amount;
            self.0
        }

        pub(crate) fn order(&self, order: Order) -> usize {
            order.items.len()
        }

        pub(crate) fn receipt(&self, id: u32, cents: u32) -> Receipt {
            Receipt { id, cents }
        }
    }
}

pub(super) mod new {
    use super::*;

    types! {
        pub(crate) struct Item { pub(crate) price: String }

        #[message(tag = "order")]
        pub(crate) struct Order { pub(crate) items: Vec<Item> }

        #[message(tag = "receipt")]
        pub(crate) struct Receipt { pub(crate) cents: u32, pub(crate) id: u32 }

        #[message(tag = "total")]
        pub(crate) struct Total { pub(crate) cents: String }
    }

    #[distribute::service]
    pub(crate) trait Shop {
        async fn pay(&self, to: String, from: String) -> String;
        async fn ship(&self, count: u32, item: String) -> String;
        async fn find(&self, limit: Option<u8>, name: String) -> String;
        async fn ping(&self, echo: Option<uuid::Uuid>) -> String;
        async fn refund(&self, id: u32, reason: String) -> String;
        async fn place(&self, order: Order) -> usize;
        async fn receipts(&self, receipts: StreamSender<Receipt>) -> StreamResult;
        async fn total(&self) -> Result<Total, String>;
    }

    impl Shop for Runs {
        async fn pay(&self, to: String, from: String) -> String {
            format!("{from} pays {to}")
        }

        async fn ship(&self, count: u32, item: String) -> String {
            format!("{count} {item}")
        }

        async fn find(&self, limit: Option<u8>, name: String) -> String {
            format!("{name} {limit:?}")
        }

        async fn ping(&self, echo: Option<uuid::Uuid>) -> String {
            format!("pong {echo:?}")
        }

        async fn refund(&self, id: u32, reason: String) -> String {
            self.count(format!("{id} {reason}"))
        }

        async fn place(&self, order: Order) -> usize {
            self.count(order.items.len())
        }

        async fn receipts(&self, mut receipts: StreamSender<Receipt>) -> StreamResult {
            receipts.send(Receipt { id: 1, cents: 2 }).await.unwrap();
            Ok(())
        }

        async fn total(&self) -> Result<Total, String> {
            self.count(Ok(Total { cents: "3".into() }))
        }
    }

    pub(crate) struct Account(pub(crate) u64);

    #[distribute::actor(tag = "account")]
    impl Account {
        pub(crate) fn withdraw(&mut self, amount: u64) -> u64 {
            self.0 -= amount;
            self.0
        }

        #[cfg(any())]
        pub(crate) fn audit(&self, missing: NotInThisBuild) {}

        pub(crate) fn deposit(&mut self, memo: Option<String>, amount: u64) -> u64 {
            self.0 += amount + memo.map_or(0, |_| 1000);
            self.0
        }

        pub(crate) fn order(&self, order: Order) -> usize {
            order.items.len()
        }

        pub(crate) fn receipt(&self, cents: u32, id: u32) -> Receipt {
            Receipt { id, cents }
        }
    }
}

/// Returns the clients of both builds, each for the server of the other one.
async fn shops(runs: &Runs) -> (old::ShopClient, new::ShopClient, [Node; 2]) {
    let (a, b) = World::new(34).pair().await;
    a.serve(old::ShopServer::new(runs.clone())).await.unwrap();
    b.serve(new::ShopServer::new(runs.clone())).await.unwrap();
    (old::ShopClient::new(&a, b.name()), new::ShopClient::new(&b, a.name()), [a, b])
}

fn reason<T: std::fmt::Debug>(result: Result<T, CallError>) -> String {
    let error = result.unwrap_err();
    assert!(error.effect() == Effect::NotDone && error.is_permanent(), "{error:?}");
    let CallError::Incompatible { reason, .. } = &error else { panic!("{error:?}") };
    assert!(error.to_string().ends_with(reason));
    reason.clone()
}

#[tokio::test(start_paused = true)]
async fn arguments_are_reordered() {
    let (old, new, [a, b]) = shops(&Runs::default()).await;
    assert_eq!(old.pay("Ann".into(), "Bob".into()).await.unwrap(), "Ann pays Bob");
    assert_eq!(new.pay("Bob".into(), "Ann".into()).await.unwrap(), "Ann pays Bob");
    assert_eq!(old.ship("tea".into(), 3).await.unwrap(), "3 tea");
    assert_eq!(new.ship(3, "tea".into()).await.unwrap(), "3 tea");

    let request = || ("Ann".to_owned(), "Bob".to_owned());
    let responses = a.multicall([a.name(), b.name()], old::ShopClient::PAY, request()).await;
    assert_eq!(responses, [Ok("Ann pays Bob".to_owned()), Ok("Ann pays Bob".to_owned())]);
    let locally = old::ShopClient::new(&b, b.name()).pay("Ann".into(), "Bob".into());
    assert_eq!(locally.await.unwrap(), "Ann pays Bob");
    // The arguments of this method have no names.
    let unnamed = Method::<(String, String), String>::new("Shop.pay");
    assert_eq!(a.call(b.name(), unnamed, request()).await.unwrap(), "Bob pays Ann");
}

#[tokio::test(start_paused = true)]
async fn arguments_of_a_large_request_are_reordered() {
    let (old, _, _nodes) = shops(&Runs::default()).await;
    let long = "n".repeat(1 << 20);
    for _ in 0..2 {
        assert!(old.pay(long.clone(), "Bob".into()).await.unwrap() == format!("{long} pays Bob"));
    }
}

#[tokio::test(start_paused = true)]
async fn optional_argument_is_added() {
    let (old, new, _nodes) = shops(&Runs::default()).await;
    assert_eq!(old.find("tea".into()).await.unwrap(), "tea None");
    assert_eq!(new.find(Some(5), "tea".into()).await.unwrap(), "tea");
    assert_eq!(old.ping().await.unwrap(), "pong None");
    assert_eq!(new.ping(Some(uuid::Uuid::max())).await.unwrap(), "pong");
}

#[tokio::test(start_paused = true)]
async fn required_argument_is_added() {
    let runs = Runs::default();
    let (old, new, _nodes) = shops(&runs).await;
    let (method, expected, found) = ("Shop.refund".into(), "u32".into(), "tuple<u32,string>".into());
    assert_eq!((old.refund(1).await, runs.take()), (Err(CallError::TypeMismatch { method, expected, found }), 0));
    assert_eq!(new.refund(1, "late".into()).await.unwrap(), "1");
}

#[tokio::test(start_paused = true)]
async fn incompatible_request_is_refused_with_its_path() {
    let ((log, _guard), runs) = (Log::capture(Level::WARN), Runs::default());
    let (old, new, _nodes) = shops(&runs).await;
    let refused = new.place(new::Order { items: vec![new::Item { price: "secret".into() }] }).await;
    assert_eq!(reason(refused), "Order.items[].price: expected u64, found string");
    assert!(
        log.only("undecodable request").field("reason").ends_with("Order.items[].price: expected u64, found string")
    );
    let refused = old.place(old::Order { items: vec![old::Item { price: 3 }] }).await;
    assert_eq!((reason(refused), runs.take()), ("Order.items[].price: expected string, found u64".into(), 0));
    assert!(!log.text().contains("secret"));
}

#[tokio::test(start_paused = true)]
async fn streamed_responses_are_read_by_name() {
    let (old, new, _nodes) = shops(&Runs::default()).await;
    assert_eq!(old.receipts().await.unwrap().next().await, Some(Ok(old::Receipt { id: 1, cents: 2 })));
    assert_eq!(new.receipts().await.unwrap().next().await, Some(Ok(new::Receipt { id: 1, cents: 2 })));
}

#[tokio::test(start_paused = true)]
async fn call_with_an_unreadable_response_does_not_run() {
    let runs = Runs::default();
    let (old, new, _nodes) = shops(&runs).await;
    assert_eq!(reason(old.total().await), "caller cannot read the response: Total.cents: expected u64, found string");
    assert_eq!(reason(new.total().await), "caller cannot read the response: Total.cents: expected string, found u64");
    assert_eq!(runs.take(), 0);
    // A cast has no response.
    old.total().cast().await.unwrap();
    old.ping().await.unwrap();
    assert_eq!(runs.take(), 1);
}

#[tokio::test(start_paused = true)]
async fn call_to_a_group_avoids_members_with_another_response_type() {
    const GROUP: Group<()> = Group::new("totals");
    let (world, runs) = (World::new(35), Runs::default());
    let caller = world.node("caller", 1).await;
    let mut members = Vec::new();
    for host in 2..5 {
        let (node, runs) = (world.node("member", host).await, runs.clone());
        match host {
            2 => node.handle_inline(Method::new("total"), |()| old::Total { cents: 3 }),
            3 => node.handle_inline(Method::new("total"), move |()| runs.count(new::Total { cents: "3".into() })),
            _ => node.handle_inline(Method::new("total"), move |()| runs.count(3u64)),
        }
        .unwrap();
        let mailbox = node.mailbox::<()>();
        node.groups().join(GROUP, &mailbox).unwrap();
        caller.connect(node.name()).await.unwrap();
        members.push((node, mailbox));
    }
    let mut changes = caller.groups().subscribe(GROUP);
    while caller.groups().members(GROUP).len() < 3 {
        changes.next().await;
    }
    for _ in 0..100 {
        assert_eq!(caller.call(GROUP, Method::new("total"), ()).await, Ok(old::Total { cents: 3 }));
    }
    assert_eq!(runs.take(), 0);
}

#[tokio::test(start_paused = true)]
async fn methods_of_an_actor_are_inserted_and_changed() {
    let (a, b) = World::new(36).pair().await;
    let (on_a, on_b) = (a.spawn(old::Account(100)).await.unwrap(), b.spawn(new::Account(100)).await.unwrap());
    let old = old::AccountClient::new(&a, retype(on_b.address(), &a));
    let new = new::AccountClient::new(&b, retype(on_a.address(), &b));
    assert_eq!((old.deposit(30).await, new.deposit(Some("gift".into()), 30).await), (Ok(130), Ok(130)));
    assert_eq!(old.receipt(1, 2).await, Ok(old::Receipt { id: 1, cents: 2 }));
    assert_eq!(new.receipt(2, 1).await, Ok(new::Receipt { id: 1, cents: 2 }));
    assert_eq!(
        reason(new.withdraw(30).await),
        "AccountMessage: expected a variant that the reader has, found `Withdraw`"
    );
    let refused = old.order(old::Order { items: vec![old::Item { price: 3 }] }).await;
    assert_eq!(reason(refused), "AccountMessage.Order.order.items[].price: expected string, found u64");
}

#[tokio::test(start_paused = true)]
async fn broadcast_is_read_by_name() {
    let (a, b) = World::new(37).pair().await;
    let mut mailbox = b.mailbox::<new::Receipt>();
    b.groups().join(Group::new("receipts"), &mailbox).unwrap();
    a.connect(b.name()).await.unwrap();
    let group = Group::<old::Receipt>::new("receipts");
    let mut changes = a.groups().subscribe(group.clone());
    while a.groups().members(group.clone()).is_empty() {
        changes.next().await;
    }
    a.groups().broadcast(group, &old::Receipt { id: 1, cents: 2 }).await.unwrap();
    assert_eq!(mailbox.recv().await, Some(new::Receipt { id: 1, cents: 2 }));
}

#[tokio::test(start_paused = true)]
async fn shape_may_be_larger_than_the_largest_message() {
    macro_rules! wide {
        ($name:ident: $($variant:ident)*) => {
            types! {
                #[message(tag = "wide")]
                enum $name {$($variant {
                    a_field_with_a_name_that_is_long_enough_to_fill_a_frame_after_only_a_few_variants_of_this_enum: u8,
                    another_field_with_a_name_that_is_long_enough_to_fill_a_frame_after_only_a_few_variants_of_it: u8,
                }),*, Last }
            }
        };
    }
    wide!(Old: A B C D E F G H);
    wide!(New: A B C D E F G H I);
    let (world, mut config) = (World::new(38), distribute::Config::default());
    config.max_message_size = 16;
    let (a, b) = (world.node("a", 1).await, world.builder("b", 2).config(config).start().await.unwrap());
    b.handle_inline(Method::new("echo"), |wide: New| wide).unwrap();
    assert_eq!(a.call(b.name(), Method::new("echo"), Old::Last).await, Ok(Old::Last));
}
