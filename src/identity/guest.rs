//! Permissions and revocations of guests. Both are stored formats, which the documentation of
//! `GuestCredential` and [`Revocations`] describes.

mod grant;
mod name;
mod revocations;
mod time;

pub(crate) use self::grant::{Grant, Permission};
pub(crate) use self::name::AllowedKeys;
pub use self::name::GuestName;
pub use self::revocations::Revocations;
pub(crate) use self::time::Timestamp;
pub use self::time::parse_time;
