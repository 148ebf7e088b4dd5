//! Nodes of different binaries, with different versions of message types that have no shapes, and with malicious input.

use distribute::error::{CallError, CodecError};
use distribute::message::Envelope;
use distribute::{Bytes, Effect, Message, Method};
use kit::{World, retype};
use serde::{Deserialize, Serialize};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct OrderV1 {
    id: u64,
}

impl Message for OrderV1 {
    const TAG: &'static str = "shop.order";
    const VERSION: u32 = 1;
    const HAS_SHAPE: bool = false;
}

/// Adds a note at the end.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct OrderV2 {
    id: u64,
    note: String,
}

impl Message for OrderV2 {
    const TAG: &'static str = "shop.order";
    const VERSION: u32 = 2;
    const HAS_SHAPE: bool = false;
    const READABLE_SINCE: u32 = 1;

    fn migrate(body: &Bytes, version: u32) -> Result<Self, CodecError> {
        let OrderV1 { id } = OrderV1::decode(body, version)?;
        Ok(Self { id, note: String::new() })
    }
}

/// Moves the note to the beginning, which is incompatible.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct OrderV3 {
    note: String,
    id: u64,
}

impl Message for OrderV3 {
    const TAG: &'static str = "shop.order";
    const VERSION: u32 = 3;
    const HAS_SHAPE: bool = false;
}

#[tokio::test(start_paused = true)]
async fn mailbox_decodes_only_compatible_versions() {
    let world = World::new(1);
    let (a, b) = world.pair().await;
    let mut old = b.mailbox::<OrderV1>();
    let to_old = old.address();
    retype::<_, OrderV1>(&to_old, &a).send(OrderV1 { id: 1 }).await.unwrap();
    assert_eq!(old.recv().await, Some(OrderV1 { id: 1 }));
    retype::<_, OrderV2>(&to_old, &a).send(OrderV2 { id: 2, note: "soon".into() }).await.unwrap();
    assert_eq!(old.recv().await, Some(OrderV1 { id: 2 }));
    retype::<_, OrderV3>(&to_old, &a).send(OrderV3 { note: String::new(), id: 3 }).await.unwrap();
    retype::<_, Vec<OrderV1>>(&to_old, &a).send(vec![]).await.unwrap();
    retype::<_, OrderV1>(&to_old, &a).send(OrderV1 { id: 4 }).await.unwrap();
    assert_eq!(old.recv().await, Some(OrderV1 { id: 4 }));
    assert_eq!(old.undecodable(), 2);

    let mut new = b.mailbox::<OrderV2>();
    retype::<_, OrderV1>(&new.address(), &a).send(OrderV1 { id: 5 }).await.unwrap();
    assert_eq!(new.recv().await, Some(OrderV2 { id: 5, note: String::new() }));
    assert_eq!(new.undecodable(), 0);
}

/// A list of a newer type is rejected and not misread, although the newer type alone would be readable.
#[tokio::test(start_paused = true)]
async fn list_of_newer_type_is_undecodable() {
    let world = World::new(1);
    let (a, b) = world.pair().await;
    let mut old = b.mailbox::<Vec<OrderV1>>();
    let to_new = retype::<_, Vec<OrderV2>>(&old.address(), &a);
    to_new.send(vec![OrderV2 { id: 1, note: "\u{2}".into() }]).await.unwrap();
    old.address().bind(&a).send(vec![OrderV1 { id: 2 }]).await.unwrap();
    assert_eq!(old.recv().await, Some(vec![OrderV1 { id: 2 }]));
    assert_eq!(old.undecodable(), 1);
}

#[tokio::test(start_paused = true)]
async fn call_requires_compatible_request_and_response_types() {
    const V1: Method<OrderV1, u64> = Method::new("price");
    const V2: Method<OrderV2, u64> = Method::new("price");
    const V3: Method<OrderV3, u64> = Method::new("price");
    const OTHER_RESPONSE: Method<OrderV1, u32> = Method::new("price");
    let world = World::new(1);
    let (a, b) = world.pair().await;
    b.handle(V1, |order| async move { 10 * order.id }).unwrap();
    assert_eq!(a.call(b.name(), V1, OrderV1 { id: 1 }).await, Ok(10));
    assert_eq!(a.call(b.name(), V2, OrderV2 { id: 2, note: "soon".into() }).await, Ok(20));
    let mismatch = a.call(b.name(), V3, OrderV3 { note: String::new(), id: 3 }).await.unwrap_err();
    let (expected, found) = ("shop.order version 3".into(), "shop.order version 1".into());
    assert_eq!(mismatch, CallError::TypeMismatch { method: "price".into(), expected, found });
    assert_eq!(mismatch.effect(), Effect::NotDone);
    let bad_response = a.call(b.name(), OTHER_RESPONSE, OrderV1 { id: 4 }).await;
    let source = CodecError::Tag { expected: "u32".into(), found: "u64".into() };
    assert_eq!(bad_response, Err(CallError::BadResponse { method: "price".into(), source }));
}

