//! Buffers that the nodes of a process reuse.
//!
//! Allocators return large free blocks to the system. A transfer then spends much of its time on the page faults of
//! new blocks: messages of 1 MiB lose a quarter of their rate on an AMD EPYC, but nothing on a Xeon.

use std::cell::Cell;
use std::collections::VecDeque;
use std::hint::black_box;
use std::ops::RangeInclusive;
use std::sync::{Mutex, Once};

use bytes::Bytes;

use crate::util::sync::lock;

/// Maximum total capacity of the unused buffers, in bytes.
const MAX_UNUSED: usize = 8 * 1024 * 1024;

/// Capacities of the buffers that are reused, in bytes.
const CAPACITIES: RangeInclusive<usize> = 48 * 1024..=MAX_UNUSED / 2;

/// Size of the block of [`prepare_allocator`], in bytes.
const FREED_BLOCK: usize = 1024 * 1024;

static POOL: Mutex<Pool> = Mutex::new(Pool::new());

thread_local! {
    /// Buffer for encoding small messages without an allocation. It gains 4 to 9 % for 100 orders (`--bench ordinary`).
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Maximum size of a scratch buffer that is kept for the next message, in bytes.
pub(crate) const MAX_SCRATCH: usize = 64 * 1024;

/// Returns the empty buffer of this thread for encoding a body.
pub(crate) fn take_scratch() -> Vec<u8> {
    SCRATCH.try_with(Cell::take).unwrap_or_default()
}

/// Keeps a buffer with up to [`MAX_SCRATCH`] bytes for the next [`take_scratch`].
pub(crate) fn keep_scratch(mut buffer: Vec<u8>) {
    buffer.clear();
    let _ = SCRATCH.try_with(|scratch| scratch.set(buffer));
}

/// Returns an empty buffer with this capacity, or with up to an eighth more.
pub(crate) fn take(capacity: usize) -> Vec<u8> {
    if !CAPACITIES.contains(&capacity) {
        return Vec::with_capacity(capacity);
    }
    prepare_allocator();
    let unused = lock(&POOL).take(capacity);
    unused.unwrap_or_else(|| Vec::with_capacity(capacity))
}

/// Lets glibc reuse the buffers of quinn and of decoded values, which no pool can reach.
///
/// glibc keeps up to twice the size of the largest block that the process has freed, unless the user has set a limit
/// (`M_MMAP_THRESHOLD` in mallopt(3)). This block is never written, so it takes no memory.
fn prepare_allocator() {
    static ONCE: Once = Once::new();
    if cfg!(target_env = "gnu") {
        ONCE.call_once(|| drop(black_box(Vec::<u8>::with_capacity(FREED_BLOCK))));
    }
}

/// Like [`Vec::reserve`]. If most of the buffer is new, an unused one may replace it.
pub(crate) fn reserve(buffer: &mut Vec<u8>, additional: usize) {
    let capacity = buffer.len() + additional;
    if !CAPACITIES.contains(&capacity) || capacity < 2 * buffer.capacity() {
        return buffer.reserve(additional);
    }
    let small = std::mem::replace(buffer, take(capacity));
    buffer.extend_from_slice(&small);
}

/// Keeps a buffer for [`take`], or frees it.
pub(crate) fn recycle(buffer: Vec<u8>) {
    if CAPACITIES.contains(&buffer.capacity()) {
        // Freed after the lock is released.
        let _evicted = lock(&POOL).put(buffer);
    }
}

/// Converts a buffer without copying. It is recycled when the last clone of the result is dropped.
pub(crate) fn share(buffer: Vec<u8>) -> Bytes {
    if CAPACITIES.contains(&buffer.capacity()) { Bytes::from_owner(Recycled(buffer)) } else { buffer.into() }
}

struct Recycled(Vec<u8>);

impl AsRef<[u8]> for Recycled {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Recycled {
    fn drop(&mut self) {
        recycle(std::mem::take(&mut self.0));
    }
}

struct Pool {
    /// Oldest first.
    unused: VecDeque<Vec<u8>>,
    /// Total capacity of `unused`.
    capacity: usize,
}

impl Pool {
    const fn new() -> Self {
        Self { unused: VecDeque::new(), capacity: 0 }
    }

    fn take(&mut self, capacity: usize) -> Option<Vec<u8>> {
        // The newest buffer is most likely in the CPU's cache.
        let fitting = capacity..=capacity + capacity / 8;
        let at = self.unused.iter().rposition(|buffer| fitting.contains(&buffer.capacity()))?;
        self.remove(at)
    }

    /// Adds a buffer. Returns the oldest ones beyond the limit.
    fn put(&mut self, mut buffer: Vec<u8>) -> Vec<Vec<u8>> {
        buffer.clear();
        self.capacity += buffer.capacity();
        self.unused.push_back(buffer);
        std::iter::from_fn(|| if self.capacity > MAX_UNUSED { self.remove(0) } else { None }).collect()
    }

    fn remove(&mut self, at: usize) -> Option<Vec<u8>> {
        self.unused.remove(at).inspect(|buffer| self.capacity -= buffer.capacity())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_is_reused_empty_and_only_for_a_similar_size() {
        let mut pool = Pool::new();
        pool.put(vec![7; 90_000]);
        assert_eq!([pool.take(79_999), pool.take(90_001)], [None, None]);
        let reused = pool.take(80_000).unwrap();
        assert_eq!((reused.len(), reused.capacity(), pool.capacity), (0, 90_000, 0));
    }

    #[test]
    fn oldest_buffers_are_evicted_at_the_limit() {
        let mut pool = Pool::new();
        let mut put = |eighths| pool.put(Vec::with_capacity(eighths * MAX_UNUSED / 8)).len();
        assert_eq!([put(1), put(3), put(4), put(2)], [0, 0, 0, 2]);
        assert_eq!(pool.capacity, 6 * MAX_UNUSED / 8);
    }
}
