//! Datagrams of relay connections, which carry the packets of relayed connections.
//!
//! | bytes | content |
//! |---|---|
//! | 8 | to the relay: id of the receiver; from the relay: id of the sender |
//! | 1 | 0: whole packet; 1 and 2: first and second part of a packet |
//! | 2 | number of the packet, only in parts |
//! | rest | packet of the relayed connection, or its part |
//!
//! A packet that exceeds the maximum size of a datagram is sent in two parts. On a path with an MTU of 1280 bytes, a
//! datagram is a few bytes too small for the minimum packet size of QUIC. A part of a packet is never split again.
//!
//! A packet of a direct connection can also pass through a relay: see [`DetourPacket`].

use bytes::{BufMut, Bytes, BytesMut};

use super::WireError;
use super::membership::ShortId;
use super::primitives::{take_array, take_be64, take_u8};

/// Maximum size of a packet of a relayed connection, in bytes. It fits one datagram on paths with the MTU of Ethernet.
pub(crate) const MAX_RELAYED_PACKET: u16 = 1400;

/// Start of a UDP datagram with a packet of a relayed connection. It looks like a Version Negotiation packet of QUIC, which
/// a node without shortcuts ignores.
pub(crate) const SHORTCUT_PREFIX: &[u8] = &[0xc2, 0, 0, 0, 0];

/// Which part of a packet a datagram contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Whole,
    /// First part of the packet with this number.
    First(u16),
    Second(u16),
}

/// A datagram of a relay connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RelayDatagram {
    /// The receiver on the way to the relay, and the sender on the way from it.
    pub(crate) peer: ShortId,
    pub(crate) part: Part,
    pub(crate) packet: Bytes,
}

impl RelayDatagram {
    pub(crate) fn decode(mut body: Bytes) -> Result<Self, WireError> {
        let peer = ShortId(take_be64(&mut body)?);
        let part = match take_u8(&mut body)? {
            0 => Part::Whole,
            1 => Part::First(u16::from_be_bytes(take_array(&mut body)?)),
            2 => Part::Second(u16::from_be_bytes(take_array(&mut body)?)),
            _ => return Err(WireError::Value("part of a packet")),
        };
        if body.len() > MAX_RELAYED_PACKET.into() {
            return Err(WireError::TooLong(body.len() as u64));
        }
        Ok(Self { peer, part, packet: body })
    }
}

/// A packet of a direct connection that takes a detour through a relay.
///
/// It follows five bytes that make it a Version Negotiation packet of QUIC, which a node without detours ignores. The
/// lowest bit of the first byte is `is_cut_off`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DetourPacket {
    /// Whether the sender receives nothing on the direct path.
    pub(crate) is_cut_off: bool,
    pub(crate) packet: Bytes,
}

impl DetourPacket {
    pub(crate) fn encode(is_cut_off: bool, packet: &[u8]) -> Vec<u8> {
        [&[0xc0 | u8::from(is_cut_off), 0, 0, 0, 0], packet].concat()
    }

    /// Returns `None` for the packets of relayed connections.
    pub(crate) fn decode(bytes: &Bytes) -> Option<Self> {
        let [first @ (0xc0 | 0xc1), 0, 0, 0, 0, packet @ ..] = &bytes[..] else { return None };
        Some(Self { is_cut_off: first & 1 == 1, packet: bytes.slice_ref(packet) })
    }
}

/// Encodes a packet, or a part of one, as datagrams of at most `max` bytes. Datagrams that would be larger are omitted.
/// `number` is used if the packet is split, and should differ from that of the previous packets.
pub(crate) fn encode(
    peer: ShortId,
    part: Part,
    packet: &[u8],
    max: usize,
    number: u16,
) -> impl Iterator<Item = Bytes> + use<> {
    let fits = |part: &Part, packet: &[u8]| {
        packet.len() <= MAX_RELAYED_PACKET.into() && part.header_len() + packet.len() <= max
    };
    let parts = if part == Part::Whole && !fits(&part, packet) {
        let (first, second) = packet.split_at(packet.len().div_ceil(2));
        [Some((Part::First(number), first)), Some((Part::Second(number), second))]
    } else {
        [Some((part, packet)), None]
    };
    let datagrams = parts.map(|part| {
        let (part, packet) = part.filter(|(part, packet)| fits(part, packet))?;
        let mut datagram = BytesMut::with_capacity(part.header_len() + packet.len());
        datagram.put_u64(peer.0);
        part.put(&mut datagram);
        datagram.put_slice(packet);
        Some(datagram.freeze())
    });
    datagrams.into_iter().flatten()
}

