//! Encoded messages that can be stored or forwarded without their type.

use std::fmt;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::api::message::types::{self, Message};
use crate::api::node::handle::Node;
use crate::codec::shape::{Declaration, MAX_SHAPE_SIZE, check_definitions};
use crate::codec::{Encoded, RAW, ReadBack};
use crate::error::CodecError;
use crate::shared::with_decoding_node;
use crate::wire::Schema;

/// An encoded message with its tag and version.
///
/// Use envelopes to store or forward messages without knowing their type. An envelope is itself a [`Message`], and
/// [`to_bytes`](Self::to_bytes) returns a stable binary format. [`decode`](Self::decode) checks the tag and the
/// version like a mailbox. An envelope contains the [shape](Message#changes-between-builds) of its type, so another build
/// reads it by name. The shape takes about 15 bytes for each field and variant.
///
/// Clones share the body, and copy only the tag. Envelopes are equal if their bytes are, which include the shape.
///
/// ```
/// use distribute::message::Envelope;
///
/// let envelope = Envelope::new(&vec![7u64, 8])?;
/// assert_eq!((envelope.tag(), envelope.version()), ("vec<u64>", 1));
///
/// let stored = envelope.to_bytes();
/// let envelope = Envelope::from_bytes(stored)?;
/// assert!(envelope.is::<Vec<u64>>());
/// assert_eq!(envelope.decode::<Vec<u64>>()?, [7, 8]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Envelope {
    schema: Schema,
    body: Bytes,
}

impl Envelope {
    /// Encodes a message.
    ///
    /// # Errors
    /// [`CodecError`] if the message cannot be encoded, or if the program has an [ambiguous version](Message#nested-versions).
    pub fn new<M: Message>(message: &M) -> Result<Self, CodecError> {
        check_definitions().map_err(CodecError::encode)?;
        Self::encode_as(message, Schema::clone)
    }

    fn encode_as<M: Message>(message: &M, declare: impl FnOnce(&Schema) -> Schema) -> Result<Self, CodecError> {
        // An envelope may be stored, and then no sender is left to repeat an unreadable value.
        let Encoded { format, bytes } = types::body_with(message, ReadBack::Always)?;
        Ok(Self { schema: declare(&types::type_info::<M>().in_format(format).schema), body: bytes })
    }

    pub(crate) fn into_parts(self) -> (Schema, Bytes) {
        (self.schema, self.body)
    }

    #[cfg(feature = "macros")]
    pub(crate) fn from_parts(schema: Schema, body: Bytes) -> Self {
        Self { schema, body }
    }

    pub(crate) fn schema(&self) -> &Schema {
        &self.schema
    }

    /// Decodes the message. As in a mailbox, the type must have the same tag and be able to read the version.
    ///
    /// An [`Address`](crate::Address) in the message is unbound: see [`decode_on`](Self::decode_on).
    ///
    /// # Errors
    /// [`CodecError`] if the message cannot be decoded as this type, or if the program has an
    /// [ambiguous version](Message#nested-versions).
    pub fn decode<M: Message>(&self) -> Result<M, CodecError> {
        check_definitions().map_err(CodecError::malformed)?;
        types::decode(&self.schema, self.body.clone())
    }

    /// Like [`decode`](Self::decode), but binds each [`Address`](crate::Address) in the message to a node.
    ///
    /// # Errors
    /// [`CodecError`] if the message cannot be decoded as this type.
    pub fn decode_on<M: Message>(&self, node: &Node) -> Result<M, CodecError> {
        with_decoding_node(node.shared(), || self.decode())
    }

    /// Returns whether the message has the tag of this type. Its version may still be unreadable.
    pub fn is<M: Message>(&self) -> bool {
        types::has_tag::<M>(&self.schema.tag)
    }

    /// Returns the tag of the message, which has at most 255 bytes.
    pub fn tag(&self) -> &str {
        &self.schema.tag
    }

