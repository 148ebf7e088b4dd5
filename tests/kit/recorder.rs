//! A recorder of counters and gauges.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use metrics::atomics::AtomicU64;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};

#[derive(Default)]
pub struct Recorder(Mutex<BTreeMap<String, Arc<AtomicU64>>>);

impl Recorder {
    /// Returns each counter and the bits of each gauge, by its name and the values of its labels, with spaces between them.
    pub fn values(&self) -> BTreeMap<String, u64> {
        self.0.lock().unwrap().iter().map(|(key, value)| (key.clone(), value.load(Ordering::Relaxed))).collect()
    }

    fn register(&self, key: &Key) -> Arc<AtomicU64> {
        let words = Vec::from_iter([key.name()].into_iter().chain(key.labels().map(|label| label.value())));
        self.0.lock().unwrap().entry(words.join(" ")).or_default().clone()
    }
}

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.register(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.register(key))
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
