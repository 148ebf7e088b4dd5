//! The groups through which members find the gate of a guest.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::api::groups::Groups;
use crate::api::message::mailbox::Mailbox;
use crate::event_log::target;
use crate::id::NodeName;
use crate::names::{Group, MAX_NAME_LEN};
use crate::shared::Shared;
use crate::util::tasks::SpawnBoxed;
use crate::views::groups::{GroupChange, GroupEvent};
use crate::views::sessions::{SessionChange, SessionEvent};
use crate::views::subscription::Event;
use crate::wire::CloseCode;

/// Start of the name of each [`group`] of a guest. The name of the guest follows it.
///
/// Requires the feature `guests`.
pub const GROUP_PREFIX: &str = "distribute.guests/";

/// Time for a guest that has appeared at another gate to respond here, in addition to two round trips.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Time within which the other gate ends a stale session, or its member is declared dead.
const SETTLING_TIME: Duration = Duration::from_secs(60);

/// Returns the group that a member is in while a guest is connected to its gate. Call it to reach that member, or
/// [subscribe](crate::groups::Groups::subscribe) to it to learn whether the guest is online.
///
/// Requires the feature `guests`.
///
/// While the guest is offline, the group is empty, and a call to it fails with `NotFound`. After a guest has vanished
/// without closing its connection, that takes up to a minute. The group has two members for about 2 s after the guest
/// has moved to another gate.
pub fn group(guest: &NodeName) -> Group<()> {
    let mut name = format!("{GROUP_PREFIX}{guest}");
    // No guest has such a long name.
    while name.len() > MAX_NAME_LEN {
        name.pop();
    }
    Group::parse(name).expect("a node name has no control characters")
}

struct Presence {
    gate: Arc<Shared>,
    /// The groups and a mailbox of the member.
    groups: Groups,
    mailbox: Mailbox<()>,
    present: HashSet<NodeName>,
    checks: JoinSet<()>,
}

pub(super) async fn run(gate: Arc<Shared>, groups: Groups, mailbox: Mailbox<()>) {
    let mut sessions = gate.events.subscribe();
    let mut joins = groups.subscribe_all();
    let mut presence = Presence { gate, groups, mailbox, present: HashSet::new(), checks: JoinSet::new() };
    loop {
        tokio::select! {
            biased;
            Some(_) = presence.checks.join_next() => {}
            event = sessions.next() => match event {
                Some(event) => presence.on_session_event(event),
                None => return,
            },
            Some(event) = joins.next() => presence.on_group_event(event),
            message = presence.mailbox.recv() => if message.is_none() {
                // The member has stopped without a drain.
                return presence.gate.stop_now();
            },
        }
    }
}

impl Presence {
    fn on_session_event(&mut self, event: SessionEvent) {
        match event {
            Event::Change(SessionChange::Up(node) | SessionChange::Down { node, .. }) => self.update(node.name()),
            Event::Snapshot(nodes) => {
                for guest in self.present.clone().iter().chain(nodes.iter().map(|node| node.name())) {
                    self.update(guest);
                }
            }
            _ => {}
        }
    }

    fn update(&mut self, guest: &NodeName) {
        let grant = self.gate.session(guest).and_then(|session| session.grant.clone());
        if grant.is_none_or(|grant| grant.only_inspects()) {
            if self.present.remove(guest) {
                let _ = self.groups.leave(group(guest), &self.mailbox);
            }
        } else if self.present.insert(guest.clone())
            && let Err(error) = self.groups.join(group(guest), &self.mailbox)
        {
            tracing::warn!(target: target::NODE, %guest, error = error.to_string(), "cannot join the group of a guest");
        }
    }

    fn on_group_event(&mut self, event: GroupEvent) {
        let members = match event {
            Event::Change(GroupChange::Joined { member, .. }) => vec![member],
            Event::Snapshot(members) => members,
            _ => return,
        };
        for member in members {
            if let Some(Ok(guest)) = member.group.strip_prefix(GROUP_PREFIX).map(NodeName::parse)
                && member.mailbox != self.mailbox.id()
                && self.present.contains(&guest)
            {
                self.checks.spawn_boxed(check_session(self.gate.clone(), self.groups.clone(), guest));
            }
        }
    }
}

/// Ends the session of a guest that has moved to another gate.
async fn check_session(gate: Arc<Shared>, groups: Groups, guest: NodeName) {
    let Some(session) = gate.session(&guest) else { return };
    if gate.ping(&guest, PING_TIMEOUT + 2 * session.rtt()).await.is_err() {
        if let Some(connection) = session.connection() {
            connection.close(CloseCode::LIVENESS_TIMEOUT);
        }
        return;
    }
    sleep(SETTLING_TIME).await;
    if !session.is_ended() && groups.count(group(&guest)) > 1 {
        let log = &groups.shared().event_log;
        tracing::warn!(target: target::TRUST, %guest, "guest is connected to two gates; its credential may be copied");
        log.remember(true, "guest is connected to two gates", &guest, &"its credential may be copied");
    }
}
