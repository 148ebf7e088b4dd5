//! Probes of members.
//!
//! One member per interval is pinged. If it does not respond, other members probe it too, and the ping is repeated on a
//! stream. Without an ack by the end of the interval, the member is suspected. Lifeguard's local health (section 4.1 of
//! the paper) slows all of this down while this node's own probes fail.

use std::cell::OnceCell;
use std::time::{Duration, Instant};

use super::table::Slot;
use super::{DisputedReport, Membership, PacketPriority, Params, Transport, sync};
use crate::wire::membership::{MemberState, ShortId, SwimFrame};

/// A probe that waits for its ack.
#[derive(Clone, Debug)]
pub(super) struct Probe {
    seq: u32,
    target: Slot,
    /// Probed generation and incarnation. A failed probe does not raise suspicion of later ones.
    short: ShortId,
    incarnation: u64,
    started: Instant,
    /// Time at which the ping is repeated before helpers are asked. In a large cluster, each helper needs a handshake,
    /// which is too much for one lost packet.
    repeat_at: Option<Instant>,
    /// Time of the indirect probes, or `None` once they have been sent.
    indirect_at: Option<Instant>,
    deadline: Instant,
    is_dialling: bool,
    has_dialled: bool,
    /// Whether a ping, a dial or an indirect probe was started. Otherwise a failure does not affect the health score.
    was_sent: bool,
    helpers: Vec<IndirectProbe>,
    /// Timeout of a final probe, whose failure is the death of the member.
    final_timeout: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct IndirectProbe {
    slot: Slot,
    has_responded: bool,
}

/// A probe that this node sends on behalf of another.
#[derive(Clone, Debug)]
pub(super) struct ForwardedProbe {
    seq: u32,
    target: Slot,
    short: ShortId,
    origin: Slot,
    origin_short: ShortId,
    origin_seq: u32,
    nack_at: Option<Instant>,
    expires: Instant,
}

/// Number of running probes at which urgent probes have to wait. Periodic probes always start.
const MAX_PROBES: usize = 8;

/// Number of running probes at which a report of a closed port starts no final probe.
pub(super) const MAX_FINAL_PROBES: usize = 64;

/// Maximum number of members that wait for an urgent probe.
pub(super) const MAX_URGENT: usize = 256;

/// Maximum number of concurrent probes on behalf of others.
const MAX_FORWARDED_PROBES: usize = 256;

impl Membership {
    /// Returns the factor by which the health score lengthens intervals and timeouts.
    pub(super) fn scale(&self) -> u32 {
        if self.params.lifeguard.probe { self.score + 1 } else { 1 }
    }

    pub(super) fn change_score(&mut self, delta: i64) {
        let score = (i64::from(self.score) + delta).clamp(0, self.params.max_health_score.into());
        self.score = if self.params.lifeguard.probe { score as u32 } else { 0 };
    }

    /// Probes the next neighbour, or in a small cluster the next member in the probe order.
    pub(super) fn probe_next(&mut self, now: Instant) {
        if let Some(successor) = self.take_unwatched_successor() {
            self.probe_soon(successor, now);
        }
        if self.probe_neighbours(now) {
            return;
        }
        let relay_candidates = OnceCell::new();
        // Two rounds, because the first member of this round may be the last of the next.
        for _ in 0..2 * self.table.slots() {
            let Some(slot) = self.order.next(self.table.slots(), &mut self.rng) else { return };
            let is_candidate = slot != self.own && self.table.get(slot).is_some_and(|record| record.is_live());
            if is_candidate
                && !self.is_probed(slot)
                && (self.is_reachable(slot) || self.can_probe_through_relays(slot, &relay_candidates))
            {
                return self.start_probe(slot, now);
            }
        }
    }

    /// Starts an urgent probe of a member, now or as soon as fewer than [`MAX_PROBES`] are running.
    pub(super) fn probe_soon(&mut self, slot: Slot, now: Instant) {
        if slot == self.own || self.has_left || self.is_probed(slot) || self.urgent_probes.contains(&slot) {
            return;
        }
        if self.probes.len() < MAX_PROBES {
            self.start_probe(slot, now);
        } else if self.urgent_probes.len() < MAX_URGENT {
            self.urgent_probes.push_back(slot);
        }
    }

    pub(super) fn is_probed(&self, slot: Slot) -> bool {
        self.probes.iter().any(|probe| probe.target == slot)
    }

    /// Returns whether this node is connected to a member or can dial it.
    fn is_reachable(&self, slot: Slot) -> bool {
        self.peer(slot).is_some() || self.is_dialable(slot)
    }

