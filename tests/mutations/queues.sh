# The rules of queues, which their oracle must need. `run` describes the format.
package=entities
targets=(--test entities)
evidence='oracle: '
seeds=20

filters='queues::random:: --skip on_a_replicated_store'
disable "a repeated id is ignored" queue/section/appends.rs '!self.has_stored_id(item.id)' true
disable "a key has one running message" queue/section/window/reads.rs 'self.log_place(position, Place::Behind)' \
    'self.place(position, now)'
disable "a confirmation follows its save" queue/server/commands.rs appended.needs_save false
disable "the next host resumes unfinished messages" queue/section/window/backlog.rs 'unread.insert(range.clone())' '()'
disable "an unfinished message keeps its chunk" queue/section/space.rs 'self.pin_or_discard(Pinned { positions: chunk.positions(), size: chunk.items.size() as u64 })' \
    'self.state.obsolete.push(Series::Chunks.name(&self.key, chunk.positions().end - 1));
     self.pin_or_discard(Pinned { positions: chunk.positions(), size: chunk.items.size() as u64 })'
disable "a worker keeps its jobs between calls" queue/worker/call.rs 'self.work().await' \
    'let worked = self.work().await;
     let positions = Vec::from_iter(self.jobs.announce().0.claims.iter().map(|claim| claim.run.position));
     self.jobs.drop_handlers(&positions, DropCause::Revoked);
     self.jobs.forget(positions);
     worked'
disable "a job needs room" queue/worker/jobs.rs 'room.permits.split(permits)' 'room.permits.split(0)'
disable "a message forces a save" host/runner/saving.rs '!changes_timers && outgoing.is_empty()' '!changes_timers'
disable "a message ends a deferral" host/runner.rs 'unsaved.outgoing.is_empty()' true
disable "an invalid message discards the change" queue/outgoing.rs 'Some(Box::new(error))' None
disable "an outbox keeps the order of its writes" queue/outgoing.rs 'format!("{prefix}{section} {stamp} {index:08x} {shard:03x}")' \
    'format!("{prefix}{section} {index:08x} {stamp} {shard:03x}")'

# Few seeds have this sequence of faults.
filters=refusal_after_an_unknown_effect
disable "a refusal after an unknown effect is unknown" queue/requests.rs 'error.effect() != Effect::NotDone' false

filters=restarts_and_crashes_of_hosts
disable "the next host waits for the workers" queue/section/window/holders.rs '!self.awaited.is_empty()' false
filters=next_host_waits_for_the_grace
disable "a long run has a stored mark" queue/section/window/holders.rs job.has_mark false
filters=pause_of_the_store_repeats
disable "the grace does not run without a lease" queue/worker/section.rs 'self.jobs.vacant_at.max(Some(sent_at))' None
filters=host_that_is_cut_off_with_the_worker
disable "a host that is cut off extends no grace" queue/server/absence.rs 'self.reach.side()' None
filters=job_from_before_a_restore
disable "a claim names the id of its message" queue/section/window/jobs.rs 'entry.item.id == id' true
filters=host_that_loses_the_network
disable "only the majority takes jobs" queue/server/absence.rs HostCondition::CutOff HostCondition::Working
