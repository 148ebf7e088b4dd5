//! Compares the versions of two messages.

use std::collections::{BTreeSet, HashSet};
use std::ops::RangeInclusive;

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
            let previous = upgrade.previous.iter().find(|(version, _)| *version <= sent.version);
            if let Some((version, previous)) = previous {
                let hidden: Vec<_> = upgrade.unseen[version].iter().collect();
                let remedy = "its `previous` type needs the earlier version of that value too";
                if let Some(reason) = self.other_hidden_version(from, content, *previous, &hidden, remedy)? {
                    return Ok(Op::Named(name, self.add(refuse("", reason))));
                }
            }
            let content = match previous {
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
        let remedy = "serde hides that value from its conversion, so raise the version of the type around it too";
        let hidden = self.other_hidden_version(from, content, own_content, &unseen(reader, to), remedy)?;
        let content = match refusal.or(hidden) {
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

    /// Returns the reason for a refusal if two messages contain different versions of a type that no operation reaches. `own`
    /// lists the reader's hidden versions. The reason ends with `remedy` if the reader's version is the later one.
    fn other_hidden_version(
        &mut self,
        from: PartId,
        content: PartId,
        own_content: PartId,
        own: &[&Unseen],
        remedy: &str,
    ) -> Result<Option<String>, CodecError> {
        let Self { writer, reader, .. } = *self;
        let sent = unseen(writer, from);
        self.work(sent.len() * (1 + own.len()))?;
        let differing = sent.iter().find_map(|sent| {
            let mut same_tag = own.iter().filter(|own| own.tag == sent.tag);
            let expected = same_tag.clone().max()?;
            (!same_tag.any(|own| overlap(&range(own), &range(sent)))).then_some((expected, sent))
        });
        if let Some((Unseen { tag, version, .. }, Unseen { version: found, .. })) = differing {
            let remedy = if found > version { "update the reader first" } else { remedy };
            return Ok(Some(format!("expected version {version} of `{tag}` within it, found {found}; {remedy}")));
        }
        // Only one of them is a buffer of serde. The parts of the other have no tags, so the numbers alone are compared.
        let is_buffered = writer.has(content, Note::Any);
        if is_buffered == reader.has(own_content, Note::Any) || (if is_buffered { &sent[..] } else { own }).is_empty() {
            return Ok(None);
        }
        let sent = self.versions_within(writer, content, &sent)?;
        let mut own = self.versions_within(reader, own_content, own)?;
        self.work(sent.len() * own.len())?;
        let mut unpaired = None;
        for sent in sent {
            match own.iter().position(|own| overlap(own, &sent)) {
                Some(at) => drop(own.remove(at)),
                None => unpaired = Some(sent),
            }
        }
        Ok(unpaired.zip(own.pop()).map(|(sent, own)| {
            let remedy = if sent.end() > own.end() { "update the reader first" } else { remedy };
            format!("expected version {} of a type within it, found {}; {remedy}", own.end(), sent.end())
        }))
    }

    /// Returns the readable versions of each message within a part, in ascending order.
    fn versions_within(
        &mut self,
        shape: &Shape,
        part: PartId,
        hidden: &[&Unseen],
    ) -> Result<Vec<RangeInclusive<u32>>, CodecError> {
        let mut hidden: BTreeSet<_> = hidden.iter().copied().collect();
        let mut versions = Vec::new();
        let mut visited = HashSet::from([part]);
        let mut open = vec![part];
        while let Some(part) = open.pop() {
            self.work(8 + shape.parts[part].children().count() + shape.notes_of(part).count())?;
            if let Part::Message { versions: Versions { readable_since, version, .. }, .. } = shape.parts[part] {
                versions.push(readable_since..=version);
                hidden.extend(unseen(shape, part));
            }
            open.extend(shape.parts[part].children().filter(|child| visited.insert(*child)));
        }
        versions.extend(hidden.into_iter().map(range));
        versions.sort_by_key(|range| *range.end());
        Ok(versions)
    }
}

fn range(unseen: &Unseen) -> RangeInclusive<u32> {
    unseen.readable_since..=unseen.version
}

fn overlap(one: &RangeInclusive<u32>, other: &RangeInclusive<u32>) -> bool {
    one.start().max(other.start()) <= one.end().min(other.end())
}
