//! Removal of dead members: `distribute force-leave`.
//!
//! A member is removed only if the contact has declared it dead, no member reports it as alive, and it responds neither
//! to the tool nor to other members.

use std::time::Duration;

use distribute::error::{CallError, ConnectError};
use distribute::inspect::{InspectionClient, PageRequest};
use distribute::manage::ManagementClient;
use distribute::membership::{Member, MemberState};
use distribute::{NodeId, NodeName};
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::cluster::{CONNECT_TIME, Cluster, Unanswered, each};
use crate::output::{Failure, Output, some_of, warn};

/// Maximum number of members that ping the dead one.
const WITNESSES: usize = 16;

/// Time for the update to spread before the members are asked again.
const SPREAD_DELAY: Duration = Duration::from_millis(300);

pub(crate) async fn force_leave(cluster: &Cluster, nodes: &[String], output: &Output) -> Result<(), Failure> {
    let names = cluster.find(nodes).await?;
    let members = cluster.members().await?;
    let live: Vec<_> =
        members.iter().filter(|member| member.state.is_live()).map(|live| live.id.name().clone()).collect();
    let selected: Vec<_> = members.iter().filter(|member| names.contains(member.id.name())).collect();
    let results = join_all(selected.iter().map(|member| remove(cluster, member, &live))).await;
    for (member, result) in selected.iter().zip(&results) {
        let node = member.id.name();
        match result {
            Err(error) if !output.json => warn(format_args!("error: {node} {error}")),
            _ => {
                let item = json!({ "node": node, "left": result.is_ok(), "error": result.as_ref().err() });
                output.line(&item, |_| format!("{node} has left the cluster"))?;
            }
        }
    }
    if results.iter().all(Result::is_ok) { Ok(()) } else { Err(Failure::Reported) }
}

/// Removes a member, and waits until all members have the update. The text of an error follows the name of the member.
async fn remove(cluster: &Cluster, member: &Member, live: &[NodeName]) -> Result<(), String> {
    match member.state {
        MemberState::Alive => return Err("is alive: stop its process instead".to_owned()),
        MemberState::Suspect => return Err("is only suspected: wait until it is declared dead".to_owned()),
        _ => {}
    }
    let (answered, mut views) = views(cluster, &member.id, live).await?;
    let unchecked: Vec<_> = live.iter().filter(|node| !answered.contains(node)).map(NodeName::as_str).collect();
    if !unchecked.is_empty() {
        warn(format_args!("warning: the state of {} is not checked on {}", member.id.name(), some_of(&unchecked)));
    }
    if views.iter().any(|(_, state)| *state != MemberState::Left) {
        check_unresponsive(cluster, member.id.name(), &answered).await?;
    }
    let deadline = Instant::now() + cluster.timeout;
    loop {
        let behind = views.iter().filter(|(_, state)| *state != MemberState::Left);
        let behind: Vec<_> = behind.map(|(node, _)| node.as_str()).collect();
        if behind.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(format!("is still listed by {}: run the command again", some_of(&behind)));
        }
        // One member is enough, but gossip may miss some, and a sync compares only live members.
        let dialable = views.iter().map(|(node, _)| node.clone()).filter(|node| cluster.forwarder(node).is_none());
        let results = each(dialable, async |node| {
            ManagementClient::new(&cluster.node, node).force_leave(member.id.clone()).timeout(cluster.timeout).await
        });
        let results = results.await;
        if !results.iter().any(|(_, result)| matches!(result, Ok(Ok(())))) {
            let mut errors = results.into_iter().filter_map(|(node, result)| match result {
                Err(CallError::NoSuchMethod(_)) => None,
                Err(error) => Some(format!("{node} {}", Unanswered::from(error))),
                Ok(result) => Some(format!("{node} refuses: {}", result.err()?)),
            });
            let off = "on all members that list it, `Config::management` is false";
            return Err(format!("is not removed: {}", errors.next().as_deref().unwrap_or(off)));
        }
        sleep(SPREAD_DELAY).await;
        let responding: Vec<_> = views.into_iter().map(|(node, _)| node).collect();
        views = self::views(cluster, &member.id, &responding).await?.1;
    }
}

/// The nodes that list a member, with its state.
type Views = Vec<(NodeName, MemberState)>;

/// Returns the nodes that answer, and their views of a member. Fails if it is alive in one.
async fn views(cluster: &Cluster, id: &NodeId, nodes: &[NodeName]) -> Result<(Vec<NodeName>, Views), String> {
    let mut request = PageRequest::default();
    request.prefix = id.name().to_string();
    let pages = each(nodes.to_vec(), async |node| cluster.ask(node, InspectionClient::MEMBERS, request.clone()).await);
    let pages: Vec<_> = pages.await.into_iter().filter_map(|(node, page)| Some((node, page.ok()?))).collect();
    if pages.is_empty() {
        return Err("cannot be checked: no member answers".to_owned());
    }
    let answered = pages.iter().map(|(node, _)| node.clone()).collect();
    let mut views = Vec::new();
    for (node, page) in pages {
        match page.items.iter().find(|member| member.id.name() == id.name()) {
            Some(member) if member.state == MemberState::Alive => {
                return Err(format!("is alive in the view of {node}: see `distribute doctor`"));
            }
            Some(member) if member.id == *id => views.push((node, member.state)),
            _ => {}
        }
    }
    Ok((answered, views))
}

/// Fails if a node responds to the tool or to a member. A process with other credentials does not count.
async fn check_unresponsive(cluster: &Cluster, name: &NodeName, live: &[NodeName]) -> Result<(), String> {
    let from_here = async {
        cluster.forwarder(name).is_none()
            && matches!(
                cluster.node.connect(name).timeout(cluster.timeout).await,
                Ok(_) | Err(ConnectError::HandshakeTimeout | ConnectError::PeerOverloaded | ConnectError::NameInUse)
            )
    };
    let from_members = each(live.iter().take(WITNESSES).cloned(), async |node| {
        let ping = cluster.ask_within(cluster.timeout + CONNECT_TIME, node, InspectionClient::PING, name.to_string());
        matches!(ping.await, Ok(Ok(_)))
    });
    let (from_here, from_members) = tokio::join!(from_here, from_members);
    let witness = from_members.iter().find(|(_, responds)| *responds).map(|(node, _)| node.as_str());
    match witness.or_else(|| from_here.then_some("this host")) {
        Some(witness) => Err(format!("responds to {witness}: stop its process, or see `distribute doctor`")),
        None => Ok(()),
    }
}
