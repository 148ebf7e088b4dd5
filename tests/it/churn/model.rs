//! The expected state of a cluster under churn: the results that handles reported, and the checks that follow from
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use distribute::groups::Delivery;
use distribute::monitor::{DownReason, Monitor, MonitorTarget};
use distribute::registry::{NameEntry, Registration};
use distribute::{Bytes, MailboxId, Message, NodeId};
use serde::{Deserialize, Serialize};

/// Message of the mailboxes under test.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Event {
    /// Numbered message. Each node generation counts its messages to all mailboxes, in the order of sending.
    Numbered { from: NodeId, number: u64 },
    /// A monitor has fired, with its reason.
    #[serde(skip)]
    Down(u64, DownReason),
}

impl Message for Event {
    const TAG: &'static str = "test.churn";
    const VERSION: u32 = 1;
}

/// Result of one message to one mailbox, as reported to the sender.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum SendResult {
    Accepted,
    Failed,
    /// Result of a broadcast for one mailbox.
    Broadcast(Delivery),
}

impl SendResult {
    /// Returns whether the message was never sent.
    fn is_unsent(self) -> bool {
        match self {
            Self::Accepted | Self::Broadcast(Delivery::Delivered | Delivery::Unconfirmed) => false,
            Self::Failed | Self::Broadcast(_) => true,
        }
    }
}

/// A message that was sent to one or more mailboxes, with the results.
#[derive(Debug)]
pub(super) struct SentMessage {
    pub(super) from: NodeId,
    pub(super) number: u64,
    pub(super) to: Vec<(MailboxId, SendResult)>,
}

/// A monitor and its expected result.
#[derive(Debug)]
pub(super) struct MonitorRecord {
    pub(super) by: MailboxId,
    pub(super) target: MonitorTarget,
    pub(super) until_dead: bool,
    /// The monitor, if it is read as a future. Otherwise the notification arrives in the mailbox `by`.
    pub(super) monitor: Option<Monitor>,
    pub(super) fired: Option<DownReason>,
}

