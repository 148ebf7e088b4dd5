//! Credit per flow.
//!
//! With a peer before version 0.1.3, each flow has a limit, which the receiver raises as its mailbox is read.
//! A flow starts with a small window, which is always available, so a mailbox that is not read costs little memory. A
//! sender that needs more credit sends `BLOCKED`. If the mailbox is read promptly in the meantime, the window was too
//! small for the path, and it is doubled. A large window is halved while its mailbox stays behind the sender.
//!
//! Windows grow out of two budgets, one of the session and one of the node ([`CreditPool`](super::CreditPool)). Once half of a budget is in
//! use, no flow gets more than an eighth of the free part, as in the dynamic thresholds of [Choudhury and Hahne 1998],
//! and senders are asked to return idle credit. A message that is larger than the window of its flow uses a separate
//! budget, and waits until that has room.
//!
//! [Choudhury and Hahne 1998]: https://doi.org/10.1109/90.664262

mod grants;
mod receiver;
mod sender;

pub(super) use self::grants::Grants;
pub(crate) use self::receiver::{Receiver, Reports};

/// A new limit of a flow, to be sent to the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CreditLimit {
    pub(crate) mailbox: u64,
    /// Sequence number of the flow's last request that was received.
    pub(crate) seq: u64,
    pub(crate) limit: u64,
}

/// Whether the peer's credit budgets are exhausted. The report with the greatest `seq` applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CreditScarcity {
    pub(crate) seq: u64,
    pub(crate) on: bool,
}

/// Whether a mailbox fails to keep up with a sender that lacks credit. The report with the greatest `seq` applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fullness {
    pub(crate) seq: u64,
    pub(crate) on: bool,
}
