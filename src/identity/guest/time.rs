//! Times in credentials and revocations.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// The end of the year 9999, after which RFC 3339 has no times.
const MAX: u64 = 253_402_300_799_999_999;

/// Microseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Timestamp(u64);

fn micros(duration: Duration) -> u64 {
    duration.as_micros().min(MAX.into()) as u64
}

/// Parses a time of RFC 3339 that is not before 1970.
pub fn parse_time(text: &str) -> Option<SystemTime> {
    let since = OffsetDateTime::parse(text, &Rfc3339).ok()? - OffsetDateTime::UNIX_EPOCH;
    UNIX_EPOCH.checked_add(since.try_into().ok()?)
}

impl Timestamp {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let time = Self::from(parse_time(text)?);
        (time.to_string() == text).then_some(time)
    }

    pub(crate) fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(micros(duration)).min(MAX))
    }

    /// Returns the time until a later one, or zero.
    pub(crate) fn until(self, later: Self) -> Duration {
        Duration::from_micros(later.0.saturating_sub(self.0))
    }
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        Self(micros(time.duration_since(UNIX_EPOCH).unwrap_or_default()))
    }
}

impl From<Timestamp> for SystemTime {
    fn from(time: Timestamp) -> Self {
        UNIX_EPOCH + Duration::from_micros(time.0.min(MAX))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_micros((*self).into()).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_around_2038_are_parsed() {
        for micros in [0, (1 << 31) * 1_000_000 - 1, (1 << 31) * 1_000_000, MAX] {
            assert_eq!(Timestamp::parse(&Timestamp(micros).to_string()), Some(Timestamp(micros)));
        }
        for date in ["1969-12-31", "2100-02-29", "2040-13-01", "2040/01/01", "2040-01-0é", "9999999999", ""] {
            assert_eq!(Timestamp::parse(&Timestamp(0).to_string().replace("1970-01-01", date)), None, "{date}");
        }
    }
}
