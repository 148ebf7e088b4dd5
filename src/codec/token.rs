//! The parts of a body in any format.

use serde::{Deserialize, Serialize};

macro_rules! scalars {
    ($($variant:ident $name:literal)*) => {
        /// Type of a value without parts. The order of the variants is part of the wire format.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub(super) enum Scalar { $($variant),* }

        impl Scalar {
            pub(super) const ALL: &[Self] = &[$(Self::$variant),*];

            pub(super) fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }
        }
    };
}

scalars! {
    Unit "unit" Bool "bool" U8 "u8" U16 "u16" U32 "u32" U64 "u64" U128 "u128" I8 "i8" I16 "i16" I32 "i32" I64 "i64"
    I128 "i128" F32 "f32" F64 "f64" Char "char" String "string" Bytes "bytes"
}

impl Scalar {
    /// Returns a representative of the scalars that encode equal values as equal bytes.
    pub(super) fn encoding(self) -> Self {
        match self {
            Self::U16 | Self::U32 | Self::U128 => Self::U64,
            Self::I16 | Self::I32 | Self::I128 => Self::I64,
            Self::String => Self::Bytes,
            other => other,
        }
    }

    /// Returns the lowest and the highest value of an integer or a `bool`.
    pub(super) fn range(self) -> Option<(i128, u128)> {
        Some(match self {
            Self::Bool => (0, 1),
            Self::U8 => (0, u8::MAX.into()),
            Self::U16 => (0, u16::MAX.into()),
            Self::U32 => (0, u32::MAX.into()),
            Self::U64 => (0, u64::MAX.into()),
            Self::U128 => (0, u128::MAX),
            Self::I8 => (i8::MIN.into(), i8::MAX as u128),
            Self::I16 => (i16::MIN.into(), i16::MAX as u128),
            Self::I32 => (i32::MIN.into(), i32::MAX as u128),
            Self::I64 => (i64::MIN.into(), i64::MAX as u128),
            Self::I128 => (i128::MIN, i128::MAX as u128),
            _ => return None,
        })
    }

    /// Returns whether both are integers, and `other` has all values of this one.
    pub(super) fn fits_into(self, other: Self) -> bool {
        self.range().zip(other.range()).is_some_and(|(own, other)| other.0 <= own.0 && own.1 <= other.1)
    }
}

/// A scalar, or the start of a value with parts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Token<'a> {
    /// `None` or a unit.
    Null,
    /// Precedes the content of an option or a newtype, and has no end.
    Some,
    Bool(bool),
    Unsigned(u128),
    Negative(i128),
    F32(f32),
    F64(f64),
    Text(&'a str),
    Bytes(&'a [u8]),
    List,
    Map,
    /// Its content follows, which may be `Null`.
    Variant(Selector<'a>),
}

/// The most frequent tokens. They are faster to pass on than a [`Token`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Simple<'a> {
    Text(&'a str),
    Unsigned(u64),
}

/// Identifies a variant.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Selector<'a> {
    Name(&'a str),
    Number(u32),
}

impl Token<'_> {
    pub(super) fn signed(number: i128) -> Self {
        u128::try_from(number).map_or(Self::Negative(number), Self::Unsigned)
    }

    /// Replaces an integer beyond 64 bits by a float, as serde_json does for most types.
    pub(super) fn within_64_bits(self) -> Self {
        match self {
            Self::Unsigned(number) if number > u64::MAX.into() => Self::F64(number as f64),
            Self::Negative(number) if number < i64::MIN.into() => Self::F64(number as f64),
            token => token,
        }
    }

    /// Returns the word for this token in errors, which must not contain values.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Null => "none",
            Self::Some => "option",
            Self::Bool(_) => "bool",
            Self::Unsigned(_) | Self::Negative(_) => "integer",
            Self::F32(_) | Self::F64(_) => "float",
            Self::Text(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::List => "list",
            Self::Map => "map",
            Self::Variant(_) => "enum",
        }
    }
}
