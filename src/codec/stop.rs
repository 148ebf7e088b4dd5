//! The error of the cold encoder and decoder.

use std::cell::Cell;
use std::fmt::{self, Display};

use serde::de::{self, Expected, Unexpected};

use super::path::{label, unknown_field, unknown_variant};
use crate::error::CodecError;

/// Ends an encoder or decoder. It has no data, which keeps the code for each type small. The thread keeps its cause.
#[derive(Debug)]
pub struct Stop(());

/// Cause of a [`Stop`].
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Fault {
    #[error(transparent)]
    Codec(CodecError),
    /// The type expects another kind of value. The text contains no values.
    #[error("{0}")]
    Mismatch(String),
    #[error("missing field `{0}`")]
    MissingField(&'static str),
    #[error("duplicate field `{0}`")]
    DuplicateField(&'static str),
    /// Text of the user's code, which may quote the value.
    #[error("{0}")]
    Custom(String),
    /// The caller needs no cause.
    #[error("the decoder has stopped")]
    Silent,
}

thread_local! {
    static FAULT: Cell<Fault> = const { Cell::new(Fault::Silent) };
}

impl Stop {
    #[cold]
    pub(super) fn new(fault: Fault) -> Self {
        // A destructor may encode a value while its thread ends.
        let _ = FAULT.try_with(|last| last.set(fault));
        Self(())
    }

    pub(super) fn silent() -> Self {
        Self::new(Fault::Silent)
    }

    #[cold]
    pub(super) fn mismatch(reason: impl Into<String>) -> Self {
        Self::new(Fault::Mismatch(reason.into()))
    }

    #[cold]
    pub(super) fn malformed(reason: &str) -> Self {
        CodecError::malformed(reason).into()
    }

    pub(super) fn fault(&self) -> Fault {
        let copy = |last: &Cell<Fault>| {
            let fault = last.replace(Fault::Silent);
            last.set(fault.clone());
            fault
        };
        FAULT.try_with(copy).unwrap_or(Fault::Silent)
    }
}

impl From<CodecError> for Stop {
    fn from(error: CodecError) -> Self {
        Self::new(Fault::Codec(error))
    }
}

impl Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fault().fmt(f)
    }
}

impl std::error::Error for Stop {}

impl serde::ser::Error for Stop {
    fn custom<T: Display>(reason: T) -> Self {
        de::Error::custom(reason)
    }
}

impl de::Error for Stop {
    #[cold]
    fn custom<T: Display>(reason: T) -> Self {
        Self::new(Fault::Custom(reason.to_string()))
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let found = match found {
            Unexpected::Bool(_) => Unexpected::Other("bool"),
            Unexpected::Unsigned(_) | Unexpected::Signed(_) => Unexpected::Other("integer"),
            Unexpected::Float(_) => Unexpected::Other("float"),
            Unexpected::Char(_) | Unexpected::Str(_) => Unexpected::Other("string"),
            Unexpected::Other(_) => Unexpected::Other("another type"),
            without_value => without_value,
        };
        Self::mismatch(format!("expected {expected}, found {found}"))
    }

    fn invalid_value(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::mismatch(format!("expected {expected}, found a value that does not fit"))
    }

    fn invalid_length(len: usize, expected: &dyn Expected) -> Self {
        Self::mismatch(format!("expected {expected}, found {len} elements"))
    }

    fn unknown_variant(name: &str, _: &[&str]) -> Self {
        Self::mismatch(unknown_variant(&label(name)))
    }

    fn unknown_field(name: &str, _: &[&str]) -> Self {
        Self::mismatch(unknown_field(&label(name)))
    }

    fn missing_field(name: &'static str) -> Self {
        Self::new(Fault::MissingField(name))
    }

    fn duplicate_field(name: &'static str) -> Self {
        Self::new(Fault::DuplicateField(name))
    }
}
