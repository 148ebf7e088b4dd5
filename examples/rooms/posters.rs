//! Tasks that post messages, and the comparison of their results with the rooms.

use std::collections::HashMap;
use std::time::Duration;

use distribute::error::CallError;
use distribute::{Effect, Node};
use distribute_entities::Entities;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::Room;
use crate::common::{Result, TIMEOUT, say};

const ROOMS: usize = 100;
const POSTERS: usize = 8;

/// Time between two messages of a poster.
const INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
struct Posted {
    acknowledged: Vec<String>,
    failed: Vec<(String, CallError)>,
    is_stopped: bool,
}

pub(crate) struct Posters {
    rooms: Entities<Room>,
    /// Start of all lines, because the rooms may contain lines from an earlier run.
    prefix: String,
    posted: watch::Sender<Posted>,
    tasks: JoinSet<()>,
}

impl Posters {
    pub(crate) fn start(node: &Node) -> Self {
        let (rooms, prefix) = (Entities::<Room>::new(node), format!("{:x}/", node.id().generation()));
        let posted = watch::Sender::new(Posted::default());
        let poster = |poster: usize| {
            let (rooms, prefix, posted) = (rooms.clone(), prefix.clone(), posted.clone());
            async move {
                for number in (poster..).step_by(POSTERS).take_while(|_| !posted.borrow().is_stopped) {
                    let line = format!("{prefix}{number}");
                    let result = rooms.get(number % ROOMS).post(line.clone()).await;
                    posted.send_modify(|posted| match result {
                        Ok(()) => posted.acknowledged.push(line),
                        Err(error) => posted.failed.push((line, error)),
                    });
                    tokio::time::sleep(INTERVAL).await;
                }
            }
        };
        let tasks = (0..POSTERS).map(poster).collect();
        Self { rooms, prefix, posted, tasks }
    }

    /// Waits for further acknowledged messages. Returns the numbers of all acknowledged and all failed ones.
    pub(crate) async fn progress(&self, messages: usize) -> Result<(usize, usize)> {
        let (mut posted, wanted) = (self.posted.subscribe(), self.posted.borrow().acknowledged.len() + messages);
        let posted = tokio::time::timeout(TIMEOUT, posted.wait_for(|posted| posted.acknowledged.len() >= wanted)).await;
        let posted = posted.map_err(|_| "the rooms do not answer")??;
        Ok((posted.acknowledged.len(), posted.failed.len()))
    }

    /// Reads all rooms, and returns how often each line of this run is stored.
    pub(crate) async fn stored(&self) -> Result<HashMap<String, usize>> {
        let mut stored = HashMap::new();
        let reads = (0..ROOMS).map(|room| self.rooms.get(room).lines().timeout(TIMEOUT).into_future());
        for lines in reads.collect::<JoinSet<_>>().join_all().await {
            let lines = lines?.into_iter().filter(|line| line.starts_with(&self.prefix));
            lines.for_each(|line| *stored.entry(line).or_default() += 1);
        }
        Ok(stored)
    }

    /// Stops posting. Fails if a message is lost, is stored twice, or is stored although its call was not done.
    pub(crate) async fn compare(mut self) -> Result<()> {
        self.posted.send_modify(|posted| posted.is_stopped = true);
        std::mem::take(&mut self.tasks).join_all().await;
        let (stored, Posted { acknowledged, failed, .. }) =
            (self.stored().await?, self.posted.send_replace(Posted::default()));
        let kept = acknowledged.iter().filter(|line| stored.contains_key(*line)).count();
        let (unknown, not_done): (Vec<_>, Vec<_>) =
            failed.iter().partition(|(_, error)| error.effect() == Effect::Unknown);
        let count = |calls: &[&(String, _)]| calls.iter().filter(|(line, _)| stored.contains_key(line)).count();
        let repeated = stored.values().filter(|count| **count > 1).count();
        say!("{:<16}{:>8}{:>8}", "messages", "posted", "stored");
        say!("{:<16}{:>8}{kept:>8}", "acknowledged", acknowledged.len());
        say!("{:<16}{:>8}{:>8}", "unknown effect", unknown.len(), count(&unknown));
        say!("{:<16}{:>8}{:>8}", "not done", not_done.len(), count(&not_done));
        if kept < acknowledged.len() || repeated > 0 || count(&not_done) > 0 {
            return Err(format!("{} messages are lost, and {repeated} repeated", acknowledged.len() - kept).into());
        }
        say!("every acknowledged message is stored once");
        Ok(())
    }
}
