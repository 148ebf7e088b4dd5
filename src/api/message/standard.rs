//! Implementations of [`Message`] for the types of the standard library and for ids.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::num::{
    NonZeroI8, NonZeroI16, NonZeroI32, NonZeroI64, NonZeroI128, NonZeroIsize, NonZeroU8, NonZeroU16, NonZeroU32,
    NonZeroU64, NonZeroU128, NonZeroUsize,
};
use std::ops::{Range, RangeInclusive};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::types::Message;
use crate::codec::shape::{Layout, Trace};
use crate::codec::{self, Encoded};
use crate::error::CodecError;
use crate::id::{MailboxId, NodeId};

macro_rules! plain_messages {
    ($($type:ty => $tag:literal $(, heap $heap:expr)?);* $(;)?) => {
        $(impl Message for $type {
            const TAG: &'static str = $tag;
            const VERSION: u32 = 1;

            fn tag() -> Cow<'static, str> {
                Cow::Borrowed($tag)
            }

            fn layout() -> Layout {
                Layout::Traced(Trace::of::<Self>())
            }
            $(
                fn heap_size(&self) -> usize {
                    let heap: fn(&Self) -> usize = $heap;
                    heap(self)
                }
            )?
        })*
    };
}

plain_messages! {
    () => "()"; bool => "bool"; char => "char"; f32 => "f32"; f64 => "f64";
    u8 => "u8"; u16 => "u16"; u32 => "u32"; u64 => "u64"; u128 => "u128"; usize => "u64";
    i8 => "i8"; i16 => "i16"; i32 => "i32"; i64 => "i64"; i128 => "i128"; isize => "i64";
    String => "string", heap |text| text.len(); Cow<'static, str> => "string", heap |text| text.len();
    Duration => "duration"; SystemTime => "system-time"; IpAddr => "ip-address"; SocketAddr => "socket-address";
    Ipv4Addr => "ipv4-address"; Ipv6Addr => "ipv6-address";
    SocketAddrV4 => "ipv4-socket-address"; SocketAddrV6 => "ipv6-socket-address";
    NonZeroU8 => "u8"; NonZeroU16 => "u16"; NonZeroU32 => "u32"; NonZeroU64 => "u64"; NonZeroU128 => "u128";
    NonZeroI8 => "i8"; NonZeroI16 => "i16"; NonZeroI32 => "i32"; NonZeroI64 => "i64"; NonZeroI128 => "i128";
    NonZeroUsize => "u64"; NonZeroIsize => "i64";
    PathBuf => "path", heap |path| path.as_os_str().len();
    crate::id::NodeName => "node-name"; NodeId => "node-id"; MailboxId => "pid";
    crate::id::FencingToken => "election-token"; crate::error::StaleToken => "stale-token";
}

impl Message for Bytes {
    const TAG: &'static str = "bytes";
    const VERSION: u32 = 1;
    const HAS_SHAPE: bool = false;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.extend_from_slice(self);
        Ok(())
    }

    fn decode(body: &Bytes, _version: u32) -> Result<Self, CodecError> {
        Ok(body.clone())
    }

    fn codec() -> u8 {
        codec::RAW
    }

    fn shared_body(&self) -> Option<&Bytes> {
        Some(self)
    }

    fn into_body(self) -> Result<Encoded, CodecError> {
        Ok(Encoded::compact(self))
    }

    #[inline]
    fn from_body(body: Bytes, _version: u32) -> Result<Self, CodecError> {
        Ok(body)
    }

    fn heap_size(&self) -> usize {
        self.len()
    }
}

/// Combines the versions of all parts into one, so that a changed part changes the version of the whole type.
pub const fn combined_version(versions: &[u32]) -> u32 {
    if versions.len() == 1 {
        return versions[0];
    }
    // FNV-1a (draft-eastlake-fnv): two different lists of versions have the same result with a probability of 2^-32.
    let mut hash: u32 = 0x811c_9dc5;
    let mut at = 0;
    while at < versions.len() {
        hash = (hash ^ versions[at]).wrapping_mul(0x0100_0193);
        at += 1;
    }
    hash
}