    /// Returns the version of the message type.
    pub fn version(&self) -> u32 {
        self.schema.version
    }

    /// Returns the oldest version whose readers can read the message.
    pub fn readable_since(&self) -> u32 {
        self.schema.readable_since
    }

    /// Returns the size of the encoded message without the envelope, in bytes.
    pub fn body_len(&self) -> usize {
        self.body.len()
    }

    /// Returns the encoded message without the envelope.
    pub fn body(&self) -> &Bytes {
        &self.body
    }

    /// Replaces the body, so that many messages can share one header. Their shapes are then compared only once.
    ///
    /// Two envelopes have the same header if they are equal with empty bodies. A type has a second header if some of its
    /// values are [named bodies](Message#serde-types). The body is not checked.
    ///
    /// ```
    /// use distribute::Bytes;
    /// use distribute::message::Envelope;
    ///
    /// let header = Envelope::new(&7u64)?.with_body(Bytes::new());
    /// let body = Envelope::new(&8u64)?.body().clone();
    /// assert_eq!(header.with_body(body).decode::<u64>()?, 8);
    /// # Ok::<(), distribute::error::CodecError>(())
    /// ```
    #[must_use]
    pub fn with_body(self, body: Bytes) -> Self {
        Self { body, ..self }
    }

    /// Returns the envelope in a stable binary format:
    ///
    /// | bytes | content |
    /// |---|---|
    /// | 1 | number of the format: `0xe1` without a shape, `0xe3` with one |
    /// | 1 | length of the tag |
    /// | 0 to 255 | tag, in UTF-8 |
    /// | 4 | version, big-endian |
    /// | 4 | `readable_since`, big-endian |
    /// | 1 | encoding of the body: 1 for bincode 2 with its standard configuration, 2 for raw bytes, 3 for a [named body](Message#serde-types) |
    /// | 2 | only with a shape: its length, big-endian |
    /// | 1 to 30,000 | only with a shape: the shape, as nodes declare it |
    /// | remaining | body |
    pub fn to_bytes(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.len());
        self.put(&mut out);
        out.into()
    }

    /// Reads an envelope from the format of [`to_bytes`](Self::to_bytes). The body is shared, not copied, and is not
    /// checked.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are not a valid envelope.
    pub fn from_bytes(mut bytes: Bytes) -> Result<Self, CodecError> {
        let layout = bytes.try_get_u8().map_err(|_| truncated())?;
        if layout != LAYOUT && layout != LAYOUT_WITH_SHAPE {
            return Err(CodecError::UnknownCodec(layout));
        }
        let len = usize::from(bytes.try_get_u8().map_err(|_| truncated())?);
        if bytes.len() < len + FIXED_AFTER_TAG {
            return Err(truncated());
        }
        let tag = std::str::from_utf8(&bytes.split_to(len))
            .map_err(|_| CodecError::malformed("tag is not UTF-8"))?
            .to_owned();
        let schema = Schema {
            tag,
            version: bytes.get_u32(),
            readable_since: bytes.get_u32(),
            codec: bytes.get_u8(),
            shape: if layout == LAYOUT { None } else { Some(take_shape(&mut bytes)?) },
        };
        Ok(Self { schema, body: bytes })
    }

    fn len(&self) -> usize {
        let shape = self.schema.shape.as_ref().map_or(0, |shape| 2 + shape.bytes().len());
        2 + self.schema.tag.len() + FIXED_AFTER_TAG + shape + self.body.len()
    }

    fn put(&self, out: &mut Vec<u8>) {
        let Schema { tag, version, readable_since, codec, shape } = &self.schema;
        let layout = if shape.is_some() { LAYOUT_WITH_SHAPE } else { LAYOUT };
        out.extend_from_slice(&[layout, u8::try_from(tag.len()).expect("no schema has a longer tag")]);
        out.extend_from_slice(tag.as_bytes());
        out.extend_from_slice(&version.to_be_bytes());
        out.extend_from_slice(&readable_since.to_be_bytes());
        out.push(*codec);
        if let Some(shape) = shape {
            out.extend_from_slice(&u16::try_from(shape.bytes().len()).expect("no shape is larger").to_be_bytes());
            out.extend_from_slice(shape.bytes());
        }
        out.extend_from_slice(&self.body);
    }
}

