//! The values of a view whose parts are being read.

use std::ops::Range;

use super::cursor::Cursor;
use crate::codec::cold::too_many_elements;
use crate::codec::compact::Input;
use crate::codec::path::{Step, label, unknown_field};
use crate::codec::shape::PartId;
use crate::codec::shape::plan::{Fields, Link, Missing, OpId, Plan};
use crate::codec::stop::Stop;

/// Treatment of the next value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Next<'a> {
    /// It has the layout that the reader asks for.
    Positional,
    Op(OpId),
    /// This part of the writer describes it.
    Written(PartId),
    // These two are not in the body.
    Name(&'a str),
    Null,
}

pub(super) struct Open<'a> {
    pub(super) parts: Parts<'a>,
    /// The current part.
    pub(super) step: Step<'a>,
    /// The value after the current key.
    pub(super) value: Next<'a>,
    /// Whether the reader does not know of this value, so that it ends with its current part.
    pub(super) is_hidden: bool,
}

/// The remaining parts of a value.
pub(super) enum Parts<'a> {
    /// The only one has started.
    None,
    /// The same, with the explanation for a reader that rejects it.
    Explained(&'a str),
    Elements {
        left: usize,
        each: Next<'a>,
    },
    /// Like elements, but each is read as a key and a value.
    Entries {
        left: usize,
        each: Next<'a>,
    },
    /// Fields in the reader's order, which is also the writer's.
    InOrder {
        links: &'a [Link],
        slots: Range<usize>,
    },
    /// Fields from the reader's last to its first, each with its place in the body.
    Reordered {
        slots: Vec<Option<(&'a Link, Input<'a>)>>,
        end: Input<'a>,
    },
    /// Fields in the writer's order, with the reader's names.
    Renamed {
        fields: &'a Fields,
        links: &'a [Link],
        missing: &'a [Missing],
    },
    /// Fields or a variant of a part of the writer, with its names.
    Members {
        part: PartId,
        members: Range<usize>,
    },
    /// Children of a part of the writer, without names.
    Children {
        part: PartId,
        children: Range<usize>,
    },
}

impl<'a> Open<'a> {
    pub(super) fn new(parts: Parts<'a>) -> Self {
        Self { parts, step: Step::Member(""), value: Next::Null, is_hidden: false }
    }

    /// Prepares fields for a reader that takes them as a sequence, or else by name.
    pub(super) fn start_fields(
        &mut self,
        fields: &'a Fields,
        by_name: bool,
        cursor: &mut Cursor<'a>,
    ) -> Result<(), Stop> {
        let links = &fields.links.all[..];
        if let Some(unknown) = fields.is_closed.then(|| links.iter().find(|link| link.to.is_none())).flatten() {
            return Err(Stop::mismatch(unknown_field(&label(&unknown.name))));
        }
        self.parts = if by_name {
            Parts::Renamed { fields, links, missing: &fields.missing }
        } else if fields.is_reordered {
            let mut slots = vec![None; fields.len];
            for link in links {
                link.to.inspect(|(at, _)| slots[*at] = Some((link, cursor.input)));
                self.step = Step::Member(&link.name);
                cursor.skip_member(link)?;
            }
            slots.reverse();
            Parts::Reordered { slots, end: cursor.input }
        } else {
            Parts::InOrder { links, slots: 0..fields.len }
        };
        Ok(())
    }

    /// Moves to the next element or key.
    #[inline(always)]
    pub(super) fn next(&mut self, plan: &'a Plan, cursor: &mut Cursor<'a>) -> Result<Option<Next<'a>>, Stop> {
        let step = &mut self.step;
        *step = Step::Member("");
        Ok(match &mut self.parts {
            Parts::None | Parts::Explained(_) | Parts::Elements { left: 0, .. } | Parts::Entries { left: 0, .. } => {
                None
            }
            Parts::Elements { left, each } | Parts::Entries { left, each } => {
                *left -= 1;
                *step = Step::Element;
                Some(*each)
            }
            Parts::InOrder { links, slots } => match (slots.next(), skip_unknown(links, step, cursor)?) {
                (Some(slot), Some((at, op))) if at == slot => {
                    links.split_off_first();
                    Some(Next::Op(op))
                }
                (slot, _) => slot.map(|_| Next::Null),
            },
            Parts::Reordered { slots, .. } => slots.pop().map(|slot| {
                let Some((Link { name, to: Some((_, op)), .. }, input)) = slot else { return Next::Null };
                cursor.input = input;
                *step = Step::Member(name);
                Next::Op(*op)
            }),
            Parts::Renamed { links, missing, .. } => match skip_unknown(links, step, cursor)? {
                Some((_, op)) => {
                    self.value = Next::Op(op);
                    links.split_off_first().map(|link| Next::Name(&link.name))
                }
                None => {
                    self.value = Next::Null;
                    let mut missing = std::iter::from_fn(|| missing.split_off_first());
                    missing.find(|field| field.is_supplied()).map(|field| Next::Name(&field.names[0]))
                }
            },
            Parts::Members { part, members } => {
                let Some(at) = members.next() else { return Ok(None) };
                let name = copied_name(plan, *part, at, cursor)?;
                self.value = Next::Written(plan.writer.parts[*part].members()[at].part);
                *step = Step::Member(name);
                Some(Next::Name(name))
            }
            Parts::Children { part, children } => {
                children.next().and_then(|at| plan.writer.parts[*part].children().nth(at)).map(Next::Written)
            }
        })
    }

    /// Moves behind the value.
    pub(super) fn close(&mut self, cursor: &mut Cursor<'a>) -> Result<(), Stop> {
        let is_read = match &mut self.parts {
            // A struct announces its aliases as further fields.
            Parts::None | Parts::Explained(_) | Parts::Elements { each: Next::Positional, .. } => true,
            Parts::Elements { left, .. } | Parts::Entries { left, .. } => *left == 0,
            Parts::InOrder { links, .. } | Parts::Renamed { links, .. } => {
                skip_unknown(links, &mut self.step, cursor)?.is_none()
            }
            Parts::Reordered { slots, end } => {
                cursor.input = *end;
                slots.is_empty()
            }
            Parts::Members { members: left, .. } | Parts::Children { children: left, .. } => left.start == left.end,
        };
        if is_read { Ok(()) } else { Err(too_many_elements()) }
    }
}

/// Moves to the next field that the reader has, and returns its position there and its operation.
#[inline]
fn skip_unknown<'a>(
    links: &mut &'a [Link],
    step: &mut Step<'a>,
    cursor: &mut Cursor<'a>,
) -> Result<Option<(usize, OpId)>, Stop> {
    while let [link, rest @ ..] = *links {
        *step = Step::Member(&link.name);
        if link.to.is_some() {
            return Ok(link.to);
        }
        cursor.skip_member(link)?;
        *links = rest;
    }
    *step = Step::Member("");
    Ok(None)
}

/// Returns the name of a member of the writer. The reader may copy it for each value, so its length counts.
pub(super) fn copied_name<'a>(
    plan: &'a Plan,
    part: PartId,
    member: usize,
    cursor: &mut Cursor<'_>,
) -> Result<&'a str, Stop> {
    let name = plan.writer.written_name(part, member);
    cursor.spend(name.len() / 2)?;
    Ok(name)
}
