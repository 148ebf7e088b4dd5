//! Calls to one member of a group.

use super::{Group, Groups};
use crate::api::message::coder::Coder;
use crate::api::message::reply::ReplyTo;
use crate::api::message::types::Message;
use crate::api::rpc::{MailboxCall, MailboxTarget};

impl Groups {
    /// Calls one member of a group. Await the returned [`MailboxCall`]. Clients of [actors](macro@crate::actor) do the
    /// same.
    ///
    /// The member is selected like a node for a [`Destination`](crate::rpc::Destination), but only calls to groups count
    /// as its load. If a member does not receive or read the message, for example because its node cannot be reached,
    /// it is sent to another one within the timeout.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Group, Node, ReplyTo};
    ///
    /// const SQUARERS: Group<(u64, ReplyTo<u64>)> = Group::new("squarers");
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// let mut squarer = node.mailbox();
    /// node.groups().join(SQUARERS, &squarer)?; // on any node, any number of times
    /// tokio::spawn(async move {
    ///     while let Some((number, reply_to)) = squarer.recv().await {
    ///         let _ = reply_to.reply(number * number).await;
    ///     }
    /// });
    /// assert_eq!(node.groups().call(SQUARERS, |reply_to| (12, reply_to)).await?, 144);
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn call<M: Message, R: Message>(
        &self,
        group: Group<M>,
        message: impl FnOnce(ReplyTo<R>) -> M + Send + 'static,
    ) -> MailboxCall<M, R> {
        MailboxCall::new(
            MailboxTarget::Group(self.clone(), group),
            self.shared.config.call_timeout,
            Coder::of(),
            message,
        )
    }
}
