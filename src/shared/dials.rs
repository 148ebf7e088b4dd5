//! Messages that wait for a session. It gets them in order, before any other task can send in it.
//!
//! The queue of a peer also counts the broadcasts that its mailboxes miss meanwhile. Its lock precedes those of sessions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use super::Shared;
use crate::error::DisconnectReason;
use crate::event_log::target;
use crate::id::{MailboxId, NodeId};
use crate::proto::flow::{BroadcastCounts, MESSAGE_OVERHEAD};
use crate::session::Session;
use crate::session::blocked::{SendOutcome, SendRejection};
use crate::session::destinations::{Destination, Recipient};
use crate::session::fates::{Fate, Fates, LazyFates, Whereabouts};
use crate::session::mailbox_calls::OutgoingCall;
use crate::session::outbox::broadcast::{GroupMessage, Mode};
use crate::session::outbox::{Body, Outbox, OutgoingMessage};
use crate::util::line::Line;
use crate::util::sync::lock;
use crate::util::tasks::boxed;
use crate::wire::membership::MemberState;
use crate::wire::{Schema, TraceContext};

/// Number of queues from which those of departed peers are removed.
const MIN_PRUNED: usize = 16;

/// The new session, and its result for a message.
pub(crate) type Offered = (Arc<Session>, Result<SendOutcome, SendRejection>);

/// A message to one mailbox. Its sender dials.
#[derive(Debug)]
pub(crate) struct DialledMessage {
    pub(crate) mailbox: u64,
    pub(crate) found_by: Option<Destination>,
    pub(crate) schema: &'static Schema,
    pub(crate) trace: Option<TraceContext>,
    pub(crate) body: Bytes,
    pub(crate) call: Option<OutgoingCall>,
    pub(crate) needs_connection: bool,
    /// Dropped if the session cannot take a message of this type or size.
    pub(crate) done: oneshot::Sender<Offered>,
}

#[derive(Debug)]
enum Queued {
    Message(DialledMessage),
    Broadcast { message: GroupMessage, mailboxes: Vec<u64>, fates: Arc<Fates> },
}

#[derive(Debug)]
struct Entry {
    /// Broadcasts since the previous entry that the next session does not send.
    earlier: BroadcastCounts,
    /// Memory in bytes, or zero if a future waits for the entry.
    cost: usize,
    queued: Queued,
}

#[derive(Debug, Default)]
struct PeerQueue {
    line: Line<Entry>,
    /// [`Entry::earlier`] of the next entry.
    later: BroadcastCounts,
    /// Sum of the costs.
    cost: usize,
    /// Id of the task that dials for the broadcasts.
    dial: Option<u64>,
    /// Present while patient broadcasts skip the peer: the id of the task that [dials it again](redial).
    redial: Option<u64>,
}

impl PeerQueue {
    fn is_unreachable(&self) -> bool {
        self.redial.is_some()
    }

    fn is_active(&self) -> bool {
        !self.line.is_empty() || self.dial.is_some() || self.redial.is_some()
    }

    /// Returns the counts that precede the first entry behind a ticket.
    fn counts_behind(&mut self, ticket: u64) -> &mut BroadcastCounts {
        self.line.behind(ticket).map_or(&mut self.later, |next| &mut next.earlier)
    }

    fn broadcasts(&self) -> impl Iterator<Item = u64> {
        self.line.iter().filter(|(_, entry)| matches!(entry.queued, Queued::Broadcast { .. })).map(|(ticket, _)| ticket)
    }
}

#[derive(Debug, Default)]
struct State {
    peers: BTreeMap<NodeId, PeerQueue>,
    last_ticket: u64,
    /// Sum of the costs of all queues.
    cost: usize,
    /// Number of queues after the last search for departed peers.
    kept: usize,
}

impl State {
    fn queue(&mut self, shared: &Shared, peer: &NodeId) -> &mut PeerQueue {
        if self.peers.len() >= MIN_PRUNED.max(2 * self.kept) && !self.peers.contains_key(peer) {
            self.peers.retain(|peer, queue| queue.is_active() || shared.may_return(peer));
            self.kept = self.peers.len();
        }
        self.peers.entry(peer.clone()).or_default()
    }

