//! Microbenchmarks of the path of a message: encoding, framing, flow control and local mailboxes.
//!
//! `cargo bench --bench pieces`. The benchmark `ordinary` compares complete calls with raw quinn.

use std::fmt::Debug;

use distribute::internals::{Flows, flow, method_recorder, split};
use distribute::{Address, Bytes, Cookie, Mailbox, MailboxId, Message, Node};
use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

fn main() {
    divan::main();
}

/// A message with numbers and a string.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: u64,
    price: f64,
    pieces: u32,
    article: String,
}

impl Message for Order {
    const TAG: &'static str = "bench.order";
    const VERSION: u32 = 1;
}

/// Creates a value whose encoding has about `size` bytes.
trait Example: Message + Clone + Debug + PartialEq + Sync {
    fn example(size: usize) -> Self;
}

impl Example for u64 {
    fn example(_size: usize) -> Self {
        Self::MAX
    }
}

impl Example for Bytes {
    fn example(size: usize) -> Self {
        vec![7; size].into()
    }
}

impl Example for String {
    fn example(size: usize) -> Self {
        "x".repeat(size)
    }
}

impl Example for Order {
    fn example(size: usize) -> Self {
        Self { id: 70_000, price: 9.95, pieces: 12, article: String::example(size.saturating_sub(16)) }
    }
}

impl Example for Vec<Order> {
    fn example(size: usize) -> Self {
        vec![Order::example(64); size / 64]
    }
}

const SIZES: [usize; 3] = [64, 1024, 64 * 1024];

fn body_of(message: &impl Message) -> Bytes {
    let mut body = Vec::new();
    message.encode(&mut body).unwrap();
    body.into()
}

/// Encodes into a buffer with enough capacity.
#[divan::bench(types = [Bytes, String, Order, Vec<Order>], args = SIZES)]
fn encode<M: Example>(bencher: Bencher<'_, '_>, size: usize) {
    let message = M::example(size);
    let mut out = Vec::with_capacity(2 * body_of(&message).len());
    bencher.counter(BytesCount::new(body_of(&message).len())).bench_local(|| {
        out.clear();
        divan::black_box(&message).encode(&mut out).unwrap();
        divan::black_box(out.len())
    });
}

/// Decodes from a shared buffer. Raw bytes are not copied.
#[divan::bench(types = [Bytes, String, Order, Vec<Order>], args = SIZES)]
fn decode<M: Example>(bencher: Bencher<'_, '_>, size: usize) {
    let message = M::example(size);
    let body = body_of(&message);
    assert_eq!(M::decode(&body, M::VERSION).unwrap(), message);
    bencher.counter(BytesCount::new(body.len())).bench(|| M::decode(divan::black_box(&body), M::VERSION).unwrap());
}

/// Encodes a mailbox id, as a `ReplyTo` does.
#[divan::bench]
fn encode_mailbox_id(bencher: Bencher<'_, '_>) {
    let mailbox_id = Local::<u64>::start().mailbox.id();
    let mut out = Vec::with_capacity(256);
    bencher.bench_local(|| {
        out.clear();
        divan::black_box(&mailbox_id).encode(&mut out).unwrap();
        divan::black_box(out.len())
    });
}

#[divan::bench]
fn decode_mailbox_id(bencher: Bencher<'_, '_>) {
    let body = body_of(&Local::<u64>::start().mailbox.id());
    bencher.bench(|| MailboxId::decode(divan::black_box(&body), MailboxId::VERSION).unwrap());
}

/// Splits a stream of a thousand messages, which arrives in chunks of the size of packets.
#[divan::bench(args = [64, 1024])]
fn split_message_stream(bencher: Bencher<'_, '_>, body: usize) {
    const MESSAGES: u64 = 1000;
    let flow = flow(MESSAGES, body);
    bencher.counter(ItemsCount::new(MESSAGES)).bench_local(|| split(divan::black_box(&flow), 1400));
}

/// Passes a message through the flow control of both ends: number, credit, order, and the return of the credit.
#[divan::bench(args = [1, 1000])]
fn credit(bencher: Bencher<'_, '_>, mailboxes: u64) {
    let mut flows = Flows::default();
    let mut turn = 0;
    bencher.counter(ItemsCount::new(1usize)).bench_local(|| {
        turn = (turn + 1) % mailboxes;
        flows.message(turn, 64);
    });
}

/// A single node with a mailbox.
struct Local<M: Message> {
    runtime: Runtime,
    mailbox: Mailbox<M>,
    address: Address<M>,
    _node: Node,
}

impl<M: Message> Local<M> {
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let start = Node::member("local@127.0.0.1:0", Cookie::generate()).start();
        let node = runtime.block_on(start).unwrap();
        let mailbox = node.mailbox();
        Self { runtime, address: mailbox.address(), mailbox, _node: node }
    }
}

/// Sends and receives one message without waiting.
#[divan::bench(types = [u64, Bytes, Order])]
fn local_try_send_and_try_recv<M: Example>(bencher: Bencher<'_, '_>) {
    let mut local = Local::<M>::start();
    bencher.counter(ItemsCount::new(1usize)).with_inputs(|| M::example(64)).bench_local_values(|message| {
        local.address.try_send(message).unwrap();
        local.mailbox.try_recv().unwrap()
    });
}

/// Sends and receives a hundred messages with `send` and `recv`, which never wait here.
#[divan::bench(types = [u64, Bytes, Order])]
fn local_send_and_recv<M: Example>(bencher: Bencher<'_, '_>) {
    const MESSAGES: usize = 100;
    let mut local = Local::<M>::start();
    let message = M::example(64);
    bencher.counter(ItemsCount::new(MESSAGES)).bench_local(|| {
        local.runtime.block_on(async {
            for _ in 0..MESSAGES {
                local.address.send(message.clone()).await.unwrap();
            }
            for _ in 0..MESSAGES {
                divan::black_box(local.mailbox.recv().await);
            }
        });
    });
}

/// The statistics of a method, per call. With two threads, both call the same method all the time.
#[divan::bench(threads = [1, 2])]
fn record_call(bencher: Bencher<'_, '_>) {
    bencher.bench(method_recorder());
}
