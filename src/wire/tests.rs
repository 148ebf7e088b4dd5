use std::assert_matches;
use std::collections::BTreeSet;
use std::net::SocketAddr;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use super::batch::BatchFrame;
use super::credit::{CreditDemand, CreditGrant, MailboxLimits, ReadReport, ReaderState, Tier};
use super::directory::DirectoryFrame;
use super::gaps::Gap;
use super::hello::{MAX_CODECS, MIN_MINOR};
use super::membership::ShortId;
use super::messages::{BATCH, BROADCAST};
use super::primitives::{MAX_VARINT, peek_varint, put_text, varint_len};
use super::*;
use crate::id::{MAX_NODE_NAME_LEN, NodeId, NodeName};

/// Any frame, with the type of its stream.
#[derive(Clone, Debug, PartialEq)]
enum Any {
    Hello(Hello),
    Control(ControlFrame),
    Messages(MessageStreamFrame),
    Call(CallFrame),
}

/// The encoding of each frame. A change here changes the protocol.
#[test]
fn encoding_of_every_frame_is_unchanged() {
    for (hex, frame) in golden() {
        assert_eq!(to_hex(&frame.encoded()), hex, "{frame:?}");
    }
    let kinds = [
        StreamKind::Control,
        StreamKind::Messages,
        StreamKind::Calls,
        StreamKind::LargeMessage,
        StreamKind::LargeCall,
        StreamKind::Membership,
        StreamKind::Directory,
        StreamKind::Items,
    ];
    assert_eq!(kinds.map(StreamKind::to_byte), [1, 2, 3, 4, 5, 6, 7, 8]);
    for byte in 0..=255 {
        let kind = kinds.into_iter().find(|kind| kind.to_byte() == byte);
        assert_eq!(StreamKind::from_byte(byte), kind);
    }
}

#[test]
fn membership_packet_is_wrapped_in_a_frame() {
    let mut bytes = Vec::new();
    put_packet(&mut bytes, &[0x30, 0]);
    assert_eq!(to_hex(&bytes), "3f023000");
    assert_eq!(packet(split_one(&bytes)), Ok(Some(Bytes::from_static(&[0x30, 0]))));
    assert_eq!(packet(Frame { kind: 0x3e, body: Bytes::new() }), Err(WireError::UnknownFrame(0x3e)));
    assert_eq!(packet(Frame { kind: 0x7e, body: Bytes::new() }), Ok(None));
}

#[test]
fn recorded_encodings_decode_to_their_frames() {
    for (hex, frame) in golden() {
        let bytes = from_hex(hex);
        assert_eq!(frame.decoded(split_one(&bytes)), Ok(Some(frame.clone())), "{hex}");
    }
}

#[test]
fn truncated_frame_is_rejected() {
    for (hex, frame) in golden() {
        let whole = split_one(&from_hex(hex));
        // The body of a message or call extends to the end of the frame, so only the fields before it can be truncated.
        let open_end = match &frame {
            Any::Messages(MessageStreamFrame::Message(message) | MessageStreamFrame::Call(_, message)) => {
                message.body.len()
            }
            Any::Messages(MessageStreamFrame::Broadcast(broadcast)) => broadcast.body.len(),
            Any::Call(call) => call.body.len(),
            _ => 0,
        };
        for len in 0..whole.body.len() {
            let cut = Frame { kind: whole.kind, body: whole.body.slice(..len) };
            let read = frame.decoded(cut);
            // A declaration may end before each of its shapes.
            let is_shorter_declaration = match whole.kind {
                0x10 => len == 16,
                0x24 => [27, 32, 48].contains(&len),
                _ => false,
            };
            assert_eq!(
                read.is_err(),
                len < whole.body.len() - open_end && !is_shorter_declaration,
                "{len} bytes of {frame:?}: {read:?}"
            );
        }
    }
}

#[test]
fn frame_with_trailing_bytes_is_rejected() {
    for (hex, frame) in golden() {
        let whole = split_one(&from_hex(hex));
        let longer = Frame { kind: whole.kind, body: [&whole.body[..], &[0]].concat().into() };
        match frame {
            Any::Messages(
                MessageStreamFrame::Message(_) | MessageStreamFrame::Call(..) | MessageStreamFrame::Broadcast(_),
            ) => {}
            Any::Call(call) if call.head.has_body() => {}
            // The byte starts the length of another message.
            Any::Messages(MessageStreamFrame::Batch(_) | MessageStreamFrame::BroadcastBatch(..)) => {
                assert_eq!(frame.decoded(longer), Err(WireError::Truncated))
            }
            Any::Messages(MessageStreamFrame::AfterGaps(..)) => {
                assert_eq!(frame.decoded(longer), Err(WireError::Value("frame after gaps")))
            }
            // The byte starts the shapes.
            Any::Messages(MessageStreamFrame::Schema { schema: Schema { shape: None, .. }, .. })
            | Any::Call(CallFrame {
                head: CallHeader::Schema { call_schema: CallSchema { response: None, .. }, .. },
                ..
            }) => {
                let body = [&whole.body[..], &[1]].concat().into();
                assert_eq!(frame.decoded(Frame { body, ..longer }), Err(WireError::Truncated));
            }
            _ => assert_eq!(frame.decoded(longer), Err(WireError::Trailing), "{hex}"),
        }
    }
}

#[test]
fn unknown_frame_is_rejected_unless_skippable() {
    let samples = golden();
    let known = |kind: u8| samples.iter().any(|(hex, _)| from_hex(hex)[0] == kind);
    for kind in (0..=255u8).filter(|kind| !known(*kind)) {
        let frame = Frame { kind, body: Bytes::from_static(b"whatever") };
        let is_skipped = kind & SKIPPABLE != 0;
        let unknown = WireError::UnknownFrame(kind);
        assert_eq!(ControlFrame::decode(frame.clone()), if is_skipped { Ok(None) } else { Err(unknown) });
        assert_eq!(MessageStreamFrame::decode(frame.clone()), if is_skipped { Ok(None) } else { Err(unknown) });
        assert_eq!(CallFrame::decode(frame.clone()), if is_skipped { Ok(None) } else { Err(unknown) });
        assert_eq!(Hello::decode(frame), Err(unknown), "the first frame is a HELLO");
    }
    let skippable: Vec<_> = samples.iter().filter(|(hex, _)| from_hex(hex)[0] & SKIPPABLE != 0).collect();
    let kinds: BTreeSet<u8> = skippable.iter().map(|(hex, _)| from_hex(hex)[0]).collect();
    assert!(kinds.into_iter().eq(0x4a..=0x56), "a peer may not skip others: {skippable:?}");
}

