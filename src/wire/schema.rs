//! Declarations of the types of bodies, and explanations of failures that concern them.

use std::sync::Arc;

use bytes::Bytes;

use super::layout::{Form, UpTo, Wire, codes, layouts};
use super::primitives::{Fields, put_bytes, take_slice};
use super::{MAX_OVERHEAD, MAX_TAG, WireError};
use crate::codec::shape::{Declaration, MAX_SHAPE_SIZE};
use crate::codec::{Format, NAMED};

/// Maximum size of a frame that declares a schema, in bytes.
pub(crate) const MAX_DECLARATION: usize = 2 * MAX_SHAPE_SIZE + MAX_OVERHEAD;

/// Maximum length of the reason in an [`Explanation`], in bytes.
const MAX_REASON: usize = 900;

layouts! {
    /// Encoding of a message body.
    #[derive(Hash)]
    pub(crate) struct Schema {
        tag: String as UpTo<MAX_TAG>,
        version: u32,
        /// Oldest version whose readers can decode this body, if later versions only added fields at the end.
        readable_since: u32,
        codec: u8,
        /// Only sent in the form [`WithShapes`].
        shape: Option<Arc<Declaration>> as Omitted,
    }

    /// Data that many calls share: a method with the schema of its requests, or the schema of responses.
    pub(crate) struct CallSchema {
        method: String as UpTo<MAX_TAG>,
        schema: Schema,
        /// Only sent in the form [`WithShapes`].
        response: Option<Box<ExpectedResponse<Schema>>> as Omitted,
    }

    /// Failure of a call, with a text for the caller.
    pub(crate) struct Explanation { cause: Cause, reason: String as Printable }
}

codes! {
    /// Cause of a failure that has an [`Explanation`].
    pub(crate) enum Cause: "cause" {
        /// The handler did not run, because the types of both sides differ.
        Incompatible = 1,
        /// The handler ran, and its response cannot be encoded.
        Unencodable = 2,
        /// The handler ran, and one of its streams is incomplete.
        Interrupted = 3,
    }
}

/// Type as which a caller reads the response. The callee refuses a call whose response it could not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExpectedResponse<T> {
    pub(crate) kind: T,
    /// Whether the call can go to another callee, so that it is also refused for another tag or version. Other calls
    /// report these after the response has arrived.
    pub(crate) is_balanced: bool,
}

impl Schema {
    pub(crate) fn without_shape(&self) -> Self {
        Self { shape: None, ..self.clone() }
    }

    /// Returns a schema of an own type as version 0.1 declares it, with or without the mark for which readers do not guess.
    pub(crate) fn of_0_1(&self, is_strict: bool) -> Self {
        Self { shape: self.shape.as_ref().map(|shape| shape.of_0_1(is_strict).clone()), ..self.clone() }
    }

    #[inline]
    pub(crate) fn format(&self) -> Format {
        if self.codec == NAMED { Format::Named } else { Format::Compact }
    }

    /// Returns the size of the tag and the shape, in bytes.
    pub(crate) fn heap_size(&self) -> usize {
        self.tag.len() + self.shape.as_ref().map_or(0, |shape| size_of::<Declaration>() + shape.bytes().len())
    }
}

impl CallSchema {
    /// Returns whether the caller lacks the types, and needs named bodies. Only the command-line tool asks for them, after
    /// the callee has described the method.
    pub(crate) fn wants_names(&self) -> bool {
        self.response.as_ref().is_some_and(|response| response.kind.codec == NAMED)
    }

    /// Returns the schema of requests without an expected response, or of responses if `method` is empty.
    pub(crate) fn new(method: &str, schema: Schema) -> Self {
        Self { method: method.to_owned(), schema, response: None }
    }

    pub(crate) fn schemas(&self) -> impl Iterator<Item = &Schema> {
        std::iter::once(&self.schema).chain(self.response.as_ref().map(|response| &response.kind))
    }
}

/// Start of a reason. It is no [`Cause`], because version 0.1.6 rejects an unknown one.
const STOPPED: &str = "its node is stopping: ";

impl Explanation {
    /// Shortens a reason that is too long for a frame, and replaces its control characters.
    pub(crate) fn new(cause: Cause, reason: &str) -> Self {
        let mut reason = reason.replace(char::is_control, " ");
        reason.truncate(reason.floor_char_boundary(MAX_REASON));
        Self { cause, reason }
    }

    /// Explains a stream that the orderly stop of its node has cut short.
    pub(crate) fn stopped(reason: &str) -> Self {
        Self::new(Cause::Interrupted, &format!("{STOPPED}{reason}"))
    }

    /// Returns the reason that was passed to [`stopped`](Self::stopped).
    pub(crate) fn of_stop(&self) -> Option<&str> {
        self.reason.strip_prefix(STOPPED).filter(|_| self.cause == Cause::Interrupted)
    }
}

/// Text without control characters, so that a peer cannot forge lines in a log.
struct Printable;

impl Form<String> for Printable {
    fn put(text: &String, out: &mut impl Fields) {
        UpTo::<MAX_REASON>::put(text, out);
    }

    fn take(body: &mut Bytes) -> Result<String, WireError> {
        let text: String = UpTo::<MAX_REASON>::take(body)?;
        if text.contains(char::is_control) { Err(WireError::Value("reason")) } else { Ok(text) }
    }
}

/// A field without bytes.
struct Omitted;

impl<T> Form<Option<T>> for Omitted {
    fn put(_: &Option<T>, _: &mut impl Fields) {}

    fn take(_: &mut Bytes) -> Result<Option<T>, WireError> {
        Ok(None)
    }
}

impl Wire for Declaration {
    fn put(&self, out: &mut impl Fields) {
        put_bytes(out, self.bytes());
    }

    fn take(body: &mut Bytes) -> Result<Self, WireError> {
        let bytes = take_slice(body, MAX_SHAPE_SIZE)?;
        if bytes.is_empty() { Err(WireError::Value("shape")) } else { Ok(Self::new(&bytes)) }
    }
}

/// A schema at the end of a frame, followed by its shapes if it has any.
pub(super) struct WithShapes;

impl Form<Schema> for WithShapes {
    fn put(schema: &Schema, out: &mut impl Fields) {
        schema.put(out);
        if let Some(shape) = &schema.shape {
            shape.put(out);
        }
    }

    fn take(body: &mut Bytes) -> Result<Schema, WireError> {
        let schema = Schema::take(body)?;
        Ok(Schema { shape: if body.is_empty() { None } else { Some(Wire::take(body)?) }, ..schema })
    }
}

impl Form<CallSchema> for WithShapes {
    fn put(call_schema: &CallSchema, out: &mut impl Fields) {
        call_schema.put(out);
        if call_schema.schema.shape.is_some() || call_schema.response.is_some() {
            call_schema.schema.shape.put(out);
        }
        if let Some(response) = &call_schema.response {
            response.is_balanced.put(out);
            Self::put(&response.kind, out);
        }
    }

    fn take(body: &mut Bytes) -> Result<CallSchema, WireError> {
        let mut call_schema = CallSchema::take(body)?;
        if !body.is_empty() {
            call_schema.schema.shape = Wire::take(body)?;
        }
        if !body.is_empty() {
            let is_balanced = bool::take(body)?;
            call_schema.response = Some(Box::new(ExpectedResponse { is_balanced, kind: Self::take(body)? }));
        }
        Ok(call_schema)
    }
}
