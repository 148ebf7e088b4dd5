//! A publisher and a subscription, on a member or on a guest.

use distribute::Node;
use distribute_feeds::{Change, Feed, Latest, Publisher, Subscription};
use serde_json::{Value, json};

use crate::{LONG, Result};

pub(crate) const PRICES: Feed<u64> = Feed::new("compat.prices").keep_latest();

#[derive(Default)]
pub(crate) struct Feeds {
    publisher: Option<Publisher<u64>>,
    subscription: Option<Subscription<u64>>,
    map: Option<Latest<u64>>,
}

impl Feeds {
    pub(crate) async fn run(&mut self, node: &Node, words: &[&str]) -> Result {
        match *words {
            ["publish", key, value] => self.publisher(node)?.publish(key, &value.parse()?)?,
            ["remove", key] => self.publisher(node)?.remove(key)?,
            ["flush"] => self.publisher(node)?.flush().timeout(LONG).await?,
            ["subscribe", pattern] => self.subscription = Some(PRICES.subscribe(node, pattern).await?),
            ["next"] => return self.next().await,
            ["fill", count] => {
                for value in 1..=count.parse::<u64>()? {
                    self.publisher(node)?.publish(format!("many/{}", value % 5000), &value)?;
                }
            }
            ["map", pattern] => self.map = Some(PRICES.latest(node, pattern).await?),
            ["await", key, value] => {
                let map = self.map.as_mut().ok_or("no map")?;
                let value = value.parse()?;
                while map.get(key) != Some(value) {
                    map.next().await.ok_or("the map has ended")?;
                }
                return Ok(json!(map.to_map().len()));
            }
            _ => panic!("unknown command {words:?}"),
        }
        Ok(Value::Null)
    }

    fn publisher(&mut self, node: &Node) -> Result<&Publisher<u64>> {
        match &mut self.publisher {
            Some(publisher) => Ok(publisher),
            none => Ok(none.insert(PRICES.publisher(node)?)),
        }
    }

    /// Returns the next value, removal, gap or end.
    async fn next(&mut self) -> Result {
        let events = self.subscription.as_mut().ok_or("no subscription")?;
        loop {
            match events.next().await.ok_or("the subscription has ended")?.change {
                Change::Value { key, value } => return Ok(json!([key, value])),
                Change::Removed { key } => return Ok(json!([key, null])),
                Change::Current | Change::Interrupted => {}
                other => return Ok(json!(format!("{other:?}"))),
            }
        }
    }
}
