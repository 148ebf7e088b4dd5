//! Monitoring of mailboxes and nodes: notifies when they end.
//!
//! A node sends one request for each remote mailbox that its own mailboxes or tasks monitor, and receives one
//! notification. It then notifies its own monitors. When a session ends or a member dies, all affected monitors are
//! notified as well.
//!
//! | Event | Reason |
//! |---|---|
//! | the target's node reports that the mailbox is gone | as reported |
//! | the session with that node ends or cannot start | `Disconnected`, unless the monitor survives lost sessions |
//! | the node left, is dead, or has a newer generation | `NodeLeft`, `NodeDead`, `Superseded` |
//!
//! A monitor that continues without a session is transferred to the next session. Its node is redialled as long as it
//! is a live member.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::id::{MailboxId, NodeId, NodeName};
use crate::util::trees::IntoTree;
use crate::wire::directory::Text;
use crate::wire::directory::monitor::{DeliveryPoint, MailboxEnd, MonitorFrame as Frame};

/// Target of a monitor.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Target {
    Mailbox(MailboxId),
    /// One generation of a node.
    Node(NodeId),
}

/// Number of a monitor. Numbers are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct MonitorId(pub(crate) u64);

#[derive(Clone, Debug)]
pub(crate) enum Input {
    Start {
        monitor: MonitorId,
        target: Target,
        /// Mailbox of this node that receives the down notification, after all messages that the target's node sent to
        /// it before.
        mailbox: Option<u64>,
        /// Whether the monitor survives the loss of the session, and ends only when the target is gone for certain.
        until_dead: bool,
    },
    Cancel {
        monitor: MonitorId,
    },
    /// A tracked mailbox of this node closed.
    Closed {
        serial: u64,
        gone: MailboxEnd,
        /// Reason of the failure, if the mailbox was closed because its owner failed.
        reason: Option<Text>,
    },
    Frame {
        from: NodeId,
        frame: Frame,
    },
    /// A session with the peer started.
    SessionUp {
        peer: NodeId,
    },
    /// The session ended, for the reason that this node knows.
    SessionDown {
        peer: NodeId,
        reason: DownReason,
    },
    DialFailed {
        peer: NodeName,
    },
    /// This generation of a node is a live member.
    Live {
        node: NodeId,
    },
    /// Membership reports the end of this generation.
    Ended {
        node: NodeId,
        reason: DownReason,
    },
}

/// Reason why a monitored mailbox or node is down.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "reason")]
pub enum DownReason {
    /// The mailbox was closed.
    #[doc(alias = "normal")]
    Closed,
    /// The mailbox was closed by a panic of the task that held it.
    Panicked,
    /// The mailbox was closed with this error, by [`Mailbox::fail`](crate::Mailbox::fail) or by an actor. The text has
    /// at most [`MAX_FAILURE_REASON_LEN`](crate::limits::MAX_FAILURE_REASON_LEN) bytes.
    Failed(Arc<str>),
    /// The mailbox does not exist or has already closed, or the name has no owner.
    #[doc(alias = "noproc")]
    NotFound,
    /// The session with the target's node ended or could not be established. The target may still be running.
    #[doc(alias = "noconnection")]
    Disconnected,
    /// The target's node left the cluster gracefully.
    NodeLeft,
    /// The target's node was declared dead, or it is not a member and cannot be reached.
    #[doc(alias = "nodedown")]
    NodeDead,
    /// The target belongs to an earlier generation of its node.
    Superseded,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// Send a frame. Frames of one session must be sent in the order of these outputs. The delivery points of `Down`
    /// contain only the mailboxes; the session fills in the message numbers.
    Send {
        to: NodeId,
        frame: Frame,
    },
    /// Open a session with this node. [`Input::SessionUp`] or [`Input::DialFailed`] follows.
    Dial {
        peer: NodeName,
    },
    /// A mailbox of this node is now monitored: report [`Input::Closed`] when it closes, or at once if it is already
    /// closed.
    Track {
        serial: u64,
    },
    Event(Event),
    /// The peer exceeded its limit of monitors.
    Violation {
        peer: NodeId,
    },
}

/// Event for the handles of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The monitor has ended. With a delivery point, the notification is delivered after the messages below that number
    /// in the flow from that peer.
    Down { monitor: MonitorId, reason: DownReason, delivery_point: Option<(NodeId, u64)> },
    /// Number of active monitors for mailboxes or the generation of this peer, sent after each change. While it is
    /// above zero, the connection to the peer is checked with pings.
    CountChanged { peer: NodeId, monitors: usize },
}