impl Part {
    fn header_len(self) -> usize {
        if self == Self::Whole { 9 } else { 11 }
    }

    fn put(self, out: &mut BytesMut) {
        let (part, number) = match self {
            Self::Whole => return out.put_u8(0),
            Self::First(number) => (1, number),
            Self::Second(number) => (2, number),
        };
        out.put_u8(part);
        out.put_u16(number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: ShortId = ShortId(0x0102_0304_0506_0708);

    fn encoded(part: Part, len: usize, max: usize) -> Vec<Bytes> {
        let packet: Vec<u8> = (0..len).map(|n| n as u8).collect();
        encode(PEER, part, &packet, max, 0x0a0b).collect()
    }

    #[test]
    fn datagram_has_its_documented_layout() {
        let [whole] = &encoded(Part::Whole, 3, 12)[..] else { panic!() };
        assert_eq!(whole[..], [1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 1, 2]);
        let [first, second] = &encoded(Part::Whole, 6, 14)[..] else { panic!() };
        assert_eq!(first[8..], [1, 0x0a, 0x0b, 0, 1, 2]);
        assert_eq!(second[8..], [2, 0x0a, 0x0b, 3, 4, 5]);
    }

    #[test]
    fn packet_is_split_only_if_it_exceeds_the_datagram_size() {
        for (len, max, datagrams) in [(1200, 1209, 1), (1200, 1208, 2), (1200, 611, 2), (1200, 610, 0), (0, 9, 1)] {
            let sizes: Vec<_> = encoded(Part::Whole, len, max).iter().map(Bytes::len).collect();
            assert_eq!(sizes.len(), datagrams, "{len} bytes in {max}: {sizes:?}");
            assert!(sizes.iter().all(|size| *size <= max));
        }
        assert_eq!(encoded(Part::First(1), 100, 111).len(), 1);
        assert_eq!(encoded(Part::First(1), 100, 110).len(), 0, "a part is not split again");
    }

    #[test]
    fn detour_packet_has_its_documented_layout_and_is_split_for_relays() {
        let bytes = Bytes::from(DetourPacket::encode(true, &[7, 8]));
        assert_eq!(bytes[..], [0xc1, 0, 0, 0, 0, 7, 8]);
        assert_eq!(DetourPacket::decode(&bytes), Some(DetourPacket { is_cut_off: true, packet: vec![7, 8].into() }));
        assert_eq!(DetourPacket::decode(&vec![0xc0, 0, 0, 0, 1, 7].into()), None, "first packet of QUIC version 1");
        assert_eq!(encoded(Part::Whole, 1401, 6000).len(), 2);
    }

    #[test]
    fn decoded_datagram_equals_the_encoded_one() {
        for part in [Part::Whole, Part::First(7), Part::Second(u16::MAX)] {
            let packet = Bytes::from_static(b"packet");
            let encoded = encode(PEER, part, &packet, 100, 0).next().expect("it fits");
            assert_eq!(RelayDatagram::decode(encoded.clone()), Ok(RelayDatagram { peer: PEER, part, packet }));
            let header = encoded.len() - 6;
            for len in 0..header {
                assert_eq!(RelayDatagram::decode(encoded.slice(..len)), Err(WireError::Truncated));
            }
        }
        assert_eq!(RelayDatagram::decode(vec![0; 9 + 1401].into()), Err(WireError::TooLong(1401)));
        let unknown = [&[0; 8][..], &[3, 0, 0]].concat().into();
        assert_eq!(RelayDatagram::decode(unknown), Err(WireError::Value("part of a packet")));
    }
}
