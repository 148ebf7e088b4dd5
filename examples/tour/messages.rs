//! Messages: each replica has a named mailbox that counts words, and a service that returns the counts.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use distribute::registry::NameFamily;
use distribute::{Address, Message, Node, NodeName};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::cluster::{Cluster, REPLICAS};
use crate::output::grouped;
use crate::{Result, TIMEOUT, within};

/// Minimum duration of the messages. The whole file is sent at least once.
const STREAM_FOR: Duration = Duration::from_secs(1);

const PAGE: usize = 1_000;

/// Number of frequent words that are printed.
const TOP: usize = 5;

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "tour.word")]
pub(super) struct Word(pub(super) String);

/// Prefix of the names of the mailboxes, as in `words/replica-1`.
pub(super) const COUNTERS: NameFamily<Word> = NameFamily::new("words");

#[distribute::service]
trait WordCount {
    /// Waits until the given number of words has been counted.
    #[idempotent]
    async fn wait_for(&self, total: u64);

    /// Returns the next page of counts, starting after the given word.
    #[idempotent]
    async fn page(&self, after: String) -> Vec<(String, u64)>;
}

/// Counts of one replica.
#[derive(Default)]
struct Counts {
    total: u64,
    by_word: BTreeMap<String, u64>,
}

impl WordCount for watch::Sender<Counts> {
    async fn wait_for(&self, total: u64) {
        // No timeout is needed here: the deadline of the caller ends this wait.
        let _ = self.subscribe().wait_for(|counts| counts.total >= total).await;
    }

    async fn page(&self, after: String) -> Vec<(String, u64)> {
        let counts = self.borrow();
        let rest = counts.by_word.range((Bound::Excluded(after), Bound::Unbounded));
        rest.take(PAGE).map(|(word, count)| (word.clone(), *count)).collect()
    }
}

/// Registers a mailbox for words, and serves their counts.
pub(super) async fn serve(node: &Node) -> Result<()> {
    let mut words = node.mailbox::<Word>();
    let counts = Arc::new(watch::Sender::new(Counts::default()));
    node.serve(WordCountServer::from_arc(counts.clone())).await?;
    node.registry().register(COUNTERS.name(node.name().local())?, &words).await?;
    tokio::spawn(async move {
        // Ends when the node is shut down.
        while let Some(Word(word)) = words.recv().await {
            counts.send_modify(|counts| {
                counts.total += 1;
                *counts.by_word.entry(word).or_default() += 1;
            });
        }
    });
    Ok(())
}

/// Waits until a replica has registered its mailbox, and returns the address.
pub(super) async fn find(node: &Node, replica: &NodeName) -> Result<Address<Word>> {
    Ok(node.registry().wait_for(COUNTERS.name(replica.local())?).timeout(TIMEOUT).await?)
}

/// Lets the replicas count the words, and compares their result with a local count. Returns the messages per second.
pub(super) async fn count(cluster: &Cluster, words: &[String]) -> Result<u64> {
    let began = Instant::now();
    let passes = stream(cluster, words).await?;
    let took = began.elapsed();
    let mut expected = BTreeMap::new();
    for word in words {
        *expected.entry(word.clone()).or_default() += passes;
    }
    let counts = collect(cluster).await?;
    if counts != expected {
        return Err("the counts differ from those of a local count".into());
    }
    say!("    most frequent: {}", most_frequent(counts, passes));
    say!("Each word was a message. The counts equal a local count: none was lost or doubled.");
    let sent = passes * words.len() as u64;
    Ok((sent as f64 / took.as_secs_f64()) as u64)
}

/// Sends all words repeatedly, then waits until they are counted. Returns the number of passes.
async fn stream(cluster: &Cluster, words: &[String]) -> Result<u64> {
    let mut counters = Vec::new();
    for replica in &cluster.replicas {
        counters.push(find(&cluster.node, &replica.name).await?);
    }
    let began = Instant::now();
    let mut passes = 0;
    let mut sent = [0; REPLICAS];
    while passes == 0 || (began.elapsed() < STREAM_FOR && !words.is_empty()) {
        for page in words.chunks(PAGE) {
            within("sending words", send_words(&counters, page, &mut sent)).await??;
        }
        passes += 1;
    }
    // Calls are not ordered with messages, so the call states the count to wait for.
    for (replica, sent) in cluster.replicas.iter().zip(&sent) {
        WordCountClient::new(&cluster.node, &replica.name).wait_for(*sent).timeout(TIMEOUT).await?;
    }
    Ok(passes)
}

/// Sends words to the counters in turn, and counts them for each one.
async fn send_words(counters: &[Address<Word>], words: &[String], sent: &mut [u64]) -> Result<()> {
    for (n, word) in words.iter().enumerate() {
        let to = n % counters.len();
        // Waits while the mailbox is full. This is the backpressure.
        counters[to].send(Word(word.clone())).await?;
        sent[to] += 1;
    }
    Ok(())
}

/// Fetches the counts of all replicas, page by page, and adds them up.
async fn collect(cluster: &Cluster) -> Result<BTreeMap<String, u64>> {
    let mut all = BTreeMap::new();
    for replica in &cluster.replicas {
        let mut last = String::new();
        loop {
            let page = WordCountClient::new(&cluster.node, &replica.name).page(last).timeout(TIMEOUT).await?;
            let Some((word, _)) = page.last() else { break };
            last = word.clone();
            for (word, count) in page {
                *all.entry(word).or_default() += count;
            }
        }
    }
    Ok(all)
}

/// Formats the most frequent words, with their counts in one pass.
fn most_frequent(mut counts: BTreeMap<String, u64>, passes: u64) -> String {
    let mut top = Vec::new();
    while top.len() < TOP.min(counts.len())
        && let Some((word, count)) = counts.iter_mut().max_by_key(|(_, count)| **count)
    {
        top.push(format!("{word} ({})", grouped(*count / passes)));
        *count = 0;
    }
    if top.is_empty() { "none".to_owned() } else { top.join(", ") }
}
