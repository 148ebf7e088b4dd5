//! The size and the timeout of the next request of a forwarder, and its pauses after failures.

use std::time::Duration;

use distribute::__companion::{Backoff, BackoffPolicy};
use distribute::error::CallError;

use super::Params;
use crate::queue::QueueError;
use crate::queue::item::{GUEST_PAGE_LEN, PAGE_LEN, PAGE_SIZE};

pub(super) const AFTER_FAILURE: BackoffPolicy =
    BackoffPolicy { operation: "forward messages", first: Duration::from_millis(50), longest: Duration::from_secs(2) };

pub(super) const AFTER_REFUSAL: BackoffPolicy = BackoffPolicy { longest: Duration::from_secs(30), ..AFTER_FAILURE };

/// Limit for the time of one request, which doubles after each timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(1800);

/// Size of the first batch, in bytes. It doubles with each success, so a slow path is not flooded.
const FIRST_BATCH_SIZE: usize = 16 << 10;

/// A number of records, and a size in bytes at which no more are added.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) len: usize,
    pub(super) size: usize,
}

impl Limits {
    pub(super) fn largest(max_request_size: usize) -> Self {
        Self { len: PAGE_LEN, size: PAGE_SIZE.min(max_request_size.div_ceil(4)) }
    }
}

pub(super) struct Pace {
    is_of_guest: bool,
    batch: Limits,
    /// Whether each batch has one message until a success, to find out whether a failure remains.
    is_probing: bool,
    timeout: Duration,
    /// In a row.
    failures: u32,
    seed: u64,
}

impl Pace {
    pub(super) fn new(params: &Params, seed: u64) -> Self {
        let batch = Limits { len: PAGE_LEN, size: FIRST_BATCH_SIZE };
        Self { is_of_guest: params.is_of_guest, batch, is_probing: false, timeout: params.timeout, failures: 0, seed }
    }

    pub(super) fn restart(&mut self, params: &Params) {
        *self = Self::new(params, self.seed);
    }

    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(super) fn next_limits(&mut self, max_request_size: usize) -> Limits {
        self.batch.len = self.batch.len.min(if self.is_of_guest { GUEST_PAGE_LEN } else { PAGE_LEN });
        self.batch.size = self.batch.size.min(Limits::largest(max_request_size).size);
        if self.is_probing { Limits { len: 1, ..self.batch } } else { self.batch }
    }

    pub(super) fn probe(&mut self) {
        self.is_probing = true;
    }

    /// Starts again with batches of one message, to find the refused one.
    pub(super) fn single_out(&mut self) {
        self.batch.len = 1;
    }

    /// Takes the response to a batch, which may be a refusal.
    pub(super) fn on_response(&mut self) {
        self.failures = 0;
    }

    pub(super) fn on_forwarded(&mut self) {
        self.on_response();
        let size = if self.is_probing { FIRST_BATCH_SIZE } else { FIRST_BATCH_SIZE.max(2 * self.batch.size) };
        self.batch = Limits { len: 2 * self.batch.len, size };
        self.is_probing = false;
    }

    /// Returns the pause before the next round.
    pub(super) fn on_failure(&mut self, error: &QueueError) -> Duration {
        self.probe();
        if matches!(error, QueueError::Call(CallError::Timeout(_))) {
            self.timeout = MAX_TIMEOUT.min(self.timeout.saturating_mul(2));
        }
        let policy = if self.is_of_guest && error.is_permanent() { AFTER_REFUSAL } else { AFTER_FAILURE };
        self.seed = self.seed.wrapping_add(1);
        let delay = Backoff::with_seed(self.seed, policy).after(self.failures).next_delay();
        self.failures = self.failures.saturating_add(1);
        delay
    }
}
