//! Feeds for guests. Each publisher and subscription of a guest is one call to its gate, whose member uses the feed.

// On the gate.
mod absent;
mod backlog;
mod drain;
mod ledger;
mod positions;
mod publishing;
mod restriction;
mod subscribing;
mod tallies;
mod writer;

// On the guest.
mod bookmarks;
pub(crate) mod forwarder;
mod retry;
pub(crate) mod subscriber;

mod protocol;
#[cfg(test)]
mod tests;

use std::time::Duration;

use distribute::__companion::GuestCall;

/// Time after which an open call applies the rule for its keys again.
const RULE_INTERVAL: Duration = Duration::from_secs(5);

/// Waits until the rate of a guest allows messages.
async fn pace(guest: &GuestCall, messages: usize, bytes: usize) {
    guest.pace(messages, bytes, Duration::MAX).await;
}
