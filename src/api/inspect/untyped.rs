//! Calls of a caller that lacks the types, which is the command-line tool.
//!
//! Requests and responses are named bodies, so the callee's own serde code reads and writes them. `V` is a type that holds
//! any value, such as `serde_json::Value`.
#![allow(missing_docs, reason = "the items are hidden")]

use std::sync::Mutex;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::page::{Page, PageRequest};
use crate::api::message::coder::{Coder, Sendable};
use crate::api::message::envelope::Envelope;
use crate::api::message::reading::Decoders;
use crate::api::node::handle::Node;
use crate::api::rpc::server::service::Client;
use crate::api::rpc::{Call, Method, StreamingCall};
use crate::codec::shape::form::{Field, Form};
use crate::codec::shape::{self, Plan, Shape};
use crate::codec::{self, BINCODE, Encoded, Format, NAMED, RAW, ReadBack, WantsNames};
use crate::error::{CodecError, ParseError};
use crate::id::NodeName;
use crate::session::calls::items::CallKind;
use crate::session::schemas::{OwnType, TypeInfo};
use crate::util::sync::lock;
use crate::wire::Schema;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, distribute_macros::Message)]
#[message(crate = crate, tag = "distribute.inspection.signature")]
pub struct Signature {
    pub name: String,
    pub streams_requests: bool,
    pub streams_responses: bool,
    pub request: ServedType,
    pub response: ServedType,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedType {
    pub tag: String,
    version: u32,
    codec: u8,
    /// Is empty if the type has none.
    shape: Bytes,
}

impl Signature {
    /// Lists the methods with a prefix.
    pub const LIST: Method<PageRequest, Page<Self>> = Method::new("distribute.inspection.signatures");

    pub(super) fn new(name: String, kind: CallKind, types: [TypeInfo; 2]) -> Self {
        let [request, response] = types.map(|own| ServedType::new(&own.schema));
        Self {
            name,
            streams_requests: kind.streams_requests(),
            streams_responses: kind.streams_responses(),
            request,
            response,
        }
    }

    pub fn call<V: Sendable>(&self, node: &Node, to: &NodeName, request: V) -> Result<Call<V, V>, ParseError> {
        let coders = (self.request.coder(), self.response.coder());
        Ok(Client::new(node, to).call_with(coders, Method::parse(&self.name)?, request))
    }

    pub fn call_stream<V: Sendable>(
        &self,
        node: &Node,
        to: &NodeName,
        request: V,
    ) -> Result<StreamingCall<V, V>, ParseError> {
        let coders = (self.request.coder(), self.response.coder());
        Ok(Client::new(node, to).call_stream_with(coders, Method::parse(&self.name)?, request))
    }
}

impl ServedType {
    fn new(schema: &Schema) -> Self {
        let shape = schema.shape.as_ref().map(|shape| Bytes::copy_from_slice(shape.bytes())).unwrap_or_default();
        Self { tag: schema.tag.clone(), version: schema.version, codec: schema.codec, shape }
    }

    pub fn form(&self) -> Form {
        self.form_at(&[])
    }

    /// Returns the form of an omitted part, given the positions of the members that lead to it.
    pub fn form_at(&self, positions: &[usize]) -> Form {
        match self.codec {
            RAW => Form::Scalar("bytes"),
            _ => Shape::decode(&self.shape).map_or(Form::Any, |shape| shape.form_at(positions)),
        }
    }

    /// Returns the arguments of a service. The request is the only one, or else a list of them.
    pub fn arguments(&self) -> Option<Vec<Field>> {
        Shape::decode(&self.shape).ok()?.argument_forms()
    }

    fn coder<V: Sendable>(&self) -> Coder<V> {
        let Self { ref tag, version, .. } = *self;
        let is_raw = self.codec == RAW;
        let codec = if is_raw { RAW } else { NAMED };
        let schema = Schema { tag: tag.clone(), version, readable_since: version, codec, shape: None };
        Coder {
            kind: type_with(schema),
            encode: if is_raw { |value| convert(value).map(Encoded::compact) } else { to_named },
            decode: Decoders { hot: |bytes, _| convert(bytes), cold: |cold, _| cold.read() },
            is_failure: |_| false,
        }
    }
}

/// Sessions identify types by their addresses, so each schema has one for the life of the process.
fn type_with(schema: Schema) -> TypeInfo {
    static TYPES: Mutex<Vec<TypeInfo>> = Mutex::new(Vec::new());
    let mut types = lock(&TYPES);
    if let Some(known) = types.iter().find(|known| known.schema == schema) {
        return known;
    }
    let new = &*Box::leak(Box::new(OwnType::new(schema, None)));
    types.push(new);
    new
}

fn to_named<V: Sendable>(value: V) -> Result<Encoded, CodecError> {
    let _format = WantsNames::new();
    Encoded::new(&value, &|out| codec::encode(&value, out), ReadBack::Always)
}

fn convert<T: Sendable>(value: impl Sendable) -> Result<T, CodecError> {
    read_named(&to_named(value)?.bytes)
}

/// Returns the named body of the value that a function puts into an envelope.
pub fn write_named(encode: impl FnOnce() -> Result<Envelope, CodecError>) -> Result<Bytes, CodecError> {
    let _format = WantsNames::new();
    Ok(encode()?.into_parts().1)
}

pub fn read_named<V: Sendable>(body: &[u8]) -> Result<V, CodecError> {
    read_with(None, Format::Named, body)
}

/// Reads an envelope of any type in the layout of its JSON. Fails for bincode whose shape is missing or has a hole.
pub fn read_untyped<V: Sendable>(envelope: &Envelope) -> Result<V, CodecError> {
    let Schema { codec, shape, .. } = envelope.schema();
    match (*codec, shape) {
        (RAW, _) => convert(envelope.body().clone()),
        (NAMED, _) => read_named(envelope.body()),
        (BINCODE, Some(shape)) => {
            let plan = Plan::describing(Shape::decode(shape.bytes())?);
            read_with(Some(&plan), Format::Compact, envelope.body())
        }
        (BINCODE, None) => Err(CodecError::malformed("it has no shape, so only its own type can read it")),
        (other, _) => Err(CodecError::UnknownCodec(other)),
    }
}

fn read_with<V: Sendable>(plan: Option<&Plan>, format: Format, body: &[u8]) -> Result<V, CodecError> {
    let mut value = None;
    shape::read(plan, format, body, &mut |cold| cold.read().map(|read| value = Some(read)))?;
    Ok(value.expect("the decoder has succeeded"))
}
