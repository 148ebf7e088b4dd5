//! Frames of the membership protocol.
//!
//! A packet is a datagram or a part of a membership stream, and contains only these frames. All frames except
//! `MemberInfo` identify nodes by 64 bits, so that more than eighty updates fit into one datagram.

use std::net::SocketAddr;

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::layout::{FirstOf, Fixed, Form, ToEnd, UpTo, Variants, Wire, codes, layouts};
use super::primitives::{Fields, take_frame, take_text, take_varint, varint_len};
use super::{Frame, MAX_ADDRESSES, NodeFlags, WireError};
use crate::codec::shape::MAX_SHAPE_SIZE;
use crate::id::NodeId;

/// Maximum size of the metadata of a member, in bytes.
pub(crate) const MAX_MEMBER_METADATA_SIZE: usize = 512;

/// Maximum length of a topic, in bytes.
pub(crate) const MAX_TOPIC_LEN: usize = 64;

/// Maximum size of the body of a publication, in bytes.
pub(crate) const MAX_PUBLICATION_SIZE: usize = 1024;

/// A published value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Published {
    /// An envelope without a shape.
    pub(crate) envelope: Bytes,
    /// Empty if the type has none.
    pub(crate) shape: Bytes,
}

impl<B: Into<Bytes>> From<B> for Published {
    fn from(envelope: B) -> Self {
        Self { envelope: envelope.into(), shape: Bytes::new() }
    }
}

/// Maximum number of nodes in one `WhoIs` frame.
pub(crate) const MAX_WHO_IS: usize = 4096;

/// Maximum number of buckets into which members are divided.
pub(crate) const MAX_BUCKETS: usize = 256;

/// Maximum number of summaries per frame.
pub(crate) const MAX_SUMMARIES: usize = 4096;

/// 64-bit hash of a node id.
///
/// It only has to prevent accidental collisions, because names are chosen by authenticated members. In a cluster of ten
/// thousand nodes, the probability of a collision is below 10^-11.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(crate) struct ShortId(pub(crate) u64);

impl ShortId {
    pub(crate) fn of(id: &NodeId) -> Self {
        let hash = Sha256::new()
            .chain_update(id.name().as_str())
            // Names do not contain this byte, so different node ids never produce the same input.
            .chain_update([0])
            .chain_update(id.born().to_be_bytes())
            .finalize();
        Self(u64::from_be_bytes(hash[..8].try_into().expect("SHA-256 has 32 bytes")))
    }
}

impl Wire for ShortId {
    fn put(&self, out: &mut impl Fields) {
        Fixed::put(&self.0, out);
    }

    fn take(body: &mut Bytes) -> Result<Self, WireError> {
        Fixed::take(body).map(Self)
    }
}

codes! {
    /// State of a member in the view of one node.
    #[derive(PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
    #[non_exhaustive]
    pub enum MemberState: "member state" {
        /// The member responds to probes.
        Alive = 1,
        /// The member does not respond to probes, and has time to refute it. It counts as alive.
        Suspect = 2,
        /// The member did not refute the suspicion in time. It returns if it was falsely declared dead.
        Dead = 3,
        /// The member left the cluster.
        Left = 4,
    }
}

