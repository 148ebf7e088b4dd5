//! Finds out whether a value that is decoded and encoded again loses a part.

use std::fmt;

use super::envelope::Envelope;
use super::reading::Reading;
use super::types::{Message, type_info};
use crate::codec::shape::{Audit, Declaration, Dropped, Lost, Shape};
use crate::codec::{self, Cold, Format};

/// A part of an envelope that its reader does not keep, and does not declare as removed.
#[derive(Debug)]
pub struct Loss {
    lost: Lost,
    /// Whether version 0.1 has written the envelope. A type could not declare removals then.
    pub is_of_0_1: bool,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, Dropped { path, declaration }) = match &self.lost {
            Lost::Unknown(dropped) => ("does not know", dropped),
            Lost::Rounded(dropped) => ("rounds", dropped),
        };
        write!(f, "this build {verb} `{path}`; update it, or declare `#[message(removed = {declaration:?})]`")
    }
}

/// Returns a part of an envelope that is missing in `decoded`, which is its unchanged value.
pub fn find_loss<M: Message>(envelope: &Envelope, decoded: &M) -> Option<Loss> {
    let own = type_info::<M>();
    let Reading { plan, format, version } = Reading::of(envelope.schema(), own).ok()?;
    if plan.is_none() && format == Format::Compact {
        return None;
    }
    let audit = Audit {
        own: own.shape.as_ref()?,
        plan,
        is_converted: version < own.schema.version,
        written: &|| codec::like_json(decoded),
        rewrite: &|cold: &mut Cold<'_, '_>| Ok(codec::like_json(&M::from_cold(cold, version)?)?),
    };
    let lost = audit.run(format, envelope.body())?;
    // The hash of a large shape does not show its writer.
    let is_of_0_1 = |shape: &Declaration| Shape::decode(shape.bytes()).is_ok_and(|shape| !shape.is_complete());
    Some(Loss { lost, is_of_0_1: envelope.schema().shape.as_deref().is_none_or(is_of_0_1) })
}