/// Delay before the node of a monitor without a session is dialled again.
const REDIAL_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of ended generations that are remembered with their reasons. The end of a forgotten generation is
/// detected by dialling.
const MAX_ENDED_NODES: usize = 1024;

/// Limit for the monitors of all peers together, as a multiple of the limit for one peer.
const TOTAL_MONITORS_FACTOR: usize = 8;

/// State machine for the monitors of one node, and for the monitors that other nodes have on its mailboxes.
#[derive(Debug)]
pub(crate) struct Monitors {
    id: NodeId,
    /// Maximum number of monitors that one peer may have on this node.
    max_monitors: usize,
    monitors: BTreeMap<MonitorId, MonitorEntry>,
    /// Monitors by the node generation of their targets.
    nodes: BTreeMap<NodeId, NodeMonitors>,
    /// Mailboxes of this node that peers monitor.
    peers: BTreeMap<NodeId, PeerMonitors>,
    /// Total number of monitors of all peers.
    peer_monitor_count: usize,
    /// Nodes that monitor each mailbox of this node. This node's own id stands for all of its local monitors.
    observers: BTreeMap<u64, BTreeSet<NodeId>>,
    sessions: BTreeMap<NodeName, NodeId>,
    /// Live members.
    live: BTreeMap<NodeName, NodeId>,
    ended: EndedNodes,
    /// Pending dials.
    dialling: BTreeSet<NodeName>,
    redial: Option<Instant>,
    /// Peers whose number of monitors has changed since it was last reported.
    changed: BTreeSet<NodeId>,
    outputs: VecDeque<Output>,
}

#[derive(Debug)]
struct MonitorEntry {
    target: Target,
    mailbox: Option<u64>,
    until_dead: bool,
}

impl MonitorEntry {
    fn node(&self) -> &NodeId {
        match &self.target {
            Target::Mailbox(mailbox_id) => mailbox_id.node(),
            Target::Node(node) => node,
        }
    }
}

/// This node's monitors of one node generation.
#[derive(Debug, Default)]
struct NodeMonitors {
    count: usize,
    of_node: BTreeSet<MonitorId>,
    mailboxes: BTreeMap<u64, MonitoredMailbox>,
}

/// This node's monitors of one mailbox.
#[derive(Debug, Default)]
struct MonitoredMailbox {
    /// Set when the mailbox is known to be gone, while responses for some mailboxes of this node are still pending.
    gone: Option<DownReason>,
    /// Reason of the failure, which arrives before the notification that the mailbox is gone.
    failure: Option<Text>,
    /// Monitors by the mailbox that receives the notification. The peer receives one request for each.
    monitors: BTreeMap<Option<u64>, BTreeSet<MonitorId>>,
}

/// Monitors of one peer.
#[derive(Debug, Default)]
struct PeerMonitors {
    count: usize,
    /// Monitored mailboxes, and the peer's mailboxes that receive the notification.
    mailboxes: BTreeMap<u64, BTreeSet<Option<u64>>>,
}

/// Reasons why the most recently ended generations are down.
#[derive(Debug, Default)]
struct EndedNodes {
    reasons: HashMap<NodeId, DownReason>,
    order: VecDeque<NodeId>,
}

impl EndedNodes {
    fn insert(&mut self, node: NodeId, reason: DownReason) {
        if self.reasons.insert(node.clone(), reason).is_none() {
            self.order.push_back(node);
            if self.order.len() > MAX_ENDED_NODES {
                let oldest = self.order.pop_front();
                oldest.map(|oldest| self.reasons.remove(&oldest));
            }
        }
    }

    fn remove(&mut self, node: &NodeId) {
        if self.reasons.remove(node).is_some() {
            self.order.retain(|ended| ended != node);
        }
    }
}

impl DownReason {
    /// Returns the reason for the end of a mailbox. Only a mailbox that was closed can have failed.
    fn from_end(end: MailboxEnd, failure: Option<Text>) -> Self {
        match (end, failure) {
            (MailboxEnd::Closed, Some(failure)) => Self::Failed(failure),
            (MailboxEnd::Closed, None) => Self::Closed,
            (MailboxEnd::Panicked, _) => Self::Panicked,
            (MailboxEnd::NotFound, _) => Self::NotFound,
        }
    }
}