    fn push(&mut self, shared: &Shared, peer: &NodeId, queued: Queued, cost: usize) -> u64 {
        self.last_ticket += 1;
        self.cost += cost;
        let ticket = self.last_ticket;
        if let Queued::Broadcast { fates, mailboxes, .. } = &queued {
            fates.set(mailboxes, Fate::Waiting);
            fates.move_to(Whereabouts::Dial(ticket));
        }
        let queue = self.queue(shared, peer);
        queue.cost += cost;
        queue.line.push(ticket, Entry { earlier: std::mem::take(&mut queue.later), cost, queued });
        ticket
    }

    fn withdraw(&mut self, shared: &Shared, peer: &NodeId, ticket: u64) {
        let Some(queue) = self.peers.get_mut(peer) else { return };
        let Some(Entry { earlier, cost, queued }) = queue.line.remove(ticket) else { return };
        self.cost -= cost;
        queue.cost -= cost;
        let counts = queue.counts_behind(ticket);
        counts.merge(earlier);
        if let Queued::Broadcast { mailboxes, fates, .. } = queued {
            shared.skip(&mailboxes, Fate::NotConnected, &fates, counts);
        }
    }

    fn start_skipping(&mut self, shared: &Arc<Shared>, peer: &NodeId) {
        self.last_ticket += 1;
        let id = self.last_ticket;
        if *self.queue(shared, peer).redial.get_or_insert(id) == id {
            tracing::debug!(target: target::MESSAGE, %peer, "broadcasts skip an unreachable node");
            shared.runtime.spawn(boxed(redial(shared.clone(), peer.clone(), id)));
        }
    }

    fn start_dial(&mut self, shared: &Arc<Shared>, peer: &NodeId) {
        self.last_ticket += 1;
        let id = self.last_ticket;
        if *self.queue(shared, peer).dial.get_or_insert(id) == id {
            shared.runtime.spawn(boxed(dial(shared.clone(), peer.clone(), id)));
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct DialQueues {
    state: Mutex<State>,
    dial_ended: Notify,
}

/// The place of a message in its queue. Dropping it withdraws the message, unless a session has taken it.
pub(crate) struct DialTicket<'a> {
    shared: &'a Shared,
    peer: &'a NodeId,
    ticket: u64,
}

impl Drop for DialTicket<'_> {
    fn drop(&mut self) {
        self.shared.withdraw_from_dial(self.peer, self.ticket);
    }
}

impl Shared {
    /// Returns whether this generation of a node has a session, or may get one.
    pub(crate) fn may_return(&self, peer: &NodeId) -> bool {
        let is_member =
            self.members.member(peer.name()).is_some_and(|it| it.id == *peer && it.state != MemberState::Left);
        is_member
            || self.groups.is_absent(peer)
            || self.session(peer.name()).is_some_and(|session| session.peer == *peer)
    }

