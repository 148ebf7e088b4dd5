//! Placement of shards. Shards stay in place up to an equal quota, and the others go to the emptiest hosts.

use std::cmp::Reverse;

use super::{HostId, ShardRow, Versioned};
use crate::key::mix;

/// A host that can get shards.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) id: HostId,
    pub(super) state_version: u32,
    pub(super) shards: usize,
}

/// Returns a new row for each free shard, with the version of the present one. Returns none without candidates.
///
/// A shard avoids hosts with an older state version than its last owner, because they refuse newer state.
pub(super) fn assign(
    free: &[(u16, Option<Versioned<ShardRow>>)],
    mut candidates: Vec<Candidate>,
) -> Vec<(u16, Versioned<ShardRow>)> {
    let assign = |&(shard, row): &(u16, Option<Versioned<ShardRow>>)| {
        let (epoch, needed) = row.map_or((0, 0), |(epoch, row)| (epoch, row.state_version));
        // The last part spreads the remainders of hosts that plan at the same time. It omits the random half of the id.
        let rank =
            |host: &&mut Candidate| (host.state_version < needed, host.shards, mix((host.id >> 32) ^ u64::from(shard)));
        let host = candidates.iter_mut().min_by_key(rank)?;
        host.shards += 1;
        Some((shard, (epoch, ShardRow { owner: host.id, state_version: host.state_version })))
    };
    free.iter().map_while(assign).collect()
}

/// Returns the number of shards that a host has beyond its quota, as far as emptier hosts can take them.
pub(super) fn surplus(id: HostId, mut candidates: Vec<Candidate>) -> usize {
    candidates.sort_by_key(|host| (Reverse(host.shards), host.id));
    let Some(rank) = candidates.iter().position(|host| host.id == id) else { return 0 };
    let total: usize = candidates.iter().map(|host| host.shards).sum();
    let quota = total / candidates.len() + usize::from(rank < total % candidates.len());
    let own = candidates.remove(rank);
    candidates.retain(|host| host.state_version >= own.state_version);
    let mut kept = own.shards;
    while kept > quota
        && let Some(emptiest) = candidates.iter_mut().min_by_key(|host| host.shards)
        && emptiest.shards + 1 < kept
    {
        emptiest.shards += 1;
        kept -= 1;
    }
    own.shards - kept
}