impl Monitors {
    /// Creates the state machine. Each peer may have up to `max_monitors` monitors on mailboxes of this node. This
    /// node's own monitors are limited by the tasks that wait for them.
    pub(crate) fn new(id: NodeId, max_monitors: usize) -> Self {
        Self {
            id,
            max_monitors,
            monitors: BTreeMap::new(),
            nodes: BTreeMap::new(),
            peers: BTreeMap::new(),
            peer_monitor_count: 0,
            observers: BTreeMap::new(),
            sessions: BTreeMap::new(),
            live: BTreeMap::new(),
            ended: EndedNodes::default(),
            dialling: BTreeSet::new(),
            redial: None,
            changed: BTreeSet::new(),
            outputs: VecDeque::new(),
        }
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.redial
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.redial.is_none_or(|due| due > now) {
            return;
        }
        self.redial = None;
        let waiting = self.nodes.keys().map(NodeId::name).filter(|name| !self.sessions.contains_key(*name));
        let waiting: BTreeSet<_> = waiting.filter(|name| *name != self.id.name()).cloned().into_tree();
        for name in waiting {
            self.dial(name);
        }
    }

    pub(crate) fn handle(&mut self, input: Input, now: Instant) {
        match input {
            Input::Start { monitor, target, mailbox, until_dead } => {
                self.add(monitor, MonitorEntry { target, mailbox, until_dead });
            }
            Input::Cancel { monitor } => self.cancel(monitor),
            Input::Closed { serial, gone, reason } => self.on_closed(serial, gone, reason),
            Input::Frame { from, frame } if self.has_session(&from) => self.on_frame(from, frame),
            Input::Frame { .. } => {}
            Input::SessionUp { peer } => self.on_session_up(peer, now),
            Input::SessionDown { peer, reason } => self.on_session_down(&peer, reason, now),
            Input::DialFailed { peer } => self.on_dial_failed(&peer, now),
            Input::Live { node } => self.on_live(node),
            Input::Ended { node, reason } => self.on_node_ended(node, reason),
        }
        for peer in std::mem::take(&mut self.changed) {
            if self.has_session(&peer) {
                let monitors = self.nodes.get(&peer).map_or(0, |monitors| monitors.count);
                self.outputs.push_back(Output::Event(Event::CountChanged { peer, monitors }));
            }
        }
    }

    // Monitors of this node.

    fn add(&mut self, id: MonitorId, monitor: MonitorEntry) {
        if let Some(reason) = self.known_reason(&monitor) {
            return self.send_down(id, reason, None);
        }
        let node = monitor.node().clone();
        let recipient = monitor.mailbox;
        let monitors = self.nodes.entry(node.clone()).or_default();
        let mut is_first = false;
        if let Target::Mailbox(mailbox_id) = &monitor.target {
            let mailbox = monitors.mailboxes.entry(mailbox_id.serial()).or_default();
            if let Some(reason) = mailbox.gone.clone().filter(|_| recipient.is_none()) {
                return self.send_down(id, reason, None);
            }
            let monitors = mailbox.monitors.entry(recipient).or_default();
            is_first = monitors.is_empty();
            monitors.insert(id);
        } else {
            monitors.of_node.insert(id);
        }
        monitors.count += 1;
        let serial = match &monitor.target {
            Target::Mailbox(mailbox_id) => Some(mailbox_id.serial()),
            Target::Node(_) => None,
        };
        self.monitors.insert(id, monitor);
        if node == self.id {
            if let Some(serial) = serial {
                self.track(serial, node);
            }
        } else if self.has_session(&node) {
            if let Some(serial) = serial.filter(|_| is_first) {
                self.send(&node, Frame::Start { serial, mailbox: recipient });
            }
            self.changed.insert(node);
        } else if !self.sessions.contains_key(node.name()) {
            self.dial(node.name().clone());
        }
    }

    fn cancel(&mut self, id: MonitorId) {
        let Some((monitor, is_last)) = self.remove(id) else { return };
        if let Target::Mailbox(mailbox_id) = &monitor.target
            && is_last
            && self.has_session(mailbox_id.node())
        {
            self.send(mailbox_id.node(), Frame::Stop { serial: mailbox_id.serial(), mailbox: monitor.mailbox });
        }
    }

