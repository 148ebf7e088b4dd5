//! Seeds that keep refusing a guest. A handshake costs as much as many minutes of an idle session, so they take turns.

use std::time::Duration;

use tokio::time::Instant;

use crate::api::discovery::{JoinReport, JoinResult, Seed};
use crate::error::{ConnectError, TunnelStep};

/// Time of refusals after which a seed waits for its turn.
const LASTING: Duration = Duration::from_mins(20);

/// Time between two turns, regardless of the number of seeds.
const TURN_INTERVAL: Duration = Duration::from_mins(10);

/// One of this many turns is for the silent seeds. They need it only where probes are filtered.
const SILENT_TURN: usize = 6;

struct Record {
    seed: Seed,
    is_refusing: bool,
    /// Time of its refusals, less the time of other failures. So one lost handshake does not restart it, but an outage does.
    time: Duration,
}

impl Record {
    fn is_lasting(&self) -> bool {
        self.is_refusing && self.time >= LASTING
    }
}

/// The refusals during one search.
pub(super) struct Refusals {
    records: Vec<Record>,
    recorded: Instant,
    turns: usize,
    next_turn: Instant,
}

impl Refusals {
    pub(super) fn new(now: Instant) -> Self {
        Self { records: Vec::new(), recorded: now, turns: 0, next_turn: now + LASTING }
    }

    pub(super) fn is_lasting(&self) -> bool {
        self.records.iter().any(Record::is_lasting)
    }

    /// Takes the results of a round.
    pub(super) fn record(&mut self, report: &JoinReport, now: Instant) {
        let elapsed = now - std::mem::replace(&mut self.recorded, now);
        for (seed, _) in &report.seeds {
            if !self.records.iter().any(|record| record.seed == *seed) {
                self.records.push(Record { seed: seed.clone(), is_refusing: false, time: Duration::ZERO });
            }
        }
        self.records.retain_mut(|record| {
            let result = report.seeds.iter().find(|(seed, _)| *seed == record.seed);
            record.is_refusing = matches!(result, Some((_, JoinResult::Failed(error))) if is_refusal(error));
            record.time = match record.is_refusing {
                true => (record.time + elapsed).min(2 * LASTING),
                false => record.time.saturating_sub(elapsed),
            };
            // A seed may be missing because of one failed lookup.
            result.is_some() || !record.time.is_zero()
        });
    }

    /// Leaves only the seed whose turn has come, and returns true. Between turns, removes the seeds whose refusal lasts.
    pub(super) fn select(&mut self, seeds: &mut Vec<Seed>, now: Instant) -> bool {
        let is_refusing =
            |seed: &mut Seed| self.records.iter().any(|record| record.seed == *seed && record.is_lasting());
        let mut refusing: Vec<_> = seeds.extract_if(.., is_refusing).collect();
        if now < self.next_turn || seeds.is_empty() && refusing.is_empty() {
            return false;
        }
        let rounds = self.turns / SILENT_TURN;
        let (candidates, index) = if refusing.is_empty() {
            (&mut *seeds, self.turns)
        } else if !seeds.is_empty() && (self.turns + 1).is_multiple_of(SILENT_TURN) {
            (&mut *seeds, rounds)
        } else {
            (&mut refusing, self.turns - rounds)
        };
        candidates.sort_unstable();
        *seeds = vec![candidates[index % candidates.len()].clone()];
        self.turns += 1;
        self.next_turn = now + TURN_INTERVAL;
        true
    }
}

/// Returns whether the other side has responded and declined. After an outage, a guest must return soon instead.
fn is_refusal(error: &ConnectError) -> bool {
    matches!(
        error,
        ConnectError::Guest(_)
            | ConnectError::Auth(_)
            | ConnectError::NameInUse
            | ConnectError::PeerOverloaded
            | ConnectError::ProtocolViolation
            | ConnectError::UnsupportedVersion
            | ConnectError::Tunnel { step: TunnelStep::HttpStatus(400..500), .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seeds() -> Vec<Seed> {
        (1..=2).map(|port| Seed::Address(([10, 0, 0, 1], port).into())).collect()
    }

    fn report(error: &ConnectError) -> JoinReport {
        JoinReport { seeds: seeds().into_iter().map(|seed| (seed, JoinResult::Failed(error.clone()))).collect() }
    }

    #[test]
    fn refusal_lasts_after_20_minutes_and_until_an_outage() {
        let start = Instant::now();
        let mut refusals = Refusals::new(start);
        let [refused, lost] = &[ConnectError::NameInUse, ConnectError::ConnectionLost];
        for (second, error, is_lasting) in [
            (1199, refused, false),
            (1200, refused, true),
            (1210, lost, false),
            (1220, refused, true),
            (9000, lost, false),
            (9010, refused, false),
        ] {
            refusals.record(&report(error), start + Duration::from_secs(second));
            assert_eq!(refusals.is_lasting(), is_lasting, "{second}");
        }
    }

    #[test]
    fn silent_seed_gets_every_sixth_turn() {
        let start = Instant::now();
        let mut refusals = Refusals::new(start);
        let mut report = report(&ConnectError::NameInUse);
        report.seeds[1].1 = JoinResult::Failed(ConnectError::ConnectionLost);
        refusals.record(&report, start + LASTING);
        for (turn, expected) in (0..).zip([0, 0, 0, 0, 0, 1, 0]) {
            let mut selected = seeds();
            refusals.select(&mut selected, start + LASTING + turn * TURN_INTERVAL);
            assert_eq!(selected, seeds()[expected..=expected], "{turn}");
        }
    }

    #[test]
    fn seeds_take_turns() {
        let start = Instant::now();
        let mut refusals = Refusals::new(start);
        refusals.record(&report(&ConnectError::NameInUse), start + LASTING);
        for (second, expected) in [(1200, 0..1), (1799, 0..0), (1800, 1..2), (2400, 0..1)] {
            let mut selected = seeds();
            refusals.select(&mut selected, start + Duration::from_secs(second));
            assert_eq!(selected, seeds()[expected], "{second}");
        }
    }
}
