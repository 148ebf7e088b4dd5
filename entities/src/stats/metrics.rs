//! Export of the statistics of a host to the `metrics` facade.

use distribute::__companion::{Labels, Unit, describe_counter, describe_gauge};

use super::{HostCounters, HostStats, TimerStats};

impl HostStats {
    /// Publishes the [metrics](crate::stats#metrics) `distribute_entities_*` to the recorder of the `metrics` facade,
    /// with the labels `node` and `kind`. A host does this every 5 seconds, and once more when it stops.
    ///
    /// Requires the feature `metrics`.
    pub fn record(&self) {
        let labels = Labels::of_node(module_path!(), self.node.name().as_str()).with("kind", &self.kind);
        let gauges = [
            ("lease_seconds", Unit::Seconds, "Remaining time of the lease", self.lease.as_secs_f64()),
            ("shards", Unit::Count, "Shards that the host serves", self.shards as f64),
            ("unowned_shards", Unit::Count, "Shards without an owner", self.unowned_shards as f64),
            ("hosts", Unit::Count, "Hosts that the store lists", self.hosts.len() as f64),
            (
                "other_stores",
                Unit::Count,
                "Hosts that use another store",
                self.other_stores.as_ref().map_or(0, Vec::len) as f64,
            ),
            ("active", Unit::Count, "Entities in memory", self.active as f64),
            ("unreadable", Unit::Count, "Keys whose stored state is unreadable", self.unreadable.unwrap_or(0) as f64),
            (
                "outbox_bytes",
                Unit::Bytes,
                "Messages that are not in their queues yet",
                self.outbox.as_ref().map_or(0, |outbox| outbox.size) as f64,
            ),
            ("waiting_calls", Unit::Count, "Calls that wait for their entity", self.waiting as f64),
        ];
        for (name, unit, help, value) in gauges {
            let name = format!("distribute_entities_{name}");
            describe_gauge(&name, unit, help);
            labels.set_gauge(&name, value);
        }
        if let Some(timers) = &self.timers {
            timers.record(&labels);
        }
        macro_rules! counters {
            ($($field:ident: $help:literal,)*) => {
                let HostCounters { $($field),* } = self.counters;
                $(
                    let name = concat!("distribute_entities_", stringify!($field), "_total");
                    describe_counter(name, Unit::Count, $help);
                    labels.counter(name).absolute($field);
                )*
            };
        }
        counters! {
            activations: "Entities that were loaded or created",
            failed_activations: "Activations with unreadable state or a failed hook",
            passivations: "Idle entities that were removed from memory",
            saves: "Changes and deletions that the store has confirmed",
            save_batches: "Operations of the store that contained saves",
            fenced_saves: "Saves for shards that had another owner",
            store_errors: "Operations of the store that have failed",
            overloaded_calls: "Calls that were rejected because of a limit",
            aborted_calls: "Methods that were stopped, or whose change was not saved",
            panics: "Methods that have panicked",
            shards_gained: "Shards that the host has received",
            shards_released: "Shards that the host has given away",
            expired_leases: "Times that the lease has expired",
            evictions: "Other hosts that the host has evicted",
        }
    }
}

impl TimerStats {
    fn record(&self, labels: &Labels) {
        let name = "distribute_entities_timer_delay_seconds";
        let delay = self.oldest_overdue.as_ref().map_or(0.0, |(_, delay)| delay.as_secs_f64());
        describe_gauge(name, Unit::Seconds, "Delay of the oldest overdue timer");
        labels.set_gauge(name, delay);
        let counters = [
            ("distribute_entities_timer_runs_total", "Runs of timers", self.runs),
            ("distribute_entities_timer_failures_total", "Runs of timers that must be repeated", self.failures),
        ];
        for (name, help, value) in counters {
            describe_counter(name, Unit::Count, help);
            labels.counter(name).absolute(value);
        }
    }
}
