//! Files of shapes, for the tests of users.

use std::assert_matches;

use distribute::Method;
use distribute::error::ShapesError;
use distribute::message::Shapes;

use super::calls::{new, old};
use super::{MISSING, types};

/// A file of format 1, which all later versions must read.
const STORED: &str = include_str!("shapes.txt");

fn old_build() -> Shapes {
    Shapes::new()
        .client::<old::ShopClient>()
        .client::<old::AccountClient>()
        .method(Method::<distribute::Bytes, u8>::new("raw data"))
}

fn checked(shapes: &Shapes, content: impl AsRef<[u8]>) -> Result<(), ShapesError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, &content).unwrap();
    let result = shapes.check(&file);
    assert_eq!(std::fs::read(&file).unwrap(), content.as_ref());
    result
}

pub(super) fn edits(earlier: &Shapes, today: &Shapes) -> Vec<String> {
    match checked(today, earlier.to_string()) {
        Ok(()) => Vec::new(),
        Err(ShapesError::Incompatible { edits, .. }) => edits,
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn missing_file_is_written() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("tests/shapes.txt");
    old_build().check(&file).unwrap();
    assert_eq!(std::fs::read_to_string(&file).unwrap().replace(" strict complete", ""), STORED.replace('\r', ""));
    assert_matches!(old_build().check(directory.path()), Err(ShapesError::Io { .. }));
}

#[test]
fn each_incompatible_edit_is_named() {
    let today = Shapes::new().client::<new::ShopClient>().client::<new::AccountClient>();
    let (this, earlier) = ("this build refuses the earlier one", "the earlier build refuses this one");
    let expected = [
        format!("message account: {this}: AccountMessage.Order.order.items[].price: expected string, found u64"),
        format!("message account: {earlier}: AccountMessage.Order.order.items[].price: expected u64, found string"),
        format!("request Shop.place: {this}: Order.items[].price: expected string, found u64"),
        format!("request Shop.place: {earlier}: Order.items[].price: expected u64, found string"),
        format!(r#"request Shop.refund: {this}: expected "tuple<u32,string>", found "u32""#),
        "request raw data: it is missing in this build".to_owned(),
        format!("response Shop.total: {this}: Total.cents: expected string, found u64"),
        format!("response Shop.total: {earlier}: Total.cents: expected u64, found string"),
        "response raw data: it is missing in this build".to_owned(),
    ];
    assert_eq!(edits(&old_build(), &today), expected);
    assert!(format!("{:?}", checked(&today, STORED).unwrap_err()).contains(&format!("\n- {}\n", expected[2])));
}

#[test]
fn new_values_are_compatible_and_lost_ones_are_not() {
    types! {
        #[message(tag = "e")]
        enum Small { A(u32) }

        #[message(tag = "e")]
        enum Large { B, A(u64) }

        #[message(tag = "e", version = 2, previous = Small)]
        struct Converted(String);
    }
    impl From<Small> for Converted {
        fn from(small: Small) -> Self {
            Self(format!("{small:?}"))
        }
    }
    let (small, large) = (Shapes::new().message::<Small>(), Shapes::new().message::<Large>());
    assert_eq!(edits(&small, &large), [""; 0]);
    let lost = ["Small: expected a variant that the reader has, found `B`", "Small.A: expected u32, found u64"];
    assert_eq!(
        edits(&large, &small),
        lost.map(|edit| format!("message e: this build refuses the earlier one: {edit}"))
    );
    let converted = edits(&small, &Shapes::new().message::<Converted>());
    assert_eq!(converted, ["message e: the earlier build refuses this one: expected version 1, found 2"]);
}

#[test]
fn hole_may_move_but_not_be_skipped() {
    types! {
        #[message(tag = "opaque", shape = false)]
        struct Opaque(u8);
        #[message(tag = "t")]
        struct Old { opaque: Opaque, a: u8, b: u8 }
        #[message(tag = "t")]
        struct New { opaque: Opaque, b: u8, a: u8 }
        #[message(tag = "t", removed = "opaque")]
        struct Removed { b: u8, a: u8 }
    }
    let old = Shapes::new().message::<Old>();
    assert_eq!(edits(&old, &Shapes::new().message::<New>().allow("New.opaque")), [""; 0]);
    assert!(edits(&old, &Shapes::new().message::<Removed>())[0].ends_with("unknown shape cannot be moved"));
    assert!(edits(&old, &old)[0].starts_with("message t: Old.opaque: its shape is unknown"));
    assert_eq!(edits(&old, &old.clone().allow("Old.opaque")), [""; 0]);
}

#[test]
fn file_is_read_as_editors_save_it() {
    let stored = STORED.replace('\r', "");
    let variants = [
        stored.clone(),
        format!("\u{feff}{}", stored.replace('\n', "\r\n")),
        stored.replace('\n', "\r"),
        stored.replace('\n', " \n\n").replace("  ", "\t"),
        stored.trim_end().to_owned(),
    ];
    let wide = variants[1].encode_utf16().flat_map(u16::to_le_bytes).collect();
    for variant in variants.map(String::into_bytes).into_iter().chain([wide]) {
        assert_eq!(checked(&old_build(), variant), Ok(()));
    }
}

#[test]
fn damaged_file_is_never_accepted() {
    let line = |content: &[u8]| match checked(&old_build(), content) {
        Err(ShapesError::Invalid { line, reason, .. }) => format!("{line}: {reason}"),
        other => panic!("{other:?}"),
    };
    assert_eq!(line(b""), "1: expected `shapes format=1`");
    assert_eq!(line(b"\n\xff\xfe"), "2: the file is not in UTF-8");
    assert_eq!(line(b"shapes format=2"), "1: this version of the library cannot read format 2");
    assert_eq!(line(b"shapes format=1\n<<<<<<< HEAD\nend"), r#"2: unknown kind "<<<<<<<""#);
    for len in (0..STORED.trim_end().len()).step_by(97) {
        line(&STORED.as_bytes()[..len]);
    }
}

#[test]
fn default_makes_a_new_field_compatible() {
    types! {
        // The tracer cannot invent such a value.
        #[serde(tag = "currency")]
        enum Cents { Euro { amount: u64 } }
        #[message(tag = "t")]
        struct Old { price: Cents }
        #[message(tag = "t")]
        struct New { price: Cents, #[serde(default)] count: u32 }
        #[message(tag = "t")]
        struct Required { price: Cents, count: u32 }
    }
    let old = Shapes::new().message::<Old>();
    let new = Shapes::new().message::<New>();
    assert_eq!(edits(&old, &new), [""; 0]);
    assert_eq!(edits(&new, &old.clone().allow("Old.count")), [""; 0]);
    let expected = format!("message t: this build refuses the earlier one: Required.count: expected u32, {MISSING}");
    assert_eq!(edits(&old, &Shapes::new().message::<Required>()), [expected]);
}

#[test]
fn all_earlier_shapes_of_a_stored_type_are_checked() {
    types! {
        #[message(tag = "user")]
        struct First { id: u64, reset_token: Option<String> }
        #[message(tag = "user")]
        struct Second { id: u64 }
        #[message(tag = "user")]
        struct Third { id: u64, bio: Option<String> }
        #[message(tag = "user")]
        struct Reused { id: u64, reset_token: Option<u8> }
        #[message(tag = "user", removed = "reset_token")]
        struct Declared { id: u64, bio: Option<String> }
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    // As version 0.1.1 writes it.
    Shapes::new().message::<First>().message::<u8>().write(&file).unwrap();
    for _ in 0..2 {
        Shapes::new().stored::<Second>().write(&file).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap().matches("\nmessage ").count(), 2);
    }
    let third = Shapes::new().stored::<Third>();
    let error = third.check(&file).unwrap_err().to_string();
    assert!(error.contains("Third.bio: `reset_token` is read as `bio`"), "{error}");
    assert!(error.contains("Third.reset_token: this build drops it"), "{error}");
    assert_eq!(third.clone().allow("Third.bio").allow("Third.reset_token").check(&file), Ok(()));
    assert_eq!(Shapes::new().stored::<Declared>().check(&file), Ok(()));
    let error = Shapes::new().stored::<Reused>().check(&file).unwrap_err().to_string();
    assert!(error.contains("an older one has stored: Reused.reset_token: expected u8, found string"), "{error}");

    std::fs::write(&file, "<<<<<<< HEAD").unwrap();
    assert_matches!(third.write(&file), Err(ShapesError::Invalid { .. }));
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "<<<<<<< HEAD");
}

#[test]
fn check_fails_if_it_cannot_see_the_earlier_type() {
    types! {
        #[message(tag = "t")]
        struct Old { price: rust_decimal::Decimal }
        #[message(tag = "t")]
        struct New { price: u64 }
    }
    let found = edits(&Shapes::new().message::<Old>(), &Shapes::new().message::<New>());
    assert_eq!(found, ["message t: New.price: it has changed, and this check cannot see into its earlier type"]);
}

#[test]
fn check_rejects_another_version_of_a_nested_message() {
    use distribute::Message;
    use serde::{Deserialize, Serialize};

    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "price")]
    struct Euros {
        amount: u64,
    }

    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "price", version = 2, previous = Euros, same_fields = true)]
    struct Cents {
        amount: u64,
    }

    impl From<Euros> for Cents {
        fn from(euros: Euros) -> Self {
            Self { amount: 100 * euros.amount }
        }
    }

    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "price", version = 2)]
    struct OnlyCents {
        amount: u64,
    }

    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "price", version = 2, previous = Euros, readable_since = 1)]
    struct Taxed {
        amount: u64,
        tax: Option<u64>,
    }

    impl From<Euros> for Taxed {
        fn from(euros: Euros) -> Self {
            Self { amount: euros.amount, tax: None }
        }
    }

    macro_rules! order {
        ($($price:tt)*) => {{
            #[derive(Serialize, Deserialize, Message)]
            #[message(tag = "order")]
            struct Order {
                price: $($price)*,
            }
            Shapes::new().message::<Order>()
        }};
    }

    let edited = [
        (order!(Euros), order!(Cents)),
        (order!(Euros), order!(OnlyCents)),
        (order!(Cents), order!(Euros)),
        (order!(Vec<Option<Euros>>), order!(Vec<Option<Cents>>)),
    ];
    for (earlier, today) in edited {
        assert_eq!(edits(&today, &today), [""; 0]);
        let edits = edits(&earlier, &today);
        assert!(
            !edits.is_empty()
                && edits.iter().all(|edit| edit.contains("Order.price") && edit.contains("expected version"))
        );
    }
    assert_eq!(edits(&order!(Euros), &order!(Taxed)), [""; 0]);
    assert_eq!(edits(&order!(Euros), &order!(Cents).allow("Order.price")), [""; 0]);
}
