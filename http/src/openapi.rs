//! The OpenAPI document. It has version 3.1, because generators of clients reject later ones.

mod simplify;

use std::collections::BTreeSet;

use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, ReplaceBoolSchemas, Transform};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use self::simplify::{name_variants, simplify, to_ascii};
use crate::failure::{Code, FailureBody};
use crate::{EVENT_STREAM, JSON};

const SCHEMAS: &str = "#/components/schemas/";

/// The failures of each route.
const FAILURES: [Code; 12] = [
    Code::Invalid,
    Code::Unauthenticated,
    Code::Denied,
    Code::NotFound,
    Code::TooSlow,
    Code::Conflict,
    Code::TooLarge,
    Code::NotJson,
    Code::TooManyRequests,
    Code::Failed,
    Code::Unavailable,
    Code::Timeout,
];

type Describe = fn(&mut SchemaGenerator) -> Schema;

pub(crate) struct Signature {
    pub(crate) name: String,
    pub(crate) request: Describe,
    output: Output,
}

pub(crate) enum Output {
    Value(Describe),
    Result { value: Describe, rejection: Describe },
    Events(Describe),
}

impl Signature {
    pub(crate) fn new<R: JsonSchema>(name: &str, output: Output) -> Self {
        Self { name: name.to_owned(), request: SchemaGenerator::subschema_for::<R>, output }
    }
}

pub(crate) fn describe<'a>(routes: impl Iterator<Item = &'a Signature>) -> Value {
    // The responses come first, so that the schemas of requests can avoid their names.
    let mut writer = settings().for_serialize().into_generator();
    let routes: Vec<_> = routes.map(|route| (route, responses(&mut writer, &route.output))).collect();
    let mut schemas: Map<_, _> = definitions(writer).collect();
    let names = InputNames { taken: schemas.keys().cloned().collect() };
    let mut reader = settings().for_deserialize().with_transform(RecursiveTransform(names.clone())).into_generator();

    let mut paths = Map::new();
    let mut ids = BTreeSet::new();
    for (route, responses) in routes {
        let request =
            json!({ "required": true, "content": { JSON: { "schema": schema(&mut reader, route.request) } } });
        let id = operation_id(&route.name, &mut ids);
        let operation = json!({ "operationId": id, "requestBody": request, "responses": responses });
        paths.insert(format!("/{}", route.name), json!({ "post": operation }));
    }
    for (name, schema) in definitions(reader) {
        schemas.insert(names.of(&name), schema);
    }
    let schemas = name_variants(schemas);
    let bearer = json!({ "type": "http", "scheme": "bearer" });
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Bridge", "version": "1" },
        "paths": paths,
        "components": { "schemas": schemas, "securitySchemes": { "bearer": bearer } },
        // The token is optional, because `authenticate` may use other credentials.
        "security": [{ "bearer": [] }, {}],
    })
}

/// The routes `a/b` and `a.b` would have the same id, so the later one gets a number.
fn operation_id(route: &str, taken: &mut BTreeSet<String>) -> String {
    let plain = route.replace('/', ".");
    let numbered = (2..).map(|number| format!("{plain}{number}"));
    let mut candidates = [plain.clone()].into_iter().chain(numbered);
    candidates.find(|candidate| taken.insert(candidate.clone())).expect("the candidates do not end")
}

fn settings() -> SchemaSettings {
    // Generators of clients reject the schema `true`, which describes a `Value`.
    let mut replace_booleans = ReplaceBoolSchemas::default();
    replace_booleans.skip_additional_properties = true;
    let mut settings = SchemaSettings::draft2020_12().with_transform(replace_booleans);
    settings.definitions_path = SCHEMAS.into();
    settings.with_transform(RecursiveTransform(simplify))
}

fn definitions(mut generator: SchemaGenerator) -> impl Iterator<Item = (String, Value)> {
    generator.take_definitions(true).into_iter().map(|(name, schema)| (to_ascii(&name), schema))
}

fn schema(generator: &mut SchemaGenerator, describe: Describe) -> Schema {
    let mut schema = describe(generator);
    for transform in generator.transforms_mut() {
        transform.transform(&mut schema);
    }
    schema
}

fn responses(writer: &mut SchemaGenerator, output: &Output) -> Value {
    let failure = writer.subschema_for::<FailureBody>();
    let mut responses = json!({});
    for status in FAILURES.map(Code::status) {
        responses[status.as_str()] = response(status.canonical_reason().unwrap_or_default(), JSON, &failure);
    }
    responses["200"] = match *output {
        Output::Value(value) | Output::Result { value, .. } => response("The value", JSON, &schema(writer, value)),
        Output::Events(item) => {
            let end = writer.subschema_for::<()>();
            let events = [event("item", &schema(writer, item)), event("end", &end), event("failure", &failure)];
            let events = schemars::json_schema!({ "oneOf": events });
            response("Events `item`, and then `end` or `failure`", EVENT_STREAM, &events)
        }
    };
    if let Output::Result { rejection, .. } = *output {
        responses["422"] = response("An error of the application", JSON, &schema(writer, rejection));
    }
    responses
}

fn response(description: &str, content_type: &str, schema: &Schema) -> Value {
    json!({ "description": description, "content": { content_type: { "schema": schema } } })
}

fn event(name: &str, data: &Schema) -> Value {
    json!({
        "type": "object",
        "required": ["event", "data"],
        "properties": {
            "event": { "type": "string", "const": name },
            "data": { "type": "string", "contentMediaType": JSON, "contentSchema": data },
        },
    })
}

/// Names the schemas of requests.
#[derive(Clone)]
struct InputNames {
    taken: Vec<String>,
}

impl InputNames {
    fn of(&self, name: &str) -> String {
        let numbered = (2..).map(|number| format!("{name}Input{number}"));
        let mut candidates = [format!("{name}Input")].into_iter().chain(numbered);
        candidates.find(|candidate| !self.taken.contains(candidate)).expect("the candidates do not end")
    }
}

impl Transform for InputNames {
    fn transform(&mut self, schema: &mut Schema) {
        if let Some(Value::String(reference)) = schema.get_mut("$ref")
            && let Some(name) = reference.strip_prefix(SCHEMAS)
        {
            *reference = format!("{SCHEMAS}{}", self.of(name));
        }
    }
}
