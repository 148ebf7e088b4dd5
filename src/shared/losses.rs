//! Losses of messages that no sender has learned of yet.
//!
//! An address reports the end of its own session. For a sender that keeps no address, the node remembers the loss,
//! and also those that a recipient has caused.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock};

use super::Shared;
use crate::error::SendError;
use crate::event_log::target;
use crate::id::NodeId;
use crate::proto::sessions::SessionId;
use crate::session::Session;
use crate::session::destinations::{Destination, Recent, Recipient};
use crate::util::sync::lock;

#[derive(Debug, Default)]
pub(crate) struct Losses {
    by_destination: RwLock<Recent<Loss>>,
    /// Spares the sends a lock.
    has_any: AtomicBool,
}

#[derive(Debug)]
struct Loss {
    peer: NodeId,
    /// The last of the lost sessions, or `None` if the last loss was caused by the recipient.
    session: Option<SessionId>,
    /// Number of the addresses that have sent in the lost sessions, and have not reported that.
    senders: u64,
}

impl Losses {
    fn change<T>(&self, change: impl FnOnce(&mut Recent<Loss>) -> T) -> T {
        let mut losses = self.by_destination.write().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut losses);
        self.has_any.store(!losses.is_empty(), Ordering::Release);
        result
    }

    fn add(&self, peer: &NodeId, session: Option<SessionId>, destinations: impl Iterator<Item = (Destination, u64)>) {
        let add = |losses: &mut Recent<Loss>, destination, peer: &NodeId, senders| {
            let loss = losses.entry(destination, || Loss { peer: peer.clone(), session, senders: 0 });
            (loss.session, loss.senders) = (session, loss.senders + senders);
        };
        self.change(|losses| {
            for (destination, senders) in destinations {
                let forgotten: HashSet<_> = losses.make_room().into_iter().flatten().map(|loss| loss.peer).collect();
                forgotten.iter().for_each(|peer| add(losses, Destination::others_on(peer.name()), peer, 1));
                add(losses, destination, peer, senders);
            }
        });
    }

    /// Records that a recipient on `node` has discarded messages, which were sent to some of these destinations.
    pub(crate) fn on_discarded(&self, node: &NodeId, destinations: Vec<Destination>) {
        if !destinations.is_empty() {
            tracing::debug!(target: target::MESSAGE, %node, "next sends report discarded messages");
            self.add(node, None, destinations.into_iter().map(|destination| (destination, 1)));
        }
    }

    #[inline]
    pub(crate) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    /// Fails once for the losses on the way to these destinations.
    pub(crate) fn check(&self, destinations: &[Option<Destination>]) -> Result<(), SendError> {
        let destinations = || destinations.iter().flatten().copied();
        let is_known = || {
            let losses = self.by_destination.read().unwrap_or_else(PoisonError::into_inner);
            destinations().any(|destination| losses.contains(destination))
        };
        if !self.has_any() || !is_known() {
            return Ok(());
        }
        let taken: Vec<_> = self.change(|losses| destinations().filter_map(|it| losses.remove(it)).collect());
        match taken.into_iter().next() {
            None => Ok(()),
            Some(Loss { peer, session: Some(_), .. }) => Err(SendError::SessionEnded(peer)),
            Some(Loss { peer, session: None, .. }) => Err(SendError::Discarded(peer)),
        }
    }
}

impl Shared {
    /// Records that a session has accepted a cast, or the first message of an address.
    pub(crate) fn on_sent(&self, session: &Session, destinations: &[Option<Destination>]) {
        let destinations = destinations.iter().flatten().copied();
        let mut sent_to = lock(&session.sent_to);
        if sent_to.is_lost {
            return self.losses.add(&session.peer, Some(session.id), destinations.map(|destination| (destination, 1)));
        }
        for destination in destinations {
            sent_to.has_forgotten |= sent_to.senders.make_room().is_some();
            *sent_to.senders.entry(destination, || 0) += 1;
        }
    }

