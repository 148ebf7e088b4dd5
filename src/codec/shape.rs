//! Shapes: the structure of a type with the names of its fields and variants.
//!
//! Bincode contains only values. A sender therefore declares the shape of each type, and a receiver whose type has another
//! shape reads the body with a plan:
//!
//! ```text
//! type --trace, build--> own shape ---+                   +--view (bincode)--+
//!                                     +--planner--> plan -+                  +--> cold decoder of the own type
//! peer ---declaration--> its shape ---+                   +--named-----------+
//! ```

mod ambiguity;
mod body;
mod build;
mod declaration;
pub(crate) mod escape;
mod faults;
#[cfg(feature = "macros")]
pub(crate) mod form;
mod loss;
mod named;
mod notes;
mod plan;
mod planner;
mod reader;
mod removals;
#[cfg(test)]
mod tests;
pub(crate) mod text;
mod trace;
mod view;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub(crate) use self::ambiguity::check_definitions;
pub use self::build::{Definition, Layout, MessageLayout};
pub(crate) use self::build::{Describe, Migration, OwnShape, Upgrades};
pub(crate) use self::declaration::{Declaration, Role};
pub(crate) use self::faults::{Remark, Scope};
pub(crate) use self::loss::{Audit, Lost};
use self::notes::Note;
pub(crate) use self::plan::Plan;
pub(crate) use self::planner::Pairing;
pub(crate) use self::reader::{Decode, locate, read, replace};
pub(crate) use self::removals::Dropped;
pub use self::trace::Trace;
pub(crate) use self::trace::is_tracing;
pub(super) use self::view::View;
use super::path;
use super::token::Scalar;
use crate::error::CodecError;

/// Maximum size of an encoded shape, in bytes. A declaration with two shapes is still a small frame.
pub(crate) const MAX_SHAPE_SIZE: usize = 30_000;

/// Maximum depth of nested parts in a value. One level of the decoder takes up to three parts: a message, an enum and the
/// fields of its variant.
const MAX_DEPTH: usize = 3 * super::guard::MAX_LEVELS as usize;

/// Tag of a type that implements only the traits of serde. Its shape alone identifies it.
pub(crate) const UNTAGGED: &str = "serde";

/// Position in [`Shape::parts`].
type PartId = usize;

/// Structure of a type. The order of the fields and variants of these types is part of the wire format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shape {
    /// The first part is the whole type. Parts may refer to each other in cycles.
    parts: Vec<Part>,
    /// Present for the request of a service. The type is the only argument, or else a tuple of the arguments.
    arguments: Option<Vec<Argument>>,
    #[serde(skip)]
    notes: BTreeSet<(PartId, Note)>,
}

/// Argument of a method.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Argument {
    pub(crate) name: String,
    pub(crate) tag: String,
}

/// Part of a type. Boxes and newtypes have no bytes, and no part. A map is a list of structs with a key and a value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Part {
    /// Its structure is unknown, so it is read by position, and cannot be skipped.
    Hole,
    Scalar(Scalar),
    Option(PartId),
    List(PartId),
    Tuple(Vec<PartId>),
    Struct(Vec<Member>),
    Enum {
        variants: Vec<Member>,
        /// Number of the variant that stands for unknown ones.
        other: Option<u32>,
    },
    /// A type that implements `Message`. Standard types have version 1 and no such part. Neither do first versions
    /// in fields that the macros cannot see, for example behind an alias.
    Message {
        /// Start of the paths in errors. May be empty.
        name: String,
        versions: Versions,
        content: PartId,
    },
}

/// A field or variant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Member {
    /// Its name and its aliases, in any order. There is at least one.
    names: Vec<String>,
    part: PartId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Versions {
    version: u32,
    /// Oldest version that can read this one.
    readable_since: u32,
    /// Oldest version that this one can read.
    oldest: u32,
    /// Whether the version is part of the schema. If so, a mismatch refuses even the values that do not contain this message.
    is_checked: bool,
}

impl Versions {
    /// Returns the versions of a message that only the same version reads.
    fn only(version: u32, is_checked: bool) -> Self {
        Self { version, readable_since: version, oldest: version, is_checked }
    }
}

impl Part {
    fn members(&self) -> &[Member] {
        match self {
            Self::Struct(members) | Self::Enum { variants: members, .. } => members,
            _ => &[],
        }
    }

    fn children(&self) -> impl DoubleEndedIterator<Item = PartId> {
        let unnamed = match self {
            Self::Option(part) | Self::List(part) | Self::Message { content: part, .. } => std::slice::from_ref(part),
            Self::Tuple(parts) => parts,
            _ => &[],
        };
        unnamed.iter().copied().chain(self.members().iter().map(|member| member.part))
    }