/// Encodes a record of this library without its shape, so that it is read by position.
pub fn bare_envelope<M: Message>(record: &M) -> Result<Envelope, CodecError> {
    Envelope::encode_as(record, Schema::without_shape)
}

/// Encodes a record of this library with a shape that has no marks, which is a part of its stored format.
pub fn unmarked_envelope<M: Message>(record: &M) -> Result<Envelope, CodecError> {
    Envelope::encode_as(record, |schema| schema.of_0_1(false))
}

fn take_shape(bytes: &mut Bytes) -> Result<Arc<Declaration>, CodecError> {
    match usize::from(bytes.try_get_u16().map_err(|_| truncated())?) {
        len if len == 0 || len > MAX_SHAPE_SIZE => Err(CodecError::malformed("invalid shape")),
        len if len > bytes.len() => Err(truncated()),
        len => Ok(Arc::new(Declaration::new(&bytes.split_to(len)))),
    }
}

fn truncated() -> CodecError {
    CodecError::malformed("envelope is truncated")
}

/// First byte, which identifies the format.
const LAYOUT: u8 = 0xe1;
const LAYOUT_WITH_SHAPE: u8 = 0xe3;

/// Number of bytes between the tag and the shape or the body.
const FIXED_AFTER_TAG: usize = 4 + 4 + 1;

impl fmt::Debug for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Envelope")
            .field("tag", &self.tag())
            .field("version", &self.version())
            .field("readable_since", &self.readable_since())
            .field("body_len", &self.body_len())
            .finish()
    }
}

/// Envelopes are sent in the format of [`Envelope::to_bytes`].
impl Message for Envelope {
    const TAG: &'static str = "envelope";
    const VERSION: u32 = 1;
    const HAS_SHAPE: bool = false;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.reserve(self.len());
        self.put(out);
        Ok(())
    }

    fn heap_size(&self) -> usize {
        self.len()
    }

    fn decode(body: &Bytes, version: u32) -> Result<Self, CodecError> {
        if version != Self::VERSION {
            return Err(CodecError::Version { expected: Self::VERSION, found: version });
        }
        Self::from_bytes(body.clone())
    }

    fn codec() -> u8 {
        RAW
    }
}

impl Serialize for Envelope {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.to_bytes())
    }
}

