//! The limits of a section, on both sides.

mod random;
mod takeovers;

use std::assert_matches;
use std::ops::Range;

use distribute::Bytes;

use super::*;
use crate::queue::item::Item;
use crate::queue::item::MessageId;
use crate::queue::protocol::Options;
use crate::queue::protocol::work::{Announcement, Claim, FromWorker, Offer, Outcome, ToWorker};
use crate::queue::stored::{Chunk, HoldId, Position, WorkerId, unseal};
use crate::queue::{Cause, Queue};

const WORKER: CallId = CallId(1);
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

/// Returns the first announcement of a worker. Each call has another worker.
fn announcement(call: CallId, claims: Vec<Claim>) -> Announcement {
    let worker = WorkerId(MessageId::chosen("", &"call".into(), &call.0));
    let node = serde_json::from_str(r#"{ "name": "worker@host", "generation": 1 }"#).unwrap();
    Announcement { worker, node, call: 1, min_grace: 5000, claims }
}

impl Rig {
    fn new(max_attempts: Option<u32>) -> Self {
        let state = State { max_size: u64::MAX, ..State::default() };
        let ids = Ids::load(&state, Vec::new()).unwrap();
        let mut rig = Self {
            section: Section::new(SectionKey::parse("q/0").unwrap(), state, ids, None),
            records: BTreeMap::new(),
            now: 0,
        };
        rig.save(|_, draft| draft.create_consumer("a", usize::MAX).unwrap());
        rig.attach(max_attempts);
        rig
    }

    fn attach(&mut self, max_attempts: Option<u32>) {
        self.window().attach(WORKER, Terms { max_attempts, page_size: usize::MAX }, 0);
        self.request(WORKER, FromWorker::Announce(Box::new(announcement(WORKER, Vec::new()))));
    }

    fn request(&mut self, call: CallId, request: FromWorker) {
        let now = self.now;
        self.window().on_request(call, request, now);
    }

    fn response(&mut self, call: CallId) -> Option<ToWorker> {
        let now = self.now;
        self.window().poll_response(call, now)
    }

    fn window(&mut self) -> &mut Window {
        self.section.windows.get_mut("a").unwrap()
    }

    fn save<T>(&mut self, change: impl FnOnce(&Section, &mut Draft) -> T) -> T {
        let mut draft = self.section.draft(self.now, usize::MAX, true);
        let result = change(&self.section, &mut draft);
        self.commit(draft);
        result
    }

    fn commit(&mut self, mut draft: Draft) {
        draft.needs_save = true;
        let (_, mut records) = self.section.seal(&mut draft);
        let annex = self.section.changed_annex(&draft);
        records.extend(annex.clone());
        self.records.extend(records.into_iter().map(|record| (record.name, record.value)));
        self.section.commit(draft, annex.map(|annex| annex.name), self.now);
        for name in std::mem::take(&mut self.section.state.obsolete) {
            let was_stored = self.records.remove(&name).is_some();
            assert!(was_stored || self.section.annex.merged_below > 0, "a record is removed once");
        }
    }

    /// Returns whether any item is new.
    fn append(&mut self, items: &[Item], source: Source) -> bool {
        self.save(|section, draft| section.append(draft, items, source, &Options::default(), 0).unwrap().needs_save)
    }

    fn chunk(&self, position: Position) -> Chunk {
        let (name, value) = self.records.range(Series::Chunks.name(&self.section.key, position)..).next().unwrap();
        unseal(name, value).unwrap()
    }

    fn restart(&mut self) {
        let Section { key, state, .. } = &self.section;
        let pages = self.records.iter().filter(|(name, _)| name.contains(" ids "));
        let ids = Ids::load(state, pages.map(|(name, value)| unseal(name, value).unwrap()).collect()).unwrap();
        let annex = self.records.iter().rfind(|(name, _)| name.contains(" annex "));
        let annex = annex.map(|(name, value)| (name.clone(), unseal(name, value).unwrap()));
        self.section = Section::new(key.clone(), state.clone(), ids, annex);
    }

    fn fill(&mut self) {
        while let Some(position) = self.window().wanted_again() {
            let chunks = [self.chunk(position)];
            self.section.windows.get_mut("a").unwrap().reload(&chunks, self.now);
        }
        while let Some(position) = self.section.windows["a"].wanted(self.section.state.log.positions.end) {
            let chunks = [self.chunk(position)];
            self.section.windows.get_mut("a").unwrap().load(&chunks, self.now);
        }
    }

    /// Saves, and returns the messages that the worker can then start.
    fn take(&mut self) -> Vec<Position> {
        self.save(|_, _| ());
        self.fill();
        self.response(WORKER);
        self.request(WORKER, FromWorker::Take(Offer::UpTo(u32::MAX)));
        let Some(ToWorker::Jobs(runs, _)) = self.response(WORKER) else { return Vec::new() };
        runs.iter().map(|run| run.position).collect()
    }

    fn finish(&mut self, position: Position, outcome: Outcome) {
        self.request(WORKER, FromWorker::Outcomes(vec![(position, outcome)]));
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
    assert!(rig.response(WORKER).is_none());
    assert_eq!(rig.take(), [2]);
}

#[test]
fn attempts_back_off_from_a_second_to_five_minutes() {
    for (max_attempts, next) in [(Some(20), vec![2]), (None, vec![])] {
        let mut rig = Rig::new(max_attempts);
        rig.append(&items("k", 0..2, 0), Source::Sender);
        rig.take();
        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256].into_iter().chain([300; 10]) {
            rig.finish(1, Outcome::FailedWith(Cause::Error, String::new()));
            assert_eq!(rig.take_after(seconds * 1000), [1]);
        }
        rig.finish(1, Outcome::FailedWith(Cause::Error, String::new()));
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
fn other_keys_continue_until_running_keys_fill_the_window() {
    for (keys, size, continues) in [(9999, 0, true), (10_000, 0, false), (15, 1 << 20, true), (16, 1 << 20, false)] {
        let mut rig = Rig::new(None);
        rig.append(&Vec::from_iter((0..keys).flat_map(|key| items(&key.to_string(), 0..1, size))), Source::Sender);
        while !rig.take().is_empty() {}
        rig.append(&items("other", 0..1, 0), Source::Sender);
        assert_eq!(rig.take(), Vec::from_iter(continues.then_some(keys + 1)));
    }
}

#[test]
fn backlog_of_one_key_hides_no_other_and_keeps_its_order() {
    for (waiting, size) in [(15_000, 0), (20, 1 << 20)] {
        let mut rig = Rig::new(None);
        rig.append(&items("stuck", 0..waiting, size), Source::Sender);
        rig.append(&items("other", 0..1, 0), Source::Sender);
        assert_eq!([rig.take(), rig.take()].concat(), [1, waiting + 1]);
        for position in 1..waiting.min(700) {
            rig.finish(position, Outcome::Done);
            assert_eq!(rig.take(), [position + 1]);
        }
    }
}

#[test]
fn large_messages_wait_for_their_retries_in_the_store() {
    let mut rig = Rig::new(None);
    rig.append(
        &Vec::from_iter(
            (0..30).flat_map(|key| [items(&key.to_string(), 0..1, 1 << 20), items(&key.to_string(), 1..2, 0)].concat()),
        ),
        Source::Sender,
    );
    for (outcome, expected) in [(Outcome::Postponed(DAY), 30), (Outcome::Done, 60)] {
        let mut started = Vec::new();
        while let taken @ [_, ..] = &rig.take()[..] {
            assert!(taken.iter().all(|position| position % 2 == 1 || started.contains(&(position - 1))));
            taken.iter().for_each(|position| rig.finish(*position, outcome.clone()));
            started.extend_from_slice(taken);
        }
        assert_eq!(started.len(), expected);
        rig.now += DAY;
    }
}

#[test]
#[ignore = "slow"]
fn gaps_in_the_backlog_of_one_key_are_bounded() {
    let pair = |number: u64| [items("stuck", number..number + 1, 0), items(&number.to_string(), 0..1, 0)].concat();
    let pairs = Vec::from_iter((0..28_500).flat_map(pair));
    for (gaps, is_full, passes) in
        [(16_383, false, true), (16_384, true, true), (27_500, true, true), (28_500, true, false)]
    {
        let mut rig = Rig::new(None);
        rig.append(&pairs[..2 * gaps], Source::Sender);
        while let taken @ [_, ..] = &rig.take()[..] {
            taken.iter().filter(|position| **position > 1).for_each(|position| rig.finish(*position, Outcome::Done));
        }
        let stats = rig.section.stats(0);
        assert_eq!((stats.is_full, stats.consumers["a"].backlog == gaps as u64), (is_full, passes), "{gaps}");
        assert!(rig.append(&items("other", 0..1, 0), Source::Sender));
        assert!(seal("", &rig.section.state).len() < 512 << 10);
    }
}

#[test]
fn small_chunks_of_a_stuck_key_share_their_pins_and_are_all_removed() {
    let mut rig = Rig::new(None);
    for number in 0..3000 {
        rig.append(&items("stuck", number..number + 1, 0), Source::Sender);
    }
    rig.append(&items("other", 0..1, 0), Source::Sender);
    rig.take();
    rig.finish(3001, Outcome::Done);
    rig.now = DAY;
    let chunks = Vec::from_iter((1..=3001).map(|position| rig.chunk(position)));
    rig.save(|_, draft| draft.sweep(&chunks, None));
    assert!((1025..1050).contains(&rig.section.state.log.pinned.len()));
    rig.restart();
    let backlog = rig.section.state.consumers["a"].backlog;
    assert_eq!(rig.window().purge(backlog, 3002), 3000);
    while !rig.section.state.log.pinned.is_empty() {
        rig.save(|_, _| ());
    }
    assert_eq!(rig.records.keys().find(|name| name.contains(" messages ")), None);
}

#[test]
fn saved_time_covers_a_delay_that_starts_after_its_draft() {
    let mut rig = Rig::new(None);
    let options = Options { delays: vec![1000], ..Options::default() };
    rig.save(|section, draft| section.append(draft, &items("k", 0..1, 0), Source::Sender, &options, 20).unwrap());
    assert_eq!(rig.section.resume_clock(0), 20);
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
                section.append(draft, &[item], outbox(HoldId(MessageId::random())), &Options::default(), 0).unwrap();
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
    rig.attach(None);
    assert_eq!(rig.take(), [0; 0]);
    rig.save(|_, _| ());
    assert_matches!(rig.response(WORKER), Some(ToWorker::Jobs(runs, _)) if runs.len() == 256);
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

#[test]
fn statistics_name_the_limit_of_postponed_keys() {
    for (keys, clogged) in [(9_999, 0), (12_000, 1)] {
        let mut rig = Rig::new(None);
        rig.append(&Vec::from_iter((0..keys).flat_map(|key| items(&key.to_string(), 0..1, 0))), Source::Sender);
        assert_eq!(rig.section.stats(0).consumers["a"].clogged_sections, 0);
        while let taken @ [_, ..] = &rig.take()[..] {
            taken.iter().for_each(|position| rig.finish(*position, Outcome::Postponed(DAY)));
        }
        rig.append(&items("healthy", 0..1, 0), Source::Sender);
        assert_eq!(rig.take().len() as u64, 1 - clogged);
        assert_eq!(rig.section.stats(0).consumers["a"].clogged_sections, clogged);
    }
}
