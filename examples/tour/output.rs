//! Formats of headings, errors and figures.

use std::error::Error;
use std::time::Duration;

pub(super) fn heading(text: &str) {
    say!("\n{text}\n{}", "-".repeat(text.len()));
}

/// Formats an error with its causes, because each error of this library prints only itself.
pub(super) fn explain(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text += &format!(": {error}");
        cause = error.source();
    }
    text
}

pub(super) fn milliseconds(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1e3)
}

pub(super) fn microseconds(time: Duration) -> String {
    format!("{:.0} µs", time.as_secs_f64() * 1e6)
}

/// Formats the median of sorted durations.
pub(super) fn median(times: &[Duration]) -> String {
    short(times.get(times.len() / 2))
}

pub(super) fn slowest(times: &[Duration]) -> String {
    short(times.last())
}

fn short(time: Option<&Duration>) -> String {
    let time = time.copied().unwrap_or_default();
    if time < Duration::from_millis(1) { microseconds(time) } else { milliseconds(time) }
}

/// Formats 1234567 as 1,234,567.
pub(super) fn grouped(number: impl ToString) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (n, digit) in digits.chars().enumerate() {
        if n > 0 && (digits.len() - n).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}
