//! Precedence of reports about members.
//!
//! Of two reports about one generation, the one with the higher incarnation wins. At the same incarnation, left
//! overrides dead, dead overrides suspect, and suspect overrides alive. The order of arrival therefore does not matter.
//! A later generation supersedes an earlier one. Only the member itself raises its incarnation, to refute a report.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::dissemination::Subject;
use super::suspicion::{self, Suspicion};
use super::table::{MemberIdentity, Record, Slot, key};
use super::{DisputedReport, MAX_FORGOTTEN_DEAD, Member, MemberChange, MemberState, Membership, Output, Profile, sync};
use crate::id::{HostName, NodeId, is_dialable, max_generation};
use crate::wire::membership::{MemberInfo, ShortId, SwimFrame};

impl From<&Record> for Member {
    fn from(record: &Record) -> Self {
        let MemberIdentity { id, profile, .. } = &*record.identity;
        Self {
            id: id.clone(),
            state: record.state,
            incarnation: record.incarnation,
            metadata: profile.metadata.clone(),
            addresses: profile.addresses.clone(),
            outbound_only: profile.flags.not_dialable,
            client: profile.flags.client,
        }
    }
}

impl Membership {
    pub(super) fn emit(&mut self, slot: Slot, event: impl FnOnce(Member) -> MemberChange) {
        if let Some(record) = self.table.get(slot) {
            self.outputs.push_back(Output::Event(event(record.into())));
        }
    }

    /// Returns the id of the reporter, or of the sender if the reporter is unknown.
    fn reporter_id(&self, reporter: ShortId, sender: Slot) -> NodeId {
        let record = self.table.by_short(reporter).and_then(|slot| self.table.get(slot));
        let record = record.or_else(|| self.table.get(sender));
        record.map_or_else(|| self.id.clone(), |record| record.identity.id.clone())
    }

    /// Handles an update that the peer `from` has sent.
    pub(super) fn on_update(&mut self, update: SwimFrame, from: Slot, now: Instant) {
        let (SwimFrame::Alive { subject, incarnation, .. }
        | SwimFrame::Suspect { subject, incarnation, .. }
        | SwimFrame::Dead { subject, incarnation, .. }
        | SwimFrame::Left { subject, incarnation }) = update
        else {
            return;
        };
        let slot = self.table.by_short(subject);
        if !self.accepts_report(from, slot) {
            return;
        }
        let Some(slot) = slot else {
            // The death of an unknown member is irrelevant.
            if matches!(update, SwimFrame::Alive { .. } | SwimFrame::Suspect { .. }) {
                self.request_member_info(from, subject, now);
            }
            return;
        };
        if slot == self.own {
            if !matches!(update, SwimFrame::Alive { .. }) {
                self.refute(incarnation, now);
            }
            return;
        }
        match update {
            SwimFrame::Alive { profile, .. } => self.apply_alive(slot, incarnation, Some(profile), from, now),
            SwimFrame::Suspect { reporter, .. } => self.apply_suspect(slot, incarnation, reporter, from, now),
            SwimFrame::Dead { reporter, .. } => self.apply_dead(slot, incarnation, reporter, from, now),
            _ => self.apply_left(slot, incarnation, from, now),
        }
    }

    /// Applies a report that a member is alive, from the member itself or from another.
    pub(super) fn apply_alive(&mut self, slot: Slot, incarnation: u64, version: Option<u64>, from: Slot, now: Instant) {
        let Some(record) = self.table.get(slot) else { return };
        if slot == self.own {
            return;
        }
        let max = self.max_number(now);
        let short = record.identity.short;
        let state = record.state;
        let incarnation = incarnation.min(max);
        // Ignore further reports at the limit, because the limit rises all the time.
        let is_newer = incarnation > record.incarnation && (incarnation < max || state != MemberState::Alive);
        if version.is_some_and(|version| version > record.identity.version) {
            self.request_member_info(from, short, now);
        }
        if !is_newer && from == slot && version.is_some() {
            // The incarnation of the member is too low to refute the report.
            return self.notify_subject(slot);
        }
        if !is_newer {
            return;
        }
        self.table.update(slot, |record| {
            record.incarnation = incarnation;
            record.state = MemberState::Alive;
        });
        match state {
            MemberState::Alive => self.emit(slot, MemberChange::Updated),
            MemberState::Suspect => {
                self.suspicions.end(slot);
                self.counters.false_positives += 1;
                self.emit(slot, MemberChange::Refuted);
            }
            MemberState::Dead | MemberState::Left => {
                self.cancel_expiry(slot);
                self.counters.false_positives += u64::from(state == MemberState::Dead);
                self.emit(slot, MemberChange::Returned);
            }
        }
        self.queue_update(slot);
    }

