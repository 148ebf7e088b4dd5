//! Hosts, senders and workers of a queue.

use distribute::{Message, Node};
use distribute_entities::queue::Consumer;
use distribute_entities::{Entities, EntityContext, LocalOutbox, Queue, Queues, SqliteStore, entity};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::stores::with_store;
use crate::{LONG, Result};

pub(crate) const LINES: Queue<String> = Queue::new("compat.lines");

/// The journal of a later build, which also sends.
#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "compat.journal")]
struct Journal {
    lines: Vec<String>,
    details: Vec<Value>,
}

#[entity]
impl Journal {
    #[idempotent]
    fn announce(&mut self, context: &EntityContext, line: String) {
        if !self.lines.contains(&line) {
            context.send(LINES, "key", &line);
            self.lines.push(line);
        }
    }
}

/// A kind that no other command uses.
#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "compat.sender")]
struct Sender {
    has_posted: bool,
}

#[entity]
impl Sender {
    #[idempotent]
    fn post(&mut self, context: &EntityContext, line: String) {
        if !std::mem::replace(&mut self.has_posted, true) {
            context.send(LINES, "key", &line);
        }
    }
}

async fn outbox(node: &Node) -> Result<LocalOutbox> {
    Ok(LocalOutbox::open(node, SqliteStore::open("outbox.db").await?).await?)
}

/// Returns the text of the error for the commands that a store can refuse.
pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    let queues = Queues::new(node);
    let journals = Entities::<Journal>::new(node);
    let senders = Entities::<Sender>::new(node);
    match *words {
        ["host", ref store @ ..] => {
            let hosted = with_store!(node, store, |store| queues.host(store)).await;
            return Ok(json!(hosted.err().map(|error| error.to_string())));
        }
        ["host-journals", ref store @ ..] => with_store!(node, store, |store| journals.host(store)).await?,
        ["send", line] => queues.send(LINES, "key", &line.to_owned()).timeout(LONG).await?,
        ["announce", line] => {
            let announced = journals.get(0).announce(line.to_owned()).timeout(LONG).await;
            return Ok(json!(announced.err().map(|error| error.to_string())));
        }
        ["host-senders", ref store @ ..] => with_store!(node, store, |store| senders.host(store)).await?,
        ["post", line] => senders.get(0).post(line.to_owned()).timeout(LONG).await?,
        ["store-locally", line] => outbox(node).await?.send(LINES, "key", &line.to_owned()).timeout(LONG).await?,
        ["flush"] => outbox(node).await?.flush().await?,
        // Lets the next message become a dead letter.
        ["fail"] => {
            let consumer = queues.consumer(LINES, "failing").attempts(1);
            queues.consumer(LINES, "reader").create().await?;
            let worker = tokio::spawn(consumer.run(async |_| Err("planned")));
            while consumer.stats().await?.is_none_or(|stats| stats.dead_letters == 0) {}
            worker.abort();
        }
        ["dead-letter"] => {
            let letter = queues.consumer(LINES, "failing").dead_letters().next().await.ok_or("no dead letter")??;
            return Ok(json!(letter.error));
        }
        // Returns the lines up to this one.
        ["receive", last] => {
            let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
            let worker = tokio::spawn(queues.consumer(LINES, "reader").run(async move |job| sender.send(job)));
            let mut jobs = std::collections::BTreeMap::new();
            while jobs.values().all(|line| line != last) {
                let job = received.recv().await.ok_or("the worker has ended")?;
                jobs.insert(job.position, job.value);
            }
            worker.abort();
            return Ok(jobs.into_values().collect());
        }
        #[cfg(feature = "since-0-1-4")]
        ["try", operation, line] => {
            let line = line.to_owned();
            let delay = std::time::Duration::from_secs(3);
            let send = || queues.send(LINES, "key", &line).timeout(LONG);
            let result = match operation {
                "delay" => send().delay(delay).await,
                "delay-locally" => outbox(node).await?.send(LINES, "key", &line).delay(delay).await,
                "if-new" => send().if_new().await.map(drop),
                "cancel" => queues.consumer(LINES, "reader").cancel("key").await.map(drop),
                "purge" => queues.consumer(LINES, "reader").purge().await.map(drop),
                _ => panic!("unknown operation {operation:?}"),
            };
            return Ok(json!(result.err().map(|error| format!("{error:?}"))));
        }
        ["hang"] => hang(queues.consumer(LINES, "reader")).await,
        ["backlog", consumer] => return Ok(json!(queues.stats(LINES).await?.consumers[consumer].backlog)),
        _ => panic!("unknown command {words:?}"),
    }
    Ok(Value::Null)
}

/// Returns when a job has started that never ends.
pub(crate) async fn hang(consumer: Consumer<String>) {
    let (sender, mut started) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(consumer.run(async move |_| {
        let _ = sender.send(());
        std::future::pending::<std::result::Result<(), String>>().await
    }));
    started.recv().await;
}
