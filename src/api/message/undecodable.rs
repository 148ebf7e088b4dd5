//! Access to messages that a mailbox cannot decode.

use std::future::poll_fn;
use std::sync::Arc;

use crate::api::message::mailbox::{Mailbox, Received};
use crate::api::message::types::Message;
use crate::shared::mailboxes::{UndecodableHook, UndecodableMessage};

impl<M: Message> Mailbox<M> {
    /// Waits for the next message, and also returns undecodable ones instead of skipping them. They are still counted,
    /// logged and passed to the [`on_undecodable`](Self::on_undecodable) functions. Returns `None` at the end, like
    /// [`recv`](Self::recv).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::error::CodecError;
    /// use distribute::{Address, Cookie, Node};
    ///
    /// let cookie = Cookie::generate();
    /// let here = Node::member("here@127.0.0.1:0", cookie.clone()).start().await?;
    /// let there = Node::member("there@127.0.0.1:0", cookie).start().await?;
    /// let mut numbers = here.mailbox::<u64>();
    ///
    /// // Another program uses the id of this mailbox for messages of another type.
    /// let mistaken: Address<String> = serde_json::from_str(&serde_json::to_string(&numbers.id()).unwrap()).unwrap();
    /// mistaken.bind(&there).send("forty-two".into()).await?;
    /// numbers.address().bind(&there).send(42).await?;
    ///
    /// let mut total = 0;
    /// while total == 0 {
    ///     match numbers.recv_result().await {
    ///         Some(Ok(received)) => total += received.message,
    ///         Some(Err(refused)) => assert!(matches!(refused.error, CodecError::Tag { .. })),
    ///         None => break,
    ///     }
    /// }
    /// assert_eq!((total, numbers.undecodable()), (42, 1));
    /// # there.shutdown().await;
    /// # here.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    /// No message is lost if the future is dropped.
    pub async fn recv_result(&mut self) -> Option<Result<Received<M>, Box<UndecodableMessage>>> {
        poll_fn(|context| self.poll_read(context, |mailbox, opened| Some(mailbox.received_or_undecodable(opened))))
            .await
    }

    /// Sets a function that is called for each undecodable message of this mailbox, in addition to the function of the
    /// node ([`NodeBuilder::on_undecodable`](crate::node::NodeBuilder::on_undecodable)). Replaces an earlier function
    /// of this mailbox.
    ///
    /// The function is called in the task that reads the mailbox, and must not block.
    pub fn on_undecodable(&mut self, hook: impl Fn(&UndecodableMessage) + Send + Sync + 'static) {
        self.reader.on_undecodable = Some(UndecodableHook(Arc::new(hook)));
    }
}
