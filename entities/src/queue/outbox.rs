//! State machine of an outbox: the messages that are stored beside their sender, until their queues have them.
//!
//! Each message is a record in the shard of its sender. It is *due* at the time of its send plus its delay. The outbox
//! promises, also across failures, restarts and moves of a shard:
//!
//! 1. **No loss.** A record is removed only after its section has stored the message. The section ignores repetitions.
//! 2. **Order.** A message reaches its section before each later one of its sender and key that is not due earlier.
//! 3. **Delay.** A message is forwarded at once, with the rest of its delay, so it never runs early. It is late by the time of
//!    the requests. The messages of a sender and key with equal delays still run in order, unless the earlier one was late and
//!    this outbox lacks its confirmation. `last_due` has the limits within which it keeps that.
//! 4. **Clocks.** Only the time between two owners of a shard depends on the system's clock. A step of that clock counts as a
//!    correction: once the owner has saved it, it changes no delay for a next owner whose clock agrees.
//!
//! | file | work |
//! |---|---|
//! | `forwarder` | the states in which the records for one section are read, sent and removed |
//! | `reader`, `page` | select the next batch from scans of the store |
//! | `refusals` | holds back the key of a refused message, and schedules its retries |
//! | `delays`, `hold`, `pace` | the delays, the protection from duplicates, and the size and timeout of a request |
//! | `last_due` | the times that keep equal delays in order |
//! | `clocks` | the time of each shard, which its next owner continues |
//! | `records`, `sizes` | decode and count the records |
//! | `driver` | all I/O: the tasks that perform the outputs |

mod clocks;
mod delays;
mod driver;
mod forwarder;
mod hold;
mod last_due;
mod pace;
mod page;
mod reader;
mod records;
mod refusals;
mod sizes;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::clocks::{Clocks, Now};
pub(crate) use self::driver::Outbox;
pub(super) use self::driver::within;
use self::forwarder::{Forwarder, Input, Output};
use self::last_due::LastDue;
pub use self::refusals::RefusedMessage;
use super::item::MessageId;
use super::name::SectionKey;
use super::outgoing::Outgoing;
use super::{OutboxStats, QueueError};
use crate::error::explain;
use crate::shards::Epochs;
use crate::store::{Record, RecordWrite};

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
    now: Now,
    /// The shards that the host owns.
    epochs: &'a Epochs,
    /// Limit for a request to a section or to the store, in bytes.
    max_request_size: usize,
}

/// All that a forwarder may read.
struct Context<'a> {
    section: &'a SectionKey,
    clocks: &'a Clocks,
    situation: Situation<'a>,
}

struct Machine {
    params: Params,
    clocks: Clocks,
    /// One for each section that has records.
    forwarders: BTreeMap<SectionKey, Forwarder>,
    /// The part of each ended forwarder that its successor needs.
    ended: BTreeMap<SectionKey, LastDue>,
    /// Number of all forwarders so far.
    created: u64,
}

impl Machine {
    fn new(params: Params) -> Self {
        Self { params, clocks: Clocks::default(), forwarders: BTreeMap::new(), ended: BTreeMap::new(), created: 0 }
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
            let Some(forwarder) = self.forwarder_of(record) else { continue };
            must_wake |= forwarder.is_asleep();
            forwarder.on_added(record);
        }
        must_wake
    }

    /// Like [`on_added`](Self::on_added), for records that it will get later. No new message can then pass them.
    fn on_found(&mut self, records: &[Record]) {
        for record in records {
            if let Some(forwarder) = self.forwarder_of(record) {
                forwarder.on_found(record);
            }
        }
    }

    /// Returns `None` for a record that is no message.
    fn forwarder_of(&mut self, record: &Record) -> Option<&mut Forwarder> {
        let forwarder = self.forwarders.entry(records::section(record)?).or_insert_with_key(|section| {
            self.created += 1;
            let last_due = self.ended.remove(section).unwrap_or_default();
            Forwarder::new(&self.params, self.created, last_due)
        });
        Some(forwarder)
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
        let output = forwarder.handle(input, &Context { section, clocks: &self.clocks, situation });
        let new_error = forwarder.error().filter(|_| !had_error).cloned();
        let first_error =
            new_error.filter(|_| self.of_queue(section.queue()).filter_map(Forwarder::error).count() == 1);
        if matches!(output, Output::End) {
            let forwarder = self.forwarders.remove(section).expect("it has just been used");
            self.ended.insert(section.clone(), forwarder.into_last_due());
        }
        (output, first_error)
    }

    /// Frees the memory of the forwarders that have ended.
    fn expire(&mut self, now: Now) {
        self.ended.values_mut().for_each(|last_due| last_due.expire(now.steady));
        self.ended.retain(|_, last_due| !last_due.is_empty());
    }

    /// Takes the removal of a refused message. Its record is absent if the store no longer had it.
    fn on_deleted(&mut self, message: &RefusedMessage, record: Option<&Record>) {
        if let Some(forwarder) = self.forwarders.get_mut(message.section()) {
            forwarder.on_deleted(message, record);
        }
    }

    /// Returns the writes that let the next owners of the delayed messages continue after a step of the system's clock.
    /// A shard whose delayed records are found or committed after the step gets its write then.
    fn readings(&self, epochs: &Epochs, now: Now) -> Vec<RecordWrite> {
        let shards: BTreeSet<_> = self.forwarders.values().flat_map(Forwarder::shards_with_delays).collect();
        let write = |shard| {
            let record = records::of_reading(shard, self.clocks.reading(shard, now)?);
            Some(RecordWrite::without_state(shard, *epochs.get(&shard)?, vec![record]))
        };
        shards.into_iter().filter(|shard| self.clocks.has_unsaved_step(*shard)).filter_map(write).collect()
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
