//! Guests, and the clients of a bridge.

use std::time::SystemTime;

use axum::Router;
use axum::body::{Body, BodyDataStream};
use axum::http::Request;
use distribute::guest::{GATE, Gate, GuestCredential, Revocations};
use distribute::{Cookie, Node};
use distribute_http::{Bridge, Failure, localhost};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tower::ServiceExt;

use crate::cluster::ECHO;
use crate::run::{PATIENCE, Run, all, row};

/// Starts a gate, and then the guests, which each make a call.
async fn admit(run: &mut Run) -> (Gate, Vec<Node>) {
    let cookie = Cookie::generate();
    let gate = run.nodes[0].gate("gate@127.0.0.1:0", cookie.clone()).start().await.unwrap();
    gate.node().handle_inline(ECHO, |number| number).unwrap();
    gate.set_revocations(Revocations::default());
    run.begin();
    let start = async |number| {
        let credential = GuestCredential::builder(format!("guest{number}@site"), None).call("echo").issue(&cookie)?;
        let guest = Node::guest(credential).join(gate.node().name()).start().await?;
        guest.call(GATE, ECHO, number).timeout(PATIENCE).await?;
        Ok::<_, distribute::Error>(guest)
    };
    let guests = all(16, (0..run.size).map(start)).await;
    (gate, guests)
}

async fn shut_down(guests: &[Node]) {
    join_all(guests.iter().map(|guest| guest.shutdown().into_future())).await;
}

pub(crate) async fn guests() {
    row("admit guests", 40, async |run| {
        let (_gate, guests) = admit(run).await;
        run.end(());
        shut_down(&guests).await;
    })
    .await;
    row("update a gate with 100 revocations for each guest", 40, async |run| {
        let (gate, guests) = admit(run).await;
        run.begin();
        let mut revocations = Revocations::default();
        for number in 0..100 * run.size {
            revocations.revoke(&format!("stolen{number}@site").parse().unwrap(), SystemTime::now());
        }
        gate.set_revocations(revocations);
        all(16, guests.iter().map(|guest| guest.call(GATE, ECHO, 0))).await;
        run.end(());
        shut_down(&guests).await;
    })
    .await;
}

async fn post(router: &Router, route: &str) -> BodyDataStream {
    let request = Request::post(format!("http://localhost/{route}")).header("content-type", "application/json");
    let Ok(response) = router.clone().oneshot(request.body(Body::from("1")).unwrap()).await;
    assert!(response.status().is_success(), "{response:?}");
    response.into_body().into_data_stream()
}

pub(crate) async fn bridge() {
    for (name, at_once) in [("call a bridge, one at a time", 1), ("call a bridge, all at once", usize::MAX)] {
        row(name, 1000, async |run| {
            run.nodes[1].handle_inline(ECHO, |number| number).unwrap();
            let (node, callee) = (run.nodes[0].clone(), run.nodes[1].name().clone());
            let echo = async move |(), number: u64| Ok(node.call(callee, ECHO, number).timeout(PATIENCE).await?);
            let router = Bridge::new(&run.nodes[0], localhost).call("echo", echo).router();
            all(at_once, (0..run.size).map(async |_| post(&router, "echo").await.next().await.unwrap())).await;
            run.end(());
        })
        .await;
    }
    row("open streams of a bridge", 1000, async |run| {
        let quiet = async |(), _: u64| Ok(stream::pending::<Result<u64, Failure>>());
        let router = Bridge::new(&run.nodes[0], localhost).max_streams(usize::MAX).events("quiet", quiet).router();
        run.end(join_all(run.each(|_| post(&router, "quiet"))).await);
    })
    .await;
    row("add and describe routes of a bridge", 200, async |run| {
        let add = |bridge: Bridge<()>, number| bridge.call(&format!("route{number}"), async |(), n: u64| Ok(n));
        run.end((0..run.size).fold(Bridge::new(&run.nodes[0], localhost), add).router());
    })
    .await;
}
