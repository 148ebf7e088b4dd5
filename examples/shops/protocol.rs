//! The types that backends and tills share.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use distribute::guest::GuestName;
use distribute::{Message, NodeName};
use distribute_entities::Queue;
use distribute_feeds::Feed;
use serde::{Deserialize, Serialize};

/// The key of a sale or a reading is its [`ShopId`].
pub(crate) const SALES: Queue<Sale> = Queue::new("sales");
pub(crate) const READINGS: Feed<Reading> = Feed::new("readings").keep_latest();
pub(crate) const PRICES: Feed<PriceList> = Feed::new("prices").keep_latest();

/// The key of the values and entities that exist once for the whole chain.
pub(crate) const CHAIN: &str = "chain";

/// Served by each till.
#[distribute::service]
pub(crate) trait Counter {
    /// Prints a line, and returns the end of the paper.
    async fn print(&self, line: Line) -> Result<Vec<String>, String>;
}

/// A line for the printer. A browser may send a request twice, so the till recognizes a repetition by its id.
#[derive(Clone, Debug, Serialize, Deserialize, schemars::JsonSchema)]
pub(crate) struct Line {
    pub id: String,
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
pub(crate) enum Item {
    Bread,
    Coffee,
    Tea,
}

impl Item {
    pub(crate) const ALL: [Self; 3] = [Self::Bread, Self::Coffee, Self::Tea];
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, Message)]
#[message(tag = "shops.sale")]
pub(crate) struct Sale {
    pub item: Item,
    pub pieces: u16,
    /// Price of one piece.
    pub cents: u32,
}

impl fmt::Display for Sale {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let total = u64::from(self.pieces) * u64::from(self.cents);
        write!(f, "{} x {:?}: {}.{:02}", self.pieces, self.item, total / 100, total % 100)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, Message)]
#[message(tag = "shops.price-list")]
pub(crate) struct PriceList {
    pub version: u64,
    /// Orders the lists also if a restored backup repeats a version.
    pub changed: Option<SystemTime>,
    pub cents: BTreeMap<Item, u32>,
}

impl PriceList {
    pub(crate) fn is_newer_than(&self, other: &Self) -> bool {
        (self.changed, self.version) > (other.changed, other.version)
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, Message)]
#[message(tag = "shops.reading")]
pub(crate) struct Reading {
    pub freezer_celsius: f32,
    /// Version of the price list that the till uses.
    pub prices: u64,
    /// Time of its credential, by which the page recognizes a till that was admitted again.
    pub issued: SystemTime,
}

/// A region and a shop, such as `north/oslo`. Its till is the guest `oslo@north`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ShopId {
    pub till: NodeName,
}

pub(crate) fn key_of(till: &GuestName) -> String {
    format!("{}/{}", till.host(), till.local())
}

impl fmt::Display for ShopId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&key_of(&GuestName::from(&self.till)))
    }
}

impl FromStr for ShopId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_word = |part: &str| part.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'));
        let parts = text.split_once('/').filter(|(region, shop)| is_word(region) && is_word(shop));
        let till = parts.and_then(|(region, shop)| format!("{shop}@{region}").parse().ok());
        till.map(|till| Self { till }).ok_or_else(|| format!("{text:?} is no shop; expected a name like north/oslo"))
    }
}
