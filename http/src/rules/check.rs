//! Follows a request through its schema.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use serde_json::{Map, Number, Value};

use super::Rules;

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

    fn of_rule(expected: Option<String>) -> Self {
        Self { violation: expected.map(|expected| Violation { path: Vec::new(), expected }), ..Self::default() }
    }
}

pub(super) struct TooComplex;

pub(super) struct Check<'a> {
    rules: &'a Rules,
    steps: usize,
    depth: usize,
}

impl<'a> Check<'a> {
    pub(super) fn new(rules: &'a Rules, size: usize) -> Self {
        Self { rules, steps: STEPS_PER_BYTE.saturating_mul(size).max(MIN_STEPS), depth: 0 }
    }

    pub(super) fn visit(&mut self, schema: &Value, value: &Value) -> Result<Outcome, TooComplex> {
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
            return Ok(Outcome { fit: Fit::Partial, violation: Some(violation), is_misread: false });
        }
        if !has_type(schema, value) || has_other_tag(schema, value) {
            return Ok(Outcome { fit: Fit::None, ..Outcome::default() });
        }
        self.depth += 1;
        let mut outcome = self.visit_own(schema, value)?;
        let reference = schema["$ref"].as_str().and_then(|reference| self.rules.definition(reference));
        for part in reference.into_iter().chain(list(&schema["allOf"])) {
            outcome.add(self.visit(part, value)?);
        }
        for variants in [&schema["oneOf"], &schema["anyOf"]].map(list) {
            outcome.add(self.visit_variants(variants, value)?);
        }
        self.depth -= 1;
        Ok(outcome)
    }

    fn visit_variants(&mut self, variants: &[Value], value: &Value) -> Result<Outcome, TooComplex> {
        let mut best: Option<Outcome> = None;
        for (position, variant) in variants.iter().enumerate() {
            let mut outcome = self.visit(variant, value)?;
            outcome.is_misread |= tag_fields(variant.get("properties")).any(|name| value[name] == position);
            outcome.is_misread &= has_required_fields(variant, value);
            if outcome.is_valid() || outcome.is_misread {
                return Ok(outcome);
            }
            if best.as_ref().is_none_or(|best| outcome.rank() < best.rank()) {
                best = Some(outcome);
            }
        }
        Ok(best.unwrap_or_default())
    }

    fn visit_own(&mut self, schema: &Value, value: &Value) -> Result<Outcome, TooComplex> {
        match value {
            Value::Number(number) => Ok(Outcome::of_rule(expected_number(schema, number))),
            Value::String(text) => {
                let size = expected_size(schema, ["minLength", "maxLength"], text.chars().count(), "characters");
                let pattern = || schema["pattern"].as_str().filter(|pattern| !self.rules.matches(pattern, text));
                Ok(Outcome::of_rule(size.or_else(|| Some(format!("the pattern {}", pattern()?)))))
            }
            Value::Array(items) => self.visit_items(schema, items),
            Value::Object(fields) => {
                let fit = if has_required_fields(schema, value) { Fit::Exact } else { Fit::Partial };
                let mut outcome = self.visit_fields(schema, fields)?;
                outcome.fit = outcome.fit.max(fit);
                Ok(outcome)
            }
            Value::Null | Value::Bool(_) => Ok(Outcome::default()),
        }
    }

    fn visit_items(&mut self, schema: &Value, items: &[Value]) -> Result<Outcome, TooComplex> {
        let mut outcome = Outcome::of_rule(expected_size(schema, ["minItems", "maxItems"], items.len(), "items"));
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

    fn visit_fields(&mut self, schema: &Value, fields: &Map<String, Value>) -> Result<Outcome, TooComplex> {
        let size = expected_size(schema, ["minProperties", "maxProperties"], fields.len(), "fields");
        let mut outcome = Outcome::of_rule(size);
        for (name, field) in fields {
            let mut patterns = schema["patternProperties"].as_object().into_iter().flatten();
            let by_pattern = patterns.find(|(pattern, _)| self.rules.matches(pattern, name)).map(|(_, schema)| schema);
            let field_schema = schema["properties"].get(name).or(by_pattern);
            let field_schema = field_schema.unwrap_or_else(|| &schema["additionalProperties"]);
            if *field_schema == false {
                outcome.fit = Fit::None;
            }
            outcome.add_part(self.visit(field_schema, field)?, || format!(".{name}"));
        }
        Ok(outcome)
    }
}

fn has_required_fields(schema: &Value, value: &Value) -> bool {
    let mut required = list(&schema["required"]).iter().filter_map(Value::as_str);
    required.all(|name| value.get(name).is_some())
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
