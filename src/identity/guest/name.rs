//! The name of a guest within the keys of feeds and queues.

use std::fmt;

use crate::id::NodeName;

/// The name of a guest as one literal segment of a key, such as `till-1@oslo`.
///
/// Requires the feature `guests`.
///
/// It has no port. A `*` in the name becomes `%2A`, and a `%` becomes `%25`, so a name is never a wildcard.
///
/// ```
/// # use distribute::{NodeName, guest::GuestName};
/// let name = GuestName::from(&NodeName::parse("*@oslo")?);
/// assert_eq!(format!("{name}/**"), "%2A@oslo/**");
/// assert_eq!((name.local(), name.host()), ("%2A", "oslo"));
/// # Ok::<(), distribute::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GuestName {
    local: String,
    host: String,
}

impl GuestName {
    /// Returns the part before the `@`.
    pub fn local(&self) -> &str {
        &self.local
    }

    /// Returns the part after the `@`, in lower case.
    pub fn host(&self) -> &str {
        &self.host
    }
}

impl From<&NodeName> for GuestName {
    fn from(name: &NodeName) -> Self {
        Self { local: name.local().replace('%', "%25").replace('*', "%2A"), host: name.host().to_owned() }
    }
}

impl fmt::Display for GuestName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.local, self.host)
    }
}

/// Patterns of the keys that a guest may use. `*` is one segment, and a final `**` any number of them.
#[derive(Debug)]
pub(crate) struct AllowedKeys(pub(crate) Vec<String>);

impl<P: Into<String>> FromIterator<P> for AllowedKeys {
    fn from_iter<I: IntoIterator<Item = P>>(patterns: I) -> Self {
        Self(patterns.into_iter().map(Into::into).collect())
    }
}

impl AllowedKeys {
    /// Returns the reason for a refusal, unless one of the patterns includes a key, or all keys of another pattern.
    pub(crate) fn check(&self, keys: &str) -> Result<(), String> {
        if self.0.iter().any(|allowed| includes(allowed, keys)) {
            return Ok(());
        }
        Err(format!("{keys:?} is outside of the keys that the gate allows for this guest: {:?}", self.0))
    }
}

fn includes(allowed: &str, keys: &str) -> bool {
    let mut allowed = allowed.split('/').peekable();
    let mut segments = keys.split('/');
    while let Some(wanted) = allowed.next() {
        if wanted == "**" {
            return allowed.peek().is_none();
        }
        if !segments.next().is_some_and(|segment| segment == wanted || wanted == "*" && segment != "**") {
            return false;
        }
    }
    segments.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_includes_only_narrower_ones() {
        for (allowed, keys) in
            [("a", "a"), ("a/**", "a"), ("a/**", "a/*/**"), ("*/b", "*/b"), ("*/b", "a/b"), ("**", "**")]
        {
            assert!(includes(allowed, keys), "{allowed} {keys}");
        }
        let wider =
            [("a", "a/b"), ("a", "*"), ("a/**", "**"), ("a/**", "ab"), ("a/*", "a/**"), ("a/*", "a"), ("a", "a/")];
        for (allowed, keys) in wider.into_iter().chain([("**/a", "b/c"), ("a*", "ab")]) {
            assert!(!includes(allowed, keys), "{allowed} {keys}");
        }
    }
}
