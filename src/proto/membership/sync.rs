//! Comparison and repair of membership lists.
//!
//! ```text
//! initiator                       responder
//! |--- digest of all live members --->|   if equal, the response is one bucket with the same digest
//! |<-- digests by bucket -------------|   otherwise
//! |--- summaries of these buckets --->|   eleven bytes for each member in buckets that differ
//! |<-- member info, WhoIs requests ---|   for members that either node lacks
//! |--- member info ------------------>|
//! ```
//!
//! Each packet is applied on its own, so an interrupted sync keeps all received data.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use super::table::{self, BUCKETS, Record, Slot, key};
use super::{Membership, PacketPriority, Transport};
use crate::util::trees::IntoTree;
use crate::wire::membership::{MemberInfo, MemberState, ShortId, Summary, SwimFrame};

/// A sync that this node started.
#[derive(Clone, Copy, Debug)]
pub(super) struct SyncExchange {
    pub(super) peer: Slot,
    pub(super) deadline: Instant,
    /// Digest that was sent to the peer.
    digest: u64,
}

/// Limits on the data that a peer may request. Without them, a few bytes of requests would cause the transfer of all
/// members.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SyncBudget {
    /// Time at which the peer last started a sync. It may start one per interval.
    last_sync: Option<Instant>,
    /// Bit set of the finest buckets that the peer has not yet summarised in this sync. Each gets one response.
    open_buckets: [u64; BUCKETS / 64],
    /// Start of the current interval, and the number of members sent in it. A peer may request all members twice per
    /// interval.
    interval_start: Option<Instant>,
    members_sent: usize,
}

impl SyncBudget {
    fn try_start_sync(&mut self, interval: Duration, now: Instant) -> bool {
        let is_allowed = self.last_sync.is_none_or(|last| last + interval <= now);
        if is_allowed {
            self.last_sync = Some(now);
            self.open_buckets = [u64::MAX; BUCKETS / 64];
        }
        is_allowed
    }

    /// Returns the finest buckets within `of` that still get a response, and marks them as used.
    fn take_buckets(&mut self, of: &[u32], buckets: usize) -> BTreeSet<usize> {
        let finest = of.iter().flat_map(|bucket| (*bucket as usize..BUCKETS).step_by(buckets));
        let finest: BTreeSet<_> = finest.filter(|n| self.open_buckets[n / 64] & (1 << (n % 64)) != 0).into_tree();
        for n in &finest {
            self.open_buckets[n / 64] &= !(1 << (n % 64));
        }
        finest
    }

    /// Returns how many of `count` requested members may be sent, and deducts them from the budget.
    fn take_members(&mut self, count: usize, members: usize, interval: Duration, now: Instant) -> usize {
        if self.interval_start.is_none_or(|since| since + interval <= now) {
            self.interval_start = Some(now);
            self.members_sent = 0;
        }
        let count = count.min((2 * members).saturating_sub(self.members_sent));
        self.members_sent += count;
        count
    }
}

/// Longest interval of a [`SyncBudget`].
const MAX_BUDGET_INTERVAL: Duration = Duration::from_secs(1);

/// Time limit of a sync, after which the next one may start.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of peers that wait for a sync.
const MAX_QUEUED_SYNCS: usize = 16;

/// Approximate number of members per bucket.
const MEMBERS_PER_BUCKET: usize = 8;

/// Maximum number of summaries per packet.
const MAX_SUMMARIES: usize = 1024;

/// Size in bytes above which a packet with member info is sent and the next one is started.
const MEMBER_INFO_PACKET_SIZE: usize = 16 * 1024;

/// Minimum time between two requests for the same unknown member.
const INFO_REQUEST_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of remembered requests.
const MAX_INFO_REQUESTS: usize = 1024;

/// Returns the factor by which periodic syncs are rarer in a large cluster. This is memberlist's scale, which is 1 up
/// to 32 members.
pub(super) fn scale(live: usize) -> u32 {
    if live <= 32 { 1 } else { ((live as f64).log2() - 5.0).ceil() as u32 + 1 }
}

