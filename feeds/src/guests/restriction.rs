//! The effect of the rule for keys on one call that publishes.

use std::collections::BTreeSet;

use crate::key::check_pattern;

/// Number of refused keys after which the guest gets the patterns, and refuses such keys itself. A device may pay for its traffic.
const MANY_REFUSALS: u64 = 60;

/// Maximum size of the patterns in a receipt, in bytes.
const MAX_PATTERNS_SIZE: usize = 4096;

#[derive(Default)]
pub(super) struct Restriction {
    /// The patterns that the guest has had each time that it has lost a value.
    patterns: Option<BTreeSet<String>>,
    refusals: u64,
}

impl Restriction {
    pub(super) fn on_removal(&mut self, allowed: &[String]) {
        let is_common = |pattern: &&String| self.patterns.as_ref().is_none_or(|earlier| earlier.contains(*pattern));
        self.patterns = Some(allowed.iter().filter(is_common).cloned().collect());
    }

    /// Returns the patterns for the guest, once.
    pub(super) fn on_refusal(&mut self, allowed: &[String]) -> Option<Vec<String>> {
        self.on_removal(allowed);
        self.refusals += 1;
        let is_usable = || {
            let size: usize = allowed.iter().map(String::len).sum();
            size <= MAX_PATTERNS_SIZE && allowed.iter().all(|pattern| check_pattern(pattern).is_ok())
        };
        (self.refusals == MANY_REFUSALS && is_usable()).then(|| allowed.to_vec())
    }

    /// Returns whether a lost value may be allowed again. The call must then end, so that the guest sends its latest values.
    pub(super) fn is_relaxed(&self, allowed: &[String]) -> bool {
        self.patterns.as_ref().is_some_and(|earlier| allowed.iter().any(|pattern| !earlier.contains(pattern)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_gets_patterns_of_up_to_4096_bytes() {
        for (size, is_sent) in [(4096, true), (4097, false)] {
            let mut allowed: Vec<_> = (0..40).map(|number| format!("{number:0100}")).collect();
            allowed.push("a".repeat(size - 4000));
            let mut restriction = Restriction::default();
            let sent = (0..MANY_REFUSALS).find_map(|_| restriction.on_refusal(&allowed));
            assert_eq!(sent, is_sent.then_some(allowed));
        }
    }
}
