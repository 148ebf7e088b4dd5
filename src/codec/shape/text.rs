//! Shapes as text: one line for each part, with its own parts indented below it.
//!
//! ```text
//! message name=Order version=1 readable_since=1 oldest=1 checked=true
//!   struct
//!     id: u64
//!     items|lines: list #1
//!       string
//!     returned: same #1
//! ```
//!
//! `#1` marks a part that `same #1` refers to. Lines `argument name=… tag=…` precede the shape of a request, and the
//! line `arguments` stands for none. [Notes](super::notes) are further words, such as `default=2` for the third field of a
//! struct. Users store this format.

use std::collections::HashMap;
use std::fmt::Write;

use super::escape::{escaped, unescaped};
use super::notes::Note;
use super::{Argument, Member, Part, PartId, Scalar, Shape, Versions};

/// A line that is not empty and no comment.
#[derive(Debug)]
pub(crate) struct Line<'a> {
    /// Counted from 1.
    pub(crate) number: usize,
    pub(crate) indent: usize,
    names: Option<&'a str>,
    pub(crate) kind: &'a str,
    words: Vec<&'a str>,
}

/// A line cannot be read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InvalidLine {
    pub(crate) number: usize,
    pub(crate) reason: String,
}

/// Splits a text into lines. It may have any line ends.
pub(crate) fn lines(text: &str) -> Vec<Line<'_>> {
    let ends = if text.contains('\n') { '\n' } else { '\r' };
    let lines = text.split(ends).zip(1..);
    let parsed = lines.filter_map(|(text, number)| {
        let indent = text.len() - text.trim_start().len();
        let mut words = text.split_whitespace().peekable();
        words.peek().filter(|word| !word.starts_with('#'))?;
        let names = words.next_if(|word| word.ends_with(':')).map(|word| word.trim_end_matches(':'));
        Some(Line { number, indent, names, kind: words.next().unwrap_or_default(), words: words.collect() })
    });
    parsed.collect()
}

impl Line<'_> {
    pub(crate) fn invalid(&self, reason: impl Into<String>) -> InvalidLine {
        InvalidLine { number: self.number, reason: reason.into() }
    }

    fn find(&self, key: &str) -> Option<&str> {
        self.words.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
    }

    /// Returns the value of a word `key=value`.
    pub(crate) fn value<T: std::str::FromStr>(&self, key: &str) -> Result<T, InvalidLine> {
        let value = self.find(key).and_then(unescaped).and_then(|value| value.parse().ok());
        value.ok_or_else(|| self.invalid(format!("`{key}=` is missing or has an invalid value")))
    }

    pub(crate) fn has_word(&self, word: &str) -> bool {
        self.words.contains(&word)
    }

    fn mark(&self) -> Option<&str> {
        self.words.iter().find_map(|word| word.strip_prefix('#'))
    }

    /// Returns the part of this line, without its own parts.
    fn part(&self) -> Result<Part, InvalidLine> {
        Ok(match self.kind {
            "unknown" => Part::Hole,
            "option" => Part::Option(MISSING),
            "list" => Part::List(MISSING),
            "tuple" => Part::Tuple(Vec::new()),
            "struct" => Part::Struct(Vec::new()),
            "enum" => {
                Part::Enum { variants: Vec::new(), other: self.find("other").map(|_| self.value("other")).transpose()? }
            }
            "message" => {
                let version = self.value("version")?;
                let readable_since = self.value("readable_since")?;
                let oldest = self.value("oldest")?;
                let is_checked = self.value("checked")?;
                let versions = Versions { version, readable_since, oldest, is_checked };
                Part::Message { name: self.value("name")?, versions, content: MISSING }
            }
            kind => {
                let scalar = Scalar::ALL.iter().find(|scalar| scalar.name() == kind);
                Part::Scalar(*scalar.ok_or_else(|| self.invalid(format!("unknown kind {kind:?}")))?)
            }
        })
    }

    /// Adds the part of this line to the part that contains it.
    fn add_to(&self, parent: &mut Part, part: PartId) -> Result<(), InvalidLine> {
        match (parent, self.names) {
            (Part::Option(only) | Part::List(only) | Part::Message { content: only, .. }, None) if *only == MISSING => {
                *only = part;
            }
            (Part::Tuple(parts), None) => parts.push(part),
            (Part::Struct(members) | Part::Enum { variants: members, .. }, Some(names)) => {
                let names = names.split('|').map(unescaped).collect::<Option<_>>();
                members.push(Member { names: names.ok_or_else(|| self.invalid("invalid name"))?, part });
            }
            (parent, _) => return Err(self.invalid(format!("does not fit into the {} above it", parent.kind()))),
        }
        Ok(())
    }
}

