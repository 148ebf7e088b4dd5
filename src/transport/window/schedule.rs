//! Order of the writes of one connection. This file has no lock, clock or call of quinn.
//!
//! Writers take turns, so that each flow gets the same number of bytes (S. Golestani, "A Self-Clocked Fair Queueing
//! Scheme for Broadband Applications", INFOCOM 1994). A round of many transfers takes seconds, so some writes go ahead of
//! their turn. They pay for it from an allowance that only the progress of the overtaken writes refills.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;

use crate::wire::{MAX_SHORT_BODY, StreamKind};

/// Maximum size of a light write, in bytes: a short body and its header.
pub(crate) const MAX_LIGHT_WRITE: usize = MAX_SHORT_BODY + 512;

/// A light stream writes at most this part of the send buffer while that turns over once, or two light writes.
const LIGHT_DIVISOR: u64 = 32;

/// An allowance earns this part of the bytes that it may overtake. Transfers therefore keep 64 % of the path.
const ALLOWANCE_DIVISOR: u64 = 4;

/// Size up to which an allowance is saved on a slow path, in bytes.
const MIN_SAVINGS: u64 = 64 * 1024;

/// Virtual time of one byte of a single flow.
const TIME_PER_BYTE: u64 = 1024;

/// Precedence of a write. It is also the priority of its QUIC stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    InTurn,
    /// A write to a stream that many flows share.
    Shared,
    /// A short write to a stream that has written little.
    Light,
    Control,
}

const AHEAD: [Rank; 3] = [Rank::Control, Rank::Light, Rank::Shared];

/// Turns of a stream, or of several streams that carry the same flows.
#[derive(Debug, Default)]
pub(crate) struct Share {
    flows: AtomicU64,
    /// Virtual time of the last turn. It changes only under the lock of the schedule.
    due: AtomicU64,
}

impl Share {
    /// Sets the number of flows, which is one at first.
    pub(crate) fn set_flows(&self, flows: usize) {
        self.flows.store(flows as u64, Ordering::Relaxed);
    }

    pub(crate) fn flows(&self) -> usize {
        self.flows.load(Ordering::Relaxed).max(1) as usize
    }

    fn time_of(&self, bytes: usize) -> u64 {
        bytes as u64 * TIME_PER_BYTE / self.flows() as u64
    }

    /// Returns bytes of a turn that were not written in that turn.
    fn refund(&self, bytes: usize) {
        let due = self.due.load(Ordering::Relaxed);
        self.due.store(due.saturating_sub(self.time_of(bytes)), Ordering::Relaxed);
    }
}

/// Recent writes of one stream.
#[derive(Debug)]
pub(crate) struct History {
    rank: Rank,
    /// Bytes that the stream has written since [`Schedule::written`] was `since`.
    recent: u64,
    since: u64,
    /// Size of the current write in bytes, including the part that QUIC has accepted.
    pub(crate) current: usize,
}

impl History {
    pub(crate) fn new(kind: StreamKind) -> Self {
        let rank = match kind {
            StreamKind::Control => Rank::Control,
            StreamKind::Items | StreamKind::LargeCall | StreamKind::LargeMessage => Rank::InTurn,
            StreamKind::Messages | StreamKind::Calls | StreamKind::Directory | StreamKind::Membership => Rank::Shared,
        };
        Self { rank, recent: 0, since: 0, current: 0 }
    }
}

/// Ranks that a write may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Claim {
    of_stream: Rank,
    pub(crate) is_light: bool,
}

impl Claim {
    fn ranks(self) -> impl Iterator<Item = Rank> {
        AHEAD.into_iter().filter(move |rank| *rank == self.of_stream || *rank == Rank::Light && self.is_light)
    }
}

/// A write that waits. Tickets are ordered by their turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    due: u64,
    serial: u64,
    claim: Claim,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Schedule {
    /// Size of the send buffer, in bytes.
    pub(crate) buffer: u64,
    /// Bytes of all streams.
    written: u64,
    /// Virtual time of the latest turn.
    clock: u64,
    last_serial: u64,
    /// Bytes that may go ahead. The last write can leave a debt.
    light_allowance: i64,
    shared_allowance: i64,
    waiting: BTreeMap<Ticket, Waker>,
    /// The waiting writes with a claim to each [`Rank`], by their serials.
    claims: [BTreeSet<(u64, Ticket)>; 4],
    /// Writes that QUIC has refused. They keep their turns, but the others do not wait for them.
    parked: BTreeMap<Ticket, Waker>,
}