/// Returns the number of buckets for `members` members.
fn bucket_count(members: usize) -> usize {
    (members / MEMBERS_PER_BUCKET).next_power_of_two().clamp(1, BUCKETS)
}

impl Membership {
    /// Starts a sync with a peer, or queues it while another one is running.
    pub(super) fn sync_with(&mut self, peer: Slot, now: Instant) {
        if self.exchange.is_some_and(|exchange| exchange.deadline > now) {
            if self.queued_syncs.len() < MAX_QUEUED_SYNCS && !self.queued_syncs.contains(&peer) {
                self.queued_syncs.push_back(peer);
            }
            return;
        }
        self.exchange = Some(SyncExchange { peer, deadline: now + SYNC_TIMEOUT, digest: self.table.digest() });
        if let Some(peer) = self.peer_mut(peer) {
            peer.last_sync = Some(now);
        }
        self.counters.syncs += 1;
        self.send(peer, Transport::Stream, PacketPriority::Sync, &[self.digest()]);
    }

    /// Starts a sync with a random peer.
    pub(super) fn sync_with_random_peer(&mut self, now: Instant) {
        let mut live = self.gossip_peers();
        if self.has_frequent_syncs() {
            // Syncs are frequent while the cluster grows. One beyond the budget of the peer would get no response.
            let is_recent = |last| now < last + 2 * self.budget_interval();
            live.retain(|slot| !self.peer(*slot).and_then(|peer| peer.last_sync).is_some_and(is_recent));
        }
        if !live.is_empty() {
            let peer = live[self.rng.usize(..live.len())];
            self.sync_with(peer, now);
        }
    }

    /// Returns the interval of a [`SyncBudget`]. A long `probe_interval` must not lengthen it, because peers with other
    /// settings would get no response to their syncs.
    fn budget_interval(&self) -> Duration {
        self.params.probe_interval.min(MAX_BUDGET_INTERVAL)
    }

    fn digest(&self) -> SwimFrame {
        SwimFrame::Digest { members: self.table.live() as u64, digest: self.table.digest() }
    }

    fn finish_sync(&mut self, peer: Slot, now: Instant) {
        if self.exchange.is_some_and(|exchange| exchange.peer == peer) {
            self.exchange = None;
            self.is_synced = true;
            self.connect_relays();
            self.start_queued_sync(now);
        }
    }

    /// Cancels a running sync with this peer.
    pub(super) fn cancel_sync(&mut self, peer: Slot, now: Instant) {
        if self.exchange.is_some_and(|exchange| exchange.peer == peer) {
            self.exchange = None;
            self.start_queued_sync(now);
        }
    }

    /// Starts the next queued sync.
    pub(super) fn start_queued_sync(&mut self, now: Instant) {
        while self.exchange.is_none()
            && let Some(next) = self.queued_syncs.pop_front()
        {
            if self.peer(next).is_some() {
                self.sync_with(next, now);
            }
        }
    }

    pub(super) fn on_digest(&mut self, from: Slot, members: u64, digest: u64, now: Instant) {
        let is_equal = (members, digest) == (self.table.live() as u64, self.table.digest());
        if self.exchange.is_some_and(|exchange| exchange.peer == from) {
            if is_equal {
                // Both nodes started a sync at once, so no response is needed.
                return self.finish_sync(from, now);
            }
            let has_peer_priority =
                self.table.get(from).is_some_and(|record| record.identity.id.name() < self.id.name());
            if !has_peer_priority {
                // Both nodes started a sync at once: the node with the smaller name continues its own.
                return;
            }
            self.exchange = None;
        } else if is_equal {
            // Respond with buckets. A late response that looked like a request would cause another response, and so on.
            return self.send(from, Transport::Stream, PacketPriority::Sync, &[SwimFrame::Buckets(vec![digest])]);
        }
        let interval = self.budget_interval();
        if !self.peer_mut(from).is_some_and(|peer| peer.sync_budget.try_start_sync(interval, now)) {
            return;
        }
        let buckets = bucket_count(self.table.live());
        self.send(from, Transport::Stream, PacketPriority::Sync, &[SwimFrame::Buckets(self.table.digests(buckets))]);
        self.start_queued_sync(now);
    }

