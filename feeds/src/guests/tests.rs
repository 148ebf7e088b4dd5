//! Guests and gates that omit the hello or the ticket.

use std::assert_matches;

use distribute::Node;
use distribute::error::CallError;
use distribute::guest::GATE;
use kit::gates::{Site, credential};

use super::protocol::{self, Batch, Interest, OLD_GUEST, Receipt, Update};
use crate::{Feed, FeedError};

const PRICES: Feed<u64> = Feed::new("prices");

async fn guest(site: &Site) -> Node {
    site.guest(credential("a@shop").call("feed.prices.*")).await
}

#[tokio::test(start_paused = true)]
async fn gate_refuses_a_guest_that_asks_for_no_hello_or_ticket() {
    let site = Site::start(1, 1).await;
    PRICES.allow_subscribing(&site.gates[0], |_| ["**"]).unwrap();
    PRICES.allow_publishing(&site.gates[0], |_| ["**"]).unwrap();
    let guest = guest(&site).await;

    let interest = Interest { pattern: "a".to_owned(), ..Interest::default() };
    let mut updates = guest.call_stream(GATE, protocol::subscribe("prices"), interest).await.unwrap();
    assert_matches!(updates.next().await, Some(Ok(Update::Refused(reason))) if reason == OLD_GUEST);

    let (mut batches, mut receipts) = guest.call_bidi_stream(GATE, protocol::publish("prices"), ()).await.unwrap();
    batches.send(Batch::default()).await.unwrap();
    assert_matches!(receipts.next().await, Some(Err(CallError::StreamInterrupted { reason, .. })) if reason == OLD_GUEST);
}

#[tokio::test(start_paused = true)]
async fn guest_refuses_a_gate_that_sends_no_hello_or_ticket() {
    let site = Site::start(1, 1).await;
    let gate = site.gates[0].node();
    gate.handle_stream(protocol::subscribe("prices"), async |_, mut updates| {
        Ok(updates.send(Update::Started(Vec::new())).await?)
    })
    .unwrap();
    gate.handle_bidi_stream(protocol::publish("prices"), async |(), mut batches, mut receipts| {
        while let Some(Ok(_)) = batches.next().await {
            let _ = receipts.send(Receipt::default()).await;
        }
        Ok(())
    })
    .unwrap();
    let guest = guest(&site).await;

    assert_matches!(PRICES.subscribe(&guest, "a").await, Err(FeedError::Refused(reason)) if reason.contains("too old"));
    let publisher = PRICES.publisher(&guest).unwrap();
    publisher.publish("a", &1).unwrap();
    assert_matches!(publisher.flush().await, Err(FeedError::Refused(reason)) if reason.contains("too old"));
}