    /// Queues a message for the next session. Fails with the session if there is an open one.
    pub(crate) fn queue_for_dial<'a>(
        &'a self,
        peer: &'a NodeId,
        message: DialledMessage,
    ) -> Result<DialTicket<'a>, Arc<Session>> {
        let mut state = lock(&self.dials.state);
        match self.open_session(peer.name()) {
            Some(session) => Err(session),
            None => Ok(DialTicket { shared: self, peer, ticket: state.push(self, peer, Queued::Message(message), 0) }),
        }
    }

    /// Offers a broadcast to the session with a peer, or else queues it for the next one.
    pub(crate) fn broadcast_to(
        self: &Arc<Self>,
        peer: &NodeId,
        message: &GroupMessage,
        mailboxes: &[u64],
        fates: &mut LazyFates,
    ) {
        if self.try_broadcast(peer, message, mailboxes, fates) {
            return;
        }
        let mut state = lock(&self.dials.state);
        if self.try_broadcast(peer, message, mailboxes, fates) {
            return;
        }
        let fates = fates.get_or_insert_default();
        let cost =
            if message.mode.waits() { 0 } else { message.body.len() + mailboxes.len() * MESSAGE_OVERHEAD as usize };
        let of_node = state.cost;
        let queue = state.queue(self, peer);
        if message.mode.patience().is_some() && queue.is_unreachable() {
            self.skip(mailboxes, Fate::NotConnected, fates, &mut queue.later);
        } else if cost > 0 && !self.may_queue_for_dial(queue.cost, of_node) {
            self.skip(mailboxes, Fate::Full, fates, &mut queue.later);
        } else {
            let message = GroupMessage { is_admitted: message.mode != Mode::Confirmed, ..message.clone() };
            state.push(
                self,
                peer,
                Queued::Broadcast { message, mailboxes: mailboxes.to_vec(), fates: fates.clone() },
                cost,
            );
        }
        state.start_dial(self, peer);
    }

    /// Returns whether another broadcast without a waiting sender may wait for a dial, behind these numbers of bytes.
    fn may_queue_for_dial(&self, of_peer: usize, of_node: usize) -> bool {
        let flow = &self.config.flow_control;
        of_peer / 2 < flow.send_buffer_size
            || of_peer < flow.mailbox_capacity_bytes && of_node < self.limits.burst_memory
    }

    /// Returns false if there is no open session with the name of the peer.
    fn try_broadcast(&self, peer: &NodeId, message: &GroupMessage, mailboxes: &[u64], fates: &mut LazyFates) -> bool {
        match self.session(peer.name()) {
            Some(session) if session.peer == *peer => session.messages().broadcast(message, mailboxes, fates),
            // The members belong to an earlier generation.
            Some(session) if session.is_connected() => {
                self.skip(
                    mailboxes,
                    Fate::NotConnected,
                    fates.get_or_insert_default(),
                    &mut BroadcastCounts::default(),
                );
                true
            }
            _ => false,
        }
    }

    fn skip(&self, mailboxes: &[u64], fate: Fate, fates: &Fates, counts: &mut BroadcastCounts) {
        for mailbox in mailboxes {
            counts.add(*mailbox, 1);
        }
        self.sessions.totals.count_skipped(mailboxes.len());
        fates.set(mailboxes, fate);
    }

    /// Counts broadcasts that were not addressed to a member. Its next message announces them.
    pub(crate) fn add_gap(&self, member: &MailboxId, missed: u64) {
        let mut counts = BroadcastCounts::default();
        counts.add(member.serial(), missed);
        let mut state = lock(&self.dials.state);
        match self.open_session_with(member.node()) {
            Some(session) => session.with_outbox(|outbox| outbox.add_earlier(counts)),
            None => state.queue(self, member.node()).later.merge(counts),
        }
    }

    /// Removes a message or broadcast. It may have left the queue already.
    pub(crate) fn withdraw_from_dial(&self, peer: &NodeId, ticket: u64) {
        lock(&self.dials.state).withdraw(self, peer, ticket);
    }

    /// Passes the waiting messages to a new session, and then makes it available.
    pub(crate) fn start_session(&self, session: &Arc<Session>) {
        let mut state = lock(&self.dials.state);
        let mut queue = state.peers.remove(&session.peer).unwrap_or_default();
        state.cost -= queue.cost;
        for (_, Entry { earlier, queued, .. }) in queue.line.drain() {
            session.with_outbox(|outbox| outbox.add_earlier(earlier));
            match queued {
                Queued::Message(message) => offer(session, message),
                Queued::Broadcast { message, mailboxes, fates } => {
                    let is_open = session.messages().broadcast(&message, &mailboxes, &mut Some(fates));
                    debug_assert!(is_open, "only this task knows the session");
                }
            }
        }
        session.with_outbox(|outbox| outbox.add_earlier(queue.later));
        self.sessions.insert(session.clone());
    }

    /// Removes a session, ends its messages, and keeps their state for the next one. No new message overtakes them meanwhile.
    pub(super) fn retire_session(self: &Arc<Self>, session: &Session, reason: DisconnectReason) {
        let peer = &session.peer;
        let mut state = lock(&self.dials.state);
        // First, so that a send which waits for the next session finds the loss.
        if session.may_lose_sent(reason) {
            self.on_messages_lost(session);
        }
        self.sessions.remove(session);
        let leftover = session.end_messages(reason);
        if leftover.has_dropped && reason != DisconnectReason::Shutdown {
            self.on_messages_lost(session);
        }
        let is_final =
            matches!(reason, DisconnectReason::Left | DisconnectReason::Superseded | DisconnectReason::Shutdown);
        if is_final || leftover.counts.is_empty() && leftover.unsent.is_empty() {
            return;
        }
        let queue = state.queue(self, peer);
        queue.counts_behind(0).merge(leftover.counts);
        if reason == DisconnectReason::ConnectionLost {
            state.start_skipping(self, peer);
        }
        for (broadcast, mailboxes) in leftover.unsent {
            let queued =
                Queued::Broadcast { message: broadcast.message.clone(), mailboxes, fates: broadcast.fates.clone() };
            state.push(self, peer, queued, 0);
            state.start_dial(self, peer);
        }
    }

    /// Lets patient broadcasts skip a peer until it is connected.
    pub(crate) fn mark_unreachable(self: &Arc<Self>, peer: &NodeId) {
        let mut state = lock(&self.dials.state);
        if let Some(session) = self.open_session_with(peer)
            && !session.with_outbox(Outbox::mark_unreachable)
        {
            return;
        }
        state.start_skipping(self, peer);
    }

    fn open_session_with(&self, peer: &NodeId) -> Option<Arc<Session>> {
        self.open_session(peer.name()).filter(|session| session.peer == *peer)
    }

    /// Waits for the dials of accepted broadcasts, unless an earlier dial of their peer has failed.
    pub(crate) async fn dials_finished(&self) {
        loop {
            let ended = self.dials.dial_ended.notified();
            if lock(&self.dials.state).peers.values().all(|queue| queue.cost == 0 || queue.is_unreachable()) {
                return;
            }
            ended.await;
        }
    }
}

