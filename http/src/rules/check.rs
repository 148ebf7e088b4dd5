//! Follows a request through its schema.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ptr;

use serde_json::{Map, Number, Value};

use super::Rules;
use super::aliases::{Aliases, Tag, TooComplex};

/// Limits for the schemas that a request visits: in all, and within each other. Nested untagged enums could otherwise take
/// exponential time, and a schema that only refers to itself would never end.
const MIN_STEPS: usize = 100_000;
const STEPS_PER_BYTE: usize = 100;
const MAX_DEPTH: usize = 600;

/// The keywords for a limit, each with the order that violates it.
pub(super) const BOUNDS: [(&str, &[Ordering], &str); 4] = [
    ("minimum", &[Ordering::Less], "at least"),
    ("maximum", &[Ordering::Greater], "at most"),
    ("exclusiveMinimum", &[Ordering::Less, Ordering::Equal], "more than"),
    ("exclusiveMaximum", &[Ordering::Greater, Ordering::Equal], "less than"),
];

/// The name of a format, and its check.
type Format = (&'static str, fn(&str) -> bool);

/// A schema does not show whether the type of a field checks these formats, or is a plain text.
pub(super) const FORMATS: [Format; 4] = [
    ("uri", |text| url::Url::parse(text).is_ok()),
    ("ip", |text| text.parse::<IpAddr>().is_ok()),
    ("ipv4", |text| text.parse::<Ipv4Addr>().is_ok()),
    ("ipv6", |text| text.parse::<Ipv6Addr>().is_ok()),
];

/// How well the structure of a value matches a schema. It decides which variant of an enum applies.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    #[default]
    Exact,
    /// A part differs or is missing. serde may still read it, for example through an alias.
    Partial,
    /// The value has another type or tag.
    None,
}

#[derive(Default)]
pub(super) struct Outcome {
    fit: Fit,
    /// The first one.
    pub(super) violation: Option<Violation>,
    /// Whether serde would take a number for this variant, and try no later one.
    is_misread: bool,
    /// Whether a broken rule may be one of a type, so that serde tries the next variant.
    may_be_refused: bool,
}

pub(super) struct Violation {
    /// Starts with the innermost part.
    pub(super) path: Vec<String>,
    pub(super) expected: String,
}

impl Outcome {
    fn add(&mut self, other: Self) {
        self.fit = self.fit.max(other.fit);
        self.is_misread |= other.is_misread;
        self.may_be_refused |= other.may_be_refused;
        self.violation = self.violation.take().or(other.violation);
    }

    fn add_part(&mut self, mut part: Self, name: impl FnOnce() -> String) {
        part.fit = part.fit.min(Fit::Partial);
        if let Some(violation) = &mut part.violation {
            violation.path.push(name());
        }
        self.add(part);
    }

    /// Is lower for a better outcome.
    fn rank(&self) -> (Fit, bool) {
        (self.fit, self.violation.is_some())
    }

    fn is_valid(&self) -> bool {
        self.rank() == (Fit::Exact, false)
    }

    fn unless_refused(mut self, may_be_of_type: bool) -> Self {
        self.may_be_refused = may_be_of_type && self.violation.is_some();
        self
    }

    fn of_rule(expected: Option<String>) -> Self {
        Self { violation: expected.map(|expected| Violation { path: Vec::new(), expected }), ..Self::default() }
    }
}

pub(super) struct Check<'a> {
    rules: &'a Rules,
    steps: usize,
    depth: usize,
    request: &'a Value,
    aliases: Aliases<'a>,
    /// A variant, and a value whose tag counts as an alias of it.
    renamed: Option<(&'a Value, &'a Value)>,
}

impl<'a> Check<'a> {
    pub(super) fn new(rules: &'a Rules, request: &'a Value, size: usize) -> Self {
        let steps = STEPS_PER_BYTE.saturating_mul(size).max(MIN_STEPS);
        Self { rules, steps, depth: 0, request, aliases: Aliases::default(), renamed: None }
    }

