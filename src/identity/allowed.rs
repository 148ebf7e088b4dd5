//! Allow list of nodes.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER_PERMISSIVE;

use crate::error::ParseError;
use crate::id::NodeName;

/// Maximum number of entries in an allow list.
pub const MAX_ALLOW_LIST_LEN: usize = 16_384;

/// SHA-256 fingerprint of a public key, computed over the SubjectPublicKeyInfo of its certificate (RFC 5280, section
/// 4.1).
///
/// The text form has 64 hexadecimal digits, with or without colons between pairs. To compute the fingerprint of a
/// certificate, run `openssl x509 -pubkey -noout -in shop.pem | openssl pkey -pubin -outform DER | sha256sum`.
/// [`Trust::fingerprint`](crate::trust::Trust::fingerprint) returns that of a running node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[doc(alias = "fingerprint")]
#[doc(alias = "spki")]
pub struct KeyFingerprint([u8; 32]);

impl KeyFingerprint {
    /// Creates a fingerprint from the 32 bytes of the hash.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the 32 bytes of the hash.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

const INVALID: ParseError = ParseError::expected("64 hexadecimal digits");

impl FromStr for KeyFingerprint {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        // Check the length first: at most 64 digits and 31 colons.
        if text.len() > 95 {
            return Err(INVALID);
        }
        let has_colons = text.contains(':');
        if has_colons && !text.split(':').all(|pair| pair.len() == 2) {
            return Err(INVALID);
        }
        let digits = text.replace(':', "");
        let bytes = HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).map_err(|_| INVALID)?;
        bytes.try_into().map(Self).map_err(|_| INVALID)
    }
}

impl fmt::Display for KeyFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER_PERMISSIVE.encode(&self.0))
    }
}

impl fmt::Debug for KeyFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyHash({self})")
    }
}

/// List of the members that may connect, by name, by key, or by both.
///
/// A node is allowed if at least one entry matches. An empty list allows no node; without a list, all members are
/// allowed. The list applies in both directions: other nodes are neither accepted nor dialled. Use the same list on all
/// nodes of a cluster, because members still learn about excluded nodes from others. The maximum is
/// [`MAX_ALLOW_LIST_LEN`] entries.
///
/// ```
/// use distribute::trust::AllowList;
/// use distribute::NodeName;
///
/// let name: NodeName = "shop@10.0.0.2".parse()?;
/// let allowed = AllowList::new().name(name.clone());
/// assert!(allowed.names().eq([&name]));
/// # Ok::<(), distribute::error::ParseError>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowList {
    names: BTreeSet<NodeName>,
    keys: BTreeSet<KeyFingerprint>,
    pairs: BTreeSet<(NodeName, KeyFingerprint)>,
}

impl AllowList {
    /// Creates an empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Allows a node by its full name, with any key.
    #[must_use]
    pub fn name(mut self, name: NodeName) -> Self {
        self.names.insert(name);
        self
    }

    /// Allows the holder of a key, with any name that its certificate permits. Use this only with a PKI, because nodes
    /// with a cookie generate a new key at each start.
    #[must_use]
    pub fn key(mut self, key: KeyFingerprint) -> Self {
        self.keys.insert(key);
        self
    }

    /// Allows a node by its full name, only with this key.
    #[must_use]
    pub fn name_with_key(mut self, name: NodeName, key: KeyFingerprint) -> Self {
        self.pairs.insert((name, key));
        self
    }

    /// Returns the names that are allowed with any key, in order.
    pub fn names(&self) -> impl Iterator<Item = &NodeName> {
        self.names.iter()
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.names.len() + self.keys.len() + self.pairs.len()
    }

    /// Returns `true` if the list has no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether each entry contains a key.
    pub(crate) fn demands_keys(&self) -> bool {
        self.names.is_empty()
    }

    pub(crate) fn is_allowed(&self, name: &NodeName, key: KeyFingerprint) -> bool {
        self.names.contains(name) || self.keys.contains(&key) || self.pairs.contains(&(name.clone(), key))
    }

    /// Returns whether a node with this name may be allowed, before its key is known.
    pub(crate) fn may_admit_name(&self, name: &NodeName) -> bool {
        let first = (name.clone(), KeyFingerprint([0; 32]));
        let has_pair = self.pairs.range(first..).next().is_some_and(|(paired, _)| paired == name);
        !self.keys.is_empty() || self.names.contains(name) || has_pair
    }

    /// Returns whether the holder of this key may be allowed, before its name is known.
    pub(crate) fn may_admit_key(&self, key: KeyFingerprint) -> bool {
        !self.names.is_empty() || self.keys.contains(&key) || self.pairs.iter().any(|(_, paired)| *paired == key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> NodeName {
        NodeName::parse(text).unwrap()
    }

    fn key(byte: u8) -> KeyFingerprint {
        KeyFingerprint::from_bytes([byte; 32])
    }

    #[test]
    fn key_fingerprint_round_trips_through_text() {
        let bytes: [u8; 32] = std::array::from_fn(|i| (i * 7) as u8);
        let hash = KeyFingerprint::from_bytes(bytes);
        assert_eq!(hash.to_string().parse(), Ok(hash));
        assert_eq!(hash.to_string().to_uppercase().parse(), Ok(hash));
        let pairs: Vec<_> = bytes.iter().map(|byte| format!("{byte:02X}")).collect();
        assert_eq!(pairs.join(":").parse(), Ok(hash));
        let text = hash.to_string();
        for bad in ["", &text[..62], &text[1..], &format!("{text}00"), &text.replace('0', "g"), &format!(":{text}")] {
            assert_eq!(bad.parse::<KeyFingerprint>(), Err(INVALID), "{bad:?}");
        }
        assert_eq!("ab:".repeat(1000).parse::<KeyFingerprint>(), Err(INVALID));
    }

    #[test]
    fn one_matching_allow_list_entry_is_sufficient() {
        let (a, b, c) = (name("a@h"), name("b@h"), name("c@h"));
        let list = AllowList::new().name(a.clone()).key(key(2)).name_with_key(c.clone(), key(3));
        assert_eq!(list.len(), 3);
        for (node, with, is_allowed) in
            [(&a, 9, true), (&b, 9, false), (&b, 2, true), (&b, 3, false), (&c, 3, true), (&c, 9, false), (&c, 2, true)]
        {
            assert_eq!(list.is_allowed(node, key(with)), is_allowed, "{node} with {with}");
        }
        assert!(AllowList::new().is_empty());
        assert!(!AllowList::new().is_allowed(&a, key(1)));
    }

    #[test]
    fn allow_list_rejects_by_name_or_key_alone() {
        let (a, b) = (name("a@h"), name("b@h"));
        let named = AllowList::new().name(a.clone());
        assert_eq!([&a, &b].map(|name| named.may_admit_name(name)), [true, false]);
        assert!(named.may_admit_key(key(1)), "the name tells");
        let keyed = AllowList::new().key(key(1));
        assert!(keyed.may_admit_name(&b), "the key tells");
        assert_eq!([1, 2].map(|byte| keyed.may_admit_key(key(byte))), [true, false]);
        let paired = AllowList::new().name_with_key(a.clone(), key(7));
        assert_eq!([&a, &b].map(|name| paired.may_admit_name(name)), [true, false]);
        assert_eq!([7, 8].map(|byte| paired.may_admit_key(key(byte))), [true, false]);
        assert!(!named.demands_keys());
        assert!(keyed.demands_keys() && paired.demands_keys());
    }
}
