//! The handler that sends to a queue for a guest.

use std::sync::{Arc, Weak};
use std::time::Duration;

use distribute::__companion::{GuestCall, GuestRule, add_gate_check};
use distribute::error::RegistryError;
use distribute::guest::{Gate, GuestName};
use distribute::message::Envelope;
use distribute::{Bytes, CallContext, Effect, Message, Node};
use tokio::time::Instant;

use super::TARGET;
use super::error::QueueError;
use super::guest::{Refusal, Submission, WITH_OPTIONS, method};
use super::item::{GUEST_PAGE_LEN, Item, Items, PAGE_SIZE};
use super::name::{Queue, SectionKey};
use super::protocol::{Command, Options, Reply, Source};
use super::requests::Requests;
use super::stored::HoldId;
use crate::error::explain;
use crate::key::Key;

/// Size of a request after the gate has encoded its messages again, in bytes: a page and the largest message.
const MAX_SIZE: usize = 6 * PAGE_SIZE;

/// Time that messages may wait for the rate of their guest.
const MAX_DELAY: Duration = Duration::from_secs(5);

impl<T: Message> Queue<T> {
    /// Lets the guests of a gate send to this queue, if their credentials allow calls of `queue.NAME.send`.
    ///
    /// Requires the feature `guests`.
    ///
    /// `keys` returns the patterns of the keys that a guest may use, as in `|guest| [format!("{guest}/**")]`. Segments
    /// have a `/` between them. A `*` matches one segment, and a final `**` any number of them, including none. The
    /// function may return other patterns at any time, and must be quick.
    ///
    /// The guest then sends as usual, with [`Queues::send`](crate::Queues::send) or a
    /// [`LocalOutbox`](crate::LocalOutbox). It needs the feature `guests` too. A guest can only send: it cannot run a
    /// worker or manage a queue. The ids of its messages are separate from those of all other senders, so it cannot
    /// suppress their messages.
    ///
    /// The gate decodes each message, and encodes it again with its own type. It refuses a field that it neither knows nor
    /// declares as [removed](Message#removed-fields), so update the gates first when you add a field to the message.
    ///
    /// # Rejected messages
    /// The gate rejects a message, and counts the cause in its statistics, in these cases:
    /// - `key`: the key is invalid, or is outside the patterns of this guest.
    /// - `value`: the gate cannot decode the message, or the message is too large.
    /// - `rate`: the message would wait more than 5 s for the [rate](distribute::guest::GateBuilder::max_rate) of its
    ///   guest.
    /// - `unavailable`: the queue is full or has no host, or its store has failed.
    ///
    /// An outbox keeps such a message, and [lists](super::LocalOutbox::refused) it if the reason is a lasting one. To
    /// release a message with a wrong key, allow that key on the gates for a while, or
    /// [delete](super::LocalOutbox::delete_refused) the message.
    ///
    /// # Errors
    /// [`RegistryError::MethodTaken`] if it was called before.
    pub fn allow_sending<K>(
        &self,
        gate: &Gate,
        keys: impl Fn(&GuestName) -> K + Send + Sync + 'static,
    ) -> Result<(), RegistryError>
    where
        K: IntoIterator<Item: Into<String>>,
    {
        let queue = self.clone();
        let recode = move |guest: &GuestCall, gate: &Node, key: &Key, envelope: &Envelope| {
            let message: T = guest.decode(gate, envelope)?;
            Item::encode(&queue, key, &message, Some(gate)).map_err(|error| guest.refuse("value", &explain(&error)))
        };
        serve(gate, self.name(), GuestRule::new(gate.node(), method(self.name()).name(), keys), Box::new(recode))
    }
}

/// Returns a message as the gate's own type writes it, so that no unchecked part of it reaches the workers.
type Recode = dyn Fn(&GuestCall, &Node, &Key, &Envelope) -> Result<(SectionKey, Item), String> + Send + Sync;

struct Handler {
    queue: String,
    rule: GuestRule,
    recode: Box<Recode>,
    requests: Requests,
}

fn serve(gate: &Gate, queue: &str, rule: GuestRule, recode: Box<Recode>) -> Result<(), RegistryError> {
    let handler = Arc::new(Handler { queue: queue.to_owned(), rule, recode, requests: Requests::of(gate.member()) });
    let checked = Arc::downgrade(&handler);
    gate.node().handle(method(queue), move |submission| handler.clone().handle(submission))?;
    add_gate_check(gate.node(), Box::new(move || Box::pin(reaches_host(checked.clone()))));
    Ok(())
}

