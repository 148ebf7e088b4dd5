//! Bodies apart from their [envelopes](Envelope), for feeds. Many values share a header, and none is stored.

use std::any::type_name;

use bytes::Bytes;

use super::envelope::Envelope;
use super::types::{self, Message, named, read_back, type_info};
use crate::api::node::handle::Node;
use crate::codec::{self, Format};
use crate::error::CodecError;
use crate::shared::with_decoding_node;
use crate::util::buffers::{self, MAX_SCRATCH};

/// The headers of [`Envelope::new`] for one type.
#[derive(Debug)]
pub struct BodyEncoder {
    compact: Envelope,
    named: Envelope,
    needs_names: bool,
}

impl BodyEncoder {
    /// Creates the encoder of a type.
    pub fn new<M: Message>() -> Self {
        let header = |format| {
            let schema = type_info::<M>().in_format(format).schema.clone();
            // Feeds compare headers. With AVX-512, `memcmp` is slow for the dangling pointer of `Bytes::new`.
            Envelope::from_parts(schema, Bytes::from_static(&b" "[..0]))
        };
        Self {
            compact: header(Format::Compact),
            named: header(Format::Named),
            needs_names: type_info::<M>().needs_names(),
        }
    }

    /// Passes the header and the body of a value of that type to a function. Like a send, it follows [`Message::READ_BACK`].
    pub fn encode<M: Message, R>(&self, value: &M, then: impl FnOnce(&Envelope, &[u8]) -> R) -> Result<R, CodecError> {
        if let Some(body) = value.shared_body() {
            return Ok(then(&self.compact, body));
        }
        let mut body = buffers::take_scratch();
        let format = match self.needs_names && codec::encode_named(value, &mut body) {
            true => Ok(Format::Named),
            false => codec::encode_with(value, &mut body, M::encode, read_back::<M>()),
        };
        let header = match format {
            Ok(Format::Compact) => &self.compact,
            Ok(Format::Named) => &self.named,
            Err(error) => return Err(named(type_name::<M>(), error)),
        };
        let result = then(header, &body);
        if body.len() > MAX_SCRATCH {
            buffers::recycle(body);
        } else {
            buffers::keep_scratch(body);
        }
        Ok(result)
    }
}

/// Like [`Envelope::decode_on`], with another body.
#[inline]
pub fn decode_body<M: Message>(header: &Envelope, body: Bytes, node: &Node) -> Result<M, CodecError> {
    with_decoding_node(node.shared(), || types::decode(header.schema(), body))
}
