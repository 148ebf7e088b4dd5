//! Sending entries. Each request has a size that suits the path, so an election or an outage discards little.

use std::time::Duration;

use distribute::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use tokio::time::Instant;

use super::super::format::{Command, Entry, Payload, Position, Vote};
use super::super::log::size_of;
use super::super::protocol::{PART, Part, PartRequest, PartResponse, RaftCall, RaftResult};
use super::super::raft::{Invalid, Types, log_id, position};
use super::{Client, Failure};
use crate::store::BATCH_SIZE;
use crate::{LONGEST, TARGET};

/// Bytes of the entries in the first request to a member, and the least that a later one gets.
pub(super) const MIN_BATCH_SIZE: usize = 64 << 10;

/// Time that the entries of one request should take. Each election discards the request that is under way. It is well above the
/// sync of a slow disk, for which small requests would only be slower.
const BATCH_TIME: Duration = Duration::from_secs(3);

/// The values of a request beside its entries.
#[derive(Clone, Copy)]
struct Header {
    vote: Vote,
    previous: Option<Position>,
    committed: Option<Position>,
}

impl Client {
    /// Sends the first entries of a request. openraft then repeats the others.
    pub(super) async fn append(
        &mut self,
        request: AppendEntriesRequest<Types>,
    ) -> Result<AppendResult<Types>, Failure> {
        let vote = Vote::of(&request.vote);
        let previous = position(request.prev_log_id);
        let header = Header { vote, previous, committed: position(request.leader_commit) };
        let entries = first_batch(request.entries.into_iter().map(Entry::of), self.batch_size);
        let last = entries.last().map(|entry| entry.position).or(previous);
        // While openraft searches for the end of a log, it sends entries that the member has, or must reject.
        if self.end_of_log != previous && total_size(&entries) > MIN_BATCH_SIZE {
            if let Ok(matched) = self.ask_for(vote, last).await? {
                return Ok(Ok(matched));
            }
            if let Err(error) = self.ask_for(vote, previous).await? {
                return Ok(Err(error));
            }
            self.end_of_log = previous;
        }
        let result = self.send_batch(header, entries).await;
        let result = self.conclude(previous, last, result)?;
        if result.is_ok() && self.end_of_log == previous {
            self.end_of_log = last;
        }
        Ok(result)
    }

    /// Succeeds if the member has an entry, or a snapshot with it.
    pub(super) async fn ask_for(&self, vote: Vote, entry: Option<Position>) -> Result<AppendResult<Types>, Failure> {
        let result = self.call(vote, RaftCall::Append { previous: entry, entries: Vec::new(), committed: None }).await;
        self.conclude(entry, entry, result)
    }

    async fn send_batch(&mut self, header: Header, entries: Vec<Entry>) -> Result<RaftResult, Failure> {
        if let [Entry { position, payload: Payload::Command(Command::Update { time, encoded }) }] = &entries[..]
            && encoded.len() > self.batch_size
        {
            return self.send_parts(header, *position, *time, encoded).await;
        }
        let Header { vote, previous, committed } = header;
        let size = total_size(&entries);
        let began = Instant::now();
        let result = self.call(vote, RaftCall::Append { previous, entries, committed }).await;
        self.batch_size = next_batch_size(self.batch_size, size, began.elapsed());
        result
    }

    /// Sends the bytes of an update that the member lacks. It may have some from an earlier request, or from another leader.
    async fn send_parts(
        &mut self,
        Header { vote, previous, committed }: Header,
        position: Position,
        time: u64,
        encoded: &Bytes,
    ) -> Result<RaftResult, Failure> {
        // The first part is empty, and only asks for the offset.
        let mut range = 0..0;
        loop {
            let bytes = encoded.slice(range.clone());
            let part = Part { position, time, size: encoded.len() as u64, offset: range.start as u64, bytes };
            let request = PartRequest { recipient: self.recipient, vote, previous, committed, part };
            let call = self.node()?.call(&self.name, PART, request).timeout(LONGEST);
            let began = Instant::now();
            let response = self.await_response(call, Some(position.index)).await;
            self.batch_size = next_batch_size(self.batch_size, range.len(), began.elapsed());
            let received = match response? {
                PartResponse::Complete(response) => return Ok(self.on_response(response)),
                // Another request may have completed the entry.
                PartResponse::Incomplete(received) if received < range.start as u64 => {
                    return Err("it no longer has the earlier parts of an entry".into());
                }
                PartResponse::Incomplete(received) if received < encoded.len() as u64 => received as usize,
                PartResponse::Incomplete(_) => return Err(Invalid.into()),
            };
            range = received..encoded.len().min(received + self.batch_size);
            let size = encoded.len();
            tracing::debug!(target: TARGET, voter = %self.name, position.index, ?range, size, "sending a part of an entry");
        }
    }

    /// Checks and records the result of a request with the entries after `previous`, up to `last`.
    fn conclude(
        &self,
        previous: Option<Position>,
        last: Option<Position>,
        result: Result<RaftResult, Failure>,
    ) -> Result<AppendResult<Types>, Failure> {
        let contacts = &self.network.contacts;
        match result.inspect_err(|_| contacts.on_failure(self.recipient.voter))? {
            RaftResult::Appended(matched) if matched == last => {
                if let Some(last) = last {
                    contacts.on_match(self.recipient.voter, last.index);
                }
                Ok(Ok(log_id(last)?))
            }
            RaftResult::Conflict(conflict) if Some(conflict) == previous => {
                Ok(Err(AppendError::Conflict { log_id: conflict.to_raft()?, hint: None }))
            }
            RaftResult::HigherVote(vote) => Ok(Err(AppendError::HigherVote(vote.to_raft()?))),
            _ => Err(Invalid.into()),
        }
    }
}

/// Returns the first entries that fit into `max_size` bytes, or a single larger one.
fn first_batch(entries: impl Iterator<Item = Entry>, max_size: usize) -> Vec<Entry> {
    let mut batch = Vec::new();
    let mut size = 0;
    for entry in entries {
        size += size_of(&entry) as usize;
        if !batch.is_empty() && size > max_size {
            break;
        }
        batch.push(entry);
    }
    batch
}

fn total_size(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| size_of(entry) as usize).sum()
}

/// Returns the bytes that would take [`BATCH_TIME`] at the rate of the last request. A request that is small and quick shows
/// only a lower bound for that rate.
fn next_batch_size(present: usize, sent: usize, time: Duration) -> usize {
    let fitting = (sent as f64 * BATCH_TIME.div_duration_f64(time.max(Duration::from_micros(1)))) as usize;
    let size = if time > BATCH_TIME { fitting } else { fitting.max(present) };
    size.clamp(MIN_BATCH_SIZE, BATCH_SIZE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_follows_the_rate_of_the_member() {
        let next = |present, sent, millis| next_batch_size(present, sent, Duration::from_millis(millis));
        assert_eq!(next(MIN_BATCH_SIZE, 60_000, 2), BATCH_SIZE);
        assert_eq!(next(MIN_BATCH_SIZE, 60_000, 750), 240_000);
        assert_eq!(next(BATCH_SIZE, 4_000_000, 48_000), 250_000);
        assert_eq!([next(BATCH_SIZE, 100, 2999), next(BATCH_SIZE, 100, 3001)], [BATCH_SIZE, MIN_BATCH_SIZE]);
    }
}
