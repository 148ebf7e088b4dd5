//! Compares the shape of a writer with that of a reader, and plans how bodies are read.
//!
//! For a strict writer, the rules of serde_json apply: members are paired by name or alias, unknown fields are skipped,
//! missing ones get their default, and values are converted if they fit. Version 0.1 has writers that are not strict. For their
//! values, the planner also guesses, except about members that the reader declares as removed:
//!
//! 1. Members are paired if their names differ only in case, `_` or `-` ([`members`]).
//! 2. If no paired member has moved, the others are paired by position if they have the same bytes: they were renamed.
//! 3. Fields that have only moved into or out of nested structs are paired by position ([`regroup`]).
//! 4. If a skipped value would fit a missing field, the field may have been renamed and moved, and the value is refused.
//! 5. Types with the same bytes read each other ([`alike`]).
//!
//! A difference refuses only the values that contain it. The shape of the writer comes from a peer, so all work is
//! counted, and no function is recursive.

mod alike;
mod members;
mod regroup;
mod versions;

use std::collections::HashMap;

use self::regroup::Names;
use super::build::Upgrades;
use super::notes::Note;
use super::plan::{Access, Fields, Guess, Link, Links, Op, OpId, Plan};
use super::{Part, PartId, Scalar, Shape, tags_match, too_complex};
use crate::codec::path::label;
use crate::error::CodecError;

/// Maximum number of guesses that a plan reports.
const MAX_GUESSES: usize = 1024;

/// Maximum work for one plan. A step visits one part or copies one byte of a name.
const MAX_STEPS: usize = 400_000;

/// Start of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pairing {
    Types,
    /// Both shapes have arguments, which are paired like fields.
    Arguments,
}

/// Whether a part may have additional values at its end, because a newer version declares itself readable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Tail {
    Closed,
    OfMessage,
    OfBody,
}

impl Plan {
    /// # Errors
    /// [`CodecError::Version`] if the reader refuses the version of a message, and [`CodecError::Mismatch`] if the
    /// shapes are too complex.
    pub(crate) fn new(
        writer: Shape,
        reader: &Shape,
        upgrades: &Upgrades,
        pairing: Pairing,
    ) -> Result<Self, CodecError> {
        let mut planner = Planner {
            writer: &writer,
            reader,
            upgrades,
            ops: Vec::new(),
            current: 0,
            is_strict: writer.has(0, Note::Strict),
            guesses: Vec::new(),
            uncompared: Vec::new(),
            known: HashMap::new(),
            pending: Vec::new(),
            steps: 0,
            version: None,
        };
        planner.start(pairing)?;
        while let Some((id, from, to, tail)) = planner.pending.pop() {
            planner.current = id;
            planner.ops[id] = planner.compare(from, to, tail)?;
        }
        let Planner { ops, guesses, uncompared, version, .. } = planner;
        let mut plan =
            Self { ops, guesses, uncompared, has_arguments: pairing == Pairing::Arguments, ..Self::empty(writer) };
        // The decoder converts an older version of the whole type itself.
        if let Op::Named(_, inner) = plan.ops[0]
            && let Op::Upgrade { content, version, .. } = plan.ops[inner]
        {
            plan.ops[inner] = Op::Named(String::new(), content);
            plan.version = Some(version);
        }
        plan.is_positional = plan.unchanged(Op::is_positional)[0];
        plan.version = plan.version.or_else(|| version.filter(|_| plan.is_positional));
        plan.is_copy = plan.unchanged(Op::is_copy);
        Ok(plan)
    }
}

struct Planner<'a> {
    writer: &'a Shape,
    reader: &'a Shape,
    upgrades: &'a Upgrades,
    ops: Vec<Op>,
    /// The operation that is being determined.
    current: OpId,
    is_strict: bool,
    guesses: Vec<Guess>,
    uncompared: Vec<OpId>,
    known: HashMap<(PartId, PartId, Tail), OpId>,
    pending: Vec<(OpId, PartId, PartId, Tail)>,
    steps: usize,
    /// Version of the writer's type, if it is newer than the reader's.
    version: Option<u32>,
}

impl<'a> Planner<'a> {
    fn work(&mut self, steps: usize) -> Result<(), CodecError> {
        self.steps += steps;
        if self.steps > MAX_STEPS { Err(too_complex()) } else { Ok(()) }
    }

