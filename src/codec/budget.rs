//! The memory that decoding one body may take.

use std::cell::Cell;

use serde::de::Error;

use crate::error::CodecError;

/// Bytes of memory per byte of the body. An empty string or list takes 24 bytes of memory and one byte of the body.
pub(super) const MEMORY_FACTOR: usize = 64;

/// Bytes of memory that are available for a body of any length.
pub(super) const MEMORY_FLOOR: usize = 64 << 10;

/// Maximum additional memory for elements that are much larger than their encoding, such as a `None` of a large struct.
pub(super) const MAX_SPARSE: usize = 16 << 20;

/// Minimum cost of an element, in bytes. It also limits the time for elements without a size.
pub(super) const MIN_ELEMENT: usize = 16;

/// Limit that stopped the decoder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Violation {
    Memory,
    Depth,
}

thread_local! {
    /// Whether bodies are the state of this program, so that [`MAX_SPARSE`] does not apply.
    static IS_STORED: Cell<bool> = const { Cell::new(false) };
}

/// Runs encoders and decoders of stored state. Such state must stay readable when the elements of its lists grow.
pub fn as_stored<T>(code: impl FnOnce() -> T) -> T {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            IS_STORED.set(self.0);
        }
    }
    let _restore = Restore(IS_STORED.replace(true));
    code()
}

/// Returns the maximum memory for decoding a body, given its length and its largest element or box, all in bytes.
#[inline]
pub(super) fn max_memory(len: usize, largest: usize) -> usize {
    let sparse = len.saturating_mul(largest);
    let sparse = if sparse > MAX_SPARSE && !IS_STORED.get() { MAX_SPARSE } else { sparse };
    len.saturating_mul(MEMORY_FACTOR).saturating_add(MEMORY_FLOOR).saturating_add(sparse)
}

/// Remaining memory for decoding one body.
#[derive(Debug)]
pub(super) struct Budget {
    len: Cell<usize>,
    /// Sum of the used and the remaining memory. It is raised when that runs out.
    granted: Cell<usize>,
    memory: Cell<usize>,
    /// Size of the largest element or box so far.
    largest: Cell<usize>,
    violation: Cell<Option<Violation>>,
}

impl Budget {
    #[inline]
    pub(super) fn for_body(len: usize) -> Self {
        let memory = max_memory(len, 0);
        Self {
            len: len.into(),
            granted: memory.into(),
            memory: memory.into(),
            largest: 0.into(),
            violation: None.into(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len.get()
    }

    /// Treats the body as longer, because a conversion has added to it.
    pub(super) fn lengthen(&self, bytes: usize) {
        self.len.set(self.len().saturating_add(bytes));
    }

    pub(super) fn largest(&self) -> usize {
        self.largest.get()
    }

    /// Returns the error for the limit that stopped the decoder, if any.
    pub(super) fn violation(&self) -> Option<CodecError> {
        Some(match self.violation.get()? {
            Violation::Depth => CodecError::TooDeep,
            Violation::Memory => CodecError::TooLarge { body: self.len(), max: self.granted.get() },
        })
    }

    #[inline]
    pub(super) fn take<E: Error>(&self, count: usize, size: usize) -> Result<(), E> {
        self.largest.set(self.largest().max(size));
        let bytes = count.saturating_mul(size);
        if bytes > self.memory.get() && !self.raise_to(bytes) {
            return Err(self.stop(Violation::Memory));
        }
        self.memory.set(self.memory.get() - bytes);
        Ok(())
    }

    /// Adds the memory for large elements. Returns whether this many bytes are available then.
    #[cold]
    fn raise_to(&self, bytes: usize) -> bool {
        let max = max_memory(self.len(), self.largest());
        let more = max - self.granted.replace(max);
        self.memory.set(self.memory.get() + more);
        bytes <= self.memory.get()
    }

    #[cold]
    pub(super) fn stop<E: Error>(&self, violation: Violation) -> E {
        self.violation.set(Some(violation));
        E::custom("a limit of the decoder")
    }

    /// Returns the capacity to reserve for a collection: at most the number of elements of normal size that fit the
    /// budget.
    #[inline]
    pub(super) fn hint(&self, announced: Option<usize>) -> Option<usize> {
        announced.map(|count| count.min(self.memory.get() / MEMORY_FACTOR))
    }
}
