//! Failure detection among *servers*, the members that can be dialled and are no clients.
//!
//! Other members often vanish without a notice. Until they are dead, they attract probes and gossip, confirm no
//! suspicion, and lengthen its timeout. While one of them is suspected or has a slow path, the servers therefore also
//! probe each other, and exchange their suspicions directly.

use std::time::{Duration, Instant};

use super::suspicion::min_timeout;
use super::table::Slot;
use super::{Membership, PacketPriority, Transport};
use crate::wire::membership::{ShortId, SwimFrame};

impl Membership {
    pub(super) fn is_server(&self, slot: Slot) -> bool {
        let flags = self.table.get(slot).map(|record| record.identity.profile.flags);
        flags.is_some_and(|flags| !flags.client && !flags.not_dialable)
    }

    /// Returns whether the rules of this module apply to a member now.
    fn is_guarded(&self, slot: Slot) -> bool {
        self.is_server(self.own) && self.is_server(slot) && self.has_weak_clients()
    }

    pub(super) fn has_weak_clients(&self) -> bool {
        let mut distant = self.peers.iter().filter(|peer| peer.path.rtt > self.params.probe_timeout);
        self.suspicions.of_clients > 0 || distant.any(|peer| !self.is_server(peer.slot))
    }

    /// Returns the other live servers, ordered by slot.
    fn other_servers(&self) -> Vec<Slot> {
        let live = self.table.iter().filter(|(_, record)| record.is_live()).map(|(slot, _)| slot);
        live.filter(|slot| *slot != self.own && self.is_server(*slot)).collect()
    }

    /// Returns the other servers, or the neighbours among them if there are too many to connect to all.
    fn near_servers(&self) -> Vec<Slot> {
        let mut servers = self.other_servers();
        if servers.len() >= self.params.max_small_cluster {
            servers.retain(|slot| self.is_neighbour(*slot));
        }
        servers
    }

    /// Probes the next server. The order starts after this node, so that the servers probe different ones.
    pub(super) fn probe_server(&mut self, now: Instant) {
        if !self.is_guarded(self.own) {
            return;
        }
        let mut servers = self.near_servers();
        servers.sort_unstable_by_key(|slot| self.short_id_of(*slot).0.wrapping_sub(self.own_short_id().0));
        let turn = self.turn_by_clock(now) / u128::from(self.scale());
        if let Some(turn) = turn.checked_rem(servers.len() as u128) {
            self.probe_periodically(servers[turn as usize], now);
        }
    }

    /// Returns the timeout of a suspicion that the servers have confirmed, if these rules apply to its subject.
    pub(super) fn server_timeout(&self, slot: Slot) -> Option<Duration> {
        if !self.is_server(slot) || !self.has_weak_clients() {
            return None;
        }
        let servers = self.other_servers().len() + usize::from(self.is_server(self.own));
        Some(min_timeout(self.params.suspicion_multiplier, servers, self.params.probe_interval))
    }

    /// Counts the report that a member is suspect. Reports of servers about a server have the same effect as in a cluster
    /// without other members.
    pub(super) fn count_server_report(&mut self, slot: Slot, incarnation: u64, reporter: ShortId, now: Instant) {
        if !self.is_guarded(slot) || !self.table.by_short(reporter).is_some_and(|reporter| self.is_server(reporter)) {
            return;
        }
        let needed = self.other_servers().len().min(self.params.suspicion_confirmations + 1);
        let Some(timeout) = self.server_timeout(slot) else { return };
        let Some(reports) = self.suspicions.confirm_by_server(slot, reporter, needed, timeout) else { return };
        if reports == needed {
            self.announce_server(slot);
        }
        let servers = self.near_servers();
        if reporter == self.own_short_id() {
            let report = [SwimFrame::Suspect { subject: self.short_id_of(slot), incarnation, reporter }];
            for server in servers {
                self.send(server, Transport::Datagram, PacketPriority::Probe, &report);
            }
        } else if servers.contains(&slot) {
            self.probe_periodically(slot, now);
        }
    }

    /// Sends the confirmed suspicion or the death of a server to all peers, because most gossip may go to members that have
    /// vanished.
    pub(super) fn announce_server(&mut self, slot: Slot) {
        let Some(report) = self.refutable_report(slot).filter(|_| self.is_guarded(slot)) else { return };
        let peers: Vec<_> = self.peers.iter().map(|peer| peer.slot).filter(|peer| self.is_live(*peer)).collect();
        for peer in peers {
            self.send(peer, Transport::Datagram, PacketPriority::Gossip, std::slice::from_ref(&report));
        }
    }
}
