//! Bindings of a name and its visible owner.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Instant;

use super::claims::ClaimVote;
use super::{
    AfterWrite, ChangeCause, ClaimOrder, Event, MAX_RELEASES, MAX_TRANSFERS, NameChangeReason, NameOwner, Output,
    Registry, ScopeState, Timer,
};
use crate::id::{MailboxId, NodeId};
use crate::wire::directory::Text;
use crate::wire::directory::replication::{Binding, EndReason, EntryState, ReleaseProof};

/// State of one name.
#[derive(Debug, Default)]
pub(super) struct NameRecord {
    /// Visible bindings, at most one per node.
    pub(super) bindings: Vec<NodeBinding>,
    visible_owner: Option<VisibleOwner>,
    /// Fields that only few names need.
    rare: Option<Box<RareFields>>,
}

/// A node's binding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodeBinding {
    pub(super) owner: NodeId,
    pub(super) version: u64,
    pub(super) binding: Arc<Binding>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct VisibleOwner {
    owner: NodeId,
    serial: u64,
    version: u64,
}

#[derive(Debug, Default)]
struct RareFields {
    /// The last known release.
    released: Option<ReleaseProof>,
    /// Releases that owners confirmed before the entries in their logs arrived.
    confirmed: Vec<ReleaseProof>,
    /// Votes for claims, cast by this node or reported by other arbiters.
    votes: Vec<ClaimVote>,
    /// Transfer of the name to another node whose binding has not arrived.
    transfer: Option<Transfer>,
    /// Time at which a rival of the remaining bindings ended. If they lose soon afterwards, it was the winner.
    rival_ended: Option<Instant>,
    /// Time until which the visible owner stays, if it keeps its binding.
    held_until: Option<Instant>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Transfer {
    from: NodeId,
    version: u64,
    /// `None` if the name was lost in a conflict, because that entry does not name the winner.
    to: Option<NodeId>,
    old: Arc<Binding>,
}

impl RareFields {
    fn is_empty(&self) -> bool {
        let Self { released, confirmed, votes, transfer, rival_ended, held_until } = self;
        released.is_none()
            && confirmed.is_empty()
            && votes.is_empty()
            && transfer.is_none()
            && rival_ended.is_none()
            && held_until.is_none()
    }
}

impl NodeBinding {
    pub(super) fn mailbox_id(&self) -> MailboxId {
        MailboxId::new(self.owner.clone(), self.binding.serial)
    }

    pub(super) fn to_name_owner(&self) -> NameOwner {
        let Binding { claimed_at, tag, metadata, .. } = &*self.binding;
        NameOwner {
            mailbox_id: self.mailbox_id(),
            version: self.version,
            claimed_at: *claimed_at,
            tag: tag.clone(),
            metadata: metadata.clone(),
        }
    }

    /// Returns whether the proof covers this binding: its owner released the name at this version or a later one.
    pub(super) fn is_released_by(&self, after: &ReleaseProof) -> bool {
        after.owner == self.owner && after.version >= self.version
    }

    /// Sort key of claims, oldest first: timestamp, then node.
    pub(super) fn age(&self) -> (u64, &NodeId) {
        (self.binding.claimed_at, &self.owner)
    }
}

impl NameRecord {
    fn rare_mut(&mut self) -> &mut RareFields {
        self.rare.get_or_insert_default()
    }

    fn shrink(&mut self) {
        self.rare.take_if(|rare| rare.is_empty());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bindings.is_empty() && self.visible_owner.is_none() && self.rare.is_none()
    }

    pub(super) fn binding_of(&self, owner: &NodeId) -> Option<&NodeBinding> {
        self.bindings.iter().find(|bound| bound.owner == *owner)
    }

    pub(super) fn votes(&self) -> &[ClaimVote] {
        self.rare.as_ref().map_or(&[], |rare| &rare.votes)
    }

