//! Relays between two members whose direct path has failed.
//!
//! 1. A dial finds no path, or a connection loses all or most of its data.
//! 2. Membership searches for relays that reach the peer. The search for a dead peer ends here.
//! 3. Both nodes connect to these relays, with the requests of [`callback`].
//! 4. An existing connection takes a detour through them, which keeps its session. Otherwise, and if the failure lasts, this
//!    node dials the peer through them.
//! 5. Direct dials continue, and the first successful one replaces the relayed connection. Meanwhile this node looks for a much
//!    nearer relay, because one may have restarted.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use super::{Node, nat};
use crate::id::{NodeId, NodeName};
use crate::proto::deadlines::Deadlines;
use crate::proto::{callback, sessions};

/// Time between two rounds of a search. A relay forwards no more requests.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Time between two direct dials of a relayed peer.
const REDIAL_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) enum Input {
    /// A direct dial has no response so far, or has found no path.
    NoPath { peer: NodeName },
    /// A dial has failed for a reason that a relay would not change.
    Rejected { peer: NodeName },
    /// The peer acknowledges little or nothing on its connection. This input is repeated while that lasts.
    Unresponsive { peer: NodeName },
    /// Response to [`nat::Output::ConfirmFailure`].
    FailureConfirmed { peer: NodeId, relay: NodeId },
}

/// The failed paths of a node. All keys are live members.
#[derive(Debug)]
pub(super) struct Fallback {
    pub(super) is_enabled: bool,
    /// Members whose last direct dial has found no path.
    without_path: BTreeSet<NodeName>,
    /// Members for which an operation waits. A dial of membership starts no search, because the helpers of a search dial
    /// too, so that the search for a dead member would spread.
    wanted: BTreeSet<NodeName>,
    /// Number of rounds since the last connection.
    rounds: HashMap<NodeName, usize>,
    round_ends: Deadlines<NodeName>,
    redials: Deadlines<NodeName>,
}

impl Fallback {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            without_path: BTreeSet::new(),
            wanted: BTreeSet::new(),
            rounds: HashMap::new(),
            round_ends: Deadlines::new(),
            redials: Deadlines::new(),
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.round_ends.earliest().into_iter().chain(self.redials.earliest()).min()
    }

    pub(super) fn lacks_path(&self, peer: &NodeName) -> bool {
        self.without_path.contains(peer)
    }

    /// Removes a member that has a direct connection or has ended.
    pub(super) fn forget(&mut self, peer: &NodeName) {
        self.without_path.remove(peer);
        self.end_search(peer);
        self.redials.set(peer, None);
    }

    fn end_search(&mut self, peer: &NodeName) {
        self.wanted.remove(peer);
        self.rounds.remove(peer);
        self.round_ends.set(peer, None);
    }

    pub(super) fn on_dial_failed(&mut self, peer: &NodeName) {
        self.wanted.remove(peer);
    }
}

impl Node {
    pub(super) fn on_fallback_input(&mut self, input: Input, now: Instant) {
        match input {
            Input::NoPath { peer } if self.may_fall_back(&peer) => {
                self.fallback.without_path.insert(peer.clone());
                self.search_if_needed(&peer, now);
            }
            Input::Unresponsive { peer } if self.may_fall_back(&peer) => {
                // The last relay may have failed after the repair of the direct path.
                if self.fallback.redials.contains(&peer) && !self.fallback.round_ends.contains(&peer) {
                    self.redial(peer.clone(), now);
                }
                self.search(&peer, now);
            }
            Input::NoPath { .. } | Input::Unresponsive { .. } => {}
            Input::Rejected { peer } => _ = self.fallback.without_path.remove(&peer),
            Input::FailureConfirmed { peer, relay } => {
                self.call_backs.handle(callback::Input::Offer { peer, relay }, now)
            }
        }
    }

    pub(super) fn handle_fallback_timeout(&mut self, now: Instant) {
        for peer in self.fallback.round_ends.take_due(now) {
            self.search_if_needed(&peer, now);
        }
        for peer in self.fallback.redials.take_due(now) {
            self.membership.search_nearer(&peer, now);
            self.redial(peer, now);
        }
    }

