//! Elections: one leader is frozen, another is killed. The counters are candidates; the coordinator votes and stores
//! the writes of the leaders.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use distribute::election::{Fence, FencingToken, Voters};
use distribute::{Method, Node, NodeName};
use tokio::sync::watch;

use super::{COUNTERS, Counter, Result, TIMEOUT, launch, within};

/// Makes a counter a candidate in the election with the given voters.
const CAMPAIGN: Method<Vec<NodeName>, Result<(), String>> = Method::new("tour.campaign");

/// Writes as a leader. Returns false if the token is stale.
const WRITE: Method<(NodeName, FencingToken), bool> = Method::new("tour.write");

/// Returns the directory in which a node of the tour stores its votes, next to the cookie file.
pub(super) fn votes(cookie_file: &Path, node: &str) -> Result<PathBuf> {
    let local = node.split('@').next().unwrap_or_default();
    let directory = cookie_file.with_file_name(format!("votes-of-{local}"));
    std::fs::create_dir_all(&directory)?;
    Ok(directory)
}

/// Serves the method that makes this counter a candidate.
pub(super) fn serve_campaign(node: &Node, coordinator: NodeName) -> Result<()> {
    let own = node.clone();
    node.handle(CAMPAIGN, move |voters: Vec<NodeName>| {
        let (node, coordinator) = (own.clone(), coordinator.clone());
        async move {
            let election = node.election("writer", Voters::new(1, &voters)).await.map_err(|error| error.to_string())?;
            tokio::spawn(async move {
                while let Ok(leadership) = election.campaign().await {
                    tokio::spawn(write_until_rejected(node.clone(), coordinator.clone(), leadership.token()));
                    leadership.lost().await;
                }
            });
            Ok(())
        }
    })?;
    Ok(())
}

/// Writes until a write is rejected. The task never checks the lease, so only the fencing token can stop it.
async fn write_until_rejected(node: Node, coordinator: NodeName, token: FencingToken) {
    while !matches!(node.call(&coordinator, WRITE, (node.name().clone(), token)).await, Ok(false)) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Writes that the coordinator has received.
#[derive(Default)]
struct Written {
    /// Token and node of the newest leader whose write was accepted, and the time of its first write.
    last: Option<(FencingToken, NodeName, Instant)>,
    rejected: Vec<FencingToken>,
}

pub(super) async fn fail_leaders(node: &Node, counters: &mut [Counter], cookie_file: &str) -> Result<()> {
    let written = Arc::new(watch::Sender::new(Written::default()));
    let (fence, log) = (Mutex::new(Fence::default()), written.clone());
    node.handle(WRITE, move |(by, token)| {
        let is_accepted = fence.lock().is_ok_and(|mut fence| fence.check(token).is_ok());
        log.send_if_modified(|written| {
            let is_new = written.last.as_ref().is_none_or(|(last, ..)| token > *last);
            if !is_accepted {
                written.rejected.push(token);
            } else if is_new {
                written.last = Some((token, by, Instant::now()));
            }
            !is_accepted || is_new
        });
        std::future::ready(is_accepted)
    })?;
    let mut written = written.subscribe();
    let voters: Vec<_> =
        std::iter::once(node.name()).chain(counters.iter().map(|counter| &counter.node)).cloned().collect();
    node.election("writer", Voters::new(1, &voters)).await?;
    for counter in &*counters {
        node.call(&counter.node, CAMPAIGN, voters.clone()).await??;
    }
    let began = Instant::now();
    let (first, leader, at) = next_leader(&mut written, None).await?;
    say!("{} leads with token {first}, {} after all three had begun to vote.", leader.local(), seconds(at - began));

    let (second, successor) = if cfg!(unix) {
        freeze(&counters[index_of(counters, &leader)?], first, &mut written).await?
    } else {
        say!("This system has no SIGSTOP, so no leader is frozen.");
        (first, leader)
    };

    let at = index_of(counters, &successor)?;
    let began = Instant::now();
    counters[at].process.kill().await?;
    let (third, last, elected) = next_leader(&mut written, Some(second)).await?;
    say!(
        "{} is killed: {} leads with token {third} after {}.",
        successor.local(),
        last.local(),
        seconds(elected - began)
    );
    let counter = &mut counters[at];
    let name = COUNTERS.name(counter.node.local())?;
    (counter.process, _) =
        launch::<NodeName>(&["--counter", counter.node.as_str(), cookie_file, node.name().as_str()]).await?;
    within("restarting the counter", TIMEOUT, async {
        // Calls may fail until the session with the previous generation has ended.
        while node.call(&counter.node, CAMPAIGN, voters.clone()).await.is_err() {}
        Ok(())
    })
    .await?;
    counter.words = node.registry().wait_for(name).timeout(TIMEOUT).await?;
    say!("It has restarted with its stored vote. Meanwhile, the other two voters were a majority.");
    Ok(())
}

/// Stops the process of the leader until it has a successor. Returns the token and the node of that one.
async fn freeze(
    leader: &Counter,
    first: FencingToken,
    written: &mut watch::Receiver<Written>,
) -> Result<(FencingToken, NodeName)> {
    leader.process.signal("STOP")?;
    let began = Instant::now();
    let (second, successor, elected) = next_leader(written, Some(first)).await?;
    say!(
        "Its process is stopped (SIGSTOP): {} leads with token {second} after {}.",
        successor.local(),
        seconds(elected - began)
    );
    leader.process.signal("CONT")?;
    within("the write of the first leader", TIMEOUT, async {
        written.wait_for(|written| written.rejected.contains(&first)).await?;
        Ok(())
    })
    .await?;
    say!("The old leader resumes and writes. The coordinator has seen {second}, so it rejects {first}.");
    Ok((second, successor))
}

fn index_of(counters: &[Counter], node: &NodeName) -> Result<usize> {
    counters.iter().position(|counter| counter.node == *node).ok_or_else(|| format!("{node} is no counter").into())
}

async fn next_leader(
    written: &mut watch::Receiver<Written>,
    after: Option<FencingToken>,
) -> Result<(FencingToken, NodeName, Instant)> {
    within("the election", TIMEOUT, async {
        let is_next = |written: &Written| {
            written.last.as_ref().is_some_and(|(token, ..)| after.is_none_or(|after| *token > after))
        };
        let written = written.wait_for(is_next).await?;
        written.last.clone().ok_or_else(|| "there is no leader".into())
    })
    .await
}

fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}
