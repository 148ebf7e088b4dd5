//! Outgoing membership and election packets of one connection.
//!
//! The queues are bounded. Probes are sent first. If a queue for datagrams is full, its oldest packet is dropped. If
//! the queue for the stream is full, the new packet is dropped. Membership repeats its packets.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::Bytes;
use tokio::sync::Notify;

use crate::proto::membership::PacketPriority;
use crate::util::sync::lock;

/// Maximum numbers of queued datagrams per connection.
const MAX_PROBES: usize = 32;
const MAX_ELECTIONS: usize = 64;
const MAX_GOSSIP: usize = 64;

/// Maximum size of the packets queued for the membership stream of one connection, in bytes. The response to a full
/// sync of 10,000 members fits.
const MAX_STREAM: usize = 4 * 1024 * 1024;

/// Outgoing packets of one connection.
#[derive(Debug, Default)]
pub(crate) struct PacketQueues {
    queues: Mutex<Queues>,
    /// Notified when a datagram is queued.
    datagram_ready: Notify,
}

#[derive(Debug, Default)]
struct Queues {
    probes: VecDeque<Bytes>,
    /// Sent before gossip. Has its own limit, so that election packets never displace a probe.
    elections: VecDeque<Bytes>,
    gossip: VecDeque<Bytes>,
    /// One queue per priority. Packets of the same priority keep their order.
    stream: [VecDeque<Bytes>; 3],
    stream_bytes: usize,
}

/// Packet to send as a datagram, and whether it has priority, as a probe or an election packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Datagram {
    pub(crate) packet: Bytes,
    pub(crate) is_probe: bool,
}

impl PacketQueues {
    /// Queues a packet to send as a datagram. Returns the number of packets dropped for it.
    pub(crate) fn push_datagram(&self, priority: PacketPriority, packet: Bytes) -> u64 {
        let mut queues = lock(&self.queues);
        let (queue, max) = match priority {
            PacketPriority::Probe => (&mut queues.probes, MAX_PROBES),
            PacketPriority::Gossip | PacketPriority::Sync => (&mut queues.gossip, MAX_GOSSIP),
        };
        let is_full = queue.len() >= max;
        if is_full {
            queue.pop_front();
        }
        queue.push_back(packet);
        drop(queues);
        self.datagram_ready.notify_one();
        u64::from(is_full)
    }

    /// Queues an election packet to send as a datagram. Returns the number of packets dropped for it.
    pub(crate) fn push_election(&self, packet: Bytes) -> u64 {
        let queue = &mut lock(&self.queues).elections;
        let is_full = queue.len() >= MAX_ELECTIONS;
        if is_full {
            queue.pop_front();
        }
        queue.push_back(packet);
        self.datagram_ready.notify_one();
        u64::from(is_full)
    }

    /// Queues a packet for the stream. Returns 1 if it was dropped, otherwise 0.
    pub(crate) fn push_stream(&self, priority: PacketPriority, packet: Bytes) -> u64 {
        let mut queues = lock(&self.queues);
        if queues.stream_bytes + packet.len() > MAX_STREAM {
            return 1;
        }
        queues.stream_bytes += packet.len();
        queues.stream[priority as usize].push_back(packet);
        0
    }

    pub(crate) fn take_datagram(&self) -> Option<Datagram> {
        let mut queues = lock(&self.queues);
        let urgent = queues.probes.pop_front().or_else(|| queues.elections.pop_front());
        match urgent {
            Some(packet) => Some(Datagram { packet, is_probe: true }),
            None => queues.gossip.pop_front().map(|packet| Datagram { packet, is_probe: false }),
        }
    }

    /// Puts back the packet that was taken last, because another one has priority.
    pub(crate) fn requeue(&self, Datagram { packet, is_probe }: Datagram) {
        let mut queues = lock(&self.queues);
        if is_probe { &mut queues.probes } else { &mut queues.gossip }.push_front(packet);
    }

    /// Returns the number of queued packets.
    pub(crate) fn len(&self) -> usize {
        let queues = lock(&self.queues);
        let stream: usize = queues.stream.iter().map(VecDeque::len).sum();
        queues.probes.len() + queues.elections.len() + queues.gossip.len() + stream
    }

    /// Returns whether a packet with priority over gossip is queued.
    pub(crate) fn has_probe(&self) -> bool {
        let queues = lock(&self.queues);
        !queues.probes.is_empty() || !queues.elections.is_empty()
    }

    /// Resolves when a datagram has been queued since the last call.
    pub(crate) async fn datagram_queued(&self) {
        self.datagram_ready.notified().await;
    }

