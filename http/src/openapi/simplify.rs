//! Rewrites schemas into forms with the same meaning, which the generators of clients read correctly.

use schemars::Schema;
use serde_json::map::Entry;
use serde_json::{Map, Value, json};

use super::SCHEMAS;

pub(super) fn simplify(schema: &mut Schema) {
    if let Some(Value::String(reference)) = schema.get_mut("$ref")
        && let Some(name) = reference.strip_prefix(SCHEMAS)
    {
        // Most special bytes of a reference are percent-encoded.
        *reference = format!("{SCHEMAS}{}", to_ascii(&name.replace('%', "_")));
    }
    if let Some(schema) = schema.as_object_mut() {
        hide_default(schema);
        nest_variants(schema);
        distribute_fields(schema);
        merge_unit_variants(schema);
        replace_key_pattern(schema);
        separate_reference(schema);
    }
}

/// Replaces each byte that OpenAPI does not allow in a name.
pub(super) fn to_ascii(name: &str) -> String {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    name.bytes()
        .map(|byte| if is_allowed(byte) { char::from(byte).to_string() } else { format!("_{byte:02X}") })
        .collect()
}

/// openapi-typescript would require each field with a default.
fn hide_default(schema: &mut Map<String, Value>) {
    if let Some(default) = schema.remove("default") {
        schema.insert("x-default".to_owned(), default);
    }
}

/// A struct with several flattened enums has a list of them. The client would ignore that list.
fn nest_variants(schema: &mut Map<String, Value>) {
    let is_enum = |part: &Value| part.as_object().is_some_and(|part| part.len() == 1 && part.contains_key("oneOf"));
    let Some(Value::Array(enums)) = schema.get("allOf").filter(|_| !schema.contains_key("oneOf")) else { return };
    let Some((first, others)) = enums.split_first().filter(|_| enums.iter().all(is_enum)) else { return };
    let mut variants = first["oneOf"].clone();
    for variant in variants.as_array_mut().into_iter().flatten() {
        if !variant.is_object() || variant.get("allOf").is_some() {
            return;
        }
        if !others.is_empty() {
            variant["allOf"] = others.into();
        }
    }
    schema.remove("allOf");
    schema.insert("oneOf".to_owned(), variants);
}

/// A struct with a flattened enum has fields beside its variants. The client would know only the fields of the variants.
fn distribute_fields(schema: &mut Map<String, Value>) {
    let Some(keyword) = ["oneOf", "anyOf"].into_iter().find(|keyword| schema.contains_key(*keyword)) else { return };
    let Some(Value::Object(fields)) = schema.remove("properties") else { return };
    let required = schema.remove("required");
    let required = required.as_ref().and_then(Value::as_array).cloned().unwrap_or_default();
    schema.remove("type");
    for variant in schema[keyword].as_array_mut().into_iter().flatten() {
        if !variant.is_object() {
            *variant = json!({});
        }
        variant["type"] = json!("object");
        for (name, field) in &fields {
            variant["properties"][name] = field.clone();
        }
        let own = variant["required"].as_array().into_iter().flatten();
        variant["required"] = own.filter(|name| !required.contains(name)).chain(&required).cloned().collect();
    }
}

/// Each documented variant without fields is a constant. The client would accept only the first one.
fn merge_unit_variants(schema: &mut Map<String, Value>) {
    let Some(Value::Array(variants)) = schema.get_mut("oneOf") else { return };
    let names_of = |variant: &Value| match (&variant["const"], &variant["enum"]) {
        (name @ Value::String(_), _) => vec![name.clone()],
        (_, Value::Array(names)) if names.iter().all(Value::is_string) => names.clone(),
        _ => Vec::new(),
    };
    let names: Vec<_> = variants.iter().flat_map(names_of).collect();
    if !names.is_empty() {
        variants.retain(|variant| names_of(variant).is_empty());
        variants.insert(0, json!({ "type": "string", "enum": names }));
    }
}

/// A map has a pattern if its keys are numbers or segments. The client would drop all its entries.
fn replace_key_pattern(schema: &mut Map<String, Value>) {
    let is_map = !schema.contains_key("properties") && schema.get("additionalProperties") == Some(&json!(false));
    let Some(Value::Object(patterns)) = schema.get("patternProperties").filter(|_| is_map) else { return };
    let Ok([(pattern, value)]) = <[_; 1]>::try_from(Vec::from_iter(patterns.clone())) else { return };
    schema.remove("patternProperties");
    schema.insert("propertyNames".to_owned(), json!({ "pattern": pattern }));
    schema.insert("additionalProperties".to_owned(), value);
}

/// A tagged variant that wraps a struct has a reference beside its tag. The client would ignore the tag.
fn separate_reference(schema: &mut Map<String, Value>) {
    if schema.contains_key("properties")
        && let Some(reference) = schema.remove("$ref")
    {
        let own: Map<_, _> =
            ["type", "properties", "required"].iter().filter_map(|key| schema.remove_entry(*key)).collect();
        schema.insert("allOf".to_owned(), json!([own, { "$ref": reference }]));
    }
}

/// Gives each variant with fields a schema of its own, such as `Shape_circle`. The generator reads an unnamed or only variant
/// twice, and then rejects the objects in it as duplicates.
pub(super) fn name_variants(schemas: Map<String, Value>) -> Map<String, Value> {
    let mut all = schemas.clone();
    for (name, schema) in schemas {
        let mut schema = only_variant(&schema).unwrap_or(schema);
        let is_untagged = schema.get("oneOf").is_none();
        let variants = schema.get_mut(if is_untagged { "anyOf" } else { "oneOf" }).and_then(Value::as_array_mut);
        for variant in variants.into_iter().flatten().filter(|variant| !is_untagged || variant.get("allOf").is_some()) {
            let Some(tag) = tag_of(variant) else { continue };
            let tag = to_ascii(tag);
            if let Entry::Vacant(entry) = all.entry(format!("{name}_{tag}")) {
                let reference = json!({ "$ref": format!("{SCHEMAS}{}", entry.key()) });
                entry.insert(std::mem::replace(variant, reference));
            }
        }
        all.insert(name, schema);
    }
    all
}

fn only_variant(schema: &Value) -> Option<Value> {
    let [variant] = &schema["oneOf"].as_array()?[..] else { return None };
    let has_no_other_rule =
        schema.as_object()?.keys().all(|key| ["oneOf", "description", "title"].contains(&key.as_str()));
    has_no_other_rule.then(|| variant.clone())
}

/// Returns the value of the constant field, or else the name of the wrapped struct or of the first required field.
fn tag_of(variant: &Value) -> Option<&str> {
    let own = variant.pointer("/allOf/0").unwrap_or(variant);
    let fields = own["properties"].as_object()?;
    let constant = fields.values().find_map(|field| field["const"].as_str());
    let wrapped = || variant.pointer("/allOf/1/$ref")?.as_str()?.strip_prefix(SCHEMAS);
    constant
        .or_else(wrapped)
        .or_else(|| own["required"][0].as_str())
        .or_else(|| fields.keys().next().map(String::as_str))
}
