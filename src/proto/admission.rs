//! Admission control for incoming handshakes. The more handshakes are running, the stricter it is.
//!
//! | running handshakes | address not validated | address validated |
//! |---|---|---|
//! | less than a quarter of the slots | admitted | admitted |
//! | less than all slots | Retry | admitted |
//! | all slots, address of a member | Retry | admitted while a reserved slot is free, then rejected |
//! | all slots | ignored | rejected |
//!
//! Many nodes may share an address, so the number of connections from a source does not count, only the number of
//! failed handshakes. The source address of a first packet can be forged. Therefore a failure from an address that was
//! not validated only means that this source must validate its address from then on. Failures from validated addresses
//! are counted: a source with [`MAX_FAILURES`] of them within [`FAILURES_WINDOW`] is ignored for [`IGNORE_DURATION`].
//!
//! Addresses of members are never ignored, because an attacker that shares an address with members could otherwise lock
//! them out. After too many failures, however, such an address cannot use the reserved slots.
//!
//! Whole fleets reach a gate from one address. A gate therefore treats a guest like a member if its first packet is
//! marked for this gate, and admits the other handshakes of a throttled source at a limited rate.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::num::NonZero;
use std::time::{Duration, Instant};

use lru::LruCache;

use crate::id::Source;

/// Number of failed handshakes of one source within [`FAILURES_WINDOW`] after which it is ignored.
pub(crate) const MAX_FAILURES: usize = 10;

/// See [`MAX_FAILURES`].
pub(crate) const FAILURES_WINDOW: Duration = Duration::from_secs(10);

/// Time for which a source is ignored after too many failures.
pub(crate) const IGNORE_DURATION: Duration = Duration::from_secs(10);

/// Number of handshakes that a throttled source may start on a gate at once.
const THROTTLED_BURST: u32 = 128;

/// Interval of its further handshakes.
const THROTTLED_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of sources whose failures are remembered. The ones with the latest failures are kept.
pub(crate) const MAX_SOURCES: usize = 4096;

/// Maximum number of concurrent handshakes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) slots: usize,
    /// Additional slots for addresses of members.
    pub(crate) reserved: usize,
    /// Whether a throttled source keeps a limited rate.
    pub(crate) is_gate: bool,
}

/// Decision about a first packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdmissionDecision {
    /// The handshake may start. [`Admission::release`] releases the slot.
    Admit(HandshakeSlot),
    /// The client must validate its address and try again.
    Retry,
    /// The client is notified that the node is at its limit.
    Reject,
    /// The packet is dropped without a response.
    Ignore,
}

/// The kind of slot that a handshake occupies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandshakeSlot {
    Regular,
    Reserved,
}

/// Counters of incoming connection attempts. They only increase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AdmissionStats {
    /// Handshakes that were admitted.
    pub admitted: u64,
    /// Handshakes that were admitted to a slot reserved for addresses of members. Included in `admitted`.
    pub admitted_reserved: u64,
    /// First packets that were answered with a Retry, which asks the client to validate its address.
    pub retries_sent: u64,
    /// First packets from validated addresses that were rejected because all slots were in use.
    pub rejected: u64,
    /// First packets from addresses that were not validated, dropped because all slots were in use.
    pub ignored: u64,
    /// First packets that were dropped because too many handshakes of their source had failed.
    pub ignored_throttled: u64,
    /// Handshakes that failed in TLS or in the HELLO exchange, on either side. Timeouts are not included.
    pub failed: u64,
    /// Number of times that a source was throttled after too many failures.
    pub sources_throttled: u64,
}

/// Failures of one source with a validated address.
#[derive(Debug, Default)]
struct FailureRecord {
    /// Times of the last failures, at most [`MAX_FAILURES`].
    failures: VecDeque<Instant>,
    ignored_until: Option<Instant>,
    /// End of the schedule from which each throttled handshake takes [`THROTTLED_INTERVAL`].
    paid_at: Option<Instant>,
}

