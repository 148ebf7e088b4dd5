//! State and arguments with the types that programs use for JSON.

use distribute::error::{CallError, SendError};
use distribute::{Message, Node};
use distribute_entities::store::Store;
use distribute_entities::{Entities, Entity, MemoryStore, entity};
use kit::{World, secs};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Writes an unsigned number, and reads a signed one.
#[derive(Default, Serialize, Deserialize)]
#[serde(from = "i64")]
struct Cents(u64);

impl From<i64> for Cents {
    fn from(cents: i64) -> Self {
        Self(cents.unsigned_abs())
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Guest {
    names: [String; 7],
}

#[derive(Serialize, Deserialize)]
struct Login {
    #[serde(skip_serializing)]
    password: String,
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.hall")]
struct Hall {
    price: Cents,
    details: Option<Value>,
    seats: Vec<Option<Guest>>,
    reset_token: Option<String>,
}

#[entity]
impl Hall {
    #[idempotent]
    fn open(&mut self, price: Cents, details: Option<Value>, seats: usize) {
        *self = Self { price, details, seats: vec![None; seats], reset_token: Some("secret".to_owned()) };
    }

    fn enter(&self, login: Login) -> String {
        login.password
    }
}

#[derive(Serialize, Deserialize)]
struct LargerGuest {
    names: [String; 7],
    #[serde(default)]
    visits: [u64; 32],
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.hall", removed = "reset_token")]
struct Edited {
    price: Cents,
    details: Option<Value>,
    seats: Vec<Option<LargerGuest>>,
    bio: Option<String>,
    #[serde(default)]
    reads: u32,
}

#[entity]
impl Edited {
    #[idempotent]
    fn read(&mut self) -> Value {
        self.reads = 1;
        json!([self.price, self.details, self.seats.len(), self.bio])
    }
}

/// The lease outlasts the pauses of a busy machine.
async fn host<E: Entity>(store: impl Store, number: u8) -> (Node, Entities<E>) {
    let node = World::new(47).builder("host", number).start().await.unwrap();
    let entities = Entities::new(&node);
    entities.host(store).lease_duration(secs(120)).await.unwrap();
    (node, entities)
}

/// With the larger element, 60,000 seats exceed the memory of a message.
pub(crate) async fn any_state_survives_edits<S: Store>(store: S, other: S) {
    let states = [("compact", 0, None, 60_000), ("price", 1000, None, 750), ("details", 0, Some(json!({"a": [1]})), 0)];
    let (node, halls) = host::<Hall>(store, 1).await;
    for (key, price, details, seats) in states.clone() {
        halls.get(key).open(Cents(price), details, seats).timeout(secs(100)).await.unwrap();
    }
    node.shutdown().await;

    let (node, halls) = host::<Edited>(other, 2).await;
    for (key, price, details, seats) in states {
        assert_eq!(halls.get(key).read().timeout(secs(300)).await, Ok(json!([price, details, seats, null])));
    }
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn unreadable_argument_names_the_method_and_the_field() {
    let (_node, halls) = host::<Hall>(MemoryStore::new(), 1).await;
    let error = halls.get("a").enter(Login { password: "secret".to_owned() }).await.unwrap_err();
    let CallError::NotSent(SendError::Codec(error)) = error else { panic!("{error}") };
    let expected = "`test.hall.enter` cannot read what it writes: enter.login.password: it is missing; if it is new, \
                    add `#[serde(default)]`, and if it was renamed, add `#[serde(alias)]`; the value must round-trip through serde_json";
    assert_eq!(error.to_string(), expected);
}
