//! The sending side alone. Its peer lets a flow have only its window, or one message of any size.

use std::assert_matches;
use std::time::Instant;

use super::*;
use crate::wire::credit::{CreditDemand, CreditGrant, ReadReport, ReaderState};

fn request(mailbox: u64, body: usize, wait: bool) -> SendRequest {
    SendRequest::new(mailbox, body, Buffer::Small, wait)
}

/// The sending side under test. A message is represented by its size.
struct Sender(FlowSender<usize>);

impl Sender {
    fn new(window: u64, flows: u32, max_small: u64, max_large: u64) -> Self {
        Self(FlowSender::new(window, MailboxLimits { messages: 0, bytes: 0, flows }, max_small, max_large))
    }

    fn grant(&mut self, limit: u64, out: &mut Vec<Output<usize>>) {
        self.on_grant(CreditGrant { tier: Tier::Any, seq: 1, is_served: true, limit }, Instant::now(), out);
        self.settle(out);
    }

    /// Sends an empty message, so that the next one must fit the window, and blocks a large one behind it.
    fn block_large(&mut self, mailbox: u64) -> BlockedSendId {
        let mut out = Vec::new();
        assert_eq!(self.offer(request(mailbox, 0, false), &mut out), SendResult::Accepted(0));
        let SendResult::Blocked(ticket) = self.offer(request(mailbox, 2000, true), &mut out) else { panic!() };
        ticket
    }

    fn offer_broadcast(
        &mut self,
        to: &[u64],
        body: usize,
        buffer: Buffer,
        out: &mut Vec<Output<usize>>,
    ) -> Vec<SendResult> {
        let shared = Some(self.start_broadcast(u16::MAX));
        let request = |mailbox| SendRequest { shared, ..SendRequest::new(mailbox, body, buffer, false) };
        let results: Vec<_> = to.iter().map(|mailbox| self.offer(request(*mailbox), out)).collect();
        let accepted = to.iter().zip(&results).filter_map(|(mailbox, result)| match result {
            SendResult::Accepted(number) => Some((*mailbox, *number)),
            _ => None,
        });
        let accepted: Vec<_> = accepted.collect();
        if !accepted.is_empty() {
            self.add_shared_frame(body, accepted.len(), buffer);
        }
        self.take_gaps(&accepted);
        self.end_frames();
        results
    }

    fn offer(&mut self, request: SendRequest, out: &mut Vec<Output<usize>>) -> SendResult {
        self.0.offer(request, || request.body, out)
    }
}

impl std::ops::Deref for Sender {
    type Target = FlowSender<usize>;

    fn deref(&self) -> &FlowSender<usize> {
        &self.0
    }
}

impl std::ops::DerefMut for Sender {
    fn deref_mut(&mut self) -> &mut FlowSender<usize> {
        &mut self.0
    }
}

fn sender() -> Sender {
    Sender::new(LIMITS.window, 100, 10_000, 10_000)
}

#[test]
fn send_uses_its_whole_window_but_not_one_byte_more() {
    let mut out = Vec::new();
    let mut flows = sender();
    let fits = (LIMITS.window - 2 * MESSAGE_OVERHEAD) as usize;
    for mailbox in [1, 2] {
        assert_eq!(flows.offer(request(mailbox, 0, false), &mut out), SendResult::Accepted(0));
    }
    assert_eq!(flows.offer(request(1, fits, false), &mut out), SendResult::Accepted(1));
    assert_eq!(out, []);
    assert_eq!(flows.offer(request(2, fits + 1, false), &mut out), SendResult::Full);
    let sent = MESSAGE_OVERHEAD;
    assert_eq!(out, [Output::RequestReport { mailbox: 2, sent, limit: sent + LIMITS.window + 1 }]);
}

#[test]
fn send_uses_all_credit_but_not_one_byte_more() {
    let fits = (4 * LIMITS.window - MESSAGE_OVERHEAD) as usize;
    let results = [fits, fits + 1].map(|body| sender().offer(request(1, body, false), &mut Vec::new()));
    assert_eq!(results, [SendResult::Accepted(0), SendResult::Full]);
}

