//! Received messages that wait for earlier ones, and the credit of the peer.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::config::{Config, Limits};
use crate::proto::flow::{FlowReceiver, InboundLimits};
use crate::proto::monitor::{DownReason, MonitorId};
use crate::proto::sessions::SessionId;
use crate::session::batch::MessageBatch;
use crate::session::reorder::ReorderBuffer;
use crate::session::traffic::MessageStats;
use crate::wire::Schema;
use crate::wire::credit::MailboxLimits;

impl From<&Limits> for MailboxLimits {
    fn from(limits: &Limits) -> Self {
        Self { messages: limits.mailbox_messages as u64, bytes: limits.mailbox_size as u64, flows: limits.flows as u32 }
    }
}

/// Received messages that wait for earlier ones, and the credit of the peer.
pub(crate) struct Inbox {
    pub(crate) flows: FlowReceiver<MessageBatch>,
    /// Messages and broadcast messages. Calls are counted separately.
    pub(crate) received: MessageStats,
    /// Messages and broadcast messages for closed mailboxes.
    pub(crate) undeliverable: u64,
    /// Number of broadcast messages to open and closed mailboxes, and its last value that the peer has got.
    pub(crate) broadcasts: u64,
    pub(super) reported: u64,
    /// Schemas by their numbers, which the peer assigns in ascending order.
    pub(crate) schemas: Vec<Option<Arc<Schema>>>,
    pub(crate) ready: Vec<MessageBatch>,
    /// Down notifications that wait for earlier messages. The key is the mailbox and the message number that must be
    /// next in its flow, or already passed.
    deferred_downs: BTreeMap<(u64, u64), Vec<(MonitorId, DownReason)>>,
    /// Number of messages and directory frames delivered when the last connection ended with a gap.
    gap_at: Option<u64>,
    has_ended: bool,
}

/// Result of the check for missing messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    None,
    New,
    Stays,
}

impl Inbox {
    pub(crate) fn new(id: SessionId, config: &Config, limits: &Limits) -> Self {
        let inbound = InboundLimits {
            window: config.flow_control.initial_window as u64,
            max_window: config.flow_control.max_window as u64,
            max_message: config.max_message_size as u64,
            max_windows: limits.window_budget_per_peer as u64,
            max_large: limits.reserve_per_peer as u64,
            capacity: limits.into(),
        };
        Self {
            flows: FlowReceiver::new(id.0, inbound),
            broadcasts: 0,
            reported: 0,
            received: MessageStats::default(),
            undeliverable: 0,
            schemas: Vec::new(),
            ready: Vec::new(),
            deferred_downs: BTreeMap::new(),
            gap_at: None,
            has_ended: false,
        }
    }

    /// Returns whether the session has ended. No more messages are delivered then.
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Keeps a down notification until all messages with lower numbers in the flow of `mailbox` are delivered. Returns
    /// the notification if they already are. `is_waiting` returns whether the monitor still exists.
    pub(crate) fn defer_down(
        &mut self,
        mailbox: u64,
        number: u64,
        monitor: MonitorId,
        down: DownReason,
        is_waiting: impl FnOnce() -> bool,
    ) -> Option<DownReason> {
        if self.has_ended || self.flows.next_number(mailbox) >= number {
            return Some(down);
        }
        // A monitor that is cancelled after this check removes its notification with `cancel_down`.
        if is_waiting() {
            self.deferred_downs.entry((mailbox, number)).or_default().push((monitor, down));
        }
        None
    }

    /// Removes the deferred notification of a cancelled monitor.
    pub(crate) fn cancel_down(&mut self, mailbox: u64, number: u64, monitor: MonitorId) {
        if let Some(downs) = self.deferred_downs.get_mut(&(mailbox, number)) {
            downs.retain(|(deferred, _)| *deferred != monitor);
            if downs.is_empty() {
                self.deferred_downs.remove(&(mailbox, number));
            }
        }
    }

    /// Removes and returns the down notifications whose earlier messages have all been delivered.
    pub(crate) fn take_due_downs(&mut self) -> Vec<(MonitorId, DownReason)> {
        let mut due = Vec::new();
        if !self.deferred_downs.is_empty() {
            let flows = &self.flows;
            self.deferred_downs.retain(|(mailbox, number), downs| {
                let is_early = flows.next_number(*mailbox) < *number;
                if !is_early {
                    due.append(downs);
                }
                is_early
            });
        }
        due
    }

    /// Returns the number of deferred down notifications.
    #[cfg(test)]
    pub(crate) fn deferred_downs(&self) -> usize {
        self.deferred_downs.values().map(Vec::len).sum()
    }

    /// Checks for messages and directory frames that wait for a missing one, after all streams of all connections have
    /// been read. The peer may still send the missing one on its next connection. The gap is permanent only if nothing
    /// was delivered since the last check.
    pub(crate) fn check_gap(&mut self, directory: &ReorderBuffer) -> Gap {
        if !self.flows.has_early_messages() && !directory.has_gap() {
            self.gap_at = None;
            return Gap::None;
        }
        let delivered = self.flows.delivered() + directory.taken();
        if self.gap_at.replace(delivered) == Some(delivered) { Gap::Stays } else { Gap::New }
    }

    /// Releases the memory of empty buffers.
    pub(crate) fn shrink(&mut self) {
        self.ready.shrink_to_fit();
    }

    /// Ends the delivery of messages. Returns the deferred down notifications.
    pub(crate) fn end(&mut self) -> Vec<(MonitorId, DownReason)> {
        self.has_ended = true;
        std::mem::take(&mut self.deferred_downs).into_values().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::wire::Frame;

    fn inbox() -> Inbox {
        let config = Config::default();
        Inbox::new(SessionId(1), &config, &Limits::resolve(&config))
    }

    fn defer(inbox: &mut Inbox, number: u64, monitor: u64) -> Option<DownReason> {
        inbox.defer_down(1, number, MonitorId(monitor), DownReason::Closed, || true)
    }

    #[test]
    fn down_behind_a_missing_message_waits_until_the_session_ends() {
        let mut inbox = inbox();
        assert_eq!(defer(&mut inbox, 0, 1), Some(DownReason::Closed));
        assert_eq!(defer(&mut inbox, 1, 2), None);
        assert_eq!(inbox.take_due_downs(), []);
        assert_eq!(inbox.end(), [(MonitorId(2), DownReason::Closed)]);
        assert_eq!(defer(&mut inbox, 1, 3), Some(DownReason::Closed));
    }

    #[test]
    fn cancelled_monitor_gets_no_down() {
        let mut inbox = inbox();
        defer(&mut inbox, 1, 1);
        defer(&mut inbox, 1, 2);
        inbox.cancel_down(1, 1, MonitorId(1));
        inbox.defer_down(1, 1, MonitorId(3), DownReason::Closed, || false);
        assert_eq!(inbox.end(), [(MonitorId(2), DownReason::Closed)]);
    }

    #[test]
    fn gap_is_permanent_only_after_a_connection_without_progress() {
        let mut inbox = inbox();
        let mut frames = ReorderBuffer::default();
        let frame = Frame { kind: 0, body: Bytes::new() };
        assert_eq!(inbox.check_gap(&frames), Gap::None);
        frames.arrived(2, frame.clone()).unwrap();
        assert_eq!(inbox.check_gap(&frames), Gap::New);
        frames.arrived(0, frame).unwrap();
        frames.advance();
        assert_eq!(inbox.check_gap(&frames), Gap::New);
        assert_eq!(inbox.check_gap(&frames), Gap::Stays);
    }
}
