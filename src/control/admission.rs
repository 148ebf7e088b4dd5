//! Admission of incoming connections, and the known addresses of members.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;

use super::{ConnectionEntry, NodeTask};
use crate::config::{Config, Role};
use crate::connection::establish;
use crate::error::ConnectError;
use crate::event_log::{self, connection_span};
use crate::id::{HostName, NodeName, is_virtual};
use crate::proto::admission::{Admission, AdmissionDecision, AdmissionStats, HandshakeSlot, Limits};
use crate::proto::membership::{Member, MemberChange, MemberState};
use crate::shared::commands::SetupFailure;
use crate::transport::Incoming;
use crate::util::clock::now;
use crate::util::tasks::SpawnBoxed;
use crate::util::trees::IntoTree;

/// Decides which incoming connections may start a handshake.
#[derive(Debug)]
pub(crate) struct AdmissionControl {
    admission: Admission,
    /// Address of the last connection of each member, because its name may not contain it. Bounded by the maximum
    /// number of members.
    addresses: BTreeMap<NodeName, IpAddr>,
    max_addresses: usize,
    /// Known addresses of members, or `None` if they must be computed again.
    members: Option<HashSet<IpAddr>>,
}

/// Incoming connection in its handshake.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Admitted {
    slot: HandshakeSlot,
    from: IpAddr,
    is_validated: bool,
}

impl AdmissionControl {
    pub(crate) fn new(config: &Config) -> Self {
        let limits = Limits {
            slots: config.admission.max_handshakes,
            reserved: config.admission.reserved_handshakes,
            is_gate: config.role == Role::Gate,
        };
        Self {
            admission: Admission::new(limits),
            addresses: BTreeMap::new(),
            max_addresses: config.membership.max_members,
            members: None,
        }
    }

    pub(crate) fn counters(&self) -> AdmissionStats {
        *self.admission.counters()
    }

    /// Returns the number of running handshakes.
    pub(crate) fn open(&self) -> usize {
        self.admission.running()
    }

    /// Updates the known addresses after a change of a member.
    pub(crate) fn on_member_change(&mut self, event: &MemberChange) {
        // These events change no address, and they are frequent when the cluster is overloaded.
        if !matches!(event, MemberChange::Suspected { .. } | MemberChange::Refuted(_) | MemberChange::Died { .. }) {
            self.members = None;
        }
        if let MemberChange::Forgotten(node) = event {
            self.addresses.remove(node.name());
        }
    }

    /// Records the address of a connected node.
    pub(crate) fn on_connected(&mut self, name: &NodeName, address: IpAddr) {
        if self.addresses.len() >= self.max_addresses && !self.addresses.contains_key(name) {
            self.addresses.pop_first();
        }
        if self.addresses.insert(name.clone(), address) != Some(address) {
            self.members = None;
        }
    }

    /// Releases the slot of a finished handshake.
    pub(crate) fn release(&mut self, admitted: Admitted) {
        self.admission.release(admitted.slot);
    }

    /// Records a failed handshake. Only rejected peers count as failed, not slow ones. Nor does a node of an unsupported
    /// release, so that it can join as soon as it is upgraded.
    pub(crate) fn on_failure(&mut self, admitted: Admitted, failure: &SetupFailure) {
        if matches!(failure.error, ConnectError::Auth(_) | ConnectError::ProtocolViolation) {
            // A peer that completed the TLS handshake has received packets at its address.
            let is_validated = admitted.is_validated || failure.code.is_some();
            self.admission.record_failure(admitted.from, is_validated, now());
        }
    }
}

/// Returns the possible addresses of all known members, including dead ones, because they may return.
fn possible_addresses(members: Vec<Member>, seen: &mut BTreeMap<NodeName, IpAddr>) -> HashSet<IpAddr> {
    let known = members.into_iter().filter(|member| member.state != MemberState::Left);
    let known: BTreeMap<_, _> = known.map(|member| (member.id.name().clone(), member.addresses)).into_tree();
    seen.retain(|name, _| known.contains_key(name));
    let named = known.keys().filter_map(|name| match name.host_name() {
        HostName::Ip(ip) => Some(ip),
        HostName::Dns(_) => None,
    });
    let advertised = known.values().flatten().map(|address| address.ip());
    named.chain(advertised).chain(seen.values().copied()).map(|ip| ip.to_canonical()).collect()
}