    /// Applies a report that a member does not respond.
    fn apply_suspect(&mut self, slot: Slot, incarnation: u64, reporter: ShortId, from: Slot, now: Instant) {
        let Some(record) = self.table.get(slot) else { return };
        let incarnation = incarnation.min(self.max_number(now));
        if reporter == record.identity.short {
            self.counters.implausible += 1;
            return;
        }
        // Ignore reports from dead and departed members.
        let is_reporter_live =
            self.table.by_short(reporter).and_then(|slot| self.table.get(slot)).is_none_or(Record::is_live);
        if incarnation < record.incarnation || !is_reporter_live {
            return;
        }
        if !record.is_live() {
            // Only a higher incarnation shows that the member was alive after its death or departure.
            if incarnation <= record.incarnation {
                return;
            }
            self.apply_alive(slot, incarnation, None, from, now);
        }
        self.suspect(slot, incarnation, reporter, now);
    }

    /// Starts a suspicion, or adds a confirmation to it.
    pub(super) fn suspect(&mut self, slot: Slot, incarnation: u64, reporter: ShortId, now: Instant) {
        let Some(record) = self.table.get(slot).filter(|record| record.is_live()) else { return };
        let subject = record.identity.short;
        if key(incarnation, MemberState::Suspect) < record.key() {
            return;
        }
        if record.key() == key(incarnation, MemberState::Suspect) {
            if self.suspicions.confirm(slot, reporter) {
                self.queue_frame(slot, &SwimFrame::Suspect { subject, incarnation, reporter });
            }
            return self.count_server_report(slot, incarnation, reporter, now);
        }
        let min =
            suspicion::min_timeout(self.params.suspicion_multiplier, self.table.live(), self.params.probe_interval);
        let others = self.table.live().saturating_sub(2);
        let confirmations_needed = self.params.suspicion_confirmations;
        let confirmations_needed =
            if self.params.lifeguard.suspicion && others >= confirmations_needed { confirmations_needed } else { 0 };
        let max = min * self.params.max_suspicion_multiplier;
        self.table.update(slot, |record| {
            record.incarnation = incarnation;
            record.state = MemberState::Suspect;
        });
        let mut suspicion = Suspicion::new(reporter, confirmations_needed, min, max, now);
        suspicion.is_of_client = !self.is_server(slot);
        self.suspicions.start(slot, suspicion);
        self.counters.suspicions += 1;
        let by = self.reporter_id(reporter, self.own);
        self.emit(slot, |member| MemberChange::Suspected { member, by });
        self.queue_frame(slot, &SwimFrame::Suspect { subject, incarnation, reporter });
        if reporter != self.own_short_id() {
            self.check_suspected_ward(slot, now);
        }
        self.count_server_report(slot, incarnation, reporter, now);
    }

    /// Applies a report that a member is dead.
    fn apply_dead(&mut self, slot: Slot, incarnation: u64, reporter: ShortId, from: Slot, now: Instant) {
        let Some(record) = self.table.get(slot) else { return };
        let incarnation = incarnation.min(self.max_number(now));
        let is_newer = key(incarnation, MemberState::Dead) > record.key();
        let is_live = record.is_live();
        if !is_newer {
            return;
        }
        if self.was_recently_active(slot, now) {
            // It responds to this node, so it is not dead. It may not know that others receive no response.
            self.suspect(slot, incarnation, reporter, now);
            return self.notify_subject(slot);
        }
        if self.add_witness(slot, incarnation, from, now) {
            let by = self.reporter_id(reporter, from);
            return self.declare_port_dead(slot, incarnation, by, now);
        }
        if is_live
            && self.params.requires_suspicion_before_death
            && !self.has_had_time_to_refute(slot, incarnation, now)
        {
            // A node may be declared dead without having received the suspicion, so it had no chance to refute it.
            return self.suspect(slot, incarnation, reporter, now);
        }
        let by = self.reporter_id(reporter, from);
        self.declare_dead(slot, incarnation, by, now);
    }

    /// Returns whether a member has been suspected long enough to refute the suspicion.
    fn has_had_time_to_refute(&self, slot: Slot, incarnation: u64, now: Instant) -> bool {
        let is_suspected =
            self.table.get(slot).is_some_and(|record| record.key() == key(incarnation, MemberState::Suspect));
        is_suspected
            && self
                .suspicions
                .get(slot)
                .is_some_and(|suspicion| suspicion.has_had_time_to_refute(self.server_timeout(slot), now))
    }