    pub(super) fn is_dialable(&self, slot: Slot) -> bool {
        self.table.get(slot).is_some_and(|record| !record.identity.profile.flags.not_dialable)
    }

    pub(super) fn start_probe(&mut self, target: Slot, now: Instant) {
        let Some(record) = self.table.get(target).filter(|record| record.is_live()) else { return };
        let short = record.identity.short;
        let incarnation = record.incarnation;
        let path = self.peer(target).map(|peer| peer.path).unwrap_or_default();
        // A queue counts only twice, because it delays the detection of a crash. With less, a path that slows down causes deaths.
        let round_trips = 3 * path.rtt - path.queueing;
        let timeout = self.params.probe_timeout.max(round_trips) * self.scale();
        let interval = self.params.probe_interval * self.scale();
        self.counters.probes += 1;
        let mut probe = Probe {
            seq: self.next_seq(),
            target,
            short,
            incarnation,
            started: now,
            repeat_at: None,
            indirect_at: Some(now + timeout),
            deadline: now + interval.max(2 * timeout),
            is_dialling: false,
            has_dialled: false,
            was_sent: false,
            helpers: Vec::new(),
            final_timeout: None,
        };
        if self.peer(target).is_some() {
            probe.was_sent = true;
            probe.repeat_at = self.has_neighbours().then(|| now + timeout / 2);
            self.ping(target, probe.seq, Transport::Datagram);
        } else if self.is_dialable(target) {
            self.dial_for(&mut probe);
        } else {
            probe.indirect_at = Some(now);
        }
        let is_indirect_only = probe.indirect_at == Some(now);
        self.probes.push(probe);
        if is_indirect_only {
            self.send_indirect_probes(self.probes.len() - 1);
        }
    }

    /// Probes a live member whose port is reported as closed. Helpers are asked after a tenth of the timeout, so a member
    /// that responds at once causes no indirect probes.
    pub(super) fn start_final_probe(&mut self, target: Slot, now: Instant) {
        let Params { probe_timeout, probe_interval, dial_allowance, .. } = self.params;
        let rtt = self.peer(target).map_or(Duration::ZERO, |peer| peer.path.rtt);
        let timeout = probe_timeout.max(probe_interval / 2).max(2 * rtt) * self.scale();
        let index = self.probes.len();
        if index < MAX_FINAL_PROBES {
            self.start_probe(target, now);
        }
        if let Some(probe) = self.probes.get_mut(index) {
            probe.final_timeout = Some(timeout);
            probe.repeat_at = None;
            probe.indirect_at = Some(now + timeout / 10);
            probe.deadline = now + timeout + if probe.is_dialling { dial_allowance } else { Duration::ZERO };
        }
    }

    pub(super) fn next_seq(&mut self) -> u32 {
        self.seq = self.seq.wrapping_add(1);
        self.seq
    }

    /// Dials the target, at most once per probe, and extends the deadline.
    fn dial_for(&mut self, probe: &mut Probe) {
        probe.is_dialling = true;
        probe.has_dialled = true;
        probe.was_sent = true;
        probe.deadline += self.params.dial_allowance;
        self.dial(probe.target);
    }

    /// Pings a member. A suspicion of the member precedes the ping, so that it can refute it (Lifeguard's buddy
    /// system).
    fn ping(&mut self, target: Slot, seq: u32, transport: Transport) {
        let mut frames = Vec::new();
        if self.params.lifeguard.buddy {
            frames.extend(self.refutable_report(target));
        }
        frames.push(SwimFrame::Ping { seq, incarnation: self.own_incarnation() });
        self.send(target, transport, PacketPriority::Probe, &frames);
    }

    /// Returns the report that a member is suspect, dead or has left, if there is one.
    pub(super) fn refutable_report(&self, slot: Slot) -> Option<SwimFrame> {
        let record = self.table.get(slot)?;
        let subject = record.identity.short;
        let incarnation = record.incarnation;
        let own = self.own_short_id();
        match record.state {
            MemberState::Alive => None,
            MemberState::Suspect => {
                let reporter = self.suspicions.get(slot).and_then(|suspicion| suspicion.reporters().first()).copied();
                Some(SwimFrame::Suspect { subject, incarnation, reporter: reporter.unwrap_or(own) })
            }
            MemberState::Dead => Some(SwimFrame::Dead { subject, incarnation, reporter: own }),
            MemberState::Left => Some(SwimFrame::Left { subject, incarnation }),
        }
    }

