//! Keys of entities, and their shards.

use std::fmt;
use std::ops::Deref;

use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::{SmolStr, format_smolstr};

use crate::excess::Excess;

/// Number of shards of each kind of entity. A shard is the unit of ownership and of moves.
pub const SHARDS: u16 = 1024;

/// Maximum length of a key, in bytes.
pub const MAX_KEY_LEN: usize = 255;

/// Maximum length of the tag of an entity, in bytes.
pub const MAX_KIND_LEN: usize = 128;

/// Key of an entity: any text of up to [`MAX_KEY_LEN`] bytes. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(SmolStr);

impl Key {
    /// Returns the shard of the key, which is below [`SHARDS`]. It is the same in all versions of this crate.
    pub fn shard(&self) -> u16 {
        // FNV-1a (draft-eastlake-fnv), whose low bits alone would be uneven.
        let hash = self
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
        (mix(hash) % u64::from(SHARDS)) as u16
    }

    pub(crate) fn format(key: &dyn fmt::Display) -> Self {
        Self(format_smolstr!("{key}"))
    }

    /// Returns the reason why the key is invalid.
    pub(crate) fn check(&self) -> Result<(), String> {
        match self.len() {
            0..=MAX_KEY_LEN => Ok(()),
            size => Err(Excess::Key { size, max: MAX_KEY_LEN }.to_string()),
        }
    }
}

/// Lets each bit of the result depend on all bits of the value, with the finalizer of SplitMix64.
pub(crate) fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

impl From<&str> for Key {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

impl From<String> for Key {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

impl Deref for Key {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self)
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;
        impl Visitor<'_> for Text {
            type Value = Key;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a key")
            }

            fn visit_str<E>(self, text: &str) -> Result<Key, E> {
                Ok(text.into())
            }
        }
        deserializer.deserialize_str(Text)
    }
}
