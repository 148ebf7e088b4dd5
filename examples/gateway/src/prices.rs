//! The service that the nodes offer to each other.

use distribute::{Group, Message, Node, NodeName};
use serde::{Deserialize, Serialize};

/// The nodes that serve [`Prices`].
pub(crate) const PRICES: Group<()> = Group::new("prices");

#[distribute::service]
pub(crate) trait Prices {
    /// Returns the price of an item, if there is such an item. It only reads, so another node repeats it after a crash.
    #[idempotent]
    async fn price(&self, item: String) -> Option<Price>;
}

#[derive(Serialize, Deserialize, Message)]
pub(crate) struct Price {
    item: String,
    cents: u64,
    /// The node that responded.
    node: NodeName,
}

pub(crate) struct PriceList {
    node: NodeName,
}

impl PriceList {
    pub(crate) fn new(node: &Node) -> Self {
        Self { node: node.name().clone() }
    }
}

impl Prices for PriceList {
    async fn price(&self, item: String) -> Option<Price> {
        // This log event has the trace id of the HTTP request, because it is in the span of the call.
        tracing::info!(item, "price requested");
        let cents = match &*item {
            "tea" => 300,
            "cake" => 450,
            _ => return None,
        };
        // Calls to other services from here have the deadline and the trace context of this call.
        Some(Price { item, cents, node: self.node.clone() })
    }
}
