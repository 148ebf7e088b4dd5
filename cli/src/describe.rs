//! Methods with the types of their arguments and results.

use std::collections::BTreeMap;

use distribute::__companion::{Field, Form, Signature};
use distribute::NodeName;
use distribute::inspect::PageRequest;
use serde::Serialize;

use crate::cluster::{Cluster, Unanswered, each};
use crate::output::{FAILED, Failure, Output};
use crate::show::answers;

/// A method as its author has written it, without the wrappers of an entity.
pub(crate) struct Described {
    pub(crate) signature: Signature,
    pub(crate) arguments: Arguments,
    pub(crate) result: Form,
}

pub(crate) enum Arguments {
    Service(Vec<Field>),
    Entity(Vec<Field>),
    /// The request of a `Method`.
    Unnamed(Form),
}

impl Described {
    fn new(signature: Signature) -> Self {
        let request = signature.request.form();
        let result = signature.response.form();
        if signature.request.tag.starts_with("distribute.entities.request")
            && let Form::Struct(fields) = &request
            && let [_key, Field { form: arguments, .. }] = &fields[..]
            && let Some([output, _rejection]) = as_result(&result)
        {
            let arguments = if let Form::Struct(fields) = arguments { fields.clone() } else { Vec::new() };
            return Self { signature, arguments: Arguments::Entity(arguments), result: output.clone() };
        }
        let arguments = signature.request.arguments().map_or(Arguments::Unnamed(request), Arguments::Service);
        Self { signature, arguments, result }
    }

    pub(crate) async fn of_node(cluster: &Cluster, node: &NodeName, prefix: &str) -> Result<Vec<Self>, Unanswered> {
        let mut request = PageRequest::default();
        request.prefix = prefix.to_owned();
        // Each type may have a shape of 30 kB.
        request.limit = 64;
        Ok(cluster.list(node, Signature::LIST, request).await?.into_iter().map(Self::new).collect())
    }

    pub(crate) fn arguments_text(&self) -> String {
        let mut texts = match &self.arguments {
            Arguments::Service(fields) | Arguments::Entity(fields) => fields.iter().map(field_text).collect(),
            Arguments::Unnamed(form) => vec![text(form)],
        };
        texts.extend(self.signature.streams_requests.then(|| "stream of requests".to_owned()));
        texts.join(", ")
    }

    fn result_text(&self) -> String {
        let stream = if self.signature.streams_responses { "stream of " } else { "" };
        format!("{stream}{}", text(&self.result))
    }
}

/// Returns the two types of a `Result`.
pub(crate) fn as_result(form: &Form) -> Option<[&Form; 2]> {
    let Form::Enum(variants) = form else { return None };
    let [ok, error] = &variants[..] else { return None };
    (ok.name == "Ok" && error.name == "Err").then_some([&ok.form, &error.form])
}

fn joined<T>(items: &[T], text: fn(&T) -> String, separator: &str) -> String {
    items.iter().map(text).collect::<Vec<_>>().join(separator)
}

fn field_text(field: &Field) -> String {
    format!("{}: {}", field.name, text(&field.form))
}

fn variant_text(variant: &Field) -> String {
    match text(&variant.form) {
        content if content == "null" => format!("{:?}", variant.name),
        content => format!("{{{}: {content}}}", variant.name),
    }
}

/// Returns a type in the layout of its JSON.
fn text(form: &Form) -> String {
    if let Some([ok, error]) = as_result(form) {
        return format!("{{Ok: {}}} | {{Err: {}}}", text(ok), text(error));
    }
    match form {
        Form::Any => "any".to_owned(),
        Form::Omitted => "..".to_owned(),
        Form::Scalar("unit") => "null".to_owned(),
        Form::Scalar(name) => (*name).to_owned(),
        Form::Option(content) => format!("{} | null", text(content)),
        Form::List(element) => format!("[{}, ..]", text(element)),
        Form::Map(key, value) => format!("{{<{}>: {}, ..}}", text(key), text(value)),
        Form::Tuple(parts) if parts.is_empty() => "null".to_owned(),
        Form::Tuple(parts) => format!("[{}]", joined(parts, text, ", ")),
        Form::Struct(fields) => format!("{{{}}}", joined(fields, field_text, ", ")),
        Form::Enum(variants) => match &variants.iter().map(|variant| &*variant.name).collect::<Vec<_>>()[..] {
            ["V4", "V6"] => "address as string".to_owned(),
            ["Forwarded", "Overloaded", ..] => "CallError".to_owned(),
            _ => joined(variants, variant_text, " | "),
        },
    }
}

/// A method whose types differ between builds has several of these.
#[derive(Serialize)]
struct Listed {
    method: String,
    arguments: String,
    result: String,
    nodes: Vec<NodeName>,
}

pub(crate) async fn run(cluster: &Cluster, prefix: &str, output: &Output) -> Result<(), Failure> {
    let asked = each(cluster.live().await?, async |node| Described::of_node(cluster, node, prefix).await).await;
    let (answered, done) = answers(asked, false);
    let mut methods = BTreeMap::<_, Vec<_>>::new();
    for (node, described) in answered {
        for method in described {
            let texts = [method.signature.name.clone(), method.arguments_text(), method.result_text()];
            methods.entry(texts).or_default().push(node.clone());
        }
    }
    if methods.is_empty() && !prefix.is_empty() {
        return Err(Failure::Failed(FAILED, format!("no member serves a method that begins with {prefix:?}")));
    }
    let listed: Vec<_> = methods
        .into_iter()
        .map(|([method, arguments, result], nodes)| Listed { method, arguments, result, nodes })
        .collect();
    output.list(&listed, ["NODES", "METHOD"], |Listed { method, arguments, result, nodes }| {
        [nodes.len().to_string(), format!("{method}({arguments}) -> {result}")]
    })?;
    done
}