    pub(super) fn declare_dead(&mut self, slot: Slot, incarnation: u64, by: NodeId, now: Instant) {
        let Some(record) = self.table.get(slot) else { return };
        let was_live = record.is_live();
        self.table.update(slot, |record| {
            record.incarnation = incarnation;
            record.state = MemberState::Dead;
        });
        if was_live {
            self.counters.deaths += 1;
            self.emit(slot, |member| MemberChange::Died { member, by });
            self.report_ended_process(slot, incarnation, now);
            self.on_member_removed(slot, now);
            if self.has_neighbours() {
                // The report needs several hops, and the suspicion has already taken long.
                self.gossip_soon(now, Duration::ZERO);
            }
        } else {
            self.emit(slot, MemberChange::Updated);
        }
        self.queue_update(slot);
    }

    /// Applies a report that a member has left, from the member itself or from another.
    ///
    /// A report about a live member is checked with that member, because a departure ends monitors and hides names.
    /// Without a connection to the member, the report of a second member is enough: the peers of a leaving node know it
    /// first-hand.
    pub(super) fn apply_left(&mut self, slot: Slot, incarnation: u64, from: Slot, now: Instant) {
        let Some(record) = self.table.get(slot).cloned() else { return };
        let incarnation = incarnation.min(self.max_number(now));
        if slot == self.own || key(incarnation, MemberState::Left) <= record.key() {
            return;
        }
        if from != slot && record.is_live() && self.params.requires_suspicion_before_death {
            let is_connected = self.peer(slot).is_some();
            let reporter = self.short_id_of(from);
            let report = Record { state: MemberState::Left, incarnation, ..record };
            let first = self.disputed_members.entry(slot).or_insert(DisputedReport { report, reporter });
            if is_connected || first.reporter == reporter || first.report.state != MemberState::Left {
                return self.probe_soon(slot, now);
            }
        }
        self.declare_left(slot, incarnation, now);
        if from == slot {
            self.on_peer_left(now);
        }
    }

    /// Declares that a dead member has left, or repeats the update about a departure.
    ///
    /// The incarnation stays the same, so the update does not override a refutation that this node has missed, and a
    /// member that still runs can refute it like its death.
    pub(super) fn force_leave(&mut self, member: &NodeId, now: Instant) {
        let Some(slot) = self.table.by_id(member).filter(|slot| self.peer(*slot).is_none()) else { return };
        match self.table.get(slot).map(|record| (record.state, record.incarnation)) {
            Some((MemberState::Dead, incarnation)) => self.declare_left(slot, incarnation, now),
            Some((MemberState::Left, _)) => self.queue_update(slot),
            _ => {}
        }
    }

    fn declare_left(&mut self, slot: Slot, incarnation: u64, now: Instant) {
        let is_new_departure = self.table.get(slot).is_some_and(|record| record.state != MemberState::Left);
        self.table.update(slot, |record| {
            record.incarnation = incarnation;
            record.state = MemberState::Left;
        });
        if is_new_departure {
            self.emit(slot, MemberChange::Left);
            self.on_member_removed(slot, now);
        } else {
            self.emit(slot, MemberChange::Updated);
        }
        self.queue_update(slot);
    }

    /// Ends the suspicion and the probes of a member that has died or left. Its record is kept for `dead_retention`, so
    /// that old updates cannot bring it back.
    fn on_member_removed(&mut self, slot: Slot, now: Instant) {
        self.suspicions.end(slot);
        self.disputed_members.remove(&slot);
        self.cancel_probes(slot);
        self.schedule_expiry(slot, now);
    }

    fn schedule_expiry(&mut self, slot: Slot, now: Instant) {
        // A dead member that is then reported as left already has an expiry time.
        self.cancel_expiry(slot);
        self.removed.insert(slot, now);
        self.forget_at.insert((now + self.params.dead_retention, slot));
    }

    fn cancel_expiry(&mut self, slot: Slot) {
        if let Some(since) = self.removed.remove(&slot) {
            self.forget_at.remove(&(since + self.params.dead_retention, slot));
        }
    }

    /// Forgets members that died or left `dead_retention` ago.
    pub(super) fn remove_expired(&mut self, now: Instant) {
        while let Some((_, slot)) = self.forget_at.first().copied().filter(|(due, _)| *due <= now) {
            if self.peer(slot).is_some() {
                // It may still refute its death, which requires that it is known.
                self.schedule_expiry(slot, now);
            } else {
                self.forget(slot);
            }
        }
    }

