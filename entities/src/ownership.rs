//! Ownership of shards: the state machine of one host. It has no clock, lock or I/O.
//!
//! The store has a row for each host and for each shard, and changes a row only if it has the expected version. A request
//! that has failed may still take effect, at any later time.
//!
//! - A host renews its row, and holds a *lease* from the start of each successful renewal.
//! - A row that stays unchanged for longer than its lease is deleted by another host. That is an *eviction*.
//! - A shard row changes only if its owner has no row, or by the owner after it has closed the shard. The version of
//!   this row is the *epoch* of the shard.
//!
//! A host with a lease is therefore the only one that serves its shards. Two rules protect this from late requests: the
//! row of an id is created by at most one request, and a closed epoch is never opened again.
//!
//! A host that has never seen one of the running owners as a member is a *stranger*. It probably belongs to another
//! cluster, so it keeps the status [`Status::Joining`] until the owners have left.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use self::plan::Candidate;

/// Identifies one row of a host. A host whose row is gone continues with the next id.
pub(crate) type HostId = u64;

/// Value of the lease clock.
pub(crate) type Time = Duration;

/// Renewals of a host that is no live member, after which it counts as cut off. Fewer ones also occur while the
/// membership learns of a new host, or if the host has died just after a renewal.
const RENEWALS_UNTIL_CUT: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Params {
    pub(crate) shards: u16,
    pub(crate) state_version: u32,
    pub(crate) lease_duration: Duration,
    pub(crate) max_clock_drift_ppm: u32,
    pub(crate) renew_interval: Duration,
    /// Time from a failed request to the next one.
    pub(crate) retry_delay: Duration,
    /// Minimum time between two reads on behalf of callers.
    pub(crate) hint_interval: Duration,
    /// Longest time between two reads of the shard rows.
    pub(crate) shards_interval: Duration,
    pub(crate) balance_delay: Duration,
    /// Shards that balancing gives away in each `renew_interval`.
    pub(crate) max_moves: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Status {
    /// The row may come from a late request of a host that has another id by now, or from a stranger. It gets
    /// no shards.
    Joining,
    Active,
    /// The host is cut off from at least half of the hosts.
    Isolated,
    Draining,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct HostRow {
    pub(crate) status: Status,
    pub(crate) lease_duration: Duration,
    pub(crate) state_version: u32,
    /// Sum of the epochs that the host has read. A host with a smaller sum reads the shard rows again.
    pub(crate) epochs: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ShardRow {
    pub(crate) owner: HostId,
    /// State version of the owner.
    pub(crate) state_version: u32,
}

/// A row with its version. The version of a missing row is 0.
pub(crate) type Versioned<T> = (u64, T);

/// A host row as it was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ListedHost {
    pub(crate) id: HostId,
    pub(crate) version: u64,
    pub(crate) row: HostRow,
    /// Whether its node is a live member in the view of this node, and is not suspected.
    pub(crate) is_member: bool,
}

/// Operation of the store. Each change names the version that it expects.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Request {
    Read { with_shards: bool },
    Renew(HostId, Versioned<HostRow>),
    Delete(Vec<(HostId, u64)>),
    Assign(Vec<(u16, Versioned<ShardRow>)>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Response {
    /// One snapshot of the store.
    Rows {
        hosts: Vec<ListedHost>,
        shards: Option<Vec<Option<Versioned<ShardRow>>>>,
    },
    /// Whether each change was made.
    Swapped(Vec<bool>),
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Input {
    /// Completes the request of [`Ownership::poll_request`].
    Response(Response),
    /// No method of a shard runs any more, after [`Output::Close`].
    Idle { shard: u16, epoch: u64 },
    /// A caller or a fenced write suggests that the rows have changed.
    Hint,
    /// The store has an earlier content. The host ends its lease, and changes nothing until it has read all rows.
    StoreWentBack,
    /// Gives an open shard a new epoch, so that its tombstones can be removed.
    EndEpoch { shard: u16 },
    /// Gives all shards away, and deletes the row of this host.
    Drain,
    /// Whether methods on this node may still call entities. If so, a draining host stays, and takes the shards that
    /// no other host can take. It closes them at once, so that they accept only these calls.
    Linger(bool),
    /// The node has begun to stop. The host gets no shards from others, but stays for the running work until `Drain`.
    Retire(Keep),
}

/// The shards that a draining host serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Keep {
    Nothing,
    /// The shards that no other host can take.
    WithoutSuccessor,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Output {
    /// Serve the shard whenever there is a lease.
    Open { shard: u16, epoch: u64 },
    /// Start no more methods in the shard, and report [`Input::Idle`].
    Close { shard: u16, epoch: u64 },
    /// The shard has another epoch or owner. Stop all of its work.
    Discard { shard: u16 },
    /// This host has deleted the row of another one.
    Evicted(HostId),
    /// The row of this host is gone, and it continues with a new id.
    WasEvicted,
}

/// A version of a host row that this node has read before this host has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Sighting {
    pub(crate) version: u64,
    /// End of that read.
    pub(crate) time: Time,
}

pub(crate) type Sightings = BTreeMap<HostId, Sighting>;

/// A host row with the observations of this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Observed {
    pub(crate) listed: ListedHost,
    /// End of the first read that returned this version.
    pub(crate) changed_at: Time,
    /// Whether the row had changed within half of its lease at the last read.
    pub(crate) is_renewing: bool,
    /// Renewals since the host was a live member, up to [`RENEWALS_UNTIL_CUT`].
    unseen_renewals: u8,
    /// Whether the host has ever been a live member. Otherwise it may have a wrong cookie or seed.
    was_member: bool,
}

impl Observed {
    /// Returns whether the host keeps renewing, and has never been a member.
    pub(crate) fn is_foreign(&self) -> bool {
        self.is_cut_off() && !self.was_member
    }

    fn is_cut_off(&self) -> bool {
        self.unseen_renewals == RENEWALS_UNTIL_CUT
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    /// No request for the row of this id was sent.
    New,
    Registered,
    Left,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Tenure {
    Open,
    Closing,
    Closed,
}

/// Rows that must be read before the next change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Outdated {
    Nothing,
    Hosts,
    All,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Ownership {
    params: Params,
    id: HostId,
    phase: Phase,
    is_draining: bool,
    keep: Keep,
    is_lingering: bool,
    is_stranger: bool,
    isolated_since: Option<Time>,
    lease_end: Time,
    /// The request without a response, and its start.
    pending: Option<(Request, Time)>,

    hosts: BTreeMap<HostId, Observed>,
    sightings: Sightings,
    shards: Vec<Option<Versioned<ShardRow>>>,
    epochs: u64,
    /// Shards whose row names this host, with their epochs.
    held: BTreeMap<u16, (u64, Tenure)>,
    /// Hosts that can get shards, and the time since which they are the same.
    candidates: Vec<HostId>,
    stable_since: Time,

    outdated: Outdated,
    /// Whether there may be shards without an owner.
    needs_plan: bool,
    /// Whether the last change was a renewal. Renewals and other changes alternate if the store is slow.
    has_just_renewed: bool,
    is_hinted: bool,
    /// End of the last successful renewal.
    renewed_at: Option<Time>,
    /// Start of the time in which this host has renewed without a gap. Other hosts may have shared an earlier outage.
    watching_since: Time,
    retry_at: Time,
    renew_at: Time,
    hint_at: Time,
    shards_at: Time,
    balance_at: Time,
    outputs: VecDeque<Output>,
}

impl Ownership {
    /// `id` and the numbers after it must differ from the ids of all other hosts, also of earlier ones.
    pub(crate) fn new(params: Params, id: HostId, now: Time) -> Self {
        Self {
            params,
            id,
            phase: Phase::New,
            is_draining: false,
            keep: Keep::All,
            is_lingering: false,
            is_stranger: false,
            isolated_since: None,
            lease_end: now,
            pending: None,
            hosts: BTreeMap::new(),
            sightings: Sightings::new(),
            shards: vec![None; params.shards.into()],
            epochs: 0,
            held: BTreeMap::new(),
            candidates: Vec::new(),
            stable_since: now,
            outdated: Outdated::Nothing,
            needs_plan: false,
            has_just_renewed: false,
            is_hinted: false,
            renewed_at: None,
            watching_since: now,
            retry_at: now,
            renew_at: now,
            hint_at: now,
            shards_at: now,
            balance_at: now,
            outputs: VecDeque::new(),
        }
    }

    /// Counts the leases of these rows from an earlier read, as long as they keep their versions.
    pub(crate) fn with_sightings(self, sightings: Sightings) -> Self {
        Self { sightings, ..self }
    }

    /// Returns the time until which open shards may be served. Apply all outputs before this value.
    pub(crate) fn lease_end(&self) -> Time {
        self.lease_end
    }

    /// Returns whether this host can get shards or is a stranger, and has assigned the shards without an owner.
    pub(crate) fn has_joined(&self) -> bool {
        let is_listed = self.own_row().is_some_and(|own| own.row.status != Status::Joining || self.is_stranger);
        is_listed && self.outdated == Outdated::Nothing && !self.needs_plan
    }

    pub(crate) fn is_stranger(&self) -> bool {
        self.is_stranger
    }

    /// Returns whether an owner is no member, and has not renewed its lease since. It may be dead.
    pub(crate) fn has_silent_owner(&self) -> bool {
        self.listed_owners().any(|it| it.listed.id != self.id && !it.listed.is_member && it.unseen_renewals == 0)
    }

    /// Returns the host of each shard whose owner has a row.
    fn listed_owners(&self) -> impl Iterator<Item = &Observed> {
        self.owners().flatten().filter_map(|owner| self.hosts.get(&owner))
    }

    /// Returns whether a closed shard can get another owner now.
    pub(crate) fn has_successor(&self) -> bool {
        !self.is_draining || self.candidates.iter().any(|id| *id != self.id)
    }

    /// Returns whether work on this node may still need a draining host.
    fn stays(&self) -> bool {
        self.is_lingering || self.keep != Keep::Nothing
    }

    fn keeps_shards(&self) -> bool {
        match self.keep {
            Keep::Nothing => false,
            Keep::WithoutSuccessor => !self.has_successor(),
            Keep::All => true,
        }
    }

    fn is_last_resort(&self) -> bool {
        self.stays() && self.own_row().is_some() && !self.is_stranger && !self.has_successor()
    }

    pub(crate) fn has_left(&self) -> bool {
        self.phase == Phase::Left
    }

    pub(crate) fn status(&self) -> Status {
        match self.isolated_since {
            _ if self.is_draining => Status::Draining,
            _ if self.own_row().is_none() || self.is_stranger => Status::Joining,
            Some(_) => Status::Isolated,
            None => Status::Active,
        }
    }

    pub(crate) fn hosts(&self) -> &BTreeMap<HostId, Observed> {
        &self.hosts
    }

    /// Returns the owner of each shard, which may have no row.
    pub(crate) fn owners(&self) -> impl Iterator<Item = Option<HostId>> {
        self.shards.iter().map(|shard| shard.map(|(_, row)| row.owner))
    }

    /// Returns the sum of all epochs, which increases with each move.
    pub(crate) fn epochs(&self) -> u64 {
        self.epochs
    }

    pub(crate) fn handle(&mut self, input: Input, now: Time) {
        match input {
            Input::Response(response) => {
                self.on_response(response, now);
                self.close_unless_kept();
            }
            Input::Idle { shard, epoch } => {
                if let Some(held) = self.held.get_mut(&shard).filter(|held| **held == (epoch, Tenure::Closing)) {
                    held.1 = Tenure::Closed;
                    self.needs_plan = true;
                }
            }
            Input::Hint => self.is_hinted = true,
            Input::StoreWentBack => {
                self.start_again(false, now);
                self.outdated = Outdated::All;
            }
            Input::EndEpoch { shard } => {
                if let Some((epoch, tenure @ Tenure::Open)) = self.held.get_mut(&shard) {
                    *tenure = Tenure::Closing;
                    self.outputs.push_back(Output::Close { shard, epoch: *epoch });
                }
            }
            Input::Linger(is_lingering) => self.is_lingering = is_lingering,
            Input::Retire(keep) => self.retire(keep, now),
            Input::Drain => self.retire(Keep::Nothing, now),
        }
    }

    fn retire(&mut self, keep: Keep, now: Time) {
        if !self.is_draining {
            self.renew_at = now;
        }
        self.is_draining = true;
        self.keep = self.keep.min(keep);
        self.needs_plan = true;
        self.close_unless_kept();
    }

    fn close_unless_kept(&mut self) {
        if !self.keeps_shards() {
            self.close(usize::MAX);
        }
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns the next operation of the store. There is only one at a time.
    pub(crate) fn poll_request(&mut self, now: Time) -> Option<Request> {
        if self.phase == Phase::New && self.is_draining {
            self.phase = Phase::Left;
        }
        if self.pending.is_some() || self.phase == Phase::Left || now < self.retry_at {
            return None;
        }
        let request = self.next_request(now)?;
        match request {
            Request::Read { .. } => (self.outdated, self.is_hinted) = (Outdated::Nothing, false),
            Request::Renew(..) => (self.outdated, self.has_just_renewed) = (Outdated::Hosts, true),
            Request::Delete(_) | Request::Assign(_) => (self.outdated, self.has_just_renewed) = (Outdated::All, false),
        }
        self.pending = Some((request.clone(), now));
        Some(request)
    }

    /// Returns when `poll_request`, which has returned nothing, must be called again.
    pub(crate) fn poll_timeout(&self) -> Time {
        let evictions = self.expiries().map(|(_, expiry)| expiry).filter(|expiry| self.is_watching(*expiry));
        let next = evictions.chain(self.is_hinted.then_some(self.hint_at)).fold(self.renew_at, Time::min);
        if self.outdated != Outdated::Nothing || self.phase == Phase::New {
            self.retry_at
        } else {
            next.max(self.retry_at)
        }
    }

    fn next_request(&mut self, now: Time) -> Option<Request> {
        if self.outdated != Outdated::Nothing {
            return Some(Request::Read { with_shards: self.outdated == Outdated::All || now >= self.shards_at });
        }
        let is_due = now >= self.renew_at;
        if self.phase == Phase::New || is_due && !self.has_just_renewed {
            return Some(self.renewal());
        }
        (self.eviction(now).or_else(|| self.assignment()).or_else(|| self.departure()))
            .or_else(|| is_due.then(|| self.renewal()))
            .or_else(|| (self.is_hinted && now >= self.hint_at).then_some(Request::Read { with_shards: false }))
    }

    fn own_row(&self) -> Option<&ListedHost> {
        self.hosts.get(&self.id).map(|own| &own.listed)
    }

    fn renewal(&mut self) -> Request {
        self.phase = Phase::Registered;
        let Params { lease_duration, state_version, .. } = self.params;
        let row = HostRow { status: self.status(), lease_duration, state_version, epochs: self.epochs };
        Request::Renew(self.id, (self.own_row().map_or(0, |own| own.version), row))
    }

    /// Returns the margin for the different speeds of two clocks.
    fn drift(&self, duration: Duration) -> Duration {
        (duration / 1_000_000).saturating_mul(self.params.max_clock_drift_ppm)
    }

    /// Returns whether the store has worked for this host until a time.
    fn is_watching(&self, time: Time) -> bool {
        self.renewed_at.is_some_and(|renewed| time <= renewed + self.params.lease_duration * 3 / 5)
    }

    /// Returns the other hosts, and the times after which they have no lease.
    fn expiries(&self) -> impl Iterator<Item = (&ListedHost, Time)> {
        self.hosts.values().filter(|host| host.listed.id != self.id).map(|host| {
            let lease = host.listed.row.lease_duration;
            let limit = lease + self.drift(lease);
            // The short wait lets the hosts that start together become active, so that they get equal shares.
            let patience = if self.sighted_at(&host.listed).is_some() { self.params.renew_interval / 2 } else { limit };
            (&host.listed, (host.changed_at + limit).max(self.watching_since + patience))
        })
    }

    /// A member gets the usual time, because it may only have shared an outage of the store.
    fn sighted_at(&self, host: &ListedHost) -> Option<Time> {
        let sighting = self.sightings.get(&host.id)?;
        (sighting.version == host.version && !host.is_member).then_some(sighting.time)
    }

    fn eviction(&self, now: Time) -> Option<Request> {
        let expired = self.expiries().filter(|(_, expiry)| now >= *expiry && self.is_watching(now));
        let rows: Vec<_> = expired.map(|(host, _)| (host.id, host.version)).collect();
        (!rows.is_empty()).then_some(Request::Delete(rows))
    }

    /// Gives an owner to the shards that this host has closed, and to those whose owner has no row.
    fn assignment(&mut self) -> Option<Request> {
        if !self.needs_plan {
            return None;
        }
        let is_free = |shard: u16, row: &ShardRow| match self.held.get(&shard) {
            Some((_, tenure)) => *tenure == Tenure::Closed,
            None => !self.hosts.contains_key(&row.owner),
        };
        let free = (0..).zip(&self.shards).filter(|(shard, row)| row.is_none_or(|(_, row)| is_free(*shard, &row)));
        let free: Vec<_> = free.map(|(shard, row)| (shard, *row)).collect();
        let changes = if free.is_empty() { Vec::new() } else { plan::assign(&free, self.loads()) };
        self.needs_plan = !changes.is_empty();
        self.needs_plan.then_some(Request::Assign(changes))
    }

    fn departure(&self) -> Option<Request> {
        let is_done =
            self.is_draining && !self.stays() && self.held.values().all(|(_, tenure)| *tenure == Tenure::Closed);
        self.own_row().filter(|_| is_done).map(|own| Request::Delete(vec![(own.id, own.version)]))
    }

    /// Returns the candidates with their numbers of shards.
    fn loads(&self) -> Vec<Candidate> {
        let mut counts = BTreeMap::new();
        self.owners().flatten().for_each(|owner| *counts.entry(owner).or_insert(0) += 1);
        counts.insert(self.id, self.held.values().filter(|(_, tenure)| *tenure == Tenure::Open).count());
        let candidates = self.candidates.iter().filter(|id| **id != self.id || !self.is_draining);
        let candidate = |id: &HostId| Candidate {
            id: *id,
            state_version: self.hosts[id].listed.row.state_version,
            shards: counts.get(id).copied().unwrap_or_default(),
        };
        candidates.chain(self.is_last_resort().then_some(&self.id)).map(candidate).collect()
    }

    /// Closes at most `count` open shards.
    fn close(&mut self, count: usize) {
        let open = self.held.iter_mut().filter(|(_, (_, tenure))| *tenure == Tenure::Open);
        for (&shard, (epoch, tenure)) in open.take(count) {
            *tenure = Tenure::Closing;
            self.outputs.push_back(Output::Close { shard, epoch: *epoch });
        }
    }

    fn on_response(&mut self, response: Response, now: Time) {
        let Some((request, started)) = self.pending.take() else { return };
        match (request, response) {
            (_, Response::Rows { hosts, shards }) => self.on_rows(hosts, shards, now),
            (Request::Renew(_, (_, row)), Response::Swapped(done)) if done == [true] => {
                let Params { lease_duration, renew_interval, .. } = self.params;
                self.lease_end = started + lease_duration - self.drift(lease_duration);
                if !self.is_watching(now) {
                    self.watching_since = now;
                }
                self.renewed_at = Some(now);
                if (row.status != Status::Joining || self.is_stranger) && row.status == self.status() {
                    self.renew_at = started + renew_interval;
                }
            }
            // No read confirms the departure, because a served store may stop as soon as the row is gone.
            (Request::Delete(rows), Response::Swapped(done)) if rows[0].0 == self.id && done == [true] => {
                self.hosts.remove(&self.id);
                self.start_again(true, now);
            }
            (Request::Delete(rows), Response::Swapped(done)) => {
                let evicted = rows.into_iter().zip(done).filter(|((id, _), done)| *done && *id != self.id);
                self.outputs.extend(evicted.map(|((id, _), _)| Output::Evicted(id)));
            }
            // The next renewal announces the new epochs.
            (Request::Assign(_), Response::Swapped(_)) => self.renew_at = now,
            (_, Response::Swapped(_)) => {}
            (request, Response::Failed) => {
                if let Request::Read { with_shards } = request {
                    self.outdated = self.outdated.max(if with_shards { Outdated::All } else { Outdated::Hosts });
                }
                self.retry_at = now + self.params.retry_delay;
            }
        }
    }

    fn on_rows(&mut self, hosts: Vec<ListedHost>, shards: Option<Vec<Option<Versioned<ShardRow>>>>, now: Time) {
        let earlier = std::mem::take(&mut self.hosts);
        let observed = |host: ListedHost| (host.id, observe(earlier.get(&host.id), self.sighted_at(&host), host, now));
        self.hosts = hosts.into_iter().map(observed).collect();
        self.hint_at = now + self.params.hint_interval;
        self.needs_plan = true;
        if self.own_row().is_none() {
            self.start_again(earlier.contains_key(&self.id), now);
        }
        self.update_isolation(now);
        self.update_candidates(now);
        match shards {
            Some(shards) => self.on_shards(shards, now),
            None if !earlier.keys().eq(self.hosts.keys())
                || self.hosts.values().any(|host| host.listed.row.epochs > self.epochs) =>
            {
                return self.outdated = Outdated::All;
            }
            None => {}
        }
        self.update_stranger(now);
        self.give_away(now);
    }

    fn update_stranger(&mut self, now: Time) {
        let knows_an_owner = self.listed_owners().any(|it| it.was_member || it.listed.id == self.id);
        // After a crash of all hosts, their successors become active before the eviction, and get equal shares.
        let is_stranger = !knows_an_owner && self.listed_owners().any(|it| it.is_renewing || it.unseen_renewals > 0);
        if is_stranger != self.is_stranger {
            self.is_stranger = is_stranger;
            self.renew_at = now;
        }
    }

    fn start_again(&mut self, had_row: bool, now: Time) {
        self.outputs.extend(std::mem::take(&mut self.held).into_keys().map(|shard| Output::Discard { shard }));
        if had_row && !self.is_draining {
            self.outputs.push_back(Output::WasEvicted);
        }
        self.phase = if self.is_draining { Phase::Left } else { Phase::New };
        self.id = self.id.wrapping_add(1);
        self.lease_end = now;
        self.renew_at = now;
    }

    fn update_isolation(&mut self, now: Time) {
        let others = self.hosts.values().filter(|host| {
            let ListedHost { id, row, .. } = host.listed;
            id != self.id && host.is_renewing && matches!(row.status, Status::Active | Status::Isolated)
        });
        let members = 1 + others.clone().filter(|host| host.listed.is_member).count();
        let is_isolated = members <= others.filter(|host| host.is_cut_off()).count();
        self.isolated_since = is_isolated.then(|| self.isolated_since.unwrap_or(now));
    }

    /// Finds the active hosts, or else the isolated ones of this cluster. A host that is neither a member nor cut off may
    /// be dead.
    fn update_candidates(&mut self, now: Time) {
        let with_status = |status| {
            let is_candidate = |host: &&Observed| {
                let ListedHost { id, row, is_member, .. } = host.listed;
                let is_reachable =
                    is_member || id == self.id || host.is_cut_off() && (host.was_member || status == Status::Active);
                row.status == status && host.is_renewing && is_reachable
            };
            self.hosts.values().filter(is_candidate).map(|host| host.listed.id).collect::<Vec<_>>()
        };
        let active = with_status(Status::Active);
        let candidates = if active.is_empty() { with_status(Status::Isolated) } else { active };
        if candidates != self.candidates {
            self.candidates = candidates;
            self.stable_since = now;
        }
    }

    fn on_shards(&mut self, shards: Vec<Option<Versioned<ShardRow>>>, now: Time) {
        let opens = self.keeps_shards() || self.is_last_resort();
        for (shard, row) in (0..).zip(&shards) {
            let epoch = row.filter(|(_, row)| row.owner == self.id).map(|(epoch, _)| epoch);
            if self.held.get(&shard).map(|(epoch, _)| *epoch) == epoch {
                continue;
            }
            if self.held.remove(&shard).is_some() {
                self.outputs.push_back(Output::Discard { shard });
            }
            if let Some(epoch) = epoch {
                self.held.insert(shard, (epoch, if opens { Tenure::Open } else { Tenure::Closed }));
                self.outputs.extend(opens.then_some(Output::Open { shard, epoch }));
            }
        }
        self.epochs = shards.iter().flatten().fold(0, |sum, (epoch, _)| sum.wrapping_add(*epoch));
        self.shards = shards;
        self.shards_at = now.saturating_add(self.params.shards_interval);
    }

    /// Closes the shards that other hosts should have.
    fn give_away(&mut self, now: Time) {
        let Params { lease_duration, balance_delay, renew_interval, max_moves, .. } = self.params;
        let count = |status| self.hosts.values().filter(|it| it.is_renewing && it.listed.row.status == status).count();
        // The wait lets the other hosts notice the partition. Without a majority, they are isolated too. If they notice
        // it later, they get these shards, and balancing among the isolated hosts returns them.
        if self.isolated_since.is_some_and(|since| now >= since + lease_duration)
            && count(Status::Active) > count(Status::Isolated)
        {
            self.close(usize::MAX);
        } else if now >= self.balance_at.max(self.stable_since + balance_delay)
            && self.held.values().all(|(_, tenure)| *tenure == Tenure::Open)
        {
            // Reads follow renewals, whose intervals vary a little.
            self.balance_at = now + renew_interval * 9 / 10;
            self.close(plan::surplus(self.id, self.loads()).min(max_moves));
        }
    }
}

fn observe(earlier: Option<&Observed>, sighted_at: Option<Time>, listed: ListedHost, now: Time) -> Observed {
    let (changed_at, unseen_renewals) = match earlier {
        Some(earlier) if earlier.listed.version == listed.version => (earlier.changed_at, earlier.unseen_renewals),
        Some(earlier) if !earlier.listed.is_member => (now, RENEWALS_UNTIL_CUT.min(earlier.unseen_renewals + 1)),
        _ => (sighted_at.unwrap_or(now), 0),
    };
    Observed {
        listed,
        changed_at,
        is_renewing: now <= changed_at + listed.row.lease_duration / 2,
        unseen_renewals: if listed.is_member { 0 } else { unseen_renewals },
        was_member: listed.is_member || earlier.is_some_and(|earlier| earlier.was_member),
    }
}
