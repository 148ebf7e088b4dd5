//! Edits between values that version 0.1 has stored without strict names, and their readers. The program `oracle` and the
//! package `edits` have those for today's values.

use std::collections::BTreeMap;

use distribute::message::Envelope;

use super::{MISSING, guessed, refused, types};

types! {
    #[message(tag = "t")]
    struct Transfer { from: u32, to: u32 }

    #[message(tag = "state")]
    enum State { Open, Paid(u32), Refunded(u32) }
}

const TRANSFER: Transfer = Transfer { from: 1, to: 2 };

/// Checks that each value is read as the other one.
macro_rules! assert_both_ways {
    ($old:expr, $new:expr) => {
        assert_eq!(guessed($old), Ok($new));
        assert_eq!(guessed($new), Ok($old));
    };
}

// Safe.

#[test]
fn fields_are_reordered() {
    types! {
        #[message(tag = "t")]
        struct New { to: u32, from: u32 }
    }
    assert_both_ways!(TRANSFER, New { to: 2, from: 1 });
}

#[test]
fn fields_are_reordered_at_any_depth() {
    type Pages<T> = BTreeMap<String, Vec<Option<(u8, Boxed<T>)>>>;
    types! {
        struct Swapped { to: u32, from: u32 }
        struct Boxed<T>(Box<T>);

        #[message(tag = "deep")]
        struct Old { pages: Pages<Transfer>, next: Option<Box<Self>> }

        #[message(tag = "deep")]
        struct New { next: Option<Box<Self>>, pages: Pages<Swapped> }
    }
    fn pages<T>(value: T) -> Pages<T> {
        [("k".into(), vec![None, Some((7, Boxed(Box::new(value))))])].into()
    }
    let old = |next| Old { pages: pages(TRANSFER), next };
    let new = |next| New { pages: pages(Swapped { to: 2, from: 1 }), next };
    assert_both_ways!(old(Some(Box::new(old(None)))), new(Some(Box::new(new(None)))));
}

#[test]
fn option_field_is_added_or_removed() {
    types! {
        #[message(tag = "t")]
        struct New { from: u32, note: Option<String>, to: u32 }
    }
    assert_both_ways!(TRANSFER, New { from: 1, note: None, to: 2 });
    assert_eq!(guessed(New { from: 1, note: Some("soon".into()), to: 2 }), Ok(TRANSFER));
}

#[test]
fn unit_variant_gets_option_field() {
    types! {
        #[message(tag = "state")]
        enum New { Open { by: Option<String> }, Paid(u32), Refunded(u32) }
    }
    assert_both_ways!(State::Open, New::Open { by: None });
}

#[test]
fn member_is_renamed_in_place() {
    types! {
        #[message(tag = "t")]
        struct New { source: u32, to: u32, note: Option<String> }

        #[message(tag = "state")]
        enum NewState { Open, Settled(u32), Refunded(u32) }
    }
    assert_both_ways!(TRANSFER, New { source: 1, to: 2, note: None });
    assert_both_ways!(State::Paid(5), NewState::Settled(5));
}