    pub(super) fn forget(&mut self, slot: Slot) {
        self.suspicions.end(slot);
        self.unreachable.remove(&slot);
        self.cancel_expiry(slot);
        let Some(record) = self.table.get(slot) else { return };
        self.outputs.push_back(Output::Event(MemberChange::Forgotten(record.identity.id.clone())));
        if record.state == MemberState::Dead && !record.identity.profile.flags.not_dialable {
            if self.forgotten_dead.len() == MAX_FORGOTTEN_DEAD {
                self.forgotten_dead.swap_remove(self.rng.usize(..MAX_FORGOTTEN_DEAD));
            }
            self.forgotten_dead.push(record.identity.id.name().clone());
        }
        self.disputed_members.remove(&slot);
        self.with_session.remove(&slot);
        self.publications.remove(&slot);
        self.updates.remove(Subject::Member(slot));
        self.remove_peer(slot);
        self.cancel_probes(slot);
        self.table.remove(slot);
    }

    /// Handles the full description of a member.
    pub(super) fn on_member_info(&mut self, info: MemberInfo, from: Slot, now: Instant) {
        if info.id.name() == self.id.name() {
            return self.on_own_member_info(info, from, now);
        }
        let MemberInfo { id, state, incarnation, profile: version, flags, addresses, metadata } = info;
        let max = self.max_number(now);
        if id.born() > max {
            self.counters.implausible += 1;
            return;
        }
        let generation = id.generation().min(max);
        let version = version.min(max);
        let incarnation = incarnation.min(max);
        let id = id.raised_to(generation);
        let is_live = matches!(state, MemberState::Alive | MemberState::Suspect);
        let profile = Profile { addresses, flags, metadata };
        let Some(slot) = self.table.by_name(id.name()) else {
            if !is_live {
                return;
            }
            if !has_plausible_address(&id, &profile) {
                self.counters.implausible += 1;
                return;
            }
            let identity = MemberIdentity { short: ShortId::of(&id), id, version, profile };
            let is_introduced = self.introduced.remove(&identity.short);
            let record = Record { identity: Arc::new(identity), state: MemberState::Alive, incarnation };
            let slot = self.add_member(record, is_introduced);
            self.request_sessions(from, now);
            let Some(slot) = slot else { return };
            if is_introduced {
                self.dial(slot);
            }
            if state == MemberState::Suspect {
                let reporter = self.short_id_of(from);
                self.suspect(slot, incarnation, reporter, now);
            }
            return;
        };
        let Some(record) = self.table.get(slot) else { return };
        let known = &record.identity.id;
        let short = record.identity.short;
        if id != *known {
            if !id.is_later_than(known) {
                // The sender lacks the current generation.
                return self.on_who_is(from, &[short], now);
            }
            let identity = MemberIdentity { short: ShortId::of(&id), id, version, profile };
            let later = Record { identity: Arc::new(identity), state: MemberState::Alive, incarnation };
            if record.is_live() && self.with_session.contains(&slot) {
                // The peer itself takes precedence over reports about it. If it does not respond, accept the later
                // generation.
                let reporter = self.short_id_of(from);
                self.disputed_members.insert(slot, DisputedReport { report: later, reporter });
                return self.probe_soon(slot, now);
            }
            self.replace(slot, later);
        } else if version > record.identity.version {
            // The version also orders generations, so the member can take back one that another node has forged.
            self.table
                .update(slot, |record| record.identity = Arc::new(MemberIdentity { id, short, version, profile }));
            self.emit(slot, MemberChange::Updated);
            self.queue_member_info(slot);
        }
        let reporter = self.short_id_of(from);
        match state {
            MemberState::Alive => self.apply_alive(slot, incarnation, None, from, now),
            // The state of the peer may be outdated, so members that it considers dead are only suspected here.
            MemberState::Suspect | MemberState::Dead if from != slot => {
                self.apply_suspect(slot, incarnation, reporter, from, now)
            }
            MemberState::Suspect | MemberState::Dead => {}
            MemberState::Left => self.apply_left(slot, incarnation, from, now),
        }
    }

