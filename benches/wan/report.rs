//! The tables and the chart.

use measure::figures::median;
use measure::ratios::{self, Bars, quartiles};
use measure::table;

use crate::case::{Case, Contender, Kind};
use crate::ends::Sample;
use crate::load::TIMEOUT;

/// Share of late packets above which the machine distorts a p99.
const MAX_LATE_PERCENT: f64 = 1.0;

/// A name, and the value in a sample.
type Figure = (&'static str, fn(&Sample) -> f64);

const P50: Figure = ("p50, ms", |sample| sample.p50);
const P90: Figure = ("p90, ms", |sample| sample.p90);
const P99: Figure = ("p99, ms", |sample| sample.p99);
const UPLOAD: Figure = ("upload, Mbit/s", |sample| sample.upload_mbit);
const COMPETITOR: Figure = ("competing flow, Mbit/s", |sample| sample.competitor_mbit);
const DROPPED: Figure = ("dropped at the bottleneck, %", |sample| 100.0 * sample.packets.dropped / sample.packets.sent);

pub(crate) struct Table {
    pub(crate) case: Case,
    pub(crate) series: Vec<(Contender, Vec<Sample>)>,
}

impl Table {
    /// Returns the ratios to the baseline, unless a contender did not run or a divisor is zero.
    fn ratios(&self, contender: Contender, value: fn(&Sample) -> f64) -> Option<[f64; 3]> {
        let find = |wanted| self.series.iter().find(|(contender, _)| *contender == wanted);
        let (_, own) = find(contender)?;
        let (_, baseline) = find(Contender::BASELINE)?;
        let ratios = own.iter().zip(baseline).map(|(own, baseline)| value(own) / value(baseline));
        ratios.clone().all(f64::is_finite).then(|| quartiles(ratios))
    }

    pub(crate) fn print(&self) {
        let figures: &[Figure] = match self.case.kind {
            Kind::Alone => &[P50, P90, P99],
            Kind::Upload | Kind::Policer => &[P50, P90, P99, UPLOAD, DROPPED],
            Kind::Cubic => &[P50, P90, P99, UPLOAD, COMPETITOR, DROPPED],
        };
        println!();
        let columns = Vec::from_iter(figures.iter().map(|(name, _)| (*name, table::RATIO - 3)));
        let table = table::Table::start(&[(&self.case.to_string(), 44)], &columns);
        let print_row = |label: String, cells: Vec<String>| table.print([label].into_iter().chain(cells));
        for (contender, samples) in &self.series {
            let medians = figures.iter().map(|(_, value)| median(samples.iter().map(value).collect()));
            print_row(contender.to_string(), medians.map(|median| format!("{median:.1}")).collect());
        }
        for contender in [Contender::Calls, Contender::Mailboxes, Contender::Streams] {
            let ratios: Vec<_> = figures.iter().map(|(_, value)| self.ratios(contender, *value)).collect();
            if ratios.iter().any(Option::is_some) {
                let cells = ratios.iter().map(|ratios| ratios.map(ratios::format).unwrap_or_default());
                print_row(format!("{contender}: ratio to {}", Contender::BASELINE), cells.collect());
            }
        }
        self.print_warnings();
    }

    fn print_warnings(&self) {
        let mut late = 0.0_f64;
        for (contender, samples) in &self.series {
            let failed: usize = samples.iter().map(|sample| sample.failed_calls).sum();
            if failed > 0 {
                println!("\n{contender}: {failed} calls failed or timed out, and count as {TIMEOUT:?}.");
            }
            let shares = samples.iter().map(|sample| 100.0 * sample.packets.late / sample.packets.sent);
            late = late.max(median(shares.collect()));
        }
        if late > MAX_LATE_PERCENT {
            println!("\nThe machine is too busy: the path delivered up to {late:.1} % of the packets over 5 ms late.");
        }
    }

    /// Returns the times of distribute. The time of an upload is the inverse of its rate.
    fn bars(&self) -> Bars {
        let mut figures: Vec<Figure> = vec![("call, p50", P50.1), ("call, p90", P90.1), ("call, p99", P99.1)];
        if self.case.kind != Kind::Alone {
            figures.push(("time of the upload", |sample| sample.upload_mbit.recip()));
        }
        if self.case.kind == Kind::Cubic {
            figures.push(("time of the other flow", |sample| sample.competitor_mbit.recip()));
        }
        let load = match self.case.kind {
            Kind::Alone => "calls alone",
            Kind::Upload => "with upload",
            Kind::Cubic => "beside CUBIC",
            Kind::Policer => "at a policer",
        };
        let bar = |(name, value): Figure| Some((name.to_owned(), self.ratios(Contender::Calls, value)?));
        Bars {
            label: format!("{load}, {} % loss", self.case.loss_percent),
            bars: figures.into_iter().filter_map(bar).collect(),
        }
    }
}

pub(crate) fn draw(conditions: &str, tables: &[Table]) -> String {
    let rows: Vec<_> = tables.iter().map(Table::bars).collect();
    ratios::draw("Times across a network (lower is better)", "tarpc with BBR", conditions, &rows)
}
