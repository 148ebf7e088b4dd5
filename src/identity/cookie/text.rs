//! Text that editors, shells and configuration files add to a cookie.

use zeroize::Zeroizing;

use super::{CookieFault, GENERATED_BODY_LEN, GENERATED_CHECK_LEN, GENERATED_PREFIX, generated_bytes};

pub(super) const BYTE_ORDER_MARK: char = '\u{feff}';

/// Number of base32 digits after the prefix from which a part of a text counts as a generated cookie.
const MIN_RECOGNISED_DIGITS: usize = 32;

/// Removes one line break from the end.
pub(super) fn line(text: &str) -> &str {
    text.strip_suffix('\n').map_or(text, |line| line.strip_suffix('\r').unwrap_or(line))
}

/// Returns the part of a text that should be a generated cookie, or `None` if the text contains none.
///
/// Only text that cannot belong to a secret is removed. A cookie with a suffix such as `-staging` is an error, because
/// it is meant to differ from the cookie without it.
pub(super) fn find_generated(text: &str) -> Result<Option<&str>, CookieFault> {
    let mut lines = text.split(['\n', '\r']).map(trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    if let (Some(line), None) = (lines.next(), lines.next()) {
        let value = assigned(line).filter(|value| !contains_generated(&line[..line.len() - value.len()]));
        let value = value.unwrap_or(line);
        let value = unquoted(value).unwrap_or(value);
        if after_prefix(value).is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_alphanumeric())) {
            return Ok(Some(value));
        }
    }
    if contains_generated(text) { Err(CookieFault::Embedded) } else { Ok(None) }
}

/// Returns a part of a passphrase that its author may not have intended. It stays, because it may also be intended.
pub(super) fn doubtful_part(passphrase: &str) -> Option<&'static str> {
    // Base64 also ends in `=`.
    let has_value = |value: &str| !value.trim_matches('=').is_empty() || passphrase.contains("COOKIE");
    let is_invisible = |c: char| c != ' ' && is_blank(c);
    if unquoted(passphrase).is_some() {
        Some("quotes")
    } else if passphrase.contains('=') && assigned(passphrase).is_some_and(has_value) {
        Some("a variable name")
    } else if passphrase.contains(is_invisible) {
        Some("an invisible character or a special space")
    } else if passphrase.contains(|c| matches!(c, '\u{300}'..='\u{36f}')) {
        Some("a combining accent")
    } else {
        None
    }
}

/// Returns the text after the prefix of generated cookies. Case is ignored, so that a damaged cookie is not taken for a
/// passphrase, which would form another cluster.
pub(super) fn after_prefix(text: &str) -> Option<&str> {
    let (prefix, rest) = text.split_at_checked(GENERATED_PREFIX.len())?;
    prefix.eq_ignore_ascii_case(GENERATED_PREFIX).then_some(rest)
}

/// Returns whether a text contains a large part of a generated cookie, or a whole one with other characters in it.
pub(crate) fn contains_generated(text: &str) -> bool {
    let is_digit = |byte: &u8| matches!(byte.to_ascii_lowercase(), b'a'..=b'z' | b'2'..=b'7');
    let mut starts = text.char_indices().filter_map(|(at, _)| after_prefix(&text[at..]));
    if starts.any(|rest| rest.bytes().take_while(is_digit).count() >= MIN_RECOGNISED_DIGITS) {
        return true;
    }
    let mut plain = Zeroizing::new(String::with_capacity(text.len()));
    plain.extend(text.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()));
    let stem = GENERATED_PREFIX.trim_end_matches('-');
    let digits = GENERATED_BODY_LEN + GENERATED_CHECK_LEN - GENERATED_PREFIX.len();
    let mut candidates = plain.match_indices(stem).filter_map(|(at, _)| plain[at + stem.len()..].get(..digits));
    candidates.any(|digits| generated_bytes(&Zeroizing::new([GENERATED_PREFIX, digits].concat())).is_some())
}

fn trim(text: &str) -> &str {
    text.trim_matches(is_blank)
}

/// Returns whether a character is white space or has no width.
fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, BYTE_ORDER_MARK | '\u{200b}'..='\u{200f}')
}

/// Returns the value in `NAME=value`, `export NAME=value` or `name: value`.
fn assigned(line: &str) -> Option<&str> {
    let (name, value) = line.strip_prefix("export ").unwrap_or(line).split_once(['=', ':'])?;
    let name = name.trim();
    let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    is_name.then(|| trim(value))
}

fn unquoted(text: &str) -> Option<&str> {
    let quotes = [('"', '"'), ('\'', '\''), ('`', '`'), ('\u{201c}', '\u{201d}'), ('\u{2018}', '\u{2019}')];
    quotes.into_iter().find_map(|(open, close)| text.strip_prefix(open)?.strip_suffix(close)).map(trim)
}
