//! Tests of the limits of encoders and decoders.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::fmt::Debug;
use std::time::{Duration, Instant};

use proptest::prelude::*;
use serde::Deserialize;

use super::budget::{MAX_SPARSE, MEMORY_FACTOR, MEMORY_FLOOR};
use super::*;

#[test]
fn encoding_matches_golden_bytes_and_round_trips() {
    let value = (7u64, "seven".to_owned(), vec![1u16, 300, 70]);
    let bytes = encoded(&value);
    assert_eq!(bytes, b"\x07\x05seven\x03\x01\xfb\x2c\x01\x46");
    assert_eq!(decode::<(u64, String, Vec<u16>)>(&bytes, true), Ok(value));
}

#[test]
fn unread_elements_do_not_become_the_next_value() {
    use serde::de::{Deserializer, MapAccess, SeqAccess, Visitor};

    /// The first element of a list, a map or a tuple of any length.
    #[derive(Debug, PartialEq)]
    struct First<const KIND: char>(Option<u8>);
    impl<'de, const KIND: char> Visitor<'de> for First<KIND> {
        type Value = Self;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a collection")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self, A::Error> {
            elements.next_element().map(Self)
        }

        fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self, A::Error> {
            Ok(Self(entries.next_entry()?.map(|(key, ())| key)))
        }
    }
    impl<'de, const KIND: char> Deserialize<'de> for First<KIND> {
        fn deserialize<D: Deserializer<'de>>(format: D) -> Result<Self, D::Error> {
            match KIND {
                'l' => format.deserialize_seq(Self(None)),
                'm' => format.deserialize_map(Self(None)),
                _ => format.deserialize_tuple(100, Self(None)),
            }
        }
    }
    fn check<const KIND: char>() {
        let read = |first: Vec<u8>| decode::<(First<KIND>, Vec<u8>)>(&encoded(&(first, vec![9u8])), true);
        assert_eq!(read(vec![]), Ok((First(None), vec![9])));
        assert_eq!(read(vec![7]), Ok((First(Some(7)), vec![9])));
        // The unread 2 is a valid length for the remaining bytes.
        let error = read(vec![7, 2]).unwrap_err();
        assert!(error.to_string().contains("does not read all elements"), "{error}");
    }
    check::<'l'>();
    check::<'m'>();
    assert_eq!(decode::<(First<'t'>, u8)>(&[7, 9], true), Ok((First(Some(7)), 9)));
}

#[test]
fn trailing_bytes_are_rejected_unless_allowed() {
    assert_eq!(decode::<u8>(&[1, 2], true), Err(CodecError::TrailingBytes(1)));
    assert_eq!(decode::<u8>(&[1, 2], false), Ok(1));
}

/// Small numbers and empty lists take one byte each on the wire and many in memory.
#[test]
#[ignore = "slow"]
fn values_larger_in_memory_than_encoded_are_decoded() {
    for size in [0, 1, 4_000, 100_000] {
        assert_round_trip(&vec![7u128; size]);
        assert_round_trip(&vec![Some(7u64); size]);
        assert_round_trip(&vec![None::<u64>; size]);
        assert_round_trip(&vec![String::new(); size]);
        assert_round_trip(&vec![Vec::<u8>::new(); size]);
        assert_round_trip(&vec![(Vec::<u64>::new(), None::<String>); size]);
        assert_round_trip(&(0..size).map(|n| (n.to_string(), vec![0u8; n % 3])).collect::<HashMap<_, _>>());
        assert_round_trip(&(0..size as u64).map(|n| (n, [n; 3])).collect::<BTreeMap<_, _>>());
    }
    assert_round_trip(&vec![(); 1024]);
    assert_round_trip(&vec![[0u8; 0]; 1024]);
}

/// Nine bytes announce up to 2^64 - 1 elements.
#[test]
fn excessive_length_prefix_is_rejected_immediately() {
    fn assert_false_length_fails<T: DeserializeOwned>() {
        for len in [1 << 16, 1 << 20, 1 << 40, u64::MAX >> 1, u64::MAX] {
            let body = encoded(&len);
            assert!(in_bounded_time(|| decode::<T>(&body, false)).is_err(), "{len} {}", std::any::type_name::<T>());
            let within = [&[1], &body[..], &[0; 100]].concat();
            assert!(
                in_bounded_time(|| decode::<Vec<T>>(&within, false)).is_err(),
                "{len} {}",
                std::any::type_name::<T>()
            );
        }
    }
    assert_false_length_fails::<String>();
    assert_false_length_fails::<Bytes>();
    assert_false_length_fails::<Vec<u8>>();
    assert_false_length_fails::<Vec<u64>>();
    assert_false_length_fails::<Vec<[u64; 32]>>();
    assert_false_length_fails::<Vec<Vec<Vec<u64>>>>();
    assert_false_length_fails::<VecDeque<String>>();
    assert_false_length_fails::<HashMap<u64, u64>>();
    assert_false_length_fails::<BTreeMap<String, u8>>();
    assert_false_length_fails::<BTreeSet<u8>>();
    assert_false_length_fails::<Box<[u16]>>();
    assert_false_length_fails::<Tree>();
}

