//! A semaphore of bytes that gives each of its users the same number of bytes over time.
//!
//! With tokio's semaphore, each user would get the same number of turns, so a flow of small values would be slow beside
//! flows of large ones.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tokio::sync::oneshot;

use crate::util::sync::lock;

#[derive(Debug)]
pub(crate) struct Gate {
    /// Number of bytes that may be inside. A single user may exceed it.
    capacity: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    used: usize,
    inside: usize,
    /// Bytes that each user would have got with equal shares.
    clock: u64,
    last_serial: u64,
    waiting: BTreeMap<Key, (usize, oneshot::Sender<()>)>,
}

/// Value of the clock at which a user is due, and its serial.
type Key = (u64, u64);

/// Place of a user in front of a [`Gate`] or inside it.
#[derive(Debug)]
pub(crate) struct Pass<'a> {
    gate: &'a Gate,
    key: Key,
    bytes: usize,
}

impl Gate {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { capacity, state: Mutex::default() }
    }

    /// Waits until there is space. Cancel safe.
    pub(crate) async fn enter(&self, bytes: usize) -> Pass<'_> {
        self.enter_for(1, bytes).await
    }

    /// Like [`enter`](Self::enter), for a user that stands for several flows.
    pub(crate) async fn enter_for(&self, flows: usize, bytes: usize) -> Pass<'_> {
        let (pass, admitted) = {
            let mut state = lock(&self.state);
            state.last_serial += 1;
            let due = state.clock + bytes.div_ceil(flows) as u64;
            let pass = Pass { gate: self, key: (due, state.last_serial), bytes };
            let is_first = state.waiting.keys().next().is_none_or(|first| pass.key < *first);
            if is_first && state.try_admit(bytes, self.capacity) {
                return pass;
            }
            let (admit, admitted) = oneshot::channel();
            state.waiting.insert(pass.key, (bytes, admit));
            (pass, admitted)
        };
        let _ = admitted.await;
        pass
    }

    /// Returns the number of users for which each one inside stands.
    pub(crate) fn crowding(&self) -> usize {
        let state = lock(&self.state);
        1 + (state.waiting.len() + state.inside / 2) / state.inside.max(1)
    }
}

impl State {
    fn try_admit(&mut self, bytes: usize, capacity: usize) -> bool {
        let fits = self.inside == 0 || self.used + bytes <= capacity;
        if fits {
            self.used += bytes;
            self.inside += 1;
            self.clock += bytes.div_ceil(self.inside + self.waiting.len()) as u64;
        }
        fits
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.gate.state);
        if state.waiting.remove(&self.key).is_none() {
            state.used -= self.bytes;
            state.inside -= 1;
        }
        while let Some((key, (bytes, admit))) = state.waiting.pop_first() {
            if !state.try_admit(bytes, self.gate.capacity) {
                state.waiting.insert(key, (bytes, admit));
                break;
            }
            let _ = admit.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll<T>(future: impl Future<Output = T>) -> Poll<T> {
        pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn only_a_single_user_exceeds_the_capacity() {
        let gate = Gate::new(10);
        assert!(poll(gate.enter(11)).is_ready());
        let _inside = poll(gate.enter(4));
        assert!(poll(gate.enter(7)).is_pending());
        assert!(poll(gate.enter(6)).is_ready());
    }

    #[test]
    fn small_users_overtake_a_large_one_for_a_limited_time() {
        let gate = Gate::new(100);
        let inside = poll(gate.enter(10));
        let mut large = pin!(gate.enter(100));
        assert!(poll(&mut large).is_pending());
        let overtaking = (0..1000).take_while(|_| poll(gate.enter(30)).is_ready()).count();
        assert_eq!(overtaking, 7);
        drop(inside);
        assert!(poll(large).is_ready());
    }
}
