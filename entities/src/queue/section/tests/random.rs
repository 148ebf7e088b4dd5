//! Random requests, also such that no worker would send, between saves, discards and restarts.

use fastrand::Rng;

use super::*;
use crate::queue::protocol::work::Run;

struct Search {
    rig: Rig,
    random: Rng,
    workers: [WorkerId; 3],
    last_call: u64,
    /// The message of each position, and whether a request or a discard may have finished it.
    sent: Vec<(Item, bool)>,
}

impl Search {
    /// Prefers the positions that may run.
    fn position(&mut self) -> Position {
        let progress = &self.rig.section.state.consumers["a"];
        let first = progress.unfinished.first().map_or(progress.cursor, |range| range.start);
        if self.random.u8(..30) == 0 {
            self.random.choice([0, u64::MAX]).unwrap()
        } else {
            first + self.random.u64(..8)
        }
    }

    fn outcomes(&mut self) -> Vec<(Position, Outcome)> {
        let all = [
            Outcome::Done,
            Outcome::FailedForGood(String::new()),
            Outcome::FailedWith(Cause::Error, String::new()),
            Outcome::Undecodable(String::new()),
            Outcome::Postponed(500),
            Outcome::Dropped,
        ];
        let position = self.position();
        let at = self.random.usize(..all.len());
        if let Some((_, may_be_finished)) = self.sent.get_mut(position.wrapping_sub(1) as usize) {
            *may_be_finished |= at < 2;
        }
        vec![(position, all[at].clone())]
    }