    /// Returns the reason if the target is already known to be down.
    fn known_reason(&self, monitor: &MonitorEntry) -> Option<DownReason> {
        let node = monitor.node();
        if node.name() == self.id.name() {
            return (*node != self.id).then_some(DownReason::Superseded);
        }
        let session = self.sessions.get(node.name());
        if session == Some(node) {
            return None;
        }
        // The session of an earlier generation may not have ended yet. It says nothing about the later generation.
        let has_other_session = session.is_some();
        let mut known = session.into_iter().chain(self.live.get(node.name()));
        let is_superseded = known.any(|known| known.is_later_than(node));
        match self.ended.reasons.get(node) {
            _ if is_superseded => Some(DownReason::Superseded),
            Some(reason) => Some(reason.clone()),
            None => (has_other_session && !monitor.until_dead).then_some(DownReason::Disconnected),
        }
    }

    /// Removes a monitor from all tables, and returns whether it was the last one with its target and recipient.
    fn remove(&mut self, id: MonitorId) -> Option<(MonitorEntry, bool)> {
        let monitor = self.monitors.remove(&id)?;
        let node = monitor.node().clone();
        let mut is_last = false;
        let mut unmonitored_serial = None;
        if let Some(monitors) = self.nodes.get_mut(&node) {
            monitors.count -= 1;
            monitors.of_node.remove(&id);
            if let Target::Mailbox(mailbox_id) = &monitor.target
                && let Some(mailbox) = monitors.mailboxes.get_mut(&mailbox_id.serial())
            {
                if let Some(monitors) = mailbox.monitors.get_mut(&monitor.mailbox) {
                    monitors.remove(&id);
                    is_last = monitors.is_empty();
                }
                if is_last {
                    mailbox.monitors.remove(&monitor.mailbox);
                }
                if mailbox.monitors.is_empty() {
                    monitors.mailboxes.remove(&mailbox_id.serial());
                    unmonitored_serial = Some(mailbox_id.serial());
                }
            }
            if monitors.count == 0 {
                self.nodes.remove(&node);
            }
        }
        if let Some(serial) = unmonitored_serial.filter(|_| node == self.id) {
            self.untrack(serial, &node);
        }
        self.changed.insert(node);
        Some((monitor, is_last))
    }

    fn end(&mut self, id: MonitorId, reason: DownReason, delivery_point: Option<(NodeId, u64)>) {
        if self.remove(id).is_some() {
            self.send_down(id, reason, delivery_point);
        }
    }

    /// Ends the selected monitors of a node generation. If a mailbox is known to be gone, its own reason is reported.
    fn end_matching(&mut self, node: &NodeId, reason: DownReason, should_end: impl Fn(&MonitorEntry) -> bool) {
        let Some(monitors) = self.nodes.get(node) else { return };
        let of_mailboxes = monitors.mailboxes.values().flat_map(|mailbox| {
            let ids = mailbox.monitors.values().flatten();
            ids.map(|id| (*id, mailbox.gone.clone()))
        });
        let all = monitors.of_node.iter().map(|id| (*id, None)).chain(of_mailboxes);
        let ending = all.filter(|(id, gone)| gone.is_some() || self.monitors.get(id).is_some_and(&should_end));
        for (id, gone) in ending.collect::<Vec<_>>() {
            self.end(id, gone.unwrap_or_else(|| reason.clone()), None);
        }
    }

    fn end_all(&mut self, node: &NodeId, reason: DownReason) {
        self.end_matching(node, reason, |_| true);
    }

    fn send_down(&mut self, monitor: MonitorId, reason: DownReason, delivery_point: Option<(NodeId, u64)>) {
        self.outputs.push_back(Output::Event(Event::Down { monitor, reason, delivery_point }));
    }

    /// Returns the monitored generations of a node name.
    fn generations_of(&self, name: &NodeName) -> Vec<NodeId> {
        let all = NodeId::new(name.clone(), 0)..=NodeId::new(name.clone(), u64::MAX);
        self.nodes.range(all).map(|(node, _)| node.clone()).collect()
    }

    // Monitors on mailboxes of this node.

    /// Registers a node as a monitor of a mailbox of this node.
    fn track(&mut self, serial: u64, peer: NodeId) {
        let observers = self.observers.entry(serial).or_default();
        let is_first = observers.is_empty();
        observers.insert(peer);
        if is_first {
            self.outputs.push_back(Output::Track { serial });
        }
    }

    fn untrack(&mut self, serial: u64, peer: &NodeId) {
        if let Some(observers) = self.observers.get_mut(&serial) {
            observers.remove(peer);
            if observers.is_empty() {
                self.observers.remove(&serial);
            }
        }
    }

