//! Forwarding of packets between members that cannot reach each other.
//!
//! Members open relay connections to this node. Each datagram of one goes to the relay connection of another member,
//! never to an address, so this node cannot be made to attack others, and it sends no more than it receives.
//!
//! A member can send at most [`Limits::max_rate_per_member`]. While [`Limits::max_rate`] is used up, each member still
//! gets its share of it. Packets to one member wait in a queue of [`MAX_QUEUED`] packets, in which the senders take
//! turns. Therefore members that flood others delay their other packets, but do not displace them.
//!
//! Connections, rate and queues are divided by [`Source`] first, because one host can use many names.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use crate::config::RelayConfig;
use crate::id::Source;
use crate::wire::membership::ShortId;
use crate::wire::relay::RelayDatagram;

/// Maximum number of packets that wait for one member.
pub(crate) const MAX_QUEUED: usize = 64;

/// Packets count as at least this number of bytes, because small ones cost as much CPU time as large ones.
const MIN_PACKET_COST: u64 = 256;

/// A sender that was idle may send this much of its rate at once.
const BURST: Duration = Duration::from_millis(250);

/// Number of bytes that a new member may send at once. With a whole [`BURST`], a member could exceed its rate by
/// reconnecting.
const FIRST_BURST: u64 = 16 * 1024;

/// Limits for the packets that this node forwards.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Bytes per second from one member.
    pub(crate) max_rate_per_member: u64,
    /// Bytes per second from all members. 0 disables relaying.
    pub(crate) max_rate: u64,
    /// Maximum number of relay connections.
    pub(crate) max_connections: usize,
}

impl From<&RelayConfig> for Limits {
    fn from(config: &RelayConfig) -> Self {
        let RelayConfig { max_rate_per_member, max_rate, max_connections, .. } = *config;
        Self { max_rate_per_member, max_rate, max_connections }
    }
}

/// Statistics of relayed connections. The counters only increase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayStats {
    /// Number of members that currently have a relay connection to this node.
    pub members: usize,
    /// Bytes that this node forwarded between other members.
    pub bytes_forwarded: u64,
    /// Bytes that this node did not forward, because of a limit, or because the receiver has no relay connection.
    pub bytes_dropped: u64,
    /// Relayed connections of this node that were replaced by direct ones through hole punching.
    pub punches_succeeded: u64,
    /// Failed attempts of hole punching.
    pub punches_failed: u64,
}

/// Relay connections of other members to this node. `H` is a handle for the task that writes to a connection.
#[derive(Debug)]
pub(crate) struct Relay<H> {
    limits: Limits,
    rate: Rate,
    members: BTreeMap<ShortId, Member<H>>,
    /// Number of members of each source.
    sources: BTreeMap<Source, u64>,
    stats: RelayStats,
}

#[derive(Debug)]
struct Member<H> {
    /// Distinguishes the connections of a member.
    connection: u64,
    source: Source,
    writer: H,
    rate: Rate,
    /// Use of the share that the member gets while the rate of the relay is used up.
    share: Rate,
    queue: FairQueue,
}

impl<H> Relay<H> {
    pub(crate) fn new(limits: Limits, now: Instant) -> Self {
        Self {
            limits,
            rate: Rate(now),
            members: BTreeMap::new(),
            sources: BTreeMap::new(),
            stats: RelayStats::default(),
        }
    }

    pub(crate) fn stats(&self) -> RelayStats {
        RelayStats { members: self.members.len(), ..self.stats }
    }

    /// Returns whether this member may open a relay connection.
    pub(crate) fn has_room_for(&self, member: ShortId, source: Source) -> bool {
        self.limits.max_rate > 0
            && (self.members.len() < self.limits.max_connections || self.displaced_by(member, source).is_some())
    }

    /// Returns the member whose connection makes room for a new one: the same member, or at the limit the newest member of
    /// the source with the most connections, if that has at least two more than the new source.
    fn displaced_by(&self, member: ShortId, source: Source) -> Option<ShortId> {
        if self.members.contains_key(&member) {
            return Some(member);
        }
        if self.members.len() < self.limits.max_connections {
            return None;
        }
        let count = |source| self.sources.get(&source).copied().unwrap_or(0);
        let (id, newest) = self.members.iter().max_by_key(|(_, member)| (count(member.source), member.connection))?;
        (count(newest.source) > count(source) + 1).then_some(*id)
    }