#[test]
fn number_of_zero_sized_elements_is_limited() {
    fn assert_flood_fails<T: DeserializeOwned>() {
        let body = encoded(&u64::MAX);
        let decoded = in_bounded_time(|| decode::<T>(&body, true)).err();
        assert_eq!(decoded, Some(too_large(9, 16)), "{}", std::any::type_name::<T>());
    }
    assert_flood_fails::<Vec<()>>();
    assert_flood_fails::<Vec<[u8; 0]>>();
    assert_flood_fails::<VecDeque<()>>();
    assert_flood_fails::<HashMap<(), ()>>();
    assert_flood_fails::<HashSet<()>>();
    assert_flood_fails::<BTreeMap<(), ()>>();
    assert_flood_fails::<BTreeSet<()>>();
    assert_flood_fails::<Vec<PhantomData<String>>>();
}

/// An element costs 16 bytes or its size; a body of three bytes may cost 64 KiB and 240 bytes.
#[test]
fn decoding_beyond_memory_limit_is_rejected() {
    let max = MEMORY_FLOOR + 3 * (MEMORY_FACTOR + 16);
    let body = |len: usize| encoded(&u16::try_from(len).unwrap());
    assert_eq!(decode::<Vec<()>>(&body(max / 16), true).map(|list| list.len()), Ok(max / 16));
    assert_eq!(decode::<Vec<()>>(&body(max / 16 + 1), true), Err(too_large(3, 16)));

    // The last of the announced elements is refused before the first is read.
    assert_matches!(decode::<Vec<u64>>(&body(max / 16), true), Err(CodecError::Malformed(_)));
    assert_eq!(decode::<Vec<u64>>(&body(max / 16 + 1), true), Err(too_large(3, 16)));
    let text = size_of::<String>();
    let entry = 16 + text;
    assert_matches!(decode::<HashMap<u8, String>>(&body(max / entry), true), Err(CodecError::Malformed(_)));
    let entries = [&body(max / entry + 1)[..], &[0, 0]].concat();
    assert_matches!(decode::<HashMap<u8, String>>(&entries, true), Err(CodecError::Malformed(_)));
    let entries = [&body(max / entry + 8)[..], &[0, 0]].concat();
    assert_eq!(decode::<HashMap<u8, String>>(&entries, true), Err(too_large(5, text.max(16))));
}

#[test]
fn sparse_list_is_limited_for_the_sender_as_for_the_receiver() {
    type Large = Option<[u64; 32]>;
    let size = size_of::<Large>();
    let fits = (0..).find(|n| n * size > MEMORY_FLOOR + MAX_SPARSE + (n + 5) * MEMORY_FACTOR).unwrap() - 1;
    assert_round_trip(&vec![Large::None; 750]);
    assert_round_trip(&vec![Large::None; fits]);
    assert_too_large(&vec![Large::None; fits + 1]);
    as_stored(|| assert_round_trip(&vec![Large::None; 2 * fits]));

    // In a box it takes no less.
    assert_round_trip(&vec![Box::new(Large::None); 400]);
    assert_too_large(&vec![Box::new(Large::None); fits]);
    assert_round_trip(&vec![Some(Box::new([[0u64; 32]; 2])); 1000]);
    assert_round_trip(&vec![(); 4000]);
    assert_too_large(&vec![(); 5000]);
}

#[test]
fn sender_accepts_exactly_the_depths_that_the_receiver_does() {
    fn assert_agree<T: Serialize + DeserializeOwned>(mut value: T, wrap: fn(T) -> T) {
        for _ in 0..300 {
            value = wrap(value);
            assert_eq!(encode(&value, &mut Vec::new()), decode::<T>(&unchecked(&value), true).map(drop));
        }
        assert_eq!(encode(&value, &mut Vec::new()), Err(CodecError::TooDeep));
    }
    assert_agree(Chain::Nil, |inner| Chain::Cons(Box::new(inner)));
    assert_agree(Wrapped(None), |inner| Wrapped(Some(Box::new(inner))));
    assert_agree(Tree(vec![], ()), |inner| Tree(vec![inner], ()));
    assert_agree(Large::Leaf([[0; 32]; 8]), |inner| Large::Node(Box::new(inner)));
}

