//! Sends to a mailbox of this node.

use std::any::Any;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Waker;

use tokio::sync::TryAcquireError;
use tokio::task::coop::{consume_budget, has_budget_remaining};
use tokio::time::Instant;

use super::address::{RawAddress, until};
use super::unsent::AnyUnsent;
use crate::api::deadlock::{drain_deadlock, restart_deadlock};
use crate::api::message::reply_guard::ReplyGuard;
use crate::error::SendError;
use crate::session::mailbox_calls::ReceivedCall;
use crate::shared::mailboxes::senders::Waiter;
use crate::shared::mailboxes::{LocalDelivery, MailboxSink};
use crate::shared::{Shared, with_decoding_node};
use crate::trace::TraceContext;
use crate::util::coop::use_budget;

type Call<'a> = Option<&'a Arc<ReceivedCall>>;

impl RawAddress {
    /// Returns `None` if the message was not sent in time.
    pub(crate) async fn send_locally(
        &self,
        shared: &Arc<Shared>,
        unsent: &mut dyn AnyUnsent,
        deadline: Option<Instant>,
        call: Call<'_>,
    ) -> Result<Option<()>, SendError> {
        let queue = self.queue(shared, unsent)?;
        if shared.config.encode_local || unsent.footprint().is_none() {
            recode(shared, unsent, call)?;
        }
        let is_own_actor = shared.mailboxes.is_own_actor(self.id.serial());
        // A task without budget yields in the line, where its message keeps its place.
        if has_budget_remaining() || is_own_actor {
            use_budget();
            match self.try_push(shared, &*queue, unsent, call) {
                Err(SendError::Full) if is_own_actor => return Err(SendError::Deadlock(self.id.clone())),
                Err(SendError::Full) => {}
                pushed => return pushed.map(Some),
            }
        }
        let mut in_line = InLine::join(&*queue, unsent, call);
        let ticket = in_line.ticket;
        // Boxed to keep the future of other sends small.
        let failure = Box::pin(async {
            consume_budget().await;
            let turn = poll_fn(|context| queue.core().senders.poll_turn(&*queue, ticket, context));
            let ended = async {
                tokio::select! {
                    biased;
                    () = turn => self.closed(shared),
                    () = restart_deadlock(shared, self.id.serial()) => SendError::Restarting(self.id.clone()),
                    () = drain_deadlock(shared, self.id.serial()) => SendError::Deadlock(self.id.clone()),
                }
            };
            until(shared, deadline, ended).await
        });
        let failure = failure.await;
        if !in_line.withdraw() {
            return Ok(Some(()));
        }
        failure.map_or(Ok(None), Err)
    }

    /// Sends a value, which stays in `unsent` after an error.
    pub(super) fn try_send_locally(&self, shared: &Arc<Shared>, unsent: &mut dyn AnyUnsent) -> Result<(), SendError> {
        let queue = self.queue(shared, unsent)?;
        if !shared.config.encode_local {
            return self.try_push(shared, &*queue, unsent, None);
        }
        let mut copy = unsent.empty();
        copy.set_encoded(unsent.to_encoded(shared.config.max_message_size)?);
        recode(shared, &mut *copy, None)?;
        self.try_push(shared, &*queue, &mut *copy, None)
    }

    /// Returns the queue of the mailbox, if it takes this type of message.
    fn queue(&self, shared: &Shared, unsent: &dyn AnyUnsent) -> Result<Arc<dyn MailboxSink>, SendError> {
        let queue = shared.mailboxes.inbox(self.id.serial()).ok_or_else(|| self.closed(shared))?;
        if <dyn Any>::type_id(&*queue) != unsent.queue_type() {
            return Err(SendError::TypeMismatch { expected: (self.kind)().schema.tag.clone(), found: queue.tag() });
        }
        Ok(queue)
    }

    fn try_push(
        &self,
        shared: &Shared,
        queue: &dyn MailboxSink,
        unsent: &mut dyn AnyUnsent,
        call: Call<'_>,
    ) -> Result<(), SendError> {
        match queue.core().senders.try_reserve(queue, size_of_value(unsent)) {
            Ok(place) if unsent.push(queue, LocalDelivery { place, ..delivery(call) }) => Ok(()),
            Err(TryAcquireError::NoPermits) => Err(SendError::Full),
            Ok(_) | Err(TryAcquireError::Closed) => Err(self.closed(shared)),
        }
    }

    fn closed(&self, shared: &Shared) -> SendError {
        if shared.is_closing() { SendError::Shutdown } else { SendError::MailboxClosed(self.id.clone()) }
    }
}

/// A message that waits for space. If the send fails or is dropped, the value returns to `unsent`.
struct InLine<'a> {
    queue: &'a dyn MailboxSink,
    unsent: &'a mut dyn AnyUnsent,
    ticket: u64,
}

impl<'a> InLine<'a> {
    fn join(queue: &'a dyn MailboxSink, unsent: &'a mut dyn AnyUnsent, call: Call<'_>) -> Self {
        let size = size_of_value(unsent);
        let mut message = unsent.empty();
        unsent.swap(&mut *message);
        let waiter = Waiter::Send(Waker::noop().clone());
        let ticket = queue.core().senders.join(queue, Box::new(message), size, delivery(call), waiter);
        Self { queue, unsent, ticket }
    }

    /// Returns false if the message is in the mailbox.
    fn withdraw(&mut self) -> bool {
        let Some(message) = self.queue.core().senders.withdraw(self.queue, self.ticket) else { return false };
        let message: Box<dyn Any> = message;
        let mut message = message.downcast::<Box<dyn AnyUnsent>>().expect("the ticket belongs to this message");
        self.unsent.swap(&mut **message);
        true
    }
}

impl Drop for InLine<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

fn delivery(call: Call<'_>) -> LocalDelivery {
    LocalDelivery { trace: TraceContext::current().map(Box::new), call: call.cloned(), ..LocalDelivery::default() }
}

fn size_of_value(unsent: &dyn AnyUnsent) -> usize {
    unsent.footprint().expect("a message for this node is decoded first")
}

/// Replaces a message by the value that another node would receive.
fn recode(shared: &Arc<Shared>, unsent: &mut dyn AnyUnsent, call: Call<'_>) -> Result<(), SendError> {
    let mut recode = || {
        // Idempotent calls encode their message in advance, which must not limit its size on this node.
        let is_encoded = unsent.footprint().is_none();
        let body = unsent.to_encoded(if is_encoded { usize::MAX } else { shared.config.max_message_size })?;
        Ok(with_decoding_node(shared, || unsent.decode(body))?)
    };
    match call {
        Some(call) => ReplyGuard::decode(call, shared.id(), recode).1,
        None => recode(),
    }
}