    /// Responds to a ping on the same transport.
    pub(super) fn on_ping(&mut self, from: Slot, transport: Transport, seq: u32, now: Instant) {
        if let Some(peer) = self.peer_mut(from) {
            peer.last_ping = Some(now);
        }
        let mut frames = Vec::new();
        // Notify a member that was wrongly declared dead.
        let is_live = self.table.get(from).is_some_and(|record| record.is_live());
        frames.extend(self.refutable_report(from).filter(|_| self.params.lifeguard.buddy || !is_live));
        if self.has_left {
            frames.extend(self.refutable_report(self.own));
        }
        frames.push(SwimFrame::Ack { seq, incarnation: self.own_incarnation() });
        self.send(from, transport, PacketPriority::Probe, &frames);
    }

    /// Handles an ack from the probed member or from a helper.
    pub(super) fn on_ack(&mut self, from: Slot, seq: u32, incarnation: u64, now: Instant) {
        if let Some(index) = self.probes.iter().position(|probe| probe.seq == seq) {
            let probe = &self.probes[index];
            if probe.target == from {
                self.on_activity(from, now);
                self.probe_succeeded(index, now);
            } else if probe.helpers.iter().any(|helper| helper.slot == from) {
                let target = probe.target;
                self.apply_alive(target, incarnation, None, from, now);
                self.probe_succeeded(index, now);
                self.report_reached(target, from);
            }
            return;
        }
        if let Some(index) =
            self.forwarded_probes.iter().position(|forwarded| forwarded.seq == seq && forwarded.target == from)
        {
            self.on_activity(from, now);
            self.forward_ack(index, incarnation);
        }
    }

    /// Returns whether this ack comes from the probed member and not from a helper.
    pub(super) fn is_direct_ack(&self, from: Slot, seq: u32) -> bool {
        self.probes.iter().any(|probe| probe.seq == seq && probe.target == from)
            || self.forwarded_probes.iter().any(|forwarded| forwarded.seq == seq && forwarded.target == from)
    }

    fn probe_succeeded(&mut self, index: usize, now: Instant) {
        let target = self.probes.remove(index).target;
        self.on_probe_response(target);
        self.change_score(-1);
        self.start_urgent(now);
    }

    /// Records that a probed member is alive. It receives a disputed report about itself, so that it can refute it.
    fn on_probe_response(&mut self, target: Slot) {
        self.counters.acks += 1;
        if let Some(DisputedReport { report, .. }) = self.disputed_members.remove(&target) {
            self.send(target, Transport::Stream, PacketPriority::Sync, &[sync::member_info(&report)]);
        }
    }

    fn start_urgent(&mut self, now: Instant) {
        while self.probes.len() < MAX_PROBES
            && let Some(slot) = self.urgent_probes.pop_front()
        {
            if !self.is_probed(slot) {
                self.start_probe(slot, now);
            }
        }
    }

    pub(super) fn on_nack(&mut self, from: Slot, seq: u32) {
        let Some(probe) = self.probes.iter_mut().find(|probe| probe.seq == seq) else { return };
        if let Some(helper) = probe.helpers.iter_mut().find(|helper| helper.slot == from) {
            helper.has_responded = true;
        }
    }

    /// Handles the request to probe a member for another node.
    pub(super) fn on_ping_req(&mut self, from: Slot, seq: u32, target: ShortId, now: Instant) {
        let nack = [SwimFrame::Nack { seq }];
        let Some(slot) = self.table.by_short(target) else {
            return self.send(from, Transport::Datagram, PacketPriority::Probe, &nack);
        };
        if slot == self.own {
            let ack = [SwimFrame::Ack { seq, incarnation: self.own_incarnation() }];
            return self.send(from, Transport::Datagram, PacketPriority::Probe, &ack);
        }
        if self.table.get(slot).is_some_and(|record| record.state == MemberState::Left) {
            // The sender may be checking a report that the member has left.
            let [nack] = nack;
            let response: Vec<_> = self.refutable_report(slot).into_iter().chain([nack]).collect();
            return self.send(from, Transport::Datagram, PacketPriority::Probe, &response);
        }
        if !self.is_reachable(slot) {
            return self.send(from, Transport::Datagram, PacketPriority::Probe, &nack);
        }
        if self.forwarded_probes.len() >= MAX_FORWARDED_PROBES {
            return;
        }
        let Some(origin_short) = self.table.get(from).map(|record| record.identity.short) else { return };
        let timeout = self.params.probe_timeout;
        let forwarded = ForwardedProbe {
            seq: self.next_seq(),
            target: slot,
            short: target,
            origin: from,
            origin_short,
            origin_seq: seq,
            // 80 % of the timeout, as in the paper.
            nack_at: Some(now + timeout.mul_f64(0.8)),
            expires: now + 2 * timeout + self.params.dial_allowance,
        };
        let seq = forwarded.seq;
        self.forwarded_probes.push(forwarded);
        if self.peer(slot).is_some() {
            self.ping(slot, seq, Transport::Datagram);
        } else {
            self.dial(slot);
        }
    }

