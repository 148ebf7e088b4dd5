//! Elections: one leader is frozen, another is killed. The replicas vote, and the coordinator stores
//! the writes of the leaders.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use distribute::election::{Fence, FencingToken, Voters};
use distribute::{Method, Node, NodeName};
use tokio::sync::watch;

use crate::cluster::{Cluster, Replica};
use crate::output::seconds;
use crate::{Result, messages, within};

/// Time between repeated calls.
const PAUSE: Duration = Duration::from_millis(10);

/// Makes a replica a candidate in the election with the given voters.
const CAMPAIGN: Method<Vec<NodeName>, Result<(), String>> = Method::new("tour.campaign");

/// Writes as a leader. Returns false if the token is stale.
const WRITE: Method<(NodeName, FencingToken), bool> = Method::new("tour.write");

/// Serves the method that makes this replica a candidate.
pub(super) fn serve(node: &Node, coordinator: NodeName) -> Result<()> {
    let own = node.clone();
    node.handle(CAMPAIGN, move |voters: Vec<NodeName>| {
        let node = own.clone();
        let coordinator = coordinator.clone();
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
        tokio::time::sleep(PAUSE).await;
    }
}

/// Writes that the coordinator has received.
#[derive(Default)]
struct Written {
    /// Token and node of the newest leader whose write was accepted, and the time of its first write.
    last: Option<(FencingToken, NodeName, Instant)>,
    rejected: Vec<FencingToken>,
}

pub(super) async fn fail_leaders(cluster: &mut Cluster) -> Result<()> {
    let node = cluster.node.clone();
    let written = Arc::new(watch::Sender::new(Written::default()));
    let fence = Mutex::new(Fence::default());
    let log = written.clone();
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
    let voters = cluster.replica_names();
    for voter in &voters {
        node.call(voter, CAMPAIGN, voters.clone()).await??;
    }
    let (first, leader, _) = next_leader(&mut written, None).await?;
    say!("The replicas elect {}, which writes with the fencing token {first}.", leader.local());

    let (second, successor) = if cfg!(unix) {
        freeze(&cluster.replicas[index_of(&voters, &leader)?], first, &mut written).await?
    } else {
        say!("This system has no SIGSTOP, so no leader is frozen.");
        (first, leader)
    };

    let index = index_of(&voters, &successor)?;
    let began = Instant::now();
    cluster.replicas[index].process.kill().await?;
    let (third, last, elected) = next_leader(&mut written, Some(second)).await?;
    say!(
        "{} is killed: {} leads with token {third} after {}.",
        successor.local(),
        last.local(),
        seconds(elected - began)
    );
    cluster.restart(index).await?;
    within("restarting the replica", async {
        // Calls may fail until the session with the previous generation has ended, and the new one serves the method.
        while node.call(&successor, CAMPAIGN, voters.clone()).await.is_err() {
            tokio::time::sleep(PAUSE).await;
        }
    })
    .await?;
    messages::find(&node, &successor).await?;
    say!("{} restarts with its stored vote.", successor.local());
    Ok(())
}

/// Stops the process of the leader until it has a successor. Returns the token and the node of that one.
async fn freeze(
    leader: &Replica,
    first: FencingToken,
    written: &mut watch::Receiver<Written>,
) -> Result<(FencingToken, NodeName)> {
    leader.process.signal("STOP")?;
    let began = Instant::now();
    let (second, successor, elected) = next_leader(written, Some(first)).await?;
    say!("It is frozen (SIGSTOP): {} leads with token {second} after {}.", successor.local(), seconds(elected - began));
    leader.process.signal("CONT")?;
    within("the write of the first leader", written.wait_for(|written| written.rejected.contains(&first))).await??;
    say!("The old leader resumes and writes. The coordinator has seen {second}, so it rejects {first}.");
    Ok((second, successor))
}

fn index_of(voters: &[NodeName], leader: &NodeName) -> Result<usize> {
    voters.iter().position(|voter| voter == leader).ok_or_else(|| format!("{leader} is no voter").into())
}

async fn next_leader(
    written: &mut watch::Receiver<Written>,
    after: Option<FencingToken>,
) -> Result<(FencingToken, NodeName, Instant)> {
    let is_next = |written: &Written| written.last.as_ref().is_some_and(|(token, ..)| Some(*token) > after);
    let written = within("the election", written.wait_for(is_next)).await??;
    written.last.clone().ok_or_else(|| "there is no leader".into())
}