    /// Adds the relay connection of a member. Returns a connection that must be closed: the displaced one, or the new one
    /// if there is no room.
    pub(crate) fn connected(
        &mut self,
        member: ShortId,
        source: Source,
        connection: u64,
        writer: H,
        now: Instant,
    ) -> Option<u64> {
        if !self.has_room_for(member, source) {
            return Some(connection);
        }
        let displaced = self.displaced_by(member, source).and_then(|displaced| self.remove(displaced));
        let rate = Rate(now + BURST.saturating_sub(Rate::time(FIRST_BURST, self.limits.max_rate_per_member)));
        let share = Rate(now + BURST);
        let queue = FairQueue::default();
        self.members.insert(member, Member { connection, source, writer, rate, share, queue });
        *self.sources.entry(source).or_default() += 1;
        displaced
    }

    /// Removes a relay connection, unless another one has replaced it.
    pub(crate) fn disconnected(&mut self, member: ShortId, connection: u64) {
        if self.members.get(&member).is_some_and(|present| present.connection == connection) {
            self.remove(member);
        }
    }

    /// Removes a member, and returns its connection.
    fn remove(&mut self, member: ShortId) -> Option<u64> {
        let Member { source, connection, .. } = self.members.remove(&member)?;
        if let Some(count @ 2..) = self.sources.remove(&source) {
            self.sources.insert(source, count - 1);
        }
        Some(connection)
    }

    /// Handles a datagram from a member. Returns the writer of the member for which it was queued.
    pub(crate) fn forward(&mut self, from: ShortId, datagram: RelayDatagram, now: Instant) -> Option<&H> {
        let bytes = datagram.packet.len() as u64;
        let Some((source, receiver)) = self.charge(from, bytes, now).zip(self.members.get_mut(&datagram.peer)) else {
            self.stats.bytes_dropped += bytes;
            return None;
        };
        self.stats.bytes_dropped += receiver.queue.push(source, RelayDatagram { peer: from, ..datagram });
        Some(&receiver.writer)
    }

    /// Returns the next datagram for a member, if this is its current relay connection.
    pub(crate) fn next(&mut self, to: ShortId, connection: u64) -> Option<RelayDatagram> {
        let receiver = self.members.get_mut(&to).filter(|receiver| receiver.connection == connection)?;
        let datagram = receiver.queue.pop()?;
        self.stats.bytes_forwarded += datagram.packet.len() as u64;
        Some(datagram)
    }

    /// Counts a packet against the rates, and returns the source of the sender. Returns `None` for a packet beyond the
    /// limits. It does not count, so a member that exceeds its rate still gets that rate.
    fn charge(&mut self, from: ShortId, bytes: u64, now: Instant) -> Option<Source> {
        let Limits { max_rate_per_member, max_rate, .. } = self.limits;
        let sender = self.members.get_mut(&from).filter(|sender| sender.rate.allows(now))?;
        let bytes = bytes.max(MIN_PACKET_COST);
        if sender.share.allows(now) {
            // The shares add up to `max_rate`.
            let share = max_rate / self.sources.len() as u64 / self.sources.get(&sender.source)?;
            sender.share.spend(bytes, share, now);
        } else if !self.rate.allows(now) {
            return None;
        }
        sender.rate.spend(bytes, max_rate_per_member, now);
        self.rate.spend(bytes, max_rate, now);
        Some(sender.source)
    }
}

/// A rate limit: the time at which the packets so far would have been sent at this rate.
#[derive(Clone, Copy, Debug)]
struct Rate(Instant);

impl Rate {
    fn allows(self, now: Instant) -> bool {
        self.0 <= now + BURST
    }

    fn spend(&mut self, bytes: u64, rate: u64, now: Instant) {
        self.0 = self.0.max(now) + Self::time(bytes, rate);
    }

    fn time(bytes: u64, rate: u64) -> Duration {
        Duration::from_nanos(bytes * 1_000_000_000 / rate.max(1))
    }
}

/// Packets to one member. The sources take turns.
#[derive(Debug, Default)]
struct FairQueue {
    /// Packets by source. No entry is empty.
    waiting: BTreeMap<Source, VecDeque<RelayDatagram>>,
    /// Sources with packets, in the order of their turns.
    turns: VecDeque<Source>,
    len: usize,
}

