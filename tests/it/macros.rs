//! Unusual input that the macros accept. `macros/tests` has the input that they reject.
#![deny(deprecated)]

use std::collections::BTreeSet;
use std::sync::Arc;

use distribute::actor::Resource;
use distribute::rpc::StreamSender;
use distribute::{ActorContext, Message};
use kit::World;
use serde::{Deserialize, Serialize};

/// A message without `Debug`, with a constant that is named like one of the trait.
#[derive(Serialize, Deserialize, Message)]
struct Secret(u64);

impl Secret {
    const TAG: &str = "own";
}

/// Serde needs a bound that the type does not declare.
#[derive(Serialize, Deserialize, Message)]
#[serde(bound(deserialize = "T: Deserialize<'de> + Ord"))]
#[message(tag = "set", heap_size = Self::size)]
struct Set<T = u64, const N: usize = 3> {
    items: BTreeSet<T>,
    #[serde(skip)]
    size: usize,
}

impl<T, const N: usize> Set<T, N> {
    fn size(&self) -> usize {
        self.size
    }
}

#[test]
fn derived_tag_names_package_type_and_parameters() {
    assert_eq!((&*Secret::tag(), Secret::TAG), ("distribute-tests.Secret", "own"));
    assert_eq!([<Set>::tag(), Set::<i64, 4>::tag()], ["set<u64,3>", "set<i64,4>"]);
    assert_eq!(Set::<u64> { items: BTreeSet::new(), size: 7 }.heap_size(), 7);
}

#[distribute::service]
trait r#Lookup {
    /// The arguments are named like variables of the generated code.
    async fn r#match(&self, service: u64, mut methods: u64) -> u64 {
        methods += service;
        methods
    }

    #[cfg(false)]
    async fn absent(&self, argument: NoSuchType);

    #[deprecated]
    async fn old(&self, service: u64, methods: u64) -> u64 {
        service + methods
    }
}

/// `macro_rules!` puts invisible delimiters around a type.
macro_rules! feed {
    ($sender:ty) => {
        #[distribute::service]
        trait Feed {
            async fn repeat(&self, items: u64, mut sender: $sender) -> Result<(), distribute::error::SendError> {
                sender.send(items).await
            }
        }
    };
}
feed!(StreamSender<u64>);

struct Both;
impl Lookup for Both {}
impl Feed for Both {}

#[tokio::test(start_paused = true)]
async fn one_value_serves_two_traits() {
    let (node, both) = (World::new(1).node("a", 1).await, Arc::new(Both));
    node.serve(LookupServer::from_arc(both.clone())).await.unwrap();
    node.serve(FeedServer::from_arc(both)).await.unwrap();
    assert_eq!(LookupClient::MATCH.name(), "Lookup.match");
    assert_eq!(LookupClient::new(&node, node.name()).r#match(1, 2).await, Ok(3));
    assert_eq!(FeedClient::new(&node, node.name()).repeat(4).await.unwrap().next().await, Some(Ok(4)));
}

struct Mailer(Resource<u64>);

#[distribute::actor]
impl Mailer {
    /// The future borrows the state, which must therefore be `Sync`.
    async fn handle(&self, message: Secret, reply_to: u64, context: u64, r#type: u64) -> u64 {
        tokio::task::yield_now().await;
        *self.0 + message.0 + reply_to + context + r#type
    }

    pub(crate) async fn started(&mut self, _context: &ActorContext<MailerMessage>) {
        *self.0 += 1;
    }
}

#[tokio::test(start_paused = true)]
async fn actor_accepts_names_of_the_generated_code() {
    let node = World::new(2).node("a", 1).await;
    let mailer = node.spawn(Mailer(Resource::new(0, drop))).await.unwrap();
    assert_eq!(MailerClient::new(&node, mailer).handle(Secret(2), 4, 8, 16).await, Ok(31));
}