#[test]
fn named_body_has_the_same_maximum_depth() {
    on_small_stack(|| {
        let nested = |levels| (0..levels).fold(serde_json::json!(7), |inner, _| vec![inner].into());
        let send = |levels| encode_any(&nested(levels), &mut Vec::new(), encode);
        assert_eq!(send(MAX_LEVELS), Ok(Format::Named));
        assert_eq!(send(MAX_LEVELS + 1), Err(CodecError::TooDeep));
        assert_eq!(send(1000), Err(CodecError::TooDeep));
    });
}

/// A list of values that contain themselves; the innermost is a level too.
#[test]
fn nesting_beyond_maximum_depth_is_rejected() {
    on_small_stack(|| {
        let last = MAX_LEVELS as usize - 1;
        assert_max_depth::<Chain>(&[1], &[0], last);
        assert_max_depth::<Tree>(&[1], &[0], last / 2); // A level for the struct, a level for its list.
        assert_max_depth::<Named>(&[7, 1], &[7, 0], last / 2);
        assert_max_depth::<Mapped>(&[1, 7], &[0], last / 2);
        assert_max_depth::<Pair>(&[1], &[0, 7], last);
        assert_max_depth::<Wrapped>(&[1], &[0], last / 2);
    });
}

/// The stack holds a large value several times while it is built, so its size counts.
#[test]
fn nesting_limit_is_lower_for_large_values() {
    on_small_stack(|| {
        assert_max_depth::<Large>(&[1], &[0], (MAX_LEVELS as usize - 1) / (size_of::<Large>() / 512 + 1));
        assert_max_depth::<Huge>(&[1], &[0], (MAX_LEVELS as usize - 1) / (size_of::<Huge>() / 512 + 1));
        assert_round_trip(&vec![Huge::Leaf([7; 32], [[8; 32]; 30], [[9; 32]; 30])]);
    });
}

/// All limits at once, in a small stack.
#[test]
#[ignore = "slow"]
fn decoder_handles_hostile_bytes_in_bounded_time() {
    on_small_stack(|| {
        for byte in [0, 1, 2, 7, 0x9f, 0xbf, 250, 251, 252, 253, 255] {
            for len in [1, 9, 300, 20_000] {
                let body = vec![byte; len];
                each_type(&body);
                each_type(&[&[253, 255, 255, 255, 255, 255, 255, 255, 255], &body[..]].concat());
                each_type(&[&[251, 255, 15], &body[..]].concat());
            }
        }
    });
}

