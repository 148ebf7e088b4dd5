//! Requests to all members of a group.

use std::fmt;
use std::future::{Future, IntoFuture, poll_fn};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::task::coop::consume_budget;

use super::{Group, Groups};
use crate::api::message::mailbox::Address;
use crate::api::message::reply::ReplyTo;
use crate::api::message::types::Message;
use crate::api::partial_timeout::collect_timeout;
use crate::api::rpc::{StartedCall, call_member};
use crate::config::LONGEST;
use crate::error::CallError;
use crate::id::MailboxId;

impl Groups {
    /// Sends a request to all known members of a group, once to each, and collects their replies. Await the returned
    /// [`Gather`].
    ///
    /// `message` creates the request for each member.
    #[doc(alias = "multi_call")]
    #[doc(alias = "scatter")]
    pub fn gather<M: Message, R: Message>(
        &self,
        group: Group<M>,
        message: impl FnMut(ReplyTo<R>) -> M + Send + 'static,
    ) -> Gather<M, R> {
        Gather { timeout: self.shared.config.call_timeout, groups: self.clone(), group, message: Box::new(message) }
    }
}

/// Future returned by [`Groups::gather`]. Await it to send the requests.
///
/// Returns the result for each member, ordered by node and mailbox. Each member receives its request as with
/// [`Address::call`](crate::Address::call). The requests run concurrently and have the same deadline. A member that
/// cannot be reached, has no space or does not reply in time does not delay the others. Late replies are dropped.
///
/// The gather itself never fails. A member that does not reply in time has an error as its result. The future waits for
/// all results, so a member on an unresponsive node delays each gather until the timeout, or until that node is
/// declared dead.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{Cookie, Group, Message, Node, ReplyTo};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize, Message)]
/// struct Load { reply_to: ReplyTo<u32> }
///
/// const WORKERS: Group<Load> = Group::new("workers");
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let mut worker = node.mailbox();
/// node.groups().join(WORKERS, &worker)?;
/// let id = worker.id();
/// tokio::spawn(async move {
///     while let Some(Load { reply_to }) = worker.recv().await {
///         let _ = reply_to.reply(3).await;
///     }
/// });
/// let loads = node.groups().gather(WORKERS, |reply_to| Load { reply_to }).await;
/// assert_eq!(loads, [(id, Ok(3))]);
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// A node that is not [ready](crate::Node::ready) does not know the members, so it first waits for that. If the timeout comes
/// first, the only result is [`NotReady`](crate::error::SendError::NotReady), with an id of this node that no mailbox has.
///
/// # Cancel safety
/// If the future is dropped before its first poll, nothing is sent. Afterwards, members may receive the request, and
/// their replies are dropped.
#[must_use = "nothing is sent until this is awaited"]
pub struct Gather<M, R> {
    groups: Groups,
    group: Group<M>,
    message: Box<dyn FnMut(ReplyTo<R>) -> M + Send>,
    timeout: Duration,
}

impl<M, R> Gather<M, R> {
    /// Sets the timeout, including the time for connecting and for waiting on full mailboxes. The default is
    /// [`Config::call_timeout`](crate::Config::call_timeout), 5 s. The maximum is one year.
    ///
    /// In a handler, the gather ends shortly before the deadline of the handler's call, so that the handler can respond
    /// with the partial result. The reserve is a tenth of the remaining time, between 5 ms and 500 ms, plus 1.5 round
    /// trips to the caller. The gather keeps at least a quarter of the time.
    ///
    /// This applies to the handlers of methods, and of actors with [`SKIPS_LATE_CALLS`](crate::Actor::SKIPS_LATE_CALLS),
    /// which include all generated ones.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(LONGEST);
        self
    }
}

impl<M, R> fmt::Debug for Gather<M, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gather").field("group", &self.group).finish_non_exhaustive()
    }
}

impl<M: Message, R: Message> IntoFuture for Gather<M, R> {
    type Output = Vec<(MailboxId, Result<R, CallError>)>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl<M: Message, R: Message> Gather<M, R> {
    async fn run(self) -> Vec<(MailboxId, Result<R, CallError>)> {
        let Self { groups, group, mut message, timeout } = self;
        let started = StartedCall::new(collect_timeout(&groups.shared, timeout), None);
        if groups.shared.lacks_groups()
            && let Err(error) = groups.shared.groups_known(started.timeout()).await
        {
            return vec![(MailboxId::new(groups.shared.id(), 0), Err(error.into()))];
        }
        let members = groups.members(group);
        // A result that is not replaced belongs to a task that ended with its runtime.
        let unknown = |member: &Address<M>| (member.id().clone(), Err(CallError::Disconnected(member.node().clone())));
        let mut results: Vec<_> = members.iter().map(unknown).collect();
        let mut waiting = JoinSet::new();
        for (at, member) in members.into_iter().enumerate() {
            let mut call = Box::pin(call_member(&groups.shared, member, &mut message, started));
            // The requests are sent by the caller's task, so that they are ordered with its other messages.
            match poll_fn(|context| Poll::Ready(call.as_mut().poll(context))).await {
                Poll::Ready(result) => results[at].1 = result,
                Poll::Pending => {
                    groups.shared.in_runtime(|| waiting.spawn(async move { (at, call.await) }));
                }
            }
        }
        consume_budget().await;
        while let Some(ended) = waiting.join_next().await {
            match ended {
                Ok((at, result)) => results[at].1 = result,
                // Only a decoder of the application can panic here.
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(_) => {}
            }
        }
        results
    }
}