/// Covers the maximum number of recipients per frame, one more, none, and fewer than announced.
#[test]
fn broadcast_frame_with_invalid_recipient_count_is_rejected() {
    let frame = |count: usize| {
        let to = (0..count as u64).map(|mailbox| (mailbox, MAX_VARINT)).collect();
        let mut bytes = Vec::new();
        BroadcastHeader { id: 1, schema: 0, trace: None, to }.put(&mut bytes, 0);
        let mut reader = FrameReader::new(1 << 20);
        reader.push(bytes.into());
        MessageStreamFrame::decode(reader.next_frame().unwrap().unwrap())
    };
    let invalid_count = WireError::Value("number of recipients");
    assert_matches!(frame(1), Ok(Some(MessageStreamFrame::Broadcast(broadcast)))
        if broadcast.head.to == [(0, MAX_VARINT)]);
    assert_matches!(frame(MAX_BROADCAST_RECIPIENTS), Ok(Some(MessageStreamFrame::Broadcast(broadcast)))
        if broadcast.head.to.len() == MAX_BROADCAST_RECIPIENTS);
    assert_eq!(frame(MAX_BROADCAST_RECIPIENTS + 1), Err(invalid_count));
    assert_eq!(frame(0), Err(invalid_count));
    let short = Bytes::from_static(&[1, 0, 0x4f, 0xff, 1, 1]);
    assert_eq!(MessageStreamFrame::decode(Frame { kind: BROADCAST, body: short }), Err(WireError::Truncated));
    let response_frame = |closed| {
        let mut bytes = Vec::new();
        ControlFrame::BroadcastAck { id: 1, closed: vec![7; closed] }.encode(&mut bytes);
        ControlFrame::decode(split_one(&bytes)).map(drop)
    };
    assert_eq!(
        [response_frame(MAX_BROADCAST_RECIPIENTS), response_frame(MAX_BROADCAST_RECIPIENTS + 1)],
        [Ok(()), Err(invalid_count)]
    );
}

#[test]
fn hello_of_a_later_minor_version_is_accepted() {
    let hello = Hello { minor: MINOR + 1, capabilities: u64::MAX, codecs: vec![1, 99], ..full_hello() };
    let mut body = split_one(&Any::Hello(hello.clone()).encoded()).body.to_vec();
    let flags_at = body.len() - 3 - 9 - 32 - 1 - 8 - 24 - 1;
    assert_eq!(body[flags_at], 0b111);
    body[flags_at] = 0xff;
    body.extend_from_slice(b"fields of a later version");
    assert_eq!(Hello::decode(Frame { kind: HELLO, body: body.into() }), Ok(hello));
}

/// This HELLO has the form of versions 0.1.0 to 0.1.2. It lacks the last field of today's.
#[test]
fn hello_of_an_old_minor_version_is_refused_for_its_version() {
    let old = "014072445354420001020102030405060708000000000000000001000000000470726f640b6140686f73743a3433373000\
               00000000000000000600000000000000070000000000000008000100000000100003010101010101010101010101010101\
               01010101010101010101010101010101010002";
    assert_eq!(Hello::decode(split_one(&from_hex(old))), Err(WireError::OldVersion(1)));
}

/// A later release can refuse this one only by its minor version. So a new version of the crate raises both numbers.
#[test]
fn each_release_has_its_own_minor_version() {
    assert_eq!((env!("CARGO_PKG_VERSION"), MIN_MINOR, MINOR), ("0.2.0", 2, 3));
}

#[test]
fn hello_of_a_known_minor_version_has_no_further_fields() {
    for minor in MIN_MINOR..=MINOR {
        let body = split_one(&Any::Hello(Hello { minor, ..full_hello() }).encoded()).body;
        let longer = [&body[..], &[0]].concat().into();
        assert_eq!(Hello::decode(Frame { kind: HELLO, body: longer }), Err(WireError::Trailing));
    }
}

#[test]
fn hello_with_invalid_fields_is_rejected() {
    let hello = full_hello();
    let good = split_one(&Any::Hello(hello.clone()).encoded()).body;
    let rejected = |from: &[u8], to: &[u8], why| {
        let at = good.windows(from.len()).position(|window| window == from).expect("the pattern occurs");
        let body = [&good[..at], to, &good[at + from.len()..]].concat();
        assert_eq!(Hello::decode(Frame { kind: HELLO, body: body.into() }), Err(why), "{to:?}");
    };
    rejected(b"DSTB", b"DSTC", WireError::Value("magic"));
    rejected(b"a@host", b"a@HOST", WireError::Value("node name"));
    rejected(b"a@host:4370", b"a@host:+437", WireError::Value("node name"));
    rejected(b"a@host:4370", b"a-host:4370", WireError::Value("node name"));
    rejected(b"a@host:4370", b"\xff@host:4370", WireError::Value("UTF-8"));
    rejected(&[4, 10, 0, 0, 2], &[5, 10, 0, 0, 2], WireError::Value("address family"));
    rejected(&[2, 4, 10, 0, 0, 2], &[5, 4, 10, 0, 0, 2], WireError::TooLong(5));
    rejected(&[2, 1, 2, 4, b'p'], &[17, 1, 2, 4, b'p'], WireError::TooLong(17));
    rejected(&[&[4][..], b"prod"].concat(), &[&[0x40, 65][..], b"prod"].concat(), WireError::TooLong(65));
    rejected(&[1; 33], &[&[4][..], &[1; 32]].concat(), WireError::Value("mode"));
    rejected(&[0x1f, 0x90, 1], &[0x1f, 0x90, 5], WireError::Value("purpose"));
    // The port is required, so that each name has only one spelling.
    let short = [&[6][..], b"a@host"].concat();
    rejected(&[&[11][..], b"a@host:4370"].concat(), &short, WireError::Value("node name"));
}

#[test]
fn hello_keeps_at_most_16_codecs_and_4_addresses() {
    let address = full_hello().addresses[0];
    let hello = Hello { codecs: vec![1; 17], addresses: vec![address; 5], ..full_hello() };
    let read = Hello::decode(split_one(&Any::Hello(hello).encoded())).expect("a good HELLO");
    assert_eq!((read.codecs.len(), read.addresses.len()), (16, 4));
}

#[test]
fn largest_hello_fits_the_size_limit() {
    let hello = Hello {
        codecs: vec![1; MAX_CODECS],
        cluster: "c".repeat(crate::id::MAX_CLUSTER_NAME_LEN),
        name: NodeName::parse(&format!("{}@h:4370", "n".repeat(MAX_NODE_NAME_LEN - 7))).expect("a long name"),
        addresses: vec!["[::1]:1".parse().expect("an address"); MAX_ADDRESSES],
        observed_address: Some("[::1]:1".parse().expect("an address")),
        ..full_hello()
    };
    let bytes = Any::Hello(hello.clone()).encoded();
    assert!(bytes.len() <= MAX_HELLO);
    assert_eq!(Hello::decode(split_one(&bytes)), Ok(hello));
}

