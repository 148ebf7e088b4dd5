//! Names as words of the [text format](super::text).

use std::fmt::Write;

/// Replaces all characters with a meaning in the format by `%` and their hexadecimal bytes.
pub(crate) fn escaped(text: &str) -> String {
    let mut out = String::new();
    for letter in text.chars() {
        if letter.is_whitespace() || letter.is_control() || "%:|#=".contains(letter) {
            letter.encode_utf8(&mut [0; 4]).bytes().for_each(|byte| _ = write!(out, "%{byte:02x}"));
        } else {
            out.push(letter);
        }
    }
    out
}

pub(super) fn unescaped(text: &str) -> Option<String> {
    let mut pieces = text.split('%');
    let mut bytes = pieces.next()?.as_bytes().to_vec();
    for piece in pieces {
        let (code, rest) = piece.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(code, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).ok()
}
