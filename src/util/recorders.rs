//! The recorders of `metrics` 0.24 and 0.25.
//!
//! Each version has its own recorder, and silently discards values while it has none. The exporter of the program decides
//! which one is installed, so each value goes to both.

pub use metrics::Unit;
use {metrics as old, metrics_0_25 as new};

/// Returns the handles of a metric in both recorders.
macro_rules! register {
    ($method:ident, $name:expr, $labels:expr) => {
        (register!(old, $method, $name, $labels), register!(new, $method, $name, $labels))
    };
    ($version:ident, $method:ident, $name:expr, $labels:expr) => {{
        let key = $version::Key::from_parts($name.to_owned(), $labels.$version.clone());
        let metadata = $version::Metadata::new($labels.module, $version::Level::INFO, Some($labels.module));
        $version::with_recorder(|recorder| recorder.$method(&key, &metadata))
    }};
}

/// Labels with which metrics are recorded.
#[derive(Debug)]
pub struct Labels {
    module: &'static str,
    old: Vec<old::Label>,
    new: new::LabelSet,
}

impl Labels {
    /// Returns the label `node`. The module becomes the target of the metrics, by which a recorder may filter them.
    pub fn of_node(module: &'static str, node: &str) -> Self {
        Self { module, old: Vec::new(), new: new::labels!() }.with("node", node)
    }

    /// Returns these labels and another one.
    pub fn with(&self, key: &'static str, value: &str) -> Self {
        let mut old = self.old.clone();
        old.push(old::Label::new(key, value.to_owned()));
        let new = new::labels!(self.new.clone(), key => value.to_owned());
        Self { module: self.module, old, new }
    }

    /// Returns a counter, which starts at zero.
    pub fn counter(&self, name: &str) -> Counter {
        let (old, new) = register!(register_counter, name, self);
        Counter { old, new }
    }

    /// Sets the value of a gauge.
    pub fn set_gauge(&self, name: &str, value: f64) {
        let (old, new) = register!(register_gauge, name, self);
        old.set(value);
        new.set(value);
    }

    /// Adds samples to a histogram.
    #[cfg(feature = "metrics")]
    pub(crate) fn add_samples(&self, name: &str, samples: impl Iterator<Item = f64>) {
        let (old, new) = register!(register_histogram, name, self);
        for sample in samples {
            old.record(sample);
            new.record(sample);
        }
    }
}

/// A counter in both recorders.
#[derive(Debug)]
pub struct Counter {
    old: old::Counter,
    new: new::Counter,
}

impl Counter {
    /// Adds to the count.
    pub fn increment(&self, amount: u64) {
        self.old.increment(amount);
        self.new.increment(amount);
    }

    /// Raises the count to a total.
    pub fn absolute(&self, total: u64) {
        self.old.absolute(total);
        self.new.absolute(total);
    }
}

/// Sets the unit and the description of a counter.
pub fn describe_counter(name: &str, unit: Unit, help: &'static str) {
    old::describe_counter!(name.to_owned(), unit, help);
    new::with_recorder(|recorder| recorder.describe_counter(name.to_owned().into(), new_unit(unit), help.into()));
}

/// Sets the unit and the description of a gauge.
pub fn describe_gauge(name: &str, unit: Unit, help: &'static str) {
    old::describe_gauge!(name.to_owned(), unit, help);
    new::with_recorder(|recorder| recorder.describe_gauge(name.to_owned().into(), new_unit(unit), help.into()));
}

/// Sets the unit and the description of a histogram.
#[cfg(feature = "metrics")]
pub(crate) fn describe_histogram(name: &str, unit: Unit, help: &'static str) {
    old::describe_histogram!(name.to_owned(), unit, help);
    new::with_recorder(|recorder| recorder.describe_histogram(name.to_owned().into(), new_unit(unit), help.into()));
}

fn new_unit(unit: Unit) -> Option<new::Unit> {
    new::Unit::from_string(unit.as_str())
}