    fn on_closed(&mut self, serial: u64, gone: MailboxEnd, reason: Option<Text>) {
        for peer in self.observers.remove(&serial).unwrap_or_default() {
            if peer == self.id {
                let monitors = self.nodes.get(&peer);
                let mailbox = monitors.and_then(|monitors| monitors.mailboxes.get(&serial));
                let ids: Vec<_> =
                    mailbox.into_iter().flat_map(|mailbox| mailbox.monitors.values().flatten().copied()).collect();
                for id in ids {
                    self.end(id, DownReason::from_end(gone, reason.clone()), None);
                }
                continue;
            }
            let Some(peer_monitors) = self.peers.get_mut(&peer) else { continue };
            let recipients = peer_monitors.mailboxes.remove(&serial).unwrap_or_default();
            peer_monitors.count -= recipients.len();
            self.peer_monitor_count -= recipients.len();
            if peer_monitors.count == 0 {
                self.peers.remove(&peer);
            }
            if let Some(reason) = reason.clone() {
                self.send(&peer, Frame::Failed { serial, reason });
            }
            let delivery_points =
                recipients.into_iter().flatten().map(|mailbox| DeliveryPoint { mailbox, number: 0 }).collect();
            self.send(&peer, Frame::Down { serial, gone, delivery_points });
        }
    }

    fn on_frame(&mut self, from: NodeId, frame: Frame) {
        match frame {
            Frame::Start { serial, mailbox } => {
                let peer_monitors = self.peers.entry(from.clone()).or_default();
                if peer_monitors.mailboxes.get(&serial).is_some_and(|recipients| recipients.contains(&mailbox)) {
                    return;
                }
                if peer_monitors.count >= self.max_monitors {
                    return self.outputs.push_back(Output::Violation { peer: from });
                }
                peer_monitors.count += 1;
                peer_monitors.mailboxes.entry(serial).or_default().insert(mailbox);
                self.peer_monitor_count += 1;
                self.track(serial, from);
                self.limit_monitors();
            }
            Frame::Stop { serial, mailbox } => {
                let Some(peer_monitors) = self.peers.get_mut(&from) else { return };
                // The notification and this request may have crossed on the way.
                let Some(recipients) = peer_monitors.mailboxes.get_mut(&serial) else { return };
                let removed = usize::from(recipients.remove(&mailbox));
                peer_monitors.count -= removed;
                self.peer_monitor_count -= removed;
                if recipients.is_empty() {
                    peer_monitors.mailboxes.remove(&serial);
                    if peer_monitors.count == 0 {
                        self.peers.remove(&from);
                    }
                    self.untrack(serial, &from);
                }
            }
            Frame::Down { serial, gone, delivery_points } => self.on_down(&from, serial, gone, &delivery_points),
            Frame::Failed { serial, reason } => {
                let monitors = self.nodes.get_mut(&from);
                if let Some(mailbox) = monitors.and_then(|monitors| monitors.mailboxes.get_mut(&serial)) {
                    mailbox.failure = Some(reason);
                }
            }
        }
    }

    /// Enforces the limit for all peers: the peer with the most monitors is dropped.
    fn limit_monitors(&mut self) {
        if self.peer_monitor_count > self.max_monitors.saturating_mul(TOTAL_MONITORS_FACTOR) {
            let largest =
                self.peers.iter().max_by_key(|(_, peer_monitors)| peer_monitors.count).map(|(peer, _)| peer.clone());
            self.outputs.extend(largest.map(|peer| Output::Violation { peer }));
        }
    }

    /// Handles the notification that a peer's mailbox is gone. The monitors may already have been removed, if the peer
    /// had not read that yet.
    fn on_down(&mut self, from: &NodeId, serial: u64, gone: MailboxEnd, delivery_points: &[DeliveryPoint]) {
        let monitors = self.nodes.get_mut(from);
        let Some(mailbox) = monitors.and_then(|monitors| monitors.mailboxes.get_mut(&serial)) else { return };
        // The peer sends another response to requests that arrive after this one was sent.
        let failure = mailbox.failure.take();
        let reason = mailbox.gone.get_or_insert_with(|| DownReason::from_end(gone, failure)).clone();
        let immediate = mailbox.monitors.get(&None).into_iter().flatten().map(|id| (*id, None));
        let ordered = delivery_points.iter().flat_map(|delivery_point| {
            let ids = mailbox.monitors.get(&Some(delivery_point.mailbox)).into_iter().flatten();
            ids.map(|id| (*id, Some((from.clone(), delivery_point.number))))
        });
        for (id, delivery_point) in immediate.chain(ordered).collect::<Vec<_>>() {
            self.end(id, reason.clone(), delivery_point);
        }
    }

