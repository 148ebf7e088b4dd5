//! Operations with which one type reads the bodies of another.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use super::notes::{Note, Presence};
use super::{PartId, Shape};
use crate::codec::Format;
use crate::codec::cold::Convert;
use crate::codec::token::Scalar;

/// Position in [`Plan::ops`].
pub(super) type OpId = usize;

/// Way to read one part of the writer.
#[derive(Debug)]
pub(super) enum Op {
    /// Reads this part of the writer as it is.
    Copy(PartId),
    /// Presents this part of the writer as serde_json would, and lets the reader decide.
    Describe {
        part: PartId,
        /// Reason for the values that the reader rejects. `None` if the shapes show no such values.
        reason: Option<String>,
    },
    Integer {
        from: Scalar,
        to: Scalar,
    },
    /// Makes an option of a value.
    Some(OpId),
    /// Reads the content of an option, and refuses `None`.
    Unwrap {
        content: OpId,
        reason: String,
    },
    Option(OpId),
    List(OpId),
    Fields(Box<Fields>),
    Enum {
        variants: Links,
        other: Option<u32>,
        /// Whether the hot decoder treats the number of each variant as this operation does.
        is_positional: bool,
    },
    /// Starts the path of an error at a message, if it has a name.
    Named(String, OpId),
    /// Reads a message as the reader's type for its version, and converts it to the current one.
    Upgrade {
        content: OpId,
        version: u32,
        convert: Convert,
    },
    /// Refuses the bincode of this part of the writer. A named body may still fit.
    Differ {
        part: PartId,
        reason: String,
    },
    /// Refuses all values because of one field.
    Refuse {
        field: String,
        reason: String,
    },
}

/// The fields of a struct, the elements of a tuple, or the arguments of a method.
#[derive(Debug, Default)]
pub(super) struct Fields {
    pub(super) links: Links,
    /// Number of the reader's fields.
    pub(super) len: usize,
    pub(super) access: Access,
    /// The reader's fields without a link, for [`Access::Names`]. Otherwise they are `None`.
    pub(super) missing: Vec<Missing>,
    /// Whether the linked fields have another order at the reader.
    pub(super) is_reordered: bool,
    /// Whether the fields have moved into or out of structs, so that only their bincode corresponds.
    pub(super) is_regrouped: bool,
    /// Whether the reader ignores the bytes after these fields.
    pub(super) is_end: bool,
    /// Whether a field that the reader lacks refuses the value.
    pub(super) is_closed: bool,
}

/// Way in which the reader receives fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Access {
    /// As a sequence in its own order.
    #[default]
    Sequence,
    /// As a map, so that it handles their order and defaults itself.
    Names,
    /// Its only field is the whole value.
    Bare,
}

/// The fields or variants of the writer.
#[derive(Debug, Default)]
pub(super) struct Links {
    pub(super) all: Vec<Link>,
    /// Positions by the writer's names and aliases.
    pub(super) by_name: BTreeMap<String, usize>,
}

#[derive(Debug)]
pub(super) struct Link {
    /// The reader's name, if it has this member.
    pub(super) name: String,
    pub(super) part: PartId,
    /// Position at the reader and operation, if the reader has this member.
    pub(super) to: Option<(usize, OpId)>,
    /// The reader's part, if it accepts values without this member, and does not declare it as removed.
    pub(super) dropped_by: Option<PartId>,
}

impl Link {
    pub(super) fn dropped(&self) -> Option<(PartId, &str)> {
        Some((self.dropped_by?, &self.name))
    }
}

/// A field that only the reader has.
#[derive(Debug)]
pub(super) struct Missing {
    pub(super) names: Vec<String>,
    pub(super) reason: String,
    pub(super) presence: Presence,
    /// Present for an option that becomes `None` even if serde requires it, as with the attribute `with`. It is true once
    /// the reader is known to do that.
    pub(super) gets_none: Option<AtomicBool>,
}

impl Missing {
    pub(super) fn is_supplied(&self) -> bool {
        self.gets_none.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed))
    }
}

/// A decision that the names do not determine.
#[derive(Debug)]
pub(super) struct Guess {
    pub(super) op: OpId,
    /// The reader's member.
    pub(super) member: String,
    pub(super) text: String,
}

/// The way in which one type reads the bodies of another.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(super) writer: Shape,
    /// The first one reads the whole value.
    pub(super) ops: Vec<Op>,
    /// For each operation: whether the hot decoder reads all its values.
    pub(super) is_copy: Vec<bool>,
    pub(super) guesses: Vec<Guess>,
    /// Operations for which only the reader has a structure.
    pub(super) uncompared: Vec<OpId>,
    /// Whether the reader only shows the value, so that it also gets compact forms whose text is unknown.
    pub(super) is_for_display: bool,
    /// Whether the first operation pairs the arguments of a method.
    pub(super) has_arguments: bool,
    /// Whether the hot decoder reads all bincode that this plan accepts, and rejects the rest.
    pub(crate) is_positional: bool,
    /// Version with which the body must be decoded, if it is not that of the reader.
    pub(crate) version: Option<u32>,
    /// Whether the guesses were logged.
    pub(crate) has_warned: AtomicBool,
}

/// Stands in for the plan of a body that has the reader's own shape, or none.
pub(super) static NO_PLAN: Plan = Plan::empty(Shape { parts: Vec::new(), arguments: None, notes: BTreeSet::new() });

