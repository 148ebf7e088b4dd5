//! The workloads, which are the same for all libraries. `../zenoh` includes this file.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

use crate::child::{answer, read};

pub(crate) const RECEIVERS: usize = 3;

/// Number of the keys of a feed.
pub(crate) const KEYS: usize = 100;

/// Size of an encoded [`Order`], in bytes.
pub(crate) const ORDER_SIZE: usize = 74;

/// Time after which the last message of a round counts as lost, and with it the whole round of its reader.
const LOSS_TIMEOUT: Duration = Duration::from_secs(10);

/// The first input of a process. It answers with its address.
#[derive(Serialize, Deserialize)]
pub(crate) struct Setup<A> {
    pub(crate) access: A,
    pub(crate) workload: Workload,
    /// Addresses of the earlier processes. The receivers start first.
    pub(crate) seeds: Vec<String>,
}

/// Starts a round with this number of messages. The task returns the number of responses.
pub(crate) type Sender = Box<dyn Fn(u64) -> JoinHandle<u64>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Pattern {
    /// To one mailbox.
    Send,
    /// To a group with this number of mailboxes in each receiving process.
    SendAll {
        mailboxes: usize,
    },
    Broadcast {
        mailboxes: usize,
    },
    /// To this number of mailboxes in each process, with a `send` for each.
    SendEach {
        mailboxes: usize,
    },
    /// To one subscription in this number of processes, under all keys in turn.
    Feed {
        nodes: usize,
    },
    /// To one mailbox, whose reader sends it back before the next one leaves.
    Echo,
    /// To one of three replicas of a service, or of a mailbox. NATS uses a queue group.
    Service {
        callers: u64,
    },
    GroupCall {
        callers: u64,
    },
}

/// Selects the type of the messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Form {
    Struct,
    Named,
    Unchecked,
    /// Bytes that need no encoding.
    Ready {
        size: usize,
    },
}

impl Form {
    /// Returns the rough size of a message, in bytes.
    pub(crate) fn size(self) -> usize {
        if let Self::Ready { size } = self { size } else { ORDER_SIZE }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) pattern: Pattern,
    pub(crate) form: Form,
}

impl Workload {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        use Form::{Named, Struct, Unchecked};
        const SMALL: Form = Form::Ready { size: ORDER_SIZE };
        const LARGE: Form = Form::Ready { size: 4096 };
        const MESSAGES: [(Pattern, &[Form]); 10] = [
            (Pattern::Send, &[Struct, SMALL, LARGE, Named, Unchecked]),
            (Pattern::SendAll { mailboxes: 1 }, &[Struct, SMALL, LARGE, Named, Unchecked]),
            (Pattern::SendAll { mailboxes: 100 }, &[Struct, SMALL, Named]),
            (Pattern::Feed { nodes: 1 }, &[Struct, LARGE]),
            (Pattern::Feed { nodes: RECEIVERS }, &[Struct, SMALL, Named, Unchecked]),
            (Pattern::Echo, &[Struct]),
            (Pattern::SendEach { mailboxes: 1 }, &[Struct, Named]),
            (Pattern::SendEach { mailboxes: 1000 }, &[Struct]),
            (Pattern::Broadcast { mailboxes: 1 }, &[Struct, Named]),
            (Pattern::Broadcast { mailboxes: 100 }, &[Struct, Named]),
        ];
        let messages =
            MESSAGES.iter().flat_map(|&(pattern, forms)| forms.iter().map(move |&form| Self { pattern, form }));
        let services = [1, 8, 64].map(|callers| Pattern::Service { callers });
        let calls = services.into_iter().chain([1, 8, 64].map(|callers| Pattern::GroupCall { callers }));
        messages.chain(calls.map(|pattern| Self { pattern, form: Struct }))
    }

    /// Returns the name of its kind, and of its variant.
    pub(crate) fn names(self) -> (String, String) {
        let body = match self.form {
            Form::Struct => "struct".to_owned(),
            Form::Named => "named body".to_owned(),
            Form::Unchecked => "no read-back".to_owned(),
            Form::Ready { size } => format!("{size} bytes"),
        };
        match self.pattern {
            Pattern::Send => ("send to 1".to_owned(), body),
            Pattern::SendAll { mailboxes } => (format!("send_all to {RECEIVERS} × {mailboxes}"), body),
            Pattern::Broadcast { mailboxes } => (format!("broadcast to {RECEIVERS} × {mailboxes}"), body),
            Pattern::SendEach { mailboxes } => (format!("send to each of {RECEIVERS} × {mailboxes}"), body),
            Pattern::Feed { nodes } => (format!("feed to {nodes}"), body),
            Pattern::Echo => ("there and back".to_owned(), body),
            Pattern::Service { callers } => ("call to a service".to_owned(), format!("{callers} at a time")),
            Pattern::GroupCall { callers } => ("call to a mailbox".to_owned(), format!("{callers} at a time")),
        }
    }

    /// Returns the name of its group, feed or subject.
    pub(crate) fn subject(self) -> String {
        self.to_string().replace(|it: char| !it.is_ascii_alphanumeric(), "")
    }

    /// Returns the number of readers that count each message in one receiving process.
    pub(crate) fn readers(self, receiver: usize) -> usize {
        match self.pattern {
            Pattern::Send => usize::from(receiver == 0),
            Pattern::Feed { nodes } => usize::from(receiver < nodes),
            Pattern::SendAll { mailboxes } | Pattern::Broadcast { mailboxes } | Pattern::SendEach { mailboxes } => {
                mailboxes
            }
            Pattern::Echo | Pattern::Service { .. } | Pattern::GroupCall { .. } => 0,
        }
    }

    pub(crate) fn all_readers(self) -> usize {
        (0..RECEIVERS).map(|receiver| self.readers(receiver)).sum()
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, variant) = self.names();
        write!(f, "{kind}, {variant}")
    }
}

