//! Rates of the guests of one gate. They belong to a name, so a new session does not reset them.
//!
//! Each use takes time from a schedule, which may run ahead of the clock by a burst.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::id::NodeName;

const MAX_CONNECTIONS: usize = 16;
const CONNECTION_INTERVAL: Duration = Duration::from_secs(1);
const BURST: Duration = Duration::from_secs(10);

/// Messages and bytes per second that one guest may pass to one feed or queue. Both are above zero.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rate {
    pub(crate) messages: u32,
    pub(crate) bytes: u32,
}

#[derive(Debug)]
pub(crate) struct Quotas {
    rate: Rate,
    by_name: HashMap<NodeName, Quota>,
}

#[derive(Debug)]
struct Quota {
    connections: usize,
    connects_paid_at: Instant,
    /// Each method has its own schedule, so that a busy feed does not starve a queue.
    messages_paid_at: HashMap<Arc<str>, Instant>,
}

impl Quota {
    fn is_in_use(&self, now: Instant) -> bool {
        self.connections > 0 || self.connects_paid_at > now || self.messages_paid_at.values().any(|at| *at > now)
    }
}

/// Messages that a guest wants to pass.
pub(crate) struct Demand {
    pub(crate) method: Arc<str>,
    pub(crate) messages: u32,
    pub(crate) bytes: u32,
    pub(crate) max_delay: Duration,
}

impl Quotas {
    pub(crate) fn new(rate: Rate) -> Self {
        Self { rate, by_name: HashMap::new() }
    }

    fn of(&mut self, guest: &NodeName, now: Instant) -> &mut Quota {
        if self.by_name.len() == self.by_name.capacity() {
            self.by_name.retain(|_, quota| quota.is_in_use(now));
            self.by_name.reserve(self.by_name.len());
        }
        let unused = Quota { connections: 0, connects_paid_at: now, messages_paid_at: HashMap::new() };
        self.by_name.entry(guest.clone()).or_insert(unused)
    }

    /// Counts a connection until [`on_closed`](Self::on_closed). Returns false at a limit.
    pub(crate) fn try_connect(&mut self, guest: &NodeName, now: Instant) -> bool {
        let quota = self.of(guest, now);
        let paid_at = quota.connects_paid_at.max(now) + CONNECTION_INTERVAL;
        if quota.connections == MAX_CONNECTIONS || paid_at > now + BURST {
            return false;
        }
        quota.connections += 1;
        quota.connects_paid_at = paid_at;
        true
    }

    pub(crate) fn on_closed(&mut self, guest: &NodeName) {
        self.by_name.get_mut(guest).expect("a guest with a connection is kept").connections -= 1;
    }

    /// Counts messages, and returns the time until they may pass. Returns `None` and counts nothing if that is too long.
    pub(crate) fn reserve(&mut self, guest: &NodeName, demand: Demand, now: Instant) -> Option<Duration> {
        let Demand { method, messages, bytes, max_delay } = demand;
        let time_for = |amount: u32, rate| Duration::from_secs(amount.into()) / rate;
        let cost = time_for(messages, self.rate.messages).max(time_for(bytes, self.rate.bytes));
        let paid_at = self.of(guest, now).messages_paid_at.entry(method).or_insert(now);
        let delay = paid_at.saturating_duration_since(now + BURST);
        if delay > max_delay {
            return None;
        }
        *paid_at = now.max(*paid_at) + cost;
        Some(delay)
    }
}

#[cfg(test)]
mod tests;
