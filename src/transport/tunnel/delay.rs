//! Detection of a standing queue in a tunnel.
//!
//! TCP hides losses, so QUIC would fill every buffer on the way. Most of these buffers belong to proxies, and the sender
//! cannot see them. The receiver therefore measures the delay, and drops a packet while it stays high, as CoDel does
//! (RFC 8289). All times are wrapping milliseconds.

use std::collections::BTreeMap;

use crate::wire::tunnel::{ChannelId, Packets};

/// Range of the delay above the minimum from which there is a queue. Within it, the target is half the round trip of the
/// tunnel, because a call may wait in both directions.
const MIN_TARGET: u32 = 10;
const MAX_TARGET: u32 = 50;

/// Time for which a queue must stand before each drop, in round trips, and its range. With a shorter one, the
/// retransmissions of TCP count as queues.
const INTERVAL_ROUND_TRIPS: u32 = 8;
const MIN_INTERVAL: u32 = 80;
const MAX_INTERVAL: u32 = 400;

/// The minimum delay covers the current and the previous period, because clocks drift and routes change.
const PERIOD: u32 = 30_000;

/// Size of the smallest packet that is dropped, in bytes. Smaller ones are mostly acknowledgements, probes and calls.
const MIN_DROPPED_SIZE: u16 = 1000;

/// Number of bytes that must pass before each drop. On a slow path, a single packet takes longer than the target.
const MIN_BYTES_PER_DROP: usize = 32 * 1024;

/// A queue of this duration endangers the probes of membership, so it loses packets more often by this factor.
const LONG_QUEUE: i32 = 200;
const LONG_QUEUE_HASTE: u32 = 4;

/// Maximum number of channels whose queues are watched at once.
const MAX_QUEUES: usize = 1024;

/// Delays of the messages of one WebSocket. They include the difference of both clocks.
#[derive(Debug, Default)]
pub(crate) struct Delays {
    minimum: Option<Minimum>,
    last_arrival: u32,
    queues: BTreeMap<ChannelId, Queue>,
}

/// The queue of a channel, since its start or its last drop.
#[derive(Debug)]
struct Queue {
    since: u32,
    bytes: usize,
}

#[derive(Debug)]
struct Minimum {
    period_start: u32,
    previous: u32,
    current: u32,
}

fn difference(a: u32, b: u32) -> i32 {
    a.wrapping_sub(b).cast_signed()
}

impl Delays {
    /// Records a message, and returns whether one of its packets must be dropped.
    pub(crate) fn on_message(&mut self, message: &Packets, rtt: u32, now: u32) -> bool {
        let target = (rtt / 2).clamp(MIN_TARGET, MAX_TARGET);
        let interval = rtt.saturating_mul(INTERVAL_ROUND_TRIPS).clamp(MIN_INTERVAL, MAX_INTERVAL);
        // The time since the last message is the transmission of this one. On a slow path, it alone exceeds the target.
        let transmission = difference(now, std::mem::replace(&mut self.last_arrival, now)).max(0);
        let queue_time = self.queue_time(now.wrapping_sub(message.time), now).saturating_sub(transmission);
        if queue_time < target.cast_signed() {
            self.queues.remove(&message.channel);
            return false;
        }
        if self.queues.len() > MAX_QUEUES {
            self.queues.clear();
        }
        let queue = self.queues.entry(message.channel).or_insert(Queue { since: now, bytes: 0 });
        queue.bytes = queue.bytes.saturating_add(message.bytes.len());
        let haste = if queue_time >= LONG_QUEUE { LONG_QUEUE_HASTE } else { 1 };
        let has_lasted = now.wrapping_sub(queue.since) >= interval / haste;
        let is_standing = has_lasted && queue.bytes >= MIN_BYTES_PER_DROP / haste as usize;
        let must_drop = is_standing && message.size >= MIN_DROPPED_SIZE;
        if must_drop {
            *queue = Queue { since: now, bytes: 0 };
        }
        must_drop
    }

    /// Returns the part of a delay that exceeds the minimum.
    fn queue_time(&mut self, delay: u32, now: u32) -> i32 {
        let minimum = self.minimum.get_or_insert(Minimum { period_start: now, previous: delay, current: delay });
        if now.wrapping_sub(minimum.period_start) >= PERIOD {
            *minimum = Minimum { period_start: now, previous: minimum.current, current: delay };
        }
        if difference(delay, minimum.current) < 0 {
            minimum.current = delay;
        }
        difference(delay, minimum.current).max(difference(delay, minimum.previous))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: u32 = 40;
    const TARGET: i32 = 20;
    const INTERVAL: u32 = 320;

    /// Returns the times of the drops, with one message per millisecond. The clock of the sender wraps after 100 ms.
    fn drops(size: u16, duration: u32, delay_at: impl Fn(u32) -> u32) -> Vec<u32> {
        let mut delays = Delays::default();
        let is_dropped = |now: &u32| {
            let time = now.wrapping_sub(100 + delay_at(*now));
            delays.on_message(
                &Packets { channel: 1, time, size, bytes: bytes::Bytes::from_static(&[0; 1000]) },
                RTT,
                *now,
            )
        };
        (0..duration).filter(is_dropped).collect()
    }

    fn step(delay: i32) -> impl Fn(u32) -> u32 {
        move |now| if now < 10 { 0 } else { delay.cast_unsigned() }
    }

    #[test]
    fn standing_queue_loses_one_large_packet_per_interval() {
        assert_eq!(drops(MIN_DROPPED_SIZE, 3 * INTERVAL, step(TARGET + 1)), [10 + INTERVAL, 10 + 2 * INTERVAL]);
        assert!(drops(MIN_DROPPED_SIZE, 3 * INTERVAL, step(TARGET)).is_empty());
        assert!(drops(MIN_DROPPED_SIZE - 1, 3 * INTERVAL, step(TARGET + 1)).is_empty());
    }

    #[test]
    fn slow_path_loses_few_packets() {
        for (delay, first_drop) in [(0, None), (LONG_QUEUE - 1, Some(32)), (LONG_QUEUE, Some(8))] {
            let mut delays = Delays::default();
            let is_dropped = |number: &u32| {
                // Each message takes 300 ms to transmit, after its wait.
                let now = 300 * number;
                let message = Packets {
                    channel: 1,
                    time: now.wrapping_sub(step(300 + delay)(now)),
                    size: 1024,
                    bytes: vec![0; 1024].into(),
                };
                delays.on_message(&message, 40, now)
            };
            assert_eq!((0..70).find(is_dropped), first_drop);
        }
    }

    #[test]
    fn burst_loses_nothing() {
        assert!(drops(1200, 5000, |now| if now % INTERVAL == 0 { 0 } else { 199 }).is_empty());
    }

    #[test]
    fn longer_route_and_drifting_clock_are_no_queue() {
        assert!(drops(1200, 4 * PERIOD, step(200)).iter().all(|time| *time < 2 * PERIOD));
        assert!(drops(1200, 40 * PERIOD, |now| now / 10_000).is_empty());
    }
}