    pub(super) fn on_buckets(&mut self, from: Slot, theirs: &[u64], now: Instant) {
        let buckets = theirs.len();
        let Some(exchange) = self.exchange.filter(|exchange| exchange.peer == from) else { return };
        if *theirs == [exchange.digest] || buckets > BUCKETS {
            return self.finish_sync(from, now);
        }
        let own = self.table.digests(buckets);
        let differs = |bucket: &usize| own[bucket % buckets] != theirs[bucket % buckets];
        // A peer with few members uses few buckets, which may have to be divided further here.
        let buckets = buckets.max(bucket_count(self.table.len()));
        let differ = (0..buckets).filter(differs).map(|bucket| (bucket as u32, Vec::new()));
        let mut summaries: BTreeMap<u32, Vec<Summary>> = differ.into_tree();
        for (_, record) in self.table.iter() {
            if let Some(bucket) = summaries.get_mut(&(table::bucket(record.identity.short, buckets) as u32)) {
                bucket.push(summary(record));
            }
        }
        let mut packet = (Vec::new(), Vec::new());
        for (bucket, summaries) in summaries {
            if packet.1.len() + summaries.len() > MAX_SUMMARIES && !packet.0.is_empty() {
                self.send_summaries(from, buckets, std::mem::take(&mut packet));
            }
            packet.0.push(bucket);
            packet.1.extend(summaries);
        }
        if !packet.0.is_empty() {
            self.send_summaries(from, buckets, packet);
        }
        self.finish_sync(from, now);
    }

    fn send_summaries(&mut self, to: Slot, buckets: usize, (of, summaries): (Vec<u32>, Vec<Summary>)) {
        let frame = SwimFrame::Summaries { buckets: buckets as u32, of, summaries };
        self.send(to, Transport::Stream, PacketPriority::Sync, &[frame]);
    }

    pub(super) fn on_summaries(&mut self, from: Slot, buckets: u32, of: &[u32], summaries: &[Summary], now: Instant) {
        let buckets = buckets as usize;
        if !buckets.is_power_of_two() || buckets > BUCKETS {
            self.counters.malformed += 1;
            return;
        }
        let theirs: HashMap<ShortId, &Summary> = summaries.iter().map(|summary| (summary.subject, summary)).collect();
        let of = self.peer_mut(from).map(|peer| peer.sync_budget.take_buckets(of, buckets)).unwrap_or_default();
        let mut lacking = Vec::new();
        for (slot, record) in self.table.iter().take_while(|_| !of.is_empty()) {
            let is_newer = match theirs.get(&record.identity.short) {
                None => true,
                Some(theirs) => {
                    record.key() > key(theirs.incarnation, theirs.state) || record.identity.version > theirs.profile
                }
            };
            if is_newer && of.contains(&table::bucket(record.identity.short, BUCKETS)) {
                lacking.push(slot);
            }
        }
        self.send_member_info(from, &lacking);
        let mut to_request = Vec::new();
        for summary in summaries {
            let Summary { subject, state, incarnation, profile } = *summary;
            let Some(slot) = self.table.by_short(subject) else {
                // The death of an unknown member is irrelevant.
                if matches!(state, MemberState::Alive | MemberState::Suspect) {
                    to_request.push(subject);
                }
                continue;
            };
            if self.table.get(slot).is_some_and(|record| profile > record.identity.version) {
                to_request.push(subject);
            }
            let update = match state {
                MemberState::Alive => SwimFrame::Alive { subject, incarnation, profile: 0 },
                // The state of the peer may be outdated, so members that it considers dead are only suspected here.
                MemberState::Suspect | MemberState::Dead if slot == self.own => {
                    SwimFrame::Dead { subject, incarnation, reporter: subject }
                }
                MemberState::Suspect | MemberState::Dead => {
                    let Some(reporter) = self.table.get(from) else { return };
                    SwimFrame::Suspect { subject, incarnation, reporter: reporter.identity.short }
                }
                MemberState::Left => SwimFrame::Left { subject, incarnation },
            };
            self.on_update(update, from, now);
        }
        if !to_request.is_empty() {
            self.send(from, Transport::Stream, PacketPriority::Sync, &[SwimFrame::WhoIs(to_request)]);
        }
    }

