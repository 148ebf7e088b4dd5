//! The form in which a `CallError` is sent and stored. It never gets another variant, so that all versions read it.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::CallError;
use crate::error::Effect;
use crate::id::NodeId;
use crate::util::text::explain;

macro_rules! variants {
    ($($variant:ident $(($value:ident: $type:ty))? $({ $($field:ident: $field_type:ty),* })?,)*) => {
        #[derive(Serialize, Deserialize)]
        #[serde(rename = "CallError")]
        enum Sent {
            $($variant $(($type))? $({ $($field: $field_type),* })?,)*
        }

        impl Sent {
            fn new(error: CallError) -> Self {
                match error {
                    $(CallError::$variant $(($value))? $({ $($field),* })? => Self::$variant $(($value))? $({ $($field),* })?,)*
                    other => Self::forwarded(&other),
                }
            }

            fn into_error(self) -> CallError {
                match self {
                    $(Self::$variant $(($value))? $({ $($field),* })? => CallError::$variant $(($value))? $({ $($field),* })?,)*
                }
            }
        }
    };
}

variants! {
    Forwarded { reason: String, effect: Effect, is_permanent: bool },
    Overloaded,
    ShuttingDown,
    BadRequest,
    Panicked,
    Cancelled,
    ResponseTooLarge,
    NoReply,
    NoSuchMethod(method: String),
    PermissionDenied(method: String),
    Timeout(timeout: Duration),
    Disconnected(callee: NodeId),
    Refused { method: String, reason: String, is_permanent: bool },
    Aborted { method: String, reason: String },
}

impl Sent {
    fn forwarded(error: &CallError) -> Self {
        Self::Forwarded { reason: explain(error), effect: error.effect(), is_permanent: error.is_permanent() }
    }
}

/// Lets an error type of your own contain the error, and be returned from a method: see [`CallError::Forwarded`].
impl Serialize for CallError {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Sent::new(self.clone()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for CallError {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Sent::deserialize(deserializer).map(Sent::into_error)
    }
}
