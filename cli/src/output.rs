//! Tables for people, JSON for scripts, and failures with their exit status.

use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

pub(crate) use distribute::__companion::explain;
use distribute::NodeName;
use distribute::inspect::RecentEvent;
use serde::Serialize;
use serde_json::{Map, Value, json};
use unicode_width::UnicodeWidthStr;

/// Reason why a command failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Nothing can be written to the standard output.
    Output(io::Error),
    /// The command found a fault, or failed on some nodes. Everything has been printed.
    Reported,
    /// The command failed, with this exit status and message.
    Failed(u8, String),
}

/// The command failed on a node.
pub(crate) const FAILED: u8 = 1;
/// The arguments are wrong.
pub(crate) const USAGE: u8 = 2;
/// There is no connection to the cluster.
pub(crate) const NOT_CONNECTED: u8 = 3;
/// The cluster has no such node.
pub(crate) const NO_SUCH_NODE: u8 = 4;
/// SIGINT ended the command before it was complete.
pub(crate) const INTERRUPTED: u8 = 130;

impl Failure {
    pub(crate) fn report(self) -> ExitCode {
        match self {
            // The reader has closed the pipe, as `head` does.
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
            Self::Output(error) => {
                warn(format_args!("error: cannot write the output: {error}"));
                FAILED.into()
            }
            Self::Reported => FAILED.into(),
            Self::Failed(status, message) => {
                warn(format_args!("error: {message}"));
                status.into()
            }
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}

/// Prints a line to the standard error. Ignores that it may be closed.
pub(crate) fn warn(message: impl Display) {
    for line in message.to_string().lines() {
        let _ = writeln!(io::stderr(), "{}", printable(line));
    }
}

/// The standard output.
pub(crate) struct Output {
    pub(crate) json: bool,
}

impl Output {
    /// Prints a text as it is.
    pub(crate) fn text(&self, text: &str) -> Result<(), Failure> {
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes())?;
        Ok(out.flush()?)
    }

    /// Prints items as a JSON array, or as a table with a row for each.
    pub(crate) fn list<T: Serialize, const N: usize>(
        &self,
        items: &[T],
        headings: [&str; N],
        row: impl Fn(&T) -> [String; N],
    ) -> Result<(), Failure> {
        if self.json {
            return self.json_text(&format!("{:#}", plain(json!(items))));
        }
        let rows: Vec<_> = [headings.map(str::to_owned)].into_iter().chain(items.iter().map(row)).collect();
        self.text(&table(&rows))
    }

    /// Prints one item of an endless list: a line of JSON, or a line of text.
    pub(crate) fn line<T: Serialize>(&self, item: &T, text: impl FnOnce(&T) -> String) -> Result<(), Failure> {
        match self.json {
            true => self.json_text(&plain(json!(item)).to_string()),
            false => self.text(&format!("{}\n", printable(&text(item)))),
        }
    }

    /// Prints the result of a command: a line of JSON, or some lines of text.
    pub(crate) fn report(&self, fields: &Value, text: &str) -> Result<(), Failure> {
        match self.json {
            true => self.json_text(&fields.to_string()),
            false => self.text(&text.lines().map(|line| format!("{}\n", printable(line))).collect::<String>()),
        }
    }

    /// Prints JSON and a line end. serde_json escapes only the control characters below the space.
    pub(crate) fn json_text(&self, json: &str) -> Result<(), Failure> {
        let mut text = String::with_capacity(json.len() + 1);
        for letter in json.chars() {
            match letter {
                '\u{7f}'..='\u{9f}' => text.push_str(&format!("\\u{:04x}", u32::from(letter))),
                letter => text.push(letter),
            }
        }
        text.push('\n');
        self.text(&text)
    }
}

/// Maximum width to which a cell is padded. Longer cells are not aligned.
const MAX_PADDING: usize = 255;

/// Aligns the columns of a table.
fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let rows: Vec<_> = rows.iter().map(|row| row.each_ref().map(|cell| printable(cell))).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].width()).max().unwrap_or_default().min(MAX_PADDING);
    let widths: Vec<_> = (0..N).map(width).collect();
    let mut text = String::new();
    for row in &rows {
        let cells =
            row.iter().zip(&widths).map(|(cell, width)| cell.clone() + &" ".repeat(width.saturating_sub(cell.width())));
        text.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        text.push('\n');
    }
    text
}

/// Replaces control characters, because texts from nodes must not control the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}

/// Simplifies values for scripts: durations in seconds, times as in RFC 3339, and bytes as text.
fn plain(value: Value) -> Value {
    let number = |map: &Map<String, Value>, key| map.get(key).and_then(Value::as_u64);
    match value {
        Value::Object(map) if map.len() == 2 => {
            if let (Some(secs), Some(nanos)) = (number(&map, "secs"), number(&map, "nanos")) {
                return json!(Duration::new(secs, nanos as u32).as_secs_f64());
            }
            if let (Some(secs), Some(nanos)) = (number(&map, "secs_since_epoch"), number(&map, "nanos_since_epoch")) {
                return json!(time(SystemTime::UNIX_EPOCH + Duration::new(secs, nanos as u32)));
            }
            map.into_iter().map(|(key, value)| (key, plain(value))).collect()
        }
        Value::Object(map) => map
            .into_iter()
            .map(|(key, value)| {
                let value = if key == "metadata" { text_of(&value) } else { plain(value) };
                (key, value)
            })
            .collect(),
        Value::Array(items) => items.into_iter().map(plain).collect(),
        value => value,
    }
}

