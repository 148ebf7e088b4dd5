//! Finds values that have only moved into or out of structs and tuples, so that their bincode is the same.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::alike::{Leaf, Leaves, folded, is_group, times};
use super::{Planner, Tail};
use crate::codec::path::label;
use crate::codec::shape::notes::Note;
use crate::codec::shape::plan::{Access, Fields, Link, Links, Op, OpId};
use crate::codec::shape::{Part, PartId, Shape};
use crate::codec::token::Scalar;
use crate::error::CodecError;

/// Names that regrouped fields may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Names {
    Any,
    /// Otherwise, one struct may have lost a field, and its neighbour gained another one.
    Equal,
}

impl Planner<'_> {
    /// Returns whether a part of the writer has another number of leaves than the reader's part at its position.
    pub(super) fn widths_differ(&mut self, written: &Part, read: &Part) -> Result<bool, CodecError> {
        for (from, to) in written.children().zip(read.children()) {
            if self.width(self.writer, from)? != self.width(self.reader, to)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn width(&mut self, shape: &Shape, part: PartId) -> Result<usize, CodecError> {
        let mut width = 0;
        let mut open = vec![part];
        while let Some(id) = open.pop() {
            match &shape.parts[id] {
                Part::Scalar(Scalar::Unit) => {}
                part @ (Part::Struct(_) | Part::Tuple(_) | Part::Message { .. }) => {
                    self.work(part.children().count())?;
                    open.extend(part.children());
                }
                _ => width += 1,
            }
        }
        Ok(width)
    }

    /// Returns the operation for two parts, if they have the same leaves.
    pub(super) fn regrouped(
        &mut self,
        from: PartId,
        to: PartId,
        tail: Tail,
        names: Names,
    ) -> Result<Option<Op>, CodecError> {
        let written = self.leaves(self.writer, from)?;
        let read = self.leaves(self.reader, to)?;
        let is_flat = !is_group(&self.writer.parts[from]) && !is_group(&self.reader.parts[to]);
        let is_longer = written.all.len() > read.all.len();
        if is_flat || written.all.len() < read.all.len() || is_longer && tail == Tail::Closed {
            return Ok(None);
        }
        let [sent, taken] = [&written, &read]
            .map(|all| all.fields.iter().map(|(name, leaves)| (*name, leaves.start)).collect::<HashSet<_>>());
        let mut elsewhere: HashSet<_> = sent.difference(&taken).map(|(name, _)| folded(name)).collect();
        if names == Names::Equal {
            // The fields themselves keep their order, but start at other bytes.
            for name in self.reader.parts[to].members().iter().flat_map(|field| &field.names) {
                elsewhere.remove(&folded(name));
            }
        }
        let in_place: HashSet<_> = sent.iter().map(|(name, start)| (folded(name), *start)).collect();
        let mut moved = taken.iter().map(|(name, start)| (folded(name), *start)).filter(|it| !in_place.contains(it));
        if moved.any(|(name, _)| elsewhere.contains(&name)) {
            return Ok(None);
        }
        for (sent, taken) in written.all.iter().zip(&read.all) {
            let is_renamed = names == Names::Equal && sent.name() != taken.name();
            if is_renamed || times(sent.name(), taken.name()).is_some() || !self.is_alike(sent.part, taken.part)? {
                return Ok(None);
            }
        }
        self.work(written.all.len() * 8)?;
        if self.has_replaced_field(&written, &read)? {
            return Ok(None);
        }
        if !is_longer {
            self.guess("", "fields have moved into or out of a struct, and are read by position".to_owned());
        }
        for (sent, taken) in written.all.iter().zip(&read.all) {
            if !sent.names.is_empty()
                && !taken.names.is_empty()
                && !sent.names.iter().any(|name| taken.names.contains(name))
            {
                self.guess_rename(sent.name(), taken.name());
            }
        }
        self.groups(&written.all, to, read.all.len(), tail).map(Some)
    }

    /// Returns whether an optional field would enter or leave a struct that both sides have, under an unrelated name. It
    /// is more likely that one field was removed, and another one added.
    fn has_replaced_field(&mut self, written: &Leaves<'_>, read: &Leaves<'_>) -> Result<bool, CodecError> {
        let ends: HashMap<_, _> =
            written.fields.iter().map(|(name, leaves)| ((folded(name), leaves.start), leaves.end)).collect();
        let mut moved = BTreeSet::new();
        for (name, leaves) in &read.fields {
            let end = ends.get(&(folded(name), leaves.start)).map_or(leaves.end, |end| read.all.len().min(*end));
            self.work(end.abs_diff(leaves.end))?;
            moved.extend(end.min(leaves.end)..end.max(leaves.end));
        }
        let mut is_replaced = false;
        for (sent, taken) in moved.iter().map(|at| (written.all[*at], read.all[*at])) {
            self.work(sent.names.iter().chain(taken.names).map(|name| 1 + name.len()).sum())?;
            is_replaced |= taken.is_optional && !is_related(sent, taken);
        }
        for at in moved.into_iter().filter(|_| is_replaced) {
            let sent = label(written.all[at].name());
            let taken = label(read.all[at].name());
            let remedy = format!("if it has moved, add `#[serde(alias = \"{sent}\")]`");
            self.guess(&taken, format!("`{sent}` is dropped, and not read as `{taken}`; {remedy}"));
        }
        Ok(is_replaced)
    }

    /// Returns the operation that arranges the leaves of the writer in the groups of the reader, which takes `wanted` of them.
    fn groups(&mut self, written: &[Leaf<'_>], to: PartId, wanted: usize, tail: Tail) -> Result<Op, CodecError> {
        let group = |len, access| Fields { len, access, is_regrouped: true, ..Fields::default() };
        let mut links = Links::default();
        let mut leaves = written.iter().enumerate();
        // Each part of the reader with the operation of its group.
        let mut open: Vec<(PartId, Option<OpId>)> = vec![(to, None)];
        while let Some((id, parent)) = open.pop() {
            let part = &self.reader.parts[id];
            let (name, sent, op) = if is_group(part) {
                self.work(8)?;
                let is_bare = matches!(part, Part::Message { .. }) || self.reader.has(id, Note::Boxed);
                let fields = group(part.children().count(), if is_bare { Access::Bare } else { Access::Sequence });
                let op = self.add(Op::Fields(Box::new(fields)));
                open.extend(part.children().rev().map(|child| (child, Some(op))));
                // A group is never skipped, so it needs no part of the writer.
                ("", 0, op)
            } else {
                let (at, leaf) = leaves.next().expect("the writer has as many leaves");
                (leaf.name(), leaf.part, self.op(leaf.part, id, if at + 1 == wanted { tail } else { Tail::Closed }))
            };
            let siblings = match parent.map(|parent| &mut self.ops[parent]) {
                Some(Op::Fields(fields)) => &mut fields.links.all,
                _ => &mut links.all,
            };
            siblings.push(Link { name: label(name), part: sent, to: Some((siblings.len(), op)), dropped_by: None });
        }
        links.all.extend(leaves.map(|(at, leaf)| {
            let name = if leaf.names.is_empty() { at.to_string() } else { label(leaf.name()) };
            Link { name, part: leaf.part, to: None, dropped_by: Some(to) }
        }));
        Ok(Op::Fields(Box::new(Fields { links, is_end: tail == Tail::OfBody, ..group(1, Access::Bare) })))
    }
}

/// Returns whether a name of one leaf ends with a name of the other, as `customer_email` and `email` do.
fn is_related(sent: Leaf<'_>, taken: Leaf<'_>) -> bool {
    let taken: Vec<_> = taken.names.iter().map(|name| folded(name)).collect();
    let mut sent = sent.names.iter().map(|name| folded(name));
    sent.any(|sent| taken.iter().any(|taken| sent.ends_with(taken) || taken.ends_with(&sent)))
}
