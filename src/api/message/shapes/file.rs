//! The text of a file of shapes. Users store this format.

use std::fmt;

use crate::codec::shape::Shape;
use crate::codec::shape::escape::escaped;
use crate::codec::shape::text::{InvalidLine, Line, lines};
use crate::util::text::decode_text;
use crate::wire::Schema;

/// Number of the format that this version writes and reads.
const FORMAT: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Message,
    Request,
    Response,
    /// Each response of a streaming method.
    Item,
    /// The result of a method of an actor.
    Reply,
    /// Each streamed request of a method.
    RequestItem,
}

impl Kind {
    const ALL: [(Self, &str); 6] = [
        (Self::Message, "message"),
        (Self::Request, "request"),
        (Self::Response, "response"),
        (Self::Item, "item"),
        (Self::Reply, "reply"),
        (Self::RequestItem, "request_item"),
    ];

    pub(super) fn word(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

/// Place where values with a shape exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    /// Only in running nodes.
    Sent,
    /// Also in a store.
    Stored,
    /// Only in a store, because the build no longer runs.
    Earlier,
}

/// A type in a file.
pub(super) struct Entry {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) usage: Usage,
    pub(super) schema: Schema,
    pub(super) shape: Option<Shape>,
}

pub(super) fn read(file: &[u8]) -> Result<Vec<Entry>, InvalidLine> {
    let text =
        decode_text(file).map_err(|number| InvalidLine { number, reason: "the file is not in UTF-8".to_owned() })?;
    let lines = lines(&text);
    let Some((first, rest)) = lines.split_first().filter(|(first, _)| first.kind == "shapes") else {
        let number = lines.first().map_or(1, |line| line.number);
        return Err(InvalidLine { number, reason: format!("expected `shapes format={FORMAT}`") });
    };
    match first.value("format")? {
        FORMAT => {}
        other => return Err(first.invalid(format!("this version of the library cannot read format {other}"))),
    }
    // Without this line, a truncated file would pass.
    let Some((_, entries)) = rest.split_last().filter(|(last, _)| last.kind == "end") else {
        return Err(rest.last().unwrap_or(first).invalid("the line `end` is missing after this one"));
    };
    entries.chunk_by(|_, next| next.indent > 0).map(|entry| read_entry(&entry[0], &entry[1..])).collect()
}

fn read_entry(heading: &Line<'_>, shape: &[Line<'_>]) -> Result<Entry, InvalidLine> {
    let kind = Kind::ALL.iter().find(|(_, word)| *word == heading.kind);
    let (kind, _) = kind.ok_or_else(|| heading.invalid(format!("unknown kind {:?}", heading.kind)))?;
    let schema = Schema {
        tag: heading.value("tag")?,
        version: heading.value("version")?,
        readable_since: heading.value("readable_since")?,
        codec: heading.value("codec")?,
        shape: None,
    };
    let shape = if heading.value("shape")? { Some(Shape::read(heading, shape)?) } else { None };
    let usage = match (heading.has_word("earlier"), heading.has_word("stored")) {
        (true, _) => Usage::Earlier,
        (false, true) => Usage::Stored,
        (false, false) => Usage::Sent,
    };
    Ok(Entry { kind: *kind, name: heading.value("name")?, usage, schema, shape })
}

pub(super) fn text(entries: &[Entry]) -> String {
    let entries: String = entries.iter().map(|entry| format!("\n{entry}")).collect();
    format!("# Written by `distribute::message::Shapes`.\nshapes format={FORMAT}\n{entries}\nend\n")
}

impl Entry {
    fn shape_text(&self) -> String {
        let mut text = String::new();
        if let Some(shape) = &self.shape {
            shape.write(&mut text);
        }
        text
    }

    /// Returns whether both have the same schema and shape.
    pub(super) fn is_same_type(&self, other: &Self) -> bool {
        self.kind == other.kind && self.schema == other.schema && self.shape_text() == other.shape_text()
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Schema { tag, version, readable_since, codec, .. } = &self.schema;
        write!(f, "{} name={} tag={} version={version}", self.kind.word(), escaped(&self.name), escaped(tag))?;
        write!(f, " readable_since={readable_since} codec={codec} shape={}", self.shape.is_some())?;
        let usage = match self.usage {
            Usage::Sent => "",
            Usage::Stored => " stored",
            Usage::Earlier => " stored earlier",
        };
        write!(f, "{usage}\n{}", self.shape_text())
    }
}
