//! Broadcasts that wait only for space.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;

use tokio::task::coop::consume_budget;

use super::broadcast::Delivery;
use super::fanout::Request;
use super::{Group, Groups};
use crate::api::message::types::Message;
use crate::config::LONGEST;
use crate::error::SendError;
use crate::id::MailboxId;
use crate::session::outbox::broadcast::Mode;

const DEFAULT_PATIENCE: Duration = Duration::from_secs(1);

impl Groups {
    /// Sends a message to all known members of a group, once to each. Await the returned [`SendAll`].
    ///
    /// Like [`Address::send`](crate::Address::send), it waits for space, and not for a confirmation. The message is
    /// encoded once, and the members on one node share it on the network and in their mailboxes.
    #[doc(alias = "publish")]
    #[doc(alias = "multicast")]
    pub fn send_all<M: Message>(&self, group: Group<M>, message: &M) -> SendAll {
        SendAll { request: Request::new(self, group, message), patience: DEFAULT_PATIENCE }
    }
}

/// Future returned by [`Groups::send_all`]. Await it to send the message.
///
/// The first poll orders the message with all other messages from this node to the same mailboxes. Members with space get
/// it at once. The future completes when the message is accepted for each of the others, or has skipped them. An accepted
/// message is delivered unless its session ends before.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{Cookie, Group, Node};
///
/// const PRICES: Group<u64> = Group::new("prices");
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let mut prices = node.mailbox();
/// node.groups().join(PRICES, &prices)?;
/// let report = node.groups().send_all(PRICES, &42).await?;
/// assert_eq!((report.accepted(), report.skipped().len()), (1, 0));
/// assert_eq!((prices.recv().await, prices.take_missed()), (Some(42), 0));
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # Slow members
/// A member that makes progress within the [patience](Self::patience) receives all messages, and the slowest one sets the
/// pace. Progress is any message that its mailbox reads, or data that arrives while the path is the limit. If the
/// progress makes no space within the patience, the message enters the full mailbox, up to twice its capacity.
///
/// A slow member thus delays one `send_all` by less than twice the patience. If the node of the member has no memory
/// left for the message, it waits in a queue of the sender instead. The delay is longer only if the mailbox already
/// holds twice its capacity from this node, or if that queue is full too.
///
/// A full member without progress is skipped until it has read its whole backlog. So are the members on a node that does
/// not respond. A dial has [`connect_timeout`](crate::Config::connect_timeout); after its failure, the node is skipped
/// until a dial in the background succeeds. An actor skips its own full mailbox at once.
///
/// A skipped member keeps its old messages, and misses the new ones. If only the latest value matters, read the mailbox
/// into a `tokio::sync::watch`, and let the sender repeat its last value from time to time.
///
/// # Gaps
/// A *gap* consists of the broadcasts that a member has missed. The sender and the member can both count them:
///
/// - [`SendAllReport::skipped`] lists the members that miss this message. An empty list does not prove the delivery,
///   because a session can still fail afterwards.
/// - [`TrafficStats::skipped`](crate::stats::TrafficStats::skipped) of the sender counts all skipped messages, and the
///   unconfirmed messages of a failed session.
/// - [`Mailbox::take_missed`](crate::Mailbox::take_missed) of the member counts the skipped and the lost messages. It
///   shows a gap only when the member reads a later message from the same node, so use a feed or a queue for rare
///   messages that must arrive.
///
/// When the sender declares a node dead, the mailboxes of that node leave its groups, and no longer appear in its
/// reports and statistics. If the node returns, `take_missed` also includes the broadcasts of that time. The sender
/// counts them for up to 1,024 dead nodes and 32 MiB of their memberships. Beyond that, or after a long outage or the
/// crash of a sender, the size of a gap may be unknown. `take_missed` then returns at least 1, although nothing may be
/// missing.
///
/// # Errors
/// Returns a [`SendError`] if the message cannot be encoded or is too large, or after the shutdown. No member receives it
/// then. Skipped members and an empty group are no errors.
///
/// On a node that is not [ready](crate::Node::ready), the message first waits for that, and only then takes its place in the
/// order. It fails with [`SendError::NotReady`] after [`RegistryConfig::timeout`](crate::config::RegistryConfig::timeout), or at
/// once if the patience is zero.
///
/// # Cancel safety
/// If the future is dropped before its first poll, nothing is sent. Afterwards, the members for which the message still
/// waits miss it, and count as skipped.
#[must_use = "nothing is sent until this is awaited"]
pub struct SendAll {
    request: Request,
    patience: Duration,
}

