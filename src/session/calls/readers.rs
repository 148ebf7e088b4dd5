//! Memory for the readers of the peer's streams of items.
//!
//! A call reserves it when it starts, so that a lack of it rejects the call and does not close the connection. A QUIC
//! stream does not name its call at first and can outlive it, so the session pays for the greater of the two numbers.
//!
//! Each [`Account`] pays for its calls. The library also pays for as many streams without a call as its ended calls can explain.

use std::sync::{Arc, Mutex};

use crate::config::budgets::READER_COST;
use crate::session::handlers::Account;
use crate::util::budget::MemoryShare;
use crate::util::sync::lock;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Holder {
    Call(Account),
    Stream,
}

#[derive(Debug)]
pub(crate) struct Readers(Mutex<State>);

#[derive(Debug)]
struct State {
    /// Indexed by [`Account`].
    calls: [usize; 2],
    streams: usize,
    /// Highest number of calls of the library so far.
    library_peak: usize,
    application: MemoryShare,
    library: MemoryShare,
}

impl State {
    fn count(&mut self, holder: Holder) -> &mut usize {
        match holder {
            Holder::Call(account) => &mut self.calls[account as usize],
            Holder::Stream => &mut self.streams,
        }
    }

    fn try_resize(&mut self) -> bool {
        let [application_calls, library_calls] = self.calls;
        let library_streams = self.streams.saturating_sub(application_calls).min(self.library_peak);
        self.library.try_resize(library_calls.max(library_streams) * READER_COST);
        let paid = self.library.bytes() / READER_COST;
        if paid < library_calls {
            return false;
        }
        self.library_peak = self.library_peak.max(library_calls);
        let other_streams = self.streams.saturating_sub(paid);
        self.application.try_resize(application_calls.max(other_streams) * READER_COST)
    }

    fn release(&mut self, holder: Holder) {
        *self.count(holder) -= 1;
        self.try_resize();
    }
}

/// Counts until it is dropped.
#[derive(Debug)]
pub(crate) struct ReaderSlot(Arc<Readers>, Holder);

impl Readers {
    pub(crate) fn new(application: MemoryShare, library: MemoryShare) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { calls: [0; 2], streams: 0, library_peak: 0, application, library })))
    }

    pub(crate) fn try_reserve(self: &Arc<Self>, holder: Holder) -> Option<ReaderSlot> {
        let mut state = lock(&self.0);
        *state.count(holder) += 1;
        if !state.try_resize() {
            state.release(holder);
            return None;
        }
        Some(ReaderSlot(self.clone(), holder))
    }
}

impl Drop for ReaderSlot {
    fn drop(&mut self) {
        let Self(readers, holder) = self;
        lock(&readers.0).release(*holder);
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::util::budget::MemoryBudget;

    const APPLICATION: Holder = Holder::Call(Account::Application);
    const LIBRARY: Holder = Holder::Call(Account::Library);

    /// Has space for 2 readers of the application, and 5 of the library.
    fn readers() -> Arc<Readers> {
        let source = IpAddr::from([10, 0, 0, 1]).into();
        let share = |count: usize| MemoryBudget::new(2 * count * READER_COST, 0).empty_share(source);
        Readers::new(share(2), share(5))
    }

    fn fill(readers: &Arc<Readers>, holder: Holder) -> Vec<ReaderSlot> {
        std::iter::from_fn(|| readers.try_reserve(holder)).collect()
    }

    #[test]
    fn accounts_have_separate_limits() {
        let readers = readers();
        let counts = |holders: [Holder; 3]| holders.map(|holder| fill(&readers, holder)).map(|slots| slots.len());
        assert_eq!(counts([APPLICATION, LIBRARY, Holder::Stream]), [2, 5, 7]);
        assert_eq!(counts([LIBRARY, APPLICATION, Holder::Stream]), [5, 2, 7]);
        let state = lock(&readers.0);
        assert_eq!([state.application.bytes(), state.library.bytes()], [0, 0]);
    }

    #[test]
    fn library_pays_only_for_streams_that_its_calls_explain() {
        let readers = readers();
        assert_eq!(fill(&readers, Holder::Stream).len(), 2);
        drop(readers.try_reserve(LIBRARY));
        let _late = readers.try_reserve(Holder::Stream).unwrap();
        assert_eq!(lock(&readers.0).application.bytes(), 0);
        assert_eq!(fill(&readers, Holder::Stream).len(), 2);
    }
}