/// Position of a part whose line has not been read yet.
const MISSING: PartId = PartId::MAX;

impl Shape {
    /// Returns the lines that version 0.1.1 writes.
    pub(crate) fn text_without_notes(&self) -> String {
        let mut text = String::new();
        Self { notes: Default::default(), ..self.clone() }.write(&mut text);
        text
    }

    /// Appends the lines of the shape, indented by at least one level.
    pub(crate) fn write(&self, out: &mut String) {
        if self.argument_count() == Some(0) {
            out.push_str("  arguments\n");
        }
        for Argument { name, tag } in self.arguments.iter().flatten() {
            _ = writeln!(out, "  argument name={} tag={}", escaped(name), escaped(tag));
        }
        let uses = self.uses();
        let mut marks = HashMap::new();
        let mut open = vec![(1, &[][..], 0)];
        while let Some((depth, names, id)) = open.pop() {
            let (names, part): (&[String], _) = (names, &self.parts[id]);
            out.push_str(&"  ".repeat(depth));
            if !names.is_empty() {
                _ = write!(out, "{}: ", names.iter().map(|name| escaped(name)).collect::<Vec<_>>().join("|"));
            }
            if let Some(mark) = marks.get(&id) {
                _ = writeln!(out, "same #{mark}");
                continue;
            }
            out.push_str(part.kind());
            match part {
                Part::Enum { other: Some(other), .. } => _ = write!(out, " other={other}"),
                Part::Message { name, versions: Versions { version, readable_since, oldest, is_checked }, .. } => {
                    _ = write!(out, " name={} version={version} readable_since={readable_since}", escaped(name));
                    _ = write!(out, " oldest={oldest} checked={is_checked}");
                }
                _ => {}
            }
            self.notes_of(id).for_each(|note| _ = write!(out, " {note}"));
            if uses[id] > 1 && part.children().next().is_some() {
                marks.insert(id, marks.len() + 1);
                _ = write!(out, " #{}", marks.len());
            }
            out.push('\n');
            let names = |at: usize| part.members().get(at).map_or(&[][..], |member| &member.names);
            let children: Vec<_> =
                part.children().enumerate().map(|(at, child)| (depth + 1, names(at), child)).collect();
            open.extend(children.into_iter().rev());
        }
    }

    /// Reads the lines of a shape. `heading` is the line before them.
    pub(crate) fn read(heading: &Line<'_>, lines: &[Line<'_>]) -> Result<Self, InvalidLine> {
        let mut shape = Self { parts: Vec::new(), arguments: None, notes: Default::default() };
        let mut marks = HashMap::new();
        let mut open = Vec::<(usize, PartId)>::new();
        for line in lines {
            if matches!(line.kind, "argument" | "arguments") && shape.parts.is_empty() {
                let arguments = shape.arguments.get_or_insert_default();
                if line.kind == "argument" {
                    arguments.push(Argument { name: line.value("name")?, tag: line.value("tag")? });
                }
                continue;
            }
            while open.pop_if(|(indent, _)| *indent >= line.indent).is_some() {}
            let parent = open.last().map(|(_, parent)| *parent);
            let id = if line.kind == "same" {
                *line
                    .mark()
                    .and_then(|mark| marks.get(mark))
                    .ok_or_else(|| line.invalid("no earlier line has this mark"))?
            } else {
                let id = shape.parts.len();
                shape.parts.push(line.part()?);
                shape.notes.extend(line.words.iter().filter_map(|word| Some((id, Note::parse(word)?))));
                marks.extend(line.mark().map(|mark| (mark, id)));
                open.push((line.indent, id));
                id
            };
            match parent {
                Some(parent) => line.add_to(&mut shape.parts[parent], id)?,
                None if shape.parts.len() == 1 && line.kind != "same" => {}
                None => return Err(line.invalid("is not indented below the first line of its shape")),
            }
        }
        if shape.is_valid() { Ok(shape) } else { Err(heading.invalid("the shape below this line is incomplete")) }
    }
}
