//! Connections to outbound-only nodes, arranged by their relays.
//!
//! ```text
//! requester             relay            outbound-only node
//!    |-- RelayRequest ---->|-- RelayRequest ---->|
//!    |<-- RelayResponse ---|<-- RelayResponse ---|
//!    |<-------------- dials ---------------------|   call-back, if the requester can be dialled
//!    |--------------- dials --------------------->|   otherwise, through relays to which both are connected
//! ```
//!
//! The requester asks one relay after the other, and does not wait long for a response. A relay forwards the frames
//! between connected peers only, keeps no connection open for them, and limits the requests of each peer. An
//! outbound-only node dials only live members, at the addresses that they advertise.
//!
//! The same requests open relays to a member whose direct path has failed: see [`Input::Offer`].

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::id::{NodeId, NodeName};
use crate::proto::deadlines::Deadlines;
use crate::wire::membership::ShortId;
use crate::wire::{ControlFrame, RelayMode, RelayStatus};

/// Time without a response after which the next relay is asked too.
const NEXT_RELAY_AFTER: Duration = Duration::from_secs(1);

/// Least value of [`CallBacks::step_timeout`].
const MIN_STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// Minimum interval between two requests of one node for the same peer.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which the relays of a new member are asked, while it may still be connecting to them.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Time for which a relay forwards the response to a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of requests that a relay remembers, in total and for each requester.
const MAX_FORWARDED: usize = 4096;
const FORWARDED_PER_NODE: usize = 256;

/// Maximum number of remembered new members.
const MAX_JOINING: usize = 256;

/// Number of requests that each peer may have beyond [`MAX_FORWARDED`], so that other peers cannot lock it out.
const RESERVED_PER_NODE: usize = 8;

