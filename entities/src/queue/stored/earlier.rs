//! The earlier versions of the stored types that have changed.

use std::collections::BTreeMap;

use distribute::Message;
use serde::{Deserialize, Serialize};

use super::{
    Cause, ConsumerId, IdNotes, IdState, Item, Log, MessageId, Millis, Offsets, Position, Progress, Unclaimed,
};

/// Releases before 0.1.5 write it.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "section")]
struct State {
    saves: u64,
    time: Millis,
    max_size: u64,
    retention: Millis,
    log: Log,
    consumers: BTreeMap<String, Progress>,
    next_consumer: ConsumerId,
    unclaimed: Unclaimed,
    ids: IdState,
    obsolete: Vec<String>,
}

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "section", version = 2, readable_since = 1, previous = State)]
pub(super) struct SecondState {
    saves: u64,
    time: Millis,
    max_size: u64,
    retention: Millis,
    log: Log,
    consumers: BTreeMap<String, Progress>,
    next_consumer: ConsumerId,
    unclaimed: Unclaimed,
    ids: IdState,
    obsolete: Vec<String>,
    offsets: Offsets,
}

impl From<SecondState> for super::State {
    fn from(state: SecondState) -> Self {
        Self {
            saves: state.saves,
            time: state.time,
            max_size: state.max_size,
            retention: state.retention,
            log: state.log,
            consumers: state.consumers,
            next_consumer: state.next_consumer,
            unclaimed: state.unclaimed,
            ids: state.ids,
            obsolete: state.obsolete,
            offsets: state.offsets,
            id_notes: IdNotes::default(),
        }
    }
}

impl From<State> for SecondState {
    fn from(state: State) -> Self {
        let State { saves, time, max_size, retention, log, consumers, next_consumer, unclaimed, ids, obsolete } = state;
        let offsets = Offsets::default();
        Self { saves, time, max_size, retention, log, consumers, next_consumer, unclaimed, ids, obsolete, offsets }
    }
}

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "ids")]
pub(super) struct IdPage {
    number: u64,
    ids: Vec<MessageId>,
}

impl From<IdPage> for super::IdPage {
    fn from(IdPage { number, ids }: IdPage) -> Self {
        Self { number, ids, fingerprints: Vec::new() }
    }
}

/// Releases before 0.1.5 write it.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "dead")]
pub(super) struct Dead {
    item: Item,
    position: Position,
    time: Millis,
    attempts: u32,
    error: String,
}

impl From<Dead> for super::Dead {
    fn from(Dead { item, position, time, attempts, error }: Dead) -> Self {
        Self { item, position, time, attempts, cause: cause_of(&error), error }
    }
}

/// Version 1 has no cause, but the start of its error shows it.
fn cause_of(error: &str) -> Cause {
    // This is how tokio prints the panic of a task.
    let after_task = error.strip_prefix("task ").map(|rest| rest.trim_start_matches(char::is_numeric));
    if after_task.is_some_and(|rest| rest.starts_with(" panicked")) {
        return Cause::Panic;
    }
    let starts = [
        ("its worker or its host was lost while it ran alone", Cause::Crash),
        ("the handler has not ended within", Cause::Timeout),
        ("cannot decode the message", Cause::Undecodable),
        ("failed for good", Cause::Permanent),
    ];
    starts.into_iter().find(|(start, _)| error.starts_with(start)).map_or(Cause::Error, |(_, cause)| cause)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::Queue;
    use crate::queue::stored::{self, seal, unseal};

    #[test]
    fn only_a_dead_letter_of_version_1_takes_its_cause_from_its_text() {
        let (_, item) = Item::encode(&Queue::new("q"), &"k", &1u8, None).unwrap();
        let error = "task 7 panicked".to_owned();
        let new = seal("", &stored::Dead { item, position: 1, time: 2, attempts: 3, error, cause: Cause::Timeout });
        let old = seal("", &unseal::<Dead>("", &new).unwrap());
        let causes = [new, old].map(|record| unseal::<stored::Dead>("", &record).unwrap().cause);
        assert_eq!(causes, [Cause::Timeout, Cause::Panic]);
    }
}
