//! One flow of the sending side, and the conditions under which it accepts a message.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::balance::{Balance, Claim, Place};
use super::requests::{Backlog, Output, SendRequest};
use crate::proto::flow::MESSAGE_OVERHEAD;
use crate::proto::flow::buffer::{SendBuffer, SizeClass, Usage};
use crate::proto::flow::stall::{MAX_OVERFILL, Stall};
use crate::util::line::Line;
use crate::wire::credit::{MailboxLimits, ReadReport, ReaderState, Tier};

/// State that the flows of a session share.
#[derive(Debug)]
pub(super) struct Commons {
    /// Indexed by [`Buffer`](crate::proto::flow::Buffer).
    pub(super) buffers: [SendBuffer; 3],
    pub(super) balance: Balance,
    pub(super) is_connected: bool,
    /// Flows that may wait for a connection.
    pub(super) unconnected: BTreeSet<u64>,
    /// Flows with a late reader that have started to wait.
    pub(super) late: Vec<u64>,
    /// Positions of the accepted messages that follow a gap and have no frame yet, by mailbox and number.
    pub(super) gaps: BTreeMap<(u64, u64), u64>,
}

/// Reason why a message must wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    Connection,
    Window,
    Buffer,
    Credit,
}

#[derive(Debug)]
pub(super) struct Waiting<T> {
    pub(super) request: SendRequest,
    /// Value of [`SendFlow::addressed`] before this message.
    pub(super) position: u64,
    pub(super) item: T,
}

/// Broadcasts with at most this patience skip a mailbox, until it has read this number of messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Skip {
    pub(super) patience: Duration,
    pub(super) until: u64,
}

#[derive(Debug)]
pub(super) struct SendFlow<T> {
    pub(super) next_number: u64,
    pub(super) sent: u64,
    pub(super) limit: u64,
    pub(super) waiting: Line<Waiting<T>>,
    /// Cost of these messages, in bytes.
    pub(super) waiting_cost: u64,
    /// Indexed like [`Commons::buffers`].
    pub(super) usage: [Usage; 3],
    last_class: SizeClass,
    pub(super) report: ReadReport,
    /// Whether the next report was requested, and nothing was sent since.
    pub(super) has_asked: bool,
    place: Option<Place>,
    /// Number of broadcasts to the mailbox in all sessions, and the number that accepted messages have shown to it.
    pub(super) addressed: u64,
    pub(super) announced: u64,
    /// Time of the last sign of progress. `None` stands for the time at which it is next needed.
    pub(super) progress_at: Option<Instant>,
    pub(super) skip: Option<Skip>,
    pub(super) stall: Stall,
}

impl<T> SendFlow<T> {
    pub(super) fn new(limit: u64, addressed: u64) -> Self {
        Self {
            next_number: 0,
            sent: 0,
            limit,
            waiting: Line::default(),
            waiting_cost: 0,
            usage: Default::default(),
            last_class: SizeClass::default(),
            report: ReadReport::default(),
            has_asked: false,
            place: None,
            addressed,
            announced: 0,
            progress_at: None,
            skip: None,
            stall: Stall::default(),
        }
    }

    pub(super) fn first_request(&self) -> Option<SendRequest> {
        self.waiting.first().map(|(_, first)| first.request)
    }

    /// Returns the class of the first blocked message, or else that of the last accepted one.
    pub(super) fn class(&self) -> SizeClass {
        self.first_request().map_or(self.last_class, |request| SizeClass::of(request.cost()))
    }

    pub(super) fn backlog(&self, capacity: MailboxLimits) -> Backlog {
        let fits_mailbox = (self.waiting.len() as u64) < capacity.messages && self.waiting_cost < capacity.bytes;
        Backlog { cost: self.waiting_cost, fits_mailbox }
    }

    /// Returns whether nothing was sent or requested, and no message waits.
    pub(super) fn is_unused(&self) -> bool {
        self.next_number == 0 && !self.has_asked && self.report.seq == 0 && self.waiting.is_empty()
    }

    /// Returns the cost of the messages that the mailbox may not have read.
    fn unread(&self) -> u64 {
        self.sent - self.report.cost
    }

    #[inline]
    pub(super) fn has_window(&self, commons: &Commons, cost: u64) -> bool {
        self.sent + cost <= self.limit || self.fits_mailbox(&commons.balance, cost)
    }

    #[inline]
    fn fits_mailbox(&self, Balance { capacity, .. }: &Balance, cost: u64) -> bool {
        let messages = self.next_number - self.report.messages + 1;
        let fits =
            messages <= capacity.messages && self.unread() + cost <= capacity.bytes + messages * MESSAGE_OVERHEAD;
        fits || messages == 1
    }

    /// Returns whether the unread messages are below [`MAX_OVERFILL`] times their usual limit.
    pub(super) fn may_overfill(&self, balance: &Balance) -> bool {
        let messages = (self.next_number - self.report.messages) / MAX_OVERFILL;
        let cost = self.unread() / MAX_OVERFILL;
        cost < self.report.window || messages < balance.capacity.messages && cost < balance.capacity.bytes
    }