#[test]
fn member_is_renamed_and_moved_with_an_alias() {
    types! {
        #[message(tag = "t")]
        struct New { to: u32, #[serde(alias = "from")] source: u32 }

        #[message(tag = "state")]
        enum NewState { Refunded(u32), Open, #[serde(alias = "Paid")] Settled(u32) }
    }
    assert_both_ways!(TRANSFER, New { to: 2, source: 1 });
    assert_both_ways!(State::Paid(5), NewState::Settled(5));
}

#[test]
fn fields_are_wrapped_or_regrouped() {
    types! {
        struct Account(u32);
        struct Route { from: u32, to: u32 }

        #[message(tag = "t")]
        struct Wrapped { to: Account, from: Account }

        #[message(tag = "t")]
        struct Grouped { route: Route }

        #[message(tag = "t")]
        struct Unnamed(u32, u32);
    }
    assert_both_ways!(TRANSFER, Wrapped { to: Account(2), from: Account(1) });
    assert_both_ways!(TRANSFER, Grouped { route: Route { from: 1, to: 2 } });
    assert_both_ways!(TRANSFER, Unnamed(1, 2));
}

#[test]
fn collection_is_replaced_by_one_with_the_same_bytes() {
    types! {
        #[message(tag = "t")]
        struct Old { counts: BTreeMap<u8, u32>, data: Vec<u8>, pair: [u16; 2] }

        #[message(tag = "t")]
        struct New { pair: (u16, u16), data: distribute::Bytes, counts: Vec<(u8, u32)> }
    }
    assert_both_ways!(
        Old { counts: [(1, 300)].into(), data: vec![255, 0], pair: [3, 4] },
        New { pair: (3, 4), data: vec![255, 0].into(), counts: vec![(1, 300)] }
    );
}

#[test]
fn field_moves_into_the_neighbouring_struct() {
    types! {
        struct Long { x: u32, y: Option<u32> }
        struct Short { x: u32 }
        struct Last { z: u8 }
        struct Moved { y: Option<u32>, z: u8 }
        struct Added { other: Option<u32>, z: u8 }

        #[message(tag = "t")]
        struct Old { a: Long, b: Last, c: ((u8, u8), u8) }

        #[message(tag = "t")]
        struct New { a: Short, b: Moved, c: (u8, (u8, u8)) }

        #[message(tag = "t")]
        struct Other { a: Short, b: Added, c: (u8, u8, u8) }
    }
    let old = || Old { a: Long { x: 1, y: Some(2) }, b: Last { z: 3 }, c: ((4, 5), 6) };
    assert_both_ways!(old(), New { a: Short { x: 1 }, b: Moved { y: Some(2), z: 3 }, c: (4, (5, 6)) });
    assert_eq!(guessed(old()), Ok(Other { a: Short { x: 1 }, b: Added { other: None, z: 3 }, c: (4, 5, 6) }));
}

#[test]
fn new_option_gets_its_default_or_else_none() {
    types! {
        #[serde(from = "u32")]
        struct Account(u32);
        struct Note(Option<u8>);

        // The conversion hides from the tracer whether the later fields have a default.
        #[message(tag = "t")]
        #[serde(deny_unknown_fields)]
        struct New {
            first: Note,
            from: Account,
            #[serde(default = "ten", deserialize_with = "Option::deserialize")]
            limit: Option<u8>,
            #[serde(deserialize_with = "Option::deserialize")]
            with: Option<u8>,
            last: Note,
        }

        #[message(tag = "t")]
        struct Old { from: u32, dropped: f32, #[serde(skip_serializing_if = "Option::is_none")] mark: Option<char> }
    }
    impl From<u32> for Account {
        fn from(number: u32) -> Self {
            Self(number)
        }
    }
    fn ten() -> Option<u8> {
        Some(10)
    }
    for mark in [Some('x'), None] {
        let new = New { first: Note(None), from: Account(1), limit: Some(10), with: None, last: Note(None) };
        assert_eq!(guessed(Old { from: 1, dropped: 0.5, mark }), Ok(new));
    }
}

#[test]
fn hand_written_decoder_of_sequences_gets_its_own_order() {
    use serde::de::{Deserialize, Deserializer, SeqAccess, Visitor};

    #[derive(Debug, Default, PartialEq, serde::Serialize, distribute::Message)]
    #[message(tag = "t")]
    struct New {
        to: u32,
        note: Option<String>,
        from: u32,
    }

    impl<'de> Deserialize<'de> for New {
        fn deserialize<D: Deserializer<'de>>(format: D) -> Result<Self, D::Error> {
            format.deserialize_struct("New", &["to", "note", "from"], Self::default())
        }
    }
    impl<'de> Visitor<'de> for New {
        type Value = Self;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("three fields")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, fields: A) -> Result<Self, A::Error> {
            let (to, note, from) = Deserialize::deserialize(serde::de::value::SeqAccessDeserializer::new(fields))?;
            Ok(Self { to, note, from })
        }
    }
    assert_both_ways!((TRANSFER, 7u8), (New { to: 2, note: None, from: 1 }, 7u8));
}

// Safe, apart from the new values.

#[test]
fn option_becomes_a_list_and_bool_an_integer() {
    types! {
        enum Limit { Unlimited, Of(u32) }

        #[message(tag = "t")]
        struct Old { tags: Option<String>, limit: Option<u32>, level: bool }

        #[message(tag = "t")]
        struct New { tags: Vec<String>, limit: Limit, level: u8 }
    }
    let old = Old { tags: Some("x".into()), limit: Some(3), level: true };
    assert_both_ways!(old.clone(), New { tags: vec!["x".into()], limit: Limit::Of(3), level: 1 });
    let new = |tags, level| New { tags: vec![String::new(); tags], limit: Limit::Unlimited, level };
    assert_eq!(guessed(new(0, 2)), refused::<Old>("Old.level: expected bool, found a value of u8 that does not fit"));
    assert!(guessed::<_, Old>(new(2, 0)).is_err());
}

#[test]
fn variant_is_inserted() {
    types! {
        #[message(tag = "state")]
        enum New { Open, Held(u32), Paid(u32), Refunded(u32) }

        #[message(tag = "state")]
        enum Appended { Open, Paid(u32), Refunded(u32), Held(u32) }
    }
    assert_both_ways!(State::Paid(5), New::Paid(5));
    assert_both_ways!(State::Refunded(5), Appended::Refunded(5));
    let unknown = refused::<State>("State: expected a variant that the reader has, found `Held`");
    assert_eq!((guessed(New::Held(5)), guessed(Appended::Held(5))), (unknown.clone(), unknown));
}

#[test]
fn unknown_variant_is_read_as_the_variant_other() {
    types! {
        #[message(tag = "state")]
        enum Old { Open, #[serde(other)] Unknown }
    }
    assert_eq!(guessed((State::Paid(300), 7u8)), Ok((Old::Unknown, 7u8)));
    assert_both_ways!(Old::Open, State::Open);
}

#[test]
fn integer_is_widened() {
    types! {
        #[message(tag = "t")]
        struct New { from: u64, to: i64 }
    }
    assert_both_ways!(TRANSFER, New { from: 1, to: 2 });
    let too_large = refused::<Transfer>("Transfer.from: expected u32, found a value of u64 that does not fit");
    assert_eq!(guessed(New { from: 1 << 40, to: 2 }), too_large);
    let negative = refused::<Transfer>("Transfer.to: expected u32, found a value of i64 that does not fit");
    assert_eq!(guessed(New { from: 1, to: -2 }), negative);
}

#[test]
fn reader_may_replace_a_value_that_does_not_fit() {
    fn or_default<'de, D: serde::Deserializer<'de>, T: serde::Deserialize<'de> + Default>(
        format: D,
    ) -> Result<T, D::Error> {
        Ok(T::deserialize(format).unwrap_or_default())
    }
    types! {
        enum Known { Open }
        #[message(tag = "t")]
        struct New { state: State, count: u32, text: String, ratio: f64, last: u8 }
        #[message(tag = "t")]
        struct Old {
            #[serde(deserialize_with = "or_default")]
            state: Option<Known>,
            #[serde(deserialize_with = "or_default")]
            count: u8,
            #[serde(deserialize_with = "or_default")]
            text: u8,
            #[serde(deserialize_with = "or_default")]
            ratio: f32,
            last: u8,
        }
    }
    let new = New { state: State::Paid(300), count: 300, text: "x".into(), ratio: 1e300, last: 7 };
    assert_eq!(guessed(new), Ok(Old { state: None, count: 0, text: 0, ratio: 0.0, last: 7 }));
}

// Refused.

#[test]
fn required_field_is_added_or_removed() {
    types! {
        #[message(tag = "t")]
        struct New { from: u32, fee: u64, to: u32 }

        #[message(tag = "t")]
        struct WithDefault { from: u32, to: u32, #[serde(default)] fee: u64 }
    }
    assert_eq!(guessed(TRANSFER), refused::<New>(&format!("New.fee: expected u64, {MISSING}")));
    assert_eq!(guessed(TRANSFER), Ok(WithDefault { from: 1, to: 2, fee: 0 }));
    assert_eq!(guessed(New { from: 1, fee: 9, to: 2 }), Ok(TRANSFER));
}

#[test]
fn field_becomes_an_option() {
    types! {
        #[message(tag = "t")]
        struct New { from: Option<u32>, to: u32 }
    }
    assert_both_ways!(TRANSFER, New { from: Some(1), to: 2 });
    assert_eq!(guessed(New { from: None, to: 2 }), refused::<Transfer>("Transfer.from: expected u32, found option"));
}

#[test]
fn field_gets_another_type() {
    types! {
        struct Item<P> { price: P }

        #[message(tag = "order")]
        struct Order { items: Vec<Item<u64>> }

        #[message(tag = "order")]
        struct New { items: Vec<Item<String>> }
    }
    let new = New { items: vec![Item { price: "3".into() }] };
    assert_eq!(guessed(new), refused::<Order>("Order.items[].price: expected u64, found string"));
    let old = Order { items: vec![Item { price: 3 }] };
    assert_eq!(guessed(old), refused::<New>("New.items[].price: expected string, found u64"));
    // A value without the difference is read.
    assert_both_ways!(Order { items: vec![] }, New { items: vec![] });
}

#[test]
fn number_or_bool_becomes_an_enum() {
    types! {
        enum Switch { On, Off }

        #[message(tag = "t")]
        struct Flag { value: bool }
        #[message(tag = "t")]
        struct Code { value: u32 }
        #[message(tag = "t")]
        struct New { value: Switch }
    }
    let new = || New { value: Switch::On };
    assert_eq!(guessed(Flag { value: true }), refused::<New>("New.value: expected enum, found bool"));
    assert_eq!(guessed(Code { value: 1 }), refused::<New>("New.value: expected enum, found u32"));
    assert_eq!(guessed(new()), refused::<Flag>("Flag.value: expected bool, found enum"));
    assert_eq!(guessed(new()), refused::<Code>("Code.value: expected u32, found enum"));
}

#[test]
fn field_is_renamed_and_moved_without_an_alias() {
    types! {
        struct Route { to: u32, from: u32 }

        #[message(tag = "t")]
        struct New { to: u32, source: Option<u32> }

        #[message(tag = "t")]
        struct Grouped { route: Route }
    }
    let hint = "which may be the same one; if so, add `#[serde(alias)]`";
    assert_eq!(guessed(TRANSFER), refused::<New>(&format!("New.source: expected this field, found `from`, {hint}")));
    let back = refused::<Transfer>(&format!("Transfer.from: expected this field, found `source`, {hint}"));
    assert_eq!(guessed(New { to: 2, source: Some(1) }), back);
    assert_eq!(guessed(TRANSFER), refused::<Grouped>(&format!("Grouped.route: expected struct, {MISSING}")));
    let grouped = Grouped { route: Route { to: 2, from: 1 } };
    assert_eq!(guessed(grouped), refused::<Transfer>(&format!("Transfer.from: expected u32, {MISSING}")));
}

#[test]
fn tuple_gets_another_element() {
    types! {
        #[message(tag = "t")]
        struct Two(u32, u32);

        #[message(tag = "t")]
        struct Three(u32, u32, Option<u32>);
    }
    assert_eq!(guessed(Two(1, 2)), refused::<Three>("Three: expected tuple of 3, found tuple of 2"));
    assert_eq!(guessed(Three(1, 2, None)), refused::<Two>("Two: expected tuple of 2, found tuple of 3"));
}

// Still misread.

#[test]
fn member_is_replaced_in_place_by_one_of_the_same_type() {
    types! {
        #[message(tag = "t")]
        struct New { from: u32, retries: u32 }

        #[message(tag = "state")]
        enum NewState { Open, Held(u32), Refunded(u32) }
    }
    assert_both_ways!(TRANSFER, New { from: 1, retries: 2 });
    assert_both_ways!(State::Paid(5), NewState::Held(5));
}

#[test]
fn field_gets_another_type_with_the_same_shape() {
    types! {
        #[message(tag = "user")]
        struct UserId(u64);
        #[message(tag = "order")]
        struct OrderId(u64);
        #[message(tag = "t")]
        struct Old { id: UserId }
        #[message(tag = "t")]
        struct New { id: OrderId }
    }
    assert_both_ways!(Old { id: UserId(1) }, New { id: OrderId(1) });
}

#[test]
fn all_swapped_fields_are_renamed() {
    types! {
        #[message(tag = "t")]
        struct New { target: u32, source: u32 }
    }
    assert_both_ways!(TRANSFER, New { target: 1, source: 2 });
}

#[test]
fn elements_of_a_tuple_are_swapped() {
    types! {
        struct Cents(u32);
        struct Count(u32);

        #[message(tag = "t")]
        struct Old(Cents, Count);

        #[message(tag = "t")]
        struct New(Count, Cents);
    }
    assert_both_ways!(Old(Cents(1), Count(2)), New(Count(1), Cents(2)));
}

#[test]
fn fields_are_swapped_in_a_hole() {
    types! {
        #[serde(try_from = "String")]
        struct Sku(String);
        struct Swapped { to: u32, from: u32 }

        #[message(tag = "t")]
        struct Old(Sku, Transfer);

        #[message(tag = "t")]
        struct New(Sku, Swapped);
    }
    impl TryFrom<String> for Sku {
        type Error = &'static str;

        fn try_from(text: String) -> Result<Self, Self::Error> {
            if text.starts_with("sku-") { Ok(Self(text)) } else { Err("no sku") }
        }
    }
    let stored = super::stored_by_0_1(&Old(Sku("sku-1".into()), TRANSFER));
    let mut header = stored.with_body(Default::default()).to_bytes().to_vec();
    // Its codec was bincode.
    header[2 + "t".len() + 8] = 1;
    let stored = Envelope::from_bytes(header.into()).unwrap().with_body(b"\x05sku-1\x01\x02"[..].into());
    assert_eq!(stored.decode(), Ok(New(Sku("sku-1".into()), Swapped { to: 1, from: 2 })));
}

#[test]
fn fields_are_swapped_without_a_shape() {
    types! {
        #[message(tag = "t", shape = false)]
        struct OptedOut { to: u32, from: u32 }
        struct ByHand<const HAS_SHAPE: bool> { to: u32, from: u32 }

        #[message(tag = "t")]
        struct Swapped { to: u32, from: u32 }
    }
    impl<const HAS_SHAPE: bool> distribute::Message for ByHand<HAS_SHAPE> {
        const TAG: &'static str = "t";
        const VERSION: u32 = 1;
        const HAS_SHAPE: bool = HAS_SHAPE;

        fn tag() -> std::borrow::Cow<'static, str> {
            "t".into()
        }
    }
    assert_both_ways!(TRANSFER, OptedOut { to: 1, from: 2 });
    assert_both_ways!(vec![TRANSFER], vec![OptedOut { to: 1, from: 2 }]);
    assert_both_ways!(TRANSFER, ByHand::<false> { to: 1, from: 2 });
    assert_both_ways!(TRANSFER, ByHand::<true> { to: 2, from: 1 });
    let envelope = distribute::__companion::bare_envelope(&TRANSFER).unwrap();
    assert_eq!(envelope.decode(), Ok(Swapped { to: 1, from: 2 }));
}
