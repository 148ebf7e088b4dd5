//! Formats of headings, errors and figures.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

pub(super) fn heading(text: &str) {
    say!("\n== {text}");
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

pub(super) fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}

/// Formats a count for each node.
pub(super) fn list(counts: &BTreeMap<String, u64>) -> String {
    let parts: Vec<_> = counts.iter().map(|(node, count)| format!("{node} ({})", grouped(*count))).collect();
    parts.join(", ")
}

/// Formats 1234567 as 1,234,567.
pub(super) fn grouped(number: u64) -> String {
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
