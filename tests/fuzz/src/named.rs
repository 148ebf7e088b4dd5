//! Named bodies without a shape. The first byte of an input selects the reader.

use std::collections::BTreeMap;
use std::net::IpAddr;

use distribute::error::CodecError;
use distribute::message::Envelope;
use distribute::{Bytes, Message};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

/// An envelope with the tag `t` and a named body.
const HEADER: &[u8] = b"\xe1\x01t\0\0\0\x01\0\0\0\x01\x03";

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "t")]
struct Any(Value);

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "t")]
#[serde(tag = "t")]
enum Tagged {
    A,
    B { a: Option<Box<Self>>, b: IpAddr },
    C(Flat),
}

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "t")]
struct Flat {
    a: Option<Option<i16>>,
    #[serde(flatten)]
    rest: BTreeMap<String, Value>,
}

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "t")]
enum Typed {
    A,
    B(i128, char, f32, Bytes),
    C {
        a: BTreeMap<i8, Self>,
        b: Vec<Option<[u64; 32]>>,
        #[serde(deserialize_with = "or_empty")]
        c: Vec<u8>,
    },
    D(Vec<Self>, Value),
}

/// Continues after an error within a value.
fn or_empty<'de, D: Deserializer<'de>>(format: D) -> Result<Vec<u8>, D::Error> {
    Ok(Vec::deserialize(format).unwrap_or_default())
}

/// A value that was read must stay the same when it is sent on.
fn check_as<M: Message>(envelope: &Envelope) {
    match envelope.decode::<M>().and_then(|value| Envelope::new(&value)) {
        Ok(sent) => assert_eq!(sent.decode::<M>().and_then(|value| Envelope::new(&value)), Ok(sent)),
        Err(error @ CodecError::Encode(_)) => panic!("{error}"),
        Err(error) => assert!(error.to_string().len() <= 4096 && !error.to_string().contains(char::is_control)),
    }
}

pub fn check(input: &[u8]) {
    let Some((reader, body)) = input.split_first() else { return };
    let envelope = Envelope::from_bytes([HEADER, body].concat().into()).expect("a valid header");
    [check_as::<Any>, check_as::<Tagged>, check_as::<Flat>, check_as::<Typed>][usize::from(reader % 4)](&envelope);
}

pub fn seeds() -> Vec<Vec<u8>> {
    let values = [
        json!([null, true, -1, 0.5, "a", {"a": []}]),
        json!({"t": "B", "a": {"t": "C", "a": 1, "x": 2}, "b": "::1"}),
        json!({"a": null, "x": [300]}),
        json!({"D": [["A", {"B": [1, "a", 1.5, [1]]}, {"C": {"a": {"1": "A"}, "b": [null], "c": [1]}}], 1]}),
    ];
    let seed = |(value, reader)| {
        let envelope = Envelope::new(&Any(value)).expect("a valid message").to_bytes();
        [&[reader], &envelope[HEADER.len()..]].concat()
    };
    values.into_iter().zip(0..).map(seed).collect()
}
