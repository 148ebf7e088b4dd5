//! Guesses about the values of version 0.1, and their warnings.

use std::assert_matches;
use std::time::{Duration, SystemTime};

use distribute::error::CallError;
use distribute::message::Envelope;
use distribute::{Message, Method};
use kit::World;
use kit::log::Log;
use tracing::Level;

use super::{guessed, refused, sent, stored_by_0_1, types};

const WARNING: &str = "type is read with a guess";

types! {
    #[message(tag = "user")]
    struct First { id: u64, reset_token: Option<String> }

    #[message(tag = "user")]
    struct Third { id: u64, bio: Option<String> }
}

fn first() -> First {
    First { id: 1, reset_token: Some("secret".into()) }
}

#[tokio::test(start_paused = true)]
async fn guess_is_logged_once_and_counted_for_each_value() {
    let (log, _guard) = Log::capture(Level::WARN);
    let node = World::new(34).node("a", 1).await;
    for _ in 0..2 {
        assert_eq!(stored_by_0_1(&first()).decode_on(&node), Ok(Third { id: 1, bio: Some("secret".into()) }));
    }

    let warning = log.only(WARNING);
    assert_eq!(warning.field("path"), "Third.bio");
    assert!(warning.field("guess").contains(r#"`#[serde(alias = "reset_token")]`"#), "{warning:?}");
    assert_eq!(node.stats().events.guessed_values, 2);
}

#[tokio::test(start_paused = true)]
async fn new_values_are_never_guessed() {
    let (a, b) = World::new(34).pair().await;
    let third = || Third { id: 1, bio: None };
    assert_eq!(sent(first()).await, Ok(third()));
    assert_eq!(Envelope::new(&first()).unwrap().decode_on(&b), Ok(third()));

    b.handle_inline(Method::new("take"), |user: Third| user.bio).unwrap();
    assert_eq!(a.call(b.name(), Method::new("take"), first()).await, Ok(None::<String>));
    a.handle_inline(Method::new("give"), |()| first()).unwrap();
    assert_eq!(b.call(a.name(), Method::new("give"), ()).await, Ok(third()));
    assert_eq!(b.stats().events.guessed_values, 0);
}

#[tokio::test(start_paused = true)]
async fn callee_knows_the_defaults_of_its_caller() {
    types! {
        #[message(tag = "user")]
        struct WithDefault { id: u64, #[serde(default)] age: u8 }
        #[message(tag = "user")]
        struct Renamed { key: u64 }
    }
    let (a, b) = World::new(34).pair().await;
    a.handle_inline(Method::new("give"), |()| first()).unwrap();
    assert_eq!(b.call(a.name(), Method::new("give"), ()).await, Ok(WithDefault { id: 1, age: 0 }));
    let refused = b.call(a.name(), Method::<_, Renamed>::new("give"), ()).await;
    assert_matches!(refused, Err(CallError::Incompatible { .. }));
}

#[test]
fn names_in_another_case_are_paired_before_positions() {
    types! {
        #[message(tag = "role")]
        enum Old { Guest, Member, TeamLead }

        #[message(tag = "role")]
        #[serde(rename_all = "kebab-case")]
        enum New { Guest, Admin, Member, TeamLead }

        #[message(tag = "t")]
        struct Snake { from_id: u8, to_id: u8 }

        #[message(tag = "t")]
        #[serde(rename_all = "camelCase")]
        struct Camel { to_id: u8, from_id: u8 }
    }
    assert_eq!(guessed([Old::Member, Old::TeamLead]), Ok([New::Member, New::TeamLead]));
    assert_eq!(guessed(New::Admin), refused::<Old>("Old: expected a variant that the reader has, found `admin`"));
    assert!(Envelope::new(&Old::Member).unwrap().decode::<New>().is_err());
    assert_eq!(guessed(Snake { from_id: 1, to_id: 2 }), Ok(Camel { to_id: 2, from_id: 1 }));
}

#[test]
fn option_enters_a_struct_only_under_a_related_name() {
    types! {
        struct Customer { id: u8 }
        struct WithEmail { id: u8, email: Option<String> }
        struct WithAlias { id: u8, #[serde(alias = "coupon")] email: Option<String> }
        struct WithCoupon { id: u8, last_coupon: Option<String> }

        #[message(tag = "order")]
        struct Old { customer: Customer, coupon: Option<String> }
        #[message(tag = "order")]
        struct Replaced { customer: WithEmail }
        #[message(tag = "order")]
        struct Aliased { customer: WithAlias }
        #[message(tag = "order")]
        struct Moved { customer: WithCoupon }
    }
    fn read<R: Message>() -> R {
        guessed(Old { customer: Customer { id: 1 }, coupon: Some("x".into()) }).unwrap()
    }
    let (log, _guard) = Log::capture(Level::WARN);
    assert_eq!(read::<Replaced>().customer.email, None);
    assert!(log.only(WARNING).field("guess").starts_with("`coupon` is dropped, and not read as `email`"));
    assert_eq!(read::<Aliased>().customer.email.unwrap(), "x");
    assert_eq!(read::<Moved>().customer.last_coupon.unwrap(), "x");
    let back = guessed(Replaced { customer: WithEmail { id: 1, email: Some("x".into()) } });
    assert_eq!(back, Ok(Old { customer: Customer { id: 1 }, coupon: None }));
}

#[test]
fn duration_is_never_read_as_a_time() {
    types! {
        #[message(tag = "t")]
        struct Old { limit: Option<Duration> }
        #[message(tag = "t")]
        struct Retyped { limit: Option<SystemTime> }
        #[message(tag = "t")]
        struct Replaced { deadline: Option<SystemTime> }
    }
    let old = || Old { limit: Some(Duration::from_secs(5)) };
    assert_eq!(guessed(old()), refused::<Retyped>("Retyped.limit: expected SystemTime, found Duration"));
    assert_eq!(guessed(old()), Ok(Replaced { deadline: None }));
}

#[test]
fn field_that_is_declared_as_removed_is_not_guessed() {
    types! {
        #[message(tag = "user", removed = "reset_token")]
        struct InPlace { id: u64, bio: Option<String> }
        #[message(tag = "user", removed = "reset_token")]
        struct Elsewhere { bio: Option<String>, id: u64 }
    }
    assert_eq!(
        (guessed(first()), guessed(first())),
        (Ok(InPlace { id: 1, bio: None }), Ok(Elsewhere { id: 1, bio: None }))
    );
}
