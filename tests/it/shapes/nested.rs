//! Versions of a message within other types.

use distribute::Message;
use distribute::message::Envelope;

use super::{refused, types};

types! {
    #[message(tag = "price")]
    struct Euros { amount: u64 }

    #[message(tag = "price", version = 2, previous = Euros)]
    struct Cents { cents: u64 }

    #[message(tag = "price", version = 2, previous = Euros, same_fields = true)]
    struct SameName { amount: u64 }

    #[message(tag = "price", version = 2)]
    struct Unconverted { amount: u64 }

    #[message(tag = "price", version = 3, previous = SameName)]
    struct Third { cents: u64 }
}

impl From<Euros> for Cents {
    fn from(euros: Euros) -> Self {
        Self { cents: 100 * euros.amount }
    }
}

impl From<Euros> for SameName {
    fn from(euros: Euros) -> Self {
        Self { amount: 100 * euros.amount }
    }
}

impl From<SameName> for Third {
    fn from(second: SameName) -> Self {
        Self { cents: second.amount }
    }
}

const EUROS: Euros = Euros { amount: 5 };

fn read<R: Message>(value: impl Message) -> Result<R, String> {
    Envelope::new(&value).unwrap().decode().map_err(|error| error.to_string())
}

/// Defines a module with an `Order` for each type of price.
macro_rules! orders {
    ($items:tt) => {
        orders!($items euros Euros, cents Cents, same_name SameName, unconverted Unconverted, third Third);
    };
    ($items:tt $($module:ident $price:ident),*) => {
        $(#[allow(dead_code)] mod $module {
            use super::super::{$price as Price, types};
            types! $items
        })*
    };
}

mod in_a_field {
    use super::*;

    orders!({
        #[message(tag = "order")]
        pub(super) struct Order {
            pub(super) price: Option<Price>,
        }
    });

    #[test]
    fn version_is_converted_or_refused_with_its_path() {
        let old = || euros::Order { price: Some(EUROS) };
        assert_eq!(read(old()), Ok(same_name::Order { price: Some(SameName { amount: 500 }) }));
        assert_eq!(
            read(old()),
            refused::<unconverted::Order>("Order.price: expected version 2, found 1; give its type a `previous` one")
        );
        let new = same_name::Order { price: Some(SameName { amount: 500 }) };
        assert_eq!(
            read(new),
            refused::<euros::Order>("Order.price: expected version 1, found 2; update the reader first")
        );
        assert_eq!(read(same_name::Order { price: None }), Ok(euros::Order { price: None }));
    }
}

mod in_a_plain_struct {
    use super::*;

    orders!({
        #[expect(clippy::vec_box, reason = "the box is one of the containers under test")]
        pub(super) struct Line(pub(super) Vec<Box<Price>>);

        #[message(tag = "order")]
        pub(super) struct Order {
            pub(super) line: Line,
        }
    });

    macro_rules! order {
        ($module:ident, $price:expr) => {
            $module::Order { line: $module::Line(vec![Box::new($price)]) }
        };
    }

    #[test]
    fn version_is_converted_or_refused() {
        assert_eq!(read(order!(euros, EUROS)), Ok(order!(cents, Cents { cents: 500 })));
        assert_eq!(read(order!(euros, EUROS)), Ok(order!(same_name, SameName { amount: 500 })));
        assert!(
            read::<unconverted::Order>(order!(euros, EUROS))
                .unwrap_err()
                .starts_with("Order.line[]: expected version 2")
        );
        for error in [
            read::<euros::Order>(order!(same_name, SameName { amount: 500 })),
            read::<euros::Order>(order!(unconverted, Unconverted { amount: 500 })),
        ] {
            assert!(error.unwrap_err().starts_with("Order.line[]: expected version 1, found 2"));
        }
    }

    #[test]
    fn third_version_reads_both_earlier_ones() {
        assert_eq!(read(order!(euros, EUROS)), Ok(order!(third, Third { cents: 500 })));
        assert_eq!(read(order!(same_name, SameName { amount: 7 })), Ok(order!(third, Third { cents: 7 })));
    }

    /// Its shape does not show the version of the price.
    #[test]
    fn value_of_version_0_1_is_converted_if_its_fields_show_the_version() {
        let stored = super::super::stored_by_0_1(&order!(euros, EUROS));
        assert_eq!(stored.decode(), Ok(order!(cents, Cents { cents: 500 })));
        assert_eq!(stored.decode(), Ok(order!(same_name, SameName { amount: 5 })), "the option asks for that");
    }
}

mod in_a_buffer_of_serde {
    use super::*;

    orders!({
        #[message(tag = "order")]
        pub(super) struct Flat {
            #[serde(flatten)]
            pub(super) price: Option<Price>,
        }

        #[message(tag = "order")]
        #[serde(tag = "type")]
        pub(super) enum Tagged {
            Paid { prices: Vec<Price> },
        }

        #[serde(untagged)]
        pub(super) enum Plain {
            Paid(Price),
        }

        #[message(tag = "order")]
        pub(super) struct Hidden(pub(super) Plain);
    });

