//! The error that all others convert to.

use std::error::Error as _;
use std::fmt;

use crate::error::{
    CallError, CodecError, ConfigError, ConnectError, Effect, ElectionError, IdentityError, OtherError, ParseError,
    RegistryError, RequestStreamError, Retryable, SendError, SettingsError, StaleToken, StartError, StopError,
    TryRecvError, TrySendError,
};

/// Any error of this crate, for use with `?`.
///
/// `{:?}` prints its message and its causes, because that is how Rust prints the error of `main`. `{:#?}` prints its structure.
#[derive(thiserror::Error)]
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
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error(transparent)]
    Stop(#[from] StopError),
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
            Error::Settings(error) => error.$method(),
            Error::Stop(error) => error.$method(),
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

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() {
            let (variant, error): (_, &dyn fmt::Debug) = match self {
                Self::Parse(error) => ("Parse", error),
                Self::Identity(error) => ("Identity", error),
                Self::Config(error) => ("Config", error),
                Self::Start(error) => ("Start", error),
                Self::Codec(error) => ("Codec", error),
                Self::Connect(error) => ("Connect", error),
                Self::Send(error) => ("Send", error),
                Self::Recv(error) => ("Recv", error),
                Self::Call(error) => ("Call", error),
                Self::Registry(error) => ("Registry", error),
                Self::Election(error) => ("Election", error),
                Self::StaleToken(error) => ("StaleToken", error),
                Self::RequestStream(error) => ("RequestStream", error),
                Self::Other(error) => ("Other", error),
                Self::Settings(error) => ("Settings", error),
                Self::Stop(error) => ("Stop", error),
            };
            return f.debug_tuple(variant).field(error).finish();
        }
        write!(f, "{self}")?;
        if self.source().is_some() {
            f.write_str("\n\nCaused by:")?;
        }
        for cause in std::iter::successors(self.source(), |cause| (*cause).source()) {
            write!(f, "\n    {cause}")?;
        }
        Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_prints_the_causes_or_the_structure() {
        let error = Error::from(CallError::NotSent(SendError::Shutdown));
        assert_eq!(format!("{error:?}"), format!("{error}\n\nCaused by:\n    {}", SendError::Shutdown));
        assert!(format!("{error:#?}").starts_with("Call(\n    NotSent("));
        assert_eq!(format!("{:?}", Error::from(CallError::Overloaded)), CallError::Overloaded.to_string());
    }
}