    pub(super) fn run(mut self) -> Result<Outcome, TooComplex> {
        loop {
            let outcome = self.visit(&self.rules.root, self.request)?;
            if !self.aliases.resolve(self.request, self.rules.read)? {
                return Ok(outcome);
            }
        }
    }

    fn is_renamed(&self, schema: &Value, value: &Value) -> bool {
        self.renamed.is_some_and(|renamed| ptr::eq(renamed.0, schema) && ptr::eq(renamed.1, value))
    }

    fn visit(&mut self, schema: &'a Value, value: &'a Value) -> Result<Outcome, TooComplex> {
        if !schema.is_object() {
            return Ok(Outcome::default());
        }
        if self.steps == 0 || self.depth == MAX_DEPTH {
            return Err(TooComplex);
        }
        self.steps -= 1;
        // serde reads a struct from a list of its fields, whose order the schema does not have.
        if value.is_array() && schema["type"] == "object" {
            return Ok(Outcome { fit: Fit::Partial, ..Outcome::of_rule(Some("an object".to_owned())) });
        }
        // Within a flattened or tagged type, serde reads a number as the position of a variant.
        if let Some(name) = tag_fields(schema.get("properties")).find(|name| value[name].is_number()) {
            let violation = Violation { path: vec![format!(".{name}")], expected: "the name of a variant".to_owned() };
            return Ok(Outcome { fit: Fit::Partial, violation: Some(violation), ..Outcome::default() });
        }
        if !has_type(schema, value) || (has_other_tag(schema, value) && !self.is_renamed(schema, value)) {
            return Ok(Outcome { fit: Fit::None, ..Outcome::default() });
        }
        self.depth += 1;
        let mut outcome = self.visit_own(schema, value)?;
        let reference = schema["$ref"].as_str().and_then(|reference| self.rules.definition(reference));
        for part in reference.into_iter().chain(list(&schema["allOf"])) {
            outcome.add(self.visit(part, value)?);
        }
        for variants in [&schema["oneOf"], &schema["anyOf"]].map(list) {
            let mut best = self.visit_variants(variants, value)?;
            if best.fit != Fit::Exact
                && best.violation.is_none()
                && !variants.iter().any(|variant| is_named(variant, value))
            {
                best = self.visit_renamed(schema, variants, value)?.unwrap_or(best);
            }
            outcome.add(best);
        }
        self.depth -= 1;
        Ok(outcome)
    }

    fn visit_variants(&mut self, variants: &'a [Value], value: &'a Value) -> Result<Outcome, TooComplex> {
        let mut best: Option<Outcome> = None;
        for (position, variant) in variants.iter().enumerate() {
            let mut outcome = self.visit(variant, value)?;
            outcome.is_misread |= tag_fields(variant.get("properties")).any(|name| value[name] == position);
            outcome.is_misread &= self.has_required_fields(variant, value);
            // serde takes the first variant that it can read, and knows no rules.
            if (outcome.fit == Fit::Exact && !outcome.may_be_refused) || outcome.is_misread {
                return Ok(outcome);
            }
            if best.as_ref().is_none_or(|best| outcome.rank() < best.rank()) {
                best = Some(outcome);
            }
        }
        Ok(best.unwrap_or_default())
    }

