//! Tests of the choice between the formats.

use std::collections::BTreeMap;
use std::fmt::Debug;

use serde::ser::{SerializeMap, SerializeSeq};
use serde::{Deserialize, Serializer};

use super::super::{decode, encode, encode_any};
use super::*;

/// Checks that the value is never bincode, and that its named body has the same result as serde_json.
#[track_caller]
fn assert_named<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T) {
    let expected = serde_json::to_string(value).and_then(|json| serde_json::from_str::<T>(&json)).ok();
    // The second round uses the results of the first.
    for _ in 0..2 {
        let (mut body, mut read) = (Vec::new(), None);
        if let Ok(format) = encode_any(value, &mut body, encode) {
            assert_eq!(format, Format::Named);
            shape::read(None, format, &body, &mut |cold| cold.read().map(|value| read = Some(value))).unwrap();
        }
        assert_eq!(read, expected);
    }
}

fn assert_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: T) {
    let mut body = vec![7];
    encode(&value, &mut body).unwrap();
    assert_eq!(decode::<T>(&body[1..], true).as_ref(), Ok(&value));
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The fields after a skipped one would be read in its place.
#[test]
fn value_with_conditionally_skipped_field_is_named() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Order {
        #[serde(default, skip_serializing_if = "is_zero")]
        discount: u64,
        customer: u64,
        items: Vec<u64>,
    }
    assert_round_trip(Order { discount: 5, customer: 1, items: vec![] });
    // The value would be read as a discount of 1 for customer 2, with the item 7.
    assert_named(&Order { discount: 0, customer: 1, items: vec![1, 7] });
    assert_named(&vec![Order { discount: 0, customer: 1, items: vec![] }]);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Event {
        Paid {
            #[serde(default, skip_serializing_if = "is_zero")]
            discount: u64,
            customer: u64,
        },
        Sent(#[serde(skip_serializing_if = "is_zero")] u64, Vec<u64>),
    }
    assert_round_trip(Event::Paid { discount: 5, customer: 1 });
    assert_named(&Event::Paid { discount: 0, customer: 1 });
    assert_round_trip(Event::Sent(5, vec![7]));
    assert_named(&Event::Sent(0, vec![7]));

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Point(#[serde(skip_serializing_if = "is_zero")] u64, Vec<u64>);
    assert_round_trip(Point(5, vec![7]));
    assert_named(&Point(0, vec![7]));
}

#[test]
fn field_skipped_on_one_side_only_is_named() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Written {
        #[serde(skip_deserializing)]
        id: u64,
        next: Option<u64>,
    }
    // `next` would be read as `Some(0)`.
    assert_named(&Written { id: 1, next: None });

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Read {
        #[serde(default, skip_serializing)]
        id: u64,
        name: String,
    }
    assert_named(&Read { id: 1, name: "x".into() });
    assert_named(&(Read { id: 1, name: "x".into() }, 7u64, 8u64));

    /// Both sides have one field, but different ones.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct User {
        #[serde(skip_deserializing)]
        name: String,
        #[serde(default, skip_serializing)]
        password: String,
    }
    assert_named(&User { name: "x".into(), password: "y".into() });

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Neither {
        id: u64,
        #[serde(skip)]
        cached: u64,
        name: String,
    }
    assert_round_trip(Neither { id: 7, cached: 0, name: "x".into() });
}

/// A reader numbers only the variants that it can read.
#[test]
fn variants_after_skipped_variant_are_named() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Event {
        Begun(u64),
        #[serde(skip)]
        Tick,
        Paid(u64),
        Refunded(u64),
    }
    assert_round_trip(Event::Begun(7));
    assert_named(&Event::Tick);
    assert_named(&Event::Paid(7));
    assert_named(&vec![Event::Begun(7), Event::Refunded(7)]);

    /// Aliases are also names that the reader knows.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Renamed {
        #[serde(alias = "Opened", alias = "Started")]
        Begun(u64),
        #[serde(skip)]
        Tick,
        Paid(u64),
        Refunded(u64),
    }
    assert_round_trip(Renamed::Begun(7));
    assert_named(&Renamed::Tick);
    assert_named(&Renamed::Paid(7));
    assert_named(&vec![Renamed::Begun(7), Renamed::Refunded(7)]);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum AtTheEnd {
        Paid(u64),
        #[serde(skip_deserializing)]
        Old(u64),
        #[serde(skip)]
        Tick,
    }
    assert_round_trip(AtTheEnd::Paid(7));
    assert_named(&AtTheEnd::Old(7));
    assert_named(&AtTheEnd::Tick);
}

