//! Randomness: of the operating system for secrets, and from a seed for the choices of a node.

use std::sync::Mutex;

use crate::util::sync::lock;

/// Fills a buffer with random bytes that are suitable for secrets.
pub(crate) fn fill_random(buffer: &mut [u8]) {
    getrandom::fill(buffer).expect("the operating system gives random bytes");
}

/// Generator for the choices of a node, such as the member that gets a call. Never for secrets.
#[derive(Debug)]
pub(crate) struct Choices(Mutex<fastrand::Rng>);

impl Choices {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Mutex::new(fastrand::Rng::with_seed(seed)))
    }

    /// Returns the seed for another generator.
    pub(crate) fn seed(&self) -> u64 {
        lock(&self.0).u64(..)
    }

    /// Returns a generator for one operation, which needs no lock.
    pub(crate) fn fork(&self) -> fastrand::Rng {
        fastrand::Rng::with_seed(self.seed())
    }
}
