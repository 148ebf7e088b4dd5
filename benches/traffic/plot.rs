//! Bar chart of the ratios to other libraries, with one bar for each row and library, and a mark at each target.
//!
//! The SVG has its own background, so it is readable on light and dark pages.

use std::fmt::Write;

use measure::ratios::STYLE;

use crate::groups::Target;
use crate::report::{LIBRARIES, Outcome};

const WIDTH: f64 = 900.0;
const LABELS: f64 = 330.0;
/// Width of the column for the figures beside the bars.
const RIGHT: f64 = 80.0;
const BAR: f64 = 13.0;
const ROW_GAP: f64 = 9.0;
const MARGIN: f64 = 24.0;

/// Draws all rows that are compared with another library.
pub(crate) fn draw(conditions: &str, outcomes: &[Outcome]) -> String {
    let shown: Vec<&Outcome> = outcomes.iter().filter(|outcome| library(outcome).is_some()).collect();
    let libraries = LIBRARIES.map(|(_, name)| name);
    let mut picture = Picture { body: String::new(), y: MARGIN + 16.0 };
    picture.text(MARGIN, "title", "start", "distribute beside tarpc (TLS over TCP) and raw quinn");
    picture.y += 20.0;
    picture.text(MARGIN, "small", "start", conditions);
    picture.y += 22.0;
    picture.legend(&libraries);
    for (title, more_is_better) in [("Throughput: longer is better", true), ("Latency, CPU: shorter is better", false)]
    {
        let rows = shown.iter().copied().filter(|outcome| outcome.quantity.more_is_better() == more_is_better);
        picture.panel(title, &rows.collect::<Vec<_>>(), &libraries);
    }
    picture.finish()
}

struct Picture {
    body: String,
    /// Vertical position of the next element.
    y: f64,
}

/// Maps ratios to horizontal positions.
struct Scale {
    end: f64,
    step: f64,
}

impl Scale {
    fn of(outcomes: &[&Outcome]) -> Self {
        let largest = outcomes.iter().map(|outcome| ratio(outcome).max(target(outcome).unwrap_or(0.0)));
        let largest = largest.fold(1.0, f64::max);
        let step = if largest > 4.0 {
            1.0
        } else if largest > 2.0 {
            0.5
        } else {
            0.25
        };
        Self { end: (largest / step).ceil() * step, step }
    }

    fn x(&self, ratio: f64) -> f64 {
        LABELS + ratio / self.end * (WIDTH - LABELS - RIGHT)
    }
}

impl Picture {
    fn panel(&mut self, title: &str, outcomes: &[&Outcome], libraries: &[&str]) {
        if outcomes.is_empty() {
            return;
        }
        let scale = Scale::of(outcomes);
        let mut names: Vec<&str> = Vec::new();
        for outcome in outcomes {
            if !names.contains(&outcome.what.as_str()) {
                names.push(&outcome.what);
            }
        }
        self.y += 34.0;
        self.text(MARGIN, "", "start", title);
        self.y += 12.0;
        let height = names.len() as f64 * (BAR * libraries.len() as f64 + ROW_GAP) + ROW_GAP;
        self.axis(&scale, height);
        self.y += ROW_GAP;
        for name in names {
            self.row(name, outcomes, libraries, &scale);
        }
        self.y += 16.0;
        for tick in ticks(&scale) {
            self.text(scale.x(tick), "small", "middle", &format!("{tick}"));
        }
        self.y += 16.0;
        self.text(scale.x(scale.end / 2.0), "small", "middle", "ratio (1 = the same)");
    }

    fn axis(&mut self, scale: &Scale, height: f64) {
        for tick in ticks(scale) {
            let class = if tick == 1.0 { "one" } else { "grid" };
            self.line(class, scale.x(tick), self.y, self.y + height);
        }
    }

    /// Draws the bars of one row, one for each library.
    fn row(&mut self, name: &str, outcomes: &[&Outcome], libraries: &[&str], scale: &Scale) {
        let of_row = |library_name: &str| {
            outcomes.iter().find(|outcome| outcome.what == name && library(outcome) == Some(library_name))
        };
        let height = BAR * libraries.len() as f64;
        let top = self.y;
        self.y = top + height / 2.0 + 4.0;
        self.text(LABELS - 10.0, "", "end", name);
        for (at, library) in libraries.iter().enumerate() {
            let Some(outcome) = of_row(library) else { continue };
            let (y, width) = (top + BAR * at as f64, scale.x(ratio(outcome)) - LABELS);
            let _ = writeln!(
                self.body,
                r#"<rect class="bar{at}" x="{LABELS}" y="{y:.1}" width="{width:.1}" height="{:.1}"/>"#,
                BAR - 1.0
            );
            self.y = y + BAR - 3.0;
            self.text(WIDTH - RIGHT + 14.0, "small", "start", &format!("{:.2}", ratio(outcome)));
        }
        if let Some(target) = libraries.iter().find_map(|library| target(of_row(library)?)) {
            self.line("target", scale.x(target), top - 3.0, top + height + 2.0);
        }
        self.y = top + height + ROW_GAP;
    }

    fn legend(&mut self, libraries: &[&str]) {
        let mut x = MARGIN;
        for (at, library) in libraries.iter().enumerate() {
            let _ =
                writeln!(self.body, r#"<rect class="bar{at}" x="{x}" y="{}" width="12" height="12"/>"#, self.y - 11.0);
            self.text(x + 18.0, "small", "start", &format!("beside {library}"));
            x += 150.0;
        }
        self.line("target", x + 6.0, self.y - 12.0, self.y + 2.0);
        self.text(x + 18.0, "small", "start", "target");
    }

    fn text(&mut self, x: f64, class: &str, anchor: &str, text: &str) {
        let text = text.replace('&', "&amp;").replace('<', "&lt;");
        let y = self.y;
        let _ =
            writeln!(self.body, r#"<text class="{class}" x="{x:.1}" y="{y:.1}" text-anchor="{anchor}">{text}</text>"#);
    }

    fn line(&mut self, class: &str, x: f64, from: f64, to: f64) {
        let _ = writeln!(self.body, r#"<line class="{class}" x1="{x:.1}" x2="{x:.1}" y1="{from:.1}" y2="{to:.1}"/>"#);
    }

    fn finish(self) -> String {
        let (body, height) = (self.body, self.y + MARGIN);
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height:.0}\" role=\"img\" \
             aria-label=\"Ratios of distribute to tarpc and raw quinn\">\n<style>\n{STYLE}</style>\n\
             <rect class=\"back\" width=\"{WIDTH}\" height=\"{height:.0}\" rx=\"6\"/>\n{body}</svg>\n"
        )
    }
}

fn ticks(scale: &Scale) -> impl Iterator<Item = f64> + use<> {
    let step = scale.step;
    (0..=(scale.end / step).round() as usize).map(move |tick| tick as f64 * step)
}

fn library(outcome: &Outcome) -> Option<&'static str> {
    outcome.baseline.as_ref()?.library
}

fn ratio(outcome: &Outcome) -> f64 {
    outcome.baseline.as_ref().map_or(0.0, |baseline| baseline.ratio)
}

fn target(outcome: &Outcome) -> Option<f64> {
    match outcome.target {
        Target::Ratio(ratio) => Some(ratio),
        Target::None | Target::Value(_) => None,
    }
}
