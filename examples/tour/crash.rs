//! The crash of a replica: all members detect it, a monitor reports it, and its name becomes free.

use std::time::Instant;

use distribute::error::{RegistryError, TryRecvError};
use distribute::membership::{Member, MemberChange, MemberState, Membership};
use distribute::monitor::{Down, DownReason};
use distribute::{Event, Mailbox, Message, Method, Name, Node, NodeName};
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, REPLICAS};
use crate::messages::{self, COUNTERS, Word};
use crate::output::seconds;
use crate::{Result, TIMEOUT, within};

/// Index of the replica that is killed.
const VICTIM: usize = REPLICAS - 1;

/// Waits until the callee has declared a member dead.
const WAIT_FOR_DEATH: Method<NodeName, ()> = Method::new("tour.wait_for_death");

/// The coordinator's monitor of a replica.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "tour.notification")]
enum Notification {
    #[serde(skip)]
    Down(Down),
}

pub(super) fn serve(node: &Node) -> Result<()> {
    let membership = node.membership();
    node.handle(WAIT_FOR_DEATH, move |name| wait_for_death(membership.clone(), name))?;
    Ok(())
}

async fn wait_for_death(membership: Membership, name: NodeName) {
    let is_dead = move |member: &Member| *member.id.name() == name && member.state == MemberState::Dead;
    membership.wait_until(move |members| members.iter().any(&is_dead)).await;
}

/// A killed replica.
pub(super) struct Crash {
    victim: NodeName,
    notifications: Mailbox<Notification>,
}

/// Kills a replica, and waits until all other nodes have detected it.
pub(super) async fn kill(cluster: &mut Cluster) -> Result<Crash> {
    let node = &cluster.node;
    let victim = cluster.replicas[VICTIM].name.clone();
    let mut notifications = node.mailbox();
    notifications.monitor_until_dead(&messages::find(node, &victim).await?, Notification::Down);

    let killed = Instant::now();
    cluster.replicas[VICTIM].process.kill().await?;
    say!("{} is killed (SIGKILL). Its pending calls move to the other replicas.", victim.local());
    let Notification::Down(down) = within("the monitor", notifications.recv()).await?.ok_or("the node has stopped")?;
    if down.reason != DownReason::NodeDead {
        return Err(format!("the monitor of the killed replica reported {:?}", down.reason).into());
    }
    take_over(node, COUNTERS.name(victim.local())?).await?;
    for survivor in &cluster.replicas[..VICTIM] {
        node.call(&survivor.name, WAIT_FOR_DEATH, victim.clone()).timeout(TIMEOUT).await?;
    }
    say!("After {}, a monitor has reported it, and all nodes have declared it dead.", seconds(killed.elapsed()));
    Ok(Crash { victim, notifications })
}

/// Checks that another mailbox can own the name at once. Dropping that mailbox releases the name again.
async fn take_over(node: &Node, name: Name<Word>) -> Result<()> {
    let registry = node.registry();
    if !matches!(registry.lookup(name.clone()), Err(RegistryError::NotFound)) {
        return Err(format!("{name} is not free after the down notification").into());
    }
    let mut replacement = node.mailbox();
    registry.register(name.clone(), &replacement).timeout(TIMEOUT).await?;
    registry.send(name, Word("successor".into())).await?;
    within("a message to the replacement", replacement.recv()).await?.ok_or("the node has stopped")?;
    Ok(())
}

impl Crash {
    /// Restarts the replica, and checks that its new generation owns its name.
    pub(super) async fn restart(mut self, cluster: &mut Cluster) -> Result<()> {
        let mut changes = cluster.node.membership().subscribe();
        cluster.restart(VICTIM).await?;
        let restarted = loop {
            match within("restarting the replica", changes.next()).await?.ok_or("the node has stopped")? {
                Event::Change(MemberChange::Joined(member)) if *member.id.name() == self.victim => break member.id,
                _ => {}
            }
        };
        let owner = messages::find(&cluster.node, &self.victim).await?;
        if *owner.node() != restarted {
            return Err(format!("the name of the restarted replica belongs to {}", owner.node()).into());
        }
        if !matches!(self.notifications.try_recv(), Err(TryRecvError::Empty)) {
            return Err("there was a second down notification".into());
        }
        say!("{} restarts, and gets calls again.", self.victim.local());
        Ok(())
    }
}
