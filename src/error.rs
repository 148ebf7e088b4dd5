//! The errors of this crate.
//!
//! Each operation returns an error type of this module. Its method `effect` returns whether the failed operation took
//! [effect](crate::Effect), and `is_permanent` returns whether a retry would fail for the same reason. The errors of
//! operations convert to [`Error`](crate::Error), so that you can use `?` for all of them in one function.
//!
//! The text of an error, such as `request was not sent`, does not include its [`source`](std::error::Error::source). To
//! see all causes, print the error with `{:?}`, or convert it to an `anyhow::Error` and print that with `{:#}`.

#[macro_use]
pub(crate) mod effect;
pub(crate) mod any;
mod call;
mod codec;
mod config;
mod connect;
pub(crate) mod disconnect;
mod election;
mod guest;
mod identity;
mod other;
mod parse;
mod registry;
mod send;
mod settings;
mod shapes;
mod start;
mod stop;

pub use self::call::{CallError, RequestStreamError};
pub use self::codec::CodecError;
pub(crate) use self::codec::UNREADABLE;
pub use self::config::ConfigError;
pub use self::connect::{ConnectError, TunnelStep};
pub(crate) use self::disconnect::DisconnectReason;
pub(crate) use self::effect::Effect;
pub use self::effect::Retryable;
pub use self::election::{ElectionError, StaleToken};
pub use self::guest::GuestRefusal;
pub use self::identity::{AuthError, IdentityError};
pub use self::other::OtherError;
pub use self::parse::ParseError;
pub use self::registry::RegistryError;
pub use self::send::{SendError, TryRecvError, TrySendError};
pub use self::settings::SettingsError;
pub use self::shapes::ShapesError;
pub use self::start::StartError;
pub use self::stop::StopError;
