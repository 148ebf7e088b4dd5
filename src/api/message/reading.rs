//! Decides whether and how bodies with one schema are read as the type of another.

use bytes::Bytes;

use super::guesses;
use crate::codec::shape::{self, Decode, Pairing, Plan, Role, Scope, Shape, UNTAGGED, Upgrades, tags_match};
use crate::codec::{BINCODE, Cold, Encoded, Format, NAMED, Stop};
use crate::error::CodecError;
use crate::session::schemas::TypeInfo;
use crate::wire::{ExpectedResponse, Schema};

/// The two decoders of a type. Both get the version of the body.
pub(crate) struct Decoders<T> {
    pub(crate) hot: fn(Bytes, u32) -> Result<T, CodecError>,
    pub(crate) cold: fn(&mut Cold<'_, '_>, u32) -> Result<T, Stop>,
}

impl<T> Clone for Decoders<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Decoders<T> {}

/// Decodes a body and keeps the value, so that its callers need no type parameter.
pub(crate) trait Slot {
    fn hot(&mut self, body: Bytes, version: u32) -> Result<(), CodecError>;

    fn cold(&mut self, cold: &mut Cold<'_, '_>, version: u32) -> Result<(), Stop>;
}

struct TypedSlot<T> {
    decoders: Decoders<T>,
    value: Option<T>,
}

impl<T> TypedSlot<T> {
    #[inline(never)]
    fn set(&mut self, value: T) {
        self.value = Some(value);
    }
}

impl<T> Slot for TypedSlot<T> {
    fn hot(&mut self, body: Bytes, version: u32) -> Result<(), CodecError> {
        (self.decoders.hot)(body, version).map(|value| self.set(value))
    }

    fn cold(&mut self, cold: &mut Cold<'_, '_>, version: u32) -> Result<(), Stop> {
        (self.decoders.cold)(cold, version).map(|value| self.set(value))
    }
}

impl<T> Decoders<T> {
    /// Returns the value that `fill` decodes into a slot.
    #[inline]
    pub(crate) fn run<E>(self, fill: impl FnOnce(&mut dyn Slot) -> Result<(), E>) -> Result<T, E> {
        let mut slot = TypedSlot { decoders: self, value: None };
        fill(&mut slot)?;
        Ok(slot.value.expect("a decoder that succeeds fills its slot"))
    }
}

/// Way in which an own type reads the bodies of one sender.
#[derive(Clone, Copy)]
pub(crate) struct Reading<'a> {
    pub(super) plan: Option<&'a Plan>,
    pub(super) format: Format,
    /// Version with which the body is decoded.
    pub(super) version: u32,
}

impl<'a> Reading<'a> {
    /// # Errors
    /// The reason why no body with this schema can be read.
    pub(crate) fn of(sent: &'a Schema, own: TypeInfo) -> Result<Self, CodecError> {
        let format = sent.format();
        let (Some(declaration), Some(shape)) = (&sent.shape, &own.shape) else {
            return check_schema(sent, &own.schema).map(|()| Self { plan: None, format, version: sent.version });
        };
        let compared = declaration.compared(Role::Reader(own.address()), || {
            if is_own(sent, &own.in_format(format).schema) {
                return Ok(None);
            }
            compare((sent, Shape::decode(declaration.bytes())), (&own.schema, Ok(&shape.shape)), &shape.upgrades)
                .map(Some)
        });
        let plan = compared.as_ref().map_err(Clone::clone)?.as_ref();
        Ok(Self { plan, format, version: plan.and_then(|plan| plan.version).unwrap_or(own.schema.version) })
    }

    /// Returns the version for the hot decoder, if it needs no help.
    pub(crate) fn hot_version(self) -> Option<u32> {
        (self.plan.is_none() && self.format == Format::Compact).then_some(self.version)
    }

    pub(crate) fn decode(self, body: Bytes, slot: &mut dyn Slot) -> Result<(), CodecError> {
        if let Some(version) = self.hot_version() {
            return slot.hot(body, version);
        }
        let mut hot_error = None;
        if self.start() {
            match slot.hot(body.clone(), self.version) {
                Err(error @ (CodecError::Malformed(_) | CodecError::TrailingBytes(_))) => hot_error = Some(error),
                decoded => return decoded,
            }
        }
        self.read_cold(&body, hot_error, &mut |cold| slot.cold(cold, self.version))
    }

