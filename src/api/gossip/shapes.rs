//! The shapes of publications.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use crate::api::message::envelope::Envelope;
use crate::api::message::types::{Message, type_info};
use crate::codec::shape::Declaration;
use crate::error::CodecError;
use crate::id::NodeId;
use crate::session::schemas::TypeInfo;
use crate::wire::Schema;
use crate::wire::membership::Published;

/// Maximum number of schemas that a subscription keeps with their plans.
const MAX_SCHEMAS: usize = 8;

/// Maximum number of publishers that it keeps for each.
const MAX_PUBLISHERS: usize = 1024;

pub(super) fn published<M: Message>(value: &M, is_strict: bool) -> Result<Published, CodecError> {
    Ok(Published { envelope: Envelope::new(value)?.to_bytes(), shape: shape_of(type_info::<M>(), is_strict) })
}

fn shape_of(kind: TypeInfo, is_strict: bool) -> Bytes {
    // The tag of a standard type determines its shape.
    let can_change = kind.shape.as_ref().is_some_and(|own| own.shape.has_message());
    let declared = kind.schema.marked(is_strict).shape.filter(|_| can_change);
    declared.map(|shape| Bytes::copy_from_slice(shape.bytes())).unwrap_or_default()
}

/// The latest schemas on a topic, with their publishers.
#[derive(Default)]
pub(super) struct KnownShapes(VecDeque<(Schema, HashSet<NodeId>)>);

impl KnownShapes {
    /// Returns the schema and the body of a value. If an older node has forwarded it without its shape, an earlier value of
    /// the same publisher supplies that.
    pub(super) fn open(&mut self, from: &NodeId, value: Published) -> Result<(Schema, Bytes), CodecError> {
        let (schema, body) = Envelope::from_bytes(value.envelope)?.into_parts();
        if value.shape.is_empty() {
            let known =
                self.0.iter().find(|(known, publishers)| publishers.contains(from) && known.without_shape() == schema);
            return Ok((known.map_or(schema, |(known, _)| known.clone()), body));
        }
        let schema = Schema { shape: Some(Arc::new(Declaration::new(&value.shape))), ..schema };
        let known = self.0.iter().position(|(known, _)| *known == schema).and_then(|at| self.0.remove(at));
        let (schema, mut publishers) = known.unwrap_or_else(|| (schema, HashSet::new()));
        if publishers.len() == MAX_PUBLISHERS {
            publishers.clear();
        }
        publishers.insert(from.clone());
        self.0.push_front((schema.clone(), publishers));
        self.0.truncate(MAX_SCHEMAS);
        Ok((schema, body))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publisher_supplies_a_dropped_shape_until_newer_ones_replace_it() {
        let mut known = KnownShapes::default();
        let mut open = |generation: usize, shape: &[u8]| {
            let from = NodeId::new("a@h:1".parse().unwrap(), generation as u64);
            let value = Published { shape: Bytes::copy_from_slice(shape), ..published(&7u8, false).unwrap() };
            known.open(&from, value).unwrap().0.shape.map(|shape| shape.bytes().to_vec())
        };
        for generation in 1..=MAX_SCHEMAS {
            assert_eq!(open(generation, &[]), None);
            open(generation, &[generation as u8]);
            assert_eq!(open(1, &[]), Some(vec![1]));
        }
        for generation in 1..=MAX_PUBLISHERS {
            open(generation + 100, &[99]);
        }
        assert_eq!(open(1, &[]), None);
        assert_eq!(open(101, &[]), Some(vec![99]));
        open(1, &[99]);
        assert_eq!(open(101, &[]), None);
    }
}