    fn add(&mut self, op: Op) -> OpId {
        self.ops.push(op);
        self.ops.len() - 1
    }

    /// Returns the operation for two parts. It is determined later.
    fn op(&mut self, from: PartId, to: PartId, tail: Tail) -> OpId {
        if let Some(known) = self.known.get(&(from, to, tail)) {
            return *known;
        }
        let id = self.add(Op::Copy(from));
        self.known.insert((from, to, tail), id);
        self.pending.push((id, from, to, tail));
        id
    }

    fn guess(&mut self, member: &str, text: String) {
        if self.guesses.len() < MAX_GUESSES {
            self.guesses.push(Guess { op: self.current, member: label(member), text });
        }
    }

    fn start(&mut self, pairing: Pairing) -> Result<(), CodecError> {
        if pairing == Pairing::Types {
            self.op(0, 0, Tail::Closed);
            return Ok(());
        }
        self.add(Op::Copy(0));
        let from = self.writer.argument_fields();
        let to = self.reader.argument_fields();
        let pairs = self.pair(None, &from, &to, None)?;
        let [sent, taken] = [self.writer, self.reader].map(|shape| shape.arguments.as_deref().unwrap_or_default());
        let mut linked = sent.iter().zip(&pairs).filter_map(|(sent, to)| Some((sent, &taken[(*to)?])));
        self.ops[0] = match linked.find(|(sent, taken)| !tags_match(&sent.tag, &taken.tag)) {
            Some((sent, taken)) => {
                refuse(&taken.name, format!("expected {}, found {}", label(&taken.tag), label(&sent.tag)))
            }
            None => self.fields(&from, &to, None, &pairs, Tail::Closed)?,
        };
        if let (Op::Fields(fields), 1) = (&mut self.ops[0], to.len()) {
            fields.access = Access::Bare;
        }
        Ok(())
    }

    fn compare(&mut self, from: PartId, to: PartId, tail: Tail) -> Result<Op, CodecError> {
        // An operation takes about as much time and memory as copying this many bytes.
        self.work(8)?;
        if self.writer.has(from, Note::Boxed) || self.reader.has(to, Note::Boxed) {
            // Version 0.1.1 declares a box without the note.
            let unboxed = |shape: &Shape, id| match &shape.parts[id] {
                Part::Tuple(parts) if parts.len() == 1 => parts[0],
                _ => id,
            };
            return Ok(Op::Named(String::new(), self.op(unboxed(self.writer, from), unboxed(self.reader, to), tail)));
        }
        let written = &self.writer.parts[from];
        let read = &self.reader.parts[to];
        let is_strict = self.is_strict;
        let is_struct =
            |part: &Part| matches!(part, Part::Struct(_)) || !is_strict && *part == Part::Scalar(Scalar::Unit);
        let is_integer = |scalar: Scalar| scalar.range().is_some() && !(is_strict && scalar == Scalar::Bool);
        Ok(match (written, read) {
            (Part::Message { .. }, Part::Option(inner)) if self.is_option_added(from, to)? => {
                Op::Some(self.op(from, *inner, tail))
            }
            (Part::Option(inner), Part::Message { .. }) if self.is_option_removed(from, to)? => {
                Op::Unwrap { content: self.op(*inner, to, tail), reason: "expected struct, found option".to_owned() }
            }
            (Part::Message { .. }, _) | (_, Part::Message { .. }) => return self.message(from, to, tail),
            (Part::Hole, _) | (_, Part::Hole) => self.hole(from, to),
            (&Part::Scalar(from), &Part::Scalar(to)) if is_integer(from) && is_integer(to) => Op::Integer { from, to },
            _ if self.is_same_scalar(from, to) => Op::Copy(from),
            (Part::Option(from), Part::Option(to)) => Op::Option(self.op(*from, *to, tail)),
            (Part::List(sent), Part::List(taken))
                if !is_strict || self.writer.is_map(from) == self.reader.is_map(to) =>
            {
                Op::List(self.op(*sent, *taken, Tail::Closed))
            }
            (Part::Enum { .. }, Part::Enum { other, .. }) => self.variants(from, to, *other, tail)?,
            _ if is_struct(written) && is_struct(read) => self.structs(from, to, tail)?,
            (Part::Struct(_), Part::Tuple(_)) if is_strict => self.other_kind(from, to, tail)?,
            (Part::Tuple(_) | Part::Struct(_), Part::Tuple(_) | Part::Struct(_))
                if written.children().count() == read.children().count() =>
            {
                self.tuples(from, to, tail)?
            }
            _ => self.other_kind(from, to, tail)?,
        })
    }

