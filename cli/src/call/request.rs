//! The request of a call, from the JSON of its arguments. The callee checks the values.

use std::io::{Read, stdin};

use distribute::__private::{Field, Form};
use serde_json::{Map, Value, json};

use crate::describe::Arguments;

/// Parses the text of the command line. `-` stands for the standard input.
pub(super) fn parse(text: &str) -> Result<Value, String> {
    let mut input = String::new();
    match text {
        "-" => _ = stdin().read_to_string(&mut input).map_err(|error| format!("cannot read the input: {error}"))?,
        text => input.push_str(text),
    }
    serde_json::from_str(input.trim_start_matches('\u{feff}'))
        .map_err(|error| format!("invalid JSON: {error}; names and text need double quotes"))
}

pub(super) fn build(arguments: &Arguments, key: Option<&str>, json: Option<&Value>) -> Result<Value, String> {
    match (arguments, key) {
        (Arguments::Entity(fields), Some(key)) => {
            let names = fields.iter().map(|field| field.name.clone());
            Ok(json!({ "key": key, "arguments": names.zip(in_order(fields, json)?).collect::<Map<_, _>>() }))
        }
        (Arguments::Entity(_), None) => Err("it is a method of an entity; add `--entity KEY`".to_owned()),
        (_, Some(_)) => Err("it is no method of an entity; remove `--entity`".to_owned()),
        (Arguments::Service(fields), None) => match in_order(fields, json)? {
            mut values if values.len() <= 1 => Ok(values.pop().into()),
            values => Ok(values.into()),
        },
        (Arguments::Unnamed(form), None) => {
            let value = json.cloned().unwrap_or_default();
            check_names(form, &value, "value").map(|()| value)
        }
    }
}

/// Returns the value of each argument. An only argument needs no name.
fn in_order(fields: &[Field], json: Option<&Value>) -> Result<Vec<Value>, String> {
    let mut named = match (fields, json) {
        (_, None) => Map::new(),
        ([only], Some(value)) if !is_named(only, value) => Map::from_iter([(only.name.clone(), value.clone())]),
        (_, Some(Value::Object(named))) => named.clone(),
        _ => return Err("expected an object with the names of the arguments".to_owned()),
    };
    check_fields(fields, &named, "")?;
    let take = |field: &Field| match (named.remove(&field.name), &field.form) {
        (Some(value), _) => Ok(value),
        (None, Form::Option(_)) => Ok(Value::Null),
        (None, _) => Err(format!("{}: it is missing", field.name)),
    };
    fields.iter().map(take).collect()
}

/// Returns whether the JSON is an object of the arguments, instead of the value of the only one.
fn is_named(only: &Field, json: &Value) -> bool {
    let Value::Object(named) = json else { return false };
    let content = named.get(&only.name).filter(|_| named.len() == 1);
    let form = match &only.form {
        Form::Option(_) if named.is_empty() => return true,
        Form::Option(form) => form,
        form => form,
    };
    match form {
        Form::Scalar(_) | Form::List(_) | Form::Tuple(_) => true,
        Form::Struct(fields) if fields.iter().any(|field| field.name == only.name) => {
            content.is_some_and(Value::is_object)
        }
        Form::Map(..) => content.is_some_and(Value::is_object),
        _ => content.is_some(),
    }
}

/// Rejects unknown fields. serde would skip them, so a misspelled optional field would be lost.
fn check_names(form: &Form, value: &Value, path: &str) -> Result<(), String> {
    match (form, value) {
        (Form::Option(content), value) => check_names(content, value, path),
        (Form::Struct(fields), Value::Object(named)) => check_fields(fields, named, &format!("{path}.")),
        (Form::Enum(variants), Value::Object(named)) => {
            let mut known = variants.iter().filter_map(|variant| Some((variant, named.get(&variant.name)?)));
            known
                .try_for_each(|(variant, value)| check_names(&variant.form, value, &format!("{path}.{}", variant.name)))
        }
        (Form::Map(_, form), Value::Object(entries)) => {
            entries.iter().try_for_each(|(key, value)| check_names(form, value, &format!("{path}.{key}")))
        }
        (Form::List(form), Value::Array(values)) => check_elements(std::iter::repeat(&**form), values, path),
        (Form::Tuple(forms), Value::Array(values)) => check_elements(forms.iter(), values, path),
        _ => Ok(()),
    }
}

fn check_elements<'a>(forms: impl Iterator<Item = &'a Form>, values: &[Value], path: &str) -> Result<(), String> {
    forms.zip(values).enumerate().try_for_each(|(at, (form, value))| check_names(form, value, &format!("{path}[{at}]")))
}

fn check_fields(fields: &[Field], named: &Map<String, Value>, prefix: &str) -> Result<(), String> {
    for (name, value) in named {
        let path = format!("{prefix}{name}");
        let field = fields.iter().find(|field| field.names.contains(name));
        check_names(&field.ok_or_else(|| format!("{path}: there is no such field"))?.form, value, &path)?;
    }
    Ok(())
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