pub(crate) trait Body: Sized + Send + Sync + 'static {
    /// Returns a function that creates a message, which a given number of messages follows in its round.
    fn source(form: Form) -> impl Fn(u64) -> Self + Send + Sync;
    fn is_last(&self) -> bool;

    /// Encodes it for a peer.
    fn into_bytes(self) -> Bytes;

    /// Decodes the message of a peer, and returns whether it is the last one.
    fn read(bytes: &[u8]) -> bool;
}

impl Body for Bytes {
    fn source(form: Form) -> impl Fn(u64) -> Self {
        let messages = [0, 1].map(|byte| Self::from(vec![byte; form.size()]));
        move |remaining| messages[usize::from(remaining > 0)].clone()
    }

    fn is_last(&self) -> bool {
        Self::read(self)
    }

    fn into_bytes(self) -> Bytes {
        self
    }

    fn read(bytes: &[u8]) -> bool {
        bytes[0] == 0
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Order {
    id: u64,
    customer: String,
    note: Option<String>,
    paid: bool,
    lines: Vec<Line>,
}

#[derive(Serialize, Deserialize)]
struct Line {
    item: String,
    count: u32,
    cents: u64,
}

/// Gives all ids the same size.
const FIRST_ID: u64 = 1_000_000;

impl Order {
    pub(crate) fn new(remaining: u64) -> Self {
        let line = |count, item: &str| Line { item: item.to_owned(), count, cents: 1299 };
        let lines = vec![line(1, "green-tea-1"), line(2, "green-tea-2"), line(3, "green-tea-3")];
        Self { id: FIRST_ID + remaining, customer: "customer-00000001".to_owned(), note: None, paid: true, lines }
    }

    pub(crate) fn remaining(&self) -> u64 {
        self.id - FIRST_ID
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        bincode::serde::decode_from_slice(bytes, bincode::config::standard()).unwrap().0
    }
}

impl Body for Order {
    fn source(_: Form) -> impl Fn(u64) -> Self {
        Self::new
    }

    fn is_last(&self) -> bool {
        self.remaining() == 0
    }

    fn into_bytes(self) -> Bytes {
        let mut bytes = Vec::with_capacity(ORDER_SIZE);
        bincode::serde::encode_into_std_write(self, &mut bytes, bincode::config::standard()).unwrap();
        bytes.into()
    }

    fn read(bytes: &[u8]) -> bool {
        std::hint::black_box(Self::from_bytes(bytes)).is_last()
    }
}

/// The readers of one process and workload.
pub(crate) struct Readers {
    len: usize,
    tasks: JoinSet<()>,
    report: mpsc::UnboundedSender<u64>,
    counts: mpsc::UnboundedReceiver<u64>,
}

impl Readers {
    pub(crate) fn new() -> Self {
        let (report, counts) = mpsc::unbounded_channel();
        Self { len: 0, tasks: JoinSet::new(), report, counts }
    }

    /// Adds a reader that sends its number of deliveries at the end of each round.
    pub(crate) fn add_reporter(&mut self) -> mpsc::UnboundedSender<u64> {
        self.len += 1;
        self.report.clone()
    }

    /// Each item says whether its message is the last one of a round.
    pub(crate) fn add(&mut self, mut messages: impl Stream<Item = bool> + Send + Unpin + 'static) {
        let report = self.add_reporter();
        self.tasks.spawn(async move {
            let mut count = 0;
            while let Some(is_last) = messages.next().await {
                count += 1;
                if is_last {
                    report.send(std::mem::take(&mut count)).unwrap();
                }
            }
        });
    }

    /// Waits for the end of a round, and returns its number of deliveries.
    pub(crate) async fn collect(&mut self) -> u64 {
        let mut total = 0;
        for _ in 0..self.len {
            let Ok(Some(count)) = tokio::time::timeout(LOSS_TIMEOUT, self.counts.recv()).await else { break };
            total += count;
        }
        total
    }

    /// Answers each input of the process with the deliveries of a round.
    pub(crate) async fn answer_rounds(mut self) {
        while read::<()>(std::io::stdin().lock()).is_some() {
            answer(self.collect().await);
        }
    }
}

/// Ends the setup of the sending process, and runs a round for each further input.
pub(crate) async fn send_rounds(sender: Sender) {
    answer("");
    for count in std::iter::from_fn(|| read(std::io::stdin().lock())) {
        answer(sender(count).await.unwrap());
    }
}

/// Makes `count` calls that return their order. Returns the number of right responses.
pub(crate) async fn call<F>(callers: u64, count: u64, echo: impl Fn(Order) -> F + Clone + Send + 'static) -> u64
where
    F: Future<Output = Option<Order>> + Send,
{
    let mut tasks = JoinSet::new();
    for caller in 0..callers {
        let echo = echo.clone();
        tasks.spawn(async move {
            let mut answered = 0;
            for number in (caller..count).step_by(callers as usize) {
                answered += u64::from(echo(Order::new(number)).await.is_some_and(|order| order.remaining() == number));
            }
            answered
        });
    }
    tasks.join_all().await.into_iter().sum()
}
