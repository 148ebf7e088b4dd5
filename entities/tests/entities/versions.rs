//! Hosts and callers of different builds.

use std::assert_matches;

use distribute::error::{CallError, ShapesError};
use distribute::membership::HealthIssue;
use distribute::message::Shapes;
use distribute::{Effect, Node};
use distribute_entities::store::{Store, Write};
use distribute_entities::{Entities, Entity, Hosting, Key};
use kit::{ip, secs, until};

use crate::cluster::{Cluster, eager};

mod first {
    use distribute::Message;
    use serde::{Deserialize, Serialize};

    #[derive(Default, Serialize, Deserialize, Message)]
    #[message(tag = "test.cart")]
    pub(crate) struct Cart {
        pub(crate) items: Vec<String>,
        pub(crate) count: u32,
    }

    #[derive(Serialize, Deserialize, Message)]
    pub(crate) struct Item {
        pub(crate) name: String,
    }

    #[distribute_entities::entity]
    impl Cart {
        pub(crate) fn add(&mut self, item: Item, count: u32) -> u32 {
            self.items.push(item.name);
            self.count += count;
            self.count
        }
    }
}

/// Edits that need no new version of the state.
mod edited {
    use distribute::Message;
    use serde::{Deserialize, Serialize};

    #[derive(Default, Serialize, Deserialize, Message)]
    #[message(tag = "test.cart")]
    pub(crate) struct Basket {
        note: Option<String>,
        count: u64,
        items: Vec<String>,
    }

    #[derive(Serialize, Deserialize, Message)]
    #[message(version = 2, readable_since = 1, previous = super::first::Item)]
    pub(crate) struct Item {
        name: String,
        price: u64,
    }

    impl From<super::first::Item> for Item {
        fn from(old: super::first::Item) -> Self {
            Self { name: old.name, price: 7 }
        }
    }

    #[distribute_entities::entity]
    impl Basket {
        pub(crate) fn describe(&self) -> String {
            format!("{} of {:?}, {:?}", self.count, self.items, self.note)
        }

        pub(crate) fn add(&mut self, count: u32, note: Option<String>, item: Item) -> u32 {
            self.items.push(format!("{} for {}", item.name, item.price));
            (self.count, self.note) = (self.count + u64::from(count), note);
            self.count as u32
        }
    }
}

mod incompatible {
    use distribute::Message;
    use serde::{Deserialize, Serialize};

    #[derive(Default, Serialize, Deserialize, Message)]
    #[message(tag = "test.cart")]
    pub(crate) struct Cart {
        items: Vec<String>,
        count: String,
    }

    #[distribute_entities::entity]
    impl Cart {
        pub(crate) fn add(&mut self, count: String) {
            self.count = count;
        }
    }
}

mod second {
    use distribute::Message;
    use serde::{Deserialize, Serialize};

    #[derive(Default, Serialize, Deserialize, Message)]
    #[message(tag = "test.cart", version = 2, readable_since = 1, previous = super::first::Cart)]
    pub(crate) struct Cart {
        items: Vec<String>,
        count: u32,
        coupon: String,
    }

    impl From<super::first::Cart> for Cart {
        fn from(old: super::first::Cart) -> Self {
            Self { items: old.items, count: old.count, coupon: String::new() }
        }
    }

    #[distribute_entities::entity]
    impl Cart {
        pub(crate) fn redeem(&mut self, coupon: String) -> (u32, String) {
            (self.count, std::mem::replace(&mut self.coupon, coupon))
        }
    }
}

/// Three builds of one entity, whose version does not change.
macro_rules! accounts {
    ($($module:ident ($($option:tt)*) { $($field:tt)* })*) => {$(
        mod $module {
            use distribute_entities::{EntityContext, Queue};

            #[derive(Default, serde::Serialize, serde::Deserialize, distribute::Message)]
            #[message(tag = "test.account", $($option)*)]
            pub(crate) struct Account {
                pub(crate) visits: u32,
                $($field)*
            }

            #[distribute_entities::entity]
            impl Account {
                pub(crate) fn visit(&mut self) -> u32 {
                    self.visits += 1;
                    self.visits
                }

                pub(crate) fn visits(&self) -> u32 {
                    self.visits
                }

                pub(crate) fn announce(&self, context: &EntityContext) {
                    context.send(Queue::new("visits"), "key", &self.visits);
                }
            }
        }
    )*};
}