    /// Returns the outcome of a value that names its variant by an alias. If serde does not tell which one that is, the rules of all
    /// variants apply that can be meant.
    fn visit_renamed(
        &mut self,
        parent: &Value,
        variants: &'a [Value],
        value: &'a Value,
    ) -> Result<Option<Outcome>, TooComplex> {
        let Value::Object(fields) = value else { return Ok(None) };
        let mut outcomes = Vec::new();
        for variant in variants {
            if let Some(tag) = tag_fields(variant.get("properties")).next()
                && let (Some(alias), Some(name)) = (value[tag].as_str(), variant["properties"][tag]["const"].as_str())
            {
                if self.may_be_alias(parent, Tag::Text(&value[tag]), alias, name)? {
                    let outer = self.renamed.replace((variant, value));
                    outcomes.push(self.visit(variant, value)?);
                    self.renamed = outer;
                }
            } else if let Some(name) = only_field(variant) {
                let is_alone = variant["additionalProperties"] == false;
                let is_enum = if is_alone { fields.len() == 1 } else { parent["oneOf"].is_array() };
                if !is_enum {
                    continue;
                }
                for (alias, content) in fields.iter().filter(|(alias, _)| parent["properties"].get(alias).is_none()) {
                    if !is_alone || self.may_be_alias(parent, Tag::KeyOf(content), alias, name)? {
                        let mut outcome = self.visit(&variant["properties"][name], content)?;
                        outcome.violation.iter_mut().for_each(|violation| violation.path.push(format!(".{alias}")));
                        // In an untagged enum, the entry may also be the field of a later variant.
                        outcome.may_be_refused = true;
                        outcomes.push(outcome);
                    }
                }
            }
        }
        let strictest = outcomes.into_iter().min_by_key(|outcome| (outcome.fit, outcome.violation.is_none()));
        Ok(strictest.filter(|outcome| outcome.violation.is_some()))
    }

    fn may_be_alias(
        &mut self,
        parent: &Value,
        tag: Tag<'a>,
        alias: &'a str,
        name: &'a str,
    ) -> Result<bool, TooComplex> {
        let mut identify = |name| self.aliases.identify(parent, (tag, name), self.request, self.rules.read);
        Ok(identify(alias)?.is_none() || identify(alias)? == identify(name)?)
    }

    fn visit_own(&mut self, schema: &'a Value, value: &'a Value) -> Result<Outcome, TooComplex> {
        match value {
            Value::Number(number) => {
                Ok(Outcome::of_rule(expected_number(schema, number)).unless_refused(exceeds_type(schema, number)))
            }
            Value::String(text) => {
                // Such as a `char`, a `Url` or a decimal number.
                let is_typed =
                    has_one_size(schema, "Length") || schema["format"].is_string() || has_type(schema, &0.into());
                Ok(Outcome::of_rule(self.expected_text(schema, text)).unless_refused(is_typed))
            }
            Value::Array(items) => self.visit_items(schema, items),
            Value::Object(fields) => {
                let fit = if self.has_required_fields(schema, value) { Fit::Exact } else { Fit::Partial };
                let mut outcome = self.visit_fields(schema, fields, self.is_renamed(schema, value))?;
                outcome.fit = outcome.fit.max(fit);
                Ok(outcome)
            }
            Value::Null | Value::Bool(_) => Ok(Outcome::default()),
        }
    }

    fn visit_items(&mut self, schema: &'a Value, items: &'a [Value]) -> Result<Outcome, TooComplex> {
        let mut outcome = Outcome::of_rule(expected_size(schema, ["minItems", "maxItems"], items.len(), "items"))
            .unless_refused(has_one_size(schema, "Items"));
        let is_set = schema["uniqueItems"] == true;
        if is_set && BTreeSet::from_iter(items.iter().map(Value::to_string)).len() < items.len() {
            outcome.add(Outcome::of_rule(Some("no equal items".to_owned())));
        }
        let mut missing = schema.get("contains");
        for (index, item) in items.iter().enumerate() {
            let item_schema = schema["prefixItems"].get(index).unwrap_or_else(|| &schema["items"]);
            outcome.add_part(self.visit(item_schema, item)?, || format!("[{index}]"));
            if let Some(wanted) = missing
                && self.visit(wanted, item)?.is_valid()
            {
                missing = None;
            }
        }
        outcome.add(Outcome::of_rule(missing.map(|wanted| format!("an item like {wanted}"))));
        Ok(outcome)
    }