    pub(super) fn votes_mut(&mut self) -> &mut [ClaimVote] {
        self.rare.as_mut().map_or(&mut [], |rare| &mut rare.votes)
    }

    pub(super) fn add_vote(&mut self, vote: ClaimVote) {
        self.rare_mut().votes.push(vote);
    }

    /// Removes and returns the votes for which the predicate holds.
    pub(super) fn take_votes(&mut self, mut should_remove: impl FnMut(&ClaimVote) -> bool) -> Vec<ClaimVote> {
        let Some(rare) = &mut self.rare else { return Vec::new() };
        let taken = rare.votes.extract_if(.., |vote| should_remove(vote)).collect();
        self.shrink();
        taken
    }

    pub(super) fn released(&self) -> Option<ReleaseProof> {
        self.rare.as_ref()?.released.clone()
    }

    /// Records that an owner no longer has the name, as of that version of its log.
    pub(super) fn confirm_release(&mut self, after: ReleaseProof) {
        if !self.bindings.iter().any(|bound| bound.is_released_by(&after)) {
            return;
        }
        let confirmed = &mut self.rare_mut().confirmed;
        confirmed.retain(|known| known.owner != after.owner);
        confirmed.push(after);
    }

    /// Returns the bindings that their owners have not released. Only the owner itself can confirm a release.
    pub(super) fn valid_bindings(&self) -> impl Iterator<Item = &NodeBinding> {
        self.bindings.iter().filter(|bound| {
            let mut confirmed = self.rare.iter().flat_map(|rare| &rare.confirmed);
            !confirmed.any(|after| bound.is_released_by(after))
        })
    }

    /// Returns the winning binding. This node's binding replaces the one whose release the arbiters reported with the
    /// grant.
    pub(super) fn winner(&self, rule: &ClaimOrder, own: &NodeId) -> Option<&NodeBinding> {
        let after = self.binding_of(own).and_then(|own| own.binding.after.as_ref());
        let valid = self.valid_bindings().filter(|bound| after.is_none_or(|after| !bound.is_released_by(after)));
        valid.reduce(|one, other| if rule.wins_over(other, one) { other } else { one })
    }

    /// Returns the binding to show instead of the winner, which may be that of an earlier owner.
    fn held_binding(&self, winner: &NodeBinding, own: &NodeId) -> Option<&NodeBinding> {
        self.rare.as_ref()?.held_until?;
        let visible = self.visible_owner.as_ref()?;
        let held = self.valid_bindings().find(|bound| bound.owner == visible.owner)?;
        let is_replaced = winner.binding.after.as_ref().is_some_and(|after| held.is_released_by(after));
        (winner.owner != *own && !is_replaced).then_some(held)
    }
}

impl ClaimOrder {
    /// Returns whether the first binding wins. The result depends only on the two bindings, and exactly one of them
    /// wins.
    pub(super) fn wins_over(&self, one: &NodeBinding, other: &NodeBinding) -> bool {
        self.compare_claims((&one.owner, one.binding.claimed_at), (&other.owner, other.binding.claimed_at)).is_lt()
    }

    /// Compares two claims by node and timestamp. The winner is the lesser one.
    pub(super) fn compare_claims(&self, one: (&NodeId, u64), other: (&NodeId, u64)) -> Ordering {
        let by_age = (one.1, one.0).cmp(&(other.1, other.0));
        match self {
            Self::Oldest | Self::Resolver => by_age,
            Self::Newest => by_age.reverse(),
            Self::Priority(list) => {
                let rank = |node: &NodeId| list.iter().position(|name| name == node.name()).unwrap_or(list.len());
                rank(one.0).cmp(&rank(other.0)).then(by_age)
            }
        }
    }
}

impl ScopeState {
    pub(super) fn entry(&mut self, name: &Text) -> &mut NameRecord {
        self.names.entry(name.clone()).or_default()
    }

