//! Delayed messages and long jobs, in a queue of their own. The commands of `queues` host it.

use std::time::Duration;

use distribute::{Message, Node};
use distribute_entities::{Entities, EntityContext, LocalOutbox, Queue, Queues, SqliteStore, entity};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::stores::with_store;
use crate::{LONG, Result, queues};

const LATER: Queue<String> = Queue::new("compat.later");

/// Each message has its own entity.
#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "compat.reminder")]
struct Reminder {
    is_sent: bool,
}

#[entity]
impl Reminder {
    #[idempotent]
    fn remind(&mut self, context: &EntityContext, line: String, delay: Duration) {
        if !std::mem::replace(&mut self.is_sent, true) {
            send_later(context, delay, &line);
        }
    }
}

/// Only an entity of the previous release can delay a message, and `check.sh` gives it that call.
fn send_later(context: &EntityContext, delay: Duration, line: &String) {
    panic!("{} cannot send {line} after {delay:?}", context.key());
}

async fn outbox(node: &Node) -> Result<LocalOutbox> {
    Ok(LocalOutbox::open(node, SqliteStore::open("later.db").await?).await?)
}

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    let queues = Queues::new(node);
    let reader = queues.consumer(LATER, "reader");
    let reminders = Entities::<Reminder>::new(node);
    match *words {
        ["host-reminders", ref store @ ..] => with_store!(node, store, |store| reminders.host(store)).await?,
        // The line is also the key.
        ["send", through, line, seconds] => {
            let line = line.to_owned();
            let delay = Duration::from_secs(seconds.parse()?);
            match through {
                "queue" => queues.send(LATER, &line, &line).delay(delay).timeout(LONG).await?,
                "entity" => reminders.get(&line).remind(line.clone(), delay).timeout(LONG).await?,
                "outbox" => outbox(node).await?.send(LATER, &line, &line).delay(delay).timeout(LONG).await?,
                "open-outbox" => {
                    let outbox = outbox(node).await?;
                    outbox.send(LATER, &line, &line).delay(delay).timeout(LONG).await?;
                    // It stays open until the process ends.
                    std::mem::forget(outbox);
                }
                _ => panic!("unknown sender {through}"),
            }
        }
        ["flush"] => outbox(node).await?.flush().await?,
        ["hang"] => queues::hang(reader.concurrency(1)).await,
        // Returns this many different lines, in the order of the alphabet.
        ["receive", count] => {
            let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
            tokio::spawn(reader.run(async move |job| sender.send(job.value)));
            let mut lines = std::collections::BTreeSet::new();
            while lines.len() < count.parse()? {
                lines.insert(received.recv().await.ok_or("the worker has ended")?);
            }
            return Ok(json!(lines));
        }
        ["stats"] => {
            let stats = queues.stats(LATER).await?;
            let reader = &stats.consumers["reader"];
            return Ok(json!({"delayed": stats.delayed, "running": reader.running, "repeated": reader.repeated_runs}));
        }
        _ => panic!("unknown command {words:?}"),
    }
    Ok(Value::Null)
}
