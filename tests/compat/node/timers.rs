//! A kind with a timer, on the store of the other entities.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use distribute::{Message, Node};
use distribute_entities::{Entities, entity};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::stores::with_store;
use crate::{LONG, Result};

/// Whether this process leaves a due timer for the next host.
static IS_MUTE: AtomicBool = AtomicBool::new(false);

static HAS_RUNG: Notify = Notify::const_new();

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "compat.alarm")]
struct Alarm(Option<SystemTime>);

#[entity]
impl Alarm {
    /// The time is fixed, so that a stored timer is due with any clock.
    #[idempotent]
    fn set(&mut self) {
        self.0 = Some(SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000));
    }

    fn is_set(&self) -> bool {
        self.0.is_some()
    }

    #[timer(at = self.0)]
    fn ring(&mut self) {
        if !IS_MUTE.load(Ordering::Relaxed) {
            self.0 = None;
            HAS_RUNG.notify_one();
        }
    }
}

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    let alarms = Entities::<Alarm>::new(node);
    match *words {
        // Returns the error of the start.
        ["host", ref store @ ..] => {
            let hosting = with_store!(node, store, |store| alarms.host(store));
            return Ok(json!(hosting.await.err().map(|error| error.to_string())));
        }
        ["mute"] => IS_MUTE.store(true, Ordering::Relaxed),
        ["set"] => alarms.get("a").set().timeout(LONG).await?,
        ["watch"] => {
            let mut is_set = alarms.get("a").is_set().watch();
            let before = is_set.next().await.ok_or("no result")??;
            alarms.get("a").set().timeout(LONG).await?;
            return Ok(json!([before, is_set.next().await.ok_or("no change")??]));
        }
        // No call activates the entity before it rings, so the host must find the timer in its store.
        ["wait"] => {
            HAS_RUNG.notified().await;
            let mut is_set = alarms.get("a").is_set().watch();
            while is_set.next().await.ok_or("no result")?? {}
        }
        _ => panic!("unknown command {words:?}"),
    }
    Ok(Value::Null)
}
