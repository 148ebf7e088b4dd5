//! Tests of tracing, of the formats, and of the limits. `tests/it/shapes.rs` has the edits between two builds.

mod random;

use std::assert_matches;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

use super::*;
use crate::codec::Format;
use crate::codec::guard::MAX_LEVELS;
use crate::util::budget::MemoryBudget;

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Debug, PartialEq, Serialize, Deserialize)] $item)* };
}

types! {
    struct Span { from: u32, to: u32 }
    struct Page<T> { items: Vec<T>, next: Option<u64> }
    struct Tree { children: Vec<Self> }
    struct Attributes {
        #[serde(alias = "z", alias = "a")]
        m: u8,
        #[serde(rename = "on the wire")]
        code: u16,
        #[serde(skip)]
        cache: u32,
        #[serde(with = "chrono::serde::ts_seconds")]
        at: chrono::DateTime<chrono::Utc>,
    }
    enum Event {
        #[serde(alias = "Old")]
        New(u8),
        Moved { to: Span },
        Pair(u8, char),
        #[serde(other)]
        Other,
    }
    #[serde(try_from = "String")]
    struct Sku(String);
    #[serde(from = "String")]
    struct Panicky(u32);
}

impl TryFrom<String> for Sku {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.starts_with("sku-") { Ok(Self(text)) } else { Err("no sku") }
    }
}

impl From<String> for Panicky {
    fn from(text: String) -> Self {
        Self(text.parse().unwrap())
    }
}

/// Returns a shape without the marks of this version, so that readers also guess.
fn traced<T: DeserializeOwned>() -> Shape {
    let (own, _) = OwnShape::new(Layout::Traced(Trace::of::<T>()), None);
    own.shape.with_notes(|note| !matches!(note, Note::Strict | Note::Complete))
}

fn text_of(shape: &Shape) -> String {
    let mut text = String::new();
    shape.write(&mut text);
    text
}

/// Returns the words of a shape on one line.
fn words<T: DeserializeOwned>() -> String {
    text_of(&traced::<T>()).split_whitespace().collect::<Vec<_>>().join(" ")
}

fn plan(writer: Shape, reader: &Shape) -> Result<Plan, CodecError> {
    Plan::new(Shape::decode(&writer.encode())?, reader, &Upgrades::new(), Pairing::Types)
}

fn encoded<T: Serialize>(value: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, bincode::config::standard()).unwrap()
}

fn viewed<R: DeserializeOwned>(plan: &Plan, body: &[u8]) -> Result<R, CodecError> {
    let mut value = None;
    read(Some(plan), Format::Compact, body, &mut |cold| cold.read().map(|read| value = Some(read)))?;
    Ok(value.unwrap())
}

fn translated<W: Serialize + DeserializeOwned, R: DeserializeOwned>(value: &W) -> Result<R, CodecError> {
    viewed(&plan(traced::<W>(), &traced::<R>())?, &encoded(value))
}

#[test]
fn tracing_finds_names_aliases_and_instances() {
    assert_eq!(words::<Attributes>(), "struct written=0.1 a|m|z: u8 on%20the%20wire: u16 at: i64");
    assert_eq!(
        words::<Event>(),
        "enum other=3 New|Old: u8 Moved: struct to: struct from: u32 to: u32 Pair: tuple u8 char Other: unit"
    );
    assert_eq!(
        words::<(Page<u8>, Page<String>)>(),
        "tuple struct items: list u8 next: option #1 u64 struct items: list string next: same #1"
    );
    assert_eq!(words::<Tree>(), "struct #1 children: list same #1");
    assert_eq!(words::<BTreeMap<String, bool>>(), "list struct key: string value: bool");
}

#[test]
fn tracing_invents_values_that_validating_types_accept() {
    type Validating = (uuid::Uuid, chrono::DateTime<chrono::Utc>, NonZeroU32, SocketAddr, crate::NodeId, Panicky, f32);
    assert!(words::<Validating>().starts_with("tuple bytes compact=uuid string u32 enum compact=socket V4:"));
    assert!(words::<Validating>().ends_with("string f32") && !words::<Validating>().contains("unknown"));
}

#[test]
fn parts_that_cannot_be_reached_are_holes() {
    assert_eq!(words::<(Sku, u8)>(), "tuple string unknown");
    assert_eq!(words::<Page<serde_json::Value>>(), "struct items: list unknown any next: option u64");
    // Fields are reached by their names.
    assert_eq!(words::<Page<Sku>>(), "struct items: list string next: option u64");
}

