//! Types that implement only the traits of serde, as arguments and results.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU32;
use std::ops::{Range, RangeInclusive};
use std::path::PathBuf;

use chrono::{DateTime, Utc};
use distribute::Message;
use distribute::rpc::{StreamResult, StreamSender};
use kit::World;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{refused, sent};

/// Implements no trait.
struct User;

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "id")]
struct Id<T>(u64, PhantomData<T>);

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "key", marker = T)]
struct Key<T: ?Sized, V>(V, PhantomData<fn(&T)>);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct NotFound(Uuid);

const SIZE: usize = 4;

#[derive(Serialize, Deserialize)]
struct Buffer<const N: usize>(Vec<u8>);

/// Constants look like types to the macros.
#[derive(Serialize, Deserialize, Message)]
#[forbid(deprecated, unused_imports)]
struct Buffers<const N: usize>(Buffer<N>, Option<Buffer<SIZE>>);

type Found<T> = Result<T, NotFound>;
type Standard = ([u8; 32], PathBuf, NonZeroU32, (Ipv4Addr, Ipv6Addr), Range<u64>, RangeInclusive<i8>);

#[distribute::service]
trait Events {
    async fn standard(&self, values: Standard) -> Standard {
        values
    }

    async fn find(&self, id: Uuid, at: DateTime<Utc>) -> Found<BTreeMap<Uuid, DateTime<Utc>>> {
        if id.is_nil() { Err(NotFound(id)) } else { Ok([(id, at)].into()) }
    }

    async fn next(&self, user: Id<User>) -> Id<User> {
        Id(user.0 + 1, PhantomData)
    }

    async fn ids(&self, first: Uuid, mut ids: StreamSender<Uuid>) -> StreamResult {
        ids.send(first).await.unwrap();
        Ok(())
    }

    #[allow(clippy::too_many_arguments)]
    async fn sum(&self, a: u8, b: u8, c: u8, d: u8, e: u8, f: u8, r#type: u8) -> u8 {
        a + b + c + d + e + f + r#type
    }
}

impl Events for () {}

struct Clock;

#[distribute::actor]
impl Clock {
    fn echo(&self, user: Id<User>, at: DateTime<Utc>) -> (Id<User>, DateTime<Utc>) {
        (user, at)
    }
}

fn standard() -> Standard {
    ([7; 32], "a/b".into(), NonZeroU32::MAX, (Ipv4Addr::LOCALHOST, Ipv6Addr::LOCALHOST), 1..300, -1..=1)
}

#[tokio::test(start_paused = true)]
async fn services_and_actors_take_and_return_any_serde_type() {
    let (a, b) = World::new(40).pair().await;
    b.serve(EventsServer::new(())).await.unwrap();
    let (id, at) = (Uuid::from_u128(5), DateTime::from_timestamp(1_700_000_000, 5).unwrap());
    let clock = b.spawn(Clock).await.unwrap();
    for node in [&a, &b] {
        let events = EventsClient::new(node, b.name());
        assert_eq!(events.standard(standard()).await, Ok(standard()));
        assert_eq!(events.find(id, at).await, Ok(Ok([(id, at)].into())));
        assert_eq!(events.find(Uuid::nil(), at).await, Ok(Err(NotFound(Uuid::nil()))));
        assert_eq!(events.next(Id(1, PhantomData)).await.unwrap().0, 2);
        assert_eq!(events.ids(id).await.unwrap().next().await, Some(Ok(id)));
        assert_eq!(events.sum(1, 2, 3, 4, 5, 6, 7).await, Ok(28));
        let (user, echoed) = ClockClient::new(node, &clock).echo(Id(1, PhantomData), at).await.unwrap();
        assert_eq!((user.0, echoed), (1, at));
    }
    let stats = b.stats().methods.into_iter().find(|method| method.name == "Events.find").unwrap();
    assert_eq!((stats.calls, stats.failures), (4, 2));
}

#[tokio::test(start_paused = true)]
async fn standard_types_are_messages() {
    assert_eq!(sent(standard()).await, Ok(standard()));
    assert_eq!(sent([1u8; 2]).await, refused::<[u8; 3]>(r#"expected "array<u8,3>", found "array<u8,2>""#));
    assert!(sent::<_, NonZeroU32>(0u32).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn marker_needs_no_traits_and_is_part_of_the_tag() {
    assert_eq!(sent::<_, Key<User, u8>>(Key::<User, _>(7u8, PhantomData)).await.unwrap().0, 7);
    assert_eq!([Key::<User, u8>::tag(), Key::<[Vec<User>], u8>::tag()], ["key<User,u8>", "key<[Vec<User>],u8>"]);
    // Other parameters keep their tags.
    assert_eq!([Id::<String>::tag(), Buffers::<2>::tag()], ["id<string>", "distribute-tests.Buffers<2>"]);
}