macro_rules! composed_messages {
    ($([$($part:ident $(: $bound:ident $(+ $more:ident)*)?),+] $type:ty => $tag:literal, $layout:expr,
        heap $heap:expr
        $(, failure $failure:expr)?);* $(;)?) => {
        $(impl<$($part: Message $(+ $bound $(+ $more)*)?),+> Message for $type {
            const TAG: &'static str = $tag;
            const VERSION: u32 = combined_version(&[$($part::VERSION),+]);
            const READ_BACK: bool = $($part::READ_BACK)&&+;

            fn layout() -> Layout {
                $layout
            }

            fn tag() -> Cow<'static, str> {
                let parts: &[Cow<'static, str>] = &[$($part::tag()),+];
                Cow::Owned(format!("{}<{}>", Self::TAG, parts.join(",")))
            }

            fn decode(body: &Bytes, version: u32) -> Result<Self, CodecError> {
                decode_exactly(body, version)
            }

            fn heap_size(&self) -> usize {
                let heap: fn(&Self) -> usize = $heap;
                heap(self)
            }
            $(
                fn is_failure(response: &Self) -> bool {
                    $failure(response)
                }
            )?
        })*
    };
}

/// Returns the memory of the elements of a collection.
fn heap_of<'a, T: Message>(elements: impl Iterator<Item = &'a T>) -> usize {
    elements.map(|element| size_of::<T>() + element.heap_size()).sum()
}

/// Decodes a composed type. Only a plan can read other versions of its parts.
fn decode_exactly<M: Message>(body: &Bytes, version: u32) -> Result<M, CodecError> {
    if version != M::VERSION {
        return Err(CodecError::Version { expected: M::VERSION, found: version });
    }
    codec::decode(body, true)
}

fn range<T: Message>() -> Layout {
    Layout::Struct(vec![("start", T::layout), ("end", T::layout)])
}

composed_messages! {
    [T] Vec<T> => "vec", Layout::List(T::layout), heap |all| heap_of(all.iter());
    [T] VecDeque<T> => "vec", Layout::List(T::layout), heap |all| heap_of(all.iter());
    [T: Eq + Hash] HashSet<T> => "set", Layout::List(T::layout), heap |all| heap_of(all.iter());
    [T: Ord] BTreeSet<T> => "set", Layout::List(T::layout), heap |all| heap_of(all.iter());
    [K: Eq + Hash, V] HashMap<K, V> => "map", Layout::Map(K::layout, V::layout),
        heap |all| heap_of(all.keys()) + heap_of(all.values());
    [K: Ord, V] BTreeMap<K, V> => "map", Layout::Map(K::layout, V::layout),
        heap |all| heap_of(all.keys()) + heap_of(all.values());
    [T] Option<T> => "option", Layout::Option(T::layout), heap |some| some.as_ref().map_or(0, T::heap_size);
    [T] Box<T> => "box", Layout::Boxed(T::layout), heap |inner| size_of::<T>() + T::heap_size(inner);
    [T] Range<T> => "range", range::<T>(), heap |range| range.start.heap_size() + range.end.heap_size();
    [T] RangeInclusive<T> => "inclusive-range", range::<T>(),
        heap |range| range.start().heap_size() + range.end().heap_size();
    [T, E] Result<T, E> => "result", Layout::Enum(vec![("Ok", T::layout), ("Err", E::layout)]),
        heap |result| result.as_ref().map_or_else(E::heap_size, T::heap_size), failure Result::is_err;
}

macro_rules! tuple_messages {
    ($($($part:ident $at:tt)+;)*) => {
        composed_messages! {
            $([$($part),+] ($($part,)+) => "tuple", Layout::Tuple(vec![$($part::layout),+]),
                heap |tuple| [$(tuple.$at.heap_size()),+].iter().sum();)*
        }
    };
}

tuple_messages! {
    A 0;
    A 0 B 1;
    A 0 B 1 C 2;
    A 0 B 1 C 2 D 3;
    A 0 B 1 C 2 D 3 E 4;
    A 0 B 1 C 2 D 3 E 4 F 5;
}

impl<T: Message, const N: usize> Message for [T; N]
where
    Self: Serialize + DeserializeOwned,
{
    const TAG: &'static str = "array";
    const VERSION: u32 = T::VERSION;
    const READ_BACK: bool = T::READ_BACK;

    fn layout() -> Layout {
        Layout::Tuple(vec![T::layout; N])
    }

    fn tag() -> Cow<'static, str> {
        Cow::Owned(format!("array<{},{N}>", T::tag()))
    }

    fn decode(body: &Bytes, version: u32) -> Result<Self, CodecError> {
        decode_exactly(body, version)
    }

    fn heap_size(&self) -> usize {
        self.iter().map(T::heap_size).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All these pairs and triples of versions have different results.
    #[test]
    fn small_versions_combine_without_collisions() {
        let mut seen = HashSet::new();
        for a in 0..10 {
            for b in 0..10 {
                for c in 0..10 {
                    assert!(seen.insert(combined_version(&[a, b, c])), "{a} {b} {c}");
                }
            }
        }
        seen.clear();
        for a in 0..40 {
            for b in 0..40 {
                assert!(seen.insert(combined_version(&[a, b])), "{a} {b}");
            }
        }
    }
}