    /// Reports the guesses of the plan. Returns whether the hot decoder reads the body.
    fn start(self) -> bool {
        let Some(plan) = self.plan else { return false };
        if plan.has_guesses(self.format) {
            guesses::report(plan);
        }
        plan.is_positional && self.format == Format::Compact
    }

    /// After an error of the hot decoder, the cold one names the place, or lets the type replace a value that does not fit.
    fn read_cold(self, body: &[u8], hot_error: Option<CodecError>, decode: Decode<'_>) -> Result<(), CodecError> {
        match (shape::read(self.plan, self.format, body, decode), hot_error) {
            (result @ Err(CodecError::Mismatch { .. }), _) | (result, None) => result,
            (Ok(()), _) if !self.plan.is_some_and(Plan::is_copy) => Ok(()),
            (_, Some(error)) => Err(error),
        }
    }
}

/// Returns whether a schema is that of an own type, from this version of the library or from 0.1.
fn is_own(sent: &Schema, own: &Schema) -> bool {
    sent == own || *sent == own.of_0_1(true) || *sent == own.of_0_1(false)
}

/// Decodes a body as an own type, after checking its schema.
pub(crate) fn read(sent: &Schema, own: TypeInfo, body: Bytes, slot: &mut dyn Slot) -> Result<(), CodecError> {
    if sent.codec != NAMED && sent.shape.as_ref().is_some_and(|shape| shape.is_known_as(Role::Reader(own.address()))) {
        return slot.hot(body, sent.version);
    }
    Reading::of(sent, own)?.decode(body, slot)
}

/// Returns the text of an error for a log, without values.
pub(crate) fn cause(error: &CodecError) -> String {
    match error {
        CodecError::Malformed(_) | CodecError::Encode(_) | CodecError::Tag { .. } => error.kind().to_owned(),
        error => error.to_string(),
    }
}

/// A body that an own type has not read.
pub(crate) struct Unread<'a> {
    pub(crate) sent: &'a Schema,
    pub(crate) own: TypeInfo,
    pub(crate) body: &'a [u8],
    pub(crate) slot: &'a mut dyn Slot,
}

impl Unread<'_> {
    /// Returns the cause for a log, without values. It may decode the body again.
    #[cold]
    pub(crate) fn cause(&mut self, error: &CodecError) -> String {
        let path = matches!(error, CodecError::Malformed(_)).then(|| self.path()).flatten();
        path.map_or_else(|| cause(error), |path| format!("{path}: {}", cause(error)))
    }

    fn path(&mut self) -> Option<String> {
        let Self { sent, own, body, .. } = *self;
        let Reading { format, version, .. } = Reading::of(sent, own).ok()?;
        let reader = own.shape.as_ref()?;
        let declaration =
            sent.shape.as_ref().or_else(|| own.schema.shape.as_ref().filter(|_| sent.version == own.schema.version));
        let writer = Shape::decode(declaration?.bytes());
        let plan = compare((sent, writer), (&own.schema, Ok(&reader.shape)), &reader.upgrades).ok()?;
        shape::locate(plan, format, body, &mut |cold| self.slot.cold(cold, version))
    }
}

/// Decodes a body that this process has encoded.
pub(super) fn read_own(own: TypeInfo, body: Encoded, slot: &mut dyn Slot) -> Result<(), CodecError> {
    read(&own.in_format(body.format).schema, own, body.bytes, slot)
}

/// Returns an error if an own type can read none of the bodies with a schema.
pub(crate) fn check_items(sent: &Schema, own: TypeInfo) -> Result<(), CodecError> {
    Reading::of(sent, own)?.plan.and_then(|plan| plan.faults(Scope::Certain).next()).map_or(Ok(()), Err)
}

/// Returns an error if a caller can read none of the responses of an own type, apart from `Err`.
#[inline]
pub(crate) fn check_response(expected: &ExpectedResponse<Schema>, own: TypeInfo) -> Result<(), CodecError> {
    let is_known = expected.kind.shape.as_ref().is_some_and(|shape| shape.is_known_as(Role::Writer(own.address())));
    if is_known { Ok(()) } else { compare_response(expected, own) }
}