impl MemberState {
    /// Returns true for [`Alive`](Self::Alive) and [`Suspect`](Self::Suspect).
    pub fn is_live(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

layouts! {
    /// Frame of a packet.
    pub(crate) enum SwimFrame {
        /// Probe. `Ping` and `Ack` carry the incarnation of their sender, which proves that it is alive.
        0x30 = Ping { seq: u32, incarnation: u64 },
        0x31 = Ack { seq: u32, incarnation: u64 },
        /// Asks the receiver to probe another member.
        0x32 = PingReq { seq: u32, target: ShortId },
        /// The target of a `PingReq` has not responded yet.
        0x33 = Nack { seq: u32 },
        /// Requests `MemberInfo` for these nodes.
        0x34 = WhoIs(subjects: Vec<ShortId> as ToEnd<MAX_WHO_IS>),
        0x35 = Alive { subject: ShortId, incarnation: u64, profile: u64 },
        0x36 = Suspect { subject: ShortId, incarnation: u64, reporter: ShortId },
        0x37 = Dead { subject: ShortId, incarnation: u64, reporter: ShortId },
        0x38 = Left { subject: ShortId, incarnation: u64 },
        0x39 = MemberInfo(info: MemberInfo),
        /// A value that a user published on the origin.
        0x3a = Publication {
            origin: ShortId,
            /// Sequence number of the origin.
            number: u64,
            topic: String as Topic,
            body: Bytes as UpTo<MAX_PUBLICATION_SIZE>,
        },
        /// Digest of all members that the sender knows. If the digests of two nodes are equal, they are in sync.
        0x3b = Digest { members: u64, digest: u64 as Fixed },
        /// Digest of each bucket of members.
        0x3c = Buckets(digests: Vec<u64> as AllBuckets),
        /// Summaries of all members in some buckets.
        0x3d = Summaries {
            /// Total number of buckets.
            buckets: u32 as BucketCount,
            /// The included buckets. They are in ascending order, so that the receiver compares none of them twice.
            of: Vec<u32> as SomeBuckets,
            summaries: Vec<Summary> as ToEnd<MAX_SUMMARIES>,
        },
        /// Requests `Sessions`. Nodes without this frame skip it.
        0x70 = WhoHasSession,
        /// Live members with which the sender has a session.
        0x71 = Sessions(subjects: Vec<ShortId> as ToEnd<MAX_WHO_IS>),
        /// The host of a member reports that its port is closed. Nodes without this frame skip it.
        0x72 = PortClosed { subject: ShortId },
        /// Shape of the value in the `Publication` that follows directly. Nodes without this frame skip it.
        0x73 = Shape(shape: Bytes as UpTo<MAX_SHAPE_SIZE>),
    }

    /// Complete information about a member: its own description, and its state.
    pub(crate) struct MemberInfo {
        id: NodeId as RaisedId,
        state: MemberState,
        incarnation: u64,
        /// Version of the following fields.
        profile: u64,
        flags: NodeFlags,
        /// Addresses for dialling, in addition to the name. At most four are sent.
        addresses: Vec<SocketAddr> as FirstOf<MAX_ADDRESSES>,
        metadata: Bytes as UpTo<MAX_MEMBER_METADATA_SIZE>,
    }

    /// Short form of a member's information, for comparison with another node.
    #[derive(Copy)]
    pub(crate) struct Summary { subject: ShortId, state: MemberState, incarnation: u64, profile: u64 }
}

/// A node id, and the difference between its generation and the one with which it started.
struct RaisedId;

impl Form<NodeId> for RaisedId {
    fn put(id: &NodeId, out: &mut impl Fields) {
        id.put(out);
        (id.generation() - id.born()).put(out);
    }

    fn take(body: &mut Bytes) -> Result<NodeId, WireError> {
        Ok(NodeId::take(body)?.raised_by(take_varint(body)?))
    }
}

/// 1 to [`MAX_TOPIC_LEN`] bytes.
struct Topic;

impl Form<String> for Topic {
    fn put(topic: &String, out: &mut impl Fields) {
        debug_assert!(!topic.is_empty());
        UpTo::<MAX_TOPIC_LEN>::put(topic, out);
    }

    fn take(body: &mut Bytes) -> Result<String, WireError> {
        let topic = take_text(body, MAX_TOPIC_LEN)?;
        if topic.is_empty() { Err(WireError::Value("topic")) } else { Ok(topic) }
    }
}

/// A number of buckets: a power of two, up to [`MAX_BUCKETS`].
struct BucketCount;

impl BucketCount {
    fn check(buckets: usize) -> Result<(), WireError> {
        let is_valid = buckets.is_power_of_two() && buckets <= MAX_BUCKETS;
        if is_valid { Ok(()) } else { Err(WireError::Value("number of buckets")) }
    }
}

impl Form<u32> for BucketCount {
    fn put(buckets: &u32, out: &mut impl Fields) {
        debug_assert_eq!(Self::check(*buckets as usize), Ok(()));
        buckets.put(out);
    }

    fn take(body: &mut Bytes) -> Result<u32, WireError> {
        let buckets = u32::take(body)?;
        Self::check(buckets as usize).map(|()| buckets)
    }
}

/// One number for each bucket.
struct AllBuckets;

impl Form<Vec<u64>> for AllBuckets {
    fn put(digests: &Vec<u64>, out: &mut impl Fields) {
        debug_assert_eq!(BucketCount::check(digests.len()), Ok(()));
        ToEnd::<MAX_BUCKETS, Fixed>::put(digests, out);
    }

    fn take(body: &mut Bytes) -> Result<Vec<u64>, WireError> {
        let digests = ToEnd::<MAX_BUCKETS, Fixed>::take(body)?;
        BucketCount::check(digests.len()).map(|()| digests)
    }
}

/// Bucket numbers in ascending order, after their count.
struct SomeBuckets;

impl Form<Vec<u32>> for SomeBuckets {
    fn put(buckets: &Vec<u32>, out: &mut impl Fields) {
        debug_assert!(buckets.is_sorted_by(|a, b| a < b));
        (buckets.len() as u64).put(out);
        for bucket in buckets {
            bucket.put(out);
        }
    }

    fn take(body: &mut Bytes) -> Result<Vec<u32>, WireError> {
        let count = take_varint(body)?;
        if count > MAX_BUCKETS as u64 {
            return Err(WireError::TooLong(count));
        }
        let buckets = (0..count).map(|_| u32::take(body)).collect::<Result<Vec<_>, _>>()?;
        if buckets.is_sorted_by(|a, b| a < b) { Ok(buckets) } else { Err(WireError::Value("buckets")) }
    }
}

impl SwimFrame {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        self.put_frame(out);
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(self.len());
        self.put(&mut bytes);
        bytes.into()
    }

    /// Returns the number of bytes that [`SwimFrame::put`] appends.
    pub(crate) fn len(&self) -> usize {
        let fields = self.fields_len();
        1 + varint_len(fields as u64) + fields
    }

    /// Decodes a frame. Returns `None` if its type is unknown and may be skipped.
    fn decode(frame: Frame) -> Result<Option<Self>, WireError> {
        let frame = Self::take_frame(frame)?;
        if let Some(Self::Summaries { buckets, of, .. }) = &frame
            && of.last().is_some_and(|last| last >= buckets)
        {
            return Err(WireError::Value("buckets"));
        }
        Ok(frame)
    }
}

/// Encodes frames as a packet.
#[cfg(test)]
pub(crate) fn encode_all<'a>(frames: impl IntoIterator<Item = &'a SwimFrame>) -> Bytes {
    let mut packet = Vec::new();
    for frame in frames {
        frame.put(&mut packet);
    }
    packet.into()
}

/// Decodes the frames of a packet and skips unknown ones. The results do not retain the packet.
pub(crate) fn read(packet: Bytes) -> Frames {
    Frames { rest: packet }
}

/// Iterator over the frames of a packet. It ends after the first error.
#[derive(Debug)]
pub(crate) struct Frames {
    rest: Bytes,
}

impl Iterator for Frames {
    type Item = Result<SwimFrame, WireError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.rest.is_empty() {
            match take_frame(&mut self.rest).and_then(SwimFrame::decode) {
                Ok(None) => {}
                Ok(Some(frame)) => return Some(Ok(frame)),
                Err(error) => {
                    self.rest.clear();
                    return Some(Err(error));
                }
            }
        }
        None
    }
}

#[cfg(test)]
pub(crate) mod tests;
