//! Follows the group of publishers, and keeps one call to each.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use distribute::groups::{GroupChange, GroupEvent};
use distribute::{Event, MailboxId, NodeId, NodeName, Subscription};
use tokio::sync::watch;
use tokio::task::coop::unconstrained;

use super::call;
use super::state::State;
use crate::protocol::{PUBLISHERS_PREFIX, group};
use crate::task::Task;

pub(super) struct Discovery {
    state: Arc<State>,
    events: Subscription<GroupEvent>,
    /// The task that waits for the events. New subscriptions also read them.
    pub(super) waker: Waker,
    /// A call stays here after its end until its publisher leaves the group, so that it does not start again.
    calls: BTreeMap<MailboxId, Call>,
    /// The node of the newest call with each name.
    nodes: BTreeMap<NodeName, NodeId>,
    /// Number of the events since the last removal of ended calls.
    changes: usize,
}

struct Call {
    /// Whether the group has the publisher.
    is_listed: watch::Sender<bool>,
    _task: Task,
}

impl Call {
    fn is_obsolete(&self) -> bool {
        self.is_listed.is_closed() && !*self.is_listed.borrow()
    }
}

impl Discovery {
    pub(super) fn new(state: Arc<State>) -> Self {
        let events = state.node.groups().subscribe(group(PUBLISHERS_PREFIX, &state.feed));
        Self { state, events, waker: Waker::noop().clone(), calls: BTreeMap::new(), nodes: BTreeMap::new(), changes: 0 }
    }

    /// Applies all changes of the group so far. It is ready when the node has stopped.
    pub(super) fn poll(&mut self) -> Poll<()> {
        loop {
            let event = ready!(pin!(unconstrained(self.events.next())).poll(&mut Context::from_waker(&self.waker)));
            match event {
                Some(Event::Snapshot(members)) => self.on_snapshot(members.into_iter().map(|it| it.mailbox).collect()),
                Some(Event::Change(GroupChange::Joined { member, .. } | GroupChange::Left { member, .. })) => {
                    self.set_listed(member.mailbox, member.count > 0);
                }
                Some(_) => {}
                None => return Poll::Ready(()),
            }
        }
    }

    fn on_snapshot(&mut self, listed: BTreeSet<MailboxId>) {
        let unlisted: Vec<_> = self.calls.keys().filter(|publisher| !listed.contains(publisher)).cloned().collect();
        for publisher in unlisted {
            self.set_listed(publisher, false);
        }
        for publisher in listed {
            self.set_listed(publisher, true);
        }
    }

    fn set_listed(&mut self, publisher: MailboxId, is_listed: bool) {
        // An ended call starts again if its publisher returns after all.
        if let Some(call) = self.calls.get(&publisher).filter(|call| !call.is_obsolete()) {
            call.is_listed.send_replace(is_listed);
            self.state.with_link(&publisher, |link, _| link.is_listed = is_listed);
        } else if is_listed {
            self.start_call(publisher);
        }
        self.changes += 1;
        if self.changes > self.calls.len() / 2 {
            self.remove_obsolete();
        }
    }

    fn start_call(&mut self, publisher: MailboxId) {
        let node = publisher.node();
        let previous = self.nodes.insert(node.name().clone(), node.clone());
        if let Some(previous) = previous.filter(|previous| previous != node) {
            self.end_publishers_of(&previous);
        }
        self.state.with_router(|router| router.add_publisher(publisher.clone()));
        let (is_listed, receiver) = watch::channel(true);
        let _task = Task::spawn(&self.state.node, call::follow(self.state.clone(), publisher.clone(), receiver));
        self.calls.insert(publisher, Call { is_listed, _task });
    }

    /// Ends the publishers that a node has had before its restart, so that their end precedes its new values.
    fn end_publishers_of(&mut self, node: &NodeId) {
        self.calls.retain(|publisher, call| {
            let is_replaced = publisher.node() == node && !*call.is_listed.borrow();
            if is_replaced {
                self.state.with_router(|router| router.remove_publisher(publisher, None));
            }
            !is_replaced
        });
    }

    fn remove_obsolete(&mut self) {
        self.changes = 0;
        self.calls.retain(|_, call| !call.is_obsolete());
        let nodes: BTreeSet<_> = self.calls.keys().map(MailboxId::node).collect();
        self.nodes.retain(|_, node| nodes.contains(node));
    }
}