    fn visit_fields(
        &mut self,
        schema: &'a Value,
        fields: &'a Map<String, Value>,
        is_renamed: bool,
    ) -> Result<Outcome, TooComplex> {
        let size = expected_size(schema, ["minProperties", "maxProperties"], fields.len(), "fields");
        let mut outcome = Outcome::of_rule(size);
        for (name, field) in fields {
            let path = || format!(".{name}");
            if let Some(known) = schema["properties"].get(name) {
                if !(is_renamed && known["const"].is_string()) {
                    outcome.add_part(self.visit(known, field)?, path);
                }
                continue;
            }
            let mut is_alias = false;
            let properties = schema["properties"].as_object().into_iter().flatten();
            for (absent, known) in properties.filter(|(known, _)| !fields.contains_key(*known)) {
                self.aliases.note(schema, name, field);
                if self.aliases.stands_for(schema, name, absent) {
                    is_alias = true;
                    outcome.add_part(self.visit(known, field)?, path);
                }
            }
            if !is_alias {
                outcome.add(self.visit_entry(schema, name, field)?);
            }
        }
        Ok(outcome)
    }

    /// Visits an entry of a map, or an unknown field.
    fn visit_entry(&mut self, schema: &'a Value, name: &str, entry: &'a Value) -> Result<Outcome, TooComplex> {
        let patterns = || schema["patternProperties"].as_object().into_iter().flatten();
        let by_pattern = patterns().find(|(pattern, _)| self.rules.matches(pattern, name)).map(|(_, schema)| schema);
        let entry_schema =
            by_pattern.or_else(|| value_of_enum_map(schema)).unwrap_or_else(|| &schema["additionalProperties"]);
        let mut expected = self.expected_text(&schema["propertyNames"], name);
        let mut outcome = Outcome::default();
        if *entry_schema == false {
            outcome.fit = Fit::None;
            expected = expected.or_else(|| patterns().next().map(|(pattern, _)| format!("the pattern {pattern}")));
        }
        let mut part = Outcome::of_rule(expected.map(|expected| format!("a key with {expected}"))).unless_refused(true);
        part.add(self.visit(entry_schema, entry)?);
        outcome.add_part(part, || format!(".{name}"));
        Ok(outcome)
    }

    /// Returns `None` if the text is valid.
    fn expected_text(&self, schema: &Value, text: &str) -> Option<String> {
        let pattern = || schema["pattern"].as_str().filter(|pattern| !self.rules.matches(pattern, text));
        let format = || FORMATS.iter().find(|(name, is_valid)| schema["format"] == *name && !is_valid(text));
        expected_size(schema, ["minLength", "maxLength"], text.chars().count(), "characters")
            .or_else(|| Some(format!("the pattern {}", pattern()?)))
            .or_else(|| Some(format!("the format {}", format()?.0)))
    }

    fn has_required_fields(&self, schema: &Value, value: &'a Value) -> bool {
        let names = || value.as_object().into_iter().flat_map(Map::keys);
        let mut required = list(&schema["required"]).iter().filter_map(Value::as_str);
        required
            .all(|field| value.get(field).is_some() || names().any(|name| self.aliases.stands_for(schema, name, field)))
    }
}

/// Returns the schema of the values of a map whose keys are variants, which may have aliases.
fn value_of_enum_map(schema: &Value) -> Option<&Value> {
    let is_closed = schema["additionalProperties"] == false && schema["required"].is_null();
    let mut values = schema["properties"].as_object().filter(|_| is_closed)?.values();
    values.next().filter(|first| values.all(|other| other == *first))
}

/// Returns whether the schema may be that of a tuple, an array or a `char`.
fn has_one_size(schema: &Value, unit: &str) -> bool {
    schema.get(format!("min{unit}")).is_some_and(|min| *min == schema[format!("max{unit}")])
}

