//! Names of guests as people type and read them. Names that look equal can differ in their bytes.
//!
//! An escape such as `/U+FEFF/` stands for one character. It is unambiguous, because no name contains a slash.

use distribute::NodeName;
use distribute::error::ParseError;

use crate::access::trimmed;

/// Maximum length of the name in a credential, in bytes.
const MAX_LEN: usize = 200;

/// An argument. A leading quote or byte order mark can be a part of the name, or come from a file of names.
#[derive(Clone)]
pub(super) struct TypedName {
    pub(super) literal: NodeName,
    pub(super) trimmed: NodeName,
}

impl TypedName {
    pub(super) fn parse(text: &str) -> Result<Self, ParseError> {
        let [literal, trimmed] = [text.trim(), trimmed(text)].map(|text| NodeName::parse(&unescape(text)));
        let trimmed = trimmed.or_else(|error| literal.clone().map_err(|_| error))?;
        Ok(Self { literal: literal.unwrap_or_else(|_| trimmed.clone()), trimmed })
    }
}

/// Keeps an invalid escape, which then is no valid name.
fn unescape(text: &str) -> String {
    let decode = |part: &str| {
        let (digits, rest) = part.split_once('/')?;
        let letter = char::from_u32(u32::from_str_radix(digits, 16).ok()?)?;
        Some((letter, part.len() - rest.len()))
    };
    let mut name = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("/U+")
        && let Some((letter, len)) = decode(after)
    {
        name.push_str(before);
        name.push(letter);
        rest = &after[len..];
    }
    name + rest
}

/// Returns the name as it was issued, without a port.
pub(super) fn short(guest: &NodeName) -> &str {
    guest.as_str().rsplit_once(':').map_or("", |(name, _)| name)
}

/// Returns the name without a port, and with its escaped form if that differs.
pub(crate) fn shown(guest: &NodeName) -> String {
    let escape = |letter: char| match letter.is_ascii() && !matches!(letter, '"' | '\'') {
        true => letter.to_string(),
        false => format!("/U+{:04X}/", u32::from(letter)),
    };
    let name = short(guest);
    let escaped: String = name.chars().map(escape).collect();
    if escaped == name { escaped } else { format!("{name} ({escaped})") }
}

pub(crate) fn has_invisible_character(guest: &NodeName) -> bool {
    guest.local().replace('\\', "").escape_debug().to_string().contains("\\u")
}

/// Returns a reason why a name may differ from the intended one.
pub(super) fn doubt(guest: &NodeName) -> Option<&'static str> {
    let local = guest.local();
    let doubts = [
        (short(guest).len() > MAX_LEN, "the name of a guest has at most 200 bytes"),
        (local.contains(['*', '?', '[', '{', ',', ';', '|']), "it is one literal name, and no wildcard or list"),
        (local.contains('%'), "`%` is no wildcard, and only keys have `%2A` for `*` and `%25` for `%`"),
        (has_invisible_character(guest), "it has an invisible character"),
        (!local.is_ascii(), "names outside of ASCII can look equal and differ in their bytes"),
        (local.contains(|c: char| !c.is_alphanumeric() && !"-_.+".contains(c)), "its punctuation is a part of it"),
    ];
    doubts.into_iter().find_map(|(applies, doubt)| applies.then_some(doubt))
}

/// Returns the part that names have in common if they differ only in case or in characters outside of ASCII.
pub(super) fn outline(name: &NodeName) -> Vec<u8> {
    short(name).bytes().filter(u8::is_ascii).map(|byte| byte.to_ascii_lowercase()).collect()
}