    /// Requests the member info of an unknown member, at most once per `INFO_REQUEST_INTERVAL`.
    pub(super) fn request_member_info(&mut self, peer: Slot, subject: ShortId, now: Instant) {
        self.counters.unknown_members += 1;
        while self
            .recent_info_requests
            .front()
            .is_some_and(|(_, when)| now.duration_since(*when) > INFO_REQUEST_INTERVAL)
        {
            self.recent_info_requests.pop_front();
        }
        if self.recent_info_requests.len() >= MAX_INFO_REQUESTS
            || self.recent_info_requests.iter().any(|(requested, _)| *requested == subject)
        {
            return;
        }
        self.recent_info_requests.push_back((subject, now));
        self.unsent_info_requests.push((peer, subject));
    }

    /// Sends the requests that [`Membership::request_member_info`] has collected.
    pub(super) fn send_info_requests(&mut self) {
        let mut by_peer: BTreeMap<Slot, Vec<ShortId>> = BTreeMap::new();
        for (peer, subject) in std::mem::take(&mut self.unsent_info_requests) {
            by_peer.entry(peer).or_default().push(subject);
        }
        for (peer, subjects) in by_peer {
            self.send(peer, Transport::Datagram, PacketPriority::Gossip, &[SwimFrame::WhoIs(subjects)]);
        }
    }

    pub(super) fn on_who_is(&mut self, from: Slot, subjects: &[ShortId], now: Instant) {
        let known: BTreeSet<_> = subjects.iter().filter_map(|short| self.table.by_short(*short)).into_tree();
        let count = self.take_member_budget(from, known.len(), now);
        let known: Vec<_> = known.into_iter().take(count).collect();
        self.send_member_info(from, &known);
    }

    /// Returns how many of `count` requested members may be sent to a peer now.
    pub(super) fn take_member_budget(&mut self, peer: Slot, count: usize, now: Instant) -> usize {
        let members = self.table.len();
        let interval = self.budget_interval();
        self.peer_mut(peer).map_or(0, |peer| peer.sync_budget.take_members(count, members, interval, now))
    }

    /// Sends member info to a peer.
    pub(super) fn send_member_info(&mut self, to: Slot, members: &[Slot]) {
        let mut frames = Vec::new();
        let mut size = 0;
        for slot in members {
            let Some(record) = self.table.get(*slot) else { continue };
            let frame = member_info(record);
            size += frame.len();
            frames.push(frame);
            if size > MEMBER_INFO_PACKET_SIZE {
                self.send(to, Transport::Stream, PacketPriority::Sync, &frames);
                frames.clear();
                size = 0;
            }
        }
        if !frames.is_empty() {
            self.send(to, Transport::Stream, PacketPriority::Sync, &frames);
        }
    }
}

fn summary(record: &Record) -> Summary {
    let subject = record.identity.short;
    let profile = record.identity.version;
    Summary { subject, state: record.state, incarnation: record.incarnation, profile }
}

pub(super) fn member_info(record: &Record) -> SwimFrame {
    let table::MemberIdentity { id, version, profile, .. } = &*record.identity;
    SwimFrame::MemberInfo(MemberInfo {
        id: id.clone(),
        state: record.state,
        incarnation: record.incarnation,
        profile: *version,
        flags: profile.flags,
        addresses: profile.addresses.clone(),
        metadata: profile.metadata.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_clusters_sync_less_often() {
        assert_eq!([1, 32, 33, 64, 65, 128, 1_000, 10_000].map(scale), [1, 1, 2, 2, 3, 3, 6, 10]);
    }
}