    /// Returns the word for this part in errors and in files.
    fn kind(&self) -> &'static str {
        match self {
            Self::Hole => "unknown",
            Self::Scalar(scalar) => scalar.name(),
            Self::Option(_) => "option",
            Self::List(_) => "list",
            Self::Tuple(_) => "tuple",
            Self::Struct(_) => "struct",
            Self::Enum { .. } => "enum",
            Self::Message { .. } => "message",
        }
    }
}

impl Shape {
    pub(crate) fn encode(&self) -> Vec<u8> {
        self.encode_with(self.part_of_notes())
    }

    fn encode_with(&self, notes: Option<Part>) -> Vec<u8> {
        let parts: Vec<_> = self.parts.iter().chain(&notes).collect();
        bincode::serde::encode_to_vec((parts, &self.arguments), bincode::config::standard())
            .expect("the types of a shape have derived encoders")
    }

    /// Decodes the shape of a peer.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        if bytes.len() > MAX_SHAPE_SIZE || Declaration::is_digest(bytes) {
            return Err(too_complex());
        }
        let shape = super::decode(bytes, true).ok().filter(Self::is_valid);
        let mut shape = shape.ok_or_else(|| CodecError::malformed("invalid shape"))?;
        shape.extract_notes();
        Ok(shape)
    }

    /// Returns whether all positions exist. The other functions rely on that.
    fn is_valid(&self) -> bool {
        let is_valid = |part: &Part| {
            part.children().all(|child| child < self.parts.len())
                && part.members().iter().all(|member| !member.names.is_empty())
                && !matches!(part, Part::Enum { variants, other: Some(other) } if *other as usize >= variants.len())
        };
        let has_arguments = |root: &Part| match self.arguments.as_deref() {
            None | Some([_]) => true,
            Some(arguments) => matches!(root, Part::Tuple(parts) if parts.len() == arguments.len()),
        };
        self.parts.iter().all(is_valid) && self.parts.first().is_some_and(has_arguments)
    }

    /// Returns the arguments as the fields of a struct.
    fn argument_fields(&self) -> Vec<Member> {
        let arguments = self.arguments.as_deref().unwrap_or_default();
        let parts: Vec<_> = if arguments.len() == 1 { vec![0] } else { self.parts[0].children().collect() };
        arguments
            .iter()
            .zip(parts)
            .map(|(argument, part)| Member { names: vec![argument.name.clone()], part })
            .collect()
    }

    pub(crate) fn argument_count(&self) -> Option<usize> {
        self.arguments.as_ref().map(Vec::len)
    }

    /// Returns how often each part is referred to, from the first one on.
    fn uses(&self) -> Vec<usize> {
        let mut uses = vec![0; self.parts.len()];
        let mut open = vec![0];
        while let Some(id) = open.pop() {
            uses[id] += 1;
            open.extend(self.parts[id].children().filter(|_| uses[id] == 1));
        }
        uses
    }

    /// Returns whether the type has a part that another build may define differently under the same tag.
    pub(crate) fn has_message(&self) -> bool {
        self.parts.iter().any(|part| matches!(part, Part::Message { .. }))
    }

    /// Returns the approximate memory in bytes.
    fn memory(&self) -> usize {
        let text = |text: &String| size_of::<String>() + text.len();
        let member = |member: &Member| size_of::<Member>() + member.names.iter().map(text).sum::<usize>();
        let part = |part: &Part| match part {
            Part::Message { name, .. } => name.len(),
            Part::Tuple(parts) => size_of_val(&parts[..]),
            part => part.members().iter().map(member).sum(),
        };
        let arguments = self.arguments.iter().flatten().map(|argument| text(&argument.name) + text(&argument.tag));
        let notes =
            self.notes.iter().map(|(_, note)| 2 * size_of::<(PartId, Note)>() + note.heap_size()).sum::<usize>();
        notes + size_of_val(&self.parts[..]) + self.parts.iter().map(part).chain(arguments).sum::<usize>()
    }
}

/// Returns whether values with these tags may be compared by their shapes.
pub(crate) fn tags_match(one: &str, other: &str) -> bool {
    one == other || one == UNTAGGED || other == UNTAGGED
}

fn too_complex() -> CodecError {
    let reason =
        "the shapes differ, and are too large to be compared; split the type, or use `#[message(shape = false)]`";
    CodecError::Mismatch { path: path::WHOLE_VALUE.into(), reason: reason.into() }
}
