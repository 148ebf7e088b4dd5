//! Values that bincode cannot carry, in each kind of traffic.

use distribute::__companion::bare_envelope;
use distribute::error::CodecError;
use distribute::message::Envelope;
use distribute::rpc::{RequestStream, StreamResult, StreamSender};
use distribute::{Address, Bytes, Group, Message};
use kit::World;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::versions::{First, Second, first, second};
use super::{guessed, refused, sent, types};

types! {
    #[message(tag = "event")]
    struct Event { id: u32, data: Option<Value> }

    #[message(tag = "event")]
    struct Renamed { #[serde(alias = "id")] key: u32, data: Option<Value> }
}

/// Alternates between both formats. Some values need a stream of their own.
fn events() -> impl Iterator<Item = Event> {
    (0..40).map(|id| {
        let text = "x".repeat(if id == 20 { 100_000 } else { 1 });
        Event { id, data: (id % 2 == 0).then(|| json!({ "text": text })) }
    })
}

#[tokio::test(start_paused = true)]
async fn messages_and_broadcasts_keep_their_order() {
    const GROUP: Group<Event> = Group::new("events");
    let nodes = World::new(46).cluster(2).await;
    let mut mailboxes = [0, 1].map(|at| nodes[at].mailbox::<Event>());
    let address = mailboxes[1].address().bind(&nodes[0]);
    let send = async {
        for event in events() {
            address.send(event).await.unwrap();
        }
    };
    let receive = async {
        for event in events() {
            assert_eq!(mailboxes[1].recv().await, Some(event));
        }
    };
    tokio::join!(send, receive);

    nodes.iter().zip(&mailboxes).for_each(|(node, mailbox)| node.groups().join(GROUP, mailbox).unwrap());
    kit::until("both members are known", || nodes[0].groups().members(GROUP).len() == 2).await;
    for event in events().take(3) {
        assert_eq!(nodes[0].groups().broadcast(GROUP, &event).await.unwrap().delivered(), 2);
        for mailbox in &mut mailboxes {
            assert_eq!(mailbox.recv().await.as_ref(), Some(&event));
        }
    }
}

#[distribute::service]
trait Events {
    async fn echo(&self, mut requests: RequestStream<Renamed>, mut responses: StreamSender<Renamed>) -> StreamResult {
        while let Some(event) = requests.next().await {
            responses.send(event.unwrap()).await.unwrap();
        }
        Ok(())
    }

    async fn pair(&self, left: Value, right: Value) -> Value {
        json!([left, right])
    }

    async fn one(&self, value: Value) -> Value {
        value
    }

    async fn two(&self, limit: Option<u8>, value: Value) -> Value {
        json!([limit, value])
    }

    async fn none(&self) {}
}

impl Events for () {}

#[distribute::service(name = "Events")]
trait Edited {
    async fn echo(&self, requests: RequestStream<Event>, responses: StreamSender<Event>) -> StreamResult;
    async fn pair(&self, right: Value, left: Value) -> Value;
    async fn one(&self, limit: Option<u8>, value: Value) -> Value;
    async fn two(&self, value: Value) -> Value;
    async fn none(&self, value: Option<Value>);
}

#[tokio::test(start_paused = true)]
async fn calls_and_streams_follow_edits() {
    let (a, b) = World::new(47).pair().await;
    b.serve(EventsServer::new(())).await.unwrap();
    for caller in [&a, &b] {
        let client = EditedClient::new(caller, b.name());
        assert_eq!(client.pair(json!({"r": 2}), json!([1])).await, Ok(json!([[1], {"r": 2}])));
        assert_eq!(client.one(Some(1), json!([7, 8])).await, Ok(json!([7, 8])));
        assert_eq!(client.two(json!([7, 8])).await, Ok(json!([null, [7, 8]])));
        assert_eq!(client.none(Some(json!(7))).await, Ok(()));
        let (mut requests, mut responses) = client.echo().await.unwrap();
        for event in events() {
            requests.send(event.clone()).await.unwrap();
            assert_eq!(responses.next().await, Some(Ok(event)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn actor_replies_and_gets_bound_addresses() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Order {
        Notify { to: Address<u8> },
    }
    struct Clerk;

    #[distribute::actor]
    impl Clerk {
        async fn take(&self, order: Order, note: Box<RawValue>) -> Box<RawValue> {
            let Order::Notify { to } = order;
            to.send(7).await.unwrap();
            note
        }
    }
    let (a, b) = World::new(48).pair().await;
    let clerk = b.spawn(Clerk).await.unwrap();
    let mut mailbox = a.mailbox();
    let note = RawValue::from_string("[1,  2]".into()).unwrap();
    let reply = ClerkClient::new(&a, &clerk).take(Order::Notify { to: mailbox.address() }, note).await;
    assert_eq!(reply.unwrap().get(), "[1,  2]");
    assert_eq!(mailbox.recv().await, Some(7));
}

#[tokio::test(start_paused = true)]
async fn older_versions_are_converted_from_and_to_both_formats() {
    types! {
        #[message(tag = "event", version = 2, previous = Event, same_fields = true)]
        #[serde(tag = "type")]
        enum Tagged { Event { id: u32 } }

        #[message(tag = "log")]
        struct Old { event: Event, orders: Vec<Option<First>> }
        #[message(tag = "log")]
        struct New { orders: Vec<Option<Second>>, event: Tagged }
    }
    impl From<Event> for Tagged {
        fn from(event: Event) -> Self {
            Self::Event { id: event.id }
        }
    }
    for event in events().take(2) {
        let tagged = Tagged::from(event.clone());
        assert_eq!(Envelope::new(&event).unwrap().decode(), Ok(tagged.clone()));
        assert_eq!(sent(event.clone()).await, Ok(tagged.clone()));
        let new = New { orders: vec![Some(second()); 2], event: tagged };
        assert_eq!(sent(Old { event, orders: vec![Some(first()); 2] }).await, Ok(new));
    }
}

#[tokio::test(start_paused = true)]
async fn values_that_json_would_change_are_kept() {
    types! {
        #[message(tag = "t")]
        struct Exact { null: Option<Value>, patch: Option<Option<u8>>, limit: f32, by_pair: std::collections::BTreeMap<(u8, u8), i128> }
    }
    let exact = Exact {
        null: Some(Value::Null),
        patch: Some(None),
        limit: f32::INFINITY,
        by_pair: [((1, 2), i128::MIN)].into(),
    };
    assert_eq!(sent(exact.clone()).await, Ok(exact));
}

#[tokio::test(start_paused = true)]
async fn refusal_names_the_field() {
    types! {
        struct Inner { id: u32, data: Option<Value> }
        #[message(tag = "event")]
        struct Retyped { id: String }
        #[message(tag = "event")]
        struct Grouped { inner: Inner }
    }
    let event = || events().next().unwrap();
    assert_eq!(sent(event()).await, refused::<Retyped>("Retyped.id: expected string, found integer"));
    assert!(guessed::<_, Grouped>(event()).unwrap_err().contains("use `#[serde(flatten)]`"));
}

/// Users store these bytes.
#[test]
fn only_an_envelope_that_needs_names_has_them() {
    let header = b"\xe1\x05event\0\0\0\x01\0\0\0\x01";
    for (data, body) in
        [(None, &b"\x01\x07\0"[..]), (Some(json!([true])), b"\x03\xbf\x62id\x07\x64data\x9f\xf5\xff\xff")]
    {
        let event = Event { id: 7, data };
        let bytes = Bytes::from([header, body].concat());
        assert_eq!(bare_envelope(&event).unwrap().to_bytes(), bytes);
        assert_eq!(Envelope::from_bytes(bytes).unwrap().decode(), Ok(event));
    }
}

#[test]
fn encoder_of_the_user_is_never_bypassed() {
    #[derive(Serialize, Deserialize)]
    struct Sealed(Event);

    impl Message for Sealed {
        const TAG: &'static str = "sealed";
        const VERSION: u32 = 1;

        fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
            self.0.encode(out)
        }
    }
    let error = Envelope::new(&Sealed(events().next().unwrap())).unwrap_err();
    assert!(error.to_string().ends_with("use `Envelope::new` instead of `Message::encode`"), "{error}");
}

/// serde_json cannot read this value.
#[tokio::test(start_paused = true)]
async fn tagged_enum_may_have_numbers_as_keys() {
    types! {
        #[message(tag = "t")]
        #[serde(tag = "type")]
        enum Stock { Counted { by_id: std::collections::BTreeMap<u32, u8> } }
    }
    let stock = Stock::Counted { by_id: [(1, 2)].into() };
    assert_eq!(sent(stock.clone()).await, Ok(stock));
}
