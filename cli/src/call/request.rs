//! The request of a call, from the JSON of its arguments. The callee checks the values.

use std::io::{Read, stdin};

use distribute::__companion::{Field, Form, ServedType, decode_text};

use crate::describe::{Arguments, Described};
use crate::json::{Json, Object};

/// Maximum size of the standard input, in bytes.
const MAX_INPUT: u64 = 64 << 20;

/// Parses the text of the command line. `-` stands for the standard input.
pub(super) fn parse(text: &str) -> Result<Json, String> {
    let mut input = Vec::new();
    match text {
        "-" => {
            _ = stdin()
                .take(MAX_INPUT + 1)
                .read_to_end(&mut input)
                .map_err(|error| format!("cannot read the input: {error}"))?
        }
        text => input.extend(text.bytes()),
    }
    if input.len() as u64 > MAX_INPUT {
        return Err(format!("the input has more than {MAX_INPUT} bytes"));
    }
    let input = decode_text(&input).map_err(|line| format!("the input is not UTF-8 in line {line}"))?;
    serde_json::from_str(&input).map_err(|error| format!("invalid JSON: {error}; names and text need double quotes"))
}

pub(super) fn build(method: &Described, key: Option<&str>, json: Option<&Json>) -> Result<Json, String> {
    let checker = Checker { request: &method.signature.request, positions: Vec::new() };
    match (&method.arguments, key) {
        (Arguments::Entity(fields), Some(key)) => {
            let names = fields.iter().map(|field| field.name.clone());
            let arguments = Json::Object(names.zip(in_order(|at| checker.at(1).at(at), fields, json)?).collect());
            Ok(Json::Object([("key".to_owned(), Json::Plain(key.into())), ("arguments".to_owned(), arguments)].into()))
        }
        (Arguments::Entity(_), None) => Err("it is a method of an entity; add `--entity KEY`".to_owned()),
        (_, Some(_)) => Err("it is no method of an entity; remove `--entity`".to_owned()),
        (Arguments::Service(fields), None) if fields.len() <= 1 => {
            Ok(in_order(|_| checker.clone(), fields, json)?.pop().unwrap_or_default())
        }
        (Arguments::Service(fields), None) => in_order(|at| checker.at(at), fields, json).map(Json::Array),

        (Arguments::Unnamed(form), None) => {
            let value = match (form, json) {
                // Raw bytes have no shape, so the name of their argument is unknown.
                (Form::Scalar("bytes"), Some(Json::Object(named))) if named.len() == 1 => named.values().next(),
                _ => json,
            };
            let value = value.cloned().unwrap_or_default();
            checker.value(form, &value, "value").map(|()| value)
        }
    }
}

/// Returns the value of each argument. An only argument needs no name.
fn in_order<'a>(
    checker: impl Fn(usize) -> Checker<'a>,
    fields: &[Field],
    json: Option<&Json>,
) -> Result<Vec<Json>, String> {
    let mut named = match (fields, json) {
        (_, None) => Object::new(),
        ([only], Some(value)) if !is_named(only, value) => Object::from([(only.name.clone(), value.clone())]),
        (_, Some(Json::Object(named))) => named.clone(),
        _ => return Err("expected an object with the names of the arguments".to_owned()),
    };
    for (name, value) in &named {
        let (position, form) = member(fields, name, name)?;
        checker(position).value(form, value, name)?;
    }
    let take = |field: &Field| match (named.remove(&field.name), &field.form) {
        (Some(value), _) => Ok(value),
        (None, Form::Option(_)) => Ok(Json::Null),
        (None, _) => Err(format!("{}: it is missing", field.name)),
    };
    fields.iter().map(take).collect()
}

/// Returns whether the JSON is an object of the arguments, instead of the value of the only one.
fn is_named(only: &Field, json: &Json) -> bool {
    let Json::Object(named) = json else { return false };
    let content = named.get(&only.name).filter(|_| named.len() == 1);
    let form = match &only.form {
        Form::Option(_) if named.is_empty() => return true,
        Form::Option(form) => form,
        form => form,
    };
    match form {
        Form::Scalar(_) | Form::List(_) | Form::Tuple(_) => true,
        Form::Struct(fields) if fields.iter().any(|field| field.name == only.name) => {
            content.is_some_and(Json::is_object)
        }
        Form::Map(..) => content.is_some_and(Json::is_object),
        _ => content.is_some(),
    }
}

/// Rejects mistakes that the callee would not notice: a misspelled optional field, or lost digits.
#[derive(Clone)]
struct Checker<'a> {
    request: &'a ServedType,
    /// Way from the request to the checked part.
    positions: Vec<usize>,
}

impl Checker<'_> {
    fn at(&self, position: usize) -> Self {
        Self { request: self.request, positions: [&self.positions[..], &[position]].concat() }
    }

    fn value(&self, form: &Form, value: &Json, path: &str) -> Result<(), String> {
        match without_options(form) {
            Form::Omitted => self.content(without_options(&self.request.form_at(&self.positions)), value, path),
            form => self.content(form, value, path),
        }
    }

    fn content(&self, form: &Form, value: &Json, path: &str) -> Result<(), String> {
        match (form, value) {
            (Form::Scalar("f32" | "f64"), _) => Ok(()),
            (_, Json::Rounded(number)) => {
                Err(format!("{path}: the number would become {number}; put a decimal in quotes"))
            }
            (_, Json::Object(entries)) => entries.iter().try_for_each(|(key, value)| {
                let path = format!("{path}.{key}");
                let (position, form) = match form {
                    Form::Struct(fields) => member(fields, key, &path)?,
                    Form::Enum(variants) => member(variants, key, &path).unwrap_or((0, &Form::Any)),
                    Form::Map(_, form) => (0, &**form),
                    _ => (0, &Form::Any),
                };
                self.at(position).value(form, value, &path)
            }),
            (_, Json::Array(values)) => values.iter().enumerate().try_for_each(|(at, value)| {
                let (position, form) = match form {
                    Form::List(form) => (0, &**form),
                    Form::Tuple(forms) if at < forms.len() => (at, &forms[at]),
                    Form::Struct(fields) if at < fields.len() => (at, &fields[at].form),
                    _ => (0, &Form::Any),
                };
                self.at(position).value(form, value, &format!("{path}[{at}]"))
            }),
            _ => Ok(()),
        }
    }
}

fn without_options(form: &Form) -> &Form {
    if let Form::Option(content) = form { without_options(content) } else { form }
}

fn member<'a>(members: &'a [Field], name: &String, path: &str) -> Result<(usize, &'a Form), String> {
    let position = members.iter().position(|member| member.names.contains(name));
    position.map(|at| (at, &members[at].form)).ok_or_else(|| format!("{path}: there is no such field"))
}

/// Lets the path in an error of the callee start at the name of the argument.
pub(super) fn explain(arguments: &Arguments, reason: &str) -> String {
    let reason = reason.trim_start_matches("malformed: ");
    let renamed = match arguments {
        Arguments::Unnamed(_) | Arguments::Entity(_) => None,
        Arguments::Service(fields) if fields.len() == 1 => {
            let rest = reason.strip_prefix("value").filter(|_| !matches!(fields[0].form, Form::Struct(_)));
            rest.map(|rest| format!("{}{rest}", fields[0].name))
        }
        Arguments::Service(fields) => fields.iter().enumerate().find_map(|(at, field)| {
            reason.strip_prefix(&format!("value[{at}]")).map(|rest| format!("{}{rest}", field.name))
        }),
    };
    renamed.unwrap_or_else(|| reason.to_owned())
}
