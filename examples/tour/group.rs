//! A group of mailboxes: broadcasts reach all members, and a gather collects their replies.

use std::time::{Duration, Instant};

use distribute::{Group, Message, Node, ReplyTo};
use serde::{Deserialize, Serialize};

use crate::cluster::NODES;
use crate::output::grouped;
use crate::{Result, TIMEOUT, within};

/// Maximum duration of the broadcasts. A slow build makes fewer of them.
const BROADCAST_FOR: Duration = Duration::from_secs(1);

const LINE_WORDS: usize = 10;
const MAX_LINES: usize = 1_000;

/// Group of workers, with one member on each node.
const WORKERS: Group<Work> = Group::new("tour.workers");

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "tour.work")]
enum Work {
    /// Words to count.
    Line(Vec<String>),
    /// Request for the number of words counted so far.
    Total(ReplyTo<u64>),
}

/// Adds a worker to the group. It counts words, and reports the count on request.
pub(super) fn join(node: &Node) -> Result<()> {
    let mut worker = node.mailbox();
    node.groups().join(WORKERS, &worker)?;
    tokio::spawn(async move {
        let mut total = 0;
        while let Some(work) = worker.recv().await {
            match work {
                Work::Line(words) => total += words.len() as u64,
                // The requester may have cancelled.
                Work::Total(reply_to) => drop(reply_to.reply(total).await),
            }
        }
    });
    Ok(())
}

/// Broadcasts the words to all members of a group, and asks each member for its count.
pub(super) async fn broadcast(node: &Node, words: &[String]) -> Result<()> {
    let groups = node.groups();
    let mut changes = groups.subscribe(WORKERS);
    while groups.count(WORKERS) < NODES {
        within("waiting for the workers", changes.next()).await?.ok_or("the node has stopped")?;
    }
    let mut expected = 0;
    let began = Instant::now();
    for line in words.chunks(LINE_WORDS).take(MAX_LINES).take_while(|_| began.elapsed() < BROADCAST_FOR) {
        expected += line.len() as u64;
        let report = groups.send_all(WORKERS, &Work::Line(line.to_vec())).patience(TIMEOUT).await?;
        if let [(member, reason), ..] = report.skipped() {
            return Err(format!("a broadcast has skipped {member}: {reason:?}").into());
        }
    }
    let totals = groups.gather(WORKERS, Work::Total).timeout(TIMEOUT).await;
    if totals.len() != NODES || totals.iter().any(|(_, total)| *total != Ok(expected)) {
        return Err(format!("each of {NODES} workers should have counted {expected} words: {totals:?}").into());
    }
    say!("{} words were broadcast to a group. Each of its {NODES} members has counted them all.", grouped(expected));
    Ok(())
}
