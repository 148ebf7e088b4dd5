//! `version`, `readable_since` and `previous`, alone and within other types.

use std::collections::BTreeMap;

use distribute::error::CallError;
use distribute::{Message, ReplyTo};
use kit::{World, retype};
use serde::{Deserialize, Serialize};

use super::{refused, sent, types};

types! {
    #[message(tag = "order")]
    pub(super) struct First { id: u64, item: String }

    #[message(tag = "order", version = 2, readable_since = 1, previous = First)]
    pub(super) struct Second { id: u64, item: String, note: String }

    #[message(tag = "order", version = 3, previous = Second)]
    struct Third { items: Vec<String>, id: u64, note: String }

    #[message(tag = "page")]
    struct Page<T> { items: Vec<T>, next: u8 }
}

impl From<First> for Second {
    fn from(First { id, item }: First) -> Self {
        Self { id, item, note: "none".into() }
    }
}

impl From<Second> for Third {
    fn from(Second { id, item, note }: Second) -> Self {
        Self { items: vec![item], id, note }
    }
}

pub(super) fn first() -> First {
    First { id: 300, item: "tea".into() }
}

pub(super) fn second() -> Second {
    first().into()
}

fn third() -> Third {
    second().into()
}

/// Checks all pairs of versions within a type.
macro_rules! assert_versions {
    ($($order:ident => $value:expr),* $(,)?) => {$(
        let (old, new, newest) = (
            || { let $order = first; $value },
            || { let $order = second; $value },
            || { let $order = third; $value },
        );
        assert_eq!(sent(old()).await, Ok(new()));
        assert_eq!(sent(new()).await, Ok(old()));
        assert_eq!(sent(old()).await, Ok(newest()));
        assert_eq!(sent(newest()).await.map(|read| [read, new()]), refused("expected version 2, found 3"));
    )*};
}

#[tokio::test(start_paused = true)]
async fn versions_are_read_alone() {
    assert_versions!(order => order());
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn versions_are_read_within_containers() {
    assert_versions!(
        order => Ok::<_, String>(order()),
        order => Some(Box::new(order())),
        order => vec![order(), order()],
        order => (BTreeMap::from([(1u8, [order(), order()])]), 7u8),
        order => Page { items: vec![Some(order())], next: 7 },
    );
}

#[tokio::test(start_paused = true)]
async fn versions_are_read_within_fields() {
    types! {
        #[message(tag = "cart")]
        struct Old { orders: Vec<First>, total: u8 }

        #[message(tag = "cart")]
        struct New { orders: Vec<Second>, total: u8 }
    }
    let (old, new) = (Old { orders: vec![first(); 2], total: 7 }, New { orders: vec![second(); 2], total: 7 });
    assert_eq!((sent(old.clone()).await, sent(new.clone()).await), (Ok(new), Ok(old)));
}

#[tokio::test(start_paused = true)]
async fn field_behind_an_alias_is_not_taken_for_an_older_version() {
    type Orders = Vec<Hidden<Second>>;
    types! {
        struct Hidden<T> { order: T }

        #[message(tag = "cart")]
        struct Old { orders: Orders }

        #[message(tag = "cart")]
        struct New { orders: Orders, last: Option<Second> }
    }
    let orders = || vec![Hidden { order: Second { note: "kept".into(), ..second() } }];
    assert_eq!(sent(Old { orders: orders() }).await, Ok(New { orders: orders(), last: None }));
}

#[tokio::test(start_paused = true)]
async fn drop_of_a_converted_reply_to_is_reported() {
    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "ask")]
    struct Old(ReplyTo<u8>);

    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "ask", version = 2, previous = Old, same_fields = true)]
    struct New(u8, ReplyTo<u8>);

    impl From<Old> for New {
        fn from(old: Old) -> Self {
            Self(0, old.0)
        }
    }
    let (a, b) = World::new(39).pair().await;
    let mut mailbox = b.mailbox::<Option<New>>();
    let call = retype(&mailbox.address(), &a).call(|reply_to| Some(Old(reply_to)));
    let (reply, ()) = tokio::join!(call.into_future(), async { drop(mailbox.recv().await) });
    assert_eq!(reply, Err(CallError::NoReply));
}

#[tokio::test(start_paused = true)]
async fn field_of_another_version_without_a_conversion_is_refused() {
    types! {
        #[message(tag = "order", version = 2)]
        struct Later { item: String, id: u64 }

        #[message(tag = "cart")]
        struct Old(First);

        #[message(tag = "cart")]
        struct New(Later);
    }
    let later = || Later { item: "tea".into(), id: 300 };
    assert_eq!(
        sent(Old(first())).await,
        refused::<New>("New: expected version 2, found 1; give its type a `previous` one")
    );
    assert_eq!(sent(New(later())).await, refused::<Old>("Old: expected version 1, found 2; update the reader first"));
    assert_eq!(sent(first()).await, refused::<Later>("expected version 2, found 1"));
    assert_eq!(sent(vec![later()]).await, refused::<Vec<First>>("expected version 1, found 2"));
}

#[tokio::test(start_paused = true)]
async fn older_message_is_read_by_name_before_its_conversion() {
    types! {
        #[message(tag = "order")]
        struct Reordered { item: String, id: u64 }
    }
    let reordered = || Reordered { item: "tea".into(), id: 300 };
    assert_eq!(sent(reordered()).await, Ok(third()));
    assert_eq!(sent(vec![reordered()]).await, Ok(vec![third()]));
    assert_eq!(sent(second()).await, Ok(reordered()));
}

#[tokio::test(start_paused = true)]
async fn readable_version_may_append_unnamed_values() {
    types! {
        #[message(tag = "id")]
        struct Old(u32);

        #[message(tag = "id", version = 2, readable_since = 1)]
        struct New(u32, String);

        #[message(tag = "id", version = 2, readable_since = 1)]
        struct Wrong(String, u32);
    }
    assert_eq!(sent(New(1, "x".into())).await, Ok(Old(1)));
    assert_eq!(sent(vec![New(1, "x".into()), New(2, "y".into())]).await, Ok(vec![Old(1), Old(2)]));
    assert_eq!(sent(Wrong("x".into(), 1)).await, refused::<Old>("Old: expected u32, found tuple of 2"));
}

/// Tracing cannot find a transparent parameter, so its version is compared as a part of the whole type's.
#[tokio::test(start_paused = true)]
async fn version_of_a_transparent_parameter_is_not_ignored() {
    types! {
        #[message(tag = "money")]
        #[serde(transparent)]
        struct Euros(u64);

        #[message(tag = "money", version = 2)]
        #[serde(transparent)]
        struct Cents(u64);
    }
    let error = sent::<_, Page<Cents>>(Page { items: vec![Euros(1)], next: 0 }).await.unwrap_err();
    assert!(error.starts_with("expected version"), "{error}");
}
