//! Edits of methods that keep their position: names, tags and versions.

use std::assert_matches;

use distribute::error::{CallError, ShapesError};
use distribute::message::Shapes;
use kit::{World, retype};

use super::types;
use super::versions::{First, Second, first, second};

types! {
    struct NoMessage;
}

/// Defines one build of a service and an actor.
macro_rules! build {
    ($build:ident, $order:ty, $number:ty, $text:ty, $method:ident) => {
        mod $build {
            use super::*;

            #[distribute::service]
            pub(super) trait Shop {
                async fn echo(&self, count: u8, order: $order) -> Result<Vec<Option<$order>>, String> {
                    Ok(vec![Some(order); count.into()])
                }

                async fn take(&self, _number: $number) {}

                async fn give(&self) -> $number {
                    1
                }

                async fn plain(&self) -> Result<$text, NoMessage> {
                    unreachable!("the caller could not read the response")
                }
            }

            impl Shop for () {}

            pub(super) struct Till;

            #[distribute::actor(tag = "till")]
            impl Till {
                pub(super) fn $method(&self) -> String {
                    stringify!($method).into()
                }

                pub(super) fn echo(&self, order: $order) -> $order {
                    order
                }
            }
        }
    };
}

build!(old, First, u32, f32, sell);
build!(new, Second, u64, String, refund);

#[tokio::test(start_paused = true)]
async fn service_reads_versions_and_refuses_other_tags() {
    let (a, b) = World::new(43).pair().await;
    a.serve(old::ShopServer::new(())).await.unwrap();
    b.serve(new::ShopServer::new(())).await.unwrap();
    let (old, new) = (old::ShopClient::new(&a, b.name()), new::ShopClient::new(&b, a.name()));
    assert_eq!(old.echo(2, first()).await, Ok(Ok(vec![Some(first()); 2])));
    assert_eq!(new.echo(2, second()).await, Ok(Ok(vec![Some(second()); 2])));
    for refused in [old.take(1).await, new.take(1).await] {
        assert_matches!(refused, Err(CallError::TypeMismatch { .. }));
    }
    for refused in [old.give().await.err(), new.give().await.err()] {
        assert_matches!(refused, Some(CallError::BadResponse { .. }));
    }
    for refused in [old.plain().await.err(), new.plain().await.err()] {
        assert_matches!(refused, Some(CallError::Incompatible { .. }));
    }
}

#[tokio::test(start_paused = true)]
async fn actor_refuses_a_method_that_another_has_replaced() {
    let (a, b) = World::new(44).pair().await;
    let (on_a, on_b) = (a.spawn(old::Till).await.unwrap(), b.spawn(new::Till).await.unwrap());
    let old = old::TillClient::new(&a, retype(on_b.address(), &a));
    let new = new::TillClient::new(&b, retype(on_a.address(), &b));
    for refused in [old.sell().await, new.refund().await] {
        assert_matches!(refused, Err(CallError::Incompatible { .. }));
    }
    assert_eq!((old.echo(first()).await, new.echo(second()).await), (Ok(first()), Ok(second())));

    let file = tempfile::NamedTempFile::new().unwrap();
    Shapes::new().client::<old::TillClient>().message::<First>().method(old::ShopClient::ECHO).write(&file).unwrap();
    let today = Shapes::new().client::<new::TillClient>().message::<Second>().method(new::ShopClient::ECHO);
    let Err(ShapesError::Incompatible { edits, .. }) = today.check(&file) else { panic!("the check has passed") };
    assert!(edits.iter().any(|edit| edit == "reply till.sell: it is missing in this build"), "{edits:?}");
    assert!(edits.iter().all(|edit| edit.contains(" till")), "{edits:?}");
}