#[test]
fn values_out_of_range_are_rejected() {
    let control = |kind, body: &[u8]| ControlFrame::decode(Frame { kind, body: Bytes::copy_from_slice(body) });
    assert_eq!(control(0x3c, &[1, 2]), Err(WireError::Value("flag")));
    assert_eq!(control(0x0d, &[0, 1]), Err(WireError::Value("reason")));
    assert_eq!(control(0x4b, &[1; 16]), Err(WireError::Truncated));
    assert_eq!(control(0x4b, &[&[1; 16][..], &[3]].concat()), Err(WireError::Value("relay mode")));
    assert_eq!(control(0x4c, &[&[1; 16][..], &[0]].concat()), Err(WireError::Value("relay status")));
    let address = [4, 10, 0, 0, 1, 0, 80];
    let candidates = |count| control(0x4d, &[&[1, count][..], &address.repeat(count.into())].concat()).map(drop);
    assert_eq!([candidates(8), candidates(9)], [Ok(()), Err(WireError::TooLong(9))]);
    assert_eq!(control(0x08, &[0xc0, 0, 0, 1, 0, 0, 0, 0, 1]), Err(WireError::Value("a 32-bit number")));
    let call = |kind, body: &[u8]| CallFrame::decode(Frame { kind, body: Bytes::copy_from_slice(body) });
    assert_eq!(call(0x23, &[1, CallStatus::ALL.len() as u8, 0]), Err(WireError::Value("status")));
    assert_eq!(call(0x20, &[1, 1, 1, 2 | 4]), Err(WireError::Value("call flags")), "a cast with items");
    assert_eq!(call(0x20, &[1, 1, 1, 8]), Err(WireError::Value("call flags")));
    assert_eq!(call(0x20, &[1, 0, 0x41, 0]), Err(WireError::TooLong(256)), "the longest method has 255 bytes");
    assert_eq!(call(0x24, &[0, 0, 1, b'x', 1, 1, 1]), Err(WireError::Value("term number")));
}

#[test]
fn unlimited_call_timeout_is_encoded_as_maximum() {
    let call = |timeout_ms| {
        let (call_schema, mode) = (CallSchemaRef::Indexed(1), ResponseMode::Unary);
        let head =
            CallHeader::Request { id: 9, call_schema, timeout_ms, options: RequestOptions { mode, trace: None } };
        Any::Call(CallFrame { head, body: Bytes::new() })
    };
    assert_eq!(call(u64::MAX).encoded(), call(MAX_VARINT).encoded());
}

/// Overhead of a small call, after a million calls in the session and with the default timeout.
#[test]
fn small_request_header_takes_10_bytes_and_response_7() {
    let (id, call_schema) = (1_000_000, CallSchemaRef::Indexed(3));
    let len = |head: CallHeader| Any::Call(CallFrame { head, body: Bytes::new() }).encoded().len();
    let options = RequestOptions { mode: ResponseMode::Unary, trace: None };
    assert_eq!(len(CallHeader::Request { id, call_schema: call_schema.clone(), timeout_ms: 5_000, options }), 10);
    assert_eq!(len(CallHeader::Response { id, call_schema }), 7);
}

#[test]
fn varints_follow_rfc_9000() {
    // RFC 9000, appendix A.1, and both sides of each boundary.
    for (value, hex) in [
        (151_288_809_941_952_652, "c2197c5eff14e88c"),
        (494_878_333, "9d7f3e7d"),
        (15_293, "7bbd"),
        (37, "25"),
        (0, "00"),
        (0x3f, "3f"),
        (0x40, "4040"),
        (0x3fff, "7fff"),
        (0x4000, "80004000"),
        (0x3fff_ffff, "bfffffff"),
        (0x4000_0000, "c000000040000000"),
        (MAX_VARINT, "ffffffffffffffff"),
    ] {
        let mut bytes = Vec::new();
        put_varint(&mut bytes, value);
        assert_eq!(to_hex(&bytes), hex);
        assert_eq!(varint_len(value), bytes.len());
        assert_eq!(peek_varint(&bytes), Some((value, bytes.len())));
        assert!((0..bytes.len()).all(|len| peek_varint(&bytes[..len]).is_none()));
    }
    assert_eq!(peek_varint(&[0x40, 0x25]), Some((37, 2)), "the shortest form is not required");
    let mut bytes = Vec::new();
    put_varint(&mut bytes, u64::MAX);
    assert_eq!((bytes, varint_len(u64::MAX)), (vec![0xff; 8], 8), "a greater number is written as the greatest");
}

#[test]
fn oversized_frame_is_rejected_before_its_body() {
    for (max, head, is_rejected) in [(63, [7, 63].as_slice(), false), (63, &[7, 0x40, 64], true), (0, &[7, 1], true)] {
        for chunk in [1, 2, 3] {
            let mut reader = FrameReader::new(max);
            let outcomes: Vec<_> = head
                .chunks(chunk)
                .map(|chunk| {
                    reader.push(Bytes::copy_from_slice(chunk));
                    reader.next_frame()
                })
                .collect();
            let last = outcomes.last().expect("a head is not empty");
            assert_eq!(last.is_err(), is_rejected, "{outcomes:?}");
            assert!(outcomes[..outcomes.len() - 1].iter().all(|outcome| *outcome == Ok(None)));
            assert!(reader.partial.len() <= head.len());
        }
    }
    let mut reader = FrameReader::new(10);
    reader.push(vec![7; 11].into_iter().chain([0; 1000]).collect::<Vec<_>>().into());
    assert!(reader.next_frame().is_ok(), "a body of 7 bytes");
    reader.chunk = Bytes::from([&[7, 0x44, 0][..], &[0; 1000]].concat());
    assert_eq!(reader.next_frame(), Err(WireError::TooLong(1024)));
    assert_eq!(reader.partial.len(), 0, "nothing of it was kept");
    assert_eq!(reader.next_frame(), Err(WireError::TooLong(1024)), "and it stays refused");
}