fn offer(session: &Arc<Session>, message: DialledMessage) {
    let DialledMessage { mailbox, found_by, schema, trace, body, call, needs_connection, done } = message;
    let messages = session.messages();
    messages.add_route(Recipient::Mailbox(mailbox), found_by);
    if body.len() <= session.max_message
        && let Some(schema) = messages.declare(schema)
    {
        let body = Body::Shared(&body);
        let message = OutgoingMessage {
            mailbox,
            schema,
            trace: trace.as_ref(),
            body,
            wait: true,
            needs_connection,
            call: call.as_ref(),
        };
        let _ = done.send((session.clone(), messages.offer(message)));
    }
}

/// Dials a peer until no broadcast waits for it. Each broadcast gets one whole attempt.
async fn dial(shared: Arc<Shared>, peer: NodeId, id: u64) {
    loop {
        let last_ticket = lock(&shared.dials.state).last_ticket;
        // A session with this generation removes the queue, so the result is not needed.
        let _ = shared.connect(peer.name(), false).await;
        let mut state = lock(&shared.dials.state);
        shared.dials.dial_ended.notify_waiters();
        let Some(queue) = state.peers.get_mut(&peer).filter(|queue| queue.dial == Some(id)) else { return };
        let (failed, later): (Vec<_>, Vec<_>) = queue.broadcasts().partition(|ticket| *ticket <= last_ticket);
        queue.dial.take_if(|_| later.is_empty());
        state.start_skipping(&shared, &peer);
        for ticket in failed {
            state.withdraw(&shared, &peer, ticket);
        }
        if later.is_empty() {
            return;
        }
    }
}

/// Dials a skipped peer until it is connected or dead. Otherwise it would miss the first broadcast after its outage.
async fn redial(shared: Arc<Shared>, peer: NodeId, id: u64) {
    let is_current = |queue: &PeerQueue| queue.redial == Some(id);
    loop {
        let is_closing = timeout(shared.config.connect_timeout, shared.closing()).await.is_ok();
        if is_closing || !lock(&shared.dials.state).peers.get(&peer).is_some_and(is_current) {
            return;
        }
        let member = shared.members.member(peer.name()).filter(|member| member.id == peer);
        let is_alive = member.is_some_and(|member| matches!(member.state, MemberState::Alive | MemberState::Suspect));
        if !is_alive || shared.connect(peer.name(), false).await.is_ok() {
            break;
        }
    }
    let mut state = lock(&shared.dials.state);
    let Some(queue) = state.peers.get_mut(&peer).filter(|queue| is_current(queue)) else { return };
    queue.redial = None;
    if let Some(session) = shared.open_session_with(&peer) {
        session.with_outbox(|outbox| outbox.is_unreachable = false);
    }
}
