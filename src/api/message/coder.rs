//! Encoding of requests and responses, which may be messages or other types that implement the traits of serde.
//!
//! A blanket implementation of [`Message`] would conflict with all others. Instead, the macros choose between two
//! functions for each concrete type, with a [`Probe`], and calls carry the result as a [`Coder`].

use std::any::{TypeId, type_name};
use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::reading::Decoders;
use super::types::{Message, body, decoders, known_type, named, own_type, type_info};
use crate::codec::shape::{Argument, Describe, Layout, MessageLayout, Trace, UNTAGGED};
use crate::codec::{self, BINCODE, Encoded, ReadBack};
use crate::error::CodecError;
use crate::session::calls::EncodedValue;
use crate::session::schemas::TypeInfo;
use crate::wire::Schema;

/// Encodes and decodes the requests or responses of one type.
#[doc(hidden)]
pub struct Coder<T> {
    pub(crate) kind: TypeInfo,
    pub(crate) encode: fn(T) -> Result<Encoded, CodecError>,
    pub(crate) decode: Decoders<T>,
    pub(crate) is_failure: IsFailure<T>,
}

/// Returns whether a response reports a failure.
type IsFailure<T> = fn(&T) -> bool;

/// Name, tag and layout of an argument.
pub(crate) type NamedArgument = (&'static str, Cow<'static, str>, Describe);

impl<M: Message> Coder<M> {
    pub fn of() -> Self {
        let kind = type_info::<M>();
        let encode = if kind.needs_names() { |value| body(&value) } else { M::into_body };
        Self { kind, encode, decode: decoders(), is_failure: M::is_failure }
    }
}

impl<T> Coder<T> {
    /// Adds the names of the arguments that a request consists of. `key` is a type that only this method uses.
    pub fn with_arguments(self, key: TypeId, arguments: fn() -> Vec<NamedArgument>) -> Self {
        Self { kind: with_arguments(self.kind, key, arguments), ..self }
    }

    /// Sets the function that recognizes responses which report a failure, if there is one.
    pub fn with_failures(self, is_failure: Option<IsFailure<T>>) -> Self {
        Self { is_failure: is_failure.unwrap_or(self.is_failure), ..self }
    }

    #[inline]
    pub(crate) fn encode(&self, value: T) -> Result<EncodedValue, CodecError> {
        with_type(self.kind, type_name::<T>(), (self.encode)(value))
    }
}

fn with_type(kind: TypeInfo, type_name: &str, body: Result<Encoded, CodecError>) -> Result<EncodedValue, CodecError> {
    let Encoded { format, bytes } = body.map_err(|error| named(type_name, error))?;
    Ok(EncodedValue { kind: kind.in_format(format), body: bytes, response: None })
}

fn with_arguments(request: TypeInfo, key: TypeId, arguments: fn() -> Vec<NamedArgument>) -> TypeInfo {
    // An only argument may have an encoding of its own.
    if request.shape.is_none() {
        return request;
    }
    known_type(key, &|| {
        let arguments = arguments();
        let layout = match &arguments[..] {
            [(.., layout)] => layout(),
            all => Layout::Tuple(all.iter().map(|(.., layout)| *layout).collect()),
        };
        let named =
            arguments.into_iter().map(|(name, tag, _)| Argument { name: name.to_owned(), tag: tag.into_owned() });
        own_type(request.schema.clone(), Some(layout), Some(named.collect()))
    })
}

impl<T> Clone for Coder<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Coder<T> {}

impl<T> fmt::Debug for Coder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Coder").field(&self.kind.schema.tag).finish()
    }
}

/// Functions for a concrete type. The compiler takes an inherent function if its bounds hold, and else uses
/// [`Fallback`].
#[doc(hidden)]
#[derive(Debug)]
pub struct Probe<T: ?Sized>(PhantomData<T>);

/// Messages that may occur within a type.
pub(crate) type Nested = fn() -> Vec<Option<Describe>>;

impl<M: Message> Probe<M> {
    pub fn message() -> Option<Describe> {
        Some(M::layout)
    }

    pub fn tag() -> Cow<'static, str> {
        M::tag()
    }

    pub fn layout(_: Nested) -> Layout {
        M::layout()
    }

    pub fn coder(_: Describe) -> Coder<M> {
        Coder::of()
    }
}

impl<T, E> Probe<Result<T, E>> {
    pub fn is_error() -> Option<IsFailure<Result<T, E>>> {
        Some(Result::is_err)
    }
}

/// Functions of a [`Probe`] for other types.
#[doc(hidden)]
pub trait Fallback<T: ?Sized> {
    fn message() -> Option<Describe> {
        None
    }

    fn tag() -> Cow<'static, str> {
        UNTAGGED.into()
    }

    fn layout(nested: Nested) -> Layout
    where
        T: Sendable,
    {
        Layout::Message(Box::new(MessageLayout::new(TypeId::of::<T>(), Some(Trace::of::<T>())))).with_nested(nested)
    }

    fn coder(layout: Describe) -> Coder<T>
    where
        T: Sendable,
    {
        let kind = untagged(TypeId::of::<Probe<T>>(), layout);
        let encode = match kind.needs_names() {
            true => |value: T| Encoded::named(&value).map_or_else(|| untagged_body(value), Ok),
            false => untagged_body,
        };
        let decode = Decoders { hot: |body, version| codec::decode(&body, version == 1), cold: |cold, _| cold.read() };
        Coder { kind, encode, decode, is_failure: |_| false }
    }

    fn is_error() -> Option<IsFailure<T>> {
        None
    }
}

impl<T: ?Sized> Fallback<T> for Probe<T> {}

fn untagged_body<T: Sendable>(value: T) -> Result<Encoded, CodecError> {
    Encoded::new(&value, &|out| codec::encode(&value, out), ReadBack::Always)
}

fn untagged(key: TypeId, layout: Describe) -> TypeInfo {
    known_type(key, &|| {
        let schema = Schema { tag: UNTAGGED.to_owned(), version: 1, readable_since: 1, codec: BINCODE, shape: None };
        own_type(schema, Some(layout()), None)
    })
}

/// Types that services and actors can take and return.
#[doc(hidden)]
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be sent between nodes",
    note = "for a type of your own, use `#[derive(Serialize, Deserialize, distribute::Message)]`",
    note = "in place of `anyhow::Error` or `Box<dyn Error>`, use `String` or such a type, which may contain a `CallError`",
    note = "in an actor or an entity, move a helper to another `impl` block"
)]
pub trait Sendable: Serialize + DeserializeOwned + Send + 'static {}

#[diagnostic::do_not_recommend]
impl<T: Serialize + DeserializeOwned + Send + 'static> Sendable for T {}
