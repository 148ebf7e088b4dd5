//! The limits of a section, on both sides.

use std::ops::Range;

use distribute::Bytes;

use super::*;
use crate::queue::Queue;
use crate::queue::item::MessageId;
use crate::queue::protocol::{Offer, Outcome, ToWorker};
use crate::queue::stored::{Chunk, HoldId, Position, unseal};

const WORKER: WorkerId = WorkerId(1);
const DAY: Millis = 24 * 3600 * 1000;

/// A section with the consumer `a`, and its store.
struct Rig {
    section: Section,
    records: BTreeMap<String, Bytes>,
    now: Millis,
}

fn items(key: &str, ids: Range<u64>, size: usize) -> Vec<Item> {
    let (_, mut item) = Item::encode(&Queue::new("q"), &key, &Bytes::from(vec![0; size]), None).unwrap();
    let with_id = |id| {
        item.id = MessageId::chosen("q", &item.key, &id);
        item.clone()
    };
    ids.map(with_id).collect()
}

impl Rig {
    fn new(max_attempts: Option<u32>) -> Self {
        let state = State { max_size: u64::MAX, ..State::default() };
        let ids = Ids::load(&state.ids, Vec::new()).unwrap();
        let mut rig = Self {
            section: Section::new(SectionKey::parse("q/0").unwrap(), state, ids, 0),
            records: BTreeMap::new(),
            now: 0,
        };
        rig.save(|_, draft| draft.create_consumer("a", usize::MAX).unwrap());
        rig.window().attach(WORKER, max_attempts, usize::MAX, 0);
        rig
    }

    fn window(&mut self) -> &mut Window {
        self.section.windows.get_mut("a").unwrap()
    }

    fn save<T>(&mut self, change: impl FnOnce(&Section, &mut Draft) -> T) -> T {
        let mut draft = self.section.draft(self.now, usize::MAX, true);
        let result = change(&self.section, &mut draft);
        draft.needs_save = true;
        let (_, records) = self.section.seal(&mut draft);
        self.records.extend(records.into_iter().map(|record| (record.name, record.value)));
        self.section.commit(draft, self.now);
        for name in std::mem::take(&mut self.section.state.obsolete) {
            self.records.remove(&name).expect("a record is removed once");
        }
        result
    }

    /// Returns whether any item is new.
    fn append(&mut self, items: &[Item], source: Source) -> bool {
        self.save(|section, draft| section.append(draft, items, source).unwrap())
    }

    fn chunk(&self, position: Position) -> Chunk {
        let (name, value) = self.records.range(Series::Chunks.name(&self.section.key, position)..).next().unwrap();
        unseal(name, value).unwrap()
    }

    fn restart(&mut self) {
        let Section { key, state, .. } = &self.section;
        let pages = self.records.iter().filter(|(name, _)| name.contains(" ids "));
        let ids = Ids::load(&state.ids, pages.map(|(name, value)| unseal(name, value).unwrap()).collect()).unwrap();
        self.section = Section::new(key.clone(), state.clone(), ids, self.now);
    }

    /// Saves, and returns the messages that the worker can then start.
    fn take(&mut self) -> Vec<Position> {
        self.save(|_, _| ());
        while let Some(position) = self.section.windows["a"].wanted(self.section.state.log.positions.end) {
            let chunks = [self.chunk(position)];
            self.section.windows.get_mut("a").unwrap().load(&chunks, self.now);
        }
        self.window().poll_response(WORKER);
        self.window().on_take(WORKER, Offer::UpTo(u32::MAX));
        let Some(ToWorker::Jobs(runs, _)) = self.window().poll_response(WORKER) else { return Vec::new() };
        runs.iter().map(|run| run.position).collect()
    }

    fn finish(&mut self, position: Position, outcome: Outcome) {
        self.section.windows.get_mut("a").unwrap().on_outcome(WORKER, position, outcome, self.now);
    }

    /// Checks that nothing starts before a delay, and returns the messages that start after it.
    fn take_after(&mut self, delay: Millis) -> Vec<Position> {
        self.now += delay - 1;
        assert_eq!(self.take(), [0; 0]);
        self.now += 1;
        self.take()
    }
}

#[test]
fn next_message_of_a_key_waits_for_the_saved_acknowledgement() {
    let mut rig = Rig::new(None);
    rig.append(&items("k", 0..2, 0), Source::Sender);
    assert_eq!(rig.take(), [1]);
    rig.finish(2, Outcome::Done);
    rig.finish(1, Outcome::Done);
    rig.finish(1, Outcome::Done);
    drop(rig.section.draft(0, usize::MAX, true));
    assert!(rig.window().poll_response(WORKER).is_none());
    assert_eq!(rig.take(), [2]);
}