/// Returns for each node of a graph whether it leads to a marked one.
pub(super) fn leads_to<I: Iterator<Item = usize>>(
    len: usize,
    children: impl Fn(usize) -> I,
    is_marked: impl Fn(usize) -> bool,
) -> Vec<bool> {
    let mut parents = vec![Vec::new(); len];
    for id in 0..len {
        children(id).for_each(|child| parents[child].push(id));
    }
    let mut result = vec![false; len];
    let mut open: Vec<_> = (0..len).filter(|id| is_marked(*id)).collect();
    while let Some(id) = open.pop() {
        result[id] = true;
        open.append(&mut parents[id]);
    }
    result
}

impl Plan {
    pub(super) const fn empty(writer: Shape) -> Self {
        Self {
            writer,
            ops: Vec::new(),
            is_copy: Vec::new(),
            guesses: Vec::new(),
            uncompared: Vec::new(),
            is_for_display: false,
            has_arguments: false,
            is_positional: false,
            version: None,
            has_warned: AtomicBool::new(false),
        }
    }

    /// Returns the plan of a reader that accepts any value.
    pub(crate) fn describing(writer: Shape) -> Self {
        Self {
            ops: vec![Op::Describe { part: 0, reason: None }],
            is_copy: vec![false],
            is_for_display: true,
            ..Self::empty(writer)
        }
    }

    /// Returns for each operation whether it and all operations below it have a property.
    pub(super) fn unchanged(&self, has_property: fn(&Op) -> bool) -> Vec<bool> {
        let changed = leads_to(self.ops.len(), |id| self.ops[id].children(), |id| !has_property(&self.ops[id]));
        changed.into_iter().map(|is_changed| !is_changed).collect()
    }

    /// Returns whether the writer's arguments cannot be paired with the reader's.
    pub(crate) fn refuses_root(&self) -> bool {
        matches!(self.ops[0], Op::Refuse { .. })
    }

    /// Returns whether both sides have the same bincode for all values.
    pub(crate) fn is_copy(&self) -> bool {
        self.is_copy[0]
    }

    /// Returns the reader's part and the name for each member that the reader drops.
    pub(super) fn dropped(&self) -> impl Iterator<Item = (PartId, &str)> {
        self.ops.iter().flat_map(Op::links).filter_map(Link::dropped)
    }

    pub(crate) fn has_guesses(&self, format: Format) -> bool {
        // The only guess about a strict writer is that a hole is read by position.
        !self.guesses.is_empty() && (format == Format::Compact || !self.writer.has(0, Note::Strict))
    }

    /// Returns the approximate memory in bytes.
    pub(super) fn memory(&self) -> usize {
        let text = |text: &String| 2 * size_of::<String>() + text.len();
        let links = |links: &Links| {
            let names = links.all.iter().map(|link| &link.name).chain(links.by_name.keys());
            size_of_val(&links.all[..]) + names.map(text).sum::<usize>()
        };
        let heap = |op: &Op| match op {
            Op::Named(reason, _) | Op::Unwrap { reason, .. } | Op::Describe { reason: Some(reason), .. } => {
                reason.len()
            }
            Op::Refuse { field, reason } => field.len() + reason.len(),
            Op::Differ { reason, .. } => reason.len(),
            Op::Enum { variants, .. } => links(variants),
            Op::Fields(fields) => {
                let texts = fields.missing.iter().flat_map(|field| field.names.iter().chain([&field.reason]));
                size_of::<Fields>() + links(&fields.links) + texts.map(text).sum::<usize>()
            }
            _ => 0,
        };
        let guesses = self.guesses.iter().map(|guess| text(&guess.member) + guess.text.len());
        self.writer.memory()
            + self.ops.capacity() * size_of::<Op>()
            + self.ops.iter().map(heap).chain(guesses).sum::<usize>()
    }
}

impl Op {
    pub(super) fn links(&self) -> &[Link] {
        match self {
            Self::Fields(fields) => &fields.links.all,
            Self::Enum { variants, .. } => &variants.all,
            _ => &[],
        }
    }

    fn children(&self) -> impl Iterator<Item = OpId> {
        let only = match self {
            Self::Some(op) | Self::Option(op) | Self::List(op) | Self::Named(_, op) => Some(*op),
            Self::Upgrade { content, .. } | Self::Unwrap { content, .. } => Some(*content),
            _ => None,
        };
        only.into_iter().chain(self.links().iter().filter_map(|link| Some(link.to?.1)))
    }

    /// Returns the number of leading members that have the same position on both sides.
    fn members_in_place(&self) -> usize {
        self.links().iter().enumerate().take_while(|(at, link)| link.to.is_some_and(|(to, _)| to == *at)).count()
    }

    /// Returns whether this operation accepts all values, and both sides have the same bincode.
    pub(super) fn is_copy(&self) -> bool {
        match self {
            Self::Copy(_) | Self::Option(_) | Self::List(_) | Self::Named(..) => true,
            Self::Integer { from, to } => from.encoding() == to.encoding() && from.fits_into(*to),
            Self::Fields(fields) => self.links().len() == fields.len && self.members_in_place() == fields.len,
            Self::Enum { .. } => self.members_in_place() == self.links().len(),
            Self::Describe { .. }
            | Self::Some(_)
            | Self::Unwrap { .. }
            | Self::Upgrade { .. }
            | Self::Differ { .. }
            | Self::Refuse { .. } => false,
        }
    }

    /// Returns whether the hot decoder reads all values that this operation accepts in the same way, and rejects the others.
    pub(super) fn is_positional(&self) -> bool {
        match self {
            Self::Integer { from, to } => from.encoding() == to.encoding(),
            Self::Fields(fields) if fields.is_end && !fields.is_closed => self.members_in_place() == fields.len,
            Self::Enum { is_positional, .. } => *is_positional,
            op => op.is_copy(),
        }
    }
}
