//! Checks the rules of a request's schema that serde does not know: ranges, lengths and patterns.
//!
//! serde alone decides on the structure of a request. A complete validator would reject forms that the schema omits and that
//! the type accepts, such as the aliases of a field.

mod aliases;
mod check;

use std::collections::{BTreeMap, BTreeSet};

use regex_lite::Regex;
use schemars::Schema;
use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, Transform};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use self::aliases::{Reader, TooComplex, reader};
use self::check::{BOUNDS, Check, FORMATS, Violation, tag_fields};
use crate::Failure;
use crate::failure::invalid;
use crate::openapi::Signature;

const SIZES: [&str; 6] = ["minLength", "maxLength", "minItems", "maxItems", "minProperties", "maxProperties"];

const UNCHECKED: [&str; 7] =
    ["multipleOf", "not", "if", "dependentRequired", "dependentSchemas", "minContains", "maxContains"];

pub(crate) struct Rules {
    root: Value,
    patterns: BTreeMap<String, Regex>,
    read: Reader,
}

impl Rules {
    /// Returns `None` if the request has no rules. Panics if it has one that cannot be checked.
    #[track_caller]
    pub(crate) fn of<R: DeserializeOwned>(route: &Signature) -> Option<Self> {
        let mut generator = SchemaSettings::draft2020_12().for_deserialize().into_generator();
        let mut root = (route.request)(&mut generator);
        let definitions = generator.take_definitions(false);
        root.ensure_object().insert("$defs".to_owned(), definitions.into());

        let mut patterns = BTreeMap::new();
        let mut unchecked = BTreeSet::new();
        let mut has_rules = false;
        let examine = |schema: &mut Schema| {
            let Some(schema) = schema.as_object() else { return };
            has_rules |= has_rule(schema);
            unchecked.extend(unchecked_rules(schema));
            for pattern in patterns_of(schema) {
                match Regex::new(pattern) {
                    Ok(regex) => _ = patterns.insert(pattern.to_owned(), regex),
                    Err(_) => _ = unchecked.insert(format!("pattern: {pattern}")),
                }
            }
        };
        RecursiveTransform(examine).transform(&mut root);
        assert!(
            unchecked.is_empty(),
            "the request of the route {:?} has rules that the bridge cannot check: {}; use a range, a length or a pattern without \
             lookaround, or remove the rule and check the value with `#[serde(try_from)]`",
            route.name,
            Vec::from_iter(unchecked).join(", ")
        );
        has_rules.then(|| Self { root: root.to_value(), patterns, read: reader::<R>() })
    }

    /// Checks a body that serde has accepted.
    pub(crate) fn check(&self, body: &[u8]) -> Result<(), Failure> {
        let value = serde_json::from_slice::<Value>(body).map_err(|error| invalid("JSON", &error.to_string()))?;
        let too_complex = |TooComplex| Failure::invalid("the request is nested too deeply, or has too many aliases");
        let outcome = Check::new(self, &value, body.len()).run().map_err(too_complex)?;
        let Some(Violation { path, expected }) = outcome.violation else { return Ok(()) };
        let path: String = path.into_iter().rev().collect();
        let place = if path.is_empty() { "the request" } else { path.trim_start_matches('.') };
        Err(invalid("value", &format!("{place}: expected {expected}")))
    }

    fn definition(&self, reference: &str) -> Option<&Value> {
        let name = reference.strip_prefix("#/$defs/")?;
        let name = percent_encoding::percent_decode_str(name).decode_utf8_lossy();
        self.root["$defs"].get(name.replace("~1", "/").replace("~0", "~"))
    }

    fn matches(&self, pattern: &str, text: &str) -> bool {
        self.patterns.get(pattern).is_none_or(|regex| regex.is_match(text))
    }
}

/// serde checks the range of an integer type itself.
fn has_rule(schema: &Map<String, Value>) -> bool {
    let format = schema.get("format").and_then(Value::as_str).unwrap_or_default();
    let is_range_of_type = |keyword: &str, limit: &Value| match (keyword, format) {
        ("minimum", _) if format.starts_with("uint") => *limit == 0,
        ("maximum", "uint8") => *limit == u8::MAX,
        ("maximum", "uint16") => *limit == u16::MAX,
        _ => false,
    };
    let is_rule = |(keyword, value): (&String, &Value)| match keyword.as_str() {
        "pattern" | "uniqueItems" | "contains" | "patternProperties" | "propertyNames" => true,
        "format" => FORMATS.iter().any(|(name, _)| *name == format),
        keyword if BOUNDS.iter().any(|(bound, ..)| *bound == keyword) => !is_range_of_type(keyword, value),
        keyword => SIZES.contains(&keyword),
    };
    format == "float" || tag_fields(schema.get("properties")).next().is_some() || schema.iter().any(is_rule)
}

fn unchecked_rules(schema: &Map<String, Value>) -> impl Iterator<Item = String> {
    let is_unchecked = |keyword: &str, value: &Value| match keyword {
        "format" => value == "email",
        // This is the schema of a `NonZero`, which serde checks.
        "not" if value["const"] == 0 => false,
        _ => UNCHECKED.contains(&keyword),
    };
    let rules = schema.iter().filter(move |(keyword, value)| is_unchecked(keyword, value));
    rules.map(|(keyword, value)| format!("{keyword}: {value}"))
}

fn patterns_of(schema: &Map<String, Value>) -> impl Iterator<Item = &str> {
    let of_keys = schema.get("patternProperties").and_then(Value::as_object).into_iter().flat_map(Map::keys);
    schema.get("pattern").and_then(Value::as_str).into_iter().chain(of_keys.map(String::as_str))
}