#[test]
fn types_with_untagged_or_tag_attribute_are_named() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Number(u64),
        Text(String),
    }
    assert_named(&Untagged::Number(7));
    assert_named(&Untagged::Text("x".into()));

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Internal {
        Unit,
        Paid { by: u64 },
    }
    assert_named(&Internal::Unit);
    assert_named(&Internal::Paid { by: 7 });

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type", content = "value")]
    enum Adjacent {
        Unit,
        Paid(u64),
    }
    assert_named(&Adjacent::Unit);
    assert_named(&Adjacent::Paid(7));

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Partly {
        Paid(u64),
        #[serde(untagged)]
        Text(String),
    }
    assert_named(&Partly::Paid(7));
    assert_named(&Partly::Text("x".into()));

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    struct Tagged {
        name: String,
        more: Vec<u8>,
    }
    assert_named(&Tagged { name: "x".into(), more: vec![] });
    assert_named(&serde_json::json!({ "id": 7 }));
    assert_named(&serde_json::json!(null));
}

/// Detected even if the first value of the outer type did not contain such a value.
#[test]
fn type_absent_from_first_value_is_checked_later() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Number(u64),
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Order {
        option: Option<Untagged>,
        list: Vec<Untagged>,
        map: BTreeMap<u8, Untagged>,
    }
    let empty = || Order { option: None, list: vec![], map: BTreeMap::new() };
    assert_round_trip(empty());
    assert_named(&Order { option: Some(Untagged::Number(7)), ..empty() });
    assert_named(&Order { list: vec![Untagged::Number(7)], ..empty() });
    assert_named(&Order { map: BTreeMap::from([(7, Untagged::Number(7))]), ..empty() });
    assert_round_trip(empty());
}

#[test]
fn collections_of_unknown_length_are_named() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct More {
        note: String,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Flat {
        id: u64,
        #[serde(flatten)]
        more: More,
    }
    assert_named(&Flat { id: 7, more: More { note: "x".into() } });

    #[derive(Debug, PartialEq, Deserialize)]
    struct List(Vec<u64>);
    impl Serialize for List {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let mut list = serializer.serialize_seq(None)?;
            self.0.iter().try_for_each(|number| list.serialize_element(number))?;
            list.end()
        }
    }
    assert_named(&List(vec![7]));

    #[derive(Debug, PartialEq, Deserialize)]
    struct Map(BTreeMap<u64, u64>);
    impl Serialize for Map {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let mut map = serializer.serialize_map(None)?;
            self.0.iter().try_for_each(|(key, value)| map.serialize_entry(key, value))?;
            map.end()
        }
    }
    assert_named(&Map(BTreeMap::new()));
}

#[test]
fn supported_serde_attributes_round_trip() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(rename_all = "camelCase", default, deny_unknown_fields)]
    struct Order {
        #[serde(alias = "number", alias = "id")]
        order_id: u64,
        #[serde(rename = "by")]
        customer: Option<String>,
        #[serde(with = "text")]
        price: u64,
        kind: Kind,
    }
    mod text {
        use serde::{Deserialize, Deserializer, Serializer};
        pub(super) fn serialize<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_str(number)
        }
        pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
            String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
        }
    }
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    enum Kind {
        #[default]
        #[serde(alias = "Usual", alias = "Common")]
        Normal,
        Large(#[serde(default)] u64),
        #[serde(other)]
        Unknown,
    }
    assert_round_trip(Order::default());
    for kind in [Kind::Large(7), Kind::Unknown] {
        assert_round_trip(Order { order_id: 7, customer: Some("x".into()), price: 8, kind });
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(from = "(u64, String)", into = "(u64, String)")]
    struct Pair {
        id: u64,
        name: String,
    }
    impl From<(u64, String)> for Pair {
        fn from((id, name): (u64, String)) -> Self {
            Self { id, name }
        }
    }
    impl From<Pair> for (u64, String) {
        fn from(Pair { id, name }: Pair) -> Self {
            (id, name)
        }
    }
    assert_round_trip(Pair { id: 7, name: "x".into() });
    assert_round_trip([[7u64; 40]; 2].map(|numbers| numbers.to_vec()));
    assert_round_trip((
        [7u64; 32],
        (),
        Some(()),
        std::time::Duration::MAX,
        1u8..7,
        "::1".parse::<std::net::SocketAddrV6>().ok(),
    ));
}