    /// Removes the record of a name if it is empty.
    pub(super) fn remove_if_empty(&mut self, name: &Text) {
        if self.names.get(name).is_some_and(NameRecord::is_empty) {
            self.names.remove(name);
        }
    }

    fn remember_release(&mut self, name: &Text, after: ReleaseProof) {
        let rare = self.entry(name).rare_mut();
        if rare.released.replace(after).is_none() {
            self.released.push_back(name.clone());
        }
        while self.released.len() > MAX_RELEASES {
            let Some(oldest) = self.released.pop_front() else { return };
            if let Some(entry) = self.names.get_mut(&oldest) {
                if let Some(rare) = &mut entry.rare {
                    rare.released = None;
                }
                entry.shrink();
                self.remove_if_empty(&oldest);
            }
        }
    }
}

impl Registry {
    #[expect(clippy::too_many_arguments, reason = "they are the fields of one input")]
    pub(super) fn on_change(
        &mut self,
        scope: &Text,
        name: &Text,
        owner: NodeId,
        version: u64,
        state: Option<EntryState>,
        cause: ChangeCause,
        now: Instant,
    ) {
        if let Some(EntryState::Bound(binding)) = &state {
            self.advance_clock(binding.claimed_at, now);
        }
        let is_lost = matches!(state, Some(EntryState::Gone(EndReason::Lost)));
        // A resolver may take the name from both mailboxes.
        let has_winner = is_lost && *self.policy_of(name) != ClaimOrder::Resolver;
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        let is_own = owner == self.id;
        if is_own {
            scope_state.own_version = scope_state.own_version.max(version);
        }
        let entry = scope_state.names.entry(name.clone()).or_default();
        let old = entry.bindings.iter().position(|bound| bound.owner == owner);
        let old = old.map(|index| entry.bindings.remove(index));
        let is_bound = matches!(state, Some(EntryState::Bound(_)));
        // A log that arrives late may omit the release between two claims.
        let old_claim = old.as_ref().map(|old| old.binding.claimed_at);
        let is_new_claim = matches!(&state, Some(EntryState::Bound(new)) if Some(new.claimed_at) != old_claim);
        let mut ends_conflict = false;
        if let Some(rare) = &mut entry.rare {
            let is_party = |transfer: &mut Transfer| {
                transfer.from == owner || transfer.to.as_ref().map_or(!has_winner, |to| *to == owner)
            };
            if let Some(transfer) = rare.transfer.take_if(is_party) {
                scope_state.in_transfer.remove(name);
                ends_conflict = transfer.to.is_none();
            }
            // A later binding in the same log is a new one, which the release does not cover.
            rare.confirmed.retain(|after| after.owner != owner || is_bound && after.version >= version);
        }
        if let Some(old) = old.as_ref().filter(|_| !is_bound) {
            let is_last = entry.bindings.is_empty();
            let rare = entry.rare_mut();
            if let Some(due) = rare.held_until.take_if(|_| is_last) {
                self.timers.remove(&(due, Timer::Rival { scope: scope.clone(), name: name.clone() }));
            }
            // The loser stays visible until the binding of the winner arrives.
            let has_winner_ended = rare.rival_ended.is_some_and(|at| now < at + self.params.grant_timeout);
            let awaits_winner = is_lost && is_last && !is_own && !has_winner_ended && rare.transfer.is_none();
            rare.rival_ended = if has_winner { rare.rival_ended } else { Some(now) }.filter(|_| !is_last);
            if awaits_winner && scope_state.in_transfer.len() < MAX_TRANSFERS {
                rare.transfer = Some(Transfer { from: owner.clone(), version, to: None, old: old.binding.clone() });
                scope_state.in_transfer.insert(name.clone());
                let timer = Timer::Winner { scope: scope.clone(), name: name.clone(), version };
                self.timers.insert((now + self.params.grant_timeout, timer));
            }
        }
        let reason = match (&state, cause) {
            _ if ends_conflict => NameChangeReason::Conflict,
            (Some(EntryState::Bound(_)), ChangeCause::Written) => NameChangeReason::Registered,
            (Some(EntryState::Bound(_)), _) => NameChangeReason::Synced,
            (Some(EntryState::Gone(EndReason::Closed)), _) => NameChangeReason::MailboxClosed,
            (Some(EntryState::Gone(EndReason::Lost)), _) => NameChangeReason::Conflict,
            (Some(EntryState::Gone(EndReason::Left)), _) => NameChangeReason::NodeLeft,
            (Some(_), _) => NameChangeReason::Unregistered,
            (None, ChangeCause::Died) => NameChangeReason::NodeDead,
            (None, _) => NameChangeReason::NodeLeft,
        };
        match &state {
            Some(EntryState::Bound(binding)) => {
                for vote in entry.votes_mut().iter_mut().filter(|vote| vote.claim_id.node == owner) {
                    if vote.serial == binding.serial || vote.claimed_at <= binding.claimed_at {
                        self.quotas.remove_vote(vote, &self.id);
                        vote.is_bound = true;
                    }
                }
                entry.bindings.push(NodeBinding { owner: owner.clone(), version, binding: binding.clone() });
            }
            Some(EntryState::Gone(ended)) => {
                if let EndReason::Replaced { by, old } = ended
                    && entry.binding_of(by).is_none()
                    && (self.live.contains(by) || *by == self.id)
                    && (is_own || scope_state.in_transfer.len() < MAX_TRANSFERS)
                {
                    let from = owner.clone();
                    let to = Some(by.clone());
                    let old = old.clone();
                    entry.rare_mut().transfer = Some(Transfer { from, version, to, old });
                    scope_state.in_transfer.insert(name.clone());
                }
                scope_state.remember_release(name, ReleaseProof { owner: owner.clone(), version });
            }
            Some(_) | None => {}
        }
        // A vote is kept after the binding arrives, because a new arbiter may not have received the binding yet.
        if !is_bound || self.vote_count > self.params.max_claims / 2 {
            self.drop_votes(scope, name, |vote| vote.is_bound && vote.claim_id.node == owner);
        }
        if is_new_claim && !is_own {
            self.await_release(scope, name, &owner, cause, now);
        }
        if is_own {
            self.index_own(scope, name, old.as_ref());
            if let Some(serial) = old.map(|old| old.binding.serial).filter(|_| !is_lost) {
                self.notify_former_owner(scope, name, serial);
            }
        }
        self.update_visible_owner(scope, name, reason);
        self.check_for_older_claim(scope, name, now);
    }

