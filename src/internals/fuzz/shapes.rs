//! Shapes of peers with their bodies, and files of shapes. The types of the readers are in `tests/fuzz/`.

use std::any::TypeId;

use bytes::Bytes;

use crate::api::message::coder::Coder;
use crate::api::message::reading::{self, check_response};
use crate::api::message::shapes::Shapes;
use crate::api::message::types::{Message, body};
use crate::codec::shape::text::lines;
use crate::codec::shape::{Declaration, Pairing, Plan, Scope, Shape, read};
use crate::codec::{Format, NAMED};
use crate::error::CodecError;
use crate::wire::{ExpectedResponse, Schema};

/// A type that reads the bodies of a peer.
pub struct Reader<M>(Coder<M>);

impl<M: Message> Default for Reader<M> {
    fn default() -> Self {
        Self(Coder::of())
    }
}

impl<A: Message, B: Message> Reader<(A, B)> {
    /// Returns the reader of the requests of a method with two arguments.
    pub fn of_arguments() -> Self {
        let arguments = || vec![("a", A::tag(), A::layout as _), ("b", B::tag(), B::layout as _)];
        Self(Coder::of().with_arguments(TypeId::of::<Self>(), arguments))
    }
}

impl<M: Message> Reader<M> {
    /// Returns the shape as this type declares it.
    pub fn shape(&self) -> Vec<u8> {
        self.0.kind.schema.shape.as_ref().expect("a type with a shape").bytes().to_vec()
    }

    /// Reads a body whose sender has the tag of this type, and declares this shape.
    pub fn check(&self, shape: &[u8], sent: &[u8]) {
        let own = self.0.kind;
        let sent = Bytes::copy_from_slice(sent);
        let schema = Schema { shape: Some(Declaration::new(shape).into()), ..own.schema.clone() };
        for schema in [&schema, &Schema { codec: NAMED, ..schema.clone() }, &schema.of_0_1(false)] {
            let decoded = self.0.decode.run(|slot| reading::read(schema, self.0.kind, sent.clone(), slot));
            match decoded.and_then(|value| body(&value)) {
                Err(error @ CodecError::Encode(_)) => panic!("a decoded value cannot be sent on: {error}"),
                Err(error) => check_error(&error),
                Ok(_) => {}
            }
        }
        if let Err(error) = check_response(&ExpectedResponse { kind: schema, is_balanced: true }, own) {
            check_error(&error);
        }
        let (Ok(shape), Some(reader)) = (Shape::decode(shape), &own.shape) else { return };
        if let Ok(plan) = Plan::new(shape, &reader.shape, &reader.upgrades, Pairing::Types) {
            Self::check_plan(&plan, sent, reader.shape.opaque_parts().is_empty());
        }
    }

    fn check_plan(plan: &Plan, sent: Bytes, is_predictable: bool) {
        let version = plan.version.unwrap_or(M::VERSION);
        let encode = |value: M| body(&value).ok().map(|body| body.bytes);
        let mut value = None;
        match read(Some(plan), Format::Compact, &sent, &mut |cold| {
            M::from_cold(cold, version).map(|it| value = Some(it))
        }) {
            // Only the hot decoder rejects a number with more bytes than its type has.
            Ok(()) if plan.is_positional => {
                if let Ok(hot) = M::from_body(sent, version) {
                    assert_eq!(encode(hot), value.and_then(encode), "the shortcut reads another value: {plan:?}");
                }
            }
            // A file of shapes must predict each refusal, unless it is due to a value beyond its own type.
            Err(CodecError::Mismatch { reason, .. })
                if is_predictable && !reason.ends_with("fewer elements") && !reason.ends_with("not fit") =>
            {
                assert!(plan.is_positional || plan.faults(Scope::All).next().is_some(), "{reason}, {plan:?}");
            }
            _ => {}
        }
    }
}

/// A peer must not be able to forge or flood the lines of a log.
fn check_error(error: &CodecError) {
    let text = error.to_string();
    assert!(text.len() <= 4096 && !text.contains(char::is_control), "{text:?}");
}

/// A valid shape must stay the same in its encoding and in a file.
pub fn check_shape(bytes: &[u8]) {
    let Ok(shape) = Shape::decode(bytes) else { return };
    assert_eq!(Shape::decode(&shape.encode()).as_ref(), Ok(&shape));
    // The size of a text is quadratic in its depth. Nodes write only their own shapes.
    if bytes.len() <= 1000 {
        let text = to_text(bytes).expect("a valid shape");
        assert_eq!(from_text(&text).as_deref().and_then(to_text), Some(text));
    }
}

/// Converts an encoded shape to the lines of a file.
pub fn to_text(shape: &[u8]) -> Option<String> {
    let mut text = String::new();
    Shape::decode(shape).ok()?.write(&mut text);
    Some(text)
}

/// Converts the lines of a shape to its encoding.
pub fn from_text(text: &str) -> Option<Vec<u8>> {
    let lines = lines(text);
    Some(Shape::read(lines.first()?, &lines).ok()?.encode())
}

/// An error must name a line of the file, and the line ends of Windows must not change the result.
pub fn check_file(shapes: &Shapes, file: &[u8]) {
    let result = shapes.edits(file);
    if let Err(invalid) = &result {
        assert!((1..=file.split(|byte| b"\r\n".contains(byte)).count()).contains(&invalid.number));
    }
    if let Ok(text) = str::from_utf8(file) {
        assert_eq!(shapes.edits(format!("\u{feff}{}", text.replace('\n', "\r\n")).as_bytes()), result);
    }
}