#[test]
fn values_of_a_map_are_reached_without_a_key() {
    #[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize)]
    #[serde(from = "u8")]
    struct Key;
    impl From<u8> for Key {
        fn from(_: u8) -> Self {
            unreachable!("no key is invented")
        }
    }
    assert_eq!(words::<BTreeMap<Key, Span>>(), "list struct key: u8 value: struct from: u32 to: u32");
}

#[test]
fn notes_show_defaults_and_survive_both_formats() {
    types! {
        struct Note(Option<u8>);
        #[serde(deny_unknown_fields)]
        struct Settings {
            #[serde(default, alias = "a")]
            limit: u8,
            note: Note,
            sku: Sku,
            #[serde(default)]
            last: u8,
        }
    }
    let shape = traced::<Settings>().with_strictness(true);
    let text = text_of(&shape);
    assert!(
        text.starts_with(
            "  struct strict closed default=0 required=1 unsure=3 written=0.1
"
        ),
        "{text}"
    );
    let lines = text::lines(&text);
    assert_eq!(Shape::read(&lines[0], &lines).unwrap().notes, shape.notes);
    assert_eq!(Shape::decode(&shape.encode()), Ok(shape));
}

/// Nodes of all later versions must decode these bytes.
#[test]
fn encoding_matches_golden_bytes() {
    let versions = Versions { version: 3, readable_since: 2, oldest: 1, is_checked: true };
    let member = |name: &str, part| Member { names: vec![name.into()], part };
    let parts = vec![
        Part::Message { name: "M".into(), versions, content: 1 },
        Part::Struct(vec![member("a", 2)]),
        Part::Enum { variants: vec![member("B", 3)], other: Some(0) },
        Part::Tuple(vec![4, 5, 6, 7]),
        Part::Option(6),
        Part::List(7),
        Part::Scalar(Scalar::Bytes),
        Part::Hole,
    ];
    let shape =
        Shape { parts, arguments: Some(vec![Argument { name: "x".into(), tag: "t".into() }]), notes: BTreeSet::new() };
    let bytes =
        b"\x08\x07\x01M\x03\x02\x01\x01\x01\x05\x01\x01\x01a\x02\x06\x01\x01\x01B\x03\x01\x00\x04\x04\x04\x05\x06\x07\
                  \x02\x06\x03\x07\x01\x10\x00\x01\x01\x01x\x01t";
    assert_eq!((shape.encode(), Shape::decode(bytes)), (bytes.to_vec(), Ok(shape)));
    let names = Scalar::ALL.iter().map(|scalar| scalar.name()).collect::<Vec<_>>().join(" ");
    assert_eq!(names, "unit bool u8 u16 u32 u64 u128 i8 i16 i32 i64 i128 f32 f64 char string bytes");
}

#[test]
fn integers_convert_exactly_if_they_fit() {
    macro_rules! each_pair {
        ($($from:ty),* => $all:tt) => { $(each_pair!(@from $from, $all);)* };
        (@from $from:ty, [$($to:ty),*]) => {$(
            let conversion = plan(traced::<$from>(), &traced::<$to>()).unwrap();
            let edges = (0..<$from>::BITS).map(|bit| (1 as $from) << bit).chain([0, <$from>::MAX, 125, 126]);
            for value in edges.flat_map(|edge| [edge, edge.wrapping_sub(1), edge.wrapping_neg(), !edge, edge.wrapping_sub(5)]) {
                let expected = <$to>::try_from(value).ok();
                assert_eq!(viewed::<$to>(&conversion, &encoded(&value)).ok(), expected, "{value} as {}", stringify!($to));
            }
        )*};
    }
    each_pair!(u8, u16, u32, u64, u128, i8, i16, i32, i64, i128 => [u8, u16, u32, u64, u128, i8, i16, i32, i64, i128]);
}

