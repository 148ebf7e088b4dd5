//! Compares the versions of two messages.

use super::{Planner, Tail, refuse};
use crate::codec::path::label;
use crate::codec::shape::notes::{Note, Presence, Unseen};
use crate::codec::shape::plan::Op;
use crate::codec::shape::{Member, Part, PartId, Shape, Versions};
use crate::error::CodecError;

/// Returns the name, the versions and the content of a message. Any other part counts as a first version.
fn open(shape: &Shape, id: PartId) -> (&str, Versions, PartId) {
    match &shape.parts[id] {
        Part::Message { name, versions, content } => (name, *versions, *content),
        _ => ("", Versions::only(1, false), id),
    }
}

fn unseen(shape: &Shape, part: PartId) -> Vec<&Unseen> {
    shape.notes_of(part).filter_map(|note| if let Note::Unseen(unseen) = note { Some(unseen) } else { None }).collect()
}

fn is_same(one: &Member, other: &Member) -> bool {
    one.names.iter().any(|name| other.names.contains(name))
}

impl Planner<'_> {
    /// Compares two parts of which at least one is a message.
    pub(super) fn message(&mut self, from: PartId, to: PartId, mut tail: Tail) -> Result<Op, CodecError> {
        let Self { writer, reader, .. } = *self;
        let (sent_name, mut sent, content) = open(writer, from);
        let (name, own, own_content) = open(reader, to);
        let name = label(if name.is_empty() { sent_name } else { name });
        self.work(name.len())?;
        // A part that is no message has an unknown version, unless a later version would have made it a message.
        let is_first = |(shape, part): (&Shape, PartId), (other, message): (&Shape, PartId)| {
            shape.is_complete() && other.has(message, Note::Tracked) && !shape.has(part, Note::Any)
        };
        let mut is_known = match (content == from, own_content == to) {
            (true, _) => own.is_checked || is_first((writer, from), (reader, to)),
            (_, true) => sent.is_checked || is_first((reader, to), (writer, from)),
            _ => true,
        };
        if !is_known
            && content == from
            && let Some(version) = self.version_by_fields(from, to, own_content)?
        {
            (sent, is_known) = (Versions::only(version, false), true);
        }
        let mut refusal = None;
        if sent.version > own.version && sent.readable_since <= own.version {
            tail = if self.current == 0 { Tail::OfBody } else { Tail::OfMessage };
            if self.current == 0 {
                self.version = Some(sent.version);
            }
        } else if !is_known || sent.version == own.version {
            // The names decide.
        } else if sent.version < own.version && own.oldest <= sent.version {
            // The migrations of a reader in another program are unknown, and assumed to work.
            let Some(upgrade) = self.upgrades.get(&to) else { return Ok(Op::Copy(from)) };
            let content = match upgrade.previous.iter().find(|(version, _)| *version <= sent.version) {
                Some(&(version, previous)) if version == sent.version => self.op(content, previous, Tail::Closed),
                Some(&(_, previous)) => self.op(content, previous, Tail::OfMessage),
                None => self.add(Op::Copy(content)),
            };
            let upgrade = Op::Upgrade { content, version: sent.version, convert: upgrade.convert };
            return Ok(Op::Named(name, self.add(upgrade)));
        } else if sent.is_checked || own.is_checked {
            return Err(CodecError::Version { expected: own.version, found: sent.version });
        } else if !(own.readable_since..own.version).contains(&sent.version) {
            let remedy =
                if sent.version > own.version { "update the reader first" } else { "give its type a `previous` one" };
            refusal = Some(format!("expected version {}, found {}; {remedy}", own.version, sent.version));
        }
        let content = match refusal.or(self.other_unseen_version(from, to)?) {
            Some(reason) => self.add(refuse("", reason)),
            None => self.op(content, own_content, tail),
        };
        Ok(Op::Named(name, content))
    }

    /// Returns the earlier version of the reader's message that a struct must have, because no other version fits its fields.
    fn version_by_fields(&mut self, from: PartId, to: PartId, content: PartId) -> Result<Option<u32>, CodecError> {
        let Self { writer, reader, .. } = *self;
        let (Part::Struct(sent), Some(upgrade)) = (&writer.parts[from], self.upgrades.get(&to)) else {
            return Ok(None);
        };
        let names: usize = sent.iter().map(|field| field.names.len()).sum();
        self.work(names * (1 + upgrade.previous.len()) * 8)?;
        let has_required = |part: PartId| {
            let Part::Struct(fields) = &reader.parts[part] else { return false };
            let mut required =
                fields.iter().enumerate().filter(|(at, _)| reader.presence(part, *at) == Presence::Required);
            required.all(|(_, field)| sent.iter().any(|sent| is_same(sent, field)))
        };
        let knows_all = |part: PartId| {
            let fields = reader.parts[part].members();
            sent.iter().all(|sent| fields.iter().any(|field| is_same(sent, field)) || reader.has_removed(part, sent))
        };
        let fitting: Vec<_> =
            upgrade.previous.iter().filter(|(_, part)| has_required(*part) && knows_all(*part)).collect();
        Ok(if let ([(version, _)], false) = (&fitting[..], has_required(content)) { Some(*version) } else { None })
    }

    /// Returns the reason for a refusal if two messages contain different versions of a type that no operation reaches.
    fn other_unseen_version(&mut self, from: PartId, to: PartId) -> Result<Option<String>, CodecError> {
        let own = unseen(self.reader, to);
        if own.is_empty() {
            return Ok(None);
        }
        self.work(self.writer.notes_of(from).count() * own.len())?;
        let is_readable = |one: &Unseen, other: &Unseen| {
            one.readable_since.max(other.readable_since) <= one.version.min(other.version)
        };
        Ok(unseen(self.writer, from).into_iter().find_map(|sent| {
            let mut same_tag = own.iter().filter(|own| own.tag == sent.tag);
            let expected = same_tag.clone().next_back()?;
            (!same_tag.any(|own| is_readable(own, sent))).then(|| {
                let remedy = match sent.version > expected.version {
                    true => "update the reader first",
                    false => {
                        "serde hides that value from its conversion, so raise the version of the type around it too"
                    }
                };
                format!(
                    "expected version {} of `{}` within it, found {}; {remedy}",
                    expected.version, expected.tag, sent.version
                )
            })
        }))
    }
}
