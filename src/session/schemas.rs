//! Schemas and methods that calls refer to by number.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use crate::codec::shape::OwnShape;
use crate::codec::{Format, NAMED};
use crate::id::BySerial;
use crate::session::lane::Direction;
use crate::wire::{CallHeader, CallSchema, CallSchemaRef, CloseCode, ExpectedResponse, Schema};

/// Maximum number of call schemas that each side may declare in one session. Further calls carry their schema in full,
/// but without shapes.
pub(super) const MAX_CALL_SCHEMAS: u64 = 4096;

/// Type of this program. Each one is described once, and identified by its address.
pub(crate) type TypeInfo = &'static OwnType;

pub(crate) struct OwnType {
    pub(crate) schema: Schema,
    pub(crate) shape: Option<OwnShape>,
    /// The type with the codec of the other format.
    twin: OnceLock<TypeInfo>,
}

impl fmt::Debug for OwnType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.schema.fmt(f)
    }
}

impl OwnType {
    pub(crate) fn new(schema: Schema, shape: Option<OwnShape>) -> Self {
        Self { schema, shape, twin: OnceLock::new() }
    }

    /// Returns whether its values are written as named bodies, although it reads their bincode.
    #[inline]
    pub(crate) fn needs_names(&self) -> bool {
        self.shape.as_ref().is_some_and(|own| own.needs_names)
    }

    /// Returns the type as which a body of this format is declared. That of named bodies is not for reading.
    #[inline]
    pub(crate) fn in_format(&'static self, format: Format) -> TypeInfo {
        if format == self.schema.format() { self } else { self.twin() }
    }

    #[cold]
    fn twin(&'static self) -> TypeInfo {
        self.twin.get_or_init(|| {
            let schema = Schema { codec: NAMED, ..self.schema.clone() };
            Box::leak(Box::new(Self { schema, shape: None, twin: self.into() }))
        })
    }

    pub(crate) fn address(&'static self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    pub(crate) fn call_schema(&self, usage: Usage<'_>) -> CallSchema {
        let Usage::Request { method, response } = usage else { return CallSchema::new("", self.schema.clone()) };
        let response =
            response.map(|it| ExpectedResponse { kind: it.kind.schema.clone(), is_balanced: it.is_balanced });
        CallSchema { response: response.map(Box::new), ..CallSchema::new(method, self.schema.clone()) }
    }
}

/// Use of a type in a call.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Usage<'a> {
    /// `response` is present if the caller waits for one.
    Request {
        method: &'a str,
        response: Option<ExpectedResponse<TypeInfo>>,
    },
    Response,
}

impl Usage<'_> {
    pub(super) fn direction(self) -> Direction {
        if matches!(self, Self::Request { .. }) { Direction::Request } else { Direction::Response }
    }
}

/// Addresses of the types of a request and its response.
type RequestKey = (usize, Option<(usize, bool)>);

/// Schemas and methods that this node has declared in a session.
#[derive(Debug, Default)]
pub(crate) struct SentSchemas {
    list: Vec<CallSchema>,
    /// Size of all declarations, in bytes.
    pub(super) size: u64,
    /// Numbers of the schemas of requests, by method.
    requests: BTreeMap<String, Vec<(RequestKey, u64)>>,
    responses: BTreeMap<usize, u64>,
}

impl SentSchemas {
    /// Returns the reference to the schema of a type.
    pub(super) fn refer(&mut self, usage: Usage<'_>, kind: TypeInfo) -> CallSchemaRef {
        let key = |response: Option<ExpectedResponse<TypeInfo>>| {
            (kind.address(), response.map(|response| (response.kind.address(), response.is_balanced)))
        };
        let known = match usage {
            Usage::Response => self.responses.get(&kind.address()),
            Usage::Request { method, response } => {
                self.requests.get(method).and_then(|known| Some(&known.iter().find(|(it, _)| *it == key(response))?.1))
            }
        };
        if let Some(number) = known {
            return CallSchemaRef::Indexed(*number);
        }
        let call_schema = kind.call_schema(usage);
        let number = self.list.len() as u64 + 1;
        if number > MAX_CALL_SCHEMAS {
            return CallSchemaRef::Literal(Box::new(call_schema));
        }
        self.list.push(call_schema);
        self.size += self.declaration(&CallSchemaRef::Indexed(number)).len() as u64;
        match usage {
            Usage::Response => _ = self.responses.insert(kind.address(), number),
            Usage::Request { method, response } => {
                self.requests.entry(method.to_owned()).or_default().push((key(response), number));
            }
        }
        CallSchemaRef::Indexed(number)
    }

    /// Writes the declarations that a stream does not have yet. `declared` is the number that it has.
    pub(crate) fn declare(&self, declared: &mut usize, out: &mut Vec<u8>) {
        for (at, call_schema) in self.list.iter().enumerate().skip(*declared) {
            CallHeader::Schema { number: at as u64 + 1, call_schema: call_schema.clone() }.put(out, 0);
        }
        *declared = self.list.len();
    }

    /// Returns the frames that a new stream needs before it refers to a schema.
    pub(super) fn declaration(&self, call_schema: &CallSchemaRef) -> Vec<u8> {
        let mut out = Vec::new();
        if let CallSchemaRef::Indexed(number) = call_schema {
            let call_schema = self.list[*number as usize - 1].clone();
            CallHeader::Schema { number: *number, call_schema }.put(&mut out, 0);
        }
        out
    }
}

/// Schemas and methods that the peer has declared on one stream. Their numbers are at most [`MAX_CALL_SCHEMAS`], so
/// the peer cannot choose many with one hash.
#[derive(Debug, Default)]
pub(crate) struct PeerSchemas(BySerial<Arc<CallSchema>>);

impl PeerSchemas {
    /// Returns the schema that a call frame refers to.
    pub(crate) fn read(&self, call_schema: CallSchemaRef) -> Result<Arc<CallSchema>, CloseCode> {
        match call_schema {
            CallSchemaRef::Literal(call_schema) => Ok(Arc::new(*call_schema)),
            CallSchemaRef::Indexed(number) => self.0.get(&number).cloned().ok_or(CloseCode::PROTOCOL_VIOLATION),
        }
    }

    /// Returns the schema of a streamed item. Its stream declares one schema, whose shape also applies to named bodies.
    pub(crate) fn read_for_item(&self, call_schema: CallSchemaRef) -> Result<Arc<CallSchema>, CloseCode> {
        if let CallSchemaRef::Literal(literal) = &call_schema
            && literal.schema.format() == Format::Named
            && let Some(declared) = self.0.values().next().filter(|_| self.0.len() == 1)
        {
            return Ok(Arc::new(CallSchema::new("", Schema { codec: NAMED, ..declared.schema.clone() })));
        }
        self.read(call_schema)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a schema that the peer has declared on this stream.
    pub(super) fn add(&mut self, number: u64, schema: Arc<CallSchema>) {
        self.0.insert(number, schema);
    }
}