    /// Keeps the visible owner for a while after a second binding has arrived. The logs of two nodes arrive in any order,
    /// so its release may follow. In a conflict, the loser releases its binding sooner.
    fn await_release(&mut self, scope: &Text, name: &Text, rival: &NodeId, cause: ChangeCause, now: Instant) {
        let entry = self.scopes.get_mut(scope).and_then(|scope_state| scope_state.names.get_mut(name));
        let Some(entry) = entry.filter(|entry| entry.bindings.len() > 1) else { return };
        if cause != ChangeCause::Written && entry.bindings.iter().all(|bound| bound.binding.after.is_none()) {
            return;
        }
        let timer = Timer::Rival { scope: scope.clone(), name: name.clone() };
        let due = now + self.params.arbiter_timeout + self.delays.allowance(rival, now);
        if let Some(earlier) = entry.rare_mut().held_until.replace(due) {
            self.timers.remove(&(earlier, timer.clone()));
        }
        self.timers.insert((due, timer));
    }

    pub(super) fn on_rival_timeout(&mut self, scope: &Text, name: &Text) {
        let Some(entry) = self.scopes.get_mut(scope).and_then(|scope_state| scope_state.names.get_mut(name)) else {
            return;
        };
        entry.rare_mut().held_until = None;
        entry.shrink();
        self.update_visible_owner(scope, name, NameChangeReason::Conflict);
    }

