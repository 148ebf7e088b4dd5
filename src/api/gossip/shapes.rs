//! The shapes of publications.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::api::message::envelope::{Envelope, bare_envelope};
use crate::api::message::types::{Message, type_info};
use crate::codec::shape::Declaration;
use crate::error::CodecError;
use crate::session::schemas::TypeInfo;
use crate::wire::Schema;
use crate::wire::membership::Published;

/// Maximum number of schemas that a subscription keeps with their plans.
const MAX_SCHEMAS: usize = 8;

pub(super) fn published<M: Message>(value: &M) -> Result<Published, CodecError> {
    Ok(Published { envelope: bare_envelope(value)?.to_bytes(), shape: shape_of(type_info::<M>()) })
}

fn shape_of(kind: TypeInfo) -> Bytes {
    // The tag of a standard type determines its shape.
    let can_change = kind.shape.as_ref().is_some_and(|own| own.shape.has_message());
    let declared = kind.schema.shape.as_ref().filter(|_| can_change);
    declared.map(|shape| Bytes::copy_from_slice(shape.bytes())).unwrap_or_default()
}

/// The latest schemas on a topic, newest first. Their declarations keep the plans for decoding.
#[derive(Default)]
pub(super) struct KnownShapes(VecDeque<Schema>);

impl KnownShapes {
    /// Returns the schema and the body of a value.
    pub(super) fn open(&mut self, value: Published) -> Result<(Schema, Bytes), CodecError> {
        let (schema, body) = Envelope::from_bytes(value.envelope)?.into_parts();
        if value.shape.is_empty() {
            return Ok((schema, body));
        }
        let schema = Schema { shape: Some(Arc::new(Declaration::new(&value.shape))), ..schema };
        let known = self.0.iter().position(|known| *known == schema).and_then(|at| self.0.remove(at));
        let schema = known.unwrap_or(schema);
        self.0.push_front(schema.clone());
        self.0.truncate(MAX_SCHEMAS);
        Ok((schema, body))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declaration_is_reused_until_newer_ones_replace_it() {
        let mut known = KnownShapes::default();
        let mut open = |shape: u8| {
            let value = Published { shape: vec![shape].into(), ..published(&7u8).unwrap() };
            known.open(value).unwrap().0.shape.unwrap()
        };
        let first = open(0);
        for (others, is_kept) in [(MAX_SCHEMAS - 1, true), (MAX_SCHEMAS, false)] {
            for shape in 1..=others {
                open(shape as u8);
            }
            assert_eq!(Arc::ptr_eq(&first, &open(0)), is_kept);
        }
    }
}
