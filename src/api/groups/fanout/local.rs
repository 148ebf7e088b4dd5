//! A broadcast to the members on its own node. Each one gets a decoded copy.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::TryAcquireError;

use crate::api::message::mailbox::unsent::AnyUnsent;
use crate::codec::{Encoded, Format};
use crate::session::fates::{Fate, Fates, LazyFates};
use crate::session::outbox::broadcast::GroupMessage;
use crate::shared::mailboxes::senders::Waiter;
use crate::shared::mailboxes::{LocalDelivery, MailboxSink};
use crate::shared::{Shared, with_decoding_node};
use crate::util::clock::now;

/// The copies that wait for space.
pub(super) struct LocalWaits(Vec<InLine>);

struct InLine {
    mailbox: u64,
    queue: Arc<dyn MailboxSink>,
    ticket: u64,
    /// False until the first check. A fast reader returns a whole batch of space before the second one.
    has_waited: bool,
}

/// Values that all members of one broadcast use.
struct Copier<'a> {
    shared: &'a Arc<Shared>,
    message: &'a GroupMessage,
    format: Format,
    copy: Box<dyn AnyUnsent>,
    now: Instant,
}

impl Copier<'_> {
    fn delivery(&self) -> LocalDelivery {
        LocalDelivery { trace: self.message.trace.map(Box::new), ..LocalDelivery::default() }
    }

    fn size(&self) -> usize {
        self.copy.footprint().expect("the copy is decoded first")
    }

    /// Delivers a copy if there is space. After [`Fate::Waiting`], it must [wait](Self::wait).
    fn try_deliver(&mut self, mailbox: u64, queue: &dyn MailboxSink) -> Fate {
        let senders = &queue.core().senders;
        let patience = self.message.mode.patience();
        if patience.is_some_and(|patience| senders.deadline(patience, queue.read(), self.now).is_none()) {
            return Fate::Full;
        }
        let body = Encoded { format: self.format, bytes: self.message.body.clone() };
        let has_type = <dyn Any>::type_id(queue) == self.copy.queue_type();
        if !has_type || with_decoding_node(self.shared, || self.copy.decode(body)).is_err() {
            return Fate::Rejected;
        }
        match senders.try_reserve(queue, self.size()) {
            Ok(place) => {
                let delivery = LocalDelivery { place, ..self.delivery() };
                if self.copy.push(queue, delivery) { Fate::Done } else { Fate::MailboxClosed }
            }
            Err(TryAcquireError::Closed) => Fate::MailboxClosed,
            // An actor reads nothing until its handler returns.
            Err(_) if self.message.mode.waits_for_space() && !self.shared.mailboxes.is_own_actor(mailbox) => {
                Fate::Waiting
            }
            Err(_) => {
                if patience.is_some() {
                    senders.start_skipping(Duration::ZERO, queue.arrived());
                }
                Fate::Full
            }
        }
    }

    fn wait(&mut self, mailbox: u64, queue: Arc<dyn MailboxSink>, fates: &Arc<Fates>) -> InLine {
        let size = self.size();
        let next = self.copy.empty();
        let copy = std::mem::replace(&mut self.copy, next);
        let waiter = Waiter::Broadcast { fates: fates.clone(), mailbox };
        let ticket = queue.core().senders.join(&*queue, Box::new(copy), size, self.delivery(), waiter);
        InLine { mailbox, queue, ticket, has_waited: false }
    }
}

impl LocalWaits {
    pub(super) fn start(
        shared: &Arc<Shared>,
        message: &GroupMessage,
        format: Format,
        empty: fn() -> Box<dyn AnyUnsent>,
        mailboxes: &[u64],
        fates: &mut LazyFates,
    ) -> Self {
        let mut copier = Copier { shared, message, format, copy: empty(), now: now() };
        let mut waits = Vec::new();
        for &mailbox in mailboxes {
            let queue = shared.mailboxes.inbox(mailbox);
            let fate = queue.as_ref().map_or(Fate::MailboxClosed, |queue| copier.try_deliver(mailbox, &**queue));
            if fate == Fate::Done {
                continue;
            }
            let fates = fates.get_or_insert_default();
            fates.set(&[mailbox], fate);
            match (queue, fate) {
                (Some(queue), Fate::Waiting) => waits.push(copier.wait(mailbox, queue, fates)),
                (Some(queue), Fate::Full | Fate::Rejected) => {
                    queue.core().senders.miss();
                    shared.sessions.totals.count_skipped(1);
                }
                _ => {}
            }
        }
        Self(waits)
    }

    /// Skips the members that have used up the patience. Returns the time at which the next one will.
    pub(super) fn skip_stopped(
        &mut self,
        shared: &Shared,
        fates: &Fates,
        patience: Duration,
        now: Instant,
    ) -> Option<Instant> {
        let mut next = None;
        self.0.retain_mut(|in_line| {
            if std::mem::replace(&mut in_line.has_waited, true) {
                in_line.queue.core().request_notice();
            }
            let InLine { queue, .. } = &*in_line;
            let senders = &queue.core().senders;
            let deadline = senders.deadline(patience, queue.read(), now).filter(|deadline| now < *deadline);
            if deadline.is_none() && in_line.withdraw(shared, fates) {
                senders.start_skipping(patience, queue.arrived());
            }
            senders.admit_overdue(&**queue, patience, now);
            next = next.into_iter().chain(deadline).min();
            deadline.is_some()
        });
        next
    }

    pub(super) fn withdraw(&mut self, shared: &Shared, fates: &Fates) {
        for in_line in self.0.drain(..) {
            in_line.withdraw(shared, fates);
        }
    }
}

impl InLine {
    /// Returns whether an open mailbox misses the message.
    fn withdraw(&self, shared: &Shared, fates: &Fates) -> bool {
        let senders = &self.queue.core().senders;
        if senders.withdraw(&*self.queue, self.ticket).is_none() {
            return false;
        }
        let is_open = !senders.is_closed();
        fates.set(&[self.mailbox], if is_open { Fate::Full } else { Fate::MailboxClosed });
        shared.sessions.totals.count_skipped(is_open.into());
        is_open
    }
}
