//! Hosts, senders and workers of a queue.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use distribute::{Message, Node};
use distribute_entities::queue::{Consumer, JobError};
use distribute_entities::{Entities, EntityContext, LocalOutbox, Queue, Queues, SqliteStore, entity};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::stores::with_store;
use crate::{LONG, Result};

pub(crate) const LINES: Queue<String> = Queue::new("compat.lines");
const DOOMED: Queue<String> = Queue::new("compat.doomed");

/// The jobs of the command `work`, by their position.
static WORKED: LazyLock<watch::Sender<BTreeMap<u64, String>>> = LazyLock::new(watch::Sender::default);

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

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    let queues = Queues::new(node);
    let senders = Entities::<Sender>::new(node);
    match *words {
        ["host", ref store @ ..] => with_store!(node, store, |store| queues.host(store)).await?,
        ["send", line] => queues.send(LINES, "key", &line.to_owned()).timeout(LONG).await?,
        ["send-later", line] => queues.send(LINES, "key", &line.to_owned()).delay(100 * LONG).timeout(LONG).await?,
        ["send-if-new", line] => {
            return Ok(json!(queues.send(LINES, "key", &line.to_owned()).id(line).timeout(LONG).if_new().await?));
        }
        ["cancel"] => return Ok(json!(queues.consumer(LINES, "reader").cancel("key").await?)),
        ["purge"] => return Ok(json!(queues.consumer(LINES, "reader").purge().await?)),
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
            let mut jobs = BTreeMap::new();
            while jobs.values().all(|line| line != last) {
                let job = received.recv().await.ok_or("the worker has ended")?;
                jobs.insert(job.position, job.value);
            }
            worker.abort();
            return Ok(jobs.into_values().collect());
        }
        // Starts a worker that runs until the process ends.
        ["work", consumer] => {
            let consumer = queues.consumer(LINES, consumer);
            consumer.create().await?;
            tokio::spawn(consumer.run(async |job| {
                WORKED.send_modify(|lines| drop(lines.insert(job.position, job.value)));
                Ok::<_, JobError>(())
            }));
        }
        // Returns all lines of that worker, once it has had this one.
        ["await", last] => {
            let mut worked = WORKED.subscribe();
            let lines = worked.wait_for(|lines| lines.values().any(|line| line == last)).await?;
            return Ok(lines.values().cloned().collect());
        }
        ["fail-in-each-way"] => fail_in_each_way(&queues).await?,
        // Returns the cause of each of these dead letters.
        ["causes"] => {
            let mut letters = queues.consumer(DOOMED, "failing").dead_letters();
            let mut causes = BTreeMap::new();
            while let Some(letter) = letters.next().await.transpose()? {
                causes.insert(letter.value?, letter.cause);
            }
            return Ok(json!(causes));
        }
        ["hang"] => hang(queues.consumer(LINES, "reader")).await,
        ["backlog", consumer] => return Ok(json!(queues.stats(LINES).await?.consumers[consumer].backlog)),
        _ => panic!("unknown command {words:?}"),
    }
    Ok(Value::Null)
}

/// Leaves a dead letter for each way in which a handler can fail.
async fn fail_in_each_way(queues: &Queues) -> Result<()> {
    let ways = ["error", "permanent", "panic", "timeout"];
    for way in ways {
        queues.send(DOOMED, way, &way.to_owned()).timeout(LONG).await?;
    }
    let consumer = queues.consumer(DOOMED, "failing").attempts(1).timeout(Duration::from_secs(2));
    let worker = tokio::spawn(consumer.run(async |job| -> std::result::Result<(), JobError> {
        match &*job.value {
            "error" => Err(JobError::new("planned")),
            "permanent" => Err(JobError::permanent("planned")),
            // Bypasses the panic hook, which ends the process.
            "panic" => std::panic::resume_unwind(Box::new("planned")),
            _ => std::future::pending().await,
        }
    }));
    while consumer.stats().await?.is_none_or(|stats| stats.dead_letters < ways.len() as u64) {}
    worker.abort();
    Ok(())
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
