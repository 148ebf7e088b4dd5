//! Restart policies of actors.

use std::time::Duration;

use tokio::time::Instant;

use super::exit::Ended;
use crate::config::LONGEST;
use crate::proto::restarts::{Limits, RestartCounter};

/// Maximum number of restarts that a [`Restart`] policy counts in its time window.
pub const MAX_RESTARTS: u32 = 10_000;

/// Restart policy of an actor: when and how often it restarts, and after which delay.
///
/// A restarted actor keeps its mailbox, and therefore its names, groups, monitors and unread messages. It gets new
/// state. The message at which it ended is not handled again.
///
/// The first restart follows after 100 ms. The delay doubles with each restart within the last minute, up to 10 s, and
/// is reduced at random by up to half, so that actors that failed together do not restart together. After five restarts
/// within a minute, the next failure ends the actor with [`Exit::TooManyRestarts`](super::Exit::TooManyRestarts).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use std::time::Duration;
/// use distribute::actor::from_fn;
/// use distribute::{ActorContext, Cookie, Node, Restart};
///
/// async fn invert(_: &mut u64, number: u64, _: &ActorContext<u64>) {
///     assert!(1000 / number < 1000, "dividing by zero panics, too");
/// }
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let policy = Restart::on_panic().limit(3, Duration::from_secs(10)).backoff(Duration::ZERO, Duration::from_secs(1));
/// let inverter = node.spawn(from_fn(0, invert)).restart(policy, || from_fn(0, invert)).await?;
/// for number in [0, 5, 0] {
///     inverter.address().send(number).await?;
/// }
/// inverter.drain().await;
/// assert_eq!((inverter.restarts(), inverter.panics()), (2, 2));
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a policy does nothing by itself"]
pub struct Restart {
    when: When,
    pub(super) limits: Limits,
    discards_unread: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum When {
    Never,
    OnPanic,
    OnFailure,
    Always,
}

impl Restart {
    const fn when(when: When) -> Self {
        Self { when, limits: Limits::DEFAULT, discards_unread: false }
    }

    /// Never restarts the actor.
    #[doc(alias = "temporary")]
    pub const fn never() -> Self {
        Self::when(When::Never)
    }

    /// Restarts the actor after a panic.
    pub const fn on_panic() -> Self {
        Self::when(When::OnPanic)
    }

    /// Restarts the actor after a panic and after [`ActorContext::fail`](super::ActorContext::fail).
    #[doc(alias = "transient")]
    pub const fn on_failure() -> Self {
        Self::when(When::OnFailure)
    }

    /// Restarts the actor after a panic, [`ActorContext::fail`](super::ActorContext::fail) and
    /// [`ActorContext::stop`](super::ActorContext::stop). It still ends when it is stopped from outside or by
    /// [`ActorContext::stop_after`](super::ActorContext::stop_after), and when its mailbox closes.
    #[doc(alias = "permanent")]
    pub const fn always() -> Self {
        Self::when(When::Always)
    }

    /// Sets the maximum number of restarts within a time window. With 0, the actor never restarts. The default is 5
    /// restarts within 60 s. The limits are [`MAX_RESTARTS`] and one year.
    ///
    /// At this limit, an actor with a [`Supervisor`](super::Supervisor) makes that supervisor fail.
    #[doc(alias = "intensity")]
    pub fn limit(mut self, restarts: u32, within: Duration) -> Self {
        self.limits.limit = restarts.min(MAX_RESTARTS);
        self.limits.within = within.min(LONGEST);
        self
    }

    /// Discards the unread messages at each restart, as Erlang does. Use it if messages refer to the state of the actor, so
    /// that they would make the new state fail too. By default, they stay in the mailbox.
    ///
    /// It covers the messages and down notifications that arrive until the actor has stopped, and with it the siblings that
    /// its [`Supervisor`](super::Supervisor) restarts. Later ones wait for the restart. Discarded calls fail with
    /// [`SendError::MailboxClosed`](crate::error::SendError::MailboxClosed), whose effect is `NotDone`. The address stays valid.
    pub const fn discard_unread(mut self) -> Self {
        self.discards_unread = true;
        self
    }

    /// Sets the first and the longest delay. The defaults are 100 ms and 10 s. The longest delay is at least the first
    /// one, and at most one year.
    pub fn backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.limits.first = first.min(LONGEST);
        self.limits.longest = longest.clamp(self.limits.first, LONGEST);
        self
    }
}

