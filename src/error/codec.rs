//! Errors of message encoding.

use std::fmt::Display;

/// A message cannot be encoded or decoded. The effect is always [`Effect::NotDone`](crate::Effect::NotDone).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The value cannot be encoded. The text names its type and the cause.
    #[error("{0}")]
    Encode(String),
    /// The bytes do not match the type.
    #[error("malformed: {0}")]
    Malformed(String),
    /// There are additional bytes after the value.
    #[error("{0} trailing bytes after the value")]
    TrailingBytes(usize),
    /// Values are nested more than 128 levels deep. A value of more than 512 bytes in a collection or box counts as one
    /// more level for each 512 bytes.
    #[error("value is nested more than 128 levels deep, where each 512 bytes of a nested value count as a level")]
    TooDeep,
    /// The value would take more memory than its body allows: see the [limits](crate::Message#limits).
    #[error("body of {body} bytes needs more than {max} bytes of memory")]
    TooLarge {
        /// Length of the body, in bytes.
        body: usize,
        /// Maximum memory, in bytes.
        max: usize,
    },
    /// The receiver cannot read the version of the sender.
    #[error("expected version {expected}, found {found}")]
    Version {
        /// Version that the receiver reads.
        expected: u32,
        /// Version that was sent.
        found: u32,
    },
    /// The message has another type.
    #[error("expected {expected:?}, found {found:?}")]
    Tag {
        /// Tag that the mailbox or method accepts.
        expected: String,
        /// Tag that was sent.
        found: String,
    },
    /// The body has another codec than its type, or the format of the envelope is unknown. It may be from a later
    /// version of this crate.
    #[error("unexpected codec or format {0:#04x}")]
    UnknownCodec(u8),
    /// The sender and the receiver define the type differently, and this value cannot be read by name. The texts contain
    /// names of types, fields and variants, but no values.
    #[error("{path}: {reason}")]
    #[non_exhaustive]
    Mismatch {
        /// Place of the difference, such as `Order.items[].price`.
        path: String,
        /// The types of the receiver and of the sender there, such as `expected u64, found string`.
        reason: String,
    },
}

/// Start of the causes that this crate finds while it encodes a value. They contain names, but no values.
pub(crate) const UNREADABLE: &str = "cannot read what it writes";

impl CodecError {
    /// Creates an error for a custom [`Message::encode`](crate::Message::encode).
    pub fn encode(reason: impl Display) -> Self {
        Self::Encode(reason.to_string())
    }

    /// Creates an error for a custom [`Message::decode`](crate::Message::decode).
    pub fn malformed(reason: impl Display) -> Self {
        Self::Malformed(reason.to_string())
    }

    /// Returns the text of an encoder's error for logs. Of an error of the user, which may quote the value, only the name of
    /// the type remains.
    pub(crate) fn without_values(&self) -> String {
        let reason = match self {
            Self::Encode(reason) => reason,
            Self::TooDeep | Self::TooLarge { .. } | Self::UnknownCodec(_) => return self.to_string(),
            _ => return self.kind().to_owned(),
        };
        match reason.strip_prefix('`').and_then(|reason| reason.split_once('`')) {
            Some((_, cause)) if cause.trim_start_matches([':', ' ']).starts_with(UNREADABLE) => reason.clone(),
            Some((name, _)) => format!("`{name}`: its own encoder has failed; the caller receives the error"),
            None => self.kind().to_owned(),
        }
    }

    /// Returns the kind of error as one word. The error itself may quote the value.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Encode(_) => "encode",
            Self::Malformed(_) => "malformed",
            Self::TrailingBytes(_) => "trailing bytes",
            Self::TooDeep => "too deep",
            Self::TooLarge { .. } => "too large",
            Self::Version { .. } => "version",
            Self::Tag { .. } => "tag",
            Self::UnknownCodec(_) => "codec",
            Self::Mismatch { .. } => "mismatch",
        }
    }
}

retryable!(CodecError { permanent: _ });
