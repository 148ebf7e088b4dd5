//! A feed with large values, whose publisher gets ahead of a slow path.

use distribute::Node;
use distribute_feeds::{Change, Feed, Latest, Publisher, Subscription};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::Result;

/// Each value is a number with padding.
type Padded = (u64, String);

const PADDED: Feed<Padded> = Feed::new("compat.padded").keep_latest();
const PADDING_SIZE: usize = 1000;

#[derive(Default)]
pub(crate) struct Pages {
    publisher: Option<Publisher<Padded>>,
    /// The keys that all subscriptions have received, in the order of their arrival.
    arrivals: watch::Sender<Vec<String>>,
}

impl Pages {
    pub(crate) async fn run(&mut self, node: &Node, words: &[&str]) -> Result {
        match *words {
            ["open"] => self.publisher = Some(PADDED.publisher(node)?),
            // Gives the keys `PREFIX/0` and so on the same number.
            ["publish", prefix, keys, number] => {
                let value = (number.parse()?, "x".repeat(PADDING_SIZE));
                for key in 0..keys.parse::<u64>()? {
                    self.publisher()?.publish(format!("{prefix}/{key}"), &value)?;
                }
            }
            ["remove", prefix, keys] => {
                for key in 0..keys.parse::<u64>()? {
                    self.publisher()?.remove(format!("{prefix}/{key}"))?;
                }
            }
            ["subscribe", pattern] => {
                tokio::spawn(record(PADDED.subscribe(node, pattern).await?, self.arrivals.clone()));
            }
            ["arrivals", count] => {
                let count = count.parse()?;
                return Ok(json!(*self.arrivals.subscribe().wait_for(|keys| keys.len() >= count).await?));
            }
            // Starts two maps at once. Each adds `complete` to the arrivals when it has only these keys with this number.
            ["maps", prefix, first, end, number] => {
                let keys = first.parse::<u64>()?..end.parse()?;
                let value = (number.parse()?, "x".repeat(PADDING_SIZE));
                let expected: Vec<_> = keys.map(|key| (format!("{prefix}/{key}"), value.clone())).collect();
                for _ in 0..2 {
                    let node = node.clone();
                    let pattern = format!("{prefix}/*");
                    let expected = expected.clone();
                    let arrivals = self.arrivals.clone();
                    tokio::spawn(async move {
                        wait_for_content(PADDED.latest(&node, pattern).await.unwrap(), &expected).await;
                        arrivals.send_modify(|keys| keys.push("complete".to_owned()));
                    });
                }
            }
            _ => panic!("unknown command {words:?}"),
        }
        Ok(Value::Null)
    }

    fn publisher(&self) -> Result<&Publisher<Padded>> {
        Ok(self.publisher.as_ref().ok_or("no publisher")?)
    }
}

async fn record(mut events: Subscription<Padded>, arrivals: watch::Sender<Vec<String>>) {
    while let Some(event) = events.next().await {
        match event.change {
            Change::Value { key, .. } => arrivals.send_modify(|keys| keys.push(key)),
            Change::Gap(gap) => panic!("the history has all publications, but: {gap:?}"),
            _ => {}
        }
    }
}

async fn wait_for_content(mut map: Latest<Padded>, expected: &[(String, Padded)]) {
    let has_value = |map: &Latest<Padded>, (key, value): &(String, Padded)| map.get(key).as_ref() == Some(value);
    for entry in expected {
        while !has_value(&map, entry) {
            map.next().await.expect("the map has no end");
        }
    }
    while map.to_map().len() > expected.len() {
        map.next().await.expect("the map has no end");
    }
}
