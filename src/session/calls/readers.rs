//! Memory for the readers of the peer's streams of items.
//!
//! A call reserves it when it starts, so that a lack of it rejects the call and does not close the connection. A QUIC
//! stream does not name its call at first and can outlive it, so the session pays for the greater of the two numbers.

use std::sync::{Arc, Mutex};

use crate::config::budgets::READER_COST;
use crate::util::budget::MemoryShare;
use crate::util::sync::lock;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Holder {
    Call,
    Stream,
}

#[derive(Debug)]
pub(crate) struct Readers(Mutex<State>);

#[derive(Debug)]
struct State {
    /// Indexed by [`Holder`].
    counts: [usize; 2],
    memory: MemoryShare,
}

impl State {
    fn try_resize(&mut self) -> bool {
        self.memory.try_resize(self.counts[0].max(self.counts[1]) * READER_COST)
    }
}

/// Counts until it is dropped.
#[derive(Debug)]
pub(crate) struct ReaderSlot(Arc<Readers>, Holder);

impl Readers {
    pub(crate) fn new(memory: MemoryShare) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { counts: [0; 2], memory })))
    }

    pub(crate) fn try_reserve(self: &Arc<Self>, holder: Holder) -> Option<ReaderSlot> {
        let mut state = lock(&self.0);
        state.counts[holder as usize] += 1;
        if !state.try_resize() {
            state.counts[holder as usize] -= 1;
            return None;
        }
        Some(ReaderSlot(self.clone(), holder))
    }
}

impl Drop for ReaderSlot {
    fn drop(&mut self) {
        let Self(readers, holder) = self;
        let mut state = lock(&readers.0);
        state.counts[*holder as usize] -= 1;
        state.try_resize();
    }
}
