//! The states of one broadcast for the members on one node.

use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};

use crate::id::BySerial;
use crate::proto::flow::BlockedSendId;
use crate::session::Session;
use crate::util::sync::lock;

/// State of the message to one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It is accepted, and confirmed if the broadcast asks for that.
    Done,
    /// It waits for a connection or for space.
    Waiting,
    /// It waits for its confirmation.
    Sent,
    /// The session has ended before the confirmation.
    Unknown,
    Full,
    MailboxClosed,
    NotConnected,
    Rejected,
}

impl Fate {
    fn is_open(self) -> bool {
        matches!(self, Self::Waiting | Self::Sent)
    }
}

/// The queue in which messages to another node wait, and their ticket there.
#[derive(Clone, Debug)]
pub(crate) enum Whereabouts {
    Dial(u64),
    Session(Weak<Session>, BlockedSendId),
}

/// The queues write these states, and the future of the broadcast reads them. Its holder takes no other lock.
#[derive(Debug, Default)]
pub(crate) struct Fates(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The members that are not [`Fate::Done`].
    by_mailbox: BySerial<Fate>,
    open: usize,
    waker: Option<Waker>,
    whereabouts: Option<Whereabouts>,
}

/// `None` while all members are [`Fate::Done`], so that most broadcasts allocate nothing.
pub(crate) type LazyFates = Option<Arc<Fates>>;

impl Fates {
    pub(crate) fn set(&self, mailboxes: &[u64], fate: Fate) {
        let mut state = lock(&self.0);
        for mailbox in mailboxes {
            let before = match fate {
                Fate::Done => state.by_mailbox.remove(mailbox),
                _ => state.by_mailbox.insert(*mailbox, fate),
            };
            state.open += usize::from(fate.is_open());
            state.open -= usize::from(before.is_some_and(Fate::is_open));
        }
        let waker = if state.open == 0 { state.waker.take() } else { None };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Returns the members that are not [`Fate::Done`], in ascending order.
    pub(crate) fn list(&self) -> Vec<(u64, Fate)> {
        let mut list: Vec<_> = lock(&self.0).by_mailbox.iter().map(|(mailbox, fate)| (*mailbox, *fate)).collect();
        list.sort_unstable_by_key(|(mailbox, _)| *mailbox);
        list
    }

    pub(crate) fn waiting(&self) -> Vec<u64> {
        self.list().into_iter().filter(|(_, fate)| *fate == Fate::Waiting).map(|(mailbox, _)| mailbox).collect()
    }

    pub(crate) fn is_settled(&self) -> bool {
        lock(&self.0).open == 0
    }

    pub(crate) fn poll_settled(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = lock(&self.0);
        if state.open == 0 {
            return Poll::Ready(());
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }

    pub(crate) fn whereabouts(&self) -> Option<Whereabouts> {
        lock(&self.0).whereabouts.clone()
    }

    pub(crate) fn move_to(&self, whereabouts: Whereabouts) {
        lock(&self.0).whereabouts = Some(whereabouts);
    }
}
