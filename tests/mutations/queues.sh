# The rules of queues, which their oracle must need. `run` describes the format.
package=entities
targets=(--test entities)
evidence='oracle: '
seeds=20

filters=queues::random::
disable "a repeated id is ignored" queue/section.rs '!self.ids.contains(item.id)' true
disable "a key has one running message" queue/section/window.rs 'self.last_of_key.insert(item.key.clone(), position)' None
disable "a confirmation follows its save" queue/server/commands.rs 'Applied::AfterSave(Reply::Done)' 'Applied::Now(Reply::Done)'
disable "the next host resumes unfinished messages" queue/section/window.rs 'progress.unfinished.clone()' 'Vec::new()'
disable "an unfinished message keeps its chunk" queue/section/space.rs 'self.pin_or_discard(Pinned { positions: chunk.positions(), size: chunk.items.size() as u64 })' \
    'self.state.obsolete.push(Series::Chunks.name(&self.key, chunk.positions().end - 1));
     self.pin_or_discard(Pinned { positions: chunk.positions(), size: chunk.items.size() as u64 })'
disable "a move waits for running jobs" queue/server/task.rs 'window.running() == 0' true
disable "a message forces a save" host/runner/saving.rs '!changes_timers && outgoing.is_empty()' '!changes_timers'
disable "a message ends a deferral" host/runner.rs 'unsaved.outgoing.is_empty()' true
disable "an invalid message discards the change" queue/outbox/outgoing.rs 'Some(Box::new(error))' None
disable "an outbox keeps the order of its writes" queue/outbox/outgoing.rs 'format!("{PREFIX}{section} {epoch:016x} {sequence:016x} {index:08x} {shard:03x}")' \
    'format!("{PREFIX}{section} {index:08x} {epoch:016x} {sequence:016x} {shard:03x}")'

# Few seeds have this sequence of faults.
filters=refusal_after_an_unknown_effect
disable "a refusal after an unknown effect is unknown" queue/requests.rs 'error.effect() != Effect::NotDone' false
