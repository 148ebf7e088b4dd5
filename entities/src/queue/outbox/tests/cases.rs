//! Sequences that a random run rarely has.

use super::*;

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

    fn awaits_scan(&self) -> bool {
        self.hosts[0].tasks.values().any(|(_, progress)| matches!(progress, Progress::Requested(Output::Scan(_))))
    }
}

#[test]
fn message_that_is_sent_during_a_scan_passes_no_delayed_one() {
    let [key, other, _] = keys();
    check(|model| {
        model.send(1, &other, 0);
        while !model.awaits_scan() {
            model.run_task(0);
        }
        model.send(0, &key, 50);
        model.time += 60;
        model.send(0, &key, 0);
    });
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