impl FailureRecord {
    /// Returns whether the rate allows a handshake. A forged address must not use it up, so only a validated one counts.
    fn try_handshake(&mut self, is_validated: bool, now: Instant) -> bool {
        let paid_at = self.paid_at.unwrap_or(now).max(now) + THROTTLED_INTERVAL;
        let is_allowed = paid_at <= now + THROTTLED_BURST * THROTTLED_INTERVAL;
        if is_allowed && is_validated {
            self.paid_at = Some(paid_at);
        }
        is_allowed
    }
}

/// Admission control of one node.
#[derive(Debug)]
pub(crate) struct Admission {
    limits: Limits,
    regular: usize,
    reserved: usize,
    /// Sources that must validate their address, and until when.
    unvalidated_failures: LruCache<Source, Instant>,
    /// Failures of sources with validated addresses.
    validated_failures: LruCache<Source, FailureRecord>,
    counters: AdmissionStats,
}

impl Admission {
    pub(crate) fn new(limits: Limits) -> Self {
        let capacity = const { NonZero::new(MAX_SOURCES).unwrap() };
        Self {
            limits,
            regular: 0,
            reserved: 0,
            unvalidated_failures: LruCache::sparse(capacity),
            validated_failures: LruCache::sparse(capacity),
            counters: AdmissionStats::default(),
        }
    }

    pub(crate) fn counters(&self) -> &AdmissionStats {
        &self.counters
    }

    /// Returns the number of running handshakes.
    pub(crate) fn running(&self) -> usize {
        self.regular + self.reserved
    }

    /// Decides on a first packet. `is_member` is called only if the decision depends on it.
    pub(crate) fn on_first_packet(
        &mut self,
        from: IpAddr,
        is_validated: bool,
        is_member: impl FnOnce() -> bool,
        now: Instant,
    ) -> AdmissionDecision {
        let decision = self.decide(from.into(), is_validated, is_member, now);
        let counters = &mut self.counters;
        match decision {
            AdmissionDecision::Admit(HandshakeSlot::Regular) => self.regular += 1,
            AdmissionDecision::Admit(HandshakeSlot::Reserved) => {
                self.reserved += 1;
                counters.admitted_reserved += 1;
            }
            AdmissionDecision::Retry => counters.retries_sent += 1,
            AdmissionDecision::Reject => counters.rejected += 1,
            // Counted in `decide`, which knows the reason.
            AdmissionDecision::Ignore => {}
        }
        if let AdmissionDecision::Admit(_) = decision {
            counters.admitted += 1;
        }
        decision
    }

    fn decide(
        &mut self,
        source: Source,
        is_validated: bool,
        is_member: impl FnOnce() -> bool,
        now: Instant,
    ) -> AdmissionDecision {
        let Limits { slots, reserved, is_gate } = self.limits;
        let is_throttled = self.validated_failures.peek(&source).is_some_and(|record| record.ignored_until > Some(now));
        let is_full = self.regular >= slots;
        let is_member = (is_throttled || is_full) && is_member();
        if is_throttled && !is_member {
            let record = self.validated_failures.peek_mut(&source).filter(|_| is_gate);
            if !record.is_some_and(|record| record.try_handshake(is_validated, now)) {
                self.counters.ignored_throttled += 1;
                return AdmissionDecision::Ignore;
            }
        }
        let needs_validation =
            is_throttled || self.unvalidated_failures.peek(&source).is_some_and(|until| *until > now);
        match is_validated {
            false if is_full && !is_member => {
                self.counters.ignored += 1;
                AdmissionDecision::Ignore
            }
            false if is_full || needs_validation || self.regular >= slots / 4 => AdmissionDecision::Retry,
            true if is_full && is_member && !is_throttled && self.reserved < reserved => {
                AdmissionDecision::Admit(HandshakeSlot::Reserved)
            }
            true if is_full => AdmissionDecision::Reject,
            _ => AdmissionDecision::Admit(HandshakeSlot::Regular),
        }
    }