#[test]
fn small_message_does_not_overtake_blocked_large_one() {
    let mut out = Vec::new();
    let mut flows = sender();
    flows.block_large(1);
    assert_eq!(flows.offer(request(1, 1, false), &mut out), SendResult::Full);
    let SendResult::Blocked(_) = flows.offer(request(1, 1, true), &mut out) else { panic!() };
    out.clear();
    let reader = ReaderState::Reading;
    let report = ReadReport { seq: 1, messages: 1, cost: MESSAGE_OVERHEAD, window: 3000, share: 3000, reader };
    flows.on_report(1, report, Instant::now(), &mut out);
    let bodies: Vec<_> = out
        .iter()
        .map(|output| match output {
            Output::Write(accepted) => (accepted.number, accepted.item),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(bodies, [(1, 2000), (2, 1)]);
}

#[test]
fn cancelled_send_unblocks_the_next() {
    let mut out = Vec::new();
    let mut flows = sender();
    let large = flows.block_large(1);
    let SendResult::Blocked(small) = flows.offer(request(1, 1, true), &mut out) else { panic!() };
    out.clear();
    assert_eq!(flows.cancel(1, large, &mut out), Some(2000));
    assert_matches!(&out[..], [Output::Write(AcceptedSend { number: 1, item: 1, .. })]);
    assert_eq!(flows.cancel(1, small, &mut out), None, "the message was already accepted");
}

#[test]
fn closed_mailbox_rejects_waiting_and_new_sends() {
    let mut out = Vec::new();
    let mut flows = sender();
    let ticket = flows.block_large(1);
    out.clear();
    flows.on_mailbox_closed(1, &mut out);
    assert_eq!(out, [Output::Rejected { mailbox: 1, ticket, item: 2000 }]);
    assert_eq!(flows.offer(request(1, 1, true), &mut out), SendResult::Closed);
}

#[test]
fn send_waits_until_full_buffer_is_written() {
    let mut out = Vec::new();
    let mut flows = Sender::new(1_000_000, 100, 100, 100);
    assert_matches!(
        flows.offer(request(1, 500, true), &mut out),
        SendResult::Accepted(_),
        "an empty buffer accepts a message of any size"
    );
    let SendResult::Blocked(_) = flows.offer(request(2, 7, true), &mut out) else { panic!() };
    let large = SendRequest { buffer: Buffer::Large, ..request(3, 9, true) };
    assert_matches!(flows.offer(large, &mut out), SendResult::Accepted(_), "large messages have their own buffer");
    assert_eq!(out, []);
    flows.written(500 + MESSAGE_OVERHEAD, Buffer::Small, &mut out);
    assert_matches!(&out[..], [Output::Write(AcceptedSend { mailbox: 2, .. })]);
}

/// A broadcast goes to each mailbox with space, with the next number of that mailbox.
#[test]
fn broadcast_is_accepted_only_for_mailboxes_with_space() {
    let mut out = Vec::new();
    let mut flows = sender();
    let body = (LIMITS.window - MESSAGE_OVERHEAD) as usize;
    assert_eq!(flows.offer(request(2, 0, false), &mut out), SendResult::Accepted(0));
    flows.block_large(3);
    flows.on_mailbox_closed(4, &mut out);
    out.clear();
    let result = flows.offer_broadcast(&[1, 2, 3, 4], body - MESSAGE_OVERHEAD as usize, Buffer::Small, &mut out);
    assert_eq!(result, [SendResult::Accepted(0), SendResult::Accepted(1), SendResult::Full, SendResult::Closed]);
    assert_eq!(out, []);
    // This used the whole window of mailbox 2, and all but one message of mailbox 1.
    assert_eq!(flows.offer_broadcast(&[1, 2], 0, Buffer::Small, &mut out), [SendResult::Accepted(1), SendResult::Full]);
    assert_eq!(
        out,
        [Output::RequestReport { mailbox: 2, sent: LIMITS.window, limit: 2 * LIMITS.window + MESSAGE_OVERHEAD }]
    );
}

/// All messages of a broadcast share the buffer space of one frame. Without space, none is accepted, although all have
/// credit.
#[test]
fn broadcast_uses_buffer_space_of_one_frame() {
    let mut out = Vec::new();
    let mut flows = Sender::new(1_000_000, 100, 1000, 1000);
    let (all, frame) = (Vec::from_iter(1..=50), broadcast_cost(100, 50));
    assert!(
        flows
            .offer_broadcast(&all, 100, Buffer::Small, &mut out)
            .iter()
            .all(|result| *result == SendResult::Accepted(0))
    );
    let full = vec![SendResult::Full; 50];
    assert_eq!(flows.offer_broadcast(&all, 100, Buffer::Small, &mut out), full, "{frame} bytes fill the buffer");
    assert_eq!(
        flows.offer_broadcast(&all, 100, Buffer::Large, &mut out).len(),
        50,
        "large messages have their own buffer"
    );
    flows.written(frame - 1000, Buffer::Small, &mut out);
    assert_eq!(flows.offer_broadcast(&all, 100, Buffer::Small, &mut out), full, "the buffer is exactly full");
    flows.written(1, Buffer::Small, &mut out);
    assert_eq!(flows.offer_broadcast(&all[..1], 100, Buffer::Small, &mut out), [SendResult::Accepted(2)]);
    flows.written(999 + broadcast_cost(100, 1), Buffer::Small, &mut out);
    assert_eq!(flows.offer(request(51, 999 - MESSAGE_OVERHEAD as usize, false), &mut out), SendResult::Accepted(0));
    assert_eq!(flows.offer(request(51, 0, false), &mut out), SendResult::Accepted(1), "all buffer space was released");
    assert_eq!(flows.offer(request(51, 0, false), &mut out), SendResult::Full);
}

#[test]
fn send_beyond_the_flow_limit_is_rejected() {
    let mut out = Vec::new();
    let mut flows = Sender::new(LIMITS.window, 2, 10_000, 10_000);
    for mailbox in [1, 2] {
        assert_matches!(flows.offer(request(mailbox, 1, false), &mut out), SendResult::Accepted(_));
    }
    assert_eq!(flows.offer(request(3, 1, true), &mut out), SendResult::TooManyFlows);
    flows.on_mailbox_closed(1, &mut out);
    assert_matches!(flows.offer(request(3, 1, true), &mut out), SendResult::Accepted(_));
}

/// Unused flows do not count towards the limit. The peer does not know them, so it never reports that their mailboxes
/// have closed.
#[test]
fn unused_flows_do_not_count_towards_the_limit() {
    let mut out = Vec::new();
    let mut flows = Sender::new(LIMITS.window, 2, 100, 100);
    assert_matches!(flows.offer(request(1, 500, false), &mut out), SendResult::Accepted(0));
    for mailbox in 2..10 {
        assert_eq!(flows.offer(request(mailbox, 7, false), &mut out), SendResult::Full, "the buffer is full");
        let SendResult::Blocked(ticket) = flows.offer(request(mailbox, 7, true), &mut out) else { panic!("{mailbox}") };
        assert_eq!(flows.cancel(mailbox, ticket, &mut out), Some(7));
    }
    flows.written(500 + MESSAGE_OVERHEAD, Buffer::Small, &mut out);
    assert_eq!(out, []);
    assert_matches!(flows.offer(request(10, 7, false), &mut out), SendResult::Accepted(0));
}

#[test]
fn flow_without_credit_demands_it_and_continues_with_the_grant() {
    let mut out = Vec::new();
    let mut flows = sender();
    let SendResult::Blocked(_) = flows.offer(request(1, 5000, true), &mut out) else { panic!() };
    flows.settle(&mut out);
    let cost = 5000 + MESSAGE_OVERHEAD;
    assert_eq!(out, [Output::DemandCredit(CreditDemand { tier: Tier::Any, seq: 1, first: cost, total: cost })]);
    out.clear();
    flows.grant(cost - 1, &mut out);
    assert_matches!(&out[..], [Output::DemandCredit(_)]);
    out.clear();
    flows.grant(cost, &mut out);
    assert_matches!(&out[..], [Output::Write(AcceptedSend { number: 0, item: 5000, .. })]);
}

/// The credit of a cancelled large message would otherwise keep the memory of the peer from other sessions.
#[test]
fn unused_credit_is_returned_once() {
    let mut out = Vec::new();
    let mut flows = sender();
    flows.set_connected(true, &mut out);
    let SendResult::Blocked(ticket) = flows.offer(request(1, 5000, true), &mut out) else { panic!() };
    flows.settle(&mut out);
    assert_eq!(flows.cancel(1, ticket, &mut out), Some(5000));
    flows.grant(4 * LIMITS.window + 7000, &mut out);
    assert_eq!([flows.give_back(), flows.give_back()], [Some(7000), None]);
    assert_eq!(flows.offer(request(1, 5000, false), &mut out), SendResult::Full);
}

/// With a search for each send, this would take many minutes.
#[test]
fn many_blocked_sends_are_cancelled_quickly() {
    let (mut flows, mut out) = (sender(), Vec::new());
    let offer = |_| match flows.offer(request(1, 5000, true), &mut out) {
        SendResult::Blocked(ticket) => ticket,
        other => panic!("{other:?}"),
    };
    let tickets: Vec<_> = (0..200_000).map(offer).collect();
    assert!(tickets.into_iter().rev().all(|ticket| flows.cancel(1, ticket, &mut out).is_some()));
    assert_eq!(flows.drain_waiting(), []);
}

#[test]
fn short_message_of_a_light_flow_overtakes_a_backlog() {
    let mut flows = Sender::new(1 << 20, 100, 64_000, 0);
    let mut out = Vec::new();
    flows.allow_express();
    flows.offer(request(1, 1000 - MESSAGE_OVERHEAD as usize, false), &mut out);
    let buffers = [(1, 0), (2, 4096), (2, 4097)].map(|(mailbox, body)| flows.small_buffer(mailbox, body));
    assert_eq!(buffers, [Buffer::Small, Buffer::Express, Buffer::Small]);
    flows.written(1, Buffer::Small, &mut out);
    assert_eq!(flows.small_buffer(2, 0), Buffer::Small, "the backlog is too short");
}
