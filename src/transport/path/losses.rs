//! Paths that pass some packets, but lose most of the data. Their MTU may have fallen below the minimum of QUIC.

use std::time::{Duration, Instant};

/// Number of lost bytes for which an acknowledged byte makes up. A path that loses less than four fifths has no deficit.
const ACK_WEIGHT: u64 = 4;

/// Maximum deficit in bytes, so that a few packets make up for the losses of an outage.
const MAX_DEFICIT: u64 = 16 * 1024;

/// Number of losses that are no coincidence. QUIC reports a burst as one loss.
const MIN_LOSSES: u32 = 3;

/// The losses for which acknowledgements have not made up.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// In bytes.
    deficit: u64,
    count: u32,
    /// Times of the first and of the last loss.
    period: Option<(Instant, Instant)>,
}

impl Losses {
    pub(crate) fn on_lost(&mut self, bytes: u64, now: Instant) {
        self.deficit = (self.deficit + bytes).min(MAX_DEFICIT);
        self.count = self.count.saturating_add(1);
        let first = self.period.map_or(now, |(first, _)| first);
        self.period = Some((first, now));
    }

    /// `in_flight` are the bytes that still wait for an acknowledgement.
    pub(crate) fn on_acknowledged(&mut self, bytes: u64, in_flight: u64) {
        self.deficit = self.deficit.saturating_sub(ACK_WEIGHT * bytes);
        if self.deficit == 0 || in_flight == 0 {
            *self = Self::default();
        }
    }

    /// Returns the time for which the path has lost most of the data.
    pub(crate) fn duration(&self) -> Option<Duration> {
        let (first, last) = self.period.filter(|_| self.count >= MIN_LOSSES)?;
        Some(last.saturating_duration_since(first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the duration in seconds, after one loss and one acknowledgement in each second.
    fn duration(rounds: u64, lost: u64, acknowledged: u64, in_flight: u64) -> Option<u64> {
        let start = Instant::now();
        let mut losses = Losses::default();
        for second in 0..rounds {
            losses.on_lost(lost, start + Duration::from_secs(second));
            losses.on_acknowledged(acknowledged, in_flight);
        }
        losses.duration().map(|duration| duration.as_secs())
    }

    #[test]
    fn path_fails_after_three_losses_of_more_than_four_fifths() {
        assert_eq!([2, 3].map(|rounds| duration(rounds, 1200, 30, 1)), [None, Some(2)]);
        assert_eq!([300, 299].map(|acknowledged| duration(9, 1200, acknowledged, 1)), [None, Some(8)]);
    }

    #[test]
    fn few_packets_make_up_for_an_outage() {
        assert_eq!([4096, 4095].map(|acknowledged| duration(9, 1 << 20, acknowledged, 1)), [None, Some(8)]);
        assert_eq!(duration(9, 1200, 30, 0), None);
    }
}
