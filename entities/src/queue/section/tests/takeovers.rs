//! The next host waits for each worker whose jobs or outcomes the store lacks.

use std::assert_matches;

use super::*;
use crate::queue::protocol::work::Run;

const FIRST: CallId = CallId(2);
const SECOND: CallId = CallId(3);

impl Rig {
    /// Has no worker, for which the next host would wait in any case. Also returns the claim of its only message.
    fn with_message() -> (Self, Claim) {
        let mut rig = Self::new(None);
        rig.window().detach(WORKER, Departure::Orderly, 0);
        let items = items("k", 0..1, 0);
        rig.append(&items, Source::Sender);
        (rig, Claim { run: Run { position: 1, attempt: 1 }, id: items[0].id, age: 0, is_dropped: false })
    }

    fn connect(&mut self, call: CallId, claims: Vec<Claim>) {
        self.window().attach(call, Terms::default(), 0);
        self.request(call, FromWorker::Announce(Box::new(announcement(call, claims))));
    }

    fn assert_that_next_host_waits(&mut self) {
        self.restart();
        self.fill();
        self.connect(SECOND, Vec::new());
        let response = self.response(SECOND);
        assert!(response.is_none(), "{response:?}");
    }
}

#[test]
fn first_job_of_a_worker_waits_until_the_store_lists_the_worker() {
    let (mut rig, _) = Rig::with_message();
    rig.connect(FIRST, Vec::new());
    assert_matches!(rig.response(FIRST), Some(ToWorker::Offer(_)));
    rig.request(FIRST, FromWorker::Take(Offer::UpTo(1)));
    assert!(rig.response(FIRST).is_none());
    rig.save(|_, _| ());
    assert_matches!(rig.response(FIRST), Some(ToWorker::Jobs(runs, _)) if runs.len() == 1);
    rig.assert_that_next_host_waits();
}

#[test]
fn worker_stays_listed_if_a_section_moves_before_it_has_read_a_finished_message() {
    let (mut rig, claim) = Rig::with_message();
    rig.restart();
    rig.connect(FIRST, vec![claim]);
    rig.request(FIRST, FromWorker::Outcomes(vec![(1, Outcome::Done)]));
    rig.window().hand_over(0);
    rig.save(|_, _| ());
    rig.assert_that_next_host_waits();
}

#[test]
fn worker_stays_listed_after_its_report_on_an_unread_message() {
    let (mut rig, claim) = Rig::with_message();
    rig.restart();
    rig.window().on_report(announcement(FIRST, vec![claim]), vec![(1, Outcome::Done)], 0);
    rig.save(|_, _| ());
    rig.assert_that_next_host_waits();
}

#[test]
fn outcome_of_an_unread_message_is_not_confirmed_as_saved() {
    let (mut rig, claim) = Rig::with_message();
    rig.restart();
    rig.connect(FIRST, vec![claim]);
    rig.request(FIRST, FromWorker::Outcomes(vec![(1, Outcome::Done)]));
    rig.request(FIRST, FromWorker::Heartbeat(1));
    rig.save(|_, _| ());
    assert!(rig.response(FIRST).is_none());

    rig.fill();
    rig.request(FIRST, FromWorker::Heartbeat(2));
    rig.save(|_, _| ());
    assert_matches!(rig.response(FIRST), Some(ToWorker::Saved { heartbeat: 2, .. }));
    assert_eq!(rig.section.stats(0).consumers["a"].backlog, 0);
}