#[test]
fn frame_reader_reports_missing_bytes() {
    let mut reader = FrameReader::new(1000);
    assert!(!reader.has_partial_frame());
    for (byte, missing) in [(7, 1), (0x40, 1), (3, 3), (0, 2), (0, 1)] {
        reader.push(Bytes::copy_from_slice(&[byte]));
        assert_eq!(reader.next_frame(), Ok(None));
        assert!(reader.has_partial_frame());
        assert_eq!(reader.missing(), missing);
    }
    reader.push(Bytes::from_static(&[0, 8, 0]));
    assert_eq!(reader.next_frame(), Ok(Some(Frame { kind: 7, body: Bytes::from_static(&[0, 0, 0]) })));
    assert!(!reader.has_partial_frame());
    assert_eq!(reader.next_frame(), Ok(Some(Frame { kind: 8, body: Bytes::new() })), "an empty body is a body");
    assert_eq!(reader.next_frame(), Ok(None));
    assert!(!reader.has_partial_frame());
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn encoded_frames_decode_to_the_same_frames(frame in any_frame()) {
        let bytes = frame.encoded();
        prop_assert_eq!(frame.decoded(split_one(&bytes)), Ok(Some(frame)));
    }

    #[test]
    fn frames_are_read_from_chunks_of_any_size(
        frames in vec((any::<u8>(), vec(any::<u8>(), 0..200)), 0..8),
        points in vec(1..100usize, 1..20),
    ) {
        let mut bytes = Vec::new();
        for (kind, body) in &frames {
            put_frame(&mut bytes, *kind, body.len(), |out| out.extend_from_slice(body));
        }
        let mut reader = FrameReader::new(200);
        let mut read = Vec::new();
        let mut left = Bytes::from(bytes);
        for cut in points.into_iter().cycle() {
            if left.is_empty() {
                break;
            }
            reader.push(left.split_to(cut.min(left.len())));
            while let Some(frame) = reader.next_frame().expect("none is too long") {
                read.push((frame.kind, frame.body.to_vec()));
            }
            if reader.has_partial_frame() {
                prop_assert!((1..=left.len()).contains(&reader.missing()));
            }
        }
        prop_assert!(!reader.has_partial_frame());
        prop_assert_eq!(read, frames);
    }

    #[test]
    fn decoders_do_not_panic_on_random_bytes(
        kind in any::<u8>(),
        sample in any::<prop::sample::Index>(),
        body in vec(any::<u8>(), 0..400),
    ) {
        let samples = golden();
        let (hex, _) = &samples[sample.index(samples.len())];
        for kind in [kind, from_hex(hex)[0]] {
            let frame = Frame { kind, body: body.clone().into() };
            let _ = (Hello::decode(frame.clone()), ControlFrame::decode(frame.clone()));
            let _ = (MessageStreamFrame::decode(frame.clone()), CallFrame::decode(frame));
        }
        let mut reader = FrameReader::new(100);
        reader.push(body.into());
        while let Ok(Some(_)) = reader.next_frame() {}
    }

    /// Valid frames with a few changed bytes reach deeper into the decoder than random ones. Decoded frames can be
    /// encoded again.
    #[test]
    fn decoded_altered_frame_can_be_encoded_again(
        sample in any::<prop::sample::Index>(),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let samples = golden();
        let (hex, frame) = &samples[sample.index(samples.len())];
        let whole = split_one(&from_hex(hex));
        let mut body = whole.body.to_vec();
        for (at, byte) in changes {
            if !body.is_empty() {
                let at = at.index(body.len());
                body[at] = byte;
            }
        }
        if let Ok(Some(read)) = frame.decoded(Frame { kind: whole.kind, body: body.into() }) {
            prop_assert_eq!(read.decoded(split_one(&read.encoded())), Ok(Some(read)));
        }
    }
}

impl Any {
    fn encoded(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Hello(hello) => hello.encode(&mut out),
            Self::Control(control) => control.encode(&mut out),
            Self::Messages(MessageStreamFrame::Schema { id, schema }) => put_schema(&mut out, *id, schema),
            Self::Messages(MessageStreamFrame::Broadcast(BroadcastFrame { head, body })) => {
                head.put(&mut out, body.len());
                out.extend_from_slice(body);
            }
            Self::Messages(MessageStreamFrame::Message(MessageFrame { head, body })) => {
                put_message_head(&mut out, head, body.len());
                out.extend_from_slice(body);
            }
            Self::Messages(MessageStreamFrame::Call(call, MessageFrame { head, body })) => {
                put_call_message_head(&mut out, call, head, body.len());
                out.extend_from_slice(body);
            }
            Self::Messages(MessageStreamFrame::Batch(BatchFrame { head, bodies, .. })) => {
                let mut body = Vec::new();
                [head.mailbox, head.number, head.schema].into_iter().for_each(|field| put_varint(&mut body, field));
                body.extend_from_slice(bodies);
                put_frame(&mut out, BATCH, body.len(), |out| out.extend_from_slice(&body));
            }
            Self::Messages(MessageStreamFrame::BroadcastBatch(BroadcastFrame { head, body }, _)) => {
                head.put(&mut out, body.len());
                out[0] = batch::BROADCAST_BATCH;
                out.extend_from_slice(body);
            }
            Self::Messages(MessageStreamFrame::AfterGaps(gaps, frame)) => {
                out = Self::Messages((**frame).clone()).encoded();
                gaps::wrap(&mut out, 0, gaps, 0);
            }
            Self::Call(CallFrame { head, body }) => {
                head.put(&mut out, body.len());
                out.extend_from_slice(body);
            }
        }
        out
    }

    /// Decodes a frame from the type of stream to which this one belongs.
    fn decoded(&self, frame: Frame) -> Result<Option<Self>, WireError> {
        Ok(match self {
            Self::Hello(_) => Some(Self::Hello(Hello::decode(frame)?)),
            Self::Control(_) => ControlFrame::decode(frame)?.map(Self::Control),
            Self::Messages(_) => MessageStreamFrame::decode(frame)?.map(Self::Messages),
            Self::Call(_) => CallFrame::decode(frame)?.map(Self::Call),
        })
    }
}