    /// Notifies the mailbox that had the name, unless it still has it. This node's binding may differ from the visible
    /// one.
    fn notify_former_owner(&mut self, scope: &Text, name: &Text, serial: u64) {
        if self.own_binding(scope, name).is_none_or(|own| own.binding.serial != serial) {
            self.emit(Event::RegistrationEnded { scope: scope.clone(), name: name.clone(), serial });
        }
    }

    /// Updates the index of this node's names by mailbox.
    fn index_own(&mut self, scope: &Text, name: &Text, old: Option<&NodeBinding>) {
        let key = (scope.clone(), name.clone());
        if let Some(old) = old {
            let serial = old.binding.serial;
            if let Some(names) = self.own_names.get_mut(&serial) {
                names.remove(&key);
                if names.is_empty() {
                    self.own_names.remove(&serial);
                }
            }
            self.own_count -= 1;
        }
        if let Some(own) = self.own_binding(scope, name) {
            self.own_names.entry(own.binding.serial).or_default().insert(key);
            self.own_count += 1;
        }
    }

    pub(super) fn own_binding(&self, scope: &Text, name: &Text) -> Option<NodeBinding> {
        self.scopes.get(scope)?.names.get(name)?.binding_of(&self.id).cloned()
    }

    /// Returns the visible owner of a name.
    pub(super) fn visible_owner(&self, scope: &Text, name: &Text) -> Option<MailboxId> {
        let visible_owner = self.scopes.get(scope)?.names.get(name)?.visible_owner.as_ref()?;
        Some(MailboxId::new(visible_owner.owner.clone(), visible_owner.serial))
    }

    /// Updates the visible owner of a name and reports a change.
    pub(super) fn update_visible_owner(&mut self, scope: &Text, name: &Text, reason: NameChangeReason) {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        let Some(entry) = scope_state.names.get_mut(name) else { return };
        let winner = entry.winner(self.params.rules.of(name).unwrap_or(&self.params.rule), &self.id);
        let winner = winner.map(|winner| entry.held_binding(winner, &self.id).unwrap_or(winner).clone());
        let transfer = entry.rare.as_ref().and_then(|rare| rare.transfer.as_ref());
        let transferred = transfer.map(|transfer| NodeBinding {
            owner: transfer.from.clone(),
            version: transfer.version,
            binding: transfer.old.clone(),
        });
        let bound = winner.or(transferred);
        let next = bound.as_ref().map(|bound| VisibleOwner {
            owner: bound.owner.clone(),
            serial: bound.binding.serial,
            version: bound.version,
        });
        let old_owner = std::mem::replace(&mut entry.visible_owner, next.clone());
        let reason = match (&old_owner, &next) {
            (None, None) => return self.prune_name(scope, name),
            (Some(old_owner), Some(new_owner))
                if old_owner.owner == new_owner.owner && old_owner.serial == new_owner.serial =>
            {
                // The mailbox is the same: the name is being transferred but still visible, or its metadata changed.
                if old_owner.version == new_owner.version
                    || bound.as_ref().is_some_and(|bound| entry.binding_of(&bound.owner).is_none())
                {
                    return;
                }
                NameChangeReason::Updated
            }
            (Some(old_owner), Some(new_owner)) => {
                // The arbiters grant a claim after the release, which may not have arrived here.
                let is_rival = reason != NameChangeReason::Registered
                    && entry.valid_bindings().any(|bound| bound.owner == old_owner.owner);
                let after = bound.as_ref().and_then(|bound| bound.binding.after.as_ref());
                // The old owner may have claimed the name again after the release that this claim follows. That is a
                // conflict.
                let follows =
                    after.is_some_and(|after| after.owner == old_owner.owner && after.version >= old_owner.version);
                if old_owner.owner == new_owner.owner || follows {
                    NameChangeReason::Replaced
                } else if is_rival || reason == NameChangeReason::Conflict {
                    NameChangeReason::Conflict
                } else {
                    reason
                }
            }
            _ => reason,
        };
        self.emit(Event::NameChanged {
            scope: scope.clone(),
            name: name.clone(),
            owner: bound.as_ref().map(NodeBinding::to_name_owner),
            reason,
        });
        self.prune_name(scope, name);
    }

