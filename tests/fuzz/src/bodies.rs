//! Message bodies and envelopes. An input is the index of a type, a change of its version, and a body.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use distribute::election::FencingToken;
use distribute::error::CodecError;
use distribute::inspect::{Page, PageRequest};
use distribute::message::Envelope;
use distribute::{Address, Bytes, Message, NodeId, ReplyTo};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "order", version = 2, readable_since = 1, previous = OrderV1)]
struct Order {
    id: u64,
    items: Vec<Item>,
    note: Option<String>,
}

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "order")]
struct OrderV1 {
    id: u64,
    items: Vec<Item>,
}

impl From<OrderV1> for Order {
    fn from(OrderV1 { id, items }: OrderV1) -> Self {
        Self { id, items, note: None }
    }
}

#[derive(Serialize, Deserialize)]
enum Item {
    Unit,
    Numbers(u8, i8, u16, i16, i32, i64, u128, i128, f32, f64, usize),
    Text {
        letter: char,
        text: String,
        path: PathBuf,
        bytes: Bytes,
    },
    Times(Duration, SystemTime),
    Checked(NonZeroU32, Range<u32>, SocketAddr, Result<bool, ()>),
    Ids(NodeId, FencingToken),
    Call(Address<u64>, ReplyTo<String>),
    Nested(Envelope),
    #[serde(other)]
    Other,
}

/// Values that nest without limit, or take much more memory than their encoding.
#[derive(Serialize, Deserialize, Message)]
enum Tree {
    Leaf,
    Boxed(Option<Box<Tree>>),
    List(Vec<Tree>),
    Queue(VecDeque<Wide>),
    Map(BTreeMap<u8, Tree>),
    Set(BTreeSet<String>),
    Units(Vec<Vec<()>>),
    Large(Box<(Wide, Tree)>),
    Sparse(Vec<BTreeMap<u8, Wide>>),
}

/// About 1 KiB of memory for one byte of a body.
type Wide = Option<[[u64; 32]; 4]>;

const CHECKS: [fn(u8, &[u8]); 9] = [
    check_type::<Order>,
    check_type::<OrderV1>,
    check_type::<Tree>,
    check_type::<Vec<(Option<Tree>, Result<String, Order>)>>,
    check_type::<Page<PageRequest>>,
    check_type::<Envelope>,
    check_type::<Bytes>,
    check_hash_map,
    check_numbers,
];

pub fn check(input: &[u8]) {
    check_envelope(input);
    if let &[index, version, ref body @ ..] = input {
        CHECKS[usize::from(index) % CHECKS.len()](version, body);
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let envelope = Envelope::new(&PageRequest::default()).expect("a valid message").to_bytes();
    let (nested, id) = ([&[envelope.len() as u8], &envelope[..]].concat(), b"\x05a@h:1\x07");
    let mut seeds = vec![
        envelope.to_vec(),
        [&[0, 0, 1, 1, 5], &id[..], &[0, 1, 7, 0]].concat(),
        [&[0, 0, 1, 1, 6], &id[..], &[1], id, &[1; 9], &[0]].concat(),
        [&[0, 0, 1, 1, 7], &nested[..], &[0]].concat(),
        [&[2, 0][..], &[1; 120], &[0]].concat(),
        [&[2, 0, 8, 200][..], &[1, 0, 0].repeat(200), &[0; 2000]].concat(),
        [&[4, 0, 1], &nested[..], &[0]].concat(),
        [&[5, 0], &envelope[..]].concat(),
    ];
    seeds.extend((0..CHECKS.len() as u8).map(|index| vec![index, 0, 0]));
    seeds
}

/// An envelope has exactly one encoding.
fn check_envelope(bytes: &[u8]) {
    let Ok(envelope) = Envelope::from_bytes(Bytes::copy_from_slice(bytes)) else { return };
    assert_eq!(envelope.to_bytes(), bytes);
    assert_eq!(Envelope::new(&envelope).and_then(|outer| outer.decode()).as_ref(), Ok(&envelope));
    assert!(envelope.is::<PageRequest>() || envelope.decode::<PageRequest>().is_err());
}

/// Decodes a body within the memory that the documentation of [`Message`] states.
fn decode<M: Message>(body: &[u8], version: u32) -> Result<M, CodecError> {
    let bytes = Bytes::copy_from_slice(body);
    crate::with_memory(11 * ((64 + size_of::<Wide>()) * body.len() + (64 << 10)) + (1 << 20), || {
        M::decode(&bytes, version)
    })
}

fn encode<M: Message>(value: &M) -> Vec<u8> {
    let mut body = Vec::new();
    value.encode(&mut body).expect("a decoded value can be sent on");
    body
}

/// A decoded value must keep its encoding when it is sent on. Values are compared by their encodings because of NaN.
fn check_type<M: Message>(change: u8, body: &[u8]) {
    let version = M::VERSION.wrapping_add_signed(change.cast_signed().into());
    let Ok(value) = decode::<M>(body, version) else { return };
    let mut encoded = Vec::new();
    let sent = value.encode(&mut encoded);
    drop(value);
    match sent {
        Ok(()) => {
            let again = decode::<M>(&encoded, M::VERSION).expect("the receiver reads what the sender accepts");
            assert_eq!(encode(&again), encoded);
        }
        // The shortest encoding has a smaller budget.
        Err(CodecError::TooLarge { body: shortest, .. }) if shortest < body.len() => {}
        Err(error) => panic!("{error}"),
    }
    if change == 0 && !["bytes", "envelope"].contains(&M::TAG) {
        assert!(decode::<M>(&body[..body.len() - 1], version).is_err(), "a truncated body is accepted");
        assert!(decode::<M>(&[body, &[0]].concat(), version).is_err(), "a trailing byte is accepted");
    }
}

/// Both kinds of maps share a tag, so they must read the same entries.
fn check_hash_map(_: u8, body: &[u8]) {
    type Hashed = HashMap<String, Vec<i32>>;
    let hashed = decode::<Hashed>(body, Hashed::VERSION).map(BTreeMap::from_iter);
    assert_eq!(hashed.ok(), decode(body, Hashed::VERSION).ok());
}

/// Lists of these numbers are copied at once, and must equal those of bincode.
fn check_numbers(_: u8, body: &[u8]) {
    #[derive(Serialize, Deserialize, Message)]
    struct Numbers(Vec<u8>, Option<Vec<f32>>, Vec<Vec<f64>>);
    let format = bincode::config::standard();
    let whole =
        bincode::serde::decode_from_slice::<Numbers, _>(body, format).ok().filter(|(_, len)| *len == body.len());
    let expected = whole.map(|(value, _)| bincode::serde::encode_to_vec(value, format).expect("a vector has space"));
    assert_eq!(decode::<Numbers>(body, Numbers::VERSION).ok().map(|value| encode(&value)), expected);
}
