//! Guests and gates. `src/peer_tests/guests.rs` has the guests that send raw frames.

mod admission;
mod calls;
#[cfg(feature = "full")]
mod choice;
mod files;
mod lists;
mod networks;
mod operators;
mod validity;

use distribute::error::{CallError, ConnectError, GuestRefusal, SendError};
use distribute::guest::{self, GATE, Gate, GuestCredential, Revocations};
use distribute::node::NodeBuilder;
use distribute::rpc::{RequestStream, StreamSender};
use distribute::{Bytes, CallContext, Cookie, Method, Node, NodeName};
use kit::gates::{SHOP, Site, connected, credential};
use kit::{secs, until, within};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Returns the name of the caller.
const WHO: Method<(), NodeName> = Method::new("Meter.who");
const ECHO: Method<(), Bytes, RequestStream<Bytes>> = Method::new("Meter.echo");
const HANG: Method<(), ()> = Method::new("Meter.hang");

/// Serves the methods. Each running handler of [`HANG`] is a receiver of the result.
fn serve(node: &Node) -> watch::Sender<()> {
    node.handle(WHO, async |()| CallContext::current().unwrap().caller().name().clone()).unwrap();
    let echo = async |(), mut requests: RequestStream<Bytes>, mut responses: StreamSender<Bytes>| {
        while let Some(Ok(bytes)) = requests.next().await {
            let _ = responses.send(bytes).await;
        }
        Ok(())
    };
    node.handle_bidi_stream(ECHO, echo).unwrap();
    let running = watch::Sender::new(());
    let counter = running.clone();
    let hang = move |()| {
        let mut running = counter.subscribe();
        async move { running.changed().await.unwrap() }
    };
    node.handle(HANG, hang).unwrap();
    running
}

fn meter(name: &str) -> guest::CredentialBuilder {
    credential(name).call("Meter.*").serve("Meter.*")
}

/// Checks a call and a stream with small and large items.
async fn check_traffic(from: &Node, to: &NodeName) {
    assert_eq!(from.call(to, WHO, ()).timeout(secs(60)).await.as_ref(), Ok(from.name()));
    let (mut requests, mut responses) = from.call_bidi_stream(to, ECHO, ()).start_timeout(secs(60)).await.unwrap();
    for size in [1, 100_000] {
        requests.send(vec![7; size].into()).await.unwrap();
        assert_eq!(responses.next().await, Some(Ok(vec![7; size].into())));
    }
}

/// Starts a guest, and returns the error of its first seed.
async fn failure(builder: NodeBuilder) -> ConnectError {
    let guest = builder.start().await.unwrap();
    let report = guest.join_report().await;
    assert!(!guest.is_ready());
    report.failed().next().unwrap().1.clone()
}

fn no_gate(refusal: GuestRefusal) -> CallError {
    SendError::NoGate { source: Some(ConnectError::Guest(refusal)) }.into()
}

fn revoked(guest: &NodeName) -> Revocations {
    let mut list = Revocations::default();
    list.revoke(guest, std::time::SystemTime::now());
    list
}