fn compare_response(expected: &ExpectedResponse<Schema>, own: TypeInfo) -> Result<(), CodecError> {
    let checked = match (&expected.kind.shape, &own.shape) {
        (Some(declaration), Some(shape)) => {
            let compared = declaration.compared(Role::Writer(own.address()), || {
                if is_own(&expected.kind, &own.schema) {
                    return Ok(None);
                }
                let writer = Ok(shape.shape.clone());
                let reader = Shape::decode(declaration.bytes());
                let reader = reader.as_ref().map_err(Clone::clone);
                let plan = compare((&own.schema, writer), (&expected.kind, reader), &Upgrades::new())?;
                plan.faults(Scope::Certain).next().map_or(Ok(None), Err)
            });
            compared.as_ref().map(drop).map_err(Clone::clone)
        }
        _ if expected.is_balanced => check_schema(&own.schema, &expected.kind),
        _ => Ok(()),
    };
    checked.or_else(|error| {
        if expected.is_balanced || matches!(error, CodecError::Mismatch { .. }) { Err(error) } else { Ok(()) }
    })
}

/// Plans how a type with a shape reads another. The error of a shape counts only if their tags allow reading.
pub(super) fn compare(
    (sent, writer): (&Schema, Result<Shape, CodecError>),
    (own, reader): (&Schema, Result<&Shape, CodecError>),
    upgrades: &Upgrades,
) -> Result<Plan, CodecError> {
    let has_same_tag = sent.tag == own.tag;
    let counts = [writer.as_ref().ok(), reader.as_ref().ok().copied()].map(|shape| shape?.argument_count());
    let pairing = match counts {
        [Some(1), Some(1)] => Pairing::Types,
        // A tuple that was one argument has become several ones, or the reverse.
        [Some(sent), Some(taken)] if sent != taken && has_same_tag && own.tag != UNTAGGED => Pairing::Types,
        [Some(_), Some(_)] => Pairing::Arguments,
        _ => Pairing::Types,
    };
    if pairing == Pairing::Types && !tags_match(&sent.tag, &own.tag) {
        return Err(other_tag(sent, own));
    }
    check_codec(sent, own)?;
    match Plan::new(writer?, reader?, upgrades, pairing)? {
        plan if pairing == Pairing::Arguments && !has_same_tag && plan.refuses_root() => Err(other_tag(sent, own)),
        plan => Ok(plan),
    }
}

/// Checks that bodies can be decoded without a plan, if one of the two types has no shape.
pub(super) fn check_schema(sent: &Schema, own: &Schema) -> Result<(), CodecError> {
    if sent.tag != own.tag {
        return Err(other_tag(sent, own));
    }
    check_codec(sent, own)?;
    if sent.version > own.version && sent.readable_since > own.version {
        return Err(CodecError::Version { expected: own.version, found: sent.version });
    }
    Ok(())
}

fn check_codec(sent: &Schema, own: &Schema) -> Result<(), CodecError> {
    let is_readable = sent.codec == own.codec || (sent.codec, own.codec) == (NAMED, BINCODE);
    if is_readable { Ok(()) } else { Err(CodecError::UnknownCodec(sent.codec)) }
}

fn other_tag(sent: &Schema, own: &Schema) -> CodecError {
    CodecError::Tag { expected: own.tag.clone(), found: sent.tag.clone() }
}

/// Reason why a request was not decoded, as its caller receives it.
pub(crate) enum Refusal {
    /// It has another tag, version or codec.
    OtherType,
    Incompatible(String),
    Malformed,
}

impl Refusal {
    pub(crate) fn of(error: &CodecError, sent: &Schema, own: TypeInfo) -> Self {
        match error {
            CodecError::Mismatch { .. } => Self::Incompatible(error.to_string()),
            CodecError::Version { .. } if sent.version != own.schema.version => Self::OtherType,
            // The same errors may concern a value inside a request of the right type.
            CodecError::Tag { .. } | CodecError::UnknownCodec(_) | CodecError::Version { .. }
                if Reading::of(sent, own).is_err() =>
            {
                Self::OtherType
            }
            _ => Self::Malformed,
        }
    }
}
