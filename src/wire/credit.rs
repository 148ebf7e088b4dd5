//! Values of the flow control of messages. Sizes are in bytes.

use super::layout::{codes, layouts};

codes! {
    /// The messages to which a limit of the shared credit applies. Each tier has a higher limit than the one before.
    #[derive(PartialOrd, Ord)]
    pub(crate) enum Tier: "tier" {
        Any = 0,
        /// Messages to a mailbox that is being read, within its [share](ReadReport::share).
        Reading = 1,
        /// One message to an empty mailbox whose reader waits.
        Awaited = 2,
    }
}

codes! {
    /// Activity of the reader of a mailbox.
    #[derive(Default)]
    pub(crate) enum ReaderState: "reader state" {
        #[default]
        Unknown = 0,
        Waiting = 1,
        Reading = 2,
        /// It reads, but has left a message unread from one check to the next.
        Behind = 3,
        /// It has read nothing from one check to the next. The next read causes a report.
        Stopped = 4,
    }
}

impl ReaderState {
    pub(crate) fn is_late(self) -> bool {
        matches!(self, Self::Behind | Self::Stopped)
    }
}

layouts! {
    /// Limits of a node for each peer.
    #[derive(Copy, Default)]
    pub(crate) struct MailboxLimits {
        /// Number of unread messages that a mailbox takes without a grown window, and the size of their bodies.
        messages: u64,
        bytes: u64,
        /// Number of mailboxes to which a session may send.
        flows: u32,
    }

    /// Messages of a tier lack credit. The demand with the greatest `seq` of the tier applies.
    #[derive(Copy)]
    pub(crate) struct CreditDemand {
        tier: Tier,
        seq: u64,
        /// Credit that one message needs in a single grant.
        first: u64,
        /// Credit for the next message of each waiting flow.
        total: u64,
    }

    #[derive(Copy)]
    pub(crate) struct CreditGrant {
        tier: Tier,
        /// The last received demand of the tier, and whether there was memory for it. If not, another grant follows.
        seq: u64,
        is_served: bool,
        /// Credit that the whole session may have used or returned after a message of the tier.
        limit: u64,
    }

    /// State of a flow at its receiver. The report with the greatest `seq` applies.
    #[derive(Copy, Default)]
    pub(crate) struct ReadReport {
        seq: u64,
        /// Number and cost of all messages that were read.
        messages: u64,
        cost: u64,
        /// Cost of the unread messages that the flow may have, even beyond the [`MailboxLimits`].
        window: u64,
        /// Cost of the unread messages up to which the flow may use [`Tier::Reading`].
        share: u64,
        reader: ReaderState,
    }
}
