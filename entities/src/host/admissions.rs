//! Calls to a shard that is closing.
//!
//! A shard moves when its methods have ended, and these may wait for calls to the same shard. Such a call is rejected like
//! any other. Its caller then asks for an *admission*, and repeats it.

use std::sync::Arc;

use distribute::CallContext;

use super::Host;
use crate::lock;
use crate::protocol::NestedCall;

/// Maximum number of unused admissions of a shard.
const MAX_ADMISSIONS: usize = 64;

impl Host {
    pub(super) fn admit(self: Arc<Self>, call: NestedCall) -> bool {
        let Some(context) = CallContext::current().filter(|_| call.key.check().is_ok()) else { return false };
        let now = self.shards.clock.now();
        let mut activations = lock(&self.activations);
        let Some(admissions) = activations.admissions(call.key.shard()) else { return false };
        if admissions.calls.len() == MAX_ADMISSIONS || !call.delays_a_move && now >= admissions.open_until {
            return false;
        }
        if !call.delays_a_move {
            admissions.deadline = now + self.shards.move_timeout();
        }
        admissions.calls.push((call.key, context.caller().clone()));
        true
    }
}
