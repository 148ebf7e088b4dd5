//! The error that all others convert to.

use crate::error::{
    CallError, CodecError, ConfigError, ConnectError, Effect, ElectionError, IdentityError, OtherError, ParseError,
    RegistryError, RequestStreamError, Retryable, SendError, StaleToken, StartError, TryRecvError, TrySendError,
};

/// Any error of this crate, for use with `?`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each variant says no more than the error that it holds")]
pub enum Error {
    #[error(transparent)]
    Parse(#[from] ParseError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Send(#[from] SendError),
    #[error(transparent)]
    Recv(#[from] TryRecvError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Election(#[from] ElectionError),
    #[error(transparent)]
    StaleToken(#[from] StaleToken),
    #[error(transparent)]
    RequestStream(#[from] RequestStreamError),
    #[error(transparent)]
    Other(#[from] OtherError),
}

/// Passes a method call to the error that the value holds.
macro_rules! of_source {
    ($self:ident.$method:ident()) => {
        match $self {
            Error::Parse(error) => error.$method(),
            Error::Identity(error) => error.$method(),
            Error::Config(error) => error.$method(),
            Error::Start(error) => error.$method(),
            Error::Codec(error) => error.$method(),
            Error::Connect(error) => error.$method(),
            Error::Send(error) => error.$method(),
            Error::Recv(error) => error.$method(),
            Error::Call(error) => error.$method(),
            Error::Registry(error) => error.$method(),
            Error::Election(error) => error.$method(),
            Error::StaleToken(error) => error.$method(),
            Error::RequestStream(error) => error.$method(),
            Error::Other(error) => error.$method(),
        }
    };
}

impl Error {
    /// Returns whether the failed operation may have taken effect.
    pub fn effect(&self) -> Effect {
        of_source!(self.effect())
    }

    /// Returns whether a retry would fail for the same reason.
    pub fn is_permanent(&self) -> bool {
        of_source!(self.is_permanent())
    }
}

impl Retryable for Error {
    fn effect(&self) -> Effect {
        self.effect()
    }

    fn is_permanent(&self) -> bool {
        self.is_permanent()
    }
}

impl<M> From<TrySendError<M>> for Error {
    fn from(error: TrySendError<M>) -> Self {
        Self::Send(error.error)
    }
}
