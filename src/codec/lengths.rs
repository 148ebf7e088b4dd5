//! Reads the lengths of lists and maps in full. Where a `usize` has 32 bits, bincode drops their upper half, and would
//! accept a body that announces 2^32 elements and has none.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// Replaces [`Deserializer::deserialize_seq`].
#[inline]
pub(super) fn read_list<'de, D: Deserializer<'de>, V: Visitor<'de>>(
    format: D,
    visitor: V,
) -> Result<V::Value, D::Error> {
    if cfg!(target_pointer_width = "64") {
        format.deserialize_seq(visitor)
    } else {
        format.deserialize_tuple(usize::MAX, List(visitor))
    }
}

/// Replaces [`Deserializer::deserialize_map`].
#[inline]
pub(super) fn read_map<'de, D: Deserializer<'de>, V: Visitor<'de>>(
    format: D,
    visitor: V,
) -> Result<V::Value, D::Error> {
    if cfg!(target_pointer_width = "64") {
        format.deserialize_map(visitor)
    } else {
        format.deserialize_tuple(usize::MAX, Map(visitor))
    }
}

/// Visits the rest of a body, which starts with a list.
struct List<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for List<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, rest: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(Announced::read(rest)?)
    }
}

/// Visits the rest of a body, which starts with a map.
struct Map<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for Map<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, rest: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Announced::read(rest)?)
    }
}

/// The elements or entries that follow a length.
struct Announced<A> {
    rest: A,
    left: usize,
}

impl<'de, A: SeqAccess<'de>> Announced<A> {
    fn read(mut rest: A) -> Result<Self, A::Error> {
        let len: u64 = rest.next_element()?.ok_or_else(|| Error::custom("a length is missing"))?;
        // No budget allows this many elements.
        let left = usize::try_from(len).unwrap_or(usize::MAX);
        Ok(Self { rest, left })
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Announced<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        self.rest.next_element_seed(seed)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

impl<'de, A: SeqAccess<'de>> MapAccess<'de> for Announced<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.rest.next_element_seed(seed)?.ok_or_else(|| Error::custom("a value is missing"))
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}