    pub(super) fn prune_name(&mut self, scope: &Text, name: &Text) {
        if let Some(scope_state) = self.scopes.get_mut(scope) {
            if let Some(entry) = scope_state.names.get_mut(name) {
                entry.shrink();
            }
            scope_state.remove_if_empty(name);
        }
    }

    /// Hides the loser of a conflict, because the binding of the winner has not arrived in time.
    pub(super) fn on_winner_timeout(&mut self, scope: &Text, name: &Text, version: u64) {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        let Some(rare) = scope_state.names.get_mut(name).and_then(|entry| entry.rare.as_mut()) else { return };
        if rare.transfer.take_if(|transfer| transfer.to.is_none() && transfer.version == version).is_some() {
            scope_state.in_transfer.remove(name);
            self.update_visible_owner(scope, name, NameChangeReason::Conflict);
        }
    }

    /// Removes the transfers from or to a node that has ended. Their names have no owner until they are claimed again.
    pub(super) fn cancel_transfers(&mut self, scope: &Text, node: &NodeId) {
        let Some(scope_state) = self.scopes.get_mut(scope) else { return };
        for name in scope_state.in_transfer.clone() {
            let Some(scope_state) = self.scopes.get_mut(scope) else { return };
            let rare = scope_state.names.get_mut(&name).and_then(|entry| entry.rare.as_mut());
            let involves_node = |transfer: &Transfer| transfer.to.as_ref() == Some(node) || transfer.from == *node;
            let Some(rare) = rare.filter(|rare| rare.transfer.as_ref().is_some_and(involves_node)) else {
                continue;
            };
            if rare.transfer.take().is_some_and(|transfer| transfer.from == self.id) {
                // Publish the release, because some nodes may still consider the new owner alive.
                let withdrawn = EntryState::Gone(EndReason::Unregistered);
                self.outputs.push_back(Output::Write { scope: scope.clone(), name: name.clone(), state: withdrawn });
                self.writes.push_back((scope.clone(), name.clone(), AfterWrite::Nothing));
            }
            scope_state.in_transfer.remove(&name);
            self.update_visible_owner(scope, &name, NameChangeReason::NodeDead);
        }
    }
}

impl Registry {
    /// Returns the log version of a transfer to that node, and the timestamp of the transferred claim.
    pub(super) fn transfer_to(&self, scope: &Text, name: &Text, old: &MailboxId, to: &NodeId) -> Option<(u64, u64)> {
        let transfer = self.scopes.get(scope)?.names.get(name)?.rare.as_ref()?.transfer.as_ref()?;
        let is_match =
            transfer.from == *old.node() && transfer.to.as_ref() == Some(to) && transfer.old.serial == old.serial();
        is_match.then_some((transfer.version, transfer.old.claimed_at))
    }

    /// Returns the names that this mailbox has transferred and whose new binding has not arrived.
    pub(super) fn transfers_of(&self, serial: u64) -> Vec<(Text, Text)> {
        let mut found = Vec::new();
        for (scope, scope_state) in &self.scopes {
            for name in &scope_state.in_transfer {
                let rare = scope_state.names.get(name).and_then(|entry| entry.rare.as_ref());
                let transfer = rare.and_then(|rare| rare.transfer.as_ref());
                if transfer.is_some_and(|transfer| transfer.from == self.id && transfer.old.serial == serial) {
                    found.push((scope.clone(), name.clone()));
                }
            }
        }
        found
    }
}
