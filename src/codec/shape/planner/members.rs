//! Pairs the fields of two structs, or the variants of two enums.

use std::collections::{HashMap, HashSet};

use super::alike::folded;
use super::{Planner, Tail, describe, refuse};
use crate::codec::path::{MISSING_FIELD, label};
use crate::codec::shape::notes::{Note, Presence};
use crate::codec::shape::plan::{Access, Fields, Link, Links, Missing, Op};
use crate::codec::shape::{Member, Part, PartId};
use crate::codec::token::Scalar;
use crate::error::CodecError;
use crate::util::trees::IntoTree;

fn names(members: &[Member]) -> impl DoubleEndedIterator<Item = (&str, usize)> {
    members.iter().enumerate().flat_map(|(at, member)| member.names.iter().map(move |name| (&name[..], at)))
}

impl Planner<'_> {
    /// Returns for each member of the writer its position at the reader. `part` and `own` have the members, unless they are
    /// arguments.
    pub(super) fn pair(
        &mut self,
        part: Option<PartId>,
        from: &[Member],
        to: &[Member],
        own: Option<PartId>,
    ) -> Result<Vec<Option<usize>>, CodecError> {
        self.work(names(from).chain(names(to)).map(|(name, _)| 4 + name.len()).sum())?;
        let positions: HashMap<_, _> = names(to).collect();
        // With aliases, one variant can replace several.
        let may_share = part.is_some_and(|part| matches!(self.writer.parts[part], Part::Enum { .. }));
        let mut is_taken = vec![false; to.len()];
        let mut pairs = Vec::new();
        for (at, member) in from.iter().enumerate() {
            let written = part.map(|part| self.writer.written_name(part, at));
            let mut all_names = written.into_iter().chain(member.names.iter().map(String::as_str));
            let pair = all_names.find_map(|name| positions.get(name).copied());
            pairs.push(pair.filter(|to| !std::mem::replace(&mut is_taken[*to], true) || may_share));
        }
        if self.is_strict || !pairs.contains(&None) {
            return Ok(pairs);
        }
        let similar: HashMap<_, _> =
            names(to).rev().filter(|(_, at)| !is_taken[*at]).map(|(name, at)| (folded(name), at)).collect();
        for (member, pair) in from.iter().zip(&mut pairs).filter(|(_, pair)| pair.is_none()) {
            if !self.is_removed(own, member)
                && let Some(&at) = member.names.iter().find_map(|name| similar.get(&folded(name)))
                && !is_taken[at]
                && (may_share || self.may_fit(member.part, to[at].part)?)
            {
                is_taken[at] = true;
                *pair = Some(at);
            }
        }
        if pairs.iter().enumerate().all(|(at, to)| to.is_none_or(|to| to == at)) {
            for (at, pair) in pairs.iter_mut().enumerate().take(to.len()) {
                if pair.is_none() && !self.is_removed(own, &from[at]) && self.is_alike(from[at].part, to[at].part)? {
                    *pair = Some(at);
                }
            }
        }
        Ok(pairs)
    }

    fn is_removed(&self, own: Option<PartId>, member: &Member) -> bool {
        own.is_some_and(|own| self.reader.has_removed(own, member))
    }

    /// `skipping` is the reader's part, if it accepts members that it lacks.
    fn links(
        &mut self,
        skipping: Option<PartId>,
        from: &[Member],
        to: &[Member],
        pairs: &[Option<usize>],
        tail: impl Fn(usize) -> Tail,
    ) -> Links {
        let mut all = Vec::new();
        for (at, (member, pair)) in from.iter().zip(pairs).enumerate() {
            let sent = &member.names[0];
            let Some(pair) = *pair else {
                let dropped_by = skipping.filter(|_| !self.is_removed(skipping, member));
                all.push(Link { name: sent.clone(), part: member.part, to: None, dropped_by });
                continue;
            };
            let taken = &to[pair];
            let name = taken.names.iter().find(|name| member.names.contains(name)).unwrap_or_else(|| {
                self.guess_rename(sent, &taken.names[0]);
                &taken.names[0]
            });
            let op = self.op(member.part, taken.part, tail(at));
            all.push(Link { name: name.clone(), part: member.part, to: Some((pair, op)), dropped_by: None });
        }
        Links { all, by_name: names(from).map(|(name, at)| (name.to_owned(), at)).into_tree() }
    }

    pub(super) fn guess_rename(&mut self, sent: &str, taken: &str) {
        let sent = label(sent);
        let taken = label(taken);
        let remedy =
            format!("if it was renamed, add `#[serde(alias = \"{sent}\")]`, and otherwise declare it as `removed`");
        self.guess(&taken, format!("`{sent}` is read as `{taken}`; {remedy}"));
    }

    pub(super) fn variants(
        &mut self,
        part: PartId,
        own: PartId,
        other: Option<u32>,
        tail: Tail,
    ) -> Result<Op, CodecError> {
        let from = self.writer.parts[part].members();
        let to = self.reader.parts[own].members();
        let pairs = self.pair(Some(part), from, to, Some(own))?;
        // The decoder rejects a number beyond its variants, or takes it for `other`, which has no content.
        let is_positional = pairs.iter().zip(from).enumerate().all(|(at, (pair, variant))| match other {
            _ if *pair == Some(at) => true,
            None => pair.is_none() && at >= to.len(),
            Some(other) => {
                let is_unit = self.writer.parts[variant.part] == Part::Scalar(Scalar::Unit);
                is_unit
                    && at >= other as usize
                    && other as usize + 1 == to.len()
                    && pair.is_none_or(|to| to == other as usize)
            }
        });
        Ok(Op::Enum { variants: self.links(other.map(|_| own), from, to, &pairs, |_| tail), other, is_positional })
    }

    /// `part` has the reader's fields, unless they are arguments.
    pub(super) fn fields(
        &mut self,
        from: &[Member],
        to: &[Member],
        part: Option<PartId>,
        pairs: &[Option<usize>],
        tail: Tail,
    ) -> Result<Op, CodecError> {
        let named = part.filter(|part| !self.reader.has(*part, Note::Unnamed));
        let filled: HashSet<_> = pairs.iter().flatten().collect();
        let skipped: Vec<_> =
            from.iter().zip(pairs).filter(|(_, pair)| pair.is_none()).map(|(field, _)| field).collect();
        if self.is_strict {
            let known: HashMap<_, _> = names(to).collect();
            if let Some(twice) =
                skipped.iter().find(|field| matches!(&field.names[..], [name] if known.contains_key(&name[..])))
            {
                return Ok(refuse(&twice.names[0], "expected one field, found it also under an alias".to_owned()));
            }
        }
        let undeclared: Vec<_> = skipped.into_iter().filter(|field| !self.is_removed(part, field)).collect();
        let mut missing = Vec::new();
        for (at, field) in to.iter().enumerate().filter(|(at, _)| !filled.contains(at)) {
            if let Some(refusal) = self.refuse_if_moved(&undeclared, field)? {
                return Ok(refusal);
            }
            let content = &self.reader.parts[self.content(self.reader, field.part)?];
            let is_option = matches!(content, Part::Option(_));
            let kind = if *content == Part::Hole { "a value".to_owned() } else { describe(content) };
            let reason = format!("expected {kind}, found no such field");
            let Some(part) = named else {
                if is_option {
                    continue;
                }
                return Ok(refuse(&field.names[0], reason));
            };
            let reason = format!("{reason}; {MISSING_FIELD}");
            let presence = match self.reader.presence(part, at) {
                Presence::Unknown if is_option => Presence::Optional,
                presence => presence,
            };
            let needs_none = presence == Presence::Required || self.reader.has(part, Note::Manual);
            let gets_none = (is_option && !self.is_strict).then(|| needs_none.into());
            missing.push(Missing { names: field.names.clone(), reason, presence, gets_none });
        }
        // Only the last field of the reader can have grown without shifting another one.
        let is_last = |at| at + 1 == to.len() && pairs[at] == Some(at);
        Ok(Op::Fields(Box::new(Fields {
            links: self.links(part, from, to, pairs, |at| if is_last(at) { tail } else { Tail::Closed }),
            len: to.len(),
            access: if named.is_some() { Access::Names } else { Access::Sequence },
            missing,
            is_reordered: !pairs.iter().flatten().is_sorted(),
            is_regrouped: false,
            is_end: tail == Tail::OfBody,
            is_closed: self.is_strict && part.is_some_and(|part| self.reader.has(part, Note::Closed)),
        })))
    }

    /// Returns a refusal if a missing field may be a skipped one with another name.
    fn refuse_if_moved(&mut self, skipped: &[&Member], missing: &Member) -> Result<Option<Op>, CodecError> {
        for field in if self.is_strict { &[] } else { skipped } {
            if self.is_other_time(field.part, missing.part)? {
                let sent = label(&field.names[0]);
                let taken = label(&missing.names[0]);
                self.guess(
                    &taken,
                    format!("`{sent}` is dropped, and not read as `{taken}`, because a duration is no time"),
                );
            } else if self.may_fit(field.part, missing.part)? {
                let found = label(&field.names[0]);
                let reason = format!(
                    "expected this field, found `{found}`, which may be the same one; if so, add `#[serde(alias)]`"
                );
                return Ok(Some(refuse(&missing.names[0], reason)));
            }
        }
        Ok(None)
    }
}
