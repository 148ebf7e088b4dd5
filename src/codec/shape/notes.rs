//! Facts about the parts of a shape that its wire format has no place for.
//!
//! They are sent as a last part to which no other part refers, and which version 0.1.1 therefore ignores. That part is a
//! struct. Each of its fields has the word of a note as its name, and the subject as its part. Unknown words are skipped.

use std::fmt;

use super::escape::{escaped, unescaped};
use super::{Member, Part, PartId, Shape};
use crate::util::trees::IntoTree;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Note {
    /// On the first part: readers must not guess.
    Strict,
    /// The hole is a type that reads only values which describe themselves, so it never occurs in bincode.
    Any,
    /// The tuple of one element is a box.
    Boxed,
    /// The list only looks like a map.
    NoMap,
    /// The struct rejects unknown fields.
    Closed,
    /// The struct reads only a sequence of all its fields.
    Unnamed,
    /// The struct has a hand-written decoder.
    Manual,
    /// This field may be missing, although it is no option.
    Default(usize),
    /// This field must be present, although it is an option.
    Required(usize),
    /// It is unknown whether this field and the later ones may be missing.
    Unsure(usize),
    /// Number of a field, and position of its name among its aliases.
    Name(usize, usize),
    /// On the first part: the shape has the notes after this one, which version 0.1 lacks.
    Complete,
    /// Each complete shape has a part for this message wherever it occurs, unless it has its first version there.
    Tracked,
    /// The message contains another one in a place where tracing does not find it.
    Unseen(Unseen),
    /// The part is the bincode of a type that has another form in JSON.
    Compact(CompactForm),
    /// Name of a field or variant that the type has given up. For a hole, it applies at any depth. Peers do not get this note.
    Removed(String),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Unseen {
    pub(super) tag: String,
    pub(super) version: u32,
    pub(super) readable_since: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum CompactForm {
    IpAddr,
    SocketAddr,
    Uuid,
    /// Only its own type knows its text.
    Other,
}

impl CompactForm {
    const ALL: [(Self, &str); 4] =
        [(Self::IpAddr, "ip"), (Self::SocketAddr, "socket"), (Self::Uuid, "uuid"), (Self::Other, "other")];
}

/// Whether a reader needs a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Required,
    Optional,
    Unknown,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Strict => f.write_str("strict"),
            Self::Any => f.write_str("any"),
            Self::Boxed => f.write_str("boxed"),
            Self::NoMap => f.write_str("no_map"),
            Self::Closed => f.write_str("closed"),
            Self::Unnamed => f.write_str("unnamed"),
            Self::Manual => f.write_str("manual"),
            Self::Default(field) => write!(f, "default={field}"),
            Self::Required(field) => write!(f, "required={field}"),
            Self::Unsure(field) => write!(f, "unsure={field}"),
            Self::Name(field, name) => write!(f, "written={field}.{name}"),
            Self::Complete => f.write_str("complete"),
            Self::Tracked => f.write_str("tracked"),
            Self::Unseen(Unseen { tag, version, readable_since }) => {
                write!(f, "unseen={version}.{readable_since}.{}", escaped(tag))
            }
            Self::Compact(form) => write!(f, "compact={}", CompactForm::ALL[*form as usize].1),
            Self::Removed(name) => write!(f, "removed={}", escaped(name)),
        }
    }
}

impl Note {
    pub(super) fn parse(word: &str) -> Option<Self> {
        let (key, value) = word.split_once('=').unwrap_or((word, ""));
        Some(match key {
            "strict" => Self::Strict,
            "any" => Self::Any,
            "boxed" => Self::Boxed,
            "no_map" => Self::NoMap,
            "closed" => Self::Closed,
            "unnamed" => Self::Unnamed,
            "manual" => Self::Manual,
            "default" => Self::Default(value.parse().ok()?),
            "required" => Self::Required(value.parse().ok()?),
            "unsure" => Self::Unsure(value.parse().ok()?),
            "written" => {
                let (field, name) = value.split_once('.')?;
                Self::Name(field.parse().ok()?, name.parse().ok()?)
            }
            "complete" => Self::Complete,
            "tracked" => Self::Tracked,
            "unseen" => {
                let mut parts = value.splitn(3, '.');
                let version = parts.next()?.parse().ok()?;
                let readable_since = parts.next()?.parse().ok()?;
                Self::Unseen(Unseen { tag: unescaped(parts.next()?)?, version, readable_since })
            }
            "compact" => Self::Compact(
                CompactForm::ALL.iter().find(|(_, word)| *word == value).map_or(CompactForm::Other, |(form, _)| *form),
            ),
            "removed" => Self::Removed(unescaped(value)?),
            _ => return None,
        })
    }