    #[inline]
    pub(super) fn claim(&self, balance: &Balance, request: &SendRequest) -> Claim {
        let unread = self.unread();
        let tier = match self.report.reader {
            ReaderState::Waiting if unread == 0 => Tier::Awaited,
            ReaderState::Waiting | ReaderState::Reading | ReaderState::Behind
                if unread + request.cost() <= self.report.share =>
            {
                Tier::Reading
            }
            _ => Tier::Any,
        };
        // A busy flow leaves one window of the lowest tier, so that a rare message need not wait for a grant.
        let is_busy = unread > balance.initial_window;
        let margin = if is_busy { (1 + tier as u64) * balance.initial_window } else { 0 };
        Claim { tier, body: request.body as u64, margin, broadcast: request.shared.map(|shared| shared.ticket.0) }
    }

    #[inline]
    pub(super) fn obstacle(&self, commons: &Commons, request: &SendRequest) -> Option<Obstacle> {
        if request.needs_connection && !commons.is_connected {
            Some(Obstacle::Connection)
        } else if !self.has_window(commons, request.cost()) {
            Some(Obstacle::Window)
        } else if !commons.buffers[request.buffer as usize].admits(request.cost()) {
            Some(Obstacle::Buffer)
        } else if !commons.balance.can_pay(&self.claim(&commons.balance, request)) {
            Some(Obstacle::Credit)
        } else {
            None
        }
    }

    /// Returns whether the mailbox or the memory of its node has no space for a message.
    pub(super) fn lacks_space(&self, commons: &Commons, request: &SendRequest) -> bool {
        let balance = &commons.balance;
        let claim = self.claim(balance, request);
        !self.has_window(commons, request.cost())
            || balance.refused_at(claim.tier).is_some() && (self.place.is_some() || !balance.can_pay(&claim))
    }

    /// Returns whether the next message would wait for a reader that does not keep up.
    pub(super) fn is_full(&self, commons: &Commons, next: &SendRequest) -> bool {
        self.report.reader.is_late() && self.lacks_space(commons, next)
    }

    #[inline]
    pub(super) fn can_accept(&self, commons: &Commons, request: &SendRequest) -> bool {
        self.waiting.is_empty() && self.obstacle(commons, request).is_none()
    }

    /// Counts a new message, and returns its position.
    #[inline]
    pub(super) fn address(&mut self, request: &SendRequest) -> u64 {
        let position = self.addressed;
        self.addressed += u64::from(request.shared.is_some());
        position
    }

    /// Returns the number of the message.
    #[inline]
    pub(super) fn accept(&mut self, commons: &mut Commons, request: &SendRequest, position: u64) -> u64 {
        let cost = request.cost();
        let buffer = &mut commons.buffers[request.buffer as usize];
        buffer.charge(&mut self.usage[request.buffer as usize], cost);
        if request.shared.is_none() {
            buffer.add_frame(cost, request.buffer);
        }
        let balance = &mut commons.balance;
        match request.shared {
            Some(shared) => balance.pay_recipient(shared.ticket.0, request.body as u64, shared.max_recipients),
            None => balance.pay(cost),
        }
        if cost > balance.initial_window && self.fits_mailbox(balance, cost) {
            // A small message behind this one need not wait until it is read.
            self.limit = self.limit.max(self.sent + cost + balance.initial_window);
        }
        if position != self.announced {
            commons.gaps.insert((request.mailbox, self.next_number), position);
        }
        if self.unread() == 0 {
            // Patience starts with the first unread message.
            self.progress_at = None;
        }
        self.announced = position + u64::from(request.shared.is_some());
        self.has_asked = false;
        self.last_class = SizeClass::of(cost);
        self.sent += cost;
        self.next_number += 1;
        self.next_number - 1
    }

    /// Arranges that the first blocked message continues when its obstacle is gone.
    pub(super) fn start_waiting(&mut self, commons: &mut Commons, obstacle: Obstacle, outputs: &mut Vec<Output<T>>) {
        let Some((ticket, &Waiting { request, .. })) = self.waiting.first() else { return };
        let SendRequest { mailbox, buffer, .. } = request;
        match obstacle {
            Obstacle::Connection => _ = commons.unconnected.insert(mailbox),
            Obstacle::Window => self.request_window(&request, outputs),
            Obstacle::Buffer => {
                commons.buffers[buffer as usize].start_waiting(mailbox, &mut self.usage[buffer as usize])
            }
            Obstacle::Credit => {
                let balance = &mut commons.balance;
                let claim = self.claim(balance, &request);
                self.place = Some(balance.start_waiting(mailbox, ticket, claim));
                if balance.refused_at(claim.tier).is_some() {
                    // The state of the reader may allow a higher tier.
                    self.request_report(mailbox, 0, outputs);
                }
            }
        }
        if self.report.reader.is_late() {
            commons.late.push(mailbox);
        }
    }

    pub(super) fn stop_waiting(&mut self, mailbox: u64, commons: &mut Commons) {
        for (buffer, usage) in commons.buffers.iter_mut().zip(self.usage) {
            buffer.stop_waiting(mailbox, usage);
        }
        if let Some(place) = self.place.take() {
            commons.balance.stop_waiting(place);
        }
    }

    pub(super) fn request_window(&mut self, request: &SendRequest, outputs: &mut Vec<Output<T>>) {
        self.request_report(request.mailbox, self.unread() + request.cost(), outputs);
    }

    /// `window` is the size that the next message needs, or zero.
    pub(super) fn request_report(&mut self, mailbox: u64, window: u64, outputs: &mut Vec<Output<T>>) {
        if !std::mem::replace(&mut self.has_asked, true) {
            outputs.push(Output::RequestReport { mailbox, sent: self.sent, limit: self.sent + window });
        }
    }
}
