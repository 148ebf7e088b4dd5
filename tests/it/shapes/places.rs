//! Values that must not arrive in another field, or in another form than their JSON.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use distribute::error::CodecError;
use distribute::message::Envelope;
use distribute::{Bytes, Message, Method};
use kit::World;
use serde_json::{Value, json};

use super::{sent, types};

types! {
    #[message(tag = "payment")]
    struct Payment { from: u32, to: u32 }

    #[message(tag = "payment")]
    struct Swapped { to: u32, from: u32 }
}

const PAYMENT: Payment = Payment { from: 1, to: 2 };
const SWAPPED: Swapped = Swapped { to: 2, from: 1 };

fn stored<R: Message>(value: impl Message) -> Result<R, CodecError> {
    Envelope::from_bytes(Envelope::new(&value)?.to_bytes())?.decode()
}

#[test]
fn envelope_is_read_by_name() {
    types! {
        #[message(tag = "payment")]
        struct Renamed { payer: u32, to: u32 }
    }
    assert_eq!(stored(PAYMENT), Ok(SWAPPED));
    let error = stored::<Renamed>(PAYMENT).unwrap_err().to_string();
    assert!(error.starts_with("Renamed.payer: ") && error.contains("add `#[serde(alias)]`"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn implementation_by_hand_is_read_by_name_unless_it_has_its_own_encoding() {
    types! {
        struct ByHand { to: u32, from: u32 }
        struct Custom { to: u32, from: u32 }
    }
    impl Message for ByHand {
        const TAG: &'static str = "payment";
        const VERSION: u32 = 1;
    }
    impl Message for Custom {
        const TAG: &'static str = "payment";
        const VERSION: u32 = 1;

        fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
            Payment { from: self.from, to: self.to }.encode(out)
        }

        fn decode(body: &Bytes, version: u32) -> Result<Self, CodecError> {
            Payment::decode(body, version).map(|Payment { from, to }| Self { to, from })
        }
    }
    assert_eq!((sent(PAYMENT).await, stored(ByHand { to: 2, from: 1 })), (Ok(ByHand { to: 2, from: 1 }), Ok(PAYMENT)));
    assert_eq!((sent(PAYMENT).await, stored(Custom { to: 2, from: 1 })), (Ok(Custom { to: 2, from: 1 }), Ok(PAYMENT)));
}

#[tokio::test(start_paused = true)]
async fn part_that_tracing_does_not_reach_is_read_by_name() {
    types! {
        #[serde(try_from = "String")]
        struct Sku(String);
        #[message(tag = "t")]
        struct Old(Sku, Payment);
        #[message(tag = "t")]
        struct New(Sku, Swapped);
    }
    impl TryFrom<String> for Sku {
        type Error = &'static str;

        fn try_from(text: String) -> Result<Self, Self::Error> {
            if text.starts_with("sku-") { Ok(Self(text)) } else { Err("no sku") }
        }
    }
    let (old, new) = (|| Old(Sku("sku-1".into()), PAYMENT), || New(Sku("sku-1".into()), SWAPPED));
    assert_eq!((sent(old()).await, stored(old())), (Ok(new()), Ok(new())));
    let (a, b) = World::new(1).pair().await;
    b.handle_inline(Method::new("echo"), |value: New| value).unwrap();
    assert_eq!(a.call(b.name(), Method::new("echo"), old()).await, Ok(old()));
}

#[test]
fn compact_form_is_read_as_its_text_or_refused() {
    types! {
        #[message(tag = "t")]
        struct Old { hosts: Vec<Option<IpAddr>>, socket: SocketAddr, id: uuid::Uuid, bytes: Bytes, v4: Option<Ipv4Addr> }
        #[message(tag = "t")]
        struct Texts { hosts: Vec<Option<String>>, socket: Value, id: Value, bytes: Vec<u8>, v4: Value }
        #[message(tag = "t")]
        struct Flat { bytes: Bytes, #[serde(flatten)] all: Value }
    }
    let json = json!({
        "hosts": ["10.0.0.1", "fd00::1"],
        "socket": "[::1]:80",
        "id": "67e55044-10b1-426f-9247-bb680e5fe0c8",
        "bytes": [1, 2],
        "v4": null,
    });
    let old: Old = serde_json::from_value(json.clone()).unwrap();
    assert_eq!(serde_json::to_value(stored::<Texts>(old.clone()).unwrap()).unwrap(), json);
    assert_eq!(serde_json::to_value(stored::<Flat>(old.clone()).unwrap()).unwrap(), json);
    let error = stored::<Texts>(Old { v4: Some(Ipv4Addr::LOCALHOST), ..old }).unwrap_err().to_string();
    assert!(error.starts_with("Texts.v4: expected a value as JSON has it, found the compact form"), "{error}");
}
