//! Internals that are exposed for the benchmarks of the project (`benches/pieces.rs`, `benches/groups.rs`,
//! `benches/membership`, `benches/registry.rs`, `benches/shapes.rs`) and for its fuzz targets. Not part of the public API.
#![allow(missing_docs, missing_debug_implementations, reason = "read by benchmarks")]

pub mod fuzz;
pub mod limits;

use std::sync::{Arc, LazyLock};

use bytes::Bytes;

use crate::api::message::mailbox::Mailbox;
use crate::api::message::types::{Message, decode, schema, type_info};
use crate::api::node::handle::Node;
use crate::id::{MailboxId, NodeId};
use crate::names::Group;
use crate::proto::flow::{
    Buffer, CreditPool, FlowReceiver, FlowSender, InboundLimits, MESSAGE_OVERHEAD, ReceivedMessages, SendRequest,
    SendResult,
};
use crate::proto::registry::{NameChangeReason, NameOwner};
use crate::proto::replication::ChangeCause;
use crate::shared::method_stats::{MethodCounters, Verdict};
use crate::views::groups::GroupMember;
use crate::wire::batch::{MAX_BATCH_SIZE, MessageWriter};
use crate::wire::credit::MailboxLimits;
use crate::wire::{FrameReader, MessageHeader, MessageStreamFrame};

/// Simulator of large clusters.
pub mod membership {
    pub use crate::proto::membership_sim::*;
}

/// Adds a member of another node to a group, as if it had joined.
pub fn set_member<M: Message>(node: &Node, group: &Group<M>, member: &Mailbox<M>) {
    let group = group.name().into();
    let tag = schema::<M>().tag.into();
    let member = GroupMember { group, mailbox: member.id(), tag, count: 1 };
    node.shared().groups.apply("", member, ChangeCause::Written, |_, _| {});
}

/// Returns a function that does the work which the statistics of a method add to each call.
pub fn method_recorder() -> impl Fn() + Sync {
    let counters = Arc::<MethodCounters>::default();
    let arrived = tokio::time::Instant::now();
    move || std::hint::black_box(counters.clone()).count_handled(Verdict::Success, arrived.elapsed())
}

/// Returns a function that decodes the body of a `W` as an `R`.
pub fn read_as<W: Message, R: Message>() -> impl Fn(Bytes) -> R {
    let schema = &type_info::<W>().schema;
    |body| decode(schema, body).expect("the types are compatible")
}

/// Encodes `messages` messages to one mailbox as a message stream.
pub fn flow(messages: u64, body: usize) -> Bytes {
    let mut bytes = Vec::new();
    let body = vec![7; body];
    let mut writer = MessageWriter::default();
    for number in 0..messages {
        writer.put(&mut bytes, &MessageHeader { mailbox: 5, number, schema: 0, trace: None }, &body, MAX_BATCH_SIZE);
    }
    bytes.into()
}

/// Splits a message stream that arrives in chunks of `piece` bytes. Returns the total size of the bodies.
pub fn split(flow: &Bytes, piece: usize) -> usize {
    let mut splitter = FrameReader::new(1 << 20);
    let mut bodies = 0;
    let mut rest = flow.clone();
    while !rest.is_empty() {
        splitter.push(rest.split_to(piece.min(rest.len())));
        while let Some(frame) = splitter.next_frame().expect("a message stream") {
            bodies += match MessageStreamFrame::decode(frame) {
                Ok(Some(MessageStreamFrame::Message(message))) => message.body.len(),
                Ok(Some(MessageStreamFrame::Batch(batch))) => batch.size(),
                other => unreachable!("{other:?} is not a message"),
            };
        }
    }
    bodies
}

/// Both ends of the flows of a session, without a connection between them.
pub struct Flows {
    sender: FlowSender<()>,
    receiver: FlowReceiver<()>,
    pool: CreditPool,
    start: std::time::Instant,
}

impl Default for Flows {
    fn default() -> Self {
        let limits = InboundLimits {
            window: 32 << 10,
            max_window: 4 << 20,
            max_message: 16 << 20,
            max_windows: 32 << 20,
            max_large: 32 << 20,
            capacity: MailboxLimits { messages: 1024, bytes: 4 << 20, flows: 8192 },
        };
        Self {
            sender: FlowSender::new(limits.window, limits.capacity, 1 << 20, 1 << 20),
            receiver: FlowReceiver::new(0, limits),
            pool: CreditPool::new(1 << 30, 1 << 30),
            start: crate::util::clock::now(),
        }
    }
}

impl Flows {
    /// Sends, receives and consumes one message, and returns its credit.
    pub fn message(&mut self, mailbox: u64, body: usize) {
        let mut outputs = Vec::new();
        let mut ready = Vec::new();
        let offer = SendRequest::new(mailbox, body, Buffer::Small, false);
        let SendResult::Accepted(number) = self.sender.offer(offer, || (), &mut outputs) else {
            unreachable!("credit comes back at once")
        };
        let cost = body as u64 + MESSAGE_OVERHEAD;
        self.sender.written(cost, Buffer::Small, &mut outputs);
        let arrived = ReceivedMessages { mailbox, number, messages: 1, cost, body: None, item: () };
        self.receiver.receive(arrived, &mut ready).expect("the sender obeys the limits");
        self.receiver.read(mailbox, 1, cost);
        let settled = self.receiver.settle(&mut self.pool);
        for (mailbox, report) in settled.reports {
            self.sender.on_report(mailbox, report, self.start, &mut outputs);
        }
        for grant in settled.grants.into_iter().flatten() {
            self.sender.on_grant(grant, self.start, &mut outputs);
        }
    }
}

/// Sets or removes the owner of a name, as the registry of the node would. The owner is a mailbox for `u64` on another
/// node.
pub fn set_name(node: &Node, name: &str, mailbox: Option<u64>) {
    /// All calls use the same remote node.
    static ELSEWHERE: LazyLock<NodeId> =
        LazyLock::new(|| NodeId::new("elsewhere@127.0.0.1:9".parse().expect("a name"), 1));
    let named = mailbox.map(|serial| NameOwner {
        mailbox_id: MailboxId::new(ELSEWHERE.clone(), serial),
        version: 1,
        claimed_at: 1,
        tag: "u64".into(),
        metadata: Bytes::new(),
    });
    let reason = if named.is_some() { NameChangeReason::Registered } else { NameChangeReason::Unregistered };
    node.shared().names.apply("", name.into(), named, reason);
}

/// Lets a member present the certificate of a guest, with the protocol of members.
#[cfg(feature = "guests")]
pub fn present_to_members(node: &Node, credential: &crate::api::guest::credential::GuestCredential) {
    crate::transport::tls::guest::present_to_members(&node.shared().tls, &credential.0)
        .expect("the change has no errors");
}
