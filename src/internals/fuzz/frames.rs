//! Frames of all streams, packets, and datagrams.
//!
//! The first byte of an input selects the layer, and the second one is a parameter of that layer. Each frame goes to
//! the decoders of all kinds of streams. A decoded frame must be encoded as a frame that is equal and not longer.

use std::fmt::Debug;

use bytes::Bytes;

use super::name;
use crate::id::NodeId;
use crate::transport::socket::notices;
use crate::wire::batch::{self, BatchFrame, MAX_BATCH_SIZE, MessageWriter};
use crate::wire::directory::{self, DirectoryFrame};
use crate::wire::membership::{self, ShortId};
use crate::wire::relay::{self, DetourPacket, RelayDatagram};
use crate::wire::{
    self, CallFrame, ControlFrame, Frame, FrameReader, MAX_CONTROL, MessageHeader, MessageStreamFrame, SKIPPABLE,
    StreamKind, WireError, put_varint,
};

/// A frame without its length, so that a mutation of its size keeps it whole. The parameter is its type.
const FRAME: u8 = 0;
/// A stream after its kind. The parameter determines the chunks and the maximum size of a frame.
const STREAM: u8 = 1;
/// A packet of the membership protocol or of elections.
const PACKET: u8 = 2;
/// A datagram of a relay connection. The parameter determines the maximum size of the forwarded datagrams.
const RELAYED: u8 = 3;
/// A UDP datagram. The parameter determines its padding.
const DATAGRAM: u8 = 4;

pub fn check(input: &[u8]) {
    let &[layer, parameter, ref rest @ ..] = input else { return };
    let bytes = Bytes::copy_from_slice(rest);
    match layer {
        FRAME => check_frame(&Frame { kind: parameter, body: bytes }),
        STREAM => check_stream(&bytes, parameter),
        PACKET => check_packet(&bytes),
        RELAYED => check_relayed(&bytes, 8 * usize::from(parameter)),
        DATAGRAM => notices::fuzz::check(rest, parameter),
        _ => assert!(StreamKind::from_byte(parameter).is_none_or(|kind| kind.to_byte() == parameter)),
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    // Mutations rarely produce a valid node id. With up to five fields before it, most frames that have one are near.
    let id = NodeId::new(name("a@h:1"), 7);
    let id = [&[5], id.name().as_str().as_bytes(), &id.born().to_be_bytes()].concat();
    let mut seeds = Vec::new();
    for kind in 0..=u8::MAX {
        seeds.extend((0..6).map(|fields| [&[FRAME, kind], &[1; 5][..fields], &id, &[1, 0, 0]].concat()));
        seeds.push([&[FRAME, kind], &id[..], &id, &[0x91, 1, 1, 3]].concat());
    }
    // Declarations with shapes.
    seeds.push(b"\x00\x10\x01\x01t\x01\x01\x01\x02\x01\x00".to_vec());
    seeds.push(b"\x00\x24\x01\x01m\x01t\x01\x01\x01\x01\x02\x01\x00\x01\x01t\x01\x01\x01\x02\x01\x00".to_vec());
    seeds.push([&[STREAM, 3], &crate::internals::flow(4, 5)[..]].concat());
    seeds.push([&[PACKET, 0], &membership::SwimFrame::Nack { seq: 1 }.to_bytes()[..]].concat());
    let detour = DetourPacket::encode(true, &[7; 20]);
    let datagrams = relay::encode(ShortId(1), relay::Part::Whole, &detour, 100, 0);
    seeds.extend(datagrams.map(|datagram| [&[RELAYED, 3], &datagram[..]].concat()));
    seeds.extend(notices::fuzz::seeds().map(|notice| [&[DATAGRAM, 1], &notice[..]].concat()));
    seeds
}

/// Splits a stream into frames. Also returns whether it ends within a frame, or the error.
fn split(stream: &Bytes, max: usize, mut chunk_size: impl FnMut() -> usize) -> (Vec<Frame>, Result<bool, WireError>) {
    let mut reader = FrameReader::new(max);
    let mut rest = stream.clone();
    let mut frames = Vec::new();
    while !rest.is_empty() {
        let size = chunk_size().min(rest.len());
        reader.push(rest.split_to(size));
        loop {
            match reader.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return (frames, Err(error)),
            }
        }
        assert!(reader.partial_len() <= max);
        assert!((1..=max.max(1)).contains(&reader.missing()));
        if size.is_multiple_of(3) && reader.partial_len() <= MAX_CONTROL {
            reader.reserve_missing();
        }
    }
    (frames, Ok(reader.has_partial_frame()))
}