impl FairQueue {
    /// Adds a packet. If the queue is full, the most active member of the most active source loses its newest one. Returns
    /// the number of dropped bytes.
    fn push(&mut self, from: Source, datagram: RelayDatagram) -> u64 {
        let packets = self.waiting.entry(from).or_default();
        if packets.is_empty() {
            self.turns.push_back(from);
        }
        packets.push_back(datagram);
        self.len += 1;
        if self.len <= MAX_QUEUED {
            return 0;
        }
        self.len -= 1;
        let Some((&from, packets)) = self.waiting.iter_mut().max_by_key(|(_, packets)| packets.len()) else { return 0 };
        let mut counts = BTreeMap::new();
        let count = |at: &usize| *counts.entry(packets[*at].peer).and_modify(|count| *count += 1).or_insert(1);
        let dropped = (0..packets.len()).max_by_key(count).and_then(|at| packets.remove(at));
        if packets.is_empty() {
            self.waiting.remove(&from);
            self.turns.retain(|turn| *turn != from);
        }
        dropped.map_or(0, |dropped| dropped.packet.len() as u64)
    }

    fn pop(&mut self) -> Option<RelayDatagram> {
        let from = self.turns.pop_front()?;
        let packets = self.waiting.get_mut(&from)?;
        let datagram = packets.pop_front()?;
        self.len -= 1;
        if packets.is_empty() {
            self.waiting.remove(&from);
        } else {
            self.turns.push_back(from);
        }
        Some(datagram)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::relay::Part;

    const MIB: u64 = 1 << 20;

    fn relay(now: Instant, members: u64) -> Relay<u64> {
        let mut relay =
            Relay::new(Limits { max_rate_per_member: 4 * MIB, max_rate: 32 * MIB, max_connections: 100 }, now);
        for member in 0..members {
            assert_eq!(relay.connected(ShortId(member), host(member), member, member, now), None);
        }
        relay
    }

    fn host(number: u64) -> Source {
        std::net::IpAddr::from([10, 0, 0, number as u8]).into()
    }

    fn packet(to: u64, len: usize) -> RelayDatagram {
        RelayDatagram { peer: ShortId(to), part: Part::Whole, packet: vec![0; len].into() }
    }

    #[test]
    fn datagram_is_forwarded_to_its_receiver_only() {
        let now = Instant::now();
        let mut relay = relay(now, 3);
        assert_eq!(relay.forward(ShortId(0), packet(1, 100), now), Some(&1));
        assert_eq!(relay.next(ShortId(2), 2), None);
        assert_eq!(relay.next(ShortId(1), 1), Some(packet(0, 100)), "with the id of the sender");
        assert_eq!(relay.next(ShortId(1), 1), None);
        assert_eq!(relay.forward(ShortId(0), packet(9, 10), now), None, "an unknown receiver");
        assert_eq!(relay.forward(ShortId(9), packet(1, 10), now), None, "an unknown sender");
        assert_eq!(
            relay.stats(),
            RelayStats { members: 3, bytes_forwarded: 100, bytes_dropped: 20, ..RelayStats::default() }
        );
    }

    /// A sender that exceeds its rate still gets that rate. Other senders are not affected.
    #[test]
    #[ignore = "slow"]
    fn member_cannot_exceed_its_rate() {
        let start = Instant::now();
        for len in [1400, 40] {
            let mut relay = relay(start, 4);
            let (mut flood, mut others) = (0, 0);
            for step in 0..100_000 {
                let now = start + step * Duration::from_micros(100);
                for to in [1, 2, 3, 1, 2, 3, 1, 2] {
                    relay.forward(ShortId(0), packet(to, len), now);
                }
                let is_due = step % 100 == 0;
                if is_due {
                    relay.forward(ShortId(1), packet(2, 1000), now);
                }
                for to in 1..4 {
                    while let Some(datagram) = relay.next(ShortId(to), to) {
                        *(if datagram.peer == ShortId(0) { &mut flood } else { &mut others }) += 1;
                    }
                }
            }
            let allowed = 4 * MIB * 10 / (len as u64).max(MIN_PACKET_COST);
            assert!((allowed..allowed * 103 / 100).contains(&flood), "{flood} packets of {len} bytes, not {allowed}");
            assert_eq!(others, 1000);
        }
    }

    /// The receiver reads one packet per step, and the flood exceeds that by far.
    #[test]
    fn flood_does_not_displace_packets_of_other_senders() {
        let mut now = Instant::now();
        let mut relay = relay(now, 4);
        let mut longest = 0;
        for step in 0..1000 {
            now += Duration::from_millis(1);
            for _ in 0..10 {
                relay.forward(ShortId(0), packet(3, 400), now);
            }
            if step % 4 == 0 {
                relay.forward(ShortId(1), packet(3, 500), now);
                let waited = (1..).find(|_| relay.next(ShortId(3), 3).is_some_and(|next| next.peer == ShortId(1)));
                longest = longest.max(waited.expect("it is there"));
            }
        }
        assert!(longest <= 2, "it waited for {longest} packets");
    }

    #[test]
    fn full_queue_drops_packets_of_the_most_active_sender() {
        let now = Instant::now();
        let mut relay = relay(now, 100);
        for _ in 0..MAX_QUEUED {
            relay.forward(ShortId(0), packet(99, 1), now);
        }
        for from in 1..90 {
            relay.forward(ShortId(from), packet(99, 1), now);
        }
        let mut senders: Vec<_> = std::iter::from_fn(|| relay.next(ShortId(99), 99)).map(|next| next.peer.0).collect();
        assert_eq!(senders.len(), MAX_QUEUED);
        senders.sort_unstable();
        senders.dedup();
        assert_eq!(senders.len(), MAX_QUEUED, "one packet of each");
    }

    #[test]
    fn number_of_relay_connections_is_limited() {
        let now = Instant::now();
        let mut relay = relay(now, 100);
        assert_eq!(relay.connected(ShortId(100), host(100), 100, 100, now), Some(100));
        assert_eq!(relay.connected(ShortId(5), host(5), 101, 101, now), Some(5), "it replaces the earlier one");
        relay.disconnected(ShortId(5), 5);
        assert!(!relay.has_room_for(ShortId(100), host(100)));
        relay.disconnected(ShortId(5), 101);
        assert_eq!(relay.connected(ShortId(100), host(6), 102, 102, now), None);
        assert_eq!(relay.connected(ShortId(101), host(101), 103, 103, now), Some(102), "the second one of its host");

        let limits = Limits { max_rate_per_member: 1, max_rate: 0, max_connections: 1 };
        assert!(!Relay::<()>::new(limits, now).has_room_for(ShortId(1), host(1)), "relaying is disabled");
    }

    /// One host floods member 1 under 90 names, with four times the rate of the relay. Member 0 sends 2.8 MB/s to it.
    #[test]
    fn host_with_many_names_displaces_no_packets_of_another_host() {
        let start = Instant::now();
        let mut relay = relay(start, 2);
        for member in 2..92 {
            relay.connected(ShortId(member), host(66), member, member, start);
        }
        for step in 1..=1000 {
            let now = start + step * Duration::from_millis(1);
            for from in (2..92).chain([0, 0]) {
                relay.forward(ShortId(from), packet(1, 1400), now);
            }
            let senders: Vec<_> = std::iter::from_fn(|| relay.next(ShortId(1), 1)).map(|next| next.peer.0).collect();
            assert_eq!(senders.iter().take(4).filter(|sender| **sender == 0).count(), 2, "step {step}");
        }
        let forwarded = relay.stats().bytes_forwarded;
        assert!((32 * MIB..=41 * MIB).contains(&forwarded), "{forwarded} bytes in a second, including the burst");
    }

    #[test]
    fn member_cannot_exceed_its_rate_by_reconnecting() {
        let start = Instant::now();
        let mut relay = relay(start, 1);
        for step in 1..=20 {
            let now = start + step * Duration::from_millis(50);
            relay.connected(ShortId(1), host(1), step.into(), 1, now);
            while relay.forward(ShortId(1), packet(0, 1400), now).is_some() {
                relay.next(ShortId(0), 0);
            }
            relay.disconnected(ShortId(1), step.into());
        }
        assert!(relay.stats().bytes_forwarded <= 4 * MIB);
    }
}