impl<'de> Deserialize<'de> for Envelope {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::from_bytes(Bytes::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Order {
        id: u64,
    }

    impl Message for Order {
        const TAG: &'static str = "shop.order";
        const VERSION: u32 = 300;
        const READABLE_SINCE: u32 = 2;
        const HAS_SHAPE: bool = false;
    }

    const GOLDEN: &[u8] = b"\xe1\x0ashop.order\x00\x00\x01\x2c\x00\x00\x00\x02\x01\x07";

    #[test]
    fn envelope_encoding_matches_golden_bytes() {
        let envelope = Envelope::new(&Order { id: 7 }).unwrap();
        assert_eq!(&envelope.to_bytes()[..], GOLDEN);
        assert_eq!(Envelope::from_bytes(Bytes::from_static(GOLDEN)), Ok(envelope));
        let raw = Envelope::new(&Bytes::from_static(b"raw")).unwrap();
        assert_eq!(&raw.to_bytes()[..], b"\xe1\x05bytes\x00\x00\x00\x01\x00\x00\x00\x01\x02raw");
    }

    #[test]
    fn envelope_header_is_readable_without_decoding() {
        let envelope = Envelope::from_bytes(Bytes::from_static(GOLDEN)).unwrap();
        assert_eq!((envelope.tag(), envelope.version(), envelope.readable_since()), ("shop.order", 300, 2));
        assert_eq!(envelope.body_len(), 1);
        assert!(envelope.is::<Order>() && !envelope.is::<Vec<Order>>());
        assert_eq!(
            format!("{envelope:?}"),
            "Envelope { tag: \"shop.order\", version: 300, readable_since: 2, body_len: 1 }"
        );
    }

    #[test]
    fn envelope_decode_checks_tag_codec_and_version() {
        let envelope = Envelope::new(&Order { id: 7 }).unwrap();
        assert_eq!(envelope.decode(), Ok(Order { id: 7 }));
        let of_another = CodecError::Tag { expected: "u64".into(), found: "shop.order".into() };
        assert_eq!(envelope.decode::<u64>(), Err(of_another));

        let altered = |change: fn(&mut Schema)| {
            let mut envelope = envelope.clone();
            change(&mut envelope.schema);
            envelope.decode::<Order>()
        };
        assert_eq!(altered(|schema| schema.codec = 9), Err(CodecError::UnknownCodec(9)));
        let version = |got| Err(CodecError::Version { expected: 300, found: got });
        assert_eq!(altered(|schema| schema.version = 299), version(299));
        assert_eq!(altered(|schema| (schema.version, schema.readable_since) = (301, 301)), version(301));
        assert_eq!(altered(|schema| schema.version = 301), Ok(Order { id: 7 }));
    }

    #[test]
    fn truncated_or_malformed_envelope_is_rejected() {
        for len in 0..GOLDEN.len() - 1 {
            assert_eq!(Envelope::from_bytes(Bytes::from_static(&GOLDEN[..len])), Err(truncated()), "{len}");
        }
        let empty = Envelope::from_bytes(Bytes::from_static(&GOLDEN[..GOLDEN.len() - 1])).unwrap();
        assert_matches!(empty.decode::<Order>(), Err(CodecError::Malformed(_)));
        assert_eq!(Envelope::from_bytes(Bytes::from_static(b"\xe2")), Err(CodecError::UnknownCodec(0xe2)));
        let tag = b"\xe1\x01\xff\x00\x00\x00\x01\x00\x00\x00\x01\x01";
        assert_eq!(Envelope::from_bytes(Bytes::from_static(tag)), Err(CodecError::malformed("tag is not UTF-8")));
    }

    /// Tests envelopes in messages, in other envelopes and in JSON.
    #[test]
    fn envelope_can_be_nested_and_serialized() {
        let inner = Envelope::new(&Order { id: 7 }).unwrap();
        let outer = Envelope::new(&inner).unwrap();
        assert_eq!((outer.tag(), outer.body_len()), ("envelope", GOLDEN.len()));
        assert_eq!(outer.decode().as_ref(), Ok(&inner));

        let several = vec![inner.clone(), outer];
        let wrapped = Envelope::new(&several).unwrap();
        assert_eq!(wrapped.tag(), "vec<envelope>");
        assert_eq!(wrapped.decode::<Vec<Envelope>>(), Ok(several));

        let json = serde_json::to_string(&inner).unwrap();
        assert_eq!(serde_json::from_str::<Envelope>(&json).unwrap(), inner);
        assert!(serde_json::from_str::<Envelope>("[226]").is_err());
    }

    proptest! {
        #[test]
        fn envelope_decoder_does_not_panic_on_random_bytes(noise in prop::collection::vec(any::<u8>(), 0..64), begins in any::<bool>()) {
            let bytes: Bytes = if begins { [&[LAYOUT], &noise[..]].concat() } else { noise }.into();
            if let Ok(envelope) = Envelope::from_bytes(bytes.clone()) {
                prop_assert_eq!(envelope.to_bytes(), bytes);
                let _ = envelope.decode::<Order>();
            }
        }
    }
}