    fn on_own_member_info(&mut self, info: MemberInfo, from: Slot, now: Instant) {
        let MemberInfo { ref id, state, incarnation, profile: version, .. } = info;
        if *id == self.id {
            let Some(own) = self.table.get(self.own) else { return };
            let MemberIdentity { id: own_id, version: known, .. } = &*own.identity;
            let (known, is_raised) = (*known, (version, id.generation()) > (*known, own_id.generation()));
            let is_forged = is_raised
                || version == known && {
                    // Compared as encoded, because frames leave out some addresses. Peers may store a lower generation.
                    let reported = SwimFrame::MemberInfo(MemberInfo { id: own_id.clone(), ..info });
                    reported.to_bytes() != sync::member_info(&Record { state, incarnation, ..own.clone() }).to_bytes()
                };
            if is_forged {
                let version = version.min(self.max_number(now)).max(known) + 1;
                self.change_identity(|identity| identity.version = version);
                self.queue_member_info(self.own);
            }
            if state != MemberState::Alive {
                self.refute(incarnation, now);
            }
        } else if id.generation() > max_generation(self.max_number(now)) {
            // No peer accepts this generation, even if its clock is ahead.
            self.counters.implausible += 1;
        } else if id.is_later_than(&self.id) {
            if self.reported_generation.is_none() {
                self.outputs.push_back(Output::Superseded { by: id.clone() });
            }
            self.reported_generation = self.reported_generation.max(Some(id.generation()));
        } else {
            self.on_who_is(from, &[self.own_short_id()], now);
        }
    }

    /// Returns the greatest generation, incarnation or profile version that is stored for a member. Peers can state any
    /// number in the name of a member. The limit rises with time, so the member can always exceed a number that was
    /// stored before.
    fn max_number(&self, now: Instant) -> u64 {
        max_generation(self.time_of_day(now))
    }

    /// Returns the time in microseconds since 1970.
    pub(super) fn time_of_day(&self, now: Instant) -> u64 {
        let (own, since) = self.started;
        own.saturating_add(now.saturating_duration_since(since).as_micros() as u64)
    }

    pub(super) fn short_id_of(&self, slot: Slot) -> ShortId {
        self.table.get(slot).map_or_else(|| self.own_short_id(), |record| record.identity.short)
    }

    /// Replaces the generation of a member with another one.
    pub(super) fn replace(&mut self, slot: Slot, new: Record) {
        let Some(record) = self.table.get(slot) else { return };
        let old = record.identity.id.clone();
        let was_live = record.is_live();
        self.suspicions.end(slot);
        self.disputed_members.remove(&slot);
        self.cancel_probes(slot);
        self.cancel_expiry(slot);
        self.publications.remove(&slot);
        self.remove_peer(slot);
        self.with_session.remove(&slot);
        self.table.update(slot, |record| *record = new);
        if was_live {
            self.emit(slot, |member| MemberChange::Superseded { old, member });
        } else {
            self.emit(slot, MemberChange::Joined);
        }
        self.queue_member_info(slot);
    }

    /// Accepts the disputed report about an unresponsive member. Returns false if there is none or the member has
    /// refuted it.
    pub(super) fn accept_disputed_report(&mut self, slot: Slot, now: Instant) -> bool {
        let Some(DisputedReport { report, .. }) = self.disputed_members.remove(&slot) else { return false };
        let Some(record) = self.table.get(slot) else { return false };
        if report.identity.id != record.identity.id {
            self.replace(slot, report);
        } else if report.key() > record.key() {
            self.declare_left(slot, report.incarnation, now);
        } else {
            return false;
        }
        true
    }

    /// Refutes that this node is suspect, dead or has left. The reporter always receives the current incarnation, even
    /// if its report is older. Otherwise a reporter that missed the incarnation would consider this node dead forever.
    fn refute(&mut self, incarnation: u64, now: Instant) {
        if self.has_left {
            return;
        }
        self.is_refutation_due = true;
        if incarnation < self.own_incarnation() {
            return;
        }
        // The clocks of peers may be ahead, and their limits with them.
        let incarnation = incarnation.min(max_generation(self.max_number(now))).max(self.own_incarnation()) + 1;
        self.table.update(self.own, |record| record.incarnation = incarnation);
        self.counters.refutations += 1;
        self.change_score(1);
        self.emit(self.own, MemberChange::Updated);
        self.queue_update(self.own);
        self.gossip_soon(now, Duration::ZERO);
    }
}

/// Returns whether a member has an address that can be dialled, or is outbound-only and needs none.
fn has_plausible_address(id: &NodeId, profile: &Profile) -> bool {
    let has_dialable_name = match id.name().host_name() {
        HostName::Ip(ip) => is_dialable((ip, id.name().port()).into()),
        HostName::Dns(_) => id.name().port() != 0,
    };
    let has_dialable_address = profile.addresses.iter().copied().any(is_dialable);
    profile.flags.not_dialable || has_dialable_name || has_dialable_address
}