fn golden() -> Vec<(&'static str, Any)> {
    let trace = TraceContext(std::array::from_fn(|n| n as u8));
    let schema = Schema { tag: "shop.order".to_owned(), version: 300, readable_since: 2, codec: 1, shape: None };
    let shaped = Schema { shape: Some(crate::codec::shape::Declaration::new(&[1, 2, 3]).into()), ..schema.clone() };
    let body = Bytes::from_static(b"body");
    let broadcast = |trace| {
        let head = BroadcastHeader { id: 9, schema: 3, trace, to: vec![(5, 70_000), (6, 0)] };
        Any::Messages(MessageStreamFrame::Broadcast(BroadcastFrame { head, body: Bytes::from_static(b"body") }))
    };
    let message = MessageHeader { mailbox: 5, number: 70_000, schema: 3, trace: None };
    let attempt = AttemptId { serial: 9, attempt: 1 };
    let mailbox_call = |trace| {
        let call = MailboxCallHeader { id: attempt, timeout_us: 70_000, remaining_us: 300, has_copies: true };
        Any::Messages(MessageStreamFrame::Call(call, MessageHeader { trace, ..message }.with(body.clone())))
    };
    let call_schema = CallSchema { method: "shop.quote".to_owned(), schema: schema.clone(), response: None };
    let numbered = || CallSchemaRef::Indexed(3);
    let literal = || CallSchemaRef::Literal(Box::new(call_schema.clone()));
    let bare = |head| Any::Call(CallFrame { head, body: Bytes::new() });
    let full = |head| Any::Call(CallFrame { head, body: body.clone() });
    let call = |call_schema, mode, trace| {
        let options = RequestOptions { mode, trace };
        full(CallHeader::Request { id: 9, call_schema, timeout_ms: 5_000, options })
    };
    let end = |status| bare(CallHeader::End { id: 9, status, items: 0 });
    let (from, to) = (ShortId(0x0102_0304_0506_0708), ShortId(9));
    let request = |mode| ControlFrame::RelayRequest { from, to, mode };
    let head = BroadcastHeader { id: 0, schema: 3, trace: None, to: vec![(5, 6)] };
    let batched = BroadcastFrame { head, body: Bytes::from_static(&[0, 1, 7]) };
    let gap = Gap { mailbox: 5, position: 2 };
    let after_gap = Box::new(MessageStreamFrame::Message(message.with(body.clone())));
    let grant = CreditGrant { tier: Tier::Reading, seq: 2, is_served: true, limit: 9 };
    let demand = CreditDemand { tier: Tier::Awaited, seq: 3, first: 4, total: 5 };
    let report = ReadReport { seq: 1, messages: 2, cost: 3, window: 6, share: 7, reader: ReaderState::Stopped };
    let response = |status| ControlFrame::RelayResponse { from, to, status };
    vec![
        (
            "0140984453544200020101020304050607080000000000000000010000000201020470726f640b6140686f73743a343337\
             3002040a00000211120620010db80000000000000000000000010050070000000000000006000000000000000700000000\
             000000080001000000001000010101010101010101010101010101010101010101010101010101010101010101\
             01040a0000031f9001000000",
            Any::Hello(full_hello()),
        ),
        (
            "014076445354420002020102030405060708000000000000000001000000000470726f640b6140686f73743a3433373000\
             00000000000000000600000000000000070000000000000008000100000000100003010101010101010101010101010101\
             0101010101010101010101010101010101000244000203",
            Any::Hello(Hello { mailbox_limits: MailboxLimits { messages: 1024, bytes: 2, flows: 3 }, ..bare_hello() }),
        ),
        ("300401020109", Any::Control(ControlFrame::SharedCredit { grant })),
        ("310402030405", Any::Control(ControlFrame::SharedCreditWanted { demand })),
        ("320107", Any::Control(ControlFrame::SharedCreditReturned { total: 7 })),
        ("330705010203060704", Any::Control(ControlFrame::MailboxRead { mailbox: 5, report })),
        ("340108", Any::Control(ControlFrame::BroadcastsReceived { total: 8 })),
        ("18080003010506000107", Any::Messages(MessageStreamFrame::BroadcastBatch(batched, 1))),
        ("190f010502110a058001117003626f6479", Any::Messages(MessageStreamFrame::AfterGaps(vec![gap], after_gap))),
        ("0200", Any::Control(ControlFrame::HelloAck)),
        ("04050502324064", Any::Control(ControlFrame::Blocked { mailbox: 5, seq: 2, sent: 50, limit: 100 })),
        ("050105", Any::Control(ControlFrame::MailboxClosed { mailbox: 5 })),
        ("0608c000010000000000", Any::Control(ControlFrame::Ping { seq: 1 << 40 })),
        ("070101", Any::Control(ControlFrame::Pong { seq: 1 })),
        ("08020203", Any::Control(ControlFrame::GoAway { code: CloseCode::IDLE, streams: 3 })),
        ("0900", Any::Control(ControlFrame::GoAwayAck)),
        ("54013f", Any::Control(ControlFrame::GateImpaired { impairment: 63 })),
        ("5300", Any::Control(ControlFrame::CastsPileUp)),
        ("550107", Any::Control(ControlFrame::MessagesDiscarded { mailbox: 7 })),
        ("56020161", Any::Control(ControlFrame::CastsDiscarded { method: "a".into() })),
        ("4f00", Any::Control(ControlFrame::CallsDrained)),
        ("4a07040a0000021112", Any::Control(ControlFrame::ObservedAddress { address: full_hello().addresses[0] })),
        ("4b110102030405060708000000000000000901", Any::Control(request(RelayMode::CallBack))),
        ("4b110102030405060708000000000000000902", Any::Control(request(RelayMode::Relay))),
        ("4c110102030405060708000000000000000901", Any::Control(response(RelayStatus::Accepted))),
        ("4c110102030405060708000000000000000902", Any::Control(response(RelayStatus::NotConnected))),
        ("4c110102030405060708000000000000000903", Any::Control(response(RelayStatus::Refused))),
        (
            "4d1c0102040a00000211120620010db80000000000000000000000010050",
            Any::Control(ControlFrame::Candidates { is_hard_nat: true, addresses: full_hello().addresses }),
        ),
        ("4d020000", Any::Control(ControlFrame::Candidates { is_hard_nat: false, addresses: vec![] })),
        ("4e00", Any::Control(ControlFrame::Sync)),
        (
            "501701020304050607080000000000000009040a0000021112",
            Any::Control(ControlFrame::AddressChanged { from, to, address: full_hello().addresses[0] }),
        ),
        ("3c020601", Any::Control(ControlFrame::PauseStream { stream: 6, on: true })),
        ("5100", Any::Control(ControlFrame::DialBack)),
        ("520100", Any::Control(ControlFrame::DialBackResponse { status: DialBackStatus::Reached })),
        ("520101", Any::Control(ControlFrame::DialBackResponse { status: DialBackStatus::NoAddress })),
        ("520102", Any::Control(ControlFrame::DialBackResponse { status: DialBackStatus::NoResponse })),
        ("520103", Any::Control(ControlFrame::DialBackResponse { status: DialBackStatus::OtherNode })),
        ("0d020107", Any::Control(ControlFrame::Undecodable { reason: DecodeFailure::Tag, messages: 7 })),
        ("0d020207", Any::Control(ControlFrame::Undecodable { reason: DecodeFailure::Version, messages: 7 })),
        ("0d020307", Any::Control(ControlFrame::Undecodable { reason: DecodeFailure::Malformed, messages: 7 })),
        ("0e020500", Any::Control(ControlFrame::BroadcastAck { id: 5, closed: vec![] })),
        ("0e0705020780011170", Any::Control(ControlFrame::BroadcastAck { id: 5, closed: vec![7, 70_000] })),
        (
            "1010030a73686f702e6f72646572412c0201",
            Any::Messages(MessageStreamFrame::Schema { id: 3, schema: schema.clone() }),
        ),
        ("110a058001117003626f6479", Any::Messages(MessageStreamFrame::Message(message.with(body.clone())))),
        (
            "1223058001117003000102030405060708090a0b0c0d0e0f101112131415161718626f6479",
            Any::Messages(MessageStreamFrame::Message(
                MessageHeader { trace: Some(trace), ..message }.with(body.clone()),
            )),
        ),
        (
            "150c0580011170030004626f6479",
            Any::Messages(MessageStreamFrame::Batch(BatchFrame {
                head: message,
                messages: 1,
                bodies: Bytes::from_static(b"\0\x04body"),
            })),
        ),
        ("130e09030205800111700600626f6479", broadcast(None)),
        ("14270903000102030405060708090a0b0c0d0e0f1011121314151617180205800111700600626f6479", broadcast(Some(trace))),
        ("20090903538800626f6479", call(numbered(), ResponseMode::Unary, None)),
        (
            "202309000a73686f702e71756f74650a73686f702e6f72646572412c0201538800626f6479",
            call(literal(), ResponseMode::Unary, None),
        ),
        (
            "20220903538801000102030405060708090a0b0c0d0e0f101112131415161718626f6479",
            call(numbered(), ResponseMode::Unary, Some(trace)),
        ),
        ("20090903538802626f6479", call(numbered(), ResponseMode::None, None)),
        (
            "2026090353880580040000000102030405060708090a0b0c0d0e0f101112131415161718626f6479",
            call(numbered(), ResponseMode::Stream { limit: 1 << 18 }, Some(trace)),
        ),
        ("21060903626f6479", full(CallHeader::Response { id: 9, call_schema: numbered() })),
        (
            "212009000a73686f702e71756f74650a73686f702e6f72646572412c0201626f6479",
            full(CallHeader::Response { id: 9, call_schema: literal() }),
        ),
        ("250809412c03626f6479", full(CallHeader::StreamItem { id: 9, number: 300, call_schema: numbered() })),
        ("2303090000", end(CallStatus::Ok)),
        ("2303090100", end(CallStatus::NoSuchMethod)),
        ("2303090200", end(CallStatus::TypeMismatch)),
        ("2303090300", end(CallStatus::BadRequest)),
        ("2303090400", end(CallStatus::Panicked)),
        ("2303090500", end(CallStatus::Cancelled)),
        ("2303090600", end(CallStatus::ShuttingDown)),
        ("2303090700", end(CallStatus::Overloaded)),
        ("2303090800", end(CallStatus::DeadlineExceeded)),
        ("2303090900", end(CallStatus::ResponseTooLarge)),
        ("2303090a00", end(CallStatus::StreamMismatch)),
        ("2303090b00", end(CallStatus::PermissionDenied)),
        ("28020903", bare(CallHeader::TypeMismatch { id: 9, call_schema: numbered() })),
        ("2306090080011170", bare(CallHeader::End { id: 9, status: CallStatus::Ok, items: 70_000 })),
        ("1613090180011170412c01058001117003626f6479", mailbox_call(None)),
        (
            "172c090180011170412c01058001117003000102030405060708090a0b0c0d0e0f101112131415161718626f6479",
            mailbox_call(Some(trace)),
        ),
        ("2903090101", bare(CallHeader::NoReply { id: attempt, failure: ReplyFailure::NotRead })),
        ("2903090102", bare(CallHeader::NoReply { id: attempt, failure: ReplyFailure::Undecodable })),
        ("2903090103", bare(CallHeader::NoReply { id: attempt, failure: ReplyFailure::ShuttingDown })),
        ("2903090104", bare(CallHeader::NoReply { id: attempt, failure: ReplyFailure::Overloaded })),
        ("2903090105", bare(CallHeader::NoReply { id: attempt, failure: ReplyFailure::Dropped })),
        ("2903090106", bare(CallHeader::NoReply { id: attempt, failure: ReplyFailure::Panicked })),
        ("2903090107", bare(CallHeader::NoReply { id: attempt, failure: ReplyFailure::MailboxClosed })),
        ("2903090108", bare(CallHeader::NoReply { id: attempt, failure: ReplyFailure::TooLarge })),
        ("2903090109", bare(CallHeader::NoReply { id: attempt, failure: ReplyFailure::Untracked })),
        ("2a03090103", bare(CallHeader::MessageTypeMismatch { id: attempt, call_schema: numbered() })),
        ("2b00", bare(CallHeader::MailboxCallsDrained)),
        ("220109", bare(CallHeader::Cancel { id: 9 })),
        ("26050980100000", bare(CallHeader::MaxStreamData { id: 9, limit: 1 << 20 })),
        (
            "270e09010203040506070803626f6479",
            full(CallHeader::Reply { serial: 9, secret: [1, 2, 3, 4, 5, 6, 7, 8], call_schema: numbered() }),
        ),
        (
            "241b030a73686f702e71756f74650a73686f702e6f72646572412c0201",
            bare(CallHeader::Schema { number: 3, call_schema: call_schema.clone() }),
        ),
        (
            "1014030a73686f702e6f72646572412c020103010203",
            Any::Messages(MessageStreamFrame::Schema { id: 3, schema: shaped.clone() }),
        ),
        (
            "2434030a73686f702e71756f74650a73686f702e6f72646572412c02010103010203010a73686f702e6f72646572412c020103010203",
            bare(CallHeader::Schema {
                number: 3,
                call_schema: CallSchema {
                    schema: shaped.clone(),
                    response: Some(Box::new(ExpectedResponse { kind: shaped, is_balanced: true })),
                    ..call_schema.clone()
                },
            }),
        ),
        (
            "2c06090202026e6f",
            bare(CallHeader::Explained { id: 9, items: 2, explanation: Explanation::new(Cause::Unencodable, "no") }),
        ),
        (
            "2d06090101026e6f",
            bare(CallHeader::MessageExplained {
                id: attempt,
                explanation: Explanation::new(Cause::Incompatible, "no"),
            }),
        ),
        (
            "2c06090203026e6f",
            bare(CallHeader::Explained { id: 9, items: 2, explanation: Explanation::new(Cause::Interrupted, "no") }),
        ),
        (
            "2e050901020500",
            bare(CallHeader::StreamingRequest {
                id: 9,
                call_schema: CallSchemaRef::Indexed(1),
                items: CallSchemaRef::Indexed(2),
                timeout_ms: 5,
                options: RequestOptions { mode: ResponseMode::Unary, trace: None },
            }),
        ),
        ("2f03090302", bare(CallHeader::RequestItem { id: 9, number: 3, call_schema: CallSchemaRef::Indexed(2) })),
        ("30020904", bare(CallHeader::RequestEnd { id: 9, items: 4 })),
        ("31020920", bare(CallHeader::MaxRequestData { id: 9, limit: 32 })),
        ("3203090307", bare(CallHeader::RequestBlocked { id: 9, number: 3, size: 7 })),
        ("3303090307", bare(CallHeader::RequestAwaited { id: 9, number: 3, size: 7 })),
        ("340109", bare(CallHeader::StopRequests { id: 9 })),
        ("35020903", bare(CallHeader::ResponseEnd { id: 9, items: 3 })),
        ("36020907", bare(CallHeader::ResponseCreditReturned { id: 9, bytes: 7 })),
        ("37020907", bare(CallHeader::RequestCreditReturned { id: 9, bytes: 7 })),
        ("3803090207", bare(CallHeader::RequestWithdrawn { id: 9, number: 2, size: 7 })),
    ]
}