/// Restarts of one actor.
#[derive(Debug)]
pub(super) struct Restarts {
    when: When,
    counter: RestartCounter,
    pub(super) discards_unread: bool,
}

impl Restarts {
    pub(super) fn new(policy: Restart) -> Self {
        Self { when: policy.when, counter: RestartCounter::new(policy.limits), discards_unread: policy.discards_unread }
    }

    /// Returns whether the policy restarts an actor that ended this way, regardless of the number of restarts.
    pub(super) fn applies_to(&self, ended: &Ended) -> bool {
        let least = match ended {
            Ended::Requested | Ended::Closed => return false,
            Ended::Panicked(_) | Ended::Interrupted | Ended::Cancelled => When::OnPanic,
            Ended::Failed(_) => When::OnFailure,
            Ended::Stopped => When::Always,
        };
        self.when >= least
    }

    pub(super) fn is_exhausted(&mut self, now: Instant) -> bool {
        self.counter.is_exhausted(now.into_std())
    }

    /// See [`RestartCounter::next`].
    pub(super) fn next(&mut self, now: Instant, random: f64) -> Option<Duration> {
        self.counter.next(now.into_std(), random)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    fn delays(policy: Restart, random: f64, times: u32) -> Vec<Option<Duration>> {
        let (mut restarts, now) = (Restarts::new(policy), Instant::now());
        (0..times).map(|_| restarts.next(now, random)).collect()
    }

    #[test]
    fn restart_delay_doubles_up_to_maximum() {
        let policy = Restart::on_panic().limit(6, secs(60)).backoff(secs(1), secs(10));
        let whole = [1, 2, 4, 8, 10, 10].map(|n| Some(secs(n))).into_iter().chain([None]);
        assert_eq!(delays(policy.clone(), 0.0, 7), whole.collect::<Vec<_>>());
        let half = [500, 1000, 2000, 4000, 5000, 5000].map(|n| Some(Duration::from_millis(n)));
        assert_eq!(delays(policy.clone(), 1.0, 6), half, "jitter removes at most half");
        let between = delays(policy, 0.5, 1)[0];
        assert_eq!(between, Some(Duration::from_millis(750)));
    }

    #[test]
    fn restart_limit_applies_within_window() {
        let policy = Restart::on_panic().limit(2, secs(10)).backoff(secs(1), secs(60));
        let (mut restarts, start) = (Restarts::new(policy), Instant::now());
        let mut at = |seconds| restarts.next(start + secs(seconds), 0.0);
        assert_eq!((at(0), at(1)), (Some(secs(1)), Some(secs(2))));
        assert_eq!(at(9), None, "the third within ten seconds");
        assert_eq!(at(10), Some(secs(2)), "the first no longer counts for the limit or the delay");
        assert_eq!(at(10), None);
        assert_eq!((at(30), at(30), at(30)), (Some(secs(1)), Some(secs(2)), None), "the window is empty again");
    }

    #[test]
    fn restart_policy_accepts_zero_and_maximum_values() {
        assert_eq!(delays(Restart::always().limit(0, secs(60)), 0.0, 1), [None]);
        assert_eq!(delays(Restart::always().limit(1, Duration::ZERO), 0.0, 9).iter().flatten().count(), 9, "no window");
        let policy = Restart::always().limit(u32::MAX, Duration::MAX).backoff(Duration::MAX, Duration::ZERO);
        let all = delays(policy, 0.0, MAX_RESTARTS + 1);
        assert_eq!((all[0], all[40], all[MAX_RESTARTS as usize]), (Some(LONGEST), Some(LONGEST), None));
        let none = delays(Restart::always().limit(100, secs(60)).backoff(Duration::ZERO, secs(1)), 0.0, 100);
        assert!(none.iter().all(|delay| *delay == Some(Duration::ZERO)), "a zero delay does not grow");
    }

    #[test]
    fn restart_depends_on_policy_and_exit() {
        let ends = [
            Ended::Panicked(String::new()),
            Ended::Failed(String::new()),
            Ended::Stopped,
            Ended::Requested,
            Ended::Closed,
        ];
        for (policy, restarted) in
            [(Restart::never(), 0), (Restart::on_panic(), 1), (Restart::on_failure(), 2), (Restart::always(), 3)]
        {
            let restarts = Restarts::new(policy);
            assert_eq!(ends.each_ref().map(|end| restarts.applies_to(end)), [0, 1, 2, 3, 4].map(|n| n < restarted));
        }
    }
}
