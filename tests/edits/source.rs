//! The Rust code of a random type.

use std::fmt::Write;

use crate::types::{Item, Kind, Member, Price, Role, Type};

pub(crate) fn derives(is_message: bool) -> String {
    format!(
        "#[derive(Clone, serde::Serialize, serde::Deserialize{})]\n",
        if is_message { ", distribute::Message" } else { "" }
    )
}

/// Returns the definitions of `Case`, which contains the type, and of its parts.
pub(crate) fn module(ty: &Type, price: Price) -> String {
    let message = derives(true);
    let mut out = format!("{message}pub struct Case {{ value: {} }}\n", name(ty));
    let first = if price == Price::Unchanged { "Price" } else { "Euros" };
    writeln!(out, "{message}#[message(tag = \"price\")]\npub struct {first} {{ amount: u64 }}").unwrap();
    if price != Price::Unchanged {
        let (field, option) = if price == Price::NewName { ("cents", "") } else { ("amount", ", same_fields = true") };
        writeln!(
            out,
            "{message}#[message(tag = \"price\", version = 2, previous = Euros{option})]\npub struct Price {{ {field}: u64 }}\n\
             impl From<Euros> for Price {{ fn from(euros: Euros) -> Self {{ Self {{ {field}: 100 * euros.amount }} }} }}"
        )
        .unwrap();
    }
    define(ty, &mut out);
    out
}

fn name(ty: &Type) -> String {
    match ty {
        Type::Scalar(name) => (*name).to_owned(),
        Type::Price => "Price".to_owned(),
        Type::Any(_) => "serde_json::Value".to_owned(),
        Type::Option(inner) => format!("Option<{}>", name(inner)),
        Type::List(inner) => format!("Vec<{}>", name(inner)),
        Type::Map(inner) => format!("std::collections::HashMap<String, {}>", name(inner)),
        Type::Pair(pair) => format!("({}, {})", name(&pair[0]), name(&pair[1])),
        Type::Item(item) => format!("T{}", item.id),
    }
}

fn define(ty: &Type, out: &mut String) {
    ty.children().into_iter().for_each(|child| define(child, out));
    let Type::Item(Item { kind, is_message, members, has_other, .. }) = ty else { return };
    let start = match kind {
        Kind::Struct => "pub struct",
        Kind::Enum => "pub enum",
        Kind::Tagged => "#[serde(tag = \"type\")]\npub enum",
        Kind::Untagged => "#[serde(untagged)]\npub enum",
    };
    writeln!(out, "{}{start} {} {{", derives(*is_message), name(ty)).unwrap();
    for Member { name: member, alias, role, ty } in members {
        let option = match role {
            Role::Key | Role::Plain => "",
            Role::Default => "#[serde(default)] ",
            Role::SkippedIfNone => "#[serde(skip_serializing_if = \"Option::is_none\")] ",
            Role::Flattened => "#[serde(flatten)] ",
        };
        let alias = alias.as_ref().map_or_else(String::new, |alias| format!("#[serde(alias = {alias:?})] "));
        let content = match ty {
            Some(ty) if *kind == Kind::Struct => format!(": {}", name(ty)),
            Some(ty) => format!("({})", name(ty)),
            None => String::new(),
        };
        writeln!(out, "    {option}{alias}{member}{content},").unwrap();
    }
    out.push_str(if *has_other { "    #[serde(other)] Other,\n}\n" } else { "}\n" });
}

/// Adds the paths of the removed fields of a type that has this path.
pub(crate) fn removals(ty: &Type, path: &str, out: &mut Vec<String>) {
    let Type::Item(item) = ty else { return ty.children().into_iter().for_each(|child| removals(child, path, out)) };
    out.extend(item.removed.iter().map(|name| format!("{path}.{name}")));
    for member in &item.members {
        member.ty.iter().for_each(|ty| removals(ty, &format!("{path}.{}", member.name), out));
    }
}
