//! Sequences that a random run rarely has.

use super::*;

/// Runs a case without faults, for several sizes of the requests. The first host has all shards, and their epochs rise with them.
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
        while !self.hosts[0].tasks.values().any(|task| matches!(task, Progress::Requested(Output::Scan(_)))) {
            self.run_task(0);
        }
    }

    /// Lets the first sender send a message at each step of the first host.
    fn send_steadily(&mut self, key: &Key, delay: Millis) {
        for _ in 0..200 {
            self.time += 20;
            self.send(0, key, delay);
            self.run_task(0);
        }
    }
}

#[test]
fn message_that_is_sent_during_a_scan_passes_no_plain_one() {
    let [key, other, _] = keys();
    for owner in [None, Some(1)] {
        check(|model| {
            model.send(1, &other, 0);
            model.run_until_scan();
            if let Some(owner) = owner {
                model.move_shard_to(0, owner);
            }
            model.send(0, &key, 0);
            model.send(0, &key, 50);
            model.settle();
        });
    }
}

#[test]
fn cursor_skips_no_omitted_message() {
    let [key, full, _] = keys();
    check(|model| {
        model.lacks_space_for_delays = true;
        model.full_key = Some(full.clone());
        model.send(1, &full, 0);
        model.send(0, &key, 200);
        model.settle();
        model.send(0, &key, 0);
        model.settle();
        assert_eq!(model.arrivals.len(), 1);
        model.lacks_space_for_delays = false;
        model.time += 1000;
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
fn steady_messages_of_one_shard_do_not_starve_the_other_sort_in_a_later_epoch() {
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