#[derive(Clone, Debug)]
pub(crate) enum Input {
    /// A connection to an outbound-only peer is needed. [`Output::Failed`] follows, unless the peer connects or
    /// [`Output::DialRelayed`] was returned.
    Connect {
        peer: NodeId,
        /// The relays of the peer without this node, and whether each forwards packets.
        relays: Vec<(NodeId, bool)>,
    },
    /// Like [`Input::Connect`], for a peer whose call-back would not arrive.
    ConnectRelayed { peer: NodeId, relays: Vec<(NodeId, bool)> },
    /// This relay has just reached a member whose direct path has failed. [`Output::Bypass`] follows if both agree.
    Offer { peer: NodeId, relay: NodeId },
    /// Report the new address of this node to a peer, through these relays of the peer.
    AddressChanged { peer: NodeId, address: SocketAddr, relays: Vec<NodeId> },
    /// An outbound-only member has joined or returned.
    Joined { peer: NodeName },
    /// A peer is connected.
    Connected { peer: NodeId },
    /// A peer is not connected any more.
    Disconnected { peer: NodeId },
    /// A dial failed.
    DialFailed { peer: NodeName },
    /// A request or response arrived from a connected peer.
    Frame {
        sender: NodeId,
        frame: ControlFrame,
        /// The live member that the frame names as its origin, and whether it can be dialled.
        origin: Option<(NodeId, bool)>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// Send a frame to a connected peer.
    Send { to: NodeId, frame: ControlFrame },
    /// Dial a relay, or a node that asked for a call-back. `urgent` skips the backoff.
    Dial { peer: NodeName, urgent: bool },
    /// Dial an outbound-only peer through this relay.
    DialRelayed { peer: NodeId, relay: NodeName },
    /// The peer of an [`Input::Offer`] waits for packets from this relay.
    Bypass { peer: NodeId, relay: NodeId },
    /// Open relay connections to `relay` and to the relays of this node, then send the response to `relay`.
    OpenRelays { relay: NodeId, requester: NodeId, response: ControlFrame },
    /// No relay can arrange a connection to this peer.
    Failed { peer: NodeName },
}

/// Relay requests that a node has sent, forwards or answers.
#[derive(Debug)]
pub(crate) struct CallBacks {
    own: ShortId,
    /// Whether other nodes can dial this one.
    is_dialable: bool,
    /// Time limit for the last response, for the connection that follows it, and for a new member to reach its relays.
    step_timeout: Duration,
    connected: BTreeMap<ShortId, NodeId>,
    requests: BTreeMap<NodeName, Request>,
    /// Times of the unanswered requests for an [`Input::Offer`], by peer and relay.
    offers: HashMap<(ShortId, ShortId), Instant>,
    /// Time of the next step of each request.
    steps: Deadlines<NodeName>,
    /// Times by which new members have connected to their relays, the earliest first.
    joining: VecDeque<(Instant, NodeName)>,
    /// Forwarded requests by requester, peer and mode. Changes of addresses have no mode.
    forwarded: BTreeMap<(ShortId, ShortId, Option<u8>), Forwarded>,
    /// Time at which expired requests were last removed.
    pruned: Option<Instant>,
    /// New addresses to be reported to peers, by the relay that is being dialled for them.
    unreported: HashMap<NodeName, BTreeMap<ShortId, SocketAddr>>,
    outputs: VecDeque<Output>,
}

/// A request of this node.
#[derive(Debug)]
struct Request {
    peer: NodeId,
    mode: RelayMode,
    relays: Vec<(NodeId, bool)>,
    /// Relays that were not asked yet.
    rest: VecDeque<NodeId>,
    /// Relays that are being dialled.
    dialled: BTreeSet<NodeName>,
    /// Relays that have not responded.
    asked: BTreeSet<NodeId>,
    /// The peer has accepted the request, and dials.
    is_accepted: bool,
    /// The peer has refused the request once. It may not have known this node yet.
    was_refused: bool,
    /// The end of the wait for the last relay, until the request has been repeated.
    last_step: Option<Instant>,
}

impl Request {
    fn usable_relays(&self) -> VecDeque<NodeId> {
        let usable = self.relays.iter().filter(|(_, forwards)| *forwards || self.mode == RelayMode::CallBack);
        usable.map(|(relay, _)| relay.clone()).collect()
    }
}

#[derive(Debug)]
struct Forwarded {
    at: Instant,
    has_response: bool,
}

impl CallBacks {
    pub(crate) fn new(own: &NodeId, is_dialable: bool) -> Self {
        Self {
            own: ShortId::of(own),
            is_dialable,
            step_timeout: MIN_STEP_TIMEOUT,
            connected: BTreeMap::new(),
            requests: BTreeMap::new(),
            offers: HashMap::new(),
            steps: Deadlines::new(),
            joining: VecDeque::new(),
            forwarded: BTreeMap::new(),
            pruned: None,
            unreported: HashMap::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Gives the steps more time on a node that allows long dials.
    pub(crate) fn with_connect_timeout(self, timeout: Duration) -> Self {
        Self { step_timeout: MIN_STEP_TIMEOUT.max(timeout * 3 / 5), ..self }
    }

    /// Returns whether a request for a connection to this peer is in progress.
    pub(crate) fn is_requesting(&self, peer: &NodeName) -> bool {
        self.requests.contains_key(peer)
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.steps.earliest()
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        for name in self.steps.take_due(now) {
            let Some(request) = self.requests.get_mut(&name) else { continue };
            match request.last_step.take().filter(|_| !request.is_accepted) {
                _ if !request.rest.is_empty() => self.ask_next(&name, now),
                Some(end) => self.ask_again(&name, end),
                None => self.next_mode(&name, now),
            }
        }
    }

    pub(crate) fn handle(&mut self, input: Input, now: Instant) {
        match input {
            Input::Connect { peer, relays } if self.is_dialable => self.connect(peer, relays, RelayMode::CallBack, now),
            Input::Connect { peer, relays } | Input::ConnectRelayed { peer, relays } => {
                self.connect(peer, relays, RelayMode::Relay, now);
            }
            Input::Offer { peer, relay } => self.on_offer(&peer, relay, now),
            Input::AddressChanged { peer, address, relays } => {
                for relay in relays {
                    self.unreported.entry(relay.name().clone()).or_default().insert(ShortId::of(&peer), address);
                    if self.connected.contains_key(&ShortId::of(&relay)) {
                        self.report_addresses(&relay);
                    } else {
                        self.outputs.push_back(Output::Dial { peer: relay.name().clone(), urgent: true });
                    }
                }
            }
            Input::Joined { peer } => {
                if self.joining.len() == MAX_JOINING {
                    self.joining.pop_front();
                }
                self.joining.push_back((now + self.step_timeout, peer));
            }
            Input::Connected { peer } => {
                self.report_addresses(&peer);
                self.requests.remove(peer.name());
                self.steps.set(peer.name(), None);
                self.connected.insert(ShortId::of(&peer), peer.clone());
                let waiting = self.concerned(|request| request.dialled.remove(peer.name()));
                for name in &waiting {
                    self.ask(name, peer.clone());
                }
            }
            Input::Disconnected { peer } => {
                self.connected.remove(&ShortId::of(&peer));
                let waiting = self.concerned(|request| request.asked.remove(&peer));
                for name in &waiting {
                    self.ask_next(name, now);
                }
            }
            Input::DialFailed { peer } => {
                self.unreported.remove(&peer);
                let waiting = self.concerned(|request| request.dialled.remove(&peer));
                for name in &waiting {
                    self.ask_next(name, now);
                }
            }
            Input::Frame { sender, frame, origin } => self.on_frame(sender, frame, origin, now),
        }
    }

    // Requester.

    fn report_addresses(&mut self, relay: &NodeId) {
        for (to, address) in self.unreported.remove(relay.name()).unwrap_or_default() {
            let frame = ControlFrame::AddressChanged { from: self.own, to, address };
            self.outputs.push_back(Output::Send { to: relay.clone(), frame });
        }
    }

    fn on_offer(&mut self, peer: &NodeId, relay: NodeId, now: Instant) {
        // A response does not name its request.
        if self.is_requesting(peer.name()) {
            return;
        }
        let to = ShortId::of(peer);
        self.offers.retain(|_, asked| now < *asked + RESPONSE_TIMEOUT);
        self.offers.insert((to, ShortId::of(&relay)), now);
        let frame = ControlFrame::RelayRequest { from: self.own, to, mode: RelayMode::Relay };
        self.outputs.push_back(Output::Send { to: relay, frame });
    }

    fn connect(&mut self, peer: NodeId, relays: Vec<(NodeId, bool)>, mode: RelayMode, now: Instant) {
        let name = peer.name().clone();
        if self.requests.contains_key(&name) {
            return;
        }
        // Connected relays save the time for a handshake.
        let (mut relays, others): (Vec<_>, Vec<_>) =
            relays.into_iter().partition(|(relay, _)| self.connected.contains_key(&ShortId::of(relay)));
        relays.extend(others);
        let dialled = BTreeSet::new();
        let asked = BTreeSet::new();
        let rest = VecDeque::new();
        let request = Request {
            peer,
            mode,
            relays,
            rest,
            dialled,
            asked,
            is_accepted: false,
            was_refused: false,
            last_step: None,
        };
        self.requests.insert(name.clone(), request);
        self.start(&name, mode, now);
    }

    /// Asks the relays for this kind of connection.
    fn start(&mut self, name: &NodeName, mode: RelayMode, now: Instant) {
        let Some(request) = self.requests.get_mut(name) else { return };
        request.mode = mode;
        request.rest = request.usable_relays();
        request.dialled.clear();
        request.asked.clear();
        request.is_accepted = false;
        self.ask_next(name, now);
    }

    fn ask_next(&mut self, name: &NodeName, now: Instant) {
        let Some(request) = self.requests.get_mut(name).filter(|request| !request.is_accepted) else { return };
        let Some(relay) = request.rest.pop_front() else {
            if !request.asked.is_empty() || !request.dialled.is_empty() {
                return;
            }
            if self.joining.iter().any(|(end, joining)| now < *end && joining == name) {
                request.rest = request.usable_relays();
                return self.steps.set(name, Some(now + JOIN_RETRY_INTERVAL));
            }
            return self.next_mode(name, now);
        };
        request.last_step = request.rest.is_empty().then(|| now + self.step_timeout);
        self.steps.set(name, Some(now + NEXT_RELAY_AFTER));
        if self.connected.contains_key(&ShortId::of(&relay)) {
            return self.ask(name, relay);
        }
        request.dialled.insert(relay.name().clone());
        self.outputs.push_back(Output::Dial { peer: relay.name().clone(), urgent: true });
    }

    /// A relay ignores a request within [`REQUEST_INTERVAL`] of the previous one, whose connection may have ended already.
    fn ask_again(&mut self, name: &NodeName, end: Instant) {
        self.steps.set(name, Some(end));
        for relay in self.requests.get(name).map(|request| request.asked.clone()).unwrap_or_default() {
            self.ask(name, relay);
        }
    }

    fn ask(&mut self, name: &NodeName, relay: NodeId) {
        let Some(request) = self.requests.get_mut(name) else { return };
        let frame = ControlFrame::RelayRequest { from: self.own, to: ShortId::of(&request.peer), mode: request.mode };
        request.asked.insert(relay.clone());
        self.outputs.push_back(Output::Send { to: relay, frame });
    }

    /// Gives up on the current kind of connection.
    fn next_mode(&mut self, name: &NodeName, now: Instant) {
        match self.requests.get(name).map(|request| request.mode) {
            Some(RelayMode::CallBack) => self.start(name, RelayMode::Relay, now),
            Some(RelayMode::Relay) => {
                self.requests.remove(name);
                self.steps.set(name, None);
                self.outputs.push_back(Output::Failed { peer: name.clone() });
            }
            None => {}
        }
    }

    /// Changes all requests. Returns the peers of those for which `change` returns true.
    fn concerned(&mut self, mut change: impl FnMut(&mut Request) -> bool) -> Vec<NodeName> {
        self.requests.iter_mut().filter_map(|(name, request)| change(request).then(|| name.clone())).collect()
    }

    fn on_response(&mut self, relay: &NodeId, peer: &NodeId, status: RelayStatus, now: Instant) {
        let was_offered = self.offers.remove(&(ShortId::of(peer), ShortId::of(relay))).is_some();
        let Some(request) = self.requests.get_mut(peer.name()) else {
            if was_offered && status == RelayStatus::Accepted {
                self.outputs.push_back(Output::Bypass { peer: peer.clone(), relay: relay.clone() });
            }
            return;
        };
        if request.peer != *peer || !request.asked.remove(relay) {
            return;
        }
        match (status, request.mode) {
            (RelayStatus::NotConnected, _) => self.ask_next(peer.name(), now),
            (RelayStatus::Refused, _) if request.is_accepted => {}
            (RelayStatus::Refused, _) if request.was_refused => self.next_mode(peer.name(), now),
            (RelayStatus::Refused, _) => {
                request.was_refused = true;
                request.rest = [relay.clone()].into();
                self.steps.set(peer.name(), Some(now + REQUEST_INTERVAL));
            }
            (RelayStatus::Accepted, RelayMode::CallBack) => {
                request.is_accepted = true;
                request.rest.clear();
                self.steps.set(peer.name(), Some(now + self.step_timeout));
            }
            (RelayStatus::Accepted, RelayMode::Relay) => {
                let relay = relay.name().clone();
                self.requests.remove(peer.name());
                self.steps.set(peer.name(), None);
                self.outputs.push_back(Output::DialRelayed { peer: peer.clone(), relay });
            }
        }
    }

    // Relay and outbound-only node.

    fn on_frame(&mut self, sender: NodeId, frame: ControlFrame, origin: Option<(NodeId, bool)>, now: Instant) {
        match frame {
            ControlFrame::RelayRequest { from, to, mode } if to == self.own => {
                // Each of these requests starts a task, and a peer can send them in the name of others.
                if mode == RelayMode::Relay && !self.may_forward(ShortId::of(&sender), from, Some(mode), now) {
                    return;
                }
                let is_known = origin.as_ref().is_some_and(|(_, is_dialable)| *is_dialable || mode == RelayMode::Relay);
                let status = if is_known { RelayStatus::Accepted } else { RelayStatus::Refused };
                let response = ControlFrame::RelayResponse { from: to, to: from, status };
                match (origin, mode) {
                    (Some((requester, _)), RelayMode::Relay) => {
                        return self.outputs.push_back(Output::OpenRelays { relay: sender, requester, response });
                    }
                    (Some((requester, true)), RelayMode::CallBack) => {
                        self.outputs.push_back(Output::Dial { peer: requester.name().clone(), urgent: false });
                    }
                    _ => {}
                }
                self.outputs.push_back(Output::Send { to: sender, frame: response });
            }
            ControlFrame::RelayResponse { to, status, .. } if to == self.own => {
                if let Some((peer, _)) = origin {
                    self.on_response(&sender, &peer, status, now);
                }
            }
            // A peer forwards only its own frames to this node.
            ControlFrame::RelayRequest { from, to, mode } if from == ShortId::of(&sender) => {
                let response = |status| ControlFrame::RelayResponse { from: to, to: from, status };
                let (to, frame) = match self.connected.get(&to).cloned() {
                    None => (sender, response(RelayStatus::NotConnected)),
                    Some(_) if !self.may_forward(from, to, Some(mode), now) => return,
                    Some(peer) => (peer, frame),
                };
                self.outputs.push_back(Output::Send { to, frame });
            }
            ControlFrame::AddressChanged { from, to, .. } if from == ShortId::of(&sender) => {
                if let Some(to) = self.connected.get(&to).cloned().filter(|_| self.may_forward(from, to, None, now)) {
                    self.outputs.push_back(Output::Send { to, frame });
                }
            }
            ControlFrame::RelayResponse { from, to, .. } if from == ShortId::of(&sender) => {
                let modes = RelayMode::ALL.map(|mode| (to, from, Some(mode as u8)));
                let is_expected = modes.iter().any(|key| {
                    let request = self.forwarded.get_mut(key).filter(|request| now < request.at + RESPONSE_TIMEOUT);
                    request.is_some_and(|request| !std::mem::replace(&mut request.has_response, true))
                });
                if let Some(requester) = self.connected.get(&to).filter(|_| is_expected) {
                    self.outputs.push_back(Output::Send { to: requester.clone(), frame });
                }
            }
            _ => {}
        }
    }

    /// Limits the requests of each node, and remembers this one for its response. For a request to this node, `from` is
    /// the relay, and `to` the requester.
    fn may_forward(&mut self, from: ShortId, to: ShortId, mode: Option<RelayMode>, now: Instant) -> bool {
        let key = (from, to, mode.map(|mode| mode as u8));
        if self.forwarded.get(&key).is_some_and(|last| now < last.at + REQUEST_INTERVAL) {
            return false;
        }
        if self.pruned.is_none_or(|at| at + REQUEST_INTERVAL <= now) {
            self.pruned = Some(now);
            self.forwarded.retain(|_, request| now < request.at + RESPONSE_TIMEOUT);
        }
        let limit = if self.forwarded.len() < MAX_FORWARDED { FORWARDED_PER_NODE } else { RESERVED_PER_NODE };
        if self.forwarded.range((from, ShortId(0), None)..=(from, ShortId(u64::MAX), Some(u8::MAX))).count() >= limit {
            return false;
        }
        self.forwarded.insert(key, Forwarded { at: now, has_response: false });
        true
    }
}

#[cfg(test)]
mod tests;
