use std::assert_matches;
use std::net::IpAddr;

use super::*;
use crate::id::{NodeId, NodeName};
use crate::proto::peer::SessionCounters;
use crate::wire::credit::{MailboxLimits, ReadReport, ReaderState};
use crate::wire::{FrameReader, MessageStreamFrame, NodeFlags, Purpose};

const MAILBOX: u64 = 1;

/// Cost of one message of these tests, which is also the initial window.
const COST: u64 = 1024;

fn outbox() -> Outbox {
    let peer = VerifiedPeer {
        #[cfg(feature = "guests")]
        grant: None,
        #[cfg(feature = "guests")]
        gate_impairment: 0,
        id: NodeId::new(NodeName::parse("peer@10.0.0.1").unwrap(), 1),
        fingerprint: [0; 32],
        certificate: [0; 32],
        source: IpAddr::from([10, 0, 0, 1]).into(),
        counters: SessionCounters::default(),
        addresses: vec![],
        flags: NodeFlags::default(),
        max_message: 16 << 20,
        initial_window: COST as u32,
        mailbox_limits: MailboxLimits { messages: 0, bytes: 0, flows: 1 },
        frame_budget: 1 << 20,
        observed_address: None,
        purpose: Purpose::Session,
    };
    let config = Config::with(|config| config.quic.message_streams = 1);
    let limits = Limits::resolve(&config);
    Outbox::new(&config, &limits, &peer, &NodeBudgets::new(&config, &limits))
}

fn send(outbox: &mut Outbox, mark: u8, wait: bool) -> Result<Sent, SendRejection> {
    let body = Body::Borrowed(&[mark; (COST - MESSAGE_OVERHEAD) as usize]);
    outbox.send(&OutgoingMessage {
        mailbox: MAILBOX,
        schema: 0,
        trace: None,
        body,
        wait,
        needs_connection: false,
        call: None,
    })
}

fn send_blocked(outbox: &mut Outbox, mark: u8) -> StartedWait {
    match send(outbox, mark, true) {
        Ok(Sent::Blocked(wait)) => *wait,
        other => panic!("{other:?}"),
    }
}

/// Reports that the mailbox has read this number of messages.
fn report(outbox: &mut Outbox, messages: u64, reader: ReaderState) {
    let report = ReadReport { seq: 1, messages, cost: messages * COST, window: COST, share: COST, reader };
    outbox.on_report(MAILBOX, report, std::time::Instant::now());
    outbox.settle();
}

/// Writes the queued messages, and returns their numbers and marks.
fn write(outbox: &mut Outbox) -> Vec<(u64, u8)> {
    let mut bytes = Vec::new();
    if let Some(cost) = outbox.take_messages(0, &mut 0, &mut bytes) {
        outbox.messages_written(Lane::Messages(0), cost);
    }
    let mut reader = FrameReader::new(usize::MAX);
    reader.push(bytes.into());
    let mut written = Vec::new();
    while let Some(frame) = reader.next_frame().unwrap() {
        let Ok(Some(MessageStreamFrame::Message(message))) = MessageStreamFrame::decode(frame) else {
            panic!("not a message")
        };
        written.push((message.head.number, message.body[0]));
    }
    written
}

#[test]
fn cancelled_send_leaves_no_gap_in_the_numbers() {
    let mut outbox = outbox();
    send(&mut outbox, b'a', true).unwrap();
    let cancelled = send_blocked(&mut outbox, b'b');
    let mut kept = send_blocked(&mut outbox, b'c');
    assert!(outbox.cancel_blocked(MAILBOX, cancelled.ticket));
    assert_eq!(write(&mut outbox), [(0, b'a')]);

    report(&mut outbox, 1, ReaderState::Reading);
    assert_matches!(kept.outcome.try_recv(), Ok(Ok(())));
    assert!(!outbox.cancel_blocked(MAILBOX, kept.ticket));
    assert_eq!(write(&mut outbox), [(1, b'c')]);
    assert_eq!(outbox.buffered(), (0, 0));
}

#[test]
fn close_fails_blocked_sends_and_keeps_accepted_messages() {
    let mut outbox = outbox();
    send(&mut outbox, b'a', true).unwrap();
    let mut blocked = send_blocked(&mut outbox, b'b');
    outbox.close();
    assert_matches!(blocked.outcome.try_recv(), Ok(Err(SendRejection::SessionEnded)));
    assert_matches!(send(&mut outbox, b'c', true), Err(SendRejection::SessionEnded));
    assert_eq!(write(&mut outbox), [(0, b'a')]);
}

#[test]
fn message_without_space_is_held_until_its_reader_is_late() {
    let mut outbox = outbox();
    send(&mut outbox, b'a', false).unwrap();
    assert_matches!(send(&mut outbox, b'b', false), Ok(Sent::Accepted));
    assert_eq!(write(&mut outbox), [(0, b'a')]);
    report(&mut outbox, 0, ReaderState::Stopped);
    assert_eq!(write(&mut outbox), [(1, b'b')], "the promised message enters the full mailbox");
    assert_matches!(send(&mut outbox, b'c', false), Err(SendRejection::Full));
}
