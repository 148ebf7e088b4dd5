//! Types for requests.

use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;
use std::str::FromStr;

use distribute::error::ParseError;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, de};

/// Maximum length of a segment, in bytes.
const MAX_LEN: usize = 64;

/// A request without fields: `{}`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Empty {}

/// A text of 1 to 64 bytes without `/` and `*`.
///
/// Build keys and patterns only from segments. With a plain `String`, a user could name the region `*`, and read all regions.
///
/// ```
/// use distribute_http::Segment;
///
/// let region: Segment = "north".parse()?;
/// assert_eq!(format!("{region}/**"), "north/**");
/// assert!("*".parse::<Segment>().is_err());
/// # Ok::<(), distribute::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct Segment(String);

impl FromStr for Segment {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        match text.len() {
            0 => Err(ParseError::Empty),
            len if len > MAX_LEN => Err(ParseError::TooLong { len, max: MAX_LEN }),
            _ if text.contains(['/', '*']) => Err(ParseError::InvalidFormat { expected: "a text without `/` and `*`" }),
            _ => Ok(Self(text.to_owned())),
        }
    }
}

impl<'de> Deserialize<'de> for Segment {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

impl JsonSchema for Segment {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Segment".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let description = format!("At most {MAX_LEN} bytes in UTF-8, so fewer characters unless they are ASCII.");
        json_schema!({ "type": "string", "description": description, "minLength": 1, "maxLength": MAX_LEN, "pattern": "^[^/*]*$" })
    }
}

impl Deref for Segment {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl AsRef<str> for Segment {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