/// A name and a mailbox that requested it. The claim ends when it is rejected or the name is released.
type Claim = (&'static str, MailboxId);

#[derive(Default)]
pub(super) struct Model {
    /// Open mailboxes on running nodes.
    pub(super) open: BTreeSet<MailboxId>,
    /// Number of memberships of each mailbox in each group.
    pub(super) joined: BTreeMap<(&'static str, MailboxId), u32>,
    /// Mailboxes that may own a name.
    pub(super) claims: BTreeSet<Claim>,
    /// All metadata that was ever set for a name.
    pub(super) metadata: BTreeSet<(&'static str, Bytes)>,
    /// Claims that a pending request may remove.
    pub(super) removing: BTreeSet<Claim>,
    /// Successful registrations.
    pub(super) registrations: Vec<(Claim, Registration<Event>)>,
    pub(super) monitors: BTreeMap<u64, MonitorRecord>,
    pub(super) sent: Vec<SentMessage>,
    received: BTreeSet<(NodeId, MailboxId, u64)>,
    last: BTreeMap<(NodeId, MailboxId), u64>,
}

impl Model {
    /// Records a message that a mailbox has received.
    pub(super) fn record_received(&mut self, mailbox_id: &MailboxId, event: Event) {
        match event {
            Event::Numbered { from, number } => {
                let last = self.last.insert((from.clone(), mailbox_id.clone()), number);
                assert!(last.is_none_or(|last| last < number), "{mailbox_id} got {number} of {from} after {last:?}");
                self.received.insert((from, mailbox_id.clone(), number));
            }
            // The mailbox's node is shutting down, so its monitors are no longer tracked.
            Event::Down(..) if !self.open.contains(mailbox_id) => {}
            Event::Down(id, reason) => {
                let record =
                    self.monitors.get_mut(&id).unwrap_or_else(|| panic!("{mailbox_id} has no monitor for {reason:?}"));
                assert_eq!((&record.by, &record.fired), (mailbox_id, &None), "unexpected {reason:?} for {record:?}");
                record.fired = Some(reason);
            }
        }
    }

    /// Polls the monitors that are read as futures.
    pub(super) fn poll(&mut self) {
        let mut context = Context::from_waker(Waker::noop());
        for record in self.monitors.values_mut().filter(|record| record.fired.is_none()) {
            if let Some(monitor) = &mut record.monitor
                && let Poll::Ready(down) = Pin::new(monitor).poll(&mut context)
            {
                assert_eq!(down.target, record.target);
                record.fired = Some(down.reason);
            }
        }
    }

    /// Removes closed mailboxes.
    pub(super) fn close(&mut self, is_closed: impl Fn(&MailboxId) -> bool) {
        self.open.retain(|mailbox_id| !is_closed(mailbox_id));
        self.joined.retain(|(_, mailbox_id), _| !is_closed(mailbox_id));
        self.registrations.retain(|((_, mailbox_id), _)| !is_closed(mailbox_id));
        // A closed mailbox receives no more down notifications.
        self.monitors.retain(|_, record| !is_closed(&record.by));
    }

    /// Checks all invariants. `is_fault_free` is true if there were no faults since the previous check.
    pub(super) fn check(
        &self,
        live: &BTreeSet<NodeId>,
        names: &[NameEntry],
        is_fault_free: bool,
    ) -> Result<(), String> {
        self.check_names(names)?;
        self.check_monitors(live, is_fault_free)?;
        self.check_messages(live, is_fault_free)
    }

    /// Each registered mailbox owns its name or was notified of the loss, and no other mailbox owns a name.
    fn check_names(&self, names: &[NameEntry]) -> Result<(), String> {
        for NameEntry { name, owner, metadata, .. } in names {
            if !self.open.contains(owner) {
                return Err(format!("the owner {owner} of {name} is closed"));
            }
            if !self.claims.iter().any(|(claimed, mailbox_id)| **claimed == **name && mailbox_id == owner) {
                return Err(format!("{owner} owns {name} without a claim"));
            }
            if !self.metadata.iter().any(|(key, value)| **key == **name && value == metadata) {
                return Err(format!("the metadata {metadata:?} of {name} was never set"));
            }
        }
        let mut context = Context::from_waker(Waker::noop());
        for ((name, mailbox_id), registration) in &self.registrations {
            let is_owner = names.iter().any(|entry| *entry.name == **name && entry.owner == *mailbox_id);
            // There may be more registrations than the scheduler lets one task complete at a time.
            let lost = pin!(tokio::task::coop::unconstrained(registration.lost()));
            if !is_owner && lost.poll(&mut context).is_pending() {
                let actual = names.iter().find(|entry| *entry.name == **name);
                return Err(format!("{mailbox_id} lost {name} to {actual:?} without a notification"));
            }
        }
        Ok(())
    }

    /// Each monitor is pending while its target is alive, or has fired with a correct reason.
    fn check_monitors(&self, live: &BTreeSet<NodeId>, is_fault_free: bool) -> Result<(), String> {
        for record in self.monitors.values() {
            let (is_open, node) = match &record.target {
                MonitorTarget::Mailbox(mailbox_id) => (self.open.contains(mailbox_id), mailbox_id.node()),
                MonitorTarget::Node(node) => (live.contains(node), node),
                other => panic!("unexpected target {other:?}"),
            };
            let is_running = live.contains(node);
            let is_expected = match record.fired {
                None => is_open,
                Some(DownReason::Closed | DownReason::NotFound) => !is_open,
                Some(DownReason::Disconnected) => !(record.until_dead || is_fault_free && is_running),
                Some(DownReason::NodeDead) => !(is_fault_free && is_running),
                Some(DownReason::NodeLeft | DownReason::Superseded) => !is_running,
                Some(_) => false,
            };
            if !is_expected {
                return Err(format!("target open: {is_open}, node running: {is_running}, but {record:?}"));
            }
        }
        Ok(())
    }

    /// Each mailbox has received the messages that were reported as delivered, and none that were reported as not sent.
    fn check_messages(&self, live: &BTreeSet<NodeId>, is_fault_free: bool) -> Result<(), String> {
        // Number of the last message from each node to each mailbox that did not arrive, if none has arrived since.
        let mut missing: BTreeMap<(&NodeId, &MailboxId), u64> = BTreeMap::new();
        for SentMessage { from, number, to } in &self.sent {
            for (mailbox_id, result) in to {
                let flow = (from, mailbox_id);
                let was_received = self.received.contains(&(from.clone(), mailbox_id.clone(), *number));
                let both_live = self.open.contains(mailbox_id) && live.contains(from);
                if result.is_unsent() {
                    if was_received {
                        return Err(format!("{mailbox_id} got {number} of {from}, which was {result:?}"));
                    }
                    if is_fault_free && both_live {
                        return Err(format!("{number} of {from} to {mailbox_id} was {result:?} without a fault"));
                    }
                } else if was_received {
                    missing.remove(&flow);
                } else {
                    let gap = missing.insert(flow, *number);
                    // Messages arrive in order. If the previous message was lost with its session, this one may be lost
                    // too.
                    let is_delivered = *result == SendResult::Broadcast(Delivery::Delivered) && gap.is_none();
                    if self.open.contains(mailbox_id) && is_delivered || is_fault_free && both_live {
                        return Err(format!("{number} of {from} was {result:?} and never arrived at {mailbox_id}"));
                    }
                }
            }
        }
        Ok(())
    }

    /// Discards the records that have been checked.
    pub(super) fn discard_checked(&mut self, live: &BTreeSet<NodeId>) {
        self.monitors.retain(|_, record| record.fired.is_none());
        self.sent.clear();
        self.received.clear();
        let open = &self.open;
        self.last.retain(|(from, mailbox_id), _| live.contains(from) && open.contains(mailbox_id));
        self.claims.retain(|(_, mailbox_id)| open.contains(mailbox_id));
    }
}
