//! Measures the memory of the decoder. The allocator counts for the whole process, so this program has only one test.

use std::alloc::System;
use std::collections::{BTreeMap, HashMap, VecDeque};

use cap::Cap;
use distribute::Message;
use distribute::error::CodecError;
use serde::{Deserialize, Serialize};

#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, usize::MAX);

/// About 1 KiB of memory for one byte of a body.
#[derive(Serialize, Deserialize, Message)]
struct Wide(Option<[[u64; 32]; 4]>);

/// Decodes collections of one element until the budget ends. Returns the highest memory use of the process so far, less
/// its present use, as a multiple of the budget.
fn peak<C: Message>(collection: &[u8]) -> f64 {
    let body = [&[251][..], &30_000u16.to_le_bytes(), &collection.repeat(30_000)].concat().into();
    let before = ALLOCATOR.allocated();
    let Err(CodecError::TooLarge { max, .. }) = Vec::<C>::decode(&body, C::VERSION) else {
        panic!("the body is within its budget")
    };
    (ALLOCATOR.max_allocated() - before) as f64 / max as f64
}

/// The order is that of the limits, because the peak of the process never falls.
#[test]
fn spare_capacity_of_small_collections_stays_within_the_documented_factors() {
    for (factor, limit) in [
        (peak::<VecDeque<Wide>>(&[1, 0]), 2.0),
        (peak::<HashMap<u8, Wide>>(&[1, 0, 0]), 4.0),
        (peak::<BTreeMap<u8, Wide>>(&[1, 0, 0]), 11.0),
    ] {
        println!("{factor:.1} times the budget");
        assert!(factor <= limit, "{factor} exceeds {limit}");
    }
}