/// Returns whether the type of an integer cannot hold a number.
fn exceeds_type(schema: &Value, number: &Number) -> bool {
    let Some((sign, bits)) = schema["format"].as_str().and_then(|format| format.split_once("int")) else {
        return false;
    };
    let bits = bits.parse().unwrap_or(usize::BITS).min(126);
    let range = if sign == "u" { 0..1 << bits } else { -(1 << (bits - 1))..1 << (bits - 1) };
    number.as_i128().is_none_or(|number| !range.contains(&number))
}

/// Returns the name of a variant that is an object with one entry.
fn only_field(variant: &Value) -> Option<&str> {
    let [Value::String(name)] = list(&variant["required"]) else { return None };
    (variant["properties"].as_object()?.len() == 1).then_some(name)
}

/// Returns whether a value has the main name of a variant.
fn is_named(variant: &Value, value: &Value) -> bool {
    match tag_fields(variant.get("properties")).next() {
        Some(tag) => value[tag] == variant["properties"][tag]["const"],
        None => only_field(variant).is_some_and(|name| value.get(name).is_some()),
    }
}

fn has_type(schema: &Value, value: &Value) -> bool {
    let is = |name: &Value| match name.as_str() {
        Some("null") => value.is_null(),
        Some("boolean") => value.is_boolean(),
        // An integer beyond 64 bits is read as a float.
        Some("integer") => value.as_f64().is_some_and(|number| number.fract() == 0.0),
        Some("number") => value.is_number(),
        Some("string") => value.is_string(),
        Some("array") => value.is_array(),
        _ => value.is_object(),
    };
    match &schema["type"] {
        Value::Null => true,
        Value::Array(names) => names.iter().any(is),
        name => is(name),
    }
}

/// A tag is the value of a variant without fields, or a constant field.
fn has_other_tag(schema: &Value, value: &Value) -> bool {
    let differs = |schema: &Value, value: &Value| schema.get("const").is_some_and(|tag| tag != value);
    let mut fields = schema["properties"].as_object().into_iter().flatten();
    let has_other_field = fields.any(|(name, field)| value.get(name).is_some_and(|found| differs(field, found)));
    let is_unlisted = schema["enum"].as_array().is_some_and(|tags| !tags.contains(value));
    differs(schema, value) || has_other_field || is_unlisted
}

/// Returns the fields of an object that name its variant.
pub(super) fn tag_fields(properties: Option<&Value>) -> impl Iterator<Item = &String> {
    let fields = properties.and_then(Value::as_object).into_iter().flatten();
    fields.filter(|(_, schema)| schema["const"].is_string()).map(|(name, _)| name)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns `None` if the number is valid.
fn expected_number(schema: &Value, number: &Number) -> Option<String> {
    let as_f32 = |number: &Number| number.as_f64().map(|number| number as f32);
    let is_f32 = schema["format"] == "float";
    // Within a tagged enum or a flattened struct, serde would turn such a number into infinity.
    if is_f32 && as_f32(number).is_some_and(f32::is_infinite) {
        return Some("a number that fits into 32 bits".to_owned());
    }
    BOUNDS.iter().find_map(|(keyword, violating, words)| {
        let limit = schema[keyword].as_number()?;
        let order = match number.as_i128().zip(limit.as_i128()) {
            Some((number, limit)) => number.cmp(&limit),
            // The limit of an `f32` may have more digits than the request.
            None if is_f32 => as_f32(number).partial_cmp(&as_f32(limit))?,
            None => number.as_f64().partial_cmp(&limit.as_f64())?,
        };
        violating.contains(&order).then(|| format!("{words} {limit}"))
    })
}

/// Returns `None` if the size is valid.
fn expected_size(schema: &Value, [min, max]: [&str; 2], size: usize, unit: &str) -> Option<String> {
    match (schema[min].as_u64(), schema[max].as_u64()) {
        (Some(min), _) if (size as u64) < min => Some(format!("at least {min} {unit}")),
        (_, Some(max)) if size as u64 > max => Some(format!("at most {max} {unit}")),
        _ => None,
    }
}
