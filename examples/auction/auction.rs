//! One auction. The JSON API uses the same types.

use std::time::{Duration, SystemTime};

use distribute::Message;
use distribute_entities::{EntityContext, entity};
use rust_decimal::Decimal;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Offer {
    title: String,
    seconds: u32,
    #[serde(default)]
    details: serde_json::Value,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Bid {
    /// Chosen by the bidder, so that a repeated call places one bid.
    id: Uuid,
    bidder: String,
    amount: Decimal,
}

#[derive(Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "phase", rename_all = "snake_case")]
pub(crate) enum Status {
    Unknown,
    Open { offer: Offer, best: Option<Bid>, closes: SystemTime },
    Closed { offer: Offer, best: Option<Bid> },
}

#[derive(Debug, PartialEq, Serialize, Deserialize, JsonSchema, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("Another auction has this id.")]
    Taken,
    #[error("The auction is not open.")]
    NotOpen,
    #[error("Bid more than {0}.")]
    TooLow(Decimal),
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "auction")]
pub(crate) struct Auction {
    offer: Option<Offer>,
    bids: Vec<Bid>,
    /// Present while the auction is open.
    closes: Option<SystemTime>,
}

#[entity]
impl Auction {
    #[idempotent]
    pub(crate) fn open(&mut self, context: &EntityContext, offer: Offer) -> Result<(), Refusal> {
        if let Some(known) = &self.offer {
            return if *known == offer { Ok(()) } else { Err(Refusal::Taken) };
        }
        self.closes = Some(context.now() + Duration::from_secs(offer.seconds.into()));
        self.offer = Some(offer);
        Ok(())
    }

    #[idempotent]
    pub(crate) fn bid(&mut self, context: &EntityContext, bid: Bid) -> Result<(), Refusal> {
        if self.bids.contains(&bid) {
            return Ok(());
        }
        // After a crash, a call can arrive before the overdue timer.
        if self.closes.is_none_or(|closes| context.now() >= closes) {
            return Err(Refusal::NotOpen);
        }
        let best = self.bids.last().map_or(Decimal::ZERO, |best| best.amount);
        if bid.amount <= best {
            return Err(Refusal::TooLow(best));
        }
        self.bids.push(bid);
        Ok(())
    }

    #[timer(at = self.closes)]
    fn close(&mut self) {
        self.closes = None;
    }

    #[idempotent]
    pub(crate) fn status(&self) -> Status {
        let best = self.bids.last().cloned();
        match (self.offer.clone(), self.closes) {
            (None, _) => Status::Unknown,
            (Some(offer), Some(closes)) => Status::Open { offer, best, closes },
            (Some(offer), None) => Status::Closed { offer, best },
        }
    }

    #[idempotent]
    pub(crate) fn bids(&self) -> Vec<Bid> {
        self.bids.clone()
    }
}