    /// Returns the next packet for the stream.
    pub(crate) fn take_stream(&self) -> Option<Bytes> {
        let mut queues = lock(&self.queues);
        let packet = queues.stream.iter_mut().find_map(VecDeque::pop_front)?;
        queues.stream_bytes -= packet.len();
        debug_assert!(
            queues.stream_bytes == 0 || queues.stream.iter().any(|queue| !queue.is_empty()),
            "only queued packets are counted"
        );
        Some(packet)
    }

    /// Drops sync packets, because the stream is about to end. Syncs are repeated later on another connection.
    pub(crate) fn drop_syncs(&self) {
        let mut queues = lock(&self.queues);
        let dropped = std::mem::take(&mut queues.stream[PacketPriority::Sync as usize]);
        queues.stream_bytes -= dropped.iter().map(Bytes::len).sum::<usize>();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(n: usize) -> Bytes {
        Bytes::copy_from_slice(&(n as u32).to_be_bytes())
    }

    fn datagram(n: usize, is_probe: bool) -> Option<Datagram> {
        Some(Datagram { packet: packet(n), is_probe })
    }

    #[test]
    fn probes_are_sent_first_and_full_queue_drops_oldest() {
        let out = PacketQueues::default();
        for n in 0..MAX_GOSSIP {
            assert_eq!(out.push_datagram(PacketPriority::Gossip, packet(n)), 0);
        }
        assert_eq!(out.push_datagram(PacketPriority::Sync, packet(1000)), 1, "a gossip too many");
        for n in 0..MAX_PROBES {
            assert_eq!(out.push_datagram(PacketPriority::Probe, packet(n)), 0);
        }
        assert_eq!(out.push_datagram(PacketPriority::Probe, packet(2000)), 1, "a probe too many");
        assert_eq!(out.take_datagram(), datagram(1, true));
        while out.has_probe() {
            assert!(out.take_datagram().is_some_and(|datagram| datagram.is_probe));
        }
        assert_eq!(out.take_datagram(), datagram(1, false));
    }

    #[test]
    fn election_packets_are_sent_between_probes_and_gossip() {
        let out = PacketQueues::default();
        out.push_datagram(PacketPriority::Gossip, packet(1));
        for n in 0..MAX_ELECTIONS {
            assert_eq!(out.push_election(packet(10 + n)), 0);
        }
        assert!(out.has_probe(), "gossip that is about to leave makes way");
        assert_eq!(out.push_election(packet(1000)), 1, "the oldest is dropped");
        assert_eq!(out.push_datagram(PacketPriority::Probe, packet(2)), 0);
        assert_eq!(out.take_datagram(), datagram(2, true));
        for n in (11..10 + MAX_ELECTIONS).chain([1000]) {
            assert_eq!(out.take_datagram(), datagram(n, true));
        }
        assert!(!out.has_probe());
        assert_eq!(out.take_datagram(), datagram(1, false));
    }

    #[test]
    fn requeued_packet_is_next_of_its_priority() {
        let out = PacketQueues::default();
        out.push_datagram(PacketPriority::Gossip, packet(1));
        out.push_datagram(PacketPriority::Gossip, packet(2));
        let first = out.take_datagram().unwrap();
        out.push_datagram(PacketPriority::Probe, packet(3));
        out.requeue(first);
        let order: Vec<_> = std::iter::from_fn(|| out.take_datagram()).collect();
        assert_eq!(
            order.into_iter().map(Some).collect::<Vec<_>>(),
            [datagram(3, true), datagram(1, false), datagram(2, false)]
        );
    }

    #[test]
    fn stream_queue_is_limited_in_bytes_and_sends_probes_first() {
        let out = PacketQueues::default();
        let large = Bytes::from(vec![0; MAX_STREAM - 4]);
        assert_eq!(out.push_stream(PacketPriority::Sync, large.clone()), 0);
        assert_eq!(out.push_stream(PacketPriority::Probe, packet(1)), 0, "it fits to the last byte");
        assert_eq!(out.push_stream(PacketPriority::Probe, packet(2)), 1, "and no more");
        assert_eq!(out.take_stream(), Some(packet(1)));
        assert_eq!(out.take_stream(), Some(large.clone()));
        assert_eq!(out.push_stream(PacketPriority::Sync, large), 0, "room is given back");
        out.push_stream(PacketPriority::Gossip, packet(3));
        out.drop_syncs();
        assert_eq!(out.take_stream(), Some(packet(3)));
        assert_eq!(out.take_stream(), None);
        assert_eq!(out.push_stream(PacketPriority::Sync, Bytes::from(vec![0; MAX_STREAM])), 0, "all room is free");
    }
}