    fn announcement(&mut self) -> Announcement {
        let mut claims = Vec::new();
        for _ in 0..self.random.usize(..5) {
            let run = Run { position: self.position(), attempt: self.random.u32(..4) };
            let item = self.sent.get(run.position.wrapping_sub(1) as usize).filter(|_| self.random.u8(..8) > 0);
            let id = item.map_or_else(MessageId::random, |(item, _)| item.id);
            claims.push(Claim { run, id, age: self.random.u64(..), is_dropped: self.random.u8(..5) == 0 });
        }
        let worker = self.random.choice(self.workers).unwrap();
        let call = self.last_call + self.random.u64(..2);
        let node = serde_json::from_str(r#"{ "name": "worker@host", "generation": 1 }"#).unwrap();
        Announcement { worker, node, call, min_grace: self.random.choice([0, 5000, u64::MAX]).unwrap(), claims }
    }

    /// These steps also happen during a save.
    fn step_of_worker(&mut self) {
        let now = self.rig.now;
        let call = CallId(self.last_call.saturating_sub(self.random.u64(..2)));
        let request = match self.random.u8(..16) {
            0 => {
                let (announcement, outcomes) = (self.announcement(), self.outcomes());
                return drop(self.rig.window().on_report(announcement, outcomes, now));
            }
            1 => return self.attach(),
            _ if !self.rig.window().has_call(call) => return,
            2 => {
                let departure = self.random.choice([Departure::Orderly, Departure::Suspended, Departure::Lost]);
                return self.rig.window().detach(call, departure.unwrap(), now);
            }
            3 => FromWorker::Heartbeat(now),
            4 => FromWorker::Accompanied(self.position()),
            5..8 => FromWorker::Take(self.random.choice([Offer::UpTo(3), Offer::Alone, Offer::Suspect(3)]).unwrap()),
            8..12 => FromWorker::Outcomes(self.outcomes()),
            _ => return drop(self.rig.response(call)),
        };
        self.rig.request(call, request);
    }

    fn attach(&mut self) {
        self.last_call += 1;
        let call = CallId(self.last_call);
        let now = self.rig.now;
        self.rig.window().attach(call, Terms { max_attempts: None, page_size: usize::MAX }, now);
        // Some calls omit their announcement.
        if self.random.u8(..8) > 0 {
            let announcement = Box::new(self.announcement());
            self.rig.request(call, FromWorker::Announce(announcement));
        }
    }

    fn step(&mut self) {
        self.rig.now += self.random.u64(..300);
        let now = self.rig.now;
        let key = self.random.u8(..4).to_string();
        match self.random.u8(..200) {
            0..3 => self.rig.restart(),
            3 => self.discard(Some(key.into())),
            4 if self.random.bool() => self.discard(None),
            5..12 => {
                let first = self.sent.len() as u64;
                let items = items(&key, first..first + if self.random.u8(..60) == 0 { 350 } else { 1 }, 0);
                self.rig.append(&items, Source::Sender);
                self.sent.extend(items.into_iter().map(|item| (item, false)));
            }
            12..22 => self.rig.fill(),
            22..30 => {
                let presence =
                    self.random.choice([Presence::Expected, Presence::Unresponsive, Presence::Ended, Presence::Left]);
                self.rig.window().check_absent(|_| presence.unwrap(), HostCondition::Working, now);
            }
            30..50 => {
                let draft = self.rig.section.draft(now, usize::MAX, self.random.bool());
                (0..3).for_each(|_| self.step_of_worker());
                if self.random.u8(..4) > 0 {
                    self.rig.commit(draft);
                }
            }
            _ => self.step_of_worker(),
        }
    }

    fn discard(&mut self, key: Option<crate::Key>) {
        for (item, may_be_finished) in &mut self.sent {
            *may_be_finished |= key.as_ref().is_none_or(|key| item.key == *key);
        }
        let end = self.rig.section.state.log.positions.end;
        let backlog = self.rig.section.state.consumers["a"].backlog;
        let Some(key) = key else {
            self.rig.window().purge(backlog, end);
            return;
        };
        self.rig.window().cancel(&key);
        let mut position = self.rig.window().unread_from(0);
        while position < end {
            let chunks = [self.rig.chunk(position)];
            self.rig.window().cancel_unread(&key, &chunks).unwrap();
            position = self.rig.window().unread_from(chunks[0].positions().end);
        }
    }

    /// Lets one healthy worker handle the rest.
    fn finish(self) {
        let Self { mut rig, mut sent, .. } = self;
        let now = rig.now;
        rig.window().hand_over(now);
        rig.window().check_absent(|_| Presence::Left, HostCondition::Working, now);
        rig.attach(None);
        let mut last_of_key = BTreeMap::new();
        for _ in 0..10 * sent.len() + 10 {
            rig.now += 300_000;
            rig.save(|_, _| ());
            if rig.section.state.consumers["a"].backlog == Default::default() {
                return assert_eq!(sent.iter().position(|(_, may_be_finished)| !may_be_finished), None, "it is lost");
            }
            rig.fill();
            match rig.response(WORKER) {
                Some(ToWorker::Offer(offer)) => rig.request(WORKER, FromWorker::Take(offer)),
                Some(ToWorker::Jobs(runs, items)) => {
                    for (Run { position, .. }, item) in runs.into_iter().zip(items.0) {
                        assert!(last_of_key.insert(item.key, position) < Some(position));
                        sent[position as usize - 1].1 = true;
                        rig.finish(position, Outcome::Done);
                    }
                }
                _ => {}
            }
        }
        panic!("the backlog stays: {:?}", rig.section.state.consumers);
    }
}

#[test]
fn no_sequence_of_requests_loses_or_blocks_a_message() {
    for seed in kit::test_env::seeds(0..100) {
        let workers = [1, 2, 3].map(|number| WorkerId(MessageId::chosen("", &"".into(), &number)));
        let mut search = Search {
            rig: Rig::new(None),
            random: Rng::with_seed(seed),
            workers,
            last_call: WORKER.0,
            sent: Vec::new(),
        };
        // The last worker must have a new call.
        search.rig.window().detach(WORKER, Departure::Orderly, 0);
        let run = std::panic::AssertUnwindSafe(|| {
            (0..1000).for_each(|_| search.step());
            search.finish();
        });
        assert!(std::panic::catch_unwind(run).is_ok(), "failed with SEED={seed}");
    }
}
