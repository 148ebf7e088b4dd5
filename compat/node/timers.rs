//! A kind with a timer, on the store of the other entities.

use std::time::SystemTime;

use distribute::{Message, Node};
use distribute_entities::{Entities, RemoteStore, SqliteStore, entity};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{LONG, Result};

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "compat.alarm")]
struct Alarm(Option<SystemTime>);

#[entity]
impl Alarm {
    #[idempotent]
    fn set(&mut self) {
        self.0 = Some(SystemTime::now());
    }

    fn is_set(&self) -> bool {
        self.0.is_some()
    }

    #[timer(at = self.0)]
    fn ring(&mut self) {
        self.0 = None;
    }
}

/// Runs a timer on the file, or on the store that a node serves. Returns the error of the start.
pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    let alarms = Entities::<Alarm>::new(node);
    let hosting = match words.first() {
        Some(server) => alarms.host(RemoteStore::new(node, &server.parse()?)),
        None => alarms.host(SqliteStore::open("entities.db").await?),
    };
    if let Err(error) = hosting.await {
        return Ok(json!(error.to_string()));
    }
    alarms.get("a").set().timeout(LONG).await?;
    let mut is_set = alarms.get("a").is_set().watch();
    while is_set.next().await.ok_or("no result")?? {}
    Ok(json!("rung"))
}