    /// Returns whether the reader has an option around a message of the writer.
    fn is_option_added(&mut self, from: PartId, to: PartId) -> Result<bool, CodecError> {
        let content = &self.writer.parts[self.content(self.writer, from)?];
        let has_message =
            self.reader.parts[to].children().any(|it| matches!(self.reader.parts[it], Part::Message { .. }));
        Ok(match content {
            Part::Option(_) if !has_message => false,
            Part::Option(_) | Part::Hole => !self.is_alike(from, to)?,
            _ => self.is_strict || !self.is_alike(from, to)?,
        })
    }

    /// Returns whether the writer has an option around a message of the reader.
    fn is_option_removed(&mut self, from: PartId, to: PartId) -> Result<bool, CodecError> {
        let is_struct = matches!(self.reader.parts[self.content(self.reader, to)?], Part::Struct(_));
        Ok(is_struct && (self.is_strict || !self.is_alike(from, to)?))
    }

    /// Compares two parts of which at least one has an unknown structure.
    fn hole(&mut self, from: PartId, to: PartId) -> Op {
        if self.reader.has(to, Note::Any) && self.writer.parts[from] != Part::Hole {
            return Op::Describe { part: from, reason: None };
        }
        if !self.writer.has(from, Note::Any) && !self.reader.has(to, Note::Any) {
            self.guess("", "its shape is unknown to one build, so it is read by position; do not edit it".to_owned());
        } else if let Part::Option(inner) = self.reader.parts[to] {
            // A named body has no bytes for `Some`.
            return Op::Option(self.op(from, inner, Tail::Closed));
        } else if self.reader.parts[to] != Part::Hole {
            self.uncompared.push(self.current);
        }
        Op::Copy(from)
    }

    fn structs(&mut self, from: PartId, to: PartId, tail: Tail) -> Result<Op, CodecError> {
        let written = &self.writer.parts[from];
        let read = &self.reader.parts[to];
        if let Some((sent, taken)) = alike::other_time(written, read) {
            return Ok(Op::Differ { part: from, reason: format!("expected {taken}, found {sent}") });
        }
        let pairs = self.pair(Some(from), written.members(), read.members(), Some(to))?;
        let has_removed = written.members().iter().any(|field| self.reader.has_removed(to, field));
        let regrouped = if self.is_strict || has_removed {
            None
        } else if pairs.iter().flatten().count() < read.members().len() {
            self.regrouped(from, to, tail, Names::Any)?
        } else if pairs.len() > read.members().len() {
            // Fields that a newer version has appended are skipped by name.
            self.regrouped(from, to, Tail::Closed, Names::Any)?
        } else if pairs.is_sorted() && self.widths_differ(written, read)? {
            self.regrouped(from, to, Tail::Closed, Names::Equal)?
        } else {
            None
        };
        regrouped.map_or_else(|| self.fields(written.members(), read.members(), Some(to), &pairs, tail), Ok)
    }

    /// Pairs equally many parts by position.
    fn tuples(&mut self, from: PartId, to: PartId, tail: Tail) -> Result<Op, CodecError> {
        let written = &self.writer.parts[from];
        let read = &self.reader.parts[to];
        let len = read.children().count();
        self.work(len * 8)?;
        if !self.is_strict
            && self.widths_differ(written, read)?
            && let Some(regrouped) = self.regrouped(from, to, tail, Names::Any)?
        {
            return Ok(regrouped);
        }
        let mut links = Links::default();
        for (at, (part, to)) in written.children().zip(read.children()).enumerate() {
            let name = read.members().get(at).map_or_else(|| at.to_string(), |it| label(&it.names[0]));
            let op = self.op(part, to, if at + 1 == len { tail } else { Tail::Closed });
            links.all.push(Link { name, part, to: Some((at, op)), dropped_by: None });
        }
        Ok(Op::Fields(Box::new(Fields { links, len, is_end: tail == Tail::OfBody, ..Fields::default() })))
    }

