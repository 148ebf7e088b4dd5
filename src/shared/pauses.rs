//! Holds new calls after a pause of this process, such as a breakpoint or a sleep of its machine.
//!
//! Peers may have ended their sessions meanwhile, and that news still waits in the socket. A call that entered such a session
//! would fail with an unknown effect.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::Shared;
use crate::config::LONGEST;
use crate::error::ConnectError;
use crate::event_log::target;
use crate::id::NodeName;
use crate::session::Session;
use crate::util::clock::{Clock, now};

/// The time by which the node task must run again. A caller can resume before that task does.
#[derive(Debug)]
pub(crate) struct Wakefulness {
    clock: Clock,
    /// In seconds and nanoseconds, which compare without a division.
    until: AtomicU64,
}

impl Wakefulness {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { clock, until: AtomicU64::new(u64::MAX) }
    }

    fn after(&self, delay: Duration) -> u64 {
        let time = self.clock.now() + delay;
        time.as_secs() << 30 | u64::from(time.subsec_nanos())
    }

    fn is_overdue(&self) -> bool {
        self.after(Duration::ZERO) > self.until.load(Ordering::Acquire)
    }
}

impl Shared {
    /// Lets the node task announce its next timer. It is late if it exceeds that by `threshold`.
    pub(crate) fn expect_node_task(&self, due: Option<Instant>, threshold: Duration) {
        if self.wakefulness.is_overdue() {
            tracing::debug!(target: target::NODE, "process was paused; calls wait for a response of their peer");
            for session in self.sessions() {
                session.may_be_lost.store(true, Ordering::Relaxed);
            }
        }
        let until =
            due.map_or(u64::MAX, |due| self.wakefulness.after(due.saturating_duration_since(now()) + threshold));
        self.wakefulness.until.store(until, Ordering::Release);
    }

    /// Returns whether the peer has not responded since a pause.
    #[inline]
    pub(crate) fn may_be_lost(&self, session: &Session) -> bool {
        self.wakefulness.is_overdue() || session.may_be_lost.load(Ordering::Relaxed)
    }

    /// Waits until a session that [may be lost](Self::may_be_lost) responds or has ended. It has no time limit of its own.
    pub(crate) async fn outlast_pause(&self, peer: &NodeName) -> Result<(), ConnectError> {
        while let Some(session) = self.open_session(peer).filter(|session| self.may_be_lost(session)) {
            // All waiting calls share one ping.
            let _turn = session.pause_turn.lock().await;
            if session.is_closing() || !self.may_be_lost(&session) {
                continue;
            }
            match self.ping(peer, LONGEST).await {
                Ok(_) => session.may_be_lost.store(false, Ordering::Relaxed),
                Err(ConnectError::ConnectionLost) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