/// Returns frames of all types except HELLO, with the maximum numbers that their decoders accept: each number alone,
/// and all together. Each frame comes with the type of its stream. Frames that contain a node id use `node`.
pub(crate) fn greatest_numbers(node: &NodeId) -> Vec<(StreamKind, Vec<u8>)> {
    let short = ShortId::of(node).0.to_be_bytes();
    let [mut name, mut id_bytes] = [Vec::new(), Vec::new()];
    put_text(&mut name, node.name().as_str());
    id_bytes.extend_from_slice(&[&name[..], &node.generation().to_be_bytes()].concat());
    let golden_name = b"\x0ba@host:4370";
    let golden_id = [&golden_name[..], &7u64.to_be_bytes()].concat();
    let named = |body: &[u8]| {
        let body = replace(body, &golden_id, &id_bytes);
        let body = replace(&body, golden_name, &name);
        replace(&body, &0x0102_0304_0506_0708u64.to_be_bytes(), &short)
    };
    let mut frames = Vec::new();
    let mut add = |stream, hex: &str, is_accepted: &dyn Fn(Frame) -> bool| {
        let whole = split_one(&from_hex(hex));
        let is_accepted = |body: &[u8]| is_accepted(Frame { kind: whole.kind, body: Bytes::copy_from_slice(body) });
        for body in with_greatest_numbers(&named(&whole.body), is_accepted) {
            let mut frame = Vec::new();
            put_frame(&mut frame, whole.kind, body.len(), |out| out.extend_from_slice(&body));
            frames.push((stream, frame));
        }
    };
    for (hex, any) in golden() {
        let stream = match any {
            Any::Hello(_) => continue,
            Any::Control(_) => StreamKind::Control,
            Any::Messages(_) => StreamKind::Messages,
            Any::Call(_) => StreamKind::Calls,
        };
        add(stream, hex, &|frame| matches!(any.decoded(frame), Ok(Some(_))));
    }
    for hex in membership::tests::golden_bytes() {
        add(StreamKind::Membership, hex, &|frame| membership::tests::is_read(frame));
    }
    for hex in directory::tests::golden_bytes() {
        add(StreamKind::Directory, hex, &|frame| matches!(DirectoryFrame::decode(frame), Ok(Some(_))));
    }
    frames
}

