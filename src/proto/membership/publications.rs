//! Publications of applications, which spread like updates and are delivered once.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::table::Slot;
use super::{Membership, Output};
use crate::wire::membership::{Published, ShortId, SwimFrame};

/// Recently received publication numbers of one origin.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SeenNumbers {
    highest: u64,
    /// Bit `n` is set if the number `highest - n` was received.
    recent: u64,
}

/// Lag at which the highest number counts as forged. No publication is overtaken by this many later ones.
const MAX_PLAUSIBLE_LAG: u64 = 1 << 16;

impl SeenNumbers {
    /// Records a number. Returns false if it was received before, or is too old to tell.
    pub(super) fn insert(&mut self, number: u64) -> bool {
        if number > self.highest {
            let newer = number - self.highest;
            self.recent = if newer < 64 { self.recent << newer } else { 0 } | 1;
            self.highest = number;
            return true;
        }
        let age = self.highest - number;
        if age >= MAX_PLAUSIBLE_LAG {
            *self = Self { highest: number, recent: 1 };
            return true;
        }
        if age >= 64 || self.recent & (1 << age) != 0 {
            return false;
        }
        self.recent |= 1 << age;
        true
    }
}

impl Membership {
    pub(super) fn publish(&mut self, topic: String, body: Published, now: Instant) {
        if !self.has_room() {
            self.counters.publications_dropped += 1;
            return;
        }
        self.publication_number += 1;
        let number = self.publication_number;
        let frames = frames(self.own_short_id(), number, &topic, &body);
        self.outputs.push_back(Output::Publication { from: self.id.clone(), topic, body });
        if !self.peers.is_empty() {
            self.updates.queue_publication(self.own, number, frames, true);
            self.gossip_soon(now, Duration::ZERO);
        }
    }

    pub(super) fn on_publication(
        &mut self,
        from: Slot,
        origin: ShortId,
        number: u64,
        topic: String,
        body: Published,
        now: Instant,
    ) {
        let Some(slot) = self.table.by_short(origin) else {
            return self.request_member_info(from, origin, now);
        };
        if slot == self.own || !self.publications.entry(slot).or_default().insert(number) {
            return;
        }
        let Some(id) = self.table.get(slot).map(|record| record.identity.id.clone()) else { return };
        if self.updates.publications() < self.params.max_publications {
            self.updates.queue_publication(slot, number, frames(origin, number, &topic, &body), false);
        } else {
            self.counters.publications_dropped += 1;
        }
        self.outputs.push_back(Output::Publication { from: id, topic, body });
    }
}

/// Returns the frames of a publication, which always travel in one packet.
fn frames(origin: ShortId, number: u64, topic: &str, value: &Published) -> Bytes {
    let mut frames = Vec::new();
    if !value.shape.is_empty() {
        SwimFrame::Shape(value.shape.clone()).put(&mut frames);
    }
    SwimFrame::Publication { origin, number, topic: topic.to_owned(), body: value.envelope.clone() }.put(&mut frames);
    frames.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Numbers may arrive in any order, up to 63 below the highest one.
    #[test]
    fn each_publication_number_is_accepted_once() {
        let mut seen = SeenNumbers::default();
        let accepted = [5, 5, 3, 5, 3, 6, 200, 137, 136, 199, 200, 137].map(|number| seen.insert(number));
        assert_eq!(accepted, [true, false, true, false, false, true, true, true, false, true, false, false]);
        let forged = [u64::MAX, 201, 201, 202].map(|number| seen.insert(number));
        assert_eq!(forged, [true, true, false, true], "a forged number must not suppress later publications");
    }
}
