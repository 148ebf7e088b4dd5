//! The interface between the cold decoder and the formats.

use std::any::{TypeId, type_name};
use std::hash::DefaultHasher;

use super::Cold;
use crate::codec::stop::Stop;
use crate::codec::token::{Scalar, Simple, Token};

/// Names of fields or variants, with their aliases.
pub(in crate::codec) type Names = &'static [&'static str];

/// Kind of value that a decoder asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::codec) enum Want {
    /// A value that describes itself.
    Any,
    /// The name of a field or variant.
    Identifier,
    Scalar(Scalar),
    Newtype,
    Option,
    List,
    Map,
    Tuple(usize),
    Struct(Names),
    Enum(Names),
}

impl Want {
    /// Returns the word for this kind in errors.
    pub(in crate::codec) fn kind(self) -> &'static str {
        match self {
            Self::Any | Self::Newtype => "a value",
            Self::Identifier => "a name",
            Self::Scalar(scalar) => scalar.name(),
            Self::Option => "option",
            Self::List => "list",
            Self::Map => "map",
            Self::Tuple(_) => "tuple",
            Self::Struct(_) => "struct",
            Self::Enum(_) => "enum",
        }
    }
}

/// A type of the program.
#[derive(Clone, Copy, Debug)]
pub(in crate::codec) struct Type {
    pub(in crate::codec) id: TypeId,
    pub(in crate::codec) name: &'static str,
    pub(super) size: usize,
}

/// Generic code passes this pointer, which is smaller than the type.
pub(in crate::codec) type TypeOf = fn() -> Type;

pub(super) fn type_of<T>() -> Type {
    Type { id: typeid::of::<T>(), name: type_name::<T>(), size: size_of::<T>() }
}

/// A call of a `Deserialize` implementation.
#[derive(Clone, Copy, Debug)]
pub(in crate::codec) struct Request {
    pub(in crate::codec) want: Want,
    /// Name of the struct or enum. Empty for others.
    pub(in crate::codec) name: &'static str,
    /// Type of the visitor, which identifies the structure. `None` for scalars other than bytes.
    pub(in crate::codec) visitor: Option<TypeOf>,
    /// Type of the value. `None` for scalars and the fields of a variant.
    pub(in crate::codec) value: Option<TypeOf>,
}

impl From<Want> for Request {
    fn from(want: Want) -> Self {
        Self { want, name: "", visitor: None, value: None }
    }
}

/// Reads a message of an older version, and gives the decoder the encoding of the current one.
pub(crate) type Convert = fn(&mut Cold<'_, '_>, u32) -> Result<(), Stop>;

/// Way to read the next value.
pub(in crate::codec) enum Start<'de> {
    Tokens,
    /// These bytes start with bincode of the reader's own type, which the hot decoder may read instead.
    Unchanged(&'de [u8]),
    Older {
        convert: Convert,
        version: u32,
    },
}

/// The start of an entry.
pub(in crate::codec) enum Key<'de> {
    End,
    Value,
    /// A value that needs no call of `start`.
    Started,
    Name(&'de str),
}

/// Supplies the tokens of one value.
///
/// Each value is announced by `start`, and read by `value`. After a list or map, `next` precedes each element or key, and
/// `after_key` each value. `close` ends a list, map or variant. Code of the user may call them in another order, which
/// must not cause a panic.
pub(in crate::codec) trait Source<'de> {
    /// The type is unknown for the content of an option.
    fn start(&mut self, _: Option<TypeOf>) -> Result<Start<'de>, Stop> {
        Ok(Start::Tokens)
    }

    /// Returns [`Token::Some`] for a newtype, and for an option that has content.
    fn value(&mut self, request: &Request) -> Result<Token<'de>, Stop>;

    /// May take the next value, in place of a call of `value` with [`Want::Any`].
    fn take_simple(&mut self) -> Option<Simple<'de>> {
        None
    }

    /// Returns whether another element or entry follows.
    fn next(&mut self) -> Result<bool, Stop>;

    fn after_key(&mut self) -> Result<(), Stop> {
        Ok(())
    }

    fn close(&mut self) -> Result<(), Stop>;

    /// Returns the next value if it is the name of a field. The decoder may then omit `start` and `value` for it.
    fn name(&self) -> Option<&'de str> {
        None
    }

    /// Saves a dynamic call for each field, as does `start_value`.
    fn next_key(&mut self) -> Result<Key<'de>, Stop> {
        Ok(if self.next()? { self.name().map_or(Key::Value, Key::Name) } else { Key::End })
    }

    fn start_value(&mut self, ty: TypeOf) -> Result<Start<'de>, Stop> {
        self.after_key()?;
        self.start(Some(ty))
    }

    /// Returns whether the last error has refused a value and moved behind it, so that the reader may use a default.
    fn has_skipped(&mut self) -> bool {
        false
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    /// Moves over the bytes that the hot decoder has read after [`Start::Unchanged`].
    fn advance(&mut self, _len: usize) {}

    /// Takes the next value if it is bincode, as its writer has encoded it.
    fn take_compact(&mut self) -> Result<Option<&'de [u8]>, Stop> {
        Ok(None)
    }

    /// Takes the next value if it is a `RawValue`, and returns its JSON.
    fn take_json(&mut self) -> Option<&'de str> {
        None
    }

    /// Returns whether the value of the next entry is read without a key.
    fn skips_key(&mut self) -> bool {
        false
    }

    /// Receives the identity of the field or variant that the reader has selected.
    fn on_selected(&mut self, _hash: &dyn Fn(&mut DefaultHasher)) {}
}

/// Bytes as the elements of an open list, which they are for serde_json.
pub(super) struct ByteList<'de>(pub(super) &'de [u8]);

impl<'de> Source<'de> for ByteList<'de> {
    fn value(&mut self, request: &Request) -> Result<Token<'de>, Stop> {
        if let Want::Newtype | Want::Option = request.want {
            return Ok(Token::Some);
        }
        self.0.split_off_first().map(|byte| Token::Unsigned((*byte).into())).ok_or_else(Stop::silent)
    }

    fn next(&mut self) -> Result<bool, Stop> {
        Ok(!self.0.is_empty())
    }

    fn close(&mut self) -> Result<(), Stop> {
        if self.0.is_empty() { Ok(()) } else { Err(too_many_elements()) }
    }
}

pub(in crate::codec) fn too_many_elements() -> Stop {
    Stop::mismatch("expected fewer elements")
}