fn replace(bytes: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    match bytes.windows(old.len()).position(|window| window == old) {
        Some(at) => [&bytes[..at], new, &replace(&bytes[at + old.len()..], old, new)].concat(),
        None => bytes.to_vec(),
    }
}

/// Replaces each number by the maximum, where the result is valid.
fn with_greatest_numbers(body: &[u8], is_accepted: impl Fn(&[u8]) -> bool) -> Vec<Vec<u8>> {
    let mut greatest_of_32_bits = Vec::new();
    put_varint(&mut greatest_of_32_bits, u32::MAX.into());
    let greater = |body: &[u8], at: usize| {
        let varint = peek_varint(&body[at..]).map(|(_, len)| len);
        let places = [(varint, &[0xff; 8][..]), (varint, &greatest_of_32_bits), (Some(8), &[0xff; 8])];
        places.into_iter().find_map(|(len, number)| {
            let changed = [&body[..at], number, body.get(at + len?..)?].concat();
            is_accepted(&changed).then_some(changed)
        })
    };
    let mut bodies: Vec<_> = (0..body.len()).filter_map(|at| greater(body, at)).collect();
    let (mut all, mut at) = (body.to_vec(), 0);
    while at < all.len() {
        match greater(&all, at) {
            Some(changed) => (all, at) = (changed, at + 8),
            None => at += 1,
        }
    }
    bodies.push(all);
    bodies
}

fn full_hello() -> Hello {
    Hello {
        minor: 2,
        role: 1,
        generation: 0x0102_0304_0506_0708,
        capabilities: 0,
        max_message: 16 << 20,
        codecs: vec![1, 2],
        cluster: "prod".to_owned(),
        name: NodeName::parse("a@host").expect("a name"),
        addresses: vec!["10.0.0.2:4370".parse().expect("v4"), "[2001:db8::1]:80".parse().expect("v6")],
        flags: NodeFlags { not_dialable: true, client: true, relay: true },
        known_generation: 6,
        sessions_ended: 7,
        peer_sessions_ended: 8,
        initial_window: 65_536,
        max_mailboxes: 4_096,
        mailbox_limits: Default::default(),
        mode: Mode::Cookie,
        proof: [1; 32],
        observed_address: Some("10.0.0.3:8080".parse().expect("an address")),
        purpose: Purpose::Session,
    }
}

fn bare_hello() -> Hello {
    Hello {
        role: 2,
        codecs: vec![],
        addresses: vec![],
        flags: NodeFlags::default(),
        mode: Mode::Both,
        observed_address: None,
        purpose: Purpose::Relay,
        ..full_hello()
    }
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..100u64, 0..=MAX_VARINT]
}

fn schema() -> impl Strategy<Value = Schema> {
    ("[a-z.é]{0,100}", any::<u32>(), any::<u32>(), any::<u8>())
        .prop_map(|(tag, version, readable_since, codec)| Schema { tag, version, readable_since, codec, shape: None })
}

fn trace() -> impl Strategy<Value = Option<TraceContext>> {
    prop::option::of(any::<[u8; 25]>().prop_map(TraceContext))
}

fn body() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..300).prop_map(Bytes::from)
}

fn any_frame() -> impl Strategy<Value = Any> {
    prop_oneof![
        hello().prop_map(Any::Hello),
        control().prop_map(Any::Control),
        (number(), schema()).prop_map(|(id, schema)| Any::Messages(MessageStreamFrame::Schema { id, schema })),
        (number(), number(), number(), trace(), body()).prop_map(|(mailbox, number, schema, trace, body)| {
            Any::Messages(MessageStreamFrame::Message(MessageHeader { mailbox, number, schema, trace }.with(body)))
        }),
        (number(), number(), trace(), vec((number(), number()), 1..20), body()).prop_map(
            |(id, schema, trace, to, body)| {
                Any::Messages(MessageStreamFrame::Broadcast(BroadcastFrame {
                    head: BroadcastHeader { id, schema, trace, to },
                    body,
                }))
            }
        ),
        call().prop_map(Any::Call),
    ]
}

fn control() -> impl Strategy<Value = ControlFrame> {
    (0..24u8, number(), number(), number(), any::<(u32, bool)>()).prop_map(|(kind, mailbox, seq, limit, (code, on))| {
        let (from, to) = (ShortId(mailbox), ShortId(seq));
        let address = SocketAddr::from((code.to_be_bytes(), limit as u16));
        let tier = Tier::ALL[code as usize % 3];
        match kind {
            0 => ControlFrame::HelloAck,
            1 => ControlFrame::Blocked { mailbox, seq, sent: limit / 2, limit },
            2 => ControlFrame::MailboxClosed { mailbox },
            3 => ControlFrame::Ping { seq },
            4 => ControlFrame::Pong { seq },
            5 => ControlFrame::Undecodable { reason: DecodeFailure::ALL[code as usize % 3], messages: limit },
            6 => ControlFrame::BroadcastAck { id: mailbox, closed: vec![seq, limit] },
            7 => ControlFrame::GoAway { code: CloseCode(code), streams: limit },
            8 => ControlFrame::CallsDrained,
            9 => ControlFrame::ObservedAddress { address },
            10 => ControlFrame::RelayRequest { from, to, mode: RelayMode::ALL[usize::from(on)] },
            11 => ControlFrame::RelayResponse { from, to, status: RelayStatus::ALL[code as usize % 3] },
            12 => ControlFrame::Candidates { is_hard_nat: on, addresses: vec![address; code as usize % 9] },
            13 => ControlFrame::Sync,
            14 => ControlFrame::AddressChanged { from, to, address },
            15 => ControlFrame::PauseStream { stream: seq, on },
            16 => ControlFrame::DialBack,
            17 => ControlFrame::DialBackResponse {
                status: DialBackStatus::ALL[code as usize % DialBackStatus::ALL.len()],
            },
            18 => ControlFrame::SharedCredit { grant: CreditGrant { tier, seq, is_served: on, limit } },
            19 => ControlFrame::SharedCreditWanted { demand: CreditDemand { tier, seq, first: mailbox, total: limit } },
            20 => ControlFrame::SharedCreditReturned { total: limit },
            21 => {
                let reader = ReaderState::ALL[code as usize % ReaderState::ALL.len()];
                let report =
                    ReadReport { seq, messages: limit / 2, cost: limit, window: seq / 2, share: seq / 3, reader };
                ControlFrame::MailboxRead { mailbox, report }
            }
            22 => ControlFrame::BroadcastsReceived { total: limit },
            _ => ControlFrame::GoAwayAck,
        }
    })
}

