//! Text that people write or read.

use std::error::Error;
use std::path::Path;

use encoding_rs::{DecoderResult, UTF_8};
use zeroize::Zeroizing;

/// Decodes UTF-8, or UTF-16 with a byte order mark, which Windows PowerShell writes. The text has no mark, and may be a secret.
///
/// The error is the number of the first malformed line.
pub fn decode_text(bytes: &[u8]) -> Result<Zeroizing<String>, usize> {
    let mut decoder = UTF_8.new_decoder();
    // Growing would leave copies of a secret in memory.
    let capacity = decoder.max_utf8_buffer_length_without_replacement(bytes.len()).expect("it fits the address space");
    let mut text = Zeroizing::new(String::with_capacity(capacity));
    match decoder.decode_to_string_without_replacement(bytes, &mut text, true).0 {
        DecoderResult::InputEmpty => Ok(text),
        _ => Err(1 + text.matches('\n').count()),
    }
}

/// Removes white space and byte order marks from both ends. A mark remains where files were joined, or read by a shell.
pub(crate) fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// Removes the white space and the pair of quotes around a value, which `docker --env-file` keeps.
pub fn unquoted(text: &str) -> &str {
    let text = trim(text);
    let between = |quote| text.strip_prefix(quote)?.strip_suffix(quote).filter(|inner: &&str| !inner.contains(quote));
    ['"', '\''].into_iter().find_map(between).map_or(text, trim)
}

/// Accepts the same words as the options of the tool.
pub(crate) fn parse_flag(text: &str) -> Option<bool> {
    match &*text.to_ascii_lowercase() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Some(true),
        "false" | "f" | "no" | "n" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Returns the text of an error with its causes.
pub fn explain(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {}", explain(cause)))
}

/// Returns a path as one argument of a shell command.
pub fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    // A command would take it for an option.
    let text = if text.starts_with('-') { format!("./{text}").into() } else { text };
    shlex::try_quote(&text).map_or_else(|_| format!("{text:?}"), String::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_selects_the_encoding() {
        let text = "a\u{e9}\n\u{4e2d}\u{1f980}";
        let units = || "\u{feff}".encode_utf16().chain(text.encode_utf16());
        let (little, big) = (units().flat_map(u16::to_le_bytes), units().flat_map(u16::to_be_bytes));
        for mut bytes in [text.into(), format!("\u{feff}{text}").into_bytes(), little.collect(), big.collect()] {
            assert_eq!(*decode_text(&bytes).unwrap(), text);
            bytes.pop();
            assert_eq!(decode_text(&bytes), Err(2));
        }
        assert_eq!(*decode_text(b"").unwrap(), "");
        assert_eq!(decode_text(b"caf\xe9"), Err(1));
    }

    #[test]
    fn only_a_pair_of_quotes_is_removed() {
        for text in ["a b", "\u{feff}\"a b\"\r\n", " ' a b '"] {
            assert_eq!(unquoted(text), "a b");
        }
        for text in ["password='a b'", "\"a\",\"b\"", "\"a'", "\""] {
            assert_eq!(unquoted(text), text);
        }
    }
}