    /// Releases the slot of a handshake that has ended, successfully or not.
    pub(crate) fn release(&mut self, slot: HandshakeSlot) {
        match slot {
            HandshakeSlot::Regular => self.regular -= 1,
            HandshakeSlot::Reserved => self.reserved -= 1,
        }
    }

    /// Records a handshake that failed because of the remote side.
    pub(crate) fn record_failure(&mut self, from: IpAddr, is_validated: bool, now: Instant) {
        let source = Source::from(from);
        self.counters.failed += 1;
        if !is_validated {
            self.unvalidated_failures.put(source, now + FAILURES_WINDOW);
            return;
        }
        let record = self.validated_failures.get_or_insert_mut(source, FailureRecord::default);
        if record.ignored_until > Some(now) {
            if self.limits.is_gate {
                // Each end of the throttling would allow a burst beside the rate.
                record.ignored_until = Some(now + IGNORE_DURATION);
            }
            return;
        }
        record.failures.push_back(now);
        while record.failures.front().is_some_and(|first| *first + FAILURES_WINDOW <= now) {
            record.failures.pop_front();
        }
        if record.failures.len() >= MAX_FAILURES {
            record.failures.clear();
            record.ignored_until = Some(now + IGNORE_DURATION);
            self.counters.sources_throttled += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { slots: 8, reserved: 2, is_gate: false };

    fn v4(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    fn later(start: Instant, millis: u64) -> Instant {
        start + Duration::from_millis(millis)
    }

    fn admission(regular: usize, now: Instant) -> Admission {
        let mut admission = Admission::new(LIMITS);
        for _ in 0..regular {
            assert_eq!(
                admission.on_first_packet(v4(1), true, || false, now),
                AdmissionDecision::Admit(HandshakeSlot::Regular)
            );
        }
        admission
    }

    /// Decisions for each number of running handshakes: without and with a validated address, then the same for a
    /// member.
    #[test]
    fn admission_depends_on_load_validation_and_membership() {
        let now = Instant::now();
        let admit = AdmissionDecision::Admit(HandshakeSlot::Regular);
        for (running, unvalidated, validated, member_unvalidated, member) in [
            (0, admit, admit, admit, admit),
            (1, admit, admit, admit, admit),
            (2, AdmissionDecision::Retry, admit, AdmissionDecision::Retry, admit),
            (7, AdmissionDecision::Retry, admit, AdmissionDecision::Retry, admit),
            (
                8,
                AdmissionDecision::Ignore,
                AdmissionDecision::Reject,
                AdmissionDecision::Retry,
                AdmissionDecision::Admit(HandshakeSlot::Reserved),
            ),
        ] {
            let decide = |is_validated, is_member| {
                admission(running, now).on_first_packet(v4(9), is_validated, || is_member, now)
            };
            let decisions = [decide(false, false), decide(true, false), decide(false, true), decide(true, true)];
            assert_eq!(decisions, [unvalidated, validated, member_unvalidated, member], "{running}");
        }
    }

    /// With fewer than four slots there is no quarter, so every address must be validated.
    #[test]
    fn single_handshake_slot_requires_address_validation() {
        let now = Instant::now();
        let mut admission = Admission::new(Limits { slots: 1, reserved: 0, is_gate: false });
        assert_eq!(admission.on_first_packet(v4(1), false, || true, now), AdmissionDecision::Retry);
        assert_eq!(
            admission.on_first_packet(v4(1), true, || true, now),
            AdmissionDecision::Admit(HandshakeSlot::Regular)
        );
        assert_eq!(
            admission.on_first_packet(v4(2), true, || true, now),
            AdmissionDecision::Reject,
            "there are no reserved slots"
        );
        admission.release(HandshakeSlot::Regular);
        assert_eq!(
            admission.on_first_packet(v4(2), true, || true, now),
            AdmissionDecision::Admit(HandshakeSlot::Regular)
        );
    }

    #[test]
    fn reserved_handshake_slots_are_limited_and_reusable() {
        let now = Instant::now();
        let mut admission = admission(8, now);
        let arrive = |admission: &mut Admission| admission.on_first_packet(v4(2), true, || true, now);
        assert_eq!(arrive(&mut admission), AdmissionDecision::Admit(HandshakeSlot::Reserved));
        assert_eq!(arrive(&mut admission), AdmissionDecision::Admit(HandshakeSlot::Reserved));
        assert_eq!(arrive(&mut admission), AdmissionDecision::Reject);
        assert_eq!(admission.running(), 10);
        admission.release(HandshakeSlot::Reserved);
        assert_eq!(arrive(&mut admission), AdmissionDecision::Admit(HandshakeSlot::Reserved));
        admission.release(HandshakeSlot::Regular);
        assert_eq!(
            arrive(&mut admission),
            AdmissionDecision::Admit(HandshakeSlot::Regular),
            "regular slots are used first"
        );
        let AdmissionStats { admitted, admitted_reserved, rejected, .. } = *admission.counters();
        assert_eq!((admitted, admitted_reserved, rejected), (12, 3, 1));
    }

    /// The tenth failure within ten seconds throttles the source for ten seconds.
    #[test]
    fn ten_failures_in_ten_seconds_throttle_source() {
        let start = Instant::now();
        let fail = |pause: u64, times: u64| {
            let mut admission = Admission::new(LIMITS);
            (0..times).for_each(|n| admission.record_failure(v4(1), true, later(start, n * pause)));
            (admission, later(start, (times - 1) * pause))
        };
        let (mut nine, now) = fail(0, 9);
        assert_eq!(nine.on_first_packet(v4(1), true, || false, now), AdmissionDecision::Admit(HandshakeSlot::Regular));
        let (mut slow, now) = fail(1112, 20);
        assert_eq!(
            slow.on_first_packet(v4(1), true, || false, now),
            AdmissionDecision::Admit(HandshakeSlot::Regular),
            "never ten in ten seconds"
        );
        let (mut ten, now) = fail(1111, 10);
        for is_validated in [true, false] {
            assert_eq!(ten.on_first_packet(v4(1), is_validated, || false, now), AdmissionDecision::Ignore);
            assert_eq!(
                ten.on_first_packet(v4(1), is_validated, || false, later(now, 9_999)),
                AdmissionDecision::Ignore
            );
        }
        assert_eq!(
            ten.on_first_packet(v4(2), true, || false, now),
            AdmissionDecision::Admit(HandshakeSlot::Regular),
            "another source"
        );
        assert_eq!(
            ten.on_first_packet(v4(1), true, || false, later(now, 10_000)),
            AdmissionDecision::Admit(HandshakeSlot::Regular),
            "the throttling has ended"
        );
        let AdmissionStats { failed, ignored_throttled, sources_throttled, .. } = *ten.counters();
        assert_eq!((failed, ignored_throttled, sources_throttled), (10, 4, 1));
    }

    #[test]
    fn gate_limits_the_rate_of_a_throttled_source() {
        let start = Instant::now();
        let mut admission = Admission::new(Limits { is_gate: true, ..LIMITS });
        (0..10).for_each(|_| admission.record_failure(v4(1), true, start));
        for _ in 0..200 {
            assert_eq!(admission.on_first_packet(v4(1), false, || false, start), AdmissionDecision::Retry);
        }
        for (millis, expected) in [(0, 128), (249, 0), (250, 1), (9_250, 36), (18_250, 36)] {
            let now = later(start, millis);
            let mut admitted = 0;
            while let AdmissionDecision::Admit(slot) = admission.on_first_packet(v4(1), true, || false, now) {
                admission.record_failure(v4(1), true, now);
                admission.release(slot);
                admitted += 1;
            }
            assert_eq!(admitted, expected, "{millis}");
        }
    }

    /// An attacker can forge source addresses, but cannot have another source ignored.
    #[test]
    fn failures_from_unvalidated_address_only_cause_retry() {
        let now = Instant::now();
        let mut admission = Admission::new(LIMITS);
        (0..1000).for_each(|_| admission.record_failure(v4(1), false, now));
        assert_eq!(admission.on_first_packet(v4(1), false, || false, now), AdmissionDecision::Retry);
        assert_eq!(
            admission.on_first_packet(v4(1), true, || false, now),
            AdmissionDecision::Admit(HandshakeSlot::Regular)
        );
        assert_eq!(
            admission.on_first_packet(v4(2), false, || false, now),
            AdmissionDecision::Admit(HandshakeSlot::Regular)
        );
        let soon = later(now, 9_999);
        assert_eq!(admission.on_first_packet(v4(1), false, || false, soon), AdmissionDecision::Retry);
        admission.release(HandshakeSlot::Regular);
        assert_eq!(
            admission.on_first_packet(v4(1), false, || false, later(now, 10_000)),
            AdmissionDecision::Admit(HandshakeSlot::Regular)
        );
    }

    /// Failures from an address that members share do not have the members ignored, but cost them the reserved slots.
    #[test]
    fn failures_at_shared_address_do_not_throttle_members() {
        let now = Instant::now();
        let mut admission = Admission::new(LIMITS);
        (0..10).for_each(|_| admission.record_failure(v4(1), true, now));
        assert_eq!(admission.on_first_packet(v4(1), false, || true, now), AdmissionDecision::Retry);
        for _ in 0..8 {
            assert_eq!(
                admission.on_first_packet(v4(1), true, || true, now),
                AdmissionDecision::Admit(HandshakeSlot::Regular)
            );
        }
        assert_eq!(admission.on_first_packet(v4(1), true, || true, now), AdmissionDecision::Reject);
        assert_eq!(
            admission.on_first_packet(v4(2), true, || true, now),
            AdmissionDecision::Admit(HandshakeSlot::Reserved)
        );
    }

    /// An IPv4 address is one source, also in its IPv6-mapped form. For IPv6, the first 64 bits are the source.
    #[test]
    fn ipv6_sources_are_grouped_by_64_bit_prefix() {
        let now = Instant::now();
        let of = |text: &str| text.parse::<IpAddr>().unwrap();
        for (one, other, is_same) in [
            ("2001:db8:0:1::1", "2001:db8:0:1:ffff:ffff:ffff:ffff", true),
            ("2001:db8:0:1::1", "2001:db8:0:2::1", false),
            ("10.0.0.1", "::ffff:10.0.0.1", true),
            ("10.0.0.1", "10.0.0.2", false),
        ] {
            let mut admission = Admission::new(LIMITS);
            (0..10).for_each(|_| admission.record_failure(of(one), true, now));
            let is_ignored = admission.on_first_packet(of(other), true, || false, now) == AdmissionDecision::Ignore;
            assert_eq!(is_ignored, is_same, "{one} {other}");
        }
    }

    /// Only the sources with the latest failures are remembered.
    #[test]
    fn oldest_throttled_source_is_evicted_at_limit() {
        let now = Instant::now();
        let source = |n: usize| IpAddr::from((0x0b00_0000 + n as u32).to_be_bytes());
        let mut admission = Admission::new(LIMITS);
        for n in 0..MAX_SOURCES {
            (0..10).for_each(|_| admission.record_failure(source(n), true, now));
        }
        // Updated again, so it is no longer the oldest.
        admission.record_failure(source(0), true, now);
        let ignored = |admission: &mut Admission, n| {
            admission.on_first_packet(source(n), false, || false, now) == AdmissionDecision::Ignore
        };
        assert!([0, 1, MAX_SOURCES - 1].into_iter().all(|n| ignored(&mut admission, n)));
        admission.record_failure(source(MAX_SOURCES), true, now);
        assert_eq!(admission.validated_failures.len(), MAX_SOURCES);
        assert!(ignored(&mut admission, 0) && !ignored(&mut admission, 1) && ignored(&mut admission, 2));
    }
}