/// Chunks must not change the frames or the error.
fn check_stream(stream: &Bytes, parameter: u8) {
    // With the largest limit, the cap on memory shows an allocation by an announced length.
    let max = [0, 100, MAX_CONTROL, 1 << 30][usize::from(parameter % 4)];
    let mut random = fastrand::Rng::with_seed(parameter.into());
    let whole = split(stream, max, || usize::MAX);
    assert_eq!(split(stream, max, || random.usize(..=1 << (parameter / 32))), whole);
    assert!(whole.0.iter().all(|frame| frame.body.len() <= max));
    for frame in &whole.0 {
        check_frame(frame);
    }
}

fn check_frame(frame: &Frame) {
    round_trip(frame, ControlFrame::decode, ControlFrame::encode);
    round_trip(frame, wire::packet, |packet, out| wire::put_packet(out, packet));
    round_trip(frame, DirectoryFrame::decode, DirectoryFrame::encode);
    round_trip(frame, decode_numbered, |(number, directory), out| directory::put_numbered(out, *number, directory));
    round_trip(frame, CallFrame::decode, |CallFrame { head, body }, out| {
        assert!(head.has_body() || body.is_empty());
        head.put(out, body.len());
        out.extend_from_slice(body);
    });
    match MessageStreamFrame::decode(frame.clone()) {
        Ok(Some(MessageStreamFrame::Batch(batch))) => check_batch(&batch),
        // The writer wraps no batch, whose encoding it decides itself.
        Ok(Some(MessageStreamFrame::AfterGaps(_, inner))) if matches!(*inner, MessageStreamFrame::Batch(_)) => {}
        _ => round_trip(frame, MessageStreamFrame::decode, encode_message),
    }
    if let Ok(Some(directory)) = DirectoryFrame::decode(frame.clone()) {
        assert_eq!(directory.is_background(), directory::is_background(frame));
    }
    let mut packet = vec![frame.kind];
    put_varint(&mut packet, frame.body.len() as u64);
    packet.extend_from_slice(&frame.body);
    check_packet(&packet.into());
}

#[track_caller]
fn round_trip<T: Debug + PartialEq>(
    frame: &Frame,
    decode: fn(Frame) -> Result<Option<T>, WireError>,
    encode: fn(&T, &mut Vec<u8>),
) {
    match decode(frame.clone()) {
        // Readers reject larger control and directory frames before they are decoded.
        Ok(Some(value)) if frame.body.len() <= MAX_CONTROL => {
            let mut out = Vec::new();
            encode(&value, &mut out);
            let (frames, end) = split(&out.into(), frame.body.len(), || usize::MAX);
            let ([encoded], Ok(false)) = (&frames[..], end) else { panic!("{value:?} became {frames:?}, {end:?}") };
            assert_eq!(encoded.kind, frame.kind);
            assert_eq!(decode(encoded.clone()), Ok(Some(value)));
        }
        Ok(None) => assert_ne!(frame.kind & SKIPPABLE, 0, "{frame:?} was skipped"),
        Ok(Some(_)) | Err(_) => {}
    }
}

fn decode_numbered(frame: Frame) -> Result<Option<(u64, DirectoryFrame)>, WireError> {
    let Some((number, directory)) = directory::numbered(frame)? else { return Ok(None) };
    let unknown = WireError::UnknownFrame(directory.kind);
    Ok(Some((number, DirectoryFrame::decode(directory)?.ok_or(unknown)?)))
}

