//! State machine of an outbox: the messages that are stored beside their sender, until their queues have them.
//!
//! Each message is a record in the shard of its sender. The outbox promises, also across failures, restarts and moves of a shard:
//!
//! 1. **No loss.** A record is removed only after its section has stored the message. The section ignores repetitions.
//! 2. **Order.** The messages of a sender and key reach their section in order, except that a plain one may pass delayed ones.
//!
//! A delay starts in the section, so the outbox only passes its length on.
//!
//! | file | work |
//! |---|---|
//! | `forwarder` | the states in which the records for one section are read, sent and removed |
//! | `reader`, `page` | select the next batch from scans of the store |
//! | `refusals` | holds back the key of a refused message, and schedules its retries |
//! | `hold`, `pace` | the protection from duplicates, and the size and timeout of a request |
//! | `records`, `sizes` | decode and count the records |
//! | `driver` | all I/O: the tasks that perform the outputs |

mod driver;
mod forwarder;
mod hold;
mod pace;
mod page;
mod reader;
mod records;
mod refusals;
mod sizes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

pub(crate) use self::driver::Outbox;
pub(super) use self::driver::within;
use self::forwarder::{Forwarder, Input, Output};
pub use self::refusals::RefusedMessage;
use super::item::MessageId;
use super::name::SectionKey;
use super::outgoing::Outgoing;
use super::{OutboxStats, QueueError};
use crate::error::explain;
use crate::shards::Epochs;
use crate::store::Record;

/// Size of the records for one queue from which no more are accepted, in bytes.
const MAX_SIZE: u64 = 64 << 20;

/// The settings of an outbox.
struct Params {
    is_of_guest: bool,
    /// Of the first request.
    timeout: Duration,
    /// No other outbox has it, so the ids of holds are derived from it.
    id: MessageId,
    /// For the random part of the pauses.
    seed: u64,
}

/// The surroundings of an outbox at the moment of an input.
#[derive(Clone, Copy)]
struct Situation<'a> {
    now: Instant,
    /// The shards that the host owns.
    epochs: &'a Epochs,
    /// Limit for a request to a section or to the store, in bytes.
    max_request_size: usize,
}

/// All that a forwarder may read.
struct Context<'a> {
    section: &'a SectionKey,
    situation: Situation<'a>,
}

struct Machine {
    params: Params,
    /// One for each section that has records.
    forwarders: BTreeMap<SectionKey, Forwarder>,
    /// Number of all forwarders so far.
    created: u64,
}

impl Machine {
    fn new(params: Params) -> Self {
        Self { params, forwarders: BTreeMap::new(), created: 0 }
    }

    /// Checks that the messages are valid, and that a save of `max_size` bytes and the outbox have room for them.
    fn check(&self, outgoing: &Outgoing, max_size: usize) -> Result<(), QueueError> {
        let queues = outgoing.queues()?;
        if outgoing.size() > max_size {
            return Err(QueueError::TooLarge { size: outgoing.size(), max: max_size });
        }
        for queue in queues {
            if self.of_queue(queue).map(Forwarder::size).sum::<u64>() >= MAX_SIZE {
                return Err(QueueError::OutboxFull(queue.to_owned()));
            }
        }
        Ok(())
    }

    fn of_queue(&self, queue: &str) -> impl Iterator<Item = &Forwarder> {
        self.forwarders.iter().filter(move |(section, _)| section.queue() == queue).map(|(_, forwarder)| forwarder)
    }

    /// Starts to forward records that the store has, or may have. Returns whether a forwarder must be started or woken.
    fn on_added(&mut self, records: &[Record]) -> bool {
        let mut must_wake = false;
        for record in records {
            let Some(section) = records::section(record) else { continue };
            let forwarder = self.forwarders.entry(section).or_insert_with(|| {
                self.created += 1;
                Forwarder::new(&self.params, self.created)
            });
            must_wake |= forwarder.is_asleep();
            forwarder.on_added(record);
        }
        must_wake
    }

    /// Forgets the sizes of the records in all other shards.
    fn keep_shards(&mut self, epochs: &Epochs) {
        for forwarder in self.forwarders.values_mut() {
            forwarder.keep_shards(epochs);
        }
    }

    fn has_new_forwarders(&self) -> bool {
        self.forwarders.values().any(Forwarder::is_new)
    }

    /// Returns the sections of the new forwarders. Each now awaits [`Input::Woken`].
    fn start_forwarders(&mut self) -> Vec<SectionKey> {
        let mut started = Vec::new();
        for (section, forwarder) in self.forwarders.iter_mut().filter(|(_, forwarder)| forwarder.is_new()) {
            forwarder.start();
            started.push(section.clone());
        }
        started
    }

    /// Makes a forwarder new again, because its last output will get no response.
    fn on_interrupted(&mut self, section: &SectionKey) {
        self.forwarders.get_mut(section).expect("a forwarder stays until its end").on_interrupted(&self.params);
    }

    /// Takes the response to the last output of a forwarder, and returns its next output. Also returns the error with which the
    /// messages for its queue have begun to wait, if they have.
    fn handle(&mut self, section: &SectionKey, input: Input, situation: Situation<'_>) -> (Output, Option<QueueError>) {
        let forwarder = self.forwarders.get_mut(section).expect("a forwarder stays until its end");
        let had_error = forwarder.error().is_some();
        let output = forwarder.handle(input, &Context { section, situation });
        let new_error = forwarder.error().filter(|_| !had_error).cloned();
        let first_error =
            new_error.filter(|_| self.of_queue(section.queue()).filter_map(Forwarder::error).count() == 1);
        if matches!(output, Output::End) {
            self.forwarders.remove(section);
        }
        (output, first_error)
    }

    /// Takes the removal of a refused message. Its record is absent if the store no longer had it.
    fn on_deleted(&mut self, message: &RefusedMessage, record: Option<&Record>) {
        if let Some(forwarder) = self.forwarders.get_mut(message.section()) {
            forwarder.on_deleted(message, record);
        }
    }

    fn is_empty(&self) -> bool {
        self.forwarders.is_empty()
    }

    /// Returns whether each remaining message waits after a failure or a refusal.
    fn is_flushed(&self) -> bool {
        self.forwarders.values().all(|forwarder| forwarder.has_failed() || forwarder.holds_back_all())
    }

    fn holds_back_all(&self, section: &SectionKey) -> bool {
        self.forwarders.get(section).is_some_and(Forwarder::holds_back_all)
    }

    fn refused(&self) -> Vec<RefusedMessage> {
        self.forwarders.values().flat_map(Forwarder::refused).cloned().collect()
    }

    fn stats(&self) -> OutboxStats {
        let error = self.forwarders.values().find_map(Forwarder::error).map(|error| explain(error));
        OutboxStats { size: self.forwarders.values().map(Forwarder::size).sum(), error }
    }
}
