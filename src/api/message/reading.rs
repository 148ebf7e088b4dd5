//! Decides whether and how bodies with one schema are read as the type of another.

use bytes::Bytes;

use crate::codec::shape::{Pairing, Plan, Role, Scope, Shape, UNTAGGED, Upgrades, tags_match};
use crate::error::CodecError;
use crate::session::schemas::TypeInfo;
use crate::wire::{ExpectedResponse, Schema};

/// Way in which an own type reads the bodies of one sender.
#[derive(Clone, Copy)]
pub(crate) struct Reading<'a> {
    plan: Option<&'a Plan>,
    /// Version with which the body is decoded.
    version: u32,
}

impl<'a> Reading<'a> {
    /// # Errors
    /// The reason why no body with this schema can be read.
    pub(crate) fn of(sent: &'a Schema, own: TypeInfo) -> Result<Self, CodecError> {
        let (Some(declaration), Some(shape)) = (&sent.shape, &own.shape) else {
            return check_schema(sent, &own.schema).map(|()| Self { plan: None, version: sent.version });
        };
        let compared = declaration.compared(Role::Reader(own.address()), || {
            if *sent == own.schema {
                return Ok(None);
            }
            compare((sent, Shape::decode(declaration.bytes())), (&own.schema, Ok(&shape.shape)), &shape.upgrades)
                .map(Some)
        });
        let plan = compared.as_ref().map_err(Clone::clone)?.as_ref();
        Ok(Self { plan, version: plan.and_then(|plan| plan.version).unwrap_or(own.schema.version) })
    }

    /// Returns the version for the decoder, if bodies are passed to it unchanged.
    pub(crate) fn untranslated_version(self) -> Option<u32> {
        self.plan.is_none().then_some(self.version)
    }

    #[inline]
    pub(crate) fn decode<T>(
        self,
        body: Bytes,
        decode: impl FnOnce(Bytes, u32) -> Result<T, CodecError>,
    ) -> Result<T, CodecError> {
        let (body, untranslated) = match self.plan {
            None => (body, None),
            Some(plan) if plan.is_positional => (body.clone(), Some((plan, body))),
            Some(plan) => (plan.translate(&body)?.into(), None),
        };
        decode(body, self.version).map_err(|error| explained(error, untranslated))
    }
}

/// Decodes a body as an own type, after checking its schema.
#[inline]
pub(super) fn read<T>(
    sent: &Schema,
    own: TypeInfo,
    body: Bytes,
    decode: fn(Bytes, u32) -> Result<T, CodecError>,
) -> Result<T, CodecError> {
    if sent.shape.as_ref().is_some_and(|shape| shape.is_known_as(Role::Reader(own.address()))) {
        return decode(body, sent.version);
    }
    Reading::of(sent, own)?.decode(body, decode)
}

/// Replaces the error of a decoder by that of the translation, which names the place.
#[cold]
fn explained(error: CodecError, untranslated: Option<(&Plan, Bytes)>) -> CodecError {
    match untranslated.map(|(plan, body)| plan.translate(&body)) {
        Some(Err(mismatch @ CodecError::Mismatch { .. })) if matches!(error, CodecError::Malformed(_)) => mismatch,
        _ => error,
    }
}

/// Returns an error if an own type can read none of the bodies with a schema.
pub(crate) fn check_items(sent: &Schema, own: TypeInfo) -> Result<(), CodecError> {
    Reading::of(sent, own)?.plan.and_then(|plan| plan.faults(Scope::Certain).pop()).map_or(Ok(()), Err)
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
                if expected.kind == own.schema {
                    return Ok(None);
                }
                let read = Shape::decode(declaration.bytes());
                let (writer, reader) = ((&own.schema, Ok(shape.shape.clone())), read.as_ref().map_err(Clone::clone));
                let plan = compare(writer, (&expected.kind, reader), &Upgrades::new())?;
                plan.faults(Scope::Certain).pop().map_or(Ok(None), Err)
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

/// Plans the translation between two types with shapes. The error of a shape counts only if their tags allow reading.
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
    if sent.codec != own.codec {
        return Err(CodecError::UnknownCodec(sent.codec));
    }
    match Plan::new(writer?, reader?, upgrades, pairing)? {
        plan if pairing == Pairing::Arguments && !has_same_tag && plan.refuses_root() => Err(other_tag(sent, own)),
        plan => Ok(plan),
    }
}

/// Checks that bodies can be decoded by position, if one of the two types has no shape.
pub(super) fn check_schema(sent: &Schema, own: &Schema) -> Result<(), CodecError> {
    if sent.tag != own.tag {
        return Err(other_tag(sent, own));
    }
    if sent.codec != own.codec {
        return Err(CodecError::UnknownCodec(sent.codec));
    }
    if sent.version > own.version && sent.readable_since > own.version {
        return Err(CodecError::Version { expected: own.version, found: sent.version });
    }
    Ok(())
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