#[test]
fn attempts_back_off_from_a_second_to_five_minutes() {
    for (max_attempts, next) in [(Some(20), vec![2]), (None, vec![])] {
        let mut rig = Rig::new(max_attempts);
        rig.append(&items("k", 0..2, 0), Source::Sender);
        rig.take();
        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256].into_iter().chain([300; 10]) {
            rig.finish(1, Outcome::Failed(String::new()));
            assert_eq!(rig.take_after(seconds * 1000), [1]);
        }
        rig.finish(1, Outcome::Failed(String::new()));
        assert_eq!(rig.take(), next);
    }
}

#[test]
fn undecodable_message_dies_after_a_day_unless_the_order_is_strict() {
    for (max_attempts, next) in [(Some(1), vec![2]), (None, vec![])] {
        let mut rig = Rig::new(max_attempts);
        rig.append(&items("k", 0..2, 0), Source::Sender);
        rig.take();
        rig.finish(1, Outcome::Undecodable(String::new()));
        assert_eq!(rig.take_after(DAY), next);
    }
}

#[test]
fn other_keys_continue_until_the_window_is_full() {
    for (waiting, size, continues) in [(9999, 0, true), (10_000, 0, false), (15, 1 << 20, true), (16, 1 << 20, false)] {
        let mut rig = Rig::new(None);
        rig.append(&items("stuck", 0..waiting, size), Source::Sender);
        assert_eq!(rig.take(), [1]);
        rig.append(&items("other", 0..1, 0), Source::Sender);
        assert_eq!(rig.take(), Vec::from_iter(continues.then_some(waiting + 1)));
    }
}

#[test]
fn ids_stay_for_65536_messages_or_while_an_outbox_holds_them() {
    let mut rig = Rig::new(None);
    let holds = [(); 3].map(|()| HoldId(MessageId::random()));
    let outbox = |hold| Source::Outbox { hold, released: None };
    let is_known = |rig: &Rig, key| rig.section.ids.contains(items(key, 0..1, 0)[0].id);
    for (key, hold) in ["displaced", "released", "expired"].into_iter().zip(holds) {
        rig.append(&items(key, 0..127, 0), outbox(hold));
        rig.append(&items(key, 127..128, 0), Source::Sender);
    }
    rig.append(&items("plain", 0..65_536 + 127, 0), Source::Sender);
    assert!(!rig.append(&items("plain", 0..1, 0), Source::Sender));
    rig.append(&items("later", 0..1, 0), Source::Sender);
    assert!(!is_known(&rig, "plain"));
    rig.restart();

    rig.now = DAY;
    for (ids, stays) in [(0..1021, true), (1021..1022, false)] {
        rig.save(|section, draft| {
            for item in items("crashed", ids, 0) {
                section.append(draft, &[item], outbox(HoldId(MessageId::random()))).unwrap();
            }
        });
        assert_eq!((is_known(&rig, "displaced"), is_known(&rig, "released")), (stays, true));
    }
    rig.append(&[], Source::Outbox { hold: holds[0], released: Some(holds[1]) });
    for (now, stays) in [(30 * DAY - 1, true), (30 * DAY, false)] {
        rig.now = now;
        rig.save(|_, _| ());
        assert_eq!((is_known(&rig, "released"), is_known(&rig, "expired")), (false, stays));
    }
    assert_eq!(rig.records.keys().filter(|name| name.contains(" ids ")).count(), 512);
}

#[test]
fn only_the_first_inherited_messages_wait_for_a_mark() {
    let mut rig = Rig::new(None);
    rig.append(&Vec::from_iter((0..300).flat_map(|key| items(&key.to_string(), 0..1, 0))), Source::Sender);
    rig.restart();
    rig.window().attach(WORKER, None, usize::MAX, 0);
    assert_eq!(rig.take(), [0; 0]);
    rig.save(|_, _| ());
    assert!(matches!(rig.window().poll_response(WORKER), Some(ToWorker::Jobs(runs, _)) if runs.len() == 256));
    assert_eq!(rig.take(), Vec::from_iter(257..=300));
}

#[test]
fn small_store_limits_the_consumers_and_many_pins_fill_a_section() {
    let mut rig = Rig::new(None);
    for (max_write_size, fits) in [(1 << 20, false), ((1 << 20) + 1, true)] {
        assert_eq!(rig.save(|_, draft| draft.create_consumer("b", max_write_size)).is_ok(), fits);
    }
    for (pins, is_full) in [(16_383, false), (16_384, true)] {
        rig.section.state.log.pinned = vec![crate::queue::stored::Pinned { positions: 0..1, size: 1 }; pins];
        assert_eq!(rig.section.stats(0).is_full, is_full);
    }
}
