//! Durations as text, such as `"5s"`.

use std::fmt;
use std::time::Duration;

use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserializer, Serializer};

pub(super) fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&humantime::format_duration(*duration))
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    deserializer.deserialize_str(Text)
}

struct Text;

impl Visitor<'_> for Text {
    type Value = Duration;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"a duration with a unit in lower case, such as "5s", "250ms" or "1min 30s""#)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Duration, E> {
        // For humantime, `5M` would be five months.
        let duration = humantime::parse_duration(text.trim()).ok().filter(|_| !text.contains('M'));
        duration.ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
    }
}