/// The receiver decides whether a value is valid.
#[test]
fn encoder_accepts_values_rejected_by_type_validation() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(try_from = "u64")]
    struct Even(u64);
    impl TryFrom<u64> for Even {
        type Error = &'static str;
        fn try_from(number: u64) -> Result<Self, &'static str> {
            assert_ne!(number, 1, "a decoder may panic");
            if number.is_multiple_of(2) { Ok(Self(number)) } else { Err("it is odd") }
        }
    }
    for number in [1, 3] {
        let mut body = Vec::new();
        encode(&(7u8, Even(number)), &mut body).unwrap();
        assert_eq!(body, [7, number as u8]);
    }
    assert_round_trip((7u8, Even(2)));
}

/// Writes a `W`, and reads it as an `R`.
#[derive(Debug, PartialEq, Serialize)]
#[serde(transparent)]
struct Via<W, R>(W, #[serde(skip)] std::marker::PhantomData<R>);

fn via<W, R>(value: W) -> Via<W, R> {
    Via(value, std::marker::PhantomData)
}

impl<'de, W: DeserializeOwned, R: Serialize + Deserialize<'de>> Deserialize<'de> for Via<W, R> {
    fn deserialize<D: serde::Deserializer<'de>>(format: D) -> Result<Self, D::Error> {
        let read = serde_json::to_value(R::deserialize(format)?);
        read.and_then(serde_json::from_value).map(via).map_err(serde::de::Error::custom)
    }
}

#[test]
fn only_values_whose_bytes_mean_something_else_are_named() {
    assert_round_trip(via::<u64, i64>(0));
    assert_named(&via::<u64, i64>(1000));
    assert_round_trip(via::<u64, i64>(0));
    assert_round_trip(via::<u8, u16>(250));
    assert_named(&via::<u8, u16>(251));
    assert_round_trip((0..100).map(|key| (key, via::<u8, u16>(key))).collect::<std::collections::HashMap<_, _>>());
    assert_round_trip(via::<u32, u64>(u32::MAX));
    assert_named(&via::<f32, f64>(0.1));
    assert_named(&via::<char, String>('\0'));
    assert_named(&via::<u8, Option<u8>>(0));
    assert_named(&via::<[u8; 2], Vec<u8>>([1, 7]));
    assert_round_trip(via::<bytes::Bytes, Vec<u8>>(vec![255].into()));
    assert_round_trip(via::<Vec<u8>, bytes::Bytes>(vec![255]));
}

#[test]
fn checked_type_is_checked_again_in_another_place() {
    assert_round_trip((Some(8u64), via::<Option<u64>, Option<i64>>(None)));
    assert_named(&(Some(8u64), via::<Option<u64>, Option<i64>>(Some(8))));
    assert_round_trip([[[[(vec![8u64], via::<Vec<u64>, Vec<i64>>(vec![]))]]]]);
    assert_named(&[[[[(vec![8u64], via::<Vec<u64>, Vec<i64>>(vec![8]))]]]]);
}

#[test]
fn encoder_whose_types_depend_on_the_value_is_checked_for_each() {
    let number = |number: i64| via::<serde_json::Number, i64>(number.into());
    assert_round_trip(vec![number(-8)]);
    assert_named(&vec![number(-8), number(8)]);
}

#[test]
fn conversion_from_a_type_with_another_order_is_named() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Span {
        from: u8,
        to: u8,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Raw {
        to: u8,
        from: u8,
    }
    assert_round_trip(via::<_, Raw>(Span { from: 1, to: 1 }));
    assert_named(&via::<_, Raw>(Span { from: 1, to: 2 }));

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Swapped {
        Err(u8),
        Ok(u8),
    }
    assert_named(&via::<Result<u8, u8>, Swapped>(Ok(1)));
}