    /// Returns whether the peer is a live member, and one of the two nodes accepts connections.
    pub(super) fn may_fall_back(&self, peer: &NodeName) -> bool {
        let is_live = self.membership.is_outbound_only(peer).is_some();
        self.fallback.is_enabled
            && is_live
            && *peer != self.name
            && (self.is_dialable(peer) || self.is_dialable(&self.name))
    }

    pub(super) fn is_dialable(&self, member: &NodeName) -> bool {
        self.membership.is_outbound_only(member) == Some(false)
    }

    /// Records that an operation needs a connection.
    pub(super) fn on_connection_wanted(&mut self, peer: &NodeName, now: Instant) {
        if self.sessions.is_dial_requested(peer) && self.may_fall_back(peer) {
            self.fallback.wanted.insert(peer.clone());
            self.search_if_needed(peer, now);
        }
    }

    /// Returns whether an operation waits for a connection to a peer.
    pub(crate) fn is_wanted(&self, peer: &NodeName) -> bool {
        self.fallback.wanted.contains(peer)
    }

    /// Returns whether a relay may still help the operations that wait for a peer.
    pub(crate) fn is_searching(&self, peer: &NodeName) -> bool {
        self.needs_search(peer) && self.membership.can_search(peer)
    }

    fn needs_search(&self, peer: &NodeName) -> bool {
        // The dial of a connected peer replaces a connection that is closing or has old credentials.
        let is_wanted = self.fallback.wanted.contains(peer) || self.is_connected(peer);
        is_wanted && self.fallback.lacks_path(peer) && self.sessions.is_dial_requested(peer)
    }

    fn search_if_needed(&mut self, peer: &NodeName, now: Instant) {
        if self.needs_search(peer) {
            self.search(peer, now);
        }
    }

    /// Starts the next round, unless one is running.
    fn search(&mut self, peer: &NodeName, now: Instant) {
        if self.fallback.round_ends.contains(peer) {
            return;
        }
        self.fallback.round_ends.set(peer, Some(now + ROUND_INTERVAL));
        let round = self.fallback.rounds.entry(peer.clone()).or_default();
        self.membership.search(peer, *round, now);
        *round = round.wrapping_add(1);
    }

    /// Returns whether a relayed connection should be dialled. Probes alone are a reason, so the health shows each
    /// failed path.
    fn needs_relayed_dial(&self, peer: &NodeName) -> bool {
        self.fallback.lacks_path(peer)
            && self.is_dialable(peer)
            && (self.sessions.is_dial_requested(peer) || !self.is_connected(peer))
    }

    /// Handles the ack of a search or of an indirect probe.
    pub(super) fn on_reached(&mut self, peer: NodeId, relay: NodeId, now: Instant) {
        if self.needs_relayed_dial(peer.name()) {
            self.call_backs.handle(callback::Input::Offer { peer, relay }, now);
        } else if self.may_fall_back(peer.name()) && self.is_connected(peer.name()) {
            self.emit(nat::Output::ConfirmFailure { peer, relay });
        }
    }

    /// Uses a relay to which the peer has connected.
    pub(super) fn bypass(&mut self, peer: NodeId, relay: NodeId, now: Instant) {
        let relays = vec![relay.name().clone()];
        self.membership.prefer_relay(relay);
        self.start_detour(&peer, now);
        self.emit(nat::Output::OpenDetour { peer: peer.clone(), relays: relays.clone() });
        if self.needs_relayed_dial(peer.name()) {
            self.sessions.handle(sessions::Input::ConnectRelayed { peer, relays }, now);
        }
    }

    /// Handles a new relayed connection.
    pub(super) fn on_relayed(&mut self, peer: &NodeName, now: Instant) {
        if self.may_fall_back(peer) {
            self.membership.set_relayed(peer, true);
            self.fallback.end_search(peer);
            if !self.fallback.redials.contains(peer) {
                self.redial(peer.clone(), now);
            }
        }
    }

    fn redial(&mut self, peer: NodeName, now: Instant) {
        if self.is_connected(&peer) && self.is_dialable(&peer) {
            self.fallback.redials.set(&peer, Some(now + REDIAL_INTERVAL));
            self.sessions.handle(sessions::Input::Redial { peer }, now);
        }
    }
}
