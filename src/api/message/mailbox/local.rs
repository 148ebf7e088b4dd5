//! Sends to a mailbox of this node.

use std::any::Any;
use std::sync::Arc;

use tokio::sync::TryAcquireError;
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use super::address::{RawAddress, until};
use super::unsent::AnyUnsent;
use crate::api::deadlock::drain_deadlock;
use crate::api::message::reply_guard::ReplyGuard;
use crate::error::SendError;
use crate::session::mailbox_calls::ReceivedCall;
use crate::shared::mailboxes::{LocalDelivery, MailboxSink};
use crate::shared::{Shared, with_decoding_node};
use crate::trace::TraceContext;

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
        consume_budget().await;
        let queue = self.queue(shared, unsent)?;
        if shared.config.encode_local || unsent.footprint().is_none() {
            recode(shared, unsent, call)?;
        }
        match self.try_push(shared, &*queue, unsent, call) {
            Err(SendError::Full) => {}
            pushed => return pushed.map(Some),
        }
        if shared.mailboxes.is_own_actor(self.id.serial()) {
            return Err(SendError::Deadlock(self.id.clone()));
        }
        let size = size_of_value(unsent);
        // Boxed to keep the future of other sends small.
        let room = Box::pin(until(shared, deadline, async {
            tokio::select! {
                biased;
                room = queue.core().reserve(size) => room.ok_or_else(|| self.closed(shared)),
                () = drain_deadlock(shared, self.id.serial()) => Err(SendError::Deadlock(self.id.clone())),
            }
        }));
        let Some(room) = room.await else { return Ok(None) };
        self.push(shared, &*queue, unsent, room?, call).map(Some)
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
        match queue.core().try_reserve(size_of_value(unsent)) {
            Ok(room) => self.push(shared, queue, unsent, room, call),
            Err(TryAcquireError::NoPermits) => Err(SendError::Full),
            Err(TryAcquireError::Closed) => Err(self.closed(shared)),
        }
    }

    fn push(
        &self,
        shared: &Shared,
        queue: &dyn MailboxSink,
        unsent: &mut dyn AnyUnsent,
        room: u32,
        call: Call<'_>,
    ) -> Result<(), SendError> {
        let delivery = LocalDelivery { trace: TraceContext::current().map(Box::new), room, call: call.cloned() };
        if unsent.push(queue, delivery) { Ok(()) } else { Err(self.closed(shared)) }
    }

    fn closed(&self, shared: &Shared) -> SendError {
        if shared.is_closing() { SendError::Shutdown } else { SendError::MailboxClosed(self.id.clone()) }
    }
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