/// Converts an array of bytes into text.
fn text_of(bytes: &Value) -> Value {
    let bytes: Vec<u8> = serde_json::from_value(bytes.clone()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into()
}

/// Formats a time in UTC with milliseconds.
pub(crate) fn time(time: SystemTime) -> String {
    // The format ends with the year 9999, but a node can send any time.
    let last = SystemTime::UNIX_EPOCH + Duration::from_secs(253_402_300_799);
    humantime::format_rfc3339_millis(time.min(last)).to_string()
}

/// Returns a key that orders the numbers in names by value: `shop-2` before `shop-10`.
pub(crate) fn natural(name: &NodeName) -> Vec<u8> {
    let mut key = Vec::new();
    for part in name.as_str().as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit()) {
        if part[0].is_ascii_digit() {
            key.extend([b'0', part.len() as u8]);
        }
        key.extend(part);
    }
    key
}

/// Formats an event without its time, and without the generations of nodes.
pub(crate) fn event(event: &RecentEvent) -> String {
    fn without_generation(word: &str) -> &str {
        word.rsplit_once('#')
            .filter(|(name, number)| name.contains('@') && number.parse::<u64>().is_ok())
            .map_or(word, |(name, _)| name)
    }
    let [subject, detail] = [&event.subject, &event.detail]
        .map(|text| text.split(' ').map(without_generation).collect::<Vec<_>>().join(" "));
    let text = format!("{} {subject}", event.message);
    if detail.is_empty() { text } else { format!("{text} ({detail})") }
}

/// Names the first nodes of a list, and counts the others.
pub(crate) fn some_of(nodes: &[&str]) -> String {
    match nodes {
        [first, second, others @ ..] if others.len() > 1 => format!("{first}, {second} and {} others", others.len()),
        few => few.join(", "),
    }
}

/// Returns the time since the start of a generation. It may be too large for a `SystemTime`.
pub(crate) fn uptime(generation: u64) -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(Duration::from_micros(generation))
}

/// Formats a number of bytes with the unit that suits it.
pub(crate) fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB")];
    let (shift, unit) = units.into_iter().find(|(shift, _)| bytes >> shift > 0).unwrap_or((10, "KiB"));
    format!("{:.1} {unit}", bytes as f64 / (1_u64 << shift) as f64)
}

/// Formats the duration of a call in at most 5 characters.
pub(crate) fn latency(latency: Duration) -> String {
    match latency.as_secs_f64() {
        short if short < 0.000_999_5 => format!("{:.0}µs", short * 1e6),
        short if short < 0.009_95 => format!("{:.1}ms", short * 1e3),
        short if short < 0.999_5 => format!("{:.0}ms", short * 1e3),
        long if long < 99.95 => format!("{long:.1}s"),
        long => format!("{long:.0}s"),
    }
}

/// Formats a duration with the unit that suits it.
pub(crate) fn duration(duration: Duration) -> String {
    match duration {
        short if short < Duration::from_secs(1) => format!("{:.1}ms", short.as_secs_f64() * 1e3),
        short if short < Duration::from_secs(60) => format!("{:.1}s", short.as_secs_f64()),
        long => {
            let text = humantime::format_duration(Duration::from_secs(long.as_secs())).to_string();
            text.split(' ').take(2).collect::<Vec<_>>().join(" ")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_control_characters_replaced() {
        let rows = [["NAME", "N"], ["long name", "1"], ["\u{1b}[2J", "22"]].map(|row| row.map(str::to_owned));
        assert_eq!(table(&rows), "NAME       N\nlong name  1\n\u{fffd}[2J       22\n");
    }

    #[test]
    fn wide_and_combining_characters_keep_the_columns() {
        let rows = [["東京", "1"], ["e\u{301}", "2"], ["abcde", "3"]].map(|row| row.map(str::to_owned));
        assert_eq!(table(&rows), "東京   1\ne\u{301}      2\nabcde  3\n");
    }

    #[test]
    fn json_values_are_plain() {
        let value = json!({
            "rtt": Duration::from_millis(1500),
            "time": SystemTime::UNIX_EPOCH,
            "metadata": [104, 105],
        });
        assert_eq!(plain(value), json!({ "rtt": 1.5, "time": "1970-01-01T00:00:00.000Z", "metadata": "hi" }));
    }

    #[test]
    fn extreme_values_of_a_node_are_printed() {
        assert_eq!(time(SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 39)), "9999-12-31T23:59:59.000Z");
        assert_eq!(table(&[["x".repeat(70_000)]]).len(), 70_001);
        assert_eq!(uptime(u64::MAX), Duration::ZERO);
    }

    #[test]
    fn numbers_in_names_are_ordered_by_value() {
        let names = ["a-2@10.0.0.9", "a-2@10.0.0.10", "a-10@10.0.0.1", "b@10.0.0.1"];
        assert!(names.is_sorted_by_key(|name| natural(&name.parse().unwrap())));
    }

    #[test]
    fn sizes_have_a_suitable_unit() {
        assert_eq!([0, 1536, 1 << 20, 5 << 30].map(size), ["0.0 KiB", "1.5 KiB", "1.0 MiB", "5.0 GiB"]);
    }

    #[test]
    fn durations_have_a_suitable_unit() {
        let texts = [150, 2_500, 3_725_000].map(|ms| duration(Duration::from_millis(ms)));
        assert_eq!(texts, ["150.0ms", "2.5s", "1h 2m"]);
        let texts = [7, 999, 1_250, 25_000, 999_600, 134_000_000].map(|us| latency(Duration::from_micros(us)));
        assert_eq!(texts, ["7µs", "999µs", "1.2ms", "25ms", "1.0s", "134s"]);
    }
}
