//! Passes the frames about credit to the flows, and applies their outputs.
//!
//! [`Outbox::settle`] follows all frames of one read, so that the recipients of a broadcast share a frame.

use std::time::Instant;

use super::{BlockedMessage, Body, Content, Outbox, QueuedMessage};
use crate::proto::flow::{AcceptedSend, Output};
use crate::session::blocked::SendRejection;
use crate::session::fates::Fate;
use crate::wire::credit::{CreditGrant, ReadReport};
use crate::wire::{ControlFrame, MessageHeader};

impl Outbox {
    /// Queues the frames of all messages that can be sent now.
    pub(crate) fn settle(&mut self) {
        self.flows.settle(&mut self.flow_outputs);
        while !self.flow_outputs.is_empty() {
            self.apply_outputs();
            self.flows.settle(&mut self.flow_outputs);
        }
        self.push_released();
        self.settle_held();
    }

    fn apply_outputs(&mut self) {
        for output in std::mem::take(&mut self.flow_outputs) {
            match output {
                Output::Write(accepted) => self.write(accepted),
                Output::RequestReport { mailbox, sent, limit } => {
                    self.control().blocked.insert(mailbox, ControlFrame::Blocked { mailbox, seq: 0, sent, limit });
                }
                Output::DemandCredit(demand) => self.control().demands[demand.tier as usize] = Some(demand),
                // Only the memory of the peer can stop the messages of a closing session.
                Output::Full { mailbox } if self.is_closing => self.reject_all(mailbox, Fate::Full, |_| true),
                Output::Full { mailbox } => self.on_full(mailbox),
                Output::Rejected { mailbox, ticket, item } => {
                    self.reject(mailbox, item, Fate::MailboxClosed);
                    if let Some(done) = self.blocked.remove(&ticket) {
                        let _ = done.send(Err(SendRejection::MailboxClosed));
                    }
                }
            }
        }
    }

    fn write(&mut self, accepted: AcceptedSend<QueuedMessage>) {
        let AcceptedSend { ticket, mailbox, number, buffer, item } = accepted;
        let BlockedMessage { schema, trace, body, call } = match item.content {
            Content::Message(message) => *message,
            Content::Broadcast(broadcast) => {
                return self.broadcasts().release(ticket, broadcast, buffer, (mailbox, number));
            }
        };
        if let Some(done) = self.blocked.remove(&ticket) {
            let _ = done.send(Ok(()));
        }
        self.sent.message(1, body.len());
        self.push_accepted(
            &MessageHeader { mailbox, number, schema, trace },
            call.as_ref(),
            Body::Shared(&body),
            buffer,
        );
    }

    pub(crate) fn set_connected(&mut self, is_connected: bool) {
        self.is_unreachable = false;
        self.flows.set_connected(is_connected, &mut self.flow_outputs);
        self.settle();
    }

    /// Lets patient broadcasts skip the peer. Returns false if it is connected.
    pub(crate) fn mark_unreachable(&mut self) -> bool {
        self.is_unreachable = !self.flows.is_connected();
        self.is_unreachable
    }

    pub(crate) fn on_grant(&mut self, grant: CreditGrant, now: Instant) {
        self.flows.on_grant(grant, now, &mut self.flow_outputs);
        // At once, so that new messages do not take the credit of the waiting ones.
        self.settle();
    }

    pub(crate) fn on_report(&mut self, mailbox: u64, report: ReadReport, now: Instant) {
        self.flows.on_report(mailbox, report, now, &mut self.flow_outputs);
        self.apply_outputs();
    }

    /// Returns the frame that gives back idle credit. It must be sent.
    pub(crate) fn give_back(&mut self) -> Option<ControlFrame> {
        self.flows.give_back().map(|total| ControlFrame::SharedCreditReturned { total })
    }

    pub(crate) fn on_mailbox_closed(&mut self, mailbox: u64) {
        if let Some(control) = &mut self.control {
            control.blocked.remove(&mailbox);
        }
        self.flows.on_mailbox_closed(mailbox, &mut self.flow_outputs);
        self.apply_outputs();
    }
}
