//! Sequences that a random run rarely has.

use super::*;
use crate::queue::outbox::delays::RELEASE_TIME;

/// Runs a case without faults, for several sizes of the requests. The first host has all shards, and their series rise with them.
fn check(case: impl Fn(&mut Model)) {
    for seed in 0..20 {
        let mut model = Model::new(seed);
        model.fault_interval = u32::MAX;
        for shard in 0..SHARDS {
            (0..=shard).for_each(|_| model.move_shard_to(shard, 0));
        }
        model.scan_gained_shards(0);
        case(&mut model);
        model.finish();
        model.assert_promises();
    }
}

impl Model {
    fn send(&mut self, sender: u16, key: &Key, delay: Millis) {
        self.start_save(sender, key.clone(), delay);
        self.end_save(sender);
    }

    /// Lets the first host do all that needs no time.
    fn settle(&mut self) {
        (0..200).for_each(|_| self.run_task(0));
    }

    fn run_until_scan(&mut self) {
        while !self.hosts[0].tasks.values().any(|(_, task)| matches!(task, Progress::Requested(Output::Scan(_)))) {
            self.run_task(0);
        }
    }

    /// Lets the next request with messages arrive after this time, and runs until the first host has nothing to do.
    fn settle_after_request(&mut self, time: Millis) {
        let has_messages = |(_, task): &(u64, Progress)| {
            matches!(task, Progress::Requested(Output::Ask { command: Command::AppendWith { .. }, .. }))
        };
        while !self.hosts[0].tasks.values().any(has_messages) {
            self.spend(1);
            self.run_task(0);
        }
        self.spend(time);
        self.settle();
    }

    /// Lets the first sender send a message at each step of the first host.
    fn send_steadily(&mut self, key: &Key, delay: Millis) {
        for _ in 0..200 {
            self.spend(20);
            self.send(0, key, delay);
            self.run_task(0);
        }
    }
}

#[test]
fn message_that_is_sent_during_a_scan_passes_no_delayed_one() {
    let [key, other, _] = keys();
    for owner in [None, Some(1)] {
        check(|model| {
            model.send(1, &other, 0);
            model.run_until_scan();
            if let Some(owner) = owner {
                model.move_shard_to(0, owner);
            }
            model.send(0, &key, 50);
            model.time += 60;
            model.send(0, &key, 0);
            model.settle();
        });
    }
}

#[test]
fn cursor_skips_no_message_that_has_become_due() {
    let [key, full, _] = keys();
    check(|model| {
        model.lacks_space_for_delays = true;
        model.full_key = Some(full.clone());
        model.send(1, &full, 0);
        model.send(0, &key, 200);
        model.settle();
        model.time += 250;
        model.send(0, &key, 0);
        model.settle();
        assert_eq!(model.arrivals.len(), 2);
    });
}

#[test]
fn retry_that_finds_no_space_for_its_delay_holds_up_no_other_key() {
    let [key, other, _] = keys();
    check(|model| {
        model.refused_key = Some(key.clone());
        model.send(0, &key, HOUR);
        model.settle();
        assert_eq!(model.hosts[0].machine.refused().len(), 1);
        model.refused_key = None;
        model.lacks_space_for_delays = true;
        model.time += HOUR / 2;
        model.send(1, &other, 0);
        model.settle();
        assert_eq!(model.arrivals.len(), 1);
    });
}

#[test]
fn steady_messages_of_one_shard_do_not_starve_the_other_sort_in_a_later_series() {
    let [key, other, _] = keys();
    for (steady, waiting) in [(HOUR, 0), (0, HOUR)] {
        check(|model| {
            model.request_sizes = &[usize::MAX];
            model.send(1, &other, waiting);
            model.send_steadily(&key, steady);
            assert!(model.arrivals.contains_key(&model.sent[0].id), "a message with a delay of {waiting} waits");
        });
    }
}

#[test]
fn steady_messages_for_a_full_key_do_not_prevent_its_retry() {
    let [key, ..] = keys();
    check(|model| {
        model.request_sizes = &[1];
        model.full_key = Some(key.clone());
        (0..10).for_each(|_| model.send(1, &key, 0));
        model.settle();
        model.send_steadily(&key, 0);
        model.full_key = None;
        model.send_steadily(&key, 0);
        assert!(!model.arrivals.is_empty());
    });
}

#[test]
fn slow_save_does_not_pass_a_slow_request_of_an_earlier_forwarder() {
    let [key, ..] = keys();
    check(|model| {
        model.send(0, &key, HOUR);
        model.start_save(0, key.clone(), HOUR);
        model.settle_after_request(100);
        assert!(model.hosts[0].machine.is_empty());
        model.end_save(0);
        model.settle_after_request(5);
    });
}

#[test]
fn slow_request_extends_no_delay_of_another_key() {
    let [key, other, _] = keys();
    check(|model| {
        model.request_sizes = &[1];
        model.send(0, &key, HOUR);
        model.send(0, &other, HOUR);
        model.settle_after_request(100);
        assert_eq!(model.arrivals[&model.sent[1].id].start, model.sent[1].due);
    });
}

#[test]
fn many_other_delays_do_not_swap_equal_ones() {
    let [key, other, _] = keys();
    check(|model| {
        model.request_sizes = &[usize::MAX];
        model.send(0, &key, HOUR);
        model.start_save(0, key.clone(), HOUR);
        (1..1500).for_each(|longer| model.send(1, &other, HOUR + longer));
        model.settle_after_request(100);
        model.end_save(0);
        model.settle_after_request(5);
    });
}

#[test]
fn repetition_after_a_failed_removal_extends_no_delay() {
    let [key, ..] = keys();
    check(|model| {
        model.send(0, &key, HOUR);
        model.refuses_removals = true;
        (0..5).for_each(|_| model.settle_after_request(100));
        model.refuses_removals = false;
        model.send(0, &key, HOUR);
        model.settle();
        assert_eq!(model.arrivals[&model.sent[1].id].start, model.sent[1].due);
    });
}

#[test]
fn due_message_is_delayed_for_the_release_time_only_within_one_forwarder() {
    let [key, ..] = keys();
    let release_time = RELEASE_TIME.as_millis() as Millis;
    for (has_ended, waited, delay) in [(false, release_time - 1, 1), (false, release_time, 0), (true, 1, 0)] {
        check(|model| {
            model.send(0, &key, 500);
            while !model.store.is_empty() {
                model.run_task(0);
            }
            if has_ended {
                model.settle();
            }
            model.send(0, &key, 500);
            model.spend(500 + waited);
            model.settle();
            let Arrival { time, start, .. } = model.arrivals[&model.sent[1].id];
            assert_eq!(start - time, delay);
        });
    }
}
