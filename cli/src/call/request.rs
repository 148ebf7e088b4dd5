//! The request of a call, from the JSON of its arguments. The callee checks the values.

use std::io::{Read, stdin};

use distribute::__private::{Field, Form, ServedType};

use crate::describe::{Arguments, Described};
use crate::json::{Json, Object};

/// Parses the text of the command line. `-` stands for the standard input.
pub(super) fn parse(text: &str) -> Result<Json, String> {
    let mut input = String::new();
    match text {
        "-" => _ = stdin().read_to_string(&mut input).map_err(|error| format!("cannot read the input: {error}"))?,
        text => input.push_str(text),
    }
    serde_json::from_str(input.trim_start_matches('\u{feff}'))
        .map_err(|error| format!("invalid JSON: {error}; names and text need double quotes"))
}

pub(super) fn build(method: &Described, key: Option<&str>, json: Option<&Json>) -> Result<Json, String> {
    let checker = Checker(&method.signature.request);
    match (&method.arguments, key) {
        (Arguments::Entity(fields), Some(key)) => {
            let names = fields.iter().map(|field| field.name.clone());
            let arguments = Json::Object(names.zip(in_order(checker, fields, json)?).collect());
            Ok(Json::Object([("key".to_owned(), Json::Plain(key.into())), ("arguments".to_owned(), arguments)].into()))
        }
        (Arguments::Entity(_), None) => Err("it is a method of an entity; add `--entity KEY`".to_owned()),
        (_, Some(_)) => Err("it is no method of an entity; remove `--entity`".to_owned()),
        (Arguments::Service(fields), None) => match in_order(checker, fields, json)? {
            mut values if values.len() <= 1 => Ok(values.pop().unwrap_or_default()),
            values => Ok(Json::Array(values)),
        },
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
fn in_order(checker: Checker<'_>, fields: &[Field], json: Option<&Json>) -> Result<Vec<Json>, String> {
    let mut named = match (fields, json) {
        (_, None) => Object::new(),
        ([only], Some(value)) if !is_named(only, value) => Object::from([(only.name.clone(), value.clone())]),
        (_, Some(Json::Object(named))) => named.clone(),
        _ => return Err("expected an object with the names of the arguments".to_owned()),
    };
    checker.fields(fields, &named, "")?;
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

/// Rejects what the callee would not notice: a misspelled optional field, or lost digits.
#[derive(Clone, Copy)]
struct Checker<'a>(&'a ServedType);

impl Checker<'_> {
    fn value(self, form: &Form, value: &Json, path: &str) -> Result<(), String> {
        match without_options(form) {
            Form::Omitted(part) => self.content(without_options(&self.0.form_of(*part)), value, path),
            form => self.content(form, value, path),
        }
    }

    fn content(self, form: &Form, value: &Json, path: &str) -> Result<(), String> {
        match (form, value) {
            (Form::Scalar("f32" | "f64"), _) => Ok(()),
            (_, Json::Rounded(number)) => {
                Err(format!("{path}: the number would become {number}; put a decimal in quotes"))
            }
            (Form::Struct(fields), Json::Object(named)) => self.fields(fields, named, &format!("{path}.")),
            (_, Json::Object(entries)) => entries.iter().try_for_each(|(key, value)| {
                let form = match form {
                    Form::Enum(variants) => form_named(variants, key),
                    Form::Map(_, form) => Some(&**form),
                    _ => None,
                };
                self.value(form.unwrap_or(&Form::Any), value, &format!("{path}.{key}"))
            }),
            (_, Json::Array(values)) => values.iter().enumerate().try_for_each(|(at, value)| {
                let form = match form {
                    Form::List(form) => Some(&**form),
                    Form::Tuple(forms) => forms.get(at),
                    Form::Struct(fields) => fields.get(at).map(|field| &field.form),
                    _ => None,
                };
                self.value(form.unwrap_or(&Form::Any), value, &format!("{path}[{at}]"))
            }),
            _ => Ok(()),
        }
    }

    fn fields(self, fields: &[Field], named: &Object, prefix: &str) -> Result<(), String> {
        for (name, value) in named {
            let path = format!("{prefix}{name}");
            self.value(
                form_named(fields, name).ok_or_else(|| format!("{path}: there is no such field"))?,
                value,
                &path,
            )?;
        }
        Ok(())
    }
}

fn without_options(form: &Form) -> &Form {
    if let Form::Option(content) = form { without_options(content) } else { form }
}

fn form_named<'a>(members: &'a [Field], name: &String) -> Option<&'a Form> {
    members.iter().find(|member| member.names.contains(name)).map(|member| &member.form)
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