    #[test]
    fn version_is_refused() {
        let error = read::<cents::Flat>(euros::Flat { price: Some(EUROS) }).unwrap_err();
        assert!(error.starts_with("Flat: expected version 2 of `price` within it, found 1"), "{error}");
        assert!(read::<unconverted::Tagged>(euros::Tagged::Paid { prices: vec![EUROS] }).is_err());
        assert!(read::<euros::Tagged>(same_name::Tagged::Paid { prices: vec![EUROS.into()] }).is_err());
        assert!(read::<cents::Hidden>(euros::Hidden(euros::Plain::Paid(EUROS))).is_err());
        assert!(read::<euros::Hidden>(cents::Hidden(cents::Plain::Paid(EUROS.into()))).is_err());
    }
}

#[test]
fn version_of_a_transparent_field_is_refused() {
    types! {
        #[message(tag = "money")]
        #[serde(transparent)]
        struct First(u64);
        #[message(tag = "money", version = 2)]
        #[serde(transparent)]
        struct Second(u64);

        #[message(tag = "order")]
        struct Old { price: Option<First> }
        #[message(tag = "order")]
        struct New { price: Option<Second> }
    }
    assert!(read::<New>(Old { price: Some(First(5)) }).unwrap_err().contains("version 2 of `money`"));
    assert!(read::<Old>(New { price: Some(Second(500)) }).unwrap_err().contains("version 1 of `money`"));
}

#[test]
fn tagged_version_is_never_converted_twice_or_not_at_all() {
    types! {
        #[message(tag = "event")]
        #[serde(tag = "type")]
        enum First { Paid { amount: u64 } }
        #[message(tag = "event", version = 2, previous = First, same_fields = true)]
        #[serde(tag = "type")]
        enum Second { Paid { amount: u64 } }

        #[message(tag = "order")]
        struct Old { history: Vec<First>, last: Option<First> }
        #[message(tag = "order")]
        struct New { history: Vec<Second>, last: Option<Second> }
        #[message(tag = "order")]
        struct Required { history: Vec<Second>, last: Second }
    }
    impl From<First> for Second {
        fn from(First::Paid { amount }: First) -> Self {
            Self::Paid { amount: 100 * amount }
        }
    }
    let new = || New { history: vec![], last: Some(Second::Paid { amount: 500 }) };
    assert_eq!(read(new()), Ok(Required { history: vec![], last: Second::Paid { amount: 500 } }));
    assert!(read::<Old>(new()).unwrap_err().ends_with("within it, found 2; update the reader first"));
    assert!(read::<New>(Old { history: vec![], last: Some(First::Paid { amount: 5 }) }).is_err());
}

#[test]
fn version_is_refused_if_only_one_build_hides_it() {
    types! {
        struct Extra { note: String }

        #[message(tag = "order")]
        struct Open { price: Euros, note: String }
        #[message(tag = "order")]
        struct Flat { price: Euros, #[serde(flatten)] extra: Extra }
        #[message(tag = "order")]
        struct NewOpen { price: Unconverted, note: String }
        #[message(tag = "order")]
        struct NewFlat { price: SameName, #[serde(flatten)] extra: Extra }
        #[message(tag = "order")]
        struct WithTip { price: Euros, tip: Option<Third>, #[serde(flatten)] extra: Extra }
    }
    let extra = || Extra { note: String::new() };
    let open = || Open { price: EUROS, note: String::new() };
    for error in
        [read::<NewFlat>(open()).unwrap_err(), read::<NewOpen>(Flat { price: EUROS, extra: extra() }).unwrap_err()]
    {
        assert!(error.contains("expected version 2 of a type within it, found 1"), "{error}");
    }
    let error = read::<Open>(NewFlat { price: EUROS.into(), extra: extra() }).unwrap_err();
    assert!(error.ends_with("found 2; update the reader first"), "{error}");
    assert_eq!(read(open()), Ok(Flat { price: EUROS, extra: extra() }));
    assert_eq!(read(open()), Ok(WithTip { price: EUROS, tip: None, extra: extra() }));
}

#[test]
fn previous_type_needs_the_earlier_version_of_a_hidden_value() {
    types! {
        #[message(tag = "order")]
        struct First { #[serde(flatten)] price: Euros }
        #[message(tag = "order")]
        struct Miscopied { #[serde(flatten)] price: SameName }
        #[message(tag = "order", version = 2, previous = First, same_fields = true)]
        struct Right { cents: u64 }
        #[message(tag = "order", version = 2, previous = Miscopied, same_fields = true)]
        struct Wrong { cents: u64 }
    }
    impl From<First> for Right {
        fn from(first: First) -> Self {
            Self { cents: Cents::from(first.price).cents }
        }
    }
    impl From<Miscopied> for Wrong {
        fn from(first: Miscopied) -> Self {
            Self { cents: first.price.amount }
        }
    }
    assert_eq!(read(First { price: EUROS }), Ok(Right { cents: 500 }));
    let error = read::<Wrong>(First { price: EUROS }).unwrap_err();
    assert!(error.contains("expected version 2 of `price` within it, found 1; its `previous` type"), "{error}");
}
