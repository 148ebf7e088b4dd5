# The rules of feeds, which their oracle must need. `run` describes the format.
package=feeds
targets=(--lib --test feeds)
evidence='oracle: '

filters='random quiet_pattern map_never_goes_back'
disable "a hole is a gap" pager/draft.rs 'number > draft.cursor.complete_after() + 1' false
disable "a lost removal clears" log.rs 'self.lost_removal > cursor.complete_after()' false
disable "a replay starts at the history" log.rs 'Cursor::with_snapshot(self.before_history())' 'Cursor::with_snapshot(self.newest)'
disable "only a page that reaches the shared ones attaches" pager.rs 'next.after >= shared.max(next.snapshot)' true
disable "a quiet pattern gets empty pages" pager.rs 'self.passed_size > self.history_size / 4' false
disable "a straggler gets an early page" pager/overtaking.rs 'std::mem::take(&mut self.has_stragglers)' false
disable "a quiet pattern gets early pages" pager/overtaking.rs 'self.searched_size > max_quiet_size' false
disable "a map skips replaced values" router/link.rs first.is_replaced false
disable "a run skips its passed values" queue.rs 'run.pass(number)' '()'
disable "a run has the same recipients" router/link.rs 'next_ids == ids' true
disable "a passed publication is not repeated" router/link.rs 'entry.after(number)' 'entry.after(0)'
disable "a full buffer reads its publication again" router/link.rs 'first - 1' first
disable "a lost publisher is a gap" router/link.rs '!is_complete' false
disable "a dead publisher may return" subscriber/call.rs '!may_return(&state, &publisher, &mut is_listed).await' true

filters='slow_paths late_publishers'
disable "early pages overtake a backlog" pager.rs 'age >= since + OVERTAKING_DELAY' false
disable "a backlog stays in the log" window.rs 'self.sent - self.confirmed < self.size' true
disable "a lost publisher repeats no event" router.rs 'link.received > 0' false
