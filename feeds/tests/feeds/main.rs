//! Tests of feeds with whole nodes.

extern crate strict_tokio as tokio;

mod freshness;
mod guest_reconnects;
mod guest_rules;
mod guests;
mod input;
mod late_publishers;
mod latest;
mod many;
mod mosquitto;
mod operations;
mod oracle;
mod random;
mod scenarios;
mod short_programs;
mod slow_paths;

use distribute::Message;
use distribute_feeds::{Change, Feed, Gap, Subscription};
use kit::{secs, within};

const PRICES: Feed<u64> = Feed::new("prices").keep_latest();
const TICKS: Feed<u64> = Feed::new("ticks");

fn value<T>(key: &str, value: T) -> Change<T> {
    Change::Value { key: key.to_owned(), value }
}

/// Returns the changes before the next one that equals `end`.
async fn read_until<T: Message + PartialEq>(events: &mut Subscription<T>, end: Change<T>) -> Vec<Change<T>> {
    let mut changes = Vec::new();
    loop {
        match within(secs(1000), events.next()).await.unwrap().change {
            change if change == end => return changes,
            change => changes.push(change),
        }
    }
}
