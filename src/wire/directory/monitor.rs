//! Frames of monitors.

use super::Text;
use crate::wire::layout::{ToEnd, UpTo, codes, layouts};

/// Maximum number of delivery points per frame. If a mailbox has more monitors, its end is reported in several frames
/// with the same serial. The first one determines the reason, and each has different delivery points.
pub(crate) const MAX_DELIVERY_POINTS: usize = 4000;

/// Maximum length of the reason why a mailbox failed, in bytes. Longer reasons are truncated.
pub const MAX_FAILURE_REASON_LEN: usize = 256;

/// Truncates a reason to [`MAX_FAILURE_REASON_LEN`].
pub(crate) fn reason(text: &str) -> Text {
    text[..text.floor_char_boundary(MAX_FAILURE_REASON_LEN)].into()
}

layouts! {
    /// Message between two nodes about monitored mailboxes.
    pub(crate) enum MonitorFrame {
        /// Monitors a mailbox of the receiver. With a mailbox of the sender, the down notification contains the number
        /// of messages that precede it in the flow to that mailbox.
        0xa0 = Start { serial: u64, mailbox: Option<u64> },
        /// Stops monitoring.
        0xa1 = Stop { serial: u64, mailbox: Option<u64> },
        /// A mailbox of the sender has ended. For each monitoring mailbox of the receiver, the frame contains the
        /// number of the next message in the flow to it. One end may take several frames, see [`MAX_DELIVERY_POINTS`].
        0xa2 = Down {
            serial: u64,
            gone: MailboxEnd,
            delivery_points: Vec<DeliveryPoint> as ToEnd<MAX_DELIVERY_POINTS>,
        },
        /// A mailbox of the sender has failed for this reason. A [`MonitorFrame::Down`] with `Closed` follows. The frame can be
        /// skipped.
        0xe3 = Failed { serial: u64, reason: Text as UpTo<MAX_FAILURE_REASON_LEN> },
    }

    /// Position in the flow to a mailbox, after all messages with lower numbers.
    #[derive(Copy)]
    pub(crate) struct DeliveryPoint { mailbox: u64, number: u64 }
}

codes! {
    /// How a mailbox ended.
    pub(crate) enum MailboxEnd: "end of a mailbox" {
        Closed = 1,
        Panicked = 2,
        /// No mailbox has this serial, or it has already ended.
        NotFound = 3,
    }
}