impl SendAll {
    /// Sets the time for which a member with unread messages may make no progress. The default is 1 s, and the maximum one
    /// year. A member on another node gets at least 50 ms, plus four round trips.
    ///
    /// With zero, the future waits for nothing, and skips each full member. Messages that lack credit or a connection
    /// are accepted within the limits of [`Address::try_send`](crate::Address::try_send). If their dial fails, only the
    /// statistics and the member show the loss.
    ///
    /// Raise the patience if members may pause for longer and must miss nothing. Use zero if no member may slow the
    /// sender, for example for prices that the next message replaces, or for readers that you do not control. Note that
    /// with zero, a burst that exceeds the capacity of a mailbox also skips a member that reads at full speed.
    ///
    /// ```rust
    /// use std::time::Duration;
    ///
    /// use distribute::{Group, Node};
    ///
    /// const PRICES: Group<u64> = Group::new("prices");
    ///
    /// async fn publish(node: &Node, cents: u64) -> Result<(), distribute::Error> {
    ///     let report = node.groups().send_all(PRICES, &cents).patience(Duration::ZERO).await?;
    ///     for (member, reason) in report.skipped() {
    ///         println!("{member} misses this price: {reason:?}");
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn patience(mut self, patience: Duration) -> Self {
        self.patience = patience.min(LONGEST);
        self
    }

    /// Excludes a mailbox, for example that of the sender. Can be called several times.
    pub fn except(mut self, member: impl Into<MailboxId>) -> Self {
        self.request.except.push(member.into());
        self
    }

    /// Sends only to the members on this node.
    pub fn local(mut self) -> Self {
        self.request.only_local = true;
        self
    }

    async fn run(self) -> Result<SendAllReport, SendError> {
        let mode = if self.patience.is_zero() { Mode::Impatient } else { Mode::Patient(self.patience) };
        if self.request.is_early() {
            let shared = self.request.groups.shared();
            shared.groups_known(if mode.waits() { shared.config.registry.timeout } else { Duration::ZERO }).await?;
        }
        let mut addressed = 0;
        let mut fanout = self.request.start(mode, &mut |_, mailboxes| addressed += mailboxes.len())?;
        if mode.waits() {
            fanout.wait_for_space(self.patience).await;
        }
        // Like a loop of sends, this one yields when its credit ends. More yields would shorten the writes.
        if !(mode.waits() && fanout.has_used_credit) {
            consume_budget().await;
        }
        let others = fanout.finish().into_iter().map(|(member, fate)| (member, Delivery::of(fate)));
        let skipped: Vec<_> = others.filter(|(_, outcome)| *outcome != Delivery::Unconfirmed).collect();
        Ok(SendAllReport { accepted: addressed - skipped.len(), skipped })
    }
}

impl fmt::Debug for SendAll {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendAll").field("group", &self.request.group).finish_non_exhaustive()
    }
}

impl IntoFuture for SendAll {
    type Output = Result<SendAllReport, SendError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async {
            let report = self.run().await;
            if report.is_err() {
                consume_budget().await;
            }
            report
        })
    }
}

/// Result of [`Groups::send_all`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SendAllReport {
    accepted: usize,
    skipped: Vec<(MailboxId, Delivery)>,
}

impl SendAllReport {
    /// Returns the number of members for which the message was accepted.
    pub fn accepted(&self) -> usize {
        self.accepted
    }

    /// Returns the members that do not receive the message, ordered by node and mailbox. The reason is [`Delivery::Full`],
    /// [`Delivery::NotConnected`], [`Delivery::MailboxClosed`] or [`Delivery::Rejected`].
    ///
    /// The reason is also `Full` if the buffer for a node that does not respond is full.
    pub fn skipped(&self) -> &[(MailboxId, Delivery)] {
        &self.skipped
    }
}