impl Schedule {
    /// Returns the number of writes that wait or are parked.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len() + self.parked.len()
    }

    pub(crate) fn claim(&self, history: &mut History, bytes: usize) -> Claim {
        if self.written - history.since >= self.buffer {
            history.since = self.written;
            history.recent = 0;
        }
        let max_recent = (self.buffer / LIGHT_DIVISOR).max(2 * MAX_LIGHT_WRITE as u64);
        let is_light = bytes.max(history.current) <= MAX_LIGHT_WRITE && history.recent + bytes as u64 <= max_recent;
        Claim { of_stream: history.rank, is_light }
    }

    fn allows(&self, rank: Rank) -> bool {
        match rank {
            Rank::Light => self.light_allowance > 0,
            Rank::Shared => self.shared_allowance > 0,
            Rank::Control | Rank::InTurn => true,
        }
    }

    /// Returns the rank of a new write, unless it must wait for others.
    pub(crate) fn rank_at_once(&self, claim: Claim) -> Option<Rank> {
        let rank = claim.ranks().find(|rank| self.allows(*rank)).unwrap_or(Rank::InTurn);
        self.next().is_none_or(|(_, next)| next < rank).then_some(rank)
    }

    /// Returns the write that may go to QUIC now.
    pub(crate) fn next(&self) -> Option<(Ticket, Rank)> {
        let (in_turn, _) = self.waiting.first_key_value()?;
        let mut allowed = AHEAD.into_iter().filter(|rank| self.allows(*rank));
        let ahead = allowed.find_map(|rank| Some((self.claims[rank as usize].first()?.1, rank)));
        ahead.or(Some((*in_turn, Rank::InTurn)))
    }

    pub(crate) fn next_waker(&self) -> Option<Waker> {
        self.next().map(|(ticket, _)| self.waiting[&ticket].clone())
    }

    pub(crate) fn enqueue(&mut self, share: &Share, claim: Claim, bytes: usize) -> Ticket {
        let due = share.due.load(Ordering::Relaxed).max(self.clock) + share.time_of(bytes);
        share.due.store(due, Ordering::Relaxed);
        self.last_serial += 1;
        let ticket = Ticket { due, serial: self.last_serial, claim, bytes };
        self.insert(ticket, Waker::noop().clone());
        ticket
    }

    pub(crate) fn set_waker(&mut self, ticket: Ticket, waker: &Waker) {
        if let Some(stored) = self.waiting.get_mut(&ticket).or_else(|| self.parked.get_mut(&ticket)) {
            stored.clone_from(waker);
        }
    }

    fn insert(&mut self, ticket: Ticket, waker: Waker) {
        self.waiting.insert(ticket, waker);
        for rank in ticket.claim.ranks() {
            self.claims[rank as usize].insert((ticket.serial, ticket));
        }
    }

    pub(crate) fn remove(&mut self, ticket: Ticket) -> Option<Waker> {
        for rank in ticket.claim.ranks() {
            self.claims[rank as usize].remove(&(ticket.serial, ticket));
        }
        self.waiting.remove(&ticket).or_else(|| self.parked.remove(&ticket))
    }

    pub(crate) fn park(&mut self, ticket: Ticket) {
        if let Some(waker) = self.remove(ticket) {
            self.parked.insert(ticket, waker);
        }
    }

    pub(crate) fn unpark(&mut self, ticket: Ticket) {
        if let Some(waker) = self.parked.remove(&ticket) {
            self.insert(ticket, waker);
        }
    }

    /// Records that QUIC has accepted `bytes` of a write that waited.
    pub(crate) fn end_turn(&mut self, ticket: Ticket, share: &Share, rank: Rank, bytes: usize) {
        debug_assert!(bytes <= ticket.bytes);
        if rank == Rank::InTurn {
            self.clock = self.clock.max(ticket.due);
            share.refund(ticket.bytes - bytes);
        } else {
            share.refund(ticket.bytes);
        }
    }

    /// Records that QUIC has accepted bytes of any write.
    pub(crate) fn on_written(&mut self, history: &mut History, claim: Claim, rank: Rank, bytes: usize) {
        self.written += bytes as u64;
        history.recent += bytes as u64;
        match rank {
            Rank::Light => self.light_allowance -= bytes as i64,
            Rank::Shared => self.shared_allowance -= bytes as i64,
            Rank::Control | Rank::InTurn => {}
        }
        if claim.is_light {
            return;
        }
        let earned = (bytes as u64 / ALLOWANCE_DIVISOR) as i64;
        let max = (self.buffer / ALLOWANCE_DIVISOR).max(MIN_SAVINGS) as i64;
        self.light_allowance = (self.light_allowance + earned).min(max);
        if claim.of_stream == Rank::InTurn {
            self.shared_allowance = (self.shared_allowance + earned).min(max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule() -> Schedule {
        Schedule { buffer: 64 * 1024, ..Schedule::default() }
    }

    /// Returns the share of each stream in percent. A stream has a kind, a number of flows and a size of its writes.
    fn shares(streams: &[(StreamKind, usize, usize)]) -> Vec<f64> {
        let mut schedule = schedule();
        let mut writers = Vec::new();
        for (kind, flows, size) in streams {
            let mut history = History::new(*kind);
            let share = Share::default();
            share.set_flows(*flows);
            let ticket = schedule.enqueue(&share, schedule.claim(&mut history, *size), *size);
            writers.push((ticket, history, share, 0));
        }
        while schedule.written < 20_000_000 {
            let (next, rank) = schedule.next().unwrap();
            let (ticket, history, share, total) = writers.iter_mut().find(|writer| writer.0 == next).unwrap();
            schedule.end_turn(next, share, rank, next.bytes);
            schedule.on_written(history, next.claim, rank, next.bytes);
            schedule.remove(next);
            *total += next.bytes;
            *ticket = schedule.enqueue(share, schedule.claim(history, next.bytes), next.bytes);
        }
        writers.iter().map(|writer| (100.0 * writer.3 as f64 / schedule.written as f64).round()).collect()
    }

    #[test]
    fn flows_get_equal_shares_with_any_size_of_their_writes() {
        let streams = [(StreamKind::Items, 1, 5000), (StreamKind::Items, 1, 60_000), (StreamKind::LargeCall, 2, 9000)];
        assert_eq!(shares(&streams), [25.0, 25.0, 50.0]);
    }

    #[test]
    fn writes_that_go_ahead_leave_most_of_the_path_to_transfers() {
        let mut streams = vec![(StreamKind::LargeMessage, 100_000, 8000), (StreamKind::Calls, 1, 8000)];
        streams.extend([(StreamKind::Items, 1, 1000); 10]);
        assert_eq!(shares(&streams)[..3], [64.0, 16.0, 2.0]);
    }

    #[test]
    fn stream_is_light_while_its_writes_are_short_and_few() {
        let mut schedule = schedule();
        let mut history = History::new(StreamKind::Items);
        assert!(!schedule.claim(&mut history, MAX_LIGHT_WRITE + 1).is_light);
        for _ in 0..2 {
            let claim = schedule.claim(&mut history, MAX_LIGHT_WRITE);
            assert!(claim.is_light);
            schedule.on_written(&mut history, claim, Rank::InTurn, MAX_LIGHT_WRITE);
        }
        schedule.written = schedule.buffer - 1;
        assert!(!schedule.claim(&mut history, 1).is_light);
        schedule.written += 1;
        assert!(schedule.claim(&mut history, 1).is_light);
    }

    #[test]
    fn parked_write_blocks_no_other_and_keeps_its_turn() {
        let mut schedule = schedule();
        let claim = schedule.claim(&mut History::new(StreamKind::Items), 8000);
        let [first, second] = [(); 2].map(|()| schedule.enqueue(&Share::default(), claim, 8000));
        schedule.park(first);
        assert_eq!(schedule.next(), Some((second, Rank::InTurn)));
        schedule.unpark(first);
        assert_eq!(schedule.next(), Some((first, Rank::InTurn)));
    }
}