    /// Undoes [`on_sent`](Self::on_sent), because the address has reported the end of the session itself.
    pub(crate) fn on_loss_reported(&self, session: &Session, destinations: &[Option<Destination>]) {
        let mut sent_to = lock(&session.sent_to);
        for destination in destinations.iter().flatten().copied() {
            if sent_to.is_lost {
                self.losses.change(|losses| {
                    let Some(mut loss) = losses.remove(destination) else { return };
                    loss.senders -= u64::from(loss.session == Some(session.id));
                    if loss.senders > 0 {
                        losses.entry(destination, || loss);
                    }
                });
            } else if let Some(senders @ 2..) = sent_to.senders.remove(destination) {
                sent_to.senders.entry(destination, || senders - 1);
            }
        }
    }

    /// Handles the report of a peer that one of its recipients has discarded messages or casts.
    pub(crate) fn on_discard_reported(&self, session: &Session, recipient: Recipient<'_>) {
        let destinations = lock(&session.sent_to).routes.take(recipient, session.peer.name());
        self.losses.on_discarded(&session.peer, destinations);
    }

    /// Reports the mailboxes with unread messages, because nothing can be reported after the connections have closed.
    pub(crate) fn report_unread(&self) {
        let unread = self.mailboxes.with_unread();
        for session in self.sessions().iter().filter(|session| !unread.is_empty() && session.is_connected()) {
            if lock(&session.inbox).received.messages > 0 {
                session.messages().report_discarded(unread.iter().copied());
            }
        }
    }

    /// Takes over the destinations of a session whose messages may be lost.
    pub(super) fn on_messages_lost(&self, session: &Session) {
        let mut sent_to = lock(&session.sent_to);
        if !std::mem::replace(&mut sent_to.is_lost, true) && !sent_to.senders.is_empty() {
            tracing::debug!(target: target::MESSAGE, peer = %session.peer, "next sends report a possible loss");
            let others = sent_to.has_forgotten.then(|| (Destination::others_on(session.peer.name()), 1));
            self.losses.add(&session.peer, Some(session.id), sent_to.senders.take().chain(others));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeName;
    use crate::session::destinations::KEPT_DESTINATIONS;

    #[test]
    fn forgotten_losses_count_for_their_node() {
        let losses = Losses::default();
        let peer = NodeId::new(NodeName::parse("a@h").unwrap(), 1);
        let name = |number: usize| Destination::name("", &number.to_string());
        let is_reported = |destination| losses.check(&[Some(destination)]).is_err();
        losses.add(&peer, None, (0..2 * KEPT_DESTINATIONS).map(|number| (name(number), 1)));
        assert!(!is_reported(Destination::others_on(peer.name())) && is_reported(name(0)) && !is_reported(name(0)));
        losses.add(&peer, None, [(name(2 * KEPT_DESTINATIONS), 1)].into_iter());
        assert!(!is_reported(name(1)) && is_reported(Destination::others_on(peer.name())));
        assert!((KEPT_DESTINATIONS..=2 * KEPT_DESTINATIONS).all(|number| is_reported(name(number))));
        assert!(!losses.has_any());
    }

    #[test]
    fn forgotten_routes_count_for_their_node() {
        let node = NodeName::parse("a@h").unwrap();
        let name = |number: u64| Destination::name("", &number.to_string());
        let mut routes = crate::session::destinations::Routes::default();
        let kept = 2 * KEPT_DESTINATIONS as u64;
        (0..kept).for_each(|number| routes.add(Recipient::Mailbox(number), name(number)));
        assert_eq!([0, 0].map(|mailbox| routes.take(Recipient::Mailbox(mailbox), &node)), [vec![name(0)], vec![]]);
        routes.add(Recipient::Mailbox(kept), name(kept));
        assert_eq!(routes.take(Recipient::Mailbox(1), &node), [Destination::others_on(&node)]);
        assert_eq!(routes.take(Recipient::Mailbox(kept - 1), &node), [name(kept - 1)]);
    }
}
