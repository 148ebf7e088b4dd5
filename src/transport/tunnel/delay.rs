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

/// While TCP does not stall, a queue is long from this multiple of the target. That ends the slow start of a transfer early.
const LONG_QUEUE_TARGETS: i32 = 4;

/// A stall is a pause of this multiple of the target while messages wait. TCP needs that long to repeat a lost segment.
const STALL_TARGETS: i32 = 2;

/// Time after a stall in which delays may come from further losses.
const STALL_MEMORY: u32 = 1000;

/// Maximum number of channels whose queues are watched at once.
const MAX_QUEUES: usize = 1024;

/// Delays of the messages of one WebSocket. They include the difference of both clocks.
#[derive(Debug, Default)]
pub(crate) struct Delays {
    minimum: Option<Minimum>,
    last_arrival: u32,
    last_stall: Option<u32>,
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
        let target = (rtt / 2).clamp(MIN_TARGET, MAX_TARGET).cast_signed();
        let interval = rtt.saturating_mul(INTERVAL_ROUND_TRIPS).clamp(MIN_INTERVAL, MAX_INTERVAL);
        // The time since the last message is the transmission of this one. On a slow path, it alone exceeds the target.
        let transmission = difference(now, std::mem::replace(&mut self.last_arrival, now)).max(0);
        let delay = self.queue_time(now.wrapping_sub(message.time), now);
        if transmission.min(delay) >= STALL_TARGETS * target {
            self.last_stall = Some(now);
        }
        let queue_time = delay.saturating_sub(transmission);
        if queue_time < target {
            self.queues.remove(&message.channel);
            return false;
        }
        if self.queues.len() > MAX_QUEUES {
            self.queues.clear();
        }
        let queue = self.queues.entry(message.channel).or_insert(Queue { since: now, bytes: 0 });
        queue.bytes = queue.bytes.saturating_add(message.bytes.len());
        let has_stalled = self.last_stall.is_some_and(|stall| now.wrapping_sub(stall) < STALL_MEMORY);
        let long_queue = if has_stalled { LONG_QUEUE } else { LONG_QUEUE_TARGETS * target };
        let haste = if queue_time >= long_queue { LONG_QUEUE_HASTE } else { 1 };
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
        drops_among(0..duration, size, delay_at)
    }

    fn drops_among(arrivals: impl Iterator<Item = u32>, size: u16, delay_at: impl Fn(u32) -> u32) -> Vec<u32> {
        let mut delays = Delays::default();
        let is_dropped = |now: &u32| {
            let time = now.wrapping_sub(100 + delay_at(*now));
            delays.on_message(
                &Packets { channel: 1, time, size, bytes: bytes::Bytes::from_static(&[0; 1000]) },
                RTT,
                *now,
            )
        };
        arrivals.filter(is_dropped).collect()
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
        assert!(drops(1200, 5000, |now| if now % INTERVAL == 0 { 0 } else { 2 * RTT }).is_empty());
        let with_stalls = (0..5000).filter(|now| !(1..RTT).contains(&(now % INTERVAL)));
        assert!(drops_among(with_stalls, 1200, |now| if now % INTERVAL == 0 { 0 } else { 199 }).is_empty());
    }

    #[test]
    fn long_queue_loses_a_packet_early() {
        let first_drop = |delay| drops(1200, 1000, step(delay))[0];
        assert_eq!(first_drop(LONG_QUEUE_TARGETS * TARGET), 10 + INTERVAL);
        assert_eq!(first_drop(LONG_QUEUE_TARGETS * TARGET + 1), 10 + INTERVAL / LONG_QUEUE_HASTE);
    }

    #[test]
    fn stall_postpones_the_early_drops() {
        let after_pause = |pause| drops_among((0..1).chain(pause..1100), 1200, step(199));
        assert_eq!(after_pause(RTT), [360, 680, 1000, 1080]);
        assert_eq!(after_pause(RTT - 1)[..2], [119, 199]);
        // No message has waited during the pause of an idle tunnel.
        assert_eq!(drops_among((0..1).chain(100..200), 1200, |now| if now <= 100 { 0 } else { 199 }), [181]);
    }

    #[test]
    fn longer_route_and_drifting_clock_are_no_queue() {
        assert!(drops(1200, 4 * PERIOD, step(200)).iter().all(|time| *time < 2 * PERIOD));
        assert!(drops(1200, 40 * PERIOD, |now| now / 10_000).is_empty());
    }
}
