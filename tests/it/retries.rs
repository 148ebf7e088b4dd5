//! Calls to names, and retries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use distribute::error::{CallError, SendError};
use distribute::{Effect, Method, Name, Node, ReplyTo, Retry};
use kit::{World, secs};

/// Starts two nodes that know each other.
async fn two_members(world: &World) -> (Node, Node) {
    let a = world.node("a", 1).await;
    let b = world.builder("b", 2).join(a.name()).start().await.unwrap();
    b.ready().await.unwrap();
    a.membership().wait_for_alive(2).await.unwrap();
    (a, b)
}

/// A call to a name reaches the owner and has the same errors as a call to a mailbox.
#[tokio::test(start_paused = true)]
async fn call_by_name_reaches_owner() {
    const SERVER: Name<(u64, ReplyTo<u64>)> = Name::new("server");
    let world = World::new(5);
    let (a, b) = two_members(&world).await;
    let absent = a.registry().call(SERVER, |reply_to| (1, reply_to)).await;
    assert_eq!(absent, Err(CallError::NotSent(SendError::NotFound("server".into()))));
    assert_eq!(absent.unwrap_err().effect(), Effect::NotDone);
    let mut server = b.mailbox();
    b.registry().register(SERVER, &server).everywhere().await.unwrap();
    let registry = a.registry();
    let (reply, ()) = tokio::join!(registry.call(SERVER, |reply_to| (20, reply_to)).into_future(), async {
        let (n, reply_to): (u64, ReplyTo<u64>) = server.recv().await.unwrap();
        reply_to.reply(n + 1).await.unwrap();
    });
    assert_eq!(reply, Ok(21));
    let timed_out = a.registry().call(SERVER, |reply_to| (1, reply_to)).timeout(secs(1)).await;
    assert_eq!(timed_out, Err(CallError::Timeout(secs(1))));
    assert_eq!(timed_out.unwrap_err().effect(), Effect::Unknown);
}

/// A call is retried while the callee rejects it, but not after it may have taken effect.
#[tokio::test(start_paused = true)]
async fn call_is_not_retried_after_possible_effect() {
    strict_tokio::expect_panics("deliberate panic");
    const ADD: Method<u64, u64> = Method::new("add");
    let world = World::new(6);
    let (a, b) = two_members(&world).await;
    let total = Arc::new(AtomicU64::new(0));
    let retry = Retry::new().attempts(20).max_elapsed(secs(20));
    let serving = async {
        tokio::time::sleep(secs(2)).await;
        let total = total.clone();
        let add = move |n| {
            let total = total.fetch_add(n, Ordering::Relaxed) + n;
            async move {
                assert!(total < 10, "deliberate panic");
                total
            }
        };
        b.handle(ADD, add).unwrap();
    };
    let (added, ()) = tokio::join!(retry.run(async || a.call(b.name(), ADD, 1).await), serving);
    assert_eq!(added, Ok(1));
    assert_eq!(retry.run(async || a.call(b.name(), ADD, 100).await).await, Err(CallError::Panicked));
    assert_eq!(total.load(Ordering::Relaxed), 101, "each handler ran once");
}