    fn forward_ack(&mut self, index: usize, incarnation: u64) {
        let forwarded = self.forwarded_probes.remove(index);
        if self.table.get(forwarded.origin).is_some_and(|record| record.identity.short == forwarded.origin_short) {
            let ack = [SwimFrame::Ack { seq: forwarded.origin_seq, incarnation }];
            self.send(forwarded.origin, Transport::Datagram, PacketPriority::Probe, &ack);
        }
    }

    /// A new connection to a member acknowledges all probes of it.
    pub(super) fn ack_by_handshake(&mut self, slot: Slot, short: ShortId, now: Instant) {
        while let Some(index) = self.probes.iter().position(|probe| probe.target == slot && probe.short == short) {
            self.probe_succeeded(index, now);
        }
        let incarnation = self.table.get(slot).map_or(0, |record| record.incarnation);
        while let Some(index) =
            self.forwarded_probes.iter().position(|forwarded| forwarded.target == slot && forwarded.short == short)
        {
            self.forward_ack(index, incarnation);
        }
    }

    /// Handles a failed dial. It is not an ack, so indirect probes start at once.
    pub(super) fn on_dial_failed(&mut self, slot: Slot) {
        for index in 0..self.probes.len() {
            let probe = &mut self.probes[index];
            if probe.target == slot && probe.is_dialling {
                probe.is_dialling = false;
                probe.deadline -= self.params.dial_allowance;
                if probe.indirect_at.is_some() {
                    self.send_indirect_probes(index);
                }
            }
        }
        for index in 0..self.forwarded_probes.len() {
            if self.forwarded_probes[index].target == slot {
                self.nack(index);
            }
        }
    }

    /// Dials a probed member whose connection has ended, because the ping may have been lost with it.
    pub(super) fn redial_for_probe(&mut self, slot: Slot) {
        for index in 0..self.probes.len() {
            if self.probes[index].target == slot && !self.probes[index].has_dialled && self.is_dialable(slot) {
                let mut probe = self.probes[index].clone();
                self.dial_for(&mut probe);
                self.probes[index] = probe;
            }
        }
    }

    /// Cancels all probes of a member.
    pub(super) fn cancel_probes(&mut self, slot: Slot) {
        self.probes.retain(|probe| probe.target != slot);
        self.forwarded_probes.retain(|forwarded| forwarded.target != slot);
        self.urgent_probes.retain(|target| *target != slot);
    }

    fn send_indirect_probes(&mut self, index: usize) {
        let probe = &mut self.probes[index];
        probe.indirect_at = None;
        let seq = probe.seq;
        let target = probe.target;
        let short = probe.short;
        // Repeat the ping on a stream, in case datagrams are lost.
        if self.peer(target).is_some() {
            self.ping(target, seq, Transport::Stream);
        }
        let mut helpers: Vec<_> = self.peers.iter().map(|peer| peer.slot).filter(|slot| *slot != target).collect();
        helpers.retain(|slot| self.table.get(*slot).is_some_and(|record| record.is_live()));
        // Only its relays are connected to an outbound-only member.
        let mut chosen = if self.is_dialable(target) { Vec::new() } else { self.connected_relays(target) };
        chosen.extend(self.preferred_relay().filter(|relay| *relay != target && !chosen.contains(relay)));
        chosen.truncate(self.params.indirect_probes);
        helpers.retain(|slot| !chosen.contains(slot));
        let (servers, clients): (Vec<_>, Vec<_>) = helpers.into_iter().partition(|slot| self.is_server(*slot));
        for mut helpers in [servers, clients] {
            while chosen.len() < self.params.indirect_probes && !helpers.is_empty() {
                chosen.push(helpers.swap_remove(self.rng.usize(..helpers.len())));
            }
        }
        for slot in &chosen {
            self.send(*slot, Transport::Datagram, PacketPriority::Probe, &[SwimFrame::PingReq { seq, target: short }]);
        }
        let probe = &mut self.probes[index];
        probe.was_sent |= !chosen.is_empty();
        probe.helpers = chosen.into_iter().map(|slot| IndirectProbe { slot, has_responded: false }).collect();
    }