proptest! {
    #[test]
    fn decoder_does_not_panic_on_random_bytes(body in prop::collection::vec(any::<u8>(), 0..600)) {
        each_type(&body);
    }

    /// Noise of small numbers gets further into a type.
    #[test]
    fn decoder_does_not_panic_on_random_small_numbers(body in prop::collection::vec(0u8..4, 0..2000)) {
        each_type(&body);
    }

    #[test]
    fn complex_value_round_trips(value in rich()) {
        let bytes = encoded(&value);
        prop_assert_eq!(decode::<Rich>(&bytes, true), Ok(value.clone()));
        prop_assert!(decode::<Rich>(&[&bytes[..], &[0]].concat(), true).is_err());
        prop_assert_eq!(decode::<Rich>(&[&bytes[..], &[0]].concat(), false), Ok(value));
        if let Some((_, shorter)) = bytes.split_last() {
            prop_assert!(decode::<Rich>(shorter, false).is_err());
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Chain {
    Nil,
    Cons(Box<Self>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Tree(Vec<Self>, ());

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Named {
    id: u8,
    next: Option<Box<Self>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Mapped {
    next: BTreeMap<u8, Self>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Pair {
    Leaf(u8),
    Node { next: Box<Self> },
}

#[derive(Debug, Serialize, Deserialize)]
struct Wrapped(Option<Box<Self>>);

#[derive(Debug, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "part of the test")]
enum Large {
    Leaf([[u64; 32]; 8]),
    Node(Box<Self>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "part of the test")]
enum Huge {
    Leaf([u64; 32], [[u64; 32]; 30], [[u64; 32]; 30]),
    Node(Box<Self>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Rich {
    id: u64,
    balance: i128,
    name: String,
    letter: char,
    ratio: Option<f32>,
    lists: Vec<Vec<u16>>,
    map: BTreeMap<String, (bool, i8)>,
    kind: Kind,
    outcome: Result<(), String>,
    tree: Tree,
    chain: Chain,
    waited: Duration,
    address: std::net::IpAddr,
    units: Vec<()>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Kind {
    None,
    One(u32),
    Two(i64, String),
    Named { bytes: Bytes, array: [u32; 5] },
}

fn rich() -> impl Strategy<Value = Rich> {
    let kind = prop_oneof![
        Just(Kind::None),
        any::<u32>().prop_map(Kind::One),
        any::<(i64, String)>().prop_map(|(number, text)| Kind::Two(number, text)),
        any::<(Vec<u8>, [u32; 5])>().prop_map(|(bytes, array)| Kind::Named { bytes: bytes.into(), array }),
    ];
    let tree = Just(Tree(vec![], ()))
        .prop_recursive(6, 30, 4, |inner| prop::collection::vec(inner, 0..4).prop_map(|trees| Tree(trees, ())));
    let chain = (0..100).prop_map(|len| (0..len).fold(Chain::Nil, |chain, _| Chain::Cons(Box::new(chain))));
    let plain = any::<(u64, i128, String, char, Option<f32>, Vec<Vec<u16>>)>();
    let more = any::<(BTreeMap<String, (bool, i8)>, Result<(), String>, Duration, std::net::IpAddr)>();
    (plain, more, kind, tree, chain, 0..1024usize).prop_map(|(plain, more, kind, tree, chain, units)| {
        let (id, balance, name, letter, ratio, lists) = plain;
        let (map, outcome, waited, address) = more;
        let units = vec![(); units];
        Rich { id, balance, name, letter, ratio, lists, map, kind, outcome, tree, chain, waited, address, units }
    })
}

fn each_type(body: &[u8]) {
    fn bounded<T: DeserializeOwned>(body: &[u8]) {
        drop(in_bounded_time(|| decode::<T>(body, true)));
        drop(in_bounded_time(|| decode::<T>(body, false)));
        for format in [Format::Compact, Format::Named] {
            drop(in_bounded_time(|| shape::read(None, format, body, &mut |cold| cold.dry_run::<T>())));
        }
    }
    bounded::<bool>(body);
    bounded::<char>(body);
    bounded::<u128>(body);
    bounded::<String>(body);
    bounded::<Duration>(body);
    bounded::<std::time::SystemTime>(body);
    bounded::<Vec<()>>(body);
    bounded::<Vec<Vec<Vec<()>>>>(body);
    bounded::<Vec<Vec<u8>>>(body);
    bounded::<Vec<Option<[u64; 32]>>>(body);
    bounded::<HashMap<String, Vec<u8>>>(body);
    bounded::<BTreeMap<u8, BTreeSet<u8>>>(body);
    bounded::<Chain>(body);
    bounded::<Tree>(body);
    bounded::<Named>(body);
    bounded::<Mapped>(body);
    bounded::<Large>(body);
    bounded::<Huge>(body);
    bounded::<Vec<Huge>>(body);
    bounded::<Rich>(body);
    bounded::<crate::id::MailboxId>(body);
}

fn encoded<T: Serialize + DeserializeOwned>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(value, &mut bytes).unwrap();
    bytes
}

fn assert_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T) {
    assert!(decode::<T>(&encoded(value), true).as_ref() == Ok(value), "{}", std::any::type_name::<T>());
}

fn unchecked(value: &impl Serialize) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, bincode::config::standard()).unwrap()
}

fn assert_too_large<T: Serialize + DeserializeOwned>(value: &T) {
    let error = decode::<T>(&unchecked(value), true).err();
    assert_matches!(error, Some(CodecError::TooLarge { .. }));
    assert_eq!(encode(value, &mut Vec::new()).err(), error);
}

fn too_large(body: usize, largest: usize) -> CodecError {
    CodecError::TooLarge { body, max: body * (MEMORY_FACTOR + largest) + MEMORY_FLOOR }
}

/// `levels` outer levels are read, one more is not, and very many are refused no later.
fn assert_max_depth<T: DeserializeOwned + Debug>(outer: &[u8], inner: &[u8], levels: usize) {
    let body = |levels: usize| [&outer.repeat(levels)[..], inner, &[0; 2000]].concat();
    let what = std::any::type_name::<T>();
    assert!(decode::<T>(&body(levels), false).is_ok(), "{what}: {:?}", decode::<T>(&body(levels), false));
    assert_eq!(decode::<T>(&body(levels + 1), false).err(), Some(CodecError::TooDeep), "{what}");
    let deep = body(20_000);
    assert_eq!(in_bounded_time(|| decode::<T>(&deep, false)).err(), Some(CodecError::TooDeep), "{what}");
}

/// Runs on a stack as large as that of the main thread on Windows. Tokio's workers have twice as much.
fn on_small_stack(test: impl FnOnce() + Send + 'static) {
    let thread = std::thread::Builder::new().stack_size(1 << 20).spawn(test).unwrap();
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

/// Fails if the decoder follows a false length, which would take hours.
fn in_bounded_time<T>(work: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let done = work();
    assert!(start.elapsed() < Duration::from_secs(20), "{:?}", start.elapsed());
    done
}
