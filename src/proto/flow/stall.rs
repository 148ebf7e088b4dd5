//! The rule by which a broadcast stops waiting for space in a mailbox that is being read.
//!
//! A read makes space only for the sender of that message, and perhaps too little. The whole group would then wait for
//! the backlog of another sender, or for many short messages before a long one.

use std::time::{Duration, Instant};

/// Factor by which such messages may exceed the capacity of a mailbox.
pub(crate) const MAX_OVERFILL: u64 = 2;

/// The ticket of the first waiting message to a mailbox, and the time at which a broadcast has found it there.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stall(Option<(u64, Instant)>);

impl Stall {
    /// Returns whether the first message has waited for the patience, and the mailbox was read after half of that time.
    pub(crate) fn is_overdue(&mut self, first: u64, read_at: Instant, patience: Duration, now: Instant) -> bool {
        self.0.take_if(|(ticket, _)| *ticket != first);
        let (_, since) = *self.0.get_or_insert((first, now));
        now >= since + patience && read_at >= since + patience / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_overdue_after_the_patience_if_its_mailbox_is_still_read() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut stall = Stall::default();
        let samples = [(1, 0, 0), (1, 500, 999), (1, 499, 1000), (1, 500, 1000), (2, 1000, 1000)];
        let results =
            samples.map(|(first, read, now)| stall.is_overdue(first, at(read), Duration::from_secs(1), at(now)));
        assert_eq!(results, [false, false, false, true, false]);
    }
}