async fn reaches_host(handler: Weak<Handler>) -> bool {
    let Some(handler) = handler.upgrade() else { return true };
    let section = SectionKey::all(&handler.queue).next().expect("a queue has sections");
    handler.requests.ask(&section, Command::Stats, handler.requests.default_timeout()).await.is_ok()
}

async fn pace(guest: &GuestCall, messages: usize, bytes: usize) -> Result<(), Refusal> {
    match guest.pace(messages, bytes, MAX_DELAY).await {
        true => Ok(()),
        false => Err(Refusal::Later(guest.refuse("rate", &"this guest exceeds the `max_rate` of the gate"))),
    }
}

fn malformed(guest: &GuestCall) -> String {
    guest.refuse("value", &"the request is malformed or too large")
}

impl Handler {
    async fn handle(self: Arc<Self>, submission: Submission) -> Result<(), Refusal> {
        let Submission { section, items, hold, released, options } = submission;
        let Options { delays, receipt, request, origin: _ } = options.unwrap_or_default();
        let guest = self.rule.caller();
        let section = SectionKey::parse(section.strip_suffix(WITH_OPTIONS).unwrap_or(&section)).filter(|section| {
            section.queue() == self.queue && (delays.len()..=GUEST_PAGE_LEN).contains(&items.0.len())
        });
        let section = section.ok_or_else(|| Refusal::Invalid(malformed(&guest)))?;
        let paid = items.size();
        pace(&guest, items.0.len(), paid).await?;
        let gate = guest.gate().ok_or_else(|| Refusal::Later("the gate is stopping".to_owned()))?;
        let items = self.check(&guest, &gate, &section, items).map_err(Refusal::Invalid)?;
        if items.size() > paid {
            pace(&guest, 0, items.size() - paid).await?;
        }
        let [hold, released] = [hold, released].map(|hold| Some(HoldId(hold?.0.in_family_of(&guest.name))));
        let options = Options { delays, receipt: receipt.map(|id| id.of_guest(&guest.name)), request, origin: None };
        let command = match (hold, released) {
            (None, Some(released)) if items.0.is_empty() => Command::Release(released),
            (None, _) => Command::append(items, Source::Sender, options),
            (Some(hold), released) => Command::append(items, Source::Outbox { hold, released }, options),
        };
        self.submit(&guest, &section, command).await
    }

    fn check(&self, guest: &GuestCall, gate: &Node, section: &SectionKey, items: Items) -> Result<Items, String> {
        let mut checked = Items::default();
        let mut size = 0;
        // Each header is read once, because the plan for its shape takes time.
        for run in items.0.chunk_by(|one, next| one.header == next.header) {
            let header = run[0].envelope().map_err(|_| malformed(guest))?.with_body(Bytes::new());
            for item in run {
                if !item.is_valid() {
                    return Err(malformed(guest));
                }
                guest.check_keys(&item.key)?;
                let (of_key, recoded) =
                    (self.recode)(guest, gate, &item.key, &header.clone().with_body(item.body.clone()))?;
                size += recoded.size();
                if of_key != *section || size > MAX_SIZE {
                    return Err(malformed(guest));
                }
                checked.0.push(Item { id: item.id.of_guest(&guest.name), trace: item.trace, ..recoded });
            }
        }
        Ok(checked)
    }

    async fn submit(&self, guest: &GuestCall, section: &SectionKey, command: Command) -> Result<(), Refusal> {
        // The guest must get the cause before its own deadline.
        let left =
            CallContext::current().expect("this is a handler").deadline().saturating_duration_since(Instant::now());
        let timeout = self.requests.default_timeout().min(left * 3 / 4);
        match self.requests.ask(section, command, timeout).await {
            Ok(Reply::Duplicate) => Err(Refusal::Duplicate),
            Ok(Reply::IdTaken) => Err(Refusal::IdTaken),
            Ok(Reply::IdCancelled) => Err(Refusal::IdCancelled),
            Ok(_) => Ok(()),
            Err(QueueError::Unsupported) => Err(Refusal::Unsupported),
            Err(error @ QueueError::TooManyDelayed(_)) => {
                guest.refuse("unavailable", &error);
                Err(Refusal::TooManyDelayed)
            }
            Err(error @ QueueError::Full { .. }) => {
                guest.refuse("unavailable", &error);
                Err(Refusal::Full)
            }
            // The error may name hosts and databases.
            Err(error) => {
                tracing::debug!(target: TARGET, queue = self.queue, error = explain(&error), "cannot send for a guest");
                let reason = guest.refuse("unavailable", &"the queue has no host, or its store has failed");
                Err(if error.effect() == Effect::NotDone { Refusal::Later(reason) } else { Refusal::Unconfirmed })
            }
        }
    }
}