#[test]
fn compact_form_is_not_read_as_text() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Lenient(#[serde(deserialize_with = "parse")] Option<uuid::Uuid>);
    fn parse<'de, D: serde::Deserializer<'de>>(format: D) -> Result<Option<uuid::Uuid>, D::Error> {
        Ok(Option::<String>::deserialize(format)?.and_then(|text| text.parse().ok()))
    }
    assert_named(&Lenient(Some(uuid::Uuid::nil())));
    assert_named(&Lenient(Some(uuid::Uuid::max())));
}

#[test]
fn variants_with_one_index_are_checked_separately() {
    #[derive(Debug, PartialEq, Deserialize)]
    enum Side {
        Buy,
        Ask,
    }
    impl Serialize for Side {
        fn serialize<S: Serializer>(&self, format: S) -> Result<S::Ok, S::Error> {
            format.serialize_unit_variant("Side", 0, if *self == Self::Buy { "Buy" } else { "Ask" })
        }
    }
    assert_round_trip(Side::Buy);
    assert_named(&Side::Ask);
}

#[test]
fn decoder_that_relies_on_the_forms_of_json_gets_them() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Request {
        Patch {
            #[serde(deserialize_with = "some")]
            note: Option<Option<u8>>,
        },
        Pair {
            a: u8,
            b: u8,
        },
        Keys(Via<BTreeMap<u8, u8>, BTreeMap<String, u8>>),
        Other(serde_json::Value),
    }
    fn some<'de, D: serde::Deserializer<'de>>(format: D) -> Result<Option<Option<u8>>, D::Error> {
        Option::deserialize(format).map(Some)
    }
    assert_named(&Request::Patch { note: Some(None) });
    assert_named(&Request::Keys(via([(0, 5), (1, 6)].into())));
}

#[test]
fn result_of_a_check_holds_only_for_its_whole_path() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Money<T> {
        cents: Option<T>,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Line {
        price: Money<u32>,
        #[serde(deserialize_with = "signed")]
        refund: Money<u32>,
    }
    fn signed<'de, D: serde::Deserializer<'de>>(format: D) -> Result<Money<u32>, D::Error> {
        Ok(Money { cents: Money::<i64>::deserialize(format)?.cents.map(|cents| cents as u32) })
    }
    let bill = |cents| (vec![Line { price: Money { cents: Some(7) }, refund: Money { cents } }],);
    assert_named(&bill(Some(100)));
    assert_round_trip(bill(None));
    assert_named(&bill(Some(100)));
}

#[test]
fn zero_that_is_read_as_an_option_stays_bincode_and_is_not_none() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Count(#[serde(deserialize_with = "or_zero")] u32);
    fn or_zero<'de, D: serde::Deserializer<'de>>(format: D) -> Result<u32, D::Error> {
        Option::deserialize(format).map(Option::unwrap_or_default)
    }
    let mut body = Vec::new();
    encode(&(Count(0), 7u8, Count(0)), &mut body).unwrap();
    assert_eq!(decode(&body, true), Ok((Some(0u32), 7u8, Some(0u32))));
    assert_round_trip(Count(0));
    assert_eq!(decode(&[0], true), Ok(Count(0)), "as earlier versions have stored it");
}

#[test]
fn iterator_may_announce_any_length() {
    struct Endless<'a>(std::slice::Iter<'a, f64>);
    impl<'a> Iterator for Endless<'a> {
        type Item = &'a f64;

        fn next(&mut self) -> Option<&'a f64> {
            self.0.next()
        }

        fn size_hint(&self) -> (usize, Option<usize>) {
            (usize::MAX, Some(usize::MAX))
        }
    }
    fn endless<S: Serializer>(numbers: &[f64], format: S) -> Result<S::Ok, S::Error> {
        format.collect_seq(Endless(numbers.iter()))
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Numbers(#[serde(serialize_with = "endless")] Vec<f64>);
    assert_named(&Numbers(vec![1.0, 2.0]));
}

#[test]
fn map_with_the_key_of_a_raw_value_stays_a_map() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Labels {
        #[serde(flatten)]
        all: BTreeMap<String, String>,
    }
    assert_named(&Labels { all: [(crate::codec::cbor::RAW_VALUE.into(), "{}".into())].into() });
}
