//! Hosts and callers of entities, on each kind of store.

use std::collections::BTreeSet;
use std::time::Duration;

use distribute::{Message, Node, NodeName};
use distribute_entities::store::{export, import};
use distribute_entities::{Entities, EntityContext, RemoteStore, SqliteStore, Watch, entity};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::stores::with_store;
use crate::{LONG, Result};

/// With this many keys, each of two hosts has some.
const KEYS: u64 = 40;

/// The watch of the command `await`, which stays open.
static WATCH: Mutex<Option<Watch<Vec<String>>>> = Mutex::const_new(None);

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "compat.journal")]
pub(crate) struct Journal {
    lines: Vec<String>,
    /// With this, the state is a named body.
    #[serde(default)]
    details: Vec<Value>,
}

#[entity]
impl Journal {
    /// Idempotent, because a busy machine can end a lease at any time.
    #[idempotent]
    pub(crate) fn append(&mut self, line: String) {
        if self.lines.last() != Some(&line) {
            self.lines.push(line);
        }
    }

    #[idempotent]
    fn delete(&mut self, context: &EntityContext) {
        self.lines.clear();
        context.delete();
    }

    /// Returns the earlier details.
    #[idempotent]
    fn annotate(&mut self, details: Option<u8>) -> String {
        json!(std::mem::replace(&mut self.details, Vec::from_iter(details.map(Value::from)))).to_string()
    }

    #[idempotent]
    pub(crate) fn lines(&self) -> Vec<String> {
        self.lines.clone()
    }

    /// Returns the host and the lines.
    #[idempotent]
    fn read(&self, context: &EntityContext) -> (NodeName, Vec<String>) {
        (context.node().name().clone(), self.lines.clone())
    }
}

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    let journals = Entities::<Journal>::new(node);
    match *words {
        ["serve"] => drop(RemoteStore::serve(node, SqliteStore::open("entities.db").await?).await?),
        ["host", ref store @ ..] => {
            let hosting = with_store!(node, store, |store| journals.host(store));
            hosting.balance_delay(Duration::ZERO).max_moves(1024).await?;
        }
        ["shards"] => return Ok(json!(journals.stats().ok_or("no host")?.shards)),
        ["append", line] => {
            let calls = (0..KEYS).map(|key| journals.get(key).append(line.to_owned()).timeout(LONG).into_future());
            for result in JoinSet::from_iter(calls).join_all().await {
                result?;
            }
        }
        ["annotate", details] => {
            let earlier = journals.get("annotated").annotate(details.parse().ok()).timeout(LONG).await;
            return Ok(json!(earlier.unwrap_or_else(|error| error.to_string())));
        }
        // Makes changes, and waits until a watch has shown each one.
        ["watch", count] => {
            let journal = journals.get("watched");
            let mut watch = journal.lines().watch();
            watch.next().await.ok_or("no result")??;
            for number in 0..count.parse::<u32>()? {
                journal.append(number.to_string()).timeout(LONG).await?;
                wait_for_line(&mut watch, &number.to_string()).await?;
            }
        }
        ["await", line] => {
            let mut watch = WATCH.lock().await;
            wait_for_line(watch.get_or_insert_with(|| journals.get(0).lines().watch()), line).await?;
        }
        ["backup", target] => SqliteStore::open_existing("entities.db").await?.backup(target).await?,
        // Returns the error.
        ["try-open", file] => {
            return Ok(json!(SqliteStore::open_existing(file).await.err().map(|error| error.to_string())));
        }
        ["export", kind, ref store @ ..] => {
            let mut bytes = Vec::new();
            let count = with_store!(node, store, |store| export(&store, kind, &mut bytes, |_| {}).await?);
            std::fs::write(format!("{kind}.export"), bytes)?;
            return Ok(json!(count));
        }
        ["import", kind, ref store @ ..] => {
            let bytes = std::fs::read(format!("{kind}.export"))?;
            return Ok(json!(with_store!(node, store, |store| import(&store, kind, &bytes[..], |_| {}).await?)));
        }
        ["check-complete-store"] => crate::own_store::complete::check().await,
        ["delete"] => {
            let calls = (0..KEYS).map(|key| journals.get(key).delete().timeout(LONG).into_future());
            for result in JoinSet::from_iter(calls).join_all().await {
                result?;
            }
        }
        // Checks the lines of all keys, and returns their hosts.
        ["expect", ref expected @ ..] => {
            let calls = (0..KEYS).map(|key| journals.get(key).read().timeout(LONG).into_future());
            let mut hosts = BTreeSet::new();
            for result in JoinSet::from_iter(calls).join_all().await {
                let (host, lines) = result?;
                assert_eq!(lines, expected);
                hosts.insert(host);
            }
            return Ok(json!(hosts));
        }
        _ => panic!("unknown command {words:?}"),
    }
    Ok(Value::Null)
}

async fn wait_for_line(watch: &mut Watch<Vec<String>>, line: &str) -> Result<()> {
    while watch.next().await.ok_or("the watch has ended")??.last().is_none_or(|last| last != line) {}
    Ok(())
}
