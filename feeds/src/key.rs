//! Keys and patterns.

use distribute::error::ParseError;

use crate::error::FeedError;

/// Maximum length of a key or pattern, in bytes.
pub(crate) const MAX_LEN: usize = 255;

/// The segment of a pattern that matches one segment.
pub(crate) const ONE: &[u8] = b"*";

/// The last segment of a pattern that matches any number of segments.
pub(crate) const REST: &[u8] = b"**";

/// The remaining segments of a key or pattern.
#[derive(Clone, Copy)]
pub(crate) struct Segments<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Segments<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let end = self.0.iter().position(|byte| *byte == b'/').unwrap_or(self.0.len());
        let (segment, rest) = self.0.split_at(end);
        self.0 = rest.get(1..).unwrap_or_default();
        (!segment.is_empty()).then_some(segment)
    }
}

fn check_segments(text: &str) -> Result<(), ParseError> {
    match text.len() {
        0 => Err(ParseError::Empty),
        len if len > MAX_LEN => Err(ParseError::TooLong { len, max: MAX_LEN }),
        _ if text.as_bytes().split(|byte| *byte == b'/').any(<[u8]>::is_empty) => {
            Err(ParseError::InvalidFormat { expected: "a segment before and after each `/`" })
        }
        _ => Ok(()),
    }
}

pub(crate) fn check_key(key: &str) -> Result<(), FeedError> {
    check_segments(key).map_err(FeedError::InvalidKey)?;
    if key.as_bytes().contains(&b'*') {
        return Err(FeedError::InvalidKey(ParseError::InvalidFormat { expected: "a key without the wildcard `*`" }));
    }
    Ok(())
}

/// Returns an error if a text is no pattern.
pub fn check_pattern(pattern: &str) -> Result<(), FeedError> {
    check_segments(pattern).map_err(FeedError::InvalidPattern)?;
    let mut segments = Segments(pattern.as_bytes());
    while let Some(segment) = segments.next() {
        let is_wildcard = segment == ONE || segment == REST && segments.0.is_empty();
        if !is_wildcard && segment.contains(&b'*') {
            let expected = "`*` as a whole segment, or `**` as the last one";
            return Err(FeedError::InvalidPattern(ParseError::InvalidFormat { expected }));
        }
    }
    Ok(())
}

/// Returns whether a segment without a wildcard follows a wildcard.
pub(crate) fn has_inner_wildcard(pattern: &[u8]) -> bool {
    Segments(pattern).skip_while(|segment| *segment != ONE).any(|segment| segment != ONE && segment != REST)
}

pub(crate) fn matches(pattern: &[u8], key: &[u8]) -> bool {
    let mut key = Segments(key);
    for wanted in Segments(pattern) {
        if wanted == REST {
            return true;
        }
        if !key.next().is_some_and(|segment| wanted == ONE || wanted == segment) {
            return false;
        }
    }
    key.next().is_none()
}

/// Returns whether a key can match two patterns.
pub(crate) fn overlaps(one: &[u8], other: &[u8]) -> bool {
    let mut one = Segments(one);
    let mut other = Segments(other);
    loop {
        match (one.next(), other.next()) {
            (Some(REST), _) | (_, Some(REST)) | (None, None) => return true,
            (Some(one), Some(other)) if one == other || one == ONE || other == ONE => {}
            _ => return false,
        }
    }
}

/// Returns a narrow pattern that matches a key, and also the keys of another pattern.
pub(crate) fn widen(pattern: &str, key: &str) -> String {
    let mut wanted = pattern.split('/');
    let mut found = key.split('/');
    let mut segments = Vec::new();
    while segments.last() != Some(&"**") {
        segments.push(match (wanted.next(), found.next()) {
            (None, None) => break,
            (None | Some("**"), _) | (_, None) => "**",
            (Some(wanted), Some(found)) if wanted == found => wanted,
            _ => "*",
        });
    }
    segments.join("/")
}