    /// Returns the size of its text, in bytes.
    pub(super) fn heap_size(&self) -> usize {
        if let Self::Unseen(Unseen { tag: text, .. }) | Self::Removed(text) = self { text.len() } else { 0 }
    }
}

impl Shape {
    /// Returns the part that carries the notes, if there are any.
    pub(super) fn part_of_notes(&self) -> Option<Part> {
        let fields = self.notes.iter().map(|(part, note)| Member { names: vec![note.to_string()], part: *part });
        (!self.notes.is_empty()).then(|| Part::Struct(fields.collect()))
    }

    /// Replaces the part that carries the notes by these notes.
    pub(super) fn extract_notes(&mut self) {
        let last = self.parts.len() - 1;
        if last > 0
            && self.parts.iter().flat_map(Part::children).all(|child| child != last)
            && let Some(carrier) = self.parts.pop_if(|part| matches!(part, Part::Struct(_)))
        {
            self.notes =
                carrier.members().iter().filter_map(|it| Some((it.part, Note::parse(&it.names[0])?))).into_tree();
        }
    }

    pub(super) fn notes_of(&self, part: PartId) -> impl Iterator<Item = &Note> {
        self.notes.range((part, Note::Strict)..(part + 1, Note::Strict)).map(|(_, note)| note)
    }

    pub(super) fn has(&self, part: PartId, note: Note) -> bool {
        self.notes.contains(&(part, note))
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.has(0, Note::Complete)
    }

    /// Returns a copy with some of the notes.
    pub(super) fn with_notes(&self, is_kept: impl Fn(&Note) -> bool) -> Self {
        let mut shape = self.clone();
        shape.notes.retain(|(_, note)| is_kept(note));
        shape
    }

    /// Returns a copy for which readers guess, or do not.
    pub(crate) fn with_strictness(&self, is_strict: bool) -> Self {
        let mut shape = self.with_notes(|note| *note != Note::Strict);
        shape.notes.extend(is_strict.then_some((0, Note::Strict)));
        shape
    }

    pub(super) fn compact_form(&self, part: PartId) -> Option<CompactForm> {
        self.notes_of(part).find_map(|note| if let Note::Compact(form) = note { Some(*form) } else { None })
    }

    /// Returns whether a type declares that it has removed a member.
    pub(super) fn has_removed(&self, part: PartId, member: &Member) -> bool {
        member.names.iter().any(|name| self.has(part, Note::Removed(name.clone())))
    }

    /// Returns whether the part can occur in bincode, and has an unknown structure.
    pub(super) fn is_hole(&self, part: PartId) -> bool {
        self.parts[part] == Part::Hole && !self.has(part, Note::Any)
    }

    pub(super) fn is_map(&self, part: PartId) -> bool {
        let Part::List(entry) = self.parts[part] else { return false };
        let Part::Struct(fields) = &self.parts[entry] else { return false };
        matches!(&fields[..], [key, value] if key.names == ["key"] && value.names == ["value"])
            && !self.has(part, Note::NoMap)
    }

    pub(super) fn presence(&self, part: PartId, field: usize) -> Presence {
        let is_option = matches!(self.parts[self.parts[part].members()[field].part], Part::Option(_));
        if self.notes.range((part, Note::Unsure(0))..=(part, Note::Unsure(field))).next().is_some() {
            Presence::Unknown
        } else if self.has(part, Note::Default(field)) || is_option && !self.has(part, Note::Required(field)) {
            Presence::Optional
        } else {
            Presence::Required
        }
    }

    /// Returns the name under which a member is written. If that is unknown, it may be an alias.
    pub(super) fn written_name(&self, part: PartId, member: usize) -> &str {
        let names = &self.parts[part].members()[member].names;
        match self.notes.range((part, Note::Name(member, 0))..(part, Note::Name(member, names.len()))).next() {
            Some((_, Note::Name(_, at))) => &names[*at],
            _ => &names[0],
        }
    }
}
