//! The workloads and their messages, which are the same for both libraries.

use std::fmt;
use std::time::Duration;

use distribute::Message;
use futures_util::{Stream, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

pub(crate) const RECEIVERS: usize = 3;

/// Time after which the last message of a round counts as lost, and with it the whole round of its reader.
const LOSS_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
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
    /// To one mailbox in each process, with a `send` for each.
    SendEach,
    /// To one of three replicas of a service, or of a mailbox. NATS uses a queue group.
    Service {
        callers: u64,
    },
    GroupCall {
        callers: u64,
    },
}

/// Selects the type of the messages.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Form {
    Struct,
    Named,
    Unchecked,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) pattern: Pattern,
    pub(crate) form: Form,
}

impl Workload {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let [one, hundred] = [1, 100].map(|mailboxes| Pattern::SendAll { mailboxes });
        let confirmed = [1, 100].map(|mailboxes| Pattern::Broadcast { mailboxes });
        let messages = [Pattern::Send, one, hundred, Pattern::SendEach].into_iter().chain(confirmed);
        let services = [1, 8, 64].map(|callers| Pattern::Service { callers });
        let calls = services.into_iter().chain([1, 8, 64].map(|callers| Pattern::GroupCall { callers }));
        let messages = messages.flat_map(|pattern| [Form::Struct, Form::Named].map(|form| Self { pattern, form }));
        let unchecked = [Pattern::Send, one].map(|pattern| Self { pattern, form: Form::Unchecked });
        messages.chain(unchecked).chain(calls.map(|pattern| Self { pattern, form: Form::Struct }))
    }

    /// Returns the name of its kind, and of its variant.
    pub(crate) fn names(self) -> (String, String) {
        let body = String::from(match self.form {
            Form::Struct => "struct",
            Form::Named => "named body",
            Form::Unchecked => "no read-back",
        });
        match self.pattern {
            Pattern::Send => ("send to 1".to_owned(), body),
            Pattern::SendAll { mailboxes } => (format!("send_all to {RECEIVERS} × {mailboxes}"), body),
            Pattern::Broadcast { mailboxes } => (format!("broadcast to {RECEIVERS} × {mailboxes}"), body),
            Pattern::SendEach => (format!("send to each of {RECEIVERS}"), body),
            Pattern::Service { callers } => ("call to a service".to_owned(), format!("{callers} at a time")),
            Pattern::GroupCall { callers } => ("call to a mailbox".to_owned(), format!("{callers} at a time")),
        }
    }

    /// Returns the name of its group or subject.
    pub(crate) fn subject(self) -> String {
        self.to_string().replace(|it: char| !it.is_ascii_alphanumeric(), "")
    }

    /// Returns the number of readers that get each message in one receiving process.
    pub(crate) fn readers(self, receiver: usize) -> usize {
        match self.pattern {
            Pattern::Send => usize::from(receiver == 0),
            Pattern::SendAll { mailboxes } | Pattern::Broadcast { mailboxes } => mailboxes,
            Pattern::SendEach => 1,
            Pattern::Service { .. } | Pattern::GroupCall { .. } => 0,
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

pub(crate) trait Body: Message + Sync {
    /// Creates a message that this number of messages follows in its round.
    fn new(remaining: u64) -> Self;
    fn remaining(&self) -> u64;

    /// The encoding for NATS.
    fn to_bytes(&self) -> Vec<u8>;
    fn from_bytes(bytes: &[u8]) -> Self;
}

#[derive(Serialize, Deserialize, Message)]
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

impl Body for Order {
    fn new(remaining: u64) -> Self {
        let line = |count, item: &str| Line { item: item.to_owned(), count, cents: 1299 };
        let lines = vec![line(1, "green-tea-1"), line(2, "green-tea-2"), line(3, "green-tea-3")];
        Self { id: FIRST_ID + remaining, customer: "customer-00000001".to_owned(), note: None, paid: true, lines }
    }

    fn remaining(&self) -> u64 {
        self.id - FIRST_ID
    }

    fn to_bytes(&self) -> Vec<u8> {
        bincode::serde::encode_to_vec(self, bincode::config::standard()).unwrap()
    }

    fn from_bytes(bytes: &[u8]) -> Self {
        bincode::serde::decode_from_slice(bytes, bincode::config::standard()).unwrap().0
    }
}

/// bincode cannot read this type, so it is a named body, or JSON for NATS.
#[derive(Serialize, Deserialize, Message)]
#[serde(tag = "type")]
pub(crate) enum Event {
    Placed {
        order: Order,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        coupon: Option<String>,
    },
}

impl Body for Event {
    fn new(remaining: u64) -> Self {
        Self::Placed { order: Order::new(remaining), coupon: None }
    }

    fn remaining(&self) -> u64 {
        let Self::Placed { order, .. } = self;
        order.remaining()
    }

    fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap()
    }

    fn from_bytes(bytes: &[u8]) -> Self {
        serde_json::from_slice(bytes).unwrap()
    }
}

#[derive(Serialize, Deserialize, Message)]
#[serde(transparent)]
#[message(read_back = false)]
pub(crate) struct UncheckedEvent(Event);

impl Body for UncheckedEvent {
    fn new(remaining: u64) -> Self {
        Self(Event::new(remaining))
    }

    fn remaining(&self) -> u64 {
        self.0.remaining()
    }

    fn to_bytes(&self) -> Vec<u8> {
        self.0.to_bytes()
    }

    fn from_bytes(bytes: &[u8]) -> Self {
        Self(Event::from_bytes(bytes))
    }
}

/// The readers of one process and workload.
pub(crate) struct Readers {
    tasks: JoinSet<()>,
    report: mpsc::UnboundedSender<u64>,
    counts: mpsc::UnboundedReceiver<u64>,
}

impl Readers {
    pub(crate) fn new() -> Self {
        let (report, counts) = mpsc::unbounded_channel();
        Self { tasks: JoinSet::new(), report, counts }
    }

    pub(crate) fn add(&mut self, mut messages: impl Stream<Item: Body> + Send + Unpin + 'static) {
        let report = self.report.clone();
        self.tasks.spawn(async move {
            let mut count = 0;
            while let Some(message) = messages.next().await {
                count += 1;
                if message.remaining() == 0 {
                    report.send(std::mem::take(&mut count)).unwrap();
                }
            }
        });
    }

    /// Waits for the end of a round, and returns its number of deliveries.
    pub(crate) async fn collect(&mut self) -> u64 {
        let mut total = 0;
        for _ in 0..self.tasks.len() {
            let Ok(Some(count)) = tokio::time::timeout(LOSS_TIMEOUT, self.counts.recv()).await else { break };
            total += count;
        }
        total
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