accounts! {
    without_credit () {}
    with_credit () { #[serde(default)] pub(crate) credit: u64 }
    after_credit (removed = "credit") {}
}

#[tokio::test(start_paused = true)]
async fn host_reads_a_state_with_an_unknown_field_and_does_not_save_it() {
    let cluster = Cluster::new().await;
    let new = host::<with_credit::Account>(&cluster, 4, eager).await;
    for key in ["a", "b"] {
        assert_eq!(Entities::<with_credit::Account>::new(&new).get(key).visit().await, Ok(1));
    }
    let key = Key::from("of 0.1");
    let epoch = cluster.store.rows("test.account", &format!("shard/{:04}", key.shard())).await.unwrap()[0].version;
    let state = distribute::__companion::unmarked_envelope(&with_credit::Account { visits: 1, credit: 500 }).unwrap();
    let write = Write { key, epoch, sequence: 0, state: Some(state.to_bytes()) };
    assert_eq!(cluster.store.save("test.account", &[write]).await, Ok(vec![true]));
    new.shutdown().await;
    let account = |key| Entities::<without_credit::Account>::new(&cluster.seed).get(key);
    let stored = async || Store::load(&cluster.store, "test.account", &["a".into()]).await.unwrap();

    let old = host::<without_credit::Account>(&cluster, 1, eager).await;
    let before = stored().await;
    for error in [account("a").visit().await.unwrap_err(), account("a").announce().await.unwrap_err()] {
        assert!(error.effect() == Effect::NotDone && error.to_string().contains("`Account.credit`"), "{error}");
    }
    assert_eq!((account("a").visits().await, stored().await), (Ok(1), before));
    assert_matches!(old.health().issues(), [HealthIssue::TypeRejected { is_expected: true, .. }]);
    assert_eq!((account("of 0.1").visit().await, account("new").visit().await), (Ok(2), Ok(1)));

    let rollback = host::<without_credit::Account>(&cluster, 2, Hosting::accept_newer_state).await;
    old.shutdown().await;
    assert_eq!(account("a").visit().await, Ok(2));
    let _later = host::<after_credit::Account>(&cluster, 3, eager).await;
    rollback.shutdown().await;
    assert_eq!(account("b").visit().await, Ok(2));
}

async fn host<E: Entity>(cluster: &Cluster, number: u8, settings: fn(Hosting) -> Hosting) -> Node {
    let node = cluster.node(number).await;
    settings(Entities::<E>::new(&node).host(cluster.store.clone())).await.unwrap();
    node
}

async fn add(cluster: &Cluster, key: &str) -> Result<u32, CallError> {
    let cart = Entities::<first::Cart>::new(&cluster.seed).get(key);
    cart.add(first::Item { name: "tea".to_owned() }, 1).timeout(secs(20)).await
}

#[tokio::test(start_paused = true)]
async fn s14_old_hosts_refuse_newer_state_unless_they_accept_it() {
    let cluster = Cluster::new().await;
    let old = host::<first::Cart>(&cluster, 1, eager).await;
    assert_eq!((add(&cluster, "new").await, add(&cluster, "old").await), (Ok(1), Ok(1)));
    let new = host::<second::Cart>(&cluster, 2, eager).await;
    old.shutdown().await;
    let cart = Entities::<second::Cart>::new(&cluster.seed).get("new");
    assert_eq!(cart.redeem("free".to_owned()).await, Ok((1, String::new())));

    // Shards avoid an old host as long as there is a new one.
    let old = host::<first::Cart>(&cluster, 3, eager).await;
    let last = host::<second::Cart>(&cluster, 4, eager).await;
    tokio::time::sleep(secs(5)).await;
    new.shutdown().await;
    until("the last new host has all", || Entities::<second::Cart>::new(&last).stats().unwrap().shards == 1024).await;

    cluster.network.kill(ip(4));
    drop(last);
    until("the old host has all", || Entities::<first::Cart>::new(&old).stats().unwrap().shards == 1024).await;
    let stored = async || Store::load(&cluster.store, "test.cart", &["new".into()]).await;
    let (before, error) = (stored().await, add(&cluster, "new").await.unwrap_err());
    assert!(
        error.effect() == Effect::NotDone && error.to_string().contains("version 2, and this host has 1"),
        "{error}"
    );
    assert_eq!((add(&cluster, "old").await, stored().await), (Ok(2), before));

    let _rollback = host::<first::Cart>(&cluster, 5, Hosting::accept_newer_state).await;
    old.shutdown().await;
    assert_eq!(add(&cluster, "new").await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn s15_new_method_fails_at_once_on_an_old_host() {
    let cluster = Cluster::new().await;
    let old = host::<first::Cart>(&cluster, 1, eager).await;
    assert_eq!(add(&cluster, "a").await, Ok(1));
    let (cart, started) = (Entities::<second::Cart>::new(&cluster.seed).get("a"), tokio::time::Instant::now());
    let error = cart.redeem("free".to_owned()).await.unwrap_err();
    assert_eq!((error.effect(), error), (Effect::NotDone, CallError::NoSuchMethod("test.cart.redeem".to_owned())));
    assert!(started.elapsed().as_millis() < 50);

    let _new = host::<second::Cart>(&cluster, 2, eager).await;
    old.shutdown().await;
    assert_eq!(cart.redeem("free".to_owned()).await, Ok((1, String::new())));
}

#[tokio::test(start_paused = true)]
async fn state_and_arguments_are_read_by_name_or_refused_with_the_place() {
    let cluster = Cluster::new().await;
    let first = host::<first::Cart>(&cluster, 1, eager).await;
    assert_eq!(add(&cluster, "a").await, Ok(1));
    first.shutdown().await;

    let wrong = host::<incompatible::Cart>(&cluster, 2, eager).await;
    let error = Entities::<incompatible::Cart>::new(&wrong).get("a").add("many".to_owned()).await.unwrap_err();
    assert!(error.to_string().contains("Cart.count: expected string, found u32"), "{error}");
    let error = add(&cluster, "a").await.unwrap_err();
    assert_matches!(error, CallError::Incompatible { .. });
    wrong.shutdown().await;

    let edited = host::<edited::Basket>(&cluster, 3, eager).await;
    assert_eq!(add(&cluster, "a").await, Ok(2));
    let described = Entities::<edited::Basket>::new(&edited).get("a").describe().await;
    assert_eq!(described.as_deref(), Ok(r#"2 of ["tea", "tea for 7"], None"#));
}

#[test]
fn file_of_shapes_has_the_state_and_the_methods() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("shapes.txt");
    Shapes::new().client::<first::CartClient>().check(&file).unwrap();
    Shapes::new().client::<first::CartClient>().check(&file).unwrap();
    let checked = Shapes::new().client::<incompatible::CartClient>().check(&file);
    let Err(ShapesError::Incompatible { edits, .. }) = checked else { panic!("{checked:?}") };
    for subject in ["message test.cart", "request test.cart.add", "response test.cart.add"] {
        assert!(edits.iter().any(|edit| edit.starts_with(subject)), "{edits:?}");
    }
}