fn call_schema() -> impl Strategy<Value = CallSchema> {
    ("[a-z.]{0,255}", schema()).prop_map(|(method, schema)| CallSchema { method, schema, response: None })
}

fn schema_ref() -> impl Strategy<Value = CallSchemaRef> {
    let number = prop_oneof![1..100u64, 1..=MAX_VARINT].prop_map(CallSchemaRef::Indexed);
    prop_oneof![number, call_schema().prop_map(|call_schema| CallSchemaRef::Literal(Box::new(call_schema)))]
}

fn mode() -> impl Strategy<Value = ResponseMode> {
    prop_oneof![
        Just(ResponseMode::Unary),
        Just(ResponseMode::None),
        number().prop_map(|limit| ResponseMode::Stream { limit })
    ]
}

fn call() -> impl Strategy<Value = CallFrame> {
    let head = prop_oneof![
        (number(), number(), schema_ref(), mode(), trace()).prop_map(|(id, timeout_ms, call_schema, mode, trace)| {
            CallHeader::Request { id, timeout_ms, call_schema, options: RequestOptions { mode, trace } }
        }),
        (number(), schema_ref()).prop_map(|(id, call_schema)| CallHeader::Response { id, call_schema }),
        (number(), number(), schema_ref()).prop_map(|(id, number, call_schema)| CallHeader::StreamItem {
            id,
            number,
            call_schema
        }),
        (number(), 0..CallStatus::ALL.len(), number()).prop_map(|(id, status, items)| CallHeader::End {
            id,
            status: CallStatus::ALL[status],
            items
        }),
        (number(), schema_ref()).prop_map(|(id, call_schema)| CallHeader::TypeMismatch { id, call_schema }),
        number().prop_map(|id| CallHeader::Cancel { id }),
        (number(), number(), schema_ref()).prop_map(|(id, number, call_schema)| CallHeader::RequestItem {
            id,
            number,
            call_schema
        }),
        (0..10u8, number(), number(), number()).prop_map(|(kind, id, number, size)| match kind {
            0 => CallHeader::RequestEnd { id, items: number },
            1 => CallHeader::MaxRequestData { id, limit: size },
            2 => CallHeader::RequestBlocked { id, number, size },
            3 => CallHeader::RequestAwaited { id, number, size },
            4 => CallHeader::RequestWithdrawn { id, number, size },
            5 => CallHeader::StopRequests { id },
            6 => CallHeader::ResponseEnd { id, items: number },
            7 => CallHeader::ResponseCreditReturned { id, bytes: size },
            8 => CallHeader::RequestCreditReturned { id, bytes: size },
            _ => CallHeader::MailboxCallsDrained,
        }),
        (number(), number()).prop_map(|(id, limit)| CallHeader::MaxStreamData { id, limit }),
        (number(), any::<[u8; 8]>(), schema_ref()).prop_map(|(serial, secret, call_schema)| CallHeader::Reply {
            serial,
            secret,
            call_schema
        }),
        (1..=MAX_VARINT, call_schema()).prop_map(|(number, call_schema)| CallHeader::Schema { number, call_schema }),
    ];
    (head, body()).prop_map(|(head, body)| {
        let body = if head.has_body() { body } else { Bytes::new() };
        CallFrame { head, body }
    })
}

fn hello() -> impl Strategy<Value = Hello> {
    let address = (any::<std::net::IpAddr>(), any::<u16>()).prop_map(SocketAddr::from);
    (
        (MIN_MINOR.., any::<u8>(), any::<[u64; 5]>(), any::<[u32; 3]>()),
        (vec(any::<u8>(), 0..=MAX_CODECS), "[a-z.]{0,64}", "[a-z]{1,20}@[a-z]{1,20}"),
        (vec(address, 0..=MAX_ADDRESSES), any::<[bool; 5]>(), 0..3usize, any::<[u8; 32]>()),
    )
        .prop_map(|((minor, role, longs, ints), (codecs, cluster, name), (addresses, flags, mode, proof))| Hello {
            observed_address: addresses.first().copied().filter(|_| flags[3]),
            purpose: if flags[4] { Purpose::Relay } else { Purpose::Session },
            minor,
            role,
            generation: longs[0],
            capabilities: longs[1],
            max_message: ints[0],
            codecs,
            cluster,
            name: NodeName::parse(&name).expect("a name"),
            addresses,
            flags: NodeFlags { not_dialable: flags[0], client: flags[1], relay: flags[2] },
            known_generation: longs[2],
            sessions_ended: longs[3],
            peer_sessions_ended: longs[4],
            initial_window: ints[1],
            max_mailboxes: ints[2],
            mailbox_limits: Default::default(),
            mode: [Mode::Cookie, Mode::Pki, Mode::Both][mode],
            proof,
        })
}

fn split_one(bytes: &[u8]) -> Frame {
    let mut reader = FrameReader::new(MAX_CONTROL);
    reader.push(Bytes::copy_from_slice(bytes));
    let frame = reader.next_frame().expect("a frame").expect("a whole one");
    assert_eq!((reader.next_frame(), reader.has_partial_frame()), (Ok(None), false), "one frame and no more");
    frame
}

pub(super) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(super) fn from_hex(hex: &str) -> Vec<u8> {
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex")).collect()
}

#[test]
fn first_larger_frame_is_found() {
    let frames = [9, 0, 9, 2, 7, 7, 9, 3, 7, 7, 7];
    assert_eq!(FrameReader::find_larger(&frames, 1), Some(2..6));
    assert_eq!(FrameReader::find_larger(&frames, 2), Some(6..11));
    assert_eq!(FrameReader::find_larger(&frames, 3), None);
    assert_eq!(FrameReader::find_larger(&[], 0), None);
}
