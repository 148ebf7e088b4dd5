//! Queries of the live view.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use distribute::inspect::{Activity, InspectionClient, Page, PageRequest};
use distribute::membership::MemberState;
use distribute::{Message, Method, NodeName};

use super::state::{Condition, Counts, Details, LogEvent, Request, Sample, Session, Snapshot};
use crate::cluster::{Cluster, Unanswered, each, is_finished_client};
use crate::output::{Failure, event, natural};

/// Returns the time limit for one node, which is also the delay that a frozen node causes. It is 2 s by default.
fn limit(cluster: &Cluster) -> Duration {
    Duration::from_secs(2).max(cluster.timeout * 2 / 5)
}

/// Asks all members for their counters and methods, and the contact for the events after `last_event`.
pub(super) async fn snapshot(cluster: &Cluster, last_event: Option<String>) -> Result<Snapshot, Failure> {
    let mut members = cluster.members().await?;
    members.retain(|member| !is_finished_client(member));
    let contact = cluster.contact();
    let at = Instant::now();
    let live = members.iter().filter(|member| member.state.is_live()).map(|member| member.id.name().clone());
    let activities = each(live, async |node| {
        let activity = cluster.ask_within(limit(cluster), node, InspectionClient::ACTIVITY, ());
        tokio::join!(activity, first_page(cluster, node, InspectionClient::METHODS))
    });
    let mut request = PageRequest::default();
    request.after = last_event.clone(); // A new contact ignores the position of the previous one.
    let (activities, events) =
        tokio::join!(activities, cluster.ask_within(limit(cluster), &contact, InspectionClient::EVENTS, request));

    let stats = cluster.node.stats();
    let rtts: HashMap<_, _> =
        stats.peers.iter().filter_map(|peer| Some((peer.id.name(), peer.connection?.rtt))).collect();
    let mut activities: HashMap<_, _> = activities.into_iter().collect();
    let nodes = members.into_iter().map(|member| {
        let name = member.id.name().clone();
        let (activity, methods) = activities.remove(&name).unzip();
        let condition = match (member.state, &activity) {
            (MemberState::Alive, Some(Ok(_) | Err(Unanswered::Off))) => Condition::Alive,
            (MemberState::Alive, Some(Err(Unanswered::Draining))) => Condition::Drained,
            (MemberState::Alive, _) => Condition::Silent,
            (MemberState::Suspect, _) => Condition::Suspect,
            (MemberState::Dead, _) => Condition::Dead,
            _ => Condition::Left,
        };
        let counts = activity.and_then(Result::ok).map(counts);
        let rtt = rtts.get(&name).copied().filter(|_| matches!(condition, Condition::Alive | Condition::Drained));
        Sample { name, condition, generation: member.id.generation(), rtt, counts, methods: methods.flatten() }
    });
    let (events, last_event) = events.map_or_else(|_| (Vec::new(), last_event), |page| (page.items, page.next));
    let events = events.iter().map(|item| LogEvent { time: item.time, is_warning: item.warning, text: event(item) });
    Ok(Snapshot { at, contact, nodes: nodes.collect(), events: events.collect(), last_event })
}

fn counts(activity: Activity) -> Counts {
    Counts {
        messages_sent: activity.messages_sent as f64,
        messages_received: activity.messages_received as f64,
        calls_made: activity.calls_made as f64,
        calls_handled: activity.calls_handled as f64,
        errors: activity.errors as f64,
        unread: activity.unread_messages as f64,
        blocked: activity.blocked as f64,
    }
}

/// Asks the nodes on the screen for the first pages of their sessions, names and actors.
pub(super) async fn details(cluster: &Cluster, request: Request) -> Details {
    let sessions = each(request.sessions.clone(), async |node| sessions(cluster, node).await).await;
    let sessions = sessions.into_iter().filter_map(|(node, sessions)| Some((node, sessions?))).collect();
    let mut details = Details { sessions, request, ..Details::default() };
    if let Some(node) = &details.request.selected {
        let names = first_page(cluster, node, InspectionClient::NAMES).await.unwrap_or_default();
        details.names = names.into_iter().map(|name| name.name).collect();
        let mut mailboxes = first_page(cluster, node, InspectionClient::MAILBOXES).await.unwrap_or_default();
        mailboxes.sort_by_key(|mailbox| std::cmp::Reverse(mailbox.unread));
        let actors = mailboxes.iter().filter_map(|mailbox| {
            // The name of the type, without its module and parameters.
            let actor = mailbox.actor.as_ref()?.split('<').next()?.rsplit("::").next()?;
            Some(if mailbox.unread == 0 { actor.to_owned() } else { format!("{actor}, {} unread", mailbox.unread) })
        });
        details.actors = actors.collect();
    }
    details
}

/// Returns the sessions of a node with members: first the blocked ones, then the connected ones.
async fn sessions(cluster: &Cluster, node: &NodeName) -> Option<Vec<Session>> {
    let sessions = first_page(cluster, node, InspectionClient::SESSIONS).await?;
    let sessions = sessions.iter().filter(|session| session.state.is_some()).map(|session| Session {
        peer: session.peer.name().clone(),
        rtt: session.rtt,
        is_blocked: session.blocked > 0,
        is_relayed: session.relay_reason.is_some(),
    });
    let mut sessions: Vec<_> = sessions.collect();
    sessions.sort_by_cached_key(|session| (!session.is_blocked, session.rtt.is_none(), natural(&session.peer)));
    Some(sessions)
}

async fn first_page<T: Message>(
    cluster: &Cluster,
    node: &NodeName,
    method: Method<PageRequest, Page<T>>,
) -> Option<Vec<T>> {
    let mut request = PageRequest::default();
    request.owner = Some(node.clone());
    Some(cluster.ask_within(limit(cluster), node, method, request).await.ok()?.items)
}
