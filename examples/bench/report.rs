//! The results of a run, as a table or as JSON.

use std::fmt;
use std::time::Duration;

use distribute::NodeName;
use serde::Serialize;

/// Numbers of completed calls that a rate with a median needs, and that a p99 needs.
const MIN_CALLS: usize = 10;
const MIN_CALLS_FOR_P99: usize = 100;

#[derive(Serialize)]
pub(crate) struct Report {
    pub(crate) from: NodeName,
    pub(crate) to: NodeName,
    /// At the start of the run.
    pub(crate) route: String,
    pub(crate) round_trip_ms: f64,
    /// The largest UDP payload, in bytes.
    pub(crate) packet_size: u16,
    /// Includes the packets that the loads themselves have pushed out of a queue.
    pub(crate) loss_percent: f64,
    pub(crate) loss_back_percent: Option<f64>,
    pub(crate) rows: Vec<Row>,
    pub(crate) notes: Vec<String>,
}

#[derive(Serialize)]
pub(crate) struct Row {
    pub(crate) name: &'static str,
    #[serde(flatten)]
    pub(crate) figures: Figures,
    /// A route during this row that differs from that of the start.
    pub(crate) other_route: Option<String>,
}

#[derive(Default, Serialize)]
pub(crate) struct Figures {
    pub(crate) per_second: Option<f64>,
    /// Of the bodies, in one direction.
    pub(crate) mbit_per_second: Option<f64>,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
    /// A stall, or the reason why a figure is missing.
    pub(crate) remark: Option<String>,
}

impl Figures {
    pub(crate) fn of_transfer(bytes_per_second: Option<f64>) -> Self {
        let remark = bytes_per_second.is_none().then(|| "too little has arrived".to_owned());
        Self { mbit_per_second: bytes_per_second.map(|rate| rate * 8e-6), remark, ..Self::default() }
    }

    pub(crate) fn of_messages(bytes_per_second: Option<f64>, size: usize) -> Self {
        Self { per_second: bytes_per_second.map(|rate| rate / size as f64), ..Self::of_transfer(bytes_per_second) }
    }

    /// `pending` is the longest wait of a call that the end of the row has cancelled.
    pub(crate) fn of_calls(mut times: Vec<Duration>, pending: Duration, size: usize, duration: Duration) -> Self {
        let calls = times.len();
        if calls < MIN_CALLS {
            return Self { remark: Some(format!("too few calls ({calls})")), ..Self::default() };
        }
        times.sort_unstable();
        let percentile = |percent: usize| times[(calls * percent).div_ceil(100) - 1].as_secs_f64() * 1e3;
        let has_p99 = calls >= MIN_CALLS_FOR_P99;
        // A stall delays so few calls that no percentile shows it.
        let longest = pending.max(times[calls - 1]);
        let stall = (longest > (duration / 4).max(10 * times[calls / 2])).then(|| format!("a call took {longest:.1?}"));
        Self {
            p50_ms: Some(percentile(50)),
            p99_ms: has_p99.then(|| percentile(99)),
            remark: stall.or_else(|| (!has_p99).then(|| format!("no p99 of {calls} calls"))),
            ..Self::of_messages(Some((calls * size) as f64 / duration.as_secs_f64()), size)
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "from        {} to {}", self.from, self.to)?;
        writeln!(f, "route       {}", self.route)?;
        writeln!(f, "round trip  {} ms", number(self.round_trip_ms))?;
        writeln!(f, "packets     up to {} bytes", self.packet_size)?;
        let back = self.loss_back_percent.map(|loss| format!(", {loss:.1} % from it")).unwrap_or_default();
        writeln!(f, "loss        {:.1} % to the peer{back}, under load\n", self.loss_percent)?;
        write!(f, "{}", line("", ["per second", "Mbit/s", "p50, ms", "p99, ms"].map(Into::into), ""))?;
        for Row { name, figures, .. } in &self.rows {
            let cells = [figures.per_second, figures.mbit_per_second, figures.p50_ms, figures.p99_ms];
            let cells = cells.map(|cell| cell.map(number).unwrap_or_default());
            write!(f, "\n{}", line(name, cells, figures.remark.as_deref().unwrap_or_default()))?;
        }
        let changes = Vec::from_iter(self.rows.iter().filter_map(|row| Some((row.name, row.other_route.as_ref()?))));
        for rows in changes.chunk_by(|one, next| one.1 == next.1) {
            write!(f, "\nThe route has changed in {} row(s) from \"{}\" on: {}.", rows.len(), rows[0].0, rows[0].1)?;
        }
        self.notes.iter().try_for_each(|note| write!(f, "\n{note}"))
    }
}

fn line(name: &str, [rate, mbit, p50, p99]: [String; 4], remark: &str) -> String {
    format!("{name:<28} {rate:>10} {mbit:>8} {p50:>8} {p99:>8}  {remark}").trim_end().to_owned()
}

/// Formats a number with three significant digits, at most three decimals, and commas between thousands.
fn number(value: f64) -> String {
    if value < 999.5 {
        let decimals = [0.9995, 9.995, 99.95].into_iter().filter(|limit| value < *limit).count();
        return format!("{value:.decimals$}");
    }
    let unit = 10_f64.powf(value.log10().floor() - 2.0);
    let mut text = format!("{:.0}", (value / unit).round() * unit);
    for at in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(at, ',');
    }
    text
}
