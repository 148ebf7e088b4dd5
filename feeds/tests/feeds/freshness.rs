//! The part of the oracle that concerns time: the age of values, and the longest silence of each key.

use std::collections::BTreeMap;
use std::time::Duration;

use distribute::Bytes;
use futures_util::{Stream, StreamExt};
use tokio::time::{Instant, timeout_at};

/// The time of its publication in milliseconds, and padding.
pub(crate) type Stamped = (u64, Bytes);

#[derive(Clone, Copy)]
pub(crate) struct Clock(pub(crate) Instant);

#[derive(Debug, Default)]
pub(crate) struct Freshness {
    /// Number of the keys that have got a value.
    keys: usize,
    /// Highest age of a value at its arrival.
    age: Duration,
    /// Longest time in which one of these keys has got no value.
    silence: Duration,
}

impl Clock {
    pub(crate) fn stamp(self, size: usize) -> Stamped {
        (self.0.elapsed().as_millis() as u64, vec![0; size].into())
    }

    /// Reads values for twice a time, and measures the second half.
    pub(crate) async fn observe(
        self,
        time: Duration,
        mut values: impl Stream<Item = (String, Stamped)> + Unpin,
    ) -> Freshness {
        let start = Instant::now() + time;
        while let Ok(Some(_)) = timeout_at(start, values.next()).await {}
        let mut arrivals = BTreeMap::new();
        let mut found = Freshness::default();
        while let Ok(Some((key, (stamp, _)))) = timeout_at(start + time, values.next()).await {
            found.age = found.age.max(self.0.elapsed() - Duration::from_millis(stamp));
            found.silence = found.silence.max(arrivals.insert(key, Instant::now()).unwrap_or(start).elapsed());
        }
        found.keys = arrivals.len();
        found.silence = arrivals.values().map(Instant::elapsed).fold(found.silence, Duration::max);
        found
    }
}

impl Freshness {
    #[track_caller]
    pub(crate) fn check(&self, keys: usize, limit: Duration) {
        println!("{}: {self:?}", std::panic::Location::caller());
        assert!(
            self.keys == keys && self.age.max(self.silence) <= limit,
            "oracle: {self:?} exceeds {limit:?}, or lacks keys"
        );
    }
}
