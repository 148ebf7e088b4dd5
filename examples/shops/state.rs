//! The entities of the backends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use distribute::Message;
use distribute::guest::Revocations;
use distribute_entities::{EntityContext, entity};
use serde::{Deserialize, Serialize};

use crate::protocol::{Item, PriceList, Reading, Sale, ShopId};

/// Pieces of each item in a new shop.
pub(crate) const FIRST_STOCK: i64 = 5000;

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "shops.directory")]
pub(crate) struct Directory {
    shops: BTreeSet<ShopId>,
    revocations: Revocations,
}

#[entity]
impl Directory {
    #[idempotent]
    pub(crate) fn add(&mut self, shop: ShopId) {
        self.shops.insert(shop);
    }

    #[idempotent]
    pub(crate) fn withdraw(&mut self, shop: ShopId) {
        // Credentials have the time of the system, also where `EntityContext::now` has a virtual one.
        self.revocations.revoke(&shop.till, SystemTime::now());
    }

    #[idempotent]
    pub(crate) fn shops(&self) -> BTreeSet<ShopId> {
        self.shops.clone()
    }

    #[idempotent]
    pub(crate) fn revocations(&self) -> Revocations {
        self.revocations.clone()
    }
}

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "shops.prices")]
pub(crate) struct Prices(PriceList);

impl Default for Prices {
    fn default() -> Self {
        let cents = [(Item::Bread, 320), (Item::Coffee, 450), (Item::Tea, 280)].into();
        Self(PriceList { version: 1, changed: None, cents })
    }
}

#[entity]
impl Prices {
    #[idempotent]
    pub(crate) fn set(&mut self, context: &EntityContext, item: Item, cents: u32) {
        let before = self.0.cents.insert(item, cents);
        if before != Some(cents) {
            self.0.version += 1;
            self.0.changed = self.0.changed.max(Some(context.now()));
        }
    }

    #[idempotent]
    pub(crate) fn list(&self) -> PriceList {
        self.0.clone()
    }
}

#[derive(Clone, Default, Serialize, Deserialize, Message)]
#[message(tag = "shops.shop")]
pub(crate) struct Shop {
    pub stock: BTreeMap<Item, i64>,
    pub last_reading: Option<Reading>,
    pub last_receipt: Option<String>,
    /// Position of the last sale in its queue. A sale can run again after a crash.
    ///
    /// Positions repeat after a restore. This one goes back with them, because shops and queues share one database.
    last_sale: u64,
}

#[entity]
impl Shop {
    #[idempotent]
    pub(crate) fn lower_stock(&mut self, position: u64, sale: Sale) {
        if position > self.last_sale {
            self.last_sale = position;
            *self.stock.entry(sale.item).or_insert(FIRST_STOCK) -= i64::from(sale.pieces);
        }
    }

    #[idempotent]
    pub(crate) fn set_reading(&mut self, reading: Reading) {
        self.last_reading = Some(reading);
    }

    #[idempotent]
    pub(crate) fn set_receipt(&mut self, key: String) {
        self.last_receipt = Some(key);
    }

    #[allow(clippy::use_self, reason = "the client has the same signature")]
    #[idempotent]
    pub(crate) fn state(&self) -> Shop {
        self.clone()
    }
}

/// Its key is the id of the sale, so a repeated job writes no second receipt.
#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "shops.receipt")]
pub(crate) struct Receipt(Option<String>);

#[entity]
impl Receipt {
    #[idempotent]
    pub(crate) fn write(&mut self, text: String) {
        self.0 = Some(text);
    }

    #[idempotent]
    pub(crate) fn text(&self) -> Option<String> {
        self.0.clone()
    }
}