impl NodeTask {
    /// Handles an incoming connection.
    pub(crate) fn on_incoming(&mut self, incoming: Incoming) {
        if self.shared.config.role == Role::Guest {
            return incoming.ignore();
        }
        if self.leaving.has_started() {
            return incoming.refuse();
        }
        #[cfg(feature = "tunnel")]
        if crate::transport::tunnel::routes::is_control(incoming.address()) {
            return self.shared.tunnels.command(crate::shared::tunnels::TunnelCommand::Handshake(Box::new(incoming)));
        }
        let from = incoming.address().ip();
        let is_validated = incoming.is_address_validated();
        let AdmissionControl { admission, addresses, members, .. } = &mut self.admission;
        let is_member = || {
            if is_virtual(from) {
                // Only members can use a relay or the channel of a tunnel.
                return true;
            }
            #[cfg(feature = "guests")]
            if self.shared.config.role == Role::Gate {
                return incoming.is_marked_for(&self.shared.tls);
            }
            let possible = members.get_or_insert_with(|| possible_addresses(self.shared.members.snapshot(), addresses));
            possible.contains(&from.to_canonical())
        };
        let slot = match admission.on_first_packet(from, is_validated, is_member, now()) {
            AdmissionDecision::Admit(slot) => slot,
            AdmissionDecision::Retry => return incoming.retry(),
            AdmissionDecision::Reject => {
                self.shared.event_log.connection_rejected(&incoming.address(), &"too many handshakes");
                return incoming.refuse();
            }
            AdmissionDecision::Ignore => {
                self.shared.event_log.connection_rejected(&incoming.address(), &"no room, or too many failures");
                return incoming.ignore();
            }
        };
        let connection = self.node.next_connection_id();
        let span = connection_span(connection, event_log::End::From(incoming.address()));
        let task = tracing::Instrument::instrument(establish::accept(self.shared.clone(), connection, incoming), span);
        let task = self.tasks.spawn_boxed(task);
        let admitted = Some(Admitted { slot, from, is_validated });
        self.entries.insert(connection, ConnectionEntry { task: Some(task), admitted, ..ConnectionEntry::default() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;

    #[test]
    fn possible_addresses_are_kept_until_they_can_change() {
        let id = NodeId::new(NodeName::parse("n@10.0.0.1").unwrap(), 1);
        let member = |state| Member {
            id: id.clone(),
            state,
            incarnation: 0,
            metadata: bytes::Bytes::new(),
            addresses: Vec::new(),
            outbound_only: false,
            client: false,
        };
        let addresses = |state| possible_addresses(vec![member(state)], &mut BTreeMap::new());
        let mut admission = AdmissionControl::new(&Config::default());
        admission.members = Some(addresses(MemberState::Alive));
        for (event, state) in [
            (MemberChange::Suspected { member: member(MemberState::Suspect), by: id.clone() }, MemberState::Suspect),
            (MemberChange::Refuted(member(MemberState::Alive)), MemberState::Alive),
            (MemberChange::Died { member: member(MemberState::Dead), by: id.clone() }, MemberState::Dead),
        ] {
            admission.on_member_change(&event);
            assert_eq!(admission.members, Some(addresses(state)));
        }
        admission.on_member_change(&MemberChange::Left(member(MemberState::Left)));
        assert_eq!(admission.members, None);
    }

    /// Addresses of forgotten members are removed, and their number is limited to the maximum number of members.
    #[test]
    fn addresses_of_forgotten_members_are_removed() {
        let config = Config::with(|config| config.membership.max_members = 100);
        let mut admission = AdmissionControl::new(&config);
        let name = |n: usize| NodeName::parse(&format!("n{n}@h")).unwrap();
        for n in 0..1000 {
            admission.on_connected(&name(n), [10, 0, 0, 1].into());
            admission.on_member_change(&MemberChange::Forgotten(NodeId::new(name(n), 1)));
        }
        assert_eq!(admission.addresses.len(), 0);
        for n in 0..=config.membership.max_members {
            admission.on_connected(&name(n), [10, 0, 0, 1].into());
        }
        assert_eq!(admission.addresses.len(), config.membership.max_members);
        assert!(admission.addresses.contains_key(&name(config.membership.max_members)), "the newest address is kept");
    }
}
