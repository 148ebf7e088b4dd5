//! Sends and calls to the mailbox with a name.

use tokio::task::coop::consume_budget;

use crate::api::message::coder::Coder;
use crate::api::message::reply::ReplyTo;
use crate::api::message::types::Message;
use crate::api::registry::handle::Registry;
use crate::api::rpc::{MailboxCall, MailboxTarget};
use crate::error::SendError;
use crate::names::Name;

impl Registry {
    /// Sends a message to the mailbox with this name. Equivalent to a [`lookup`](Self::lookup) followed by
    /// [`Address::send`](crate::Address::send).
    ///
    /// Each send looks up the name again, so the message goes to the current owner. Messages to different owners are
    /// not ordered. After a possible loss of messages to the name, one send fails with [`SendError::SessionEnded`] or
    /// [`SendError::Discarded`], even if the name has another owner by then.
    ///
    /// # Errors
    /// Returns a [`SendError`]. The message was not sent.
    ///
    /// # Cancel safety
    /// If the future is dropped before it completes, the message was either not sent, or accepted at that moment.
    #[doc(alias = "via")]
    pub fn send<M: Message>(
        &self,
        name: Name<M>,
        message: M,
    ) -> impl Future<Output = Result<(), SendError>> + Send + 'static + use<M> {
        let registry = self.clone();
        async move {
            match registry.find_for_send::<M>(name.name()) {
                Ok(address) => address.send(message).await,
                Err(error) => {
                    consume_budget().await;
                    Err(error)
                }
            }
        }
    }

    /// Calls the mailbox with this name. Equivalent to a [`lookup`](Self::lookup) followed by
    /// [`Address::call`](crate::Address::call). Await the returned [`MailboxCall`], which looks up the name.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Name, Node, ReplyTo};
    ///
    /// const STOCK: Name<(u64, ReplyTo<u32>)> = Name::new("stock");
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// node.ready().await?;
    /// let mut stock = node.mailbox();
    /// node.registry().register(STOCK, &stock).await?;
    /// tokio::spawn(async move {
    ///     while let Some((item, reply_to)) = stock.recv().await {
    ///         let _ = reply_to.reply(if item == 7 { 40 } else { 0 }).await;
    ///     }
    /// });
    /// assert_eq!(node.registry().call(STOCK, |reply_to| (7, reply_to)).await?, 40);
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn call<M: Message, R: Message>(
        &self,
        name: Name<M>,
        message: impl FnOnce(ReplyTo<R>) -> M + Send + 'static,
    ) -> MailboxCall<M, R> {
        MailboxCall::new(MailboxTarget::Name(self.clone(), name), self.shared.config.call_timeout, Coder::of(), message)
    }
}