    // Sessions and members.

    fn has_session(&self, node: &NodeId) -> bool {
        self.sessions.get(node.name()) == Some(node)
    }

    fn dial(&mut self, peer: NodeName) {
        if self.dialling.insert(peer.clone()) {
            self.outputs.push_back(Output::Dial { peer });
        }
    }

    fn send(&mut self, to: &NodeId, frame: Frame) {
        self.outputs.push_back(Output::Send { to: to.clone(), frame });
    }

    fn on_session_up(&mut self, peer: NodeId, now: Instant) {
        if let Some(old) = self.sessions.get(peer.name()).filter(|old| **old != peer).cloned() {
            self.on_session_down(&old, DownReason::Superseded, now);
        }
        self.dialling.remove(peer.name());
        self.ended.remove(&peer);
        // This generation supersedes the others of the same name.
        for other in self.generations_of(peer.name()).into_iter().filter(|other| *other != peer) {
            self.end_all(&other, DownReason::Superseded);
        }
        if let Some(monitors) = self.nodes.get(&peer) {
            for (serial, mailbox) in &monitors.mailboxes {
                let frames =
                    mailbox.monitors.keys().map(|recipient| Frame::Start { serial: *serial, mailbox: *recipient });
                self.outputs.extend(frames.map(|frame| Output::Send { to: peer.clone(), frame }));
            }
            self.changed.insert(peer.clone());
        }
        self.sessions.insert(peer.name().clone(), peer);
    }

    fn on_session_down(&mut self, peer: &NodeId, reason: DownReason, now: Instant) {
        if !self.has_session(peer) {
            return;
        }
        self.sessions.remove(peer.name());
        let peer_monitors = self.peers.remove(peer).unwrap_or_default();
        self.peer_monitor_count -= peer_monitors.count;
        for serial in peer_monitors.mailboxes.into_keys() {
            self.untrack(serial, peer);
        }
        if reason != DownReason::Disconnected {
            self.ended.insert(peer.clone(), reason.clone());
        }
        let reason = self.ended.reasons.get(peer).cloned().unwrap_or(reason);
        let is_lost = reason == DownReason::Disconnected;
        self.end_matching(peer, reason, |monitor| !is_lost || !monitor.until_dead);
        self.redial_for(peer.name(), now);
    }

    fn on_dial_failed(&mut self, peer: &NodeName, now: Instant) {
        self.dialling.remove(peer);
        if self.sessions.contains_key(peer) {
            return;
        }
        for node in self.generations_of(peer) {
            self.end_matching(&node, DownReason::Disconnected, |monitor| !monitor.until_dead);
            if self.live.get(peer) != Some(&node) {
                self.end_all(&node, DownReason::NodeDead);
            }
        }
        self.redial_for(peer, now);
    }

    /// Redials a node for monitors that continue without a session.
    fn redial_for(&mut self, peer: &NodeName, now: Instant) {
        if !self.generations_of(peer).is_empty() {
            self.redial.get_or_insert(now + REDIAL_DELAY);
        }
    }

    fn on_live(&mut self, node: NodeId) {
        if node.name() == self.id.name() || self.live.get(node.name()).is_some_and(|known| known.is_later_than(&node)) {
            return;
        }
        self.ended.remove(&node);
        for earlier in self.generations_of(node.name()).into_iter().filter(|other| node.is_later_than(other)) {
            self.end_all(&earlier, DownReason::Superseded);
        }
        self.live.insert(node.name().clone(), node);
    }

    fn on_node_ended(&mut self, node: NodeId, reason: DownReason) {
        if node.name() == self.id.name() {
            return;
        }
        if self.live.get(node.name()) == Some(&node) {
            self.live.remove(node.name());
        }
        // While there is a session, earlier messages of the node may still be in transit.
        let has_session = self.has_session(&node);
        self.end_matching(&node, reason.clone(), |monitor| monitor.mailbox.is_none() || !has_session);
        self.ended.insert(node, reason);
    }
}

#[cfg(test)]
impl Monitors {
    /// Number of entries held for monitors of this node and of other nodes.
    pub(crate) fn entry_count(&self) -> usize {
        let tables = [&self.monitors.len(), &self.nodes.len(), &self.peers.len(), &self.observers.len()];
        tables.into_iter().sum::<usize>() + self.dialling.len() + self.changed.len()
    }
}

#[cfg(test)]
mod tests;