    pub(super) fn probe_timeouts(&mut self, now: Instant) {
        for index in 0..self.probes.len() {
            if self.probes[index].repeat_at.take_if(|due| *due <= now).is_some() {
                self.ping(self.probes[index].target, self.probes[index].seq, Transport::Datagram);
            }
            if self.probes[index].indirect_at.is_some_and(|due| due <= now) {
                self.send_indirect_probes(index);
            }
        }
        while let Some(index) = self.probes.iter().position(|probe| probe.deadline <= now) {
            self.fail_probe(index, now);
        }
        for index in 0..self.forwarded_probes.len() {
            if self.forwarded_probes[index].nack_at.is_some_and(|due| due <= now) {
                self.nack(index);
            }
        }
        self.forwarded_probes.retain(|forwarded| forwarded.expires > now);
        self.start_urgent(now);
    }

    fn nack(&mut self, index: usize) {
        let forwarded = &mut self.forwarded_probes[index];
        if forwarded.nack_at.take().is_some() {
            let origin = forwarded.origin;
            let seq = forwarded.origin_seq;
            self.send(origin, Transport::Datagram, PacketPriority::Probe, &[SwimFrame::Nack { seq }]);
        }
    }

    /// Handles a probe without an ack.
    fn fail_probe(&mut self, index: usize, now: Instant) {
        let probe = &mut self.probes[index];
        let delay = now - probe.deadline;
        if let Some(timeout) = probe.final_timeout.filter(|timeout| delay > *timeout / 5) {
            // This process did not run, so the response may be unread.
            probe.deadline = now + delay.min(timeout);
            return;
        }
        let probe = self.probes.remove(index);
        // The last data of a killed member may be read after the report of its closed port.
        let since = probe.started + probe.final_timeout.unwrap_or_default() / 5;
        // Application data arrived meanwhile, so only the ping or its ack was lost.
        if self.peer(probe.target).is_some_and(|peer| peer.last_active >= since) {
            return self.on_probe_response(probe.target);
        }
        self.counters.failures += 1;
        if probe.was_sent && probe.final_timeout.is_none() {
            self.change_score(self.score_change(&probe));
        }
        if self.accept_disputed_report(probe.target, now) {
            return;
        }
        let Some(record) = self.table.get(probe.target).filter(|record| record.identity.short == probe.short) else {
            return;
        };
        if probe.final_timeout.is_some() && record.incarnation == probe.incarnation {
            self.declare_port_dead(probe.target, probe.incarnation, self.id.clone(), now);
        } else {
            self.suspect(probe.target, probe.incarnation, self.own_short_id(), now);
            if let Some(report) = self.refutable_report(probe.target).filter(|_| self.params.lifeguard.buddy) {
                self.send(probe.target, Transport::Stream, PacketPriority::Probe, &[report]);
            }
        }
    }

    /// Returns the change of the health score for a failed probe. Helpers without an ack or a nack indicate a fault of this node.
    fn score_change(&self, probe: &Probe) -> i64 {
        let mut involved = probe.helpers.iter().map(|helper| helper.slot).chain([probe.target]);
        let unresponsive = probe.helpers.iter().filter(|helper| !helper.has_responded).count();
        if !involved.all(|slot| self.is_server(slot)) {
            // Clients vanish at any time, so the response of any member shows that this node works.
            let has_active_peer = self.peers.iter().any(|peer| peer.last_active >= probe.started);
            return if unresponsive < probe.helpers.len() { -1 } else { i64::from(!has_active_peer) };
        }
        if probe.helpers.is_empty() { 1 } else { unresponsive as i64 }
    }

    /// Cancels all probes after a pause of this process, because their failure would not be the members' fault.
    /// The checks of disputed reports start again, and final probes get more time when they expire.
    pub(super) fn cancel_probes_after_pause(&mut self, now: Instant) {
        self.probes.retain(|probe| probe.final_timeout.is_some());
        self.change_score(1);
        let disputed: Vec<_> = self.disputed_members.keys().copied().collect();
        for slot in disputed {
            self.probe_soon(slot, now);
        }
    }

    pub(super) fn probe_deadline(&self) -> Option<Instant> {
        let probes = self
            .probes
            .iter()
            .map(|probe| probe.repeat_at.or(probe.indirect_at).unwrap_or(probe.deadline).min(probe.deadline));
        let forwarded = self.forwarded_probes.iter().map(|forwarded| forwarded.nack_at.unwrap_or(forwarded.expires));
        probes.chain(forwarded).min()
    }

    /// Returns the members whose probes have reached their deadline.
    pub(super) fn expired_probe_targets(&self, now: Instant) -> impl Iterator<Item = Slot> + '_ {
        self.probes.iter().filter(move |probe| probe.deadline <= now).map(|probe| probe.target)
    }
}
