//! JSON whose numbers stay exact. A `Value` would round an integer beyond 64 bits.

use std::collections::BTreeMap;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

/// More than any message has.
const MAX_DEPTH: usize = 300;

pub(crate) type Object = BTreeMap<String, Json>;

#[derive(Clone, Default, Serialize)]
#[serde(untagged)]
pub(crate) enum Json {
    #[default]
    Null,
    Plain(Value),
    Unsigned(u128),
    Negative(i128),
    /// A number that has lost digits.
    Rounded(f64),
    Array(Vec<Self>),
    Object(Object),
}

impl Json {
    pub(crate) fn get(&self, name: &str) -> Option<&Self> {
        if let Self::Object(fields) = self { fields.get(name) } else { None }
    }

    pub(crate) fn is_object(&self) -> bool {
        matches!(self, Self::Object(_))
    }

    pub(crate) fn to_text(&self) -> String {
        serde_json::to_string(self).expect("all keys are text")
    }

    fn parse(text: &str, depth: usize) -> serde_json::Result<Self> {
        if depth > MAX_DEPTH {
            return Err(Error::custom("recursion limit exceeded"));
        }
        let part = |raw: &RawValue| Self::parse(raw.get(), depth + 1);
        if text.starts_with('[') {
            let elements: Vec<&RawValue> = serde_json::from_str(text)?;
            elements.into_iter().map(part).collect::<Result<_, _>>().map(Self::Array)
        } else if text.starts_with('{') {
            let fields: BTreeMap<String, &RawValue> = serde_json::from_str(text)?;
            fields.into_iter().map(|(name, raw)| Ok((name, part(raw)?))).collect::<Result<_, _>>().map(Self::Object)
        } else if let Ok(number) = text.parse() {
            Ok(Self::Unsigned(number))
        } else if let Ok(number @ ..0) = text.parse() {
            Ok(Self::Negative(number))
        } else {
            let value: Value = serde_json::from_str(text)?;
            let rounded = value.as_f64().filter(|number| digits(&format!("{number:e}")) != digits(text));
            Ok(rounded.map_or(Self::Plain(value), Self::Rounded))
        }
    }
}

/// Returns the significant digits of a number.
fn digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.replace(['-', '.'], "").trim_matches('0').to_owned()
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(format: D) -> Result<Self, D::Error> {
        Self::parse(Box::<RawValue>::deserialize(format)?.get(), 0).map_err(Error::custom)
    }
}
