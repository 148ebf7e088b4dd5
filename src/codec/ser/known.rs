//! Results of earlier checks in this process.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Keys of the parts that their type reads correctly.
pub(in crate::codec) static CHECKED: Keys<8192> = Keys::new();

/// Hashes of the unchecked keys of values that need a named body.
pub(in crate::codec) static FAILED: Keys<1024> = Keys::new();

/// A set of hashes with `N` groups of slots, which overwrites old entries.
pub(in crate::codec) struct Keys<const N: usize>([[AtomicUsize; 4]; N]);

impl<const N: usize> Keys<N> {
    const fn new() -> Self {
        Self([const { [const { AtomicUsize::new(0) }; 4] }; N])
    }

    #[inline]
    fn slots(&self, key: usize) -> &[AtomicUsize; 4] {
        &self.0[key >> (usize::BITS - N.ilog2())]
    }

    #[inline]
    pub(in crate::codec) fn contains(&self, key: usize) -> bool {
        self.slots(key).iter().any(|slot| slot.load(Ordering::Acquire) == key)
    }

    pub(in crate::codec) fn insert(&self, key: usize) {
        if self.contains(key) {
            return;
        }
        let slots = self.slots(key);
        let free = slots.iter().find(|slot| slot.load(Ordering::Relaxed) == 0);
        // A thread that finds the key also finds the size that was recorded before.
        free.unwrap_or(&slots[key % 4]).store(key, Ordering::Release);
    }
}

/// Returns an upper bound for the size of the elements and boxes in the checked parts of a type.
#[inline]
pub(in crate::codec) fn largest_of(root: usize) -> &'static AtomicUsize {
    static LARGEST: [AtomicUsize; 4096] = [const { AtomicUsize::new(0) }; 4096];
    &LARGEST[root % LARGEST.len()]
}

/// Adds a number to a hash. The factor is 2^64 divided by the golden ratio.
#[inline(always)]
pub(in crate::codec) const fn mix(hash: usize, number: usize) -> usize {
    (hash.rotate_left(23) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15_u64 as usize)
}
