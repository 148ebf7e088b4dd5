mod hostile;
mod receiver;
mod sender;
mod sessions;

use super::*;
use crate::wire::credit::MailboxLimits;

const LIMITS: InboundLimits = InboundLimits {
    window: 1000,
    max_window: 64_000,
    max_message: 20_000,
    max_windows: 50_000,
    max_large: 10_000,
    capacity: MailboxLimits { messages: 16, bytes: 30_000, flows: 12 },
};
const MAX_COST: u64 = LIMITS.max_message + MESSAGE_OVERHEAD;

/// Credit of a session that needs no memory of the pool.
const FREE_CREDIT: u64 = 6 * LIMITS.window;

/// Size of each of the two budgets of the node.
const BUDGET: u64 = 60_000;

/// Upper bound for the used memory of a [`pool`] with live sessions. One message may exceed the first budget.
const MAX_POOL: u64 = 2 * BUDGET + 9 * MAX_COST / 4 + 2 * LIMITS.window;

fn pool() -> CreditPool {
    CreditPool::new(BUDGET, BUDGET).with_space_for(MAX_COST)
}
