//! Start, restart and shutdown of the nodes.

use std::path::Path;

use distribute::node::{DisconnectReason, SessionChange, SessionEvent};
use distribute::{Config, Cookie, Event, Node, NodeName, Subscription};
use tempfile::TempDir;

use crate::process::{Process, launch, report};
use crate::{Result, messages, within};

pub(super) const REPLICAS: usize = 3;

/// The replicas and the coordinator.
pub(super) const NODES: usize = REPLICAS + 1;

const COOKIE_FILE: &str = "cookie";

/// The node of the coordinator, and its child processes.
pub(super) struct Cluster {
    pub(super) node: Node,
    pub(super) replicas: Vec<Replica>,
    sessions: Subscription<SessionEvent>,
    /// Contains the cookie and the votes.
    directory: TempDir,
}

pub(super) struct Replica {
    pub(super) name: NodeName,
    pub(super) process: Process,
}

/// Starts the node of a replica, and waits until it has the names and all members of the cluster.
pub(super) async fn join(name: &str, cookie_file: &Path, seed: &str) -> Result<Node> {
    let votes = cookie_file.with_file_name(NodeName::parse(name)?.local());
    std::fs::create_dir_all(&votes)?;
    let cookie = Cookie::load(cookie_file)?;
    let node = Node::member(name, cookie).join(seed).config(Config::local()).vote_dir(votes).start().await?;
    report(node.name())?;
    within("joining the cluster", node.ready()).await??;
    within("waiting for all members", node.membership().wait_for_alive(NODES)).await?;
    Ok(node)
}

impl Cluster {
    pub(super) async fn start() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let cookie = Cookie::load_or_generate(directory.path().join(COOKIE_FILE))?;
        let node = Node::member("coordinator@127.0.0.1:0", cookie).config(Config::local()).start().await?;
        say!("{} runs in process {}, and creates a secret cookie.", node.name(), std::process::id());
        let mut cluster = Self { sessions: node.subscribe(), node, replicas: Vec::new(), directory };
        for number in 1..=REPLICAS {
            let replica = cluster.launch(&format!("replica-{number}@127.0.0.1:0")).await?;
            cluster.node.connect(&replica.name).await?;
            say!("{} runs in process {}, and joins with that cookie.", replica.name, replica.process.id());
            cluster.replicas.push(replica);
        }
        for replica in &cluster.replicas {
            messages::find(&cluster.node, &replica.name).await?;
        }
        Ok(cluster)
    }

    /// Starts a new process with the name of a killed replica.
    pub(super) async fn restart(&mut self, index: usize) -> Result<()> {
        self.replicas[index] = self.launch(self.replicas[index].name.as_str()).await?;
        Ok(())
    }

    async fn launch(&self, name: &str) -> Result<Replica> {
        let cookie_file = self.directory.path().join(COOKIE_FILE);
        let cookie_file = cookie_file.to_str().ok_or("the temporary directory has a name that is not UTF-8")?;
        let (process, name) = launch(&["--counter", name, cookie_file, self.node.name().as_str()]).await?;
        Ok(Replica { name, process })
    }

    pub(super) fn replica_names(&self) -> Vec<NodeName> {
        self.replicas.iter().map(|replica| replica.name.clone()).collect()
    }

    /// Stops all nodes, and checks that the coordinator is notified of each leave.
    pub(super) async fn stop(mut self) -> Result<()> {
        for replica in &mut self.replicas {
            replica.process.stop().await?;
        }
        let mut left = 0;
        while left < REPLICAS {
            let event = within("the leave of a replica", self.sessions.next()).await?.ok_or("the node has stopped")?;
            let Event::Change(SessionChange::Down { reason, .. }) = event else { continue };
            match reason {
                DisconnectReason::Left => left += 1,
                // These events belong to the killed processes.
                DisconnectReason::Dead | DisconnectReason::ConnectionLost | DisconnectReason::Superseded => {}
                other => return Err(format!("expected a node to leave, got {other:?}").into()),
            }
        }
        self.node.shutdown().await;
        Ok(())
    }
}