#[test]
fn hole_is_read_in_place_and_never_skipped() {
    types! {
        struct Old { pair: (Sku, u16), a: u8, b: u8 }
        struct Renamed { pair: (Sku, u16), a: u8, c: u8 }
        struct Swapped { pair: (Sku, u16), b: u8, a: u8 }
        struct Removed { b: u8, a: u8 }
        enum Earlier { A, #[serde(other)] Unknown }
        enum Later { A, B, #[serde(other)] Unknown }
    }
    assert!(plan(traced::<Old>(), &traced::<Renamed>()).unwrap().is_positional);
    assert!(plan(traced::<(Event, Old)>(), &traced::<(Event, Renamed)>()).unwrap().is_positional);
    assert!(plan(traced::<(Later, Old)>(), &traced::<(Earlier, Old)>()).unwrap().is_positional);
    let old = Old { pair: (Sku("sku-1".into()), 300), a: 1, b: 2 };
    assert_eq!(translated(&old), Ok(Swapped { pair: (Sku("sku-1".into()), 300), b: 2, a: 1 }));
    let error = translated::<_, Removed>(&old).unwrap_err();
    assert!(error.to_string().starts_with("pair: the shapes differ elsewhere"), "{error}");
}

/// A view accepts the deepest value that the hot decoder accepts, on a stack of 1 MiB.
#[test]
fn deep_values_are_translated_on_a_small_stack() {
    types! {
        enum Old { End, Link { id: u8, next: Box<Self> } }
        enum New { Link { next: Box<Self>, id: u16 }, End }
    }
    let test = || {
        let chain = (1..MAX_LEVELS).fold(Old::End, |next, _| Old::Link { id: 7, next: Box::new(next) });
        assert!(crate::codec::decode::<Old>(&encoded(&chain), true).is_ok());
        assert!(translated::<_, New>(&chain).is_ok());
        let plan = plan(traced::<Old>(), &traced::<New>()).unwrap();
        assert_eq!(viewed::<New>(&plan, &[1; 100_000]), Err(CodecError::TooDeep));
    };
    std::thread::Builder::new().stack_size(1 << 20).spawn(test).unwrap().join().unwrap();
}

/// Returns the error for a struct with a field that the reader skips. Part 2 is the type of that field.
fn skipping(parts: impl IntoIterator<Item = Part>, body: &[u8]) -> CodecError {
    let field = |name: &str, part| Member { names: vec![name.into()], part };
    let start = [Part::Struct(vec![field("x", 2), field("from", 1), field("to", 1)]), Part::Scalar(Scalar::U32)];
    let writer = Shape { parts: start.into_iter().chain(parts).collect(), arguments: None, notes: BTreeSet::new() };
    let start = Instant::now();
    let error = plan(writer, &traced::<Span>()).and_then(|plan| viewed::<Span>(&plan, body)).unwrap_err();
    // Without the limits, these cases would take years.
    assert!(start.elapsed() < Duration::from_secs(20));
    error
}

#[test]
fn faulty_shapes_are_refused_in_bounded_time() {
    let unit = || Part::Scalar(Scalar::Unit);
    let message = |content| Part::Message { name: String::new(), versions: Versions::only(1, false), content };
    let invalid = CodecError::malformed("invalid shape");
    assert_eq!(skipping([Part::List(99)], &[0]), invalid);
    assert_eq!(skipping([Part::Struct(vec![Member { names: vec![], part: 1 }])], &[0]), invalid);
    assert_eq!(skipping([Part::Enum { variants: vec![], other: Some(0) }], &[0]), invalid);
    assert_eq!(skipping([Part::Tuple(vec![2])], &[0]), too_complex());
    assert_eq!(skipping([message(2)], &[0]), too_complex());
    assert_eq!(skipping((3..63).map(|next| Part::Tuple(vec![next, next])).chain([unit()]), &[0]), too_complex());
    assert_eq!(skipping(vec![unit(); MAX_SHAPE_SIZE / 2], &[0]), too_complex());
    assert_eq!(skipping([Part::Option(2)], &[1; 100_000]), CodecError::TooDeep);
    let endless = [encoded(&u64::MAX), vec![0; 1 << 16]].concat();
    assert_matches!(skipping([Part::List(3), unit()], &endless), CodecError::TooLarge { .. });
    let shared = [Part::List(3)].into_iter().chain((4..63).map(|next| Part::Tuple(vec![next, next]))).chain([unit()]);
    assert_matches!(skipping(shared, &[1]), CodecError::TooLarge { .. });
}

#[test]
fn few_bytes_cannot_become_many_values() {
    types! {
        struct Optional { a: Option<u64>, b: Option<u64> }
    }
    assert!(translated::<_, Vec<Optional>>(&vec![(); 2000]).is_ok());
    assert_matches!(translated::<_, Vec<Optional>>(&vec![(); 2100]), Err(CodecError::TooLarge { .. }));

    // Each element would get a copy of the name.
    let read = |len| {
        let field = Member { names: vec!["x".repeat(len)], part: 2 };
        let parts = vec![Part::List(1), Part::Struct(vec![field]), Part::Scalar(Scalar::U64)];
        let plan = plan(Shape { parts, arguments: None, notes: BTreeSet::new() }, &traced::<serde_json::Value>())?;
        viewed::<serde_json::Value>(&plan, &encoded(&vec![0u8; 10_000])).map(drop)
    };
    assert_eq!(read(50), Ok(()));
    assert_matches!(read(70), Err(CodecError::TooLarge { .. }));
}

#[test]
fn large_shape_is_declared_as_a_hash() {
    let large = |name: &str| Shape {
        parts: vec![Part::Struct(vec![Member { names: vec![name.repeat(MAX_SHAPE_SIZE)], part: 0 }])],
        arguments: None,
        notes: BTreeSet::new(),
    };
    let (one, other) = (Declaration::of(&large("a")), Declaration::of(&large("b")));
    assert!(one == Declaration::of(&large("a")) && one != other && one.bytes().len() == 33);
    assert_eq!(Shape::decode(one.bytes()), Err(too_complex()));
}

#[test]
fn plans_are_made_once_and_use_the_budget_of_their_peer() {
    let (budget, source) = (MemoryBudget::new(10_000, 0), std::net::IpAddr::from([10, 0, 0, 1]).into());
    let declaration = Declaration::of(&traced::<Span>());
    declaration.charge_to(&budget, source);
    let compare = || plan(traced::<Span>(), &traced::<(u64, u8)>()).map(Some);
    let kept = (0..).take_while(|reader| declaration.compared(Role::Reader(*reader), compare).is_ok()).count();
    assert!((2..20).contains(&kept) && budget.free() >= 5_000, "{kept}");
    assert!(declaration.compared(Role::Reader(0), || unreachable!()).is_ok());
    drop(declaration);
    assert_eq!(budget.free(), 10_000);
}

#[test]
fn names_of_a_peer_are_shortened_and_printable() {
    let name = format!("\n{}", "x".repeat(1000));
    let parts = vec![
        Part::Enum { variants: vec![Member { names: vec![name], part: 1 }], other: None },
        Part::Scalar(Scalar::F32),
    ];
    let plan = plan(Shape { parts, arguments: None, notes: BTreeSet::new() }, &traced::<Result<u8, u8>>()).unwrap();
    let expected = format!("value: expected a variant that the reader has, found `?{}`", "x".repeat(47));
    assert_eq!(viewed::<Result<u8, u8>>(&plan, &[0; 5]).unwrap_err().to_string(), expected);
}

#[test]
fn each_field_without_a_structure_has_a_path() {
    types! {
        struct Order { first: serde_json::Value, id: u8, more: Option<serde_json::Value>, last: Option<serde_json::Value> }
    }
    assert_eq!(traced::<Order>().opaque_parts(), ["first", "more", "last"]);
}

#[test]
fn decoder_with_numbers_as_field_ids_is_a_hole() {
    use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};

    const NAMES: &[&str] = &["from", "to"];
    struct Field(#[expect(dead_code, reason = "only its type matters")] usize);
    struct ByHand;

    impl<'de> Deserialize<'de> for Field {
        fn deserialize<D: Deserializer<'de>>(format: D) -> Result<Self, D::Error> {
            let name = <&str>::deserialize(format)?;
            NAMES.iter().position(|known| *known == name).map(Self).ok_or_else(|| Error::unknown_field(name, NAMES))
        }
    }
    impl<'de> Deserialize<'de> for ByHand {
        fn deserialize<D: Deserializer<'de>>(format: D) -> Result<Self, D::Error> {
            format.deserialize_struct("ByHand", NAMES, Self)
        }
    }
    impl<'de> Visitor<'de> for ByHand {
        type Value = Self;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("two fields")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Self, A::Error> {
            while fields.next_element::<u8>()?.is_some() {}
            Ok(self)
        }

        fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self, A::Error> {
            while fields.next_entry::<Field, u8>()?.is_some() {}
            Ok(self)
        }
    }
    assert_eq!(words::<ByHand>(), "unknown");
}

/// Version 0.1.1 has stored the hash of this shape, in which the values of the map are a hole.
#[test]
fn shape_that_is_declared_as_a_hash_is_traced_as_before() {
    let holes = |len| {
        let map: Describe = || Layout::Traced(Trace::of::<BTreeMap<chrono::NaiveDateTime, u8>>());
        OwnShape::new(Layout::Struct(vec![("x".repeat(len).leak(), map)]), None).1.holes().len()
    };
    assert_eq!(holes(MAX_SHAPE_SIZE - 100), 0);
    assert_eq!(holes(MAX_SHAPE_SIZE), 1);
}
