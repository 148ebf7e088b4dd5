//! Errors of stores and of hosts.

use distribute::__companion::encoder_cause;
pub(crate) use distribute::__companion::explain;
use distribute::error::CodecError;
use distribute::error::{OtherError, Retryable};
use distribute::{Effect, Message, NodeName};
use serde::{Deserialize, Serialize};

/// A store cannot be opened, or an operation of it has failed. Each text names the cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message, thiserror::Error)]
#[message(tag = "distribute.entities.store-error")]
#[non_exhaustive]
pub enum StoreError {
    /// The store cannot be reached, or has not responded. Effect: `Unknown`.
    #[error("store is unavailable: {0}")]
    Unavailable(String),
    /// The store has no space for the change. Effect: `NotDone`.
    #[error("store is full: {0}")]
    Full(String),
    /// The store denies the operation, for example because of a wrong password or a missing permission. Effect:
    /// `NotDone`.
    #[error("store denies access: {0}")]
    Denied(String),
    /// The URL or the path does not lead to a store. Effect: `NotDone`.
    #[error("invalid location of the store: {0}")]
    InvalidLocation(String),
    /// The file or the tables have other content than a store, or are damaged. Effect: `NotDone`.
    #[error("not a store of entities, or a damaged one: {0}")]
    InvalidContent(String),
    /// A later version of this crate has created or migrated the tables. Effect: `NotDone`.
    #[error("store has format {found}, but this version of distribute-entities reads only format {supported}")]
    NewerFormat {
        /// Format of the tables.
        found: u64,
        /// Newest format that this version reads.
        supported: u64,
    },
    /// The store lacks this optional method of [`Store`](crate::store::Store). Effect: `NotDone`.
    #[error("store lacks `{0}`; a wrapper must forward it")]
    Unsupported(String),
}

impl StoreError {
    /// Returns whether the failed operation may have taken effect.
    pub fn effect(&self) -> Effect {
        if matches!(self, Self::Unavailable(_)) { Effect::Unknown } else { Effect::NotDone }
    }

    /// Returns whether a retry would fail for the same reason.
    pub fn is_permanent(&self) -> bool {
        !matches!(self, Self::Unavailable(_) | Self::Full(_))
    }
}

/// A node has not become a host. The effect is always `NotDone`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HostError {
    /// The store has failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A setting breaks this rule.
    #[error("invalid setting: {0}")]
    InvalidSetting(&'static str),
    /// The node already serves this method, usually because it is a host of the kind.
    #[error("this node already hosts the kind, or serves its method {0:?}")]
    MethodTaken(String),
    /// A running host of the kind, on this node of the cluster, uses another store. Both would serve the same keys.
    #[error("host {0} uses another store; all hosts of a kind need the same one")]
    OtherStore(NodeName),
    /// The node cannot join the group of the hosts, or is draining or has stopped.
    #[error(transparent)]
    Node(distribute::error::RegistryError),
}

impl HostError {
    /// Returns whether the failed operation took effect.
    pub fn effect(&self) -> Effect {
        Effect::NotDone
    }

    /// Returns whether a retry would fail for the same reason.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Store(error) => error.is_permanent(),
            Self::Node(error) => error.is_permanent(),
            Self::InvalidSetting(_) | Self::MethodTaken(_) | Self::OtherStore(_) => true,
        }
    }
}

/// An [export](crate::store::export) or an [import](crate::store::import) has failed. Both can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// The store has failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The reader or the writer has failed.
    #[error("cannot read or write the export: {0}")]
    Io(String),
    /// The input is no complete export of the kind.
    #[error("invalid export: {0}; repeat the import, or call `store::abandon_import` to let hosts start without it")]
    InvalidExport(String),
    /// The store of an export has never had the kind, or only an unfinished import of it.
    #[error("store has no kind {0:?}, or only an unfinished import")]
    UnknownKind(String),
    /// The store of an import already has keys or hosts of the kind, or another import has started.
    #[error("an import needs an unused kind, but {0}")]
    InUse(&'static str),
    /// A host of the kind has run during an export. The states might not belong together.
    #[error("kind {0:?} has a running host; stop its hosts, or export a backup")]
    HostsRunning(String),
}

impl TransferError {
    /// Returns `Unknown`, because a part of the keys may have been written.
    pub fn effect(&self) -> Effect {
        Effect::Unknown
    }

    /// Returns whether a retry would fail for the same reason.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Store(error) => error.is_permanent(),
            Self::Io(_) => false,
            Self::InvalidExport(_) | Self::UnknownKind(_) | Self::InUse(_) | Self::HostsRunning(_) => true,
        }
    }
}

macro_rules! conversions {
    ($($error:ident)*) => {$(
        impl Retryable for $error {
            fn effect(&self) -> Effect {
                self.effect()
            }

            fn is_permanent(&self) -> bool {
                self.is_permanent()
            }
        }

        impl From<$error> for distribute::Error {
            fn from(error: $error) -> Self {
                OtherError::new(error).into()
            }
        }
    )*};
}

pub(crate) use conversions;

conversions!(StoreError HostError TransferError);

/// Describes why a stored value cannot be decoded. The text of the type's own code is left out, because it may quote the value.
pub(crate) fn decoder_error(error: &CodecError) -> String {
    match error {
        CodecError::Malformed(_) => {
            "malformed: it is damaged, or the code of its type rejects it, as `try_from` can".to_owned()
        }
        CodecError::Encode(_) => encoder_cause(error),
        error => error.to_string(),
    }
}
