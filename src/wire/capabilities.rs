//! Optional parts of the protocol, which a node announces in its HELLO.

/// A part of the protocol that is used only with peers that announce it. The value is the position of its bit, and must
/// be below 48, because the two highest bytes have numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capability {
    /// [Batches](super::batch) of messages. Without it, each message has a frame of its own.
    Batches = 0,
    /// [Calls to mailboxes](super::MessageStreamFrame::Call), and the reports of their failures. Without it, a call is a
    /// plain message, and the caller of a mailbox that stays open but does not reply waits for its timeout.
    MailboxCalls = 1,
    /// Shapes after schemas, and failures with an [`Explanation`](super::Explanation). Without it, types are read by
    /// position, and a failure has only its status.
    Shapes = 2,
    /// Streamed requests, and [a QUIC stream](super::StreamKind::Items) for each streaming call. Without it, a call with
    /// streamed requests fails before it is sent. Streamed responses share the streams of calls, with a fixed window.
    Streams = 3,
    /// Announcements of logs, digests of their buckets, and the roles of arbiters. Without it, the peer compares whole
    /// digests, as in a small cluster.
    Announcements = 4,
    /// Reports that a mailbox is full, that a stream must pause or returns its credit, and that the responses of a call
    /// end before its handler. Without it, a broadcast or `try_send` that lacks credit is `Full`, idle streams keep their
    /// credit, and responses end with their handler.
    FlowReports = 5,
    /// [Credit](super::credit) that the mailboxes of a session share, reports of their readers, broadcasts without acks,
    /// and [gaps](super::gaps). Without it, each flow has credit of its own, and a receiver does not learn of missed
    /// broadcasts.
    SharedCredit = 6,
}

impl Capability {
    pub(crate) const fn bit(self) -> u64 {
        1 << self as u32
    }
}

/// The capabilities of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Capabilities(u64);

impl Capabilities {
    /// The capabilities of this version.
    pub(crate) const OWN: Self = Self(
        Capability::Batches.bit()
            | Capability::MailboxCalls.bit()
            | Capability::Shapes.bit()
            | Capability::Streams.bit()
            | Capability::Announcements.bit()
            | Capability::FlowReports.bit()
            | Capability::SharedCredit.bit(),
    );

    /// Reads the field of a HELLO. Unknown bits are ignored.
    pub(crate) fn from_bits(bits: u64) -> Self {
        Self(bits & Self::OWN.0)
    }

    pub(crate) fn bits(self) -> u64 {
        self.0
    }

    #[inline]
    pub(crate) fn has(self, capability: Capability) -> bool {
        self.0 & capability.bit() != 0
    }
}

#[cfg(test)]
mod tests {
    use super::Capability::*;
    use super::*;

    #[test]
    fn bits_of_capabilities_are_unchanged() {
        let bits = [
            (Batches, 1),
            (MailboxCalls, 2),
            (Shapes, 4),
            (Streams, 8),
            (Announcements, 16),
            (FlowReports, 32),
            (SharedCredit, 64),
        ];
        for (capability, bit) in bits {
            assert!(Capabilities::from_bits(bit).has(capability), "{capability:?}");
            assert!(!Capabilities::from_bits(!bit).has(capability), "{capability:?}");
        }
        assert_eq!(Capabilities::OWN.bits(), bits.iter().map(|(_, bit)| bit).sum::<u64>());
    }
}