    fn other_kind(&mut self, from: PartId, to: PartId, tail: Tail) -> Result<Op, CodecError> {
        let written = &self.writer.parts[from];
        let read = &self.reader.parts[to];
        if !self.is_strict
            && let Some(op) = self.optional(written, read)?
        {
            return Ok(op);
        }
        // `readable_since` states that values were only appended, so that is no guess.
        if (!self.is_strict || tail != Tail::Closed && matches!(written, Part::Tuple(_)))
            && let Some(op) = self.regrouped(from, to, tail, Names::Any)?
        {
            return Ok(op);
        }
        let reason = if let (Part::List(_), Part::List(_)) = (written, read) {
            if self.reader.is_map(to) { "expected map, found list" } else { "expected list, found map" }.to_owned()
        } else {
            format!("expected {}, found {}", describe(read), describe(written))
        };
        Ok(match (written, read) {
            (Part::Scalar(Scalar::Unit), Part::Option(_)) if self.is_strict => {
                Op::Describe { part: from, reason: None }
            }
            (_, Part::Option(inner)) => Op::Some(self.op(from, *inner, tail)),
            (Part::Option(inner), _) => Op::Unwrap { content: self.op(*inner, to, tail), reason },
            _ if self.is_convertible(from, to)? => Op::Describe { part: from, reason: Some(reason) },
            _ => Op::Differ { part: from, reason },
        })
    }

    /// Returns whether serde_json reads some values of the writer's part as the reader's, which is of another kind.
    fn is_convertible(&mut self, from: PartId, to: PartId) -> Result<bool, CodecError> {
        use Scalar::{Bool, Bytes, Char, F32, F64, String};
        let written = &self.writer.parts[from];
        let read = &self.reader.parts[to];
        self.work(written.members().len())?;
        let from_map = self.writer.is_map(from);
        let to_map = self.reader.is_map(to);
        self.work(read.members().len())?;
        // Only a variant without content is a text. A shape of version 0.1 does not show whether it is a compact form.
        let has_text = |shape: &Shape, id: PartId| {
            let has_unit =
                shape.parts[id].members().iter().any(|it| shape.parts[it.part] == Part::Scalar(Scalar::Unit));
            has_unit || shape.compact_form(id).is_some() || !shape.is_complete()
        };
        Ok(match (written, read) {
            (Part::Scalar(sent), Part::Scalar(F32 | F64)) => {
                matches!(sent, F32 | F64) || sent.range().is_some() && *sent != Bool
            }
            (Part::Scalar(Char | String), Part::Scalar(Char | String)) => true,
            (Part::Scalar(Char | String), Part::Enum { .. }) => has_text(self.reader, to),
            (_, Part::Scalar(String)) if self.writer.compact_form(from).is_some() => true,
            // They may be the compact form of a text.
            (Part::Scalar(String), Part::Scalar(Bytes) | Part::Tuple(_)) => self.is_strict,
            // A shape does not show which name of a variant is written.
            (Part::Enum { variants, .. }, Part::Scalar(Char | String)) => {
                has_text(self.writer, from) && variants.iter().all(|it| it.names.len() == 1)
            }
            // A struct without required fields reads any variant as empty, so only a strict writer gets this rule.
            (Part::Enum { .. }, Part::Struct(_)) => self.is_strict,
            (Part::Struct(fields), Part::Enum { .. }) => fields.len() == 1,
            (Part::Struct(_) | Part::Enum { .. }, Part::List(_)) => to_map,
            (Part::List(_), Part::Struct(_)) => true,
            (Part::List(_), Part::Enum { .. }) => from_map,
            (Part::List(_) | Part::Scalar(Bytes), Part::Tuple(_))
            | (Part::List(_) | Part::Tuple(_), Part::Scalar(Bytes)) => !from_map,
            (Part::Tuple(_) | Part::Scalar(Bytes), Part::List(_)) => !to_map,
            (Part::Tuple(sent), Part::Tuple(_) | Part::Struct(_)) => sent.len() < read.children().count(),
            _ => false,
        })
    }

    /// Returns the content of a message, or else the part itself.
    fn content(&mut self, shape: &Shape, mut id: PartId) -> Result<PartId, CodecError> {
        while let Part::Message { content, .. } = shape.parts[id] {
            self.work(1)?;
            id = content;
        }
        Ok(id)
    }
}

fn refuse(field: &str, reason: String) -> Op {
    Op::Refuse { field: label(field), reason }
}

fn describe(part: &Part) -> String {
    match part {
        Part::Tuple(parts) => format!("tuple of {}", parts.len()),
        part => part.kind().to_owned(),
    }
}