fn encode_message(frame: &MessageStreamFrame, out: &mut Vec<u8>) {
    let body = match frame {
        MessageStreamFrame::Schema { id, schema } => return wire::put_schema(out, *id, schema),
        MessageStreamFrame::Message(message) => {
            wire::put_message_head(out, &message.head, message.body.len());
            &message.body
        }
        MessageStreamFrame::Call(call, message) => {
            wire::put_call_message_head(out, call, &message.head, message.body.len());
            &message.body
        }
        MessageStreamFrame::Broadcast(broadcast) => {
            broadcast.head.put(out, broadcast.body.len());
            &broadcast.body
        }
        MessageStreamFrame::BroadcastBatch(broadcast, _) => {
            let start = out.len();
            broadcast.head.put(out, broadcast.body.len());
            out[start] = batch::BROADCAST_BATCH;
            &broadcast.body
        }
        MessageStreamFrame::AfterGaps(gaps, inner) => {
            let start = out.len();
            encode_message(inner, out);
            return wire::gaps::wrap(out, start, gaps, 0);
        }
        MessageStreamFrame::Batch(_) => unreachable!("the writer decides which messages share a batch"),
    };
    out.extend_from_slice(body);
}

fn bodies(batch: &BatchFrame) -> Vec<Bytes> {
    let mut rest = &batch.bodies[..];
    let mut bodies = Vec::new();
    while let Some((body, next)) = batch::split_body(rest) {
        bodies.push(batch.bodies.slice_ref(body));
        rest = next;
    }
    assert!(rest.is_empty());
    assert_eq!((bodies.len(), bodies.iter().map(Bytes::len).sum()), (batch.messages, batch.size()));
    bodies
}

/// The messages of a batch must have the same bodies after they are written again.
fn check_batch(batch: &BatchFrame) {
    let mut writer = MessageWriter::default();
    let mut out = Vec::new();
    let mut read = Vec::new();
    let written = bodies(batch);
    for (number, body) in (batch.head.number..).zip(&written) {
        writer.put(&mut out, &MessageHeader { number, ..batch.head }, body, MAX_BATCH_SIZE);
    }
    for frame in split(&out.into(), MAX_CONTROL, || usize::MAX).0 {
        match MessageStreamFrame::decode(frame) {
            Ok(Some(MessageStreamFrame::Message(message))) => read.push(message.body),
            Ok(Some(MessageStreamFrame::Batch(batch))) => read.extend(bodies(&batch)),
            other => panic!("{other:?} is not a message"),
        }
    }
    assert_eq!(read, written);
}

fn check_packet(packet: &Bytes) {
    let mut frames = membership::read(packet.clone());
    let mut size = 0;
    while let Some(Ok(frame)) = frames.next() {
        let encoded = frame.to_bytes();
        assert_eq!(encoded.len(), frame.len());
        size += encoded.len();
        assert_eq!(membership::read(encoded).collect::<Vec<_>>(), [Ok(frame)]);
    }
    assert!(frames.next().is_none(), "an error ends the packet");
    assert!(size <= packet.len());

    if let Ok(frames) = directory::elections(packet.clone()) {
        let mut out = Vec::new();
        for frame in &frames {
            DirectoryFrame::Election(frame.clone()).encode(&mut out);
        }
        assert!(out.len() <= packet.len());
        assert_eq!(directory::is_elections(&out), !frames.is_empty());
        assert_eq!(directory::elections(out.into()), Ok(frames));
    }
}

/// A relay must forward a datagram unchanged if it fits, and never exceed `max` bytes.
fn check_relayed(datagram: &Bytes, max: usize) {
    let Ok(RelayDatagram { peer, part, packet }) = RelayDatagram::decode(datagram.clone()) else { return };
    if let Some(detour) = DetourPacket::decode(&packet) {
        assert_eq!(DetourPacket::encode(detour.is_cut_off, &detour.packet), packet);
    }
    let forwarded: Vec<_> = relay::encode(peer, part, &packet, max, 7).collect();
    assert!(forwarded.iter().all(|datagram| datagram.len() <= max));
    if datagram.len() <= max {
        assert_eq!(forwarded, std::slice::from_ref(datagram));
    } else if let [first, second] = &forwarded[..] {
        let [first, second] = [first, second].map(|part| RelayDatagram::decode(part.clone()).expect("a valid part"));
        assert_eq!((first.part, second.part), (relay::Part::First(7), relay::Part::Second(7)));
        assert_eq!([first.packet, second.packet].concat(), packet);
    }
}
