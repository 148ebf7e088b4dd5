# The rules that keep the writes of a replicated store. `run` describes the format.
package=entities
programs=replicated
targets=(--test replicated)
evidence='test result: FAILED'
seeds=2

filters=faults::power_cut
replace store/replicated/log.rs 'Durability::Synced, append' 'if crate::lacks("sync") { Durability::Repeatable } else { Durability::Synced }, append'
noticed sync "$filters"

filters=faults::former_leader
replace store/replicated/voter.rs 'self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.map_err(|_| Rejection::NoLeader)?;' \
    'if !crate::lacks("read-index") { self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.map_err(|_| Rejection::NoLeader)?; }'
noticed read-index "$filters" 'random:: --skip slow_disks'

filters=faults::write_whose_response
disable single-write store/replicated/client.rs '!is_read' false

filters=tasks::wiped_voter
replace store/replicated/file.rs 'let voter = random()?' \
    'let voter = if crate::lacks("random-id") { crate::Key::from(self.node.as_str()).shard().into() } else { random()? }'
noticed random-id "$filters"

filters=damage::voter_with_a_damaged_log
disable receipt store/replicated/receipt.rs 'present >= synced' true
