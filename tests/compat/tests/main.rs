//! Processes of a released build and of the current build together. `tests/compat/check.sh` builds them, and runs these
//! tests once for each release. It skips the modules `since_…` and `before_…` whose names exclude that release.
//!
//! A test is a function of two builds, and runs in both orders. To cover another feature, add a command to the program
//! in `tests/compat/node`, and a function here.

#![cfg(unix)]

/// Declares two tests for each function: one with the released build as its first argument, and one with the current.
macro_rules! in_both_orders {
    ($($test:ident),* $(,)?) => {$(
        mod $test {
            use crate::harness::Build::{Current, Released};

            #[test]
            #[ignore = "run tests/compat/check.sh"]
            fn released_first() {
                super::$test(Released, Current);
            }

            #[test]
            #[ignore = "run tests/compat/check.sh"]
            fn current_first() {
                super::$test(Current, Released);
            }
        }
    )*};
}

mod actors;
mod before_0_1_1;
mod before_0_1_2;
mod broadcasts;
mod cluster;
#[cfg(target_os = "linux")]
mod cut_pairs;
mod files;
mod guests;
mod harness;
mod large;
mod lost_packets;
mod rolling;
mod since_0_1_1;
mod since_0_1_2;
mod since_0_1_3;
mod since_0_1_4;
mod stored;
mod tool;
