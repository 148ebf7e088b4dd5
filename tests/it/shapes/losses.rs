//! The search for fields that a reader would drop, which hosts and gates run before they encode a value again.

use std::collections::{BTreeMap, HashMap, HashSet};

use distribute::__companion::find_loss;
use distribute::Message;
use distribute::message::{Envelope, Shapes};

use super::files::edits;
use super::types;

/// Returns the path of the loss.
fn lost<R: Message>(value: impl Message) -> Option<String> {
    let envelope = Envelope::new(&value).unwrap();
    let loss = find_loss(&envelope, &envelope.decode::<R>().unwrap())?.to_string();
    Some(loss.split('`').nth(1).unwrap().to_owned())
}

#[test]
fn field_is_lost_unless_its_own_place_is_declared() {
    types! {
        struct Full { city: String, #[serde(default)] zip: u32 }
        struct Short { city: String }
        #[message(tag = "address", removed = "zip")]
        struct Declaring { city: String }
        struct Plain(Declaring);

        #[message(tag = "t")]
        struct Old { homes: BTreeMap<String, Full>, #[serde(skip_serializing_if = "Option::is_none")] end: Option<u8> }
        #[message(tag = "t", removed = "zip")]
        struct Elsewhere { homes: BTreeMap<String, Short>, end: Option<u8> }
        #[message(tag = "t", removed = "homes.zip")]
        struct ByPath { homes: BTreeMap<String, Short>, end: Option<u8> }
        #[message(tag = "t")]
        struct ByPart { homes: BTreeMap<String, Plain>, end: Option<u8> }
    }
    // Without its end, the value is a named body.
    for end in [Some(1), None] {
        let old = || Old { homes: [("private".into(), Full { city: "Ulm".into(), zip: 1 })].into(), end };
        assert_eq!(lost::<Elsewhere>(old()).as_deref(), Some("Elsewhere.homes.zip"));
        assert_eq!([lost::<ByPath>(old()), lost::<ByPart>(old()), lost::<Old>(old())], [None, None, None]);
        assert_eq!(lost::<Elsewhere>(Old { homes: BTreeMap::new(), end }), None);
    }
    let old = Shapes::new().message::<Old>();
    let [edit] = edits(&old, &Shapes::new().message::<Elsewhere>()).try_into().unwrap();
    assert!(
        edit.contains("Elsewhere.homes.zip: this build drops it") && edit.contains(r#"removed = "homes.zip""#),
        "{edit}"
    );
    assert_eq!(edits(&old, &Shapes::new().message::<ByPath>()), [""; 0]);
    assert_eq!(edits(&old, &Shapes::new().message::<ByPart>()), [""; 0]);
}

#[test]
fn field_is_found_in_a_buffer_of_serde() {
    types! {
        #[serde(tag = "type")]
        enum Later { Card { note: String }, Cash { note: String }, Voucher }
        #[serde(tag = "type")]
        enum Earlier { Card { #[serde(alias = "note")] text: String }, Cash, #[serde(other)] Unknown }

        #[message(tag = "t")]
        struct New(Vec<Later>);
        #[message(tag = "t")]
        struct Old(Vec<Earlier>);
        #[message(tag = "t", removed = "note", removed = "Voucher")]
        struct Declared(Vec<Earlier>);
    }
    let after_cards = |last| New((0..1000).map(|n| Later::Card { note: n.to_string() }).chain(last).collect());
    assert_eq!(lost::<Old>(after_cards(None)), None, "an alias keeps the value");
    for (last, path) in [(Later::Cash { note: String::new() }, "Old.note"), (Later::Voucher, "Old.Voucher")] {
        assert_eq!(lost::<Old>(after_cards(Some(last.clone()))).as_deref(), Some(path));
        assert_eq!(lost::<Declared>(after_cards(Some(last))), None);
    }
}

#[test]
fn bincode_is_examined_if_its_reader_has_a_buffer() {
    types! {
        struct Inner { host: std::net::IpAddr }
        #[message(tag = "t")]
        struct Flat { #[serde(flatten)] inner: Inner }
        #[message(tag = "t")]
        struct Same { host: std::net::IpAddr }
        #[message(tag = "t")]
        struct Longer { host: std::net::IpAddr, port: u16 }
    }
    let host = [10, 0, 0, 1].into();
    assert_eq!((lost::<Flat>(Same { host }), lost::<Flat>(Longer { host, port: 1 })), (None, Some("Flat.port".into())));
}

#[test]
fn changes_that_a_type_makes_on_purpose_are_no_loss() {
    fn pruned<'de, D: serde::Deserializer<'de>>(format: D) -> Result<BTreeMap<String, Entry>, D::Error> {
        <BTreeMap<String, Entry> as serde::Deserialize>::deserialize(format).map(|_| BTreeMap::new())
    }
    types! {
        struct Entry { text: String }
        struct Rest {
            #[serde(deserialize_with = "pruned")] sessions: BTreeMap<String, Entry>,
            #[serde(skip_deserializing)] cache: Option<Entry>,
            #[serde(skip_deserializing)] status: String,
            unordered: HashSet<String>,
        }
        #[message(tag = "t")]
        struct Own { #[serde(flatten)] rest: Rest }
        #[message(tag = "t")]
        struct Later { #[serde(flatten)] rest: Rest, credit: u64 }
    }
    let entry = || Entry { text: "a".into() };
    let keys = || (0..500).map(|key| key.to_string());
    let sessions = keys().map(|key| (key, entry())).collect();
    let rest = Rest { sessions, cache: Some(entry()), status: "up".into(), unordered: keys().collect() };
    assert_eq!(lost::<Own>(Own { rest: rest.clone() }), None);
    assert_eq!(lost::<Own>(Later { rest, credit: 500 }).as_deref(), Some("Own.credit"));
}

#[test]
fn field_is_found_beside_variants_that_know_its_name() {
    types! {
        #[serde(tag = "type", content = "data")]
        enum Later { Card { fee: u64 }, Cash { fee: u64 } }
        #[serde(tag = "type", content = "data")]
        enum Earlier { Card { fee: u64 }, Cash {} }
        struct Entry<T> { id: String, #[serde(flatten)] kind: T }

        #[message(tag = "t")]
        struct New(Vec<Entry<Later>>);
        #[message(tag = "t")]
        struct Old(Vec<Entry<Earlier>>);
    }
    let kinds = std::iter::repeat_n(Later::Card { fee: 2 }, 1000).chain([Later::Cash { fee: 2 }]);
    let new = New(kinds.enumerate().map(|(id, kind)| Entry { id: id.to_string(), kind }).collect());
    assert_eq!(lost::<Old>(new).as_deref(), Some("Old.fee"));
}

#[test]
fn unknown_variant_is_found_in_keys_and_sets() {
    types! {
        #[derive(Eq, Hash)]
        enum Later { Voucher, Gift }
        #[derive(Eq, Hash)]
        enum Earlier { #[serde(other)] Unknown }

        #[message(tag = "t")]
        struct New { sums: HashMap<Later, u8>, kinds: HashSet<Later>, note: serde_json::Value }
        #[message(tag = "t")]
        struct Old { sums: HashMap<Earlier, u8>, kinds: HashSet<Earlier>, note: serde_json::Value }
    }
    let new = || New { sums: HashMap::new(), kinds: HashSet::new(), note: 1.into() };
    assert!(lost::<Old>(New { sums: [(Later::Voucher, 5), (Later::Gift, 7)].into(), ..new() }).is_some());
    assert!(lost::<Old>(New { kinds: [Later::Voucher, Later::Gift].into(), ..new() }).is_some());
}

#[test]
fn declaration_covers_previous_types_and_unread_fields() {
    types! {
        #[message(tag = "t")]
        struct Stored { euros: u8, credit: u8 }
        #[message(tag = "t")]
        struct First { euros: u8 }
        #[message(tag = "t", version = 2, previous = First, removed = "credit")]
        struct Second { cents: u8, #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")] last: Option<u8> }
    }
    impl From<First> for Second {
        fn from(first: First) -> Self {
            Self { cents: first.euros, last: None }
        }
    }
    assert_eq!(lost::<Second>(Stored { euros: 0, credit: 5 }), None);
    assert_eq!(lost::<Second>(Second { cents: 0, last: Some(1) }), None);
}

#[test]
fn rounded_number_is_lost_unless_it_is_declared() {
    types! {
        #[message(tag = "t")]
        struct Wide { rates: Vec<f64>, #[serde(skip_serializing_if = "Option::is_none")] end: Option<u8> }
        #[message(tag = "t")]
        struct Narrow { rates: Vec<f32>, end: Option<u8> }
        #[message(tag = "t", removed = "rates")]
        struct Declared { rates: Vec<f32>, end: Option<u8> }
    }
    for end in [Some(1), None] {
        assert_eq!(lost::<Narrow>(Wide { rates: vec![0.5, 0.1], end }).as_deref(), Some("Narrow.rates"));
        assert_eq!(lost::<Narrow>(Wide { rates: vec![0.5, 0.1f32.into()], end }), None);
        assert_eq!(lost::<Declared>(Wide { rates: vec![0.1], end }), None);
        assert_eq!(lost::<Wide>(Narrow { rates: vec![0.1], end }), None);
    }
}

#[test]
fn field_is_found_behind_many_entries_that_a_type_drops_on_purpose() {
    fn emptied<'de, D: serde::Deserializer<'de>>(format: D) -> Result<BTreeMap<String, u8>, D::Error> {
        <BTreeMap<String, u8> as serde::Deserialize>::deserialize(format).map(|_| BTreeMap::new())
    }
    types! {
        #[message(tag = "t")]
        struct New { caches: BTreeMap<String, BTreeMap<String, u8>>, #[serde(flatten)] rest: BTreeMap<String, u8> }
        struct Cache(#[serde(deserialize_with = "emptied")] BTreeMap<String, u8>);
        #[message(tag = "t")]
        struct Old { caches: BTreeMap<String, Cache> }
    }
    let caches = (0..100).map(|n| (n.to_string(), [(format!("key{n}"), 1)].into())).collect();
    assert_eq!(lost::<Old>(New { caches, rest: [("credit".into(), 5)].into() }).as_deref(), Some("Old.credit"));
}
