//! Preference for the members in the zone of the caller.
//!
//! The balancer selects twice: in the zone, and among all members. The first selection gets the call unless it is clearly
//! worse than the second one. A strict preference would overload a zone with few members.

use std::hash::Hash;
use std::time::{Duration, Instant};

use super::{Balancer, Candidate, EQUAL_ERRORS, EQUAL_LATENCY, Kind, Method, MethodKey, Rank, Standing};

/// At most one call of this number leaves a healthy zone, to measure the latency of a member elsewhere.
const CALLS_PER_SAMPLE: usize = 32;

/// A member has a queue if it has this many more pending calls than another one, and is slower by [`QUEUE_LATENCY`].
const QUEUE_LOAD: usize = 2;

/// Callers that wait for their responses lose throughput by this factor, so [`EQUAL_LATENCY`] would be too high.
const QUEUE_LATENCY: f64 = 1.1;

/// Time and number of casts for which a member is not preferred, after it has reported that casts pile up. Both must pass,
/// because a caller with few casts gets few reports.
pub(crate) const CAST_RELIEF: Duration = Duration::from_secs(1);
const RELIEF_CASTS: u8 = 32;

/// A response is *late* after this part of its timeout, and counts for this number of selections. Many callers can overload a
/// member although none of them has a backlog there.
pub(crate) const LATE_DIVISOR: u32 = 3;
const LATE_SELECTIONS: u8 = 64;

/// The members of a group, as one caller sees them.
pub(crate) struct ByZone<'a, T> {
    pub(crate) all: &'a [T],
    /// The members in the zone of the caller. Empty if it has no zone.
    pub(crate) local: &'a [T],
}

impl<K: Clone + Eq + Hash> Balancer<K> {
    /// Like [`select`](Self::select), but prefers the members in the zone of the caller.
    pub(crate) fn select_by_zone<'a, T>(
        &self,
        members: ByZone<'a, T>,
        key: impl Fn(&'a T) -> Option<&'a K>,
        standing: impl Fn(&K) -> Standing,
        method: Option<(MethodKey, Kind)>,
        now: Instant,
        random: &mut dyn FnMut(usize) -> usize,
    ) -> Option<&'a K> {
        let any = self.select(members.all, &key, &standing, method, now, random)?;
        if members.local.is_empty() || members.local.len() == members.all.len() {
            return Some(any);
        }
        let Some(local) = self.select(members.local, &key, &standing, method, now, random) else { return Some(any) };
        let preferred = self.candidate(local, || standing(local), method, now);
        let other = self.candidate(any, || standing(any), method, now);
        let is_measured = matches!(method, Some((_, Kind::Unary)));
        let needs_sample = other.needs_sample || other.latency.is_none();
        let is_sample = is_measured && needs_sample && random(CALLS_PER_SAMPLE) == 0;
        let has_backlog =
            method.is_some_and(|method| self.has_backlog([(local, preferred), (any, other)], method, now));
        Some(if is_sample || has_backlog || preferred.is_clearly_worse(&other) { any } else { local })
    }

    /// Records the report of a member that it receives casts faster than it completes them.
    pub(crate) fn on_casts_piled_up(&mut self, member: &K, now: Instant) {
        if let Some(member) = self.members.get_mut(member) {
            member.cast_relief.set(Some((now + CAST_RELIEF, RELIEF_CASTS)));
        }
    }

    pub(crate) fn on_late_response(&self, member: &K, method: MethodKey) {
        if let Some(method) = self.method_of(member, method) {
            method.lateness.set(LATE_SELECTIONS);
        }
    }

    fn method_of(&self, member: &K, method: MethodKey) -> Option<&Method> {
        self.members.get(member)?.methods.iter().find(|it| it.key == method)
    }

    /// Counts a selection, and returns whether the member has responded late before it.
    fn was_late(&self, member: &K, method: MethodKey) -> bool {
        self.method_of(member, method).is_some_and(|it| it.lateness.replace(it.lateness.get().saturating_sub(1)) > 0)
    }

    /// Returns whether the first member responds late or has more unfinished work than its throughput explains, unlike the
    /// second one.
    fn has_backlog(&self, members: [(&K, Candidate); 2], (method, kind): (MethodKey, Kind), now: Instant) -> bool {
        if kind == Kind::Cast {
            let Some(member) = self.members.get(members[0].0) else { return false };
            let relief = member.cast_relief.get().filter(|(end, casts)| now < *end || *casts > 0);
            member.cast_relief.set(relief.map(|(end, casts)| (end, casts.saturating_sub(1))));
            return relief.is_some();
        }

        let [(own_load, own), (other_load, other)] = members.map(|(key, candidate)| {
            let method = self.method_of(key, method);
            let (waiting, throughput) = method.map(|method| (method.waiting, method.throughput)).unwrap_or_default();
            (if kind == Kind::Stream { candidate.load } else { waiting }, throughput)
        });
        let is_slower = own.response_time > other.response_time.mul_f64(QUEUE_LATENCY);
        let is_late = self.was_late(members[0].0, method) && (!self.was_late(members[1].0, method) || is_slower);
        is_late || own_load >= other_load + QUEUE_LOAD + own.capacity(&other, now)
    }
}

impl Candidate {
    fn is_clearly_worse(&self, other: &Self) -> bool {
        let ratio = self.latency.zip(other.latency).map(|(own, other)| own.div_duration_f64(other));
        let is_slow = !self.needs_sample && ratio.is_some_and(|ratio| ratio > EQUAL_LATENCY);
        let has_more_errors = self.errors - other.errors > EQUAL_ERRORS;
        self.rank != Rank::Good || is_slow || has_more_errors || self.is_silent(other) || self.has_queue(other)
    }

    fn has_queue(&self, other: &Self) -> bool {
        let ratio = self.long_latency.zip(other.long_latency).map(|(own, other)| own.div_duration_f64(other));
        self.load >= other.load + QUEUE_LOAD && ratio.is_some_and(|ratio| ratio > QUEUE_LATENCY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_member_is_preferred_up_to_each_threshold() {
        let millis = Duration::from_millis;
        let usual = Candidate { latency: Some(millis(100)), long_latency: Some(millis(100)), ..Candidate::default() };
        let cases = [
            (Candidate { load: 1000, ..usual }, false),
            (Candidate { load: 2, long_latency: Some(millis(110)), ..usual }, false),
            (Candidate { load: 2, long_latency: Some(millis(111)), ..usual }, true),
            (Candidate { load: 1, long_latency: Some(millis(111)), ..usual }, false),
            (Candidate { latency: Some(millis(200)), ..usual }, false),
            (Candidate { latency: Some(millis(201)), ..usual }, true),
            (Candidate { latency: Some(millis(201)), needs_sample: true, ..usual }, false),
            (Candidate { silence: millis(200), ..usual }, false),
            (Candidate { silence: millis(201), ..usual }, true),
            (Candidate { errors: 0.25, ..usual }, false),
            (Candidate { errors: 0.26, ..usual }, true),
            (Candidate { rank: Rank::FailedOnce, ..usual }, true),
        ];
        for (local, is_worse) in cases {
            assert_eq!(local.is_clearly_worse(&usual), is_worse, "{local:?}");
        }
    }
}