/// The callee rejects requests with excessive nesting or memory use, and continues to work.
#[tokio::test(start_paused = true)]
async fn request_with_excessive_nesting_or_size_is_undecodable() {
    #[derive(Serialize, Deserialize)]
    enum Chain {
        End,
        Link(Box<Self>),
    }

    impl Message for Chain {
        const TAG: &'static str = "chain";
        const VERSION: u32 = 1;
        const HAS_SHAPE: bool = false;
    }

    /// Has the bytes of a longer chain, as an older node may send them.
    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "chain")]
    struct Links([[u8; 32]; 4], u8);

    const LENGTH: Method<Chain, u64> = Method::new("length");
    const COUNT: Method<Vec<()>, u64> = Method::new("count");
    let world = World::new(1);
    let (a, b) = world.pair().await;
    b.handle(LENGTH, |mut chain| async move {
        let mut length = 0;
        while let Chain::Link(next) = chain {
            (chain, length) = (*next, length + 1);
        }
        length
    })
    .unwrap();
    b.handle(COUNT, |units| async move { units.len() as u64 }).unwrap();
    let chain = |length| (0..length).fold(Chain::End, |chain, _| Chain::Link(Box::new(chain)));
    assert_eq!(a.call(b.name(), LENGTH, chain(127)).await, Ok(127));
    assert_eq!(a.call(b.name(), LENGTH, chain(128)).await, Err(CodecError::TooDeep.into()));
    assert_eq!(
        a.call(b.name(), Method::<_, u64>::new("length"), Links([[1; 32]; 4], 0)).await,
        Err(CallError::BadRequest)
    );
    assert_eq!(a.call(b.name(), COUNT, vec![(); 1024]).await, Ok(1024));
    assert_eq!(
        a.call(b.name(), COUNT, vec![(); 100_000]).await,
        Err(CodecError::TooLarge { body: 5, max: 65_936 }.into())
    );
    assert_eq!(a.call(b.name(), LENGTH, chain(1)).await, Ok(1));
}

/// The tag of this type is longer than 255 bytes.
#[tokio::test(start_paused = true)]
async fn type_with_a_long_tag_can_be_sent() {
    type Four<T> = (T, T, T, T);
    type Many = Vec<Four<Four<Four<u64>>>>;
    const COUNT: Method<Many, Many> = Method::new("count");
    let world = World::new(1);
    let (a, b) = world.pair().await;
    let mut inbox = b.mailbox::<Many>();
    inbox.address().bind(&a).send(vec![]).await.unwrap();
    assert_eq!(inbox.recv().await, Some(vec![]));
    b.handle(COUNT, |many| async move { many }).unwrap();
    assert_eq!(a.call(b.name(), COUNT, vec![]).await, Ok(vec![]));
}

/// A node forwards an envelope that it cannot decode.
#[tokio::test(start_paused = true)]
async fn undecodable_envelope_can_be_forwarded() {
    let world = World::new(1);
    let (a, b) = world.pair().await;
    let c = world.node("c", 3).await;
    let (mut middle, mut end) = (b.mailbox::<Envelope>(), c.mailbox::<Envelope>());
    let order = OrderV3 { note: "soon".into(), id: 7 };
    middle.address().bind(&a).send(Envelope::new(&order).unwrap()).await.unwrap();
    let envelope = middle.recv().await.unwrap();
    assert!(envelope.is::<OrderV1>());
    assert_eq!(envelope.decode::<OrderV1>(), Err(CodecError::Version { expected: 1, found: 3 }));
    end.address().bind(&b).send(envelope).await.unwrap();
    assert_eq!(end.recv().await.unwrap().decode(), Ok(order));
}
