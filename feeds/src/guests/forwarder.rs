//! The task that passes the publications of a guest to its gate.

use std::convert::Infallible;
use std::sync::Arc;

use distribute::__companion::max_message_size;
use distribute::guest::GATE;
use distribute::{Bytes, Node};

use super::protocol::{self, BATCH_LEN, BATCH_SIZE, Batch, Publication};
use super::retry::{Failure, Retry, START_TIMEOUT};
use crate::TARGET;
use crate::error::FeedError;
use crate::log::{Access, Found, Log};
use crate::protocol::{Cursor, Record};
use crate::source::Source;

/// Number of unsent publications above which only latest values and removals are sent. The others would delay them.
const MAX_BACKLOG: u64 = 1000;

pub(crate) async fn run(node: Node, source: Arc<Source>) {
    let mut has_ended = source.has_ended.subscribe();
    let forwarding = async {
        let mut retry = Retry::new(&node);
        while node.ready().await.is_ok() {
            let Err(failure) = call(&node, &source).await;
            let obstacle = retry.on_failure(&source.feed, failure);
            source.forwarded.send_modify(|forwarded| forwarded.obstacle = obstacle);
            retry.pause(&node).await;
            source.forwarded.send_modify(|forwarded| forwarded.obstacle = None);
        }
    };
    tokio::select! {
        biased;
        _ = has_ended.wait_for(|has_ended| *has_ended) => {}
        () = forwarding => {}
    }
}

async fn call(node: &Node, source: &Source) -> Result<Infallible, Failure> {
    let call = node.call_bidi_stream(GATE, protocol::publish(&source.feed), ());
    let (mut batches, mut receipts) = call.start_timeout(START_TIMEOUT).await?;
    let max_size =
        node.sessions().first().and_then(|gate| max_message_size(node, gate.name())).ok_or(Failure::Ended)?;
    let mut reader = Reader::new(source, max_size);
    loop {
        let changed = source.changed.notified();
        if reader.cursor.after == source.newest() {
            tokio::select! {
                biased;
                _ = receipts.next() => return Err(Failure::Ended),
                () = changed => continue,
            }
        }
        let read = reader.next(&source.get()).ok_or(Failure::Ended)?;
        let refusal = match read {
            // Skipping takes no round trips, or a fast publisher would stay ahead of it.
            Ok(batch) if batch.publications.is_empty() && reader.has_gap => {
                tokio::task::coop::consume_budget().await;
                continue;
            }
            Ok(batch) if batch.publications.is_empty() && batch.gaps.is_empty() => None,
            Ok(batch) => {
                batches.send(batch).await.map_err(|_| Failure::Ended)?;
                receipts.next().await.ok_or(Failure::Ended)??.refusal
            }
            Err(error) => Some(error.to_string()),
        };
        on_receipt(source, reader.cursor.after, refusal);
    }
}

fn on_receipt(source: &Source, number: u64, refusal: Option<String>) {
    source.forwarded.send_modify(|forwarded| {
        forwarded.number = forwarded.number.max(number);
        if refusal.is_some() && forwarded.refusal.is_none() {
            // The reason may contain data of users.
            tracing::warn!(target: TARGET, feed = source.feed, "gate has refused a publication; `Publisher::flush` returns the reason");
            forwarded.refusal = refusal;
        }
    });
}

/// Divides the log into batches.
struct Reader {
    cursor: Cursor,
    /// Number of the header that the gate has.
    header: Option<u8>,
    max_size: usize,
    keeps_latest: bool,
    /// Replaced values up to this number are skipped.
    skipped_until: u64,
    /// Whether publications are discarded, and no batch has reported that yet.
    has_gap: bool,
}

impl Reader {
    /// A gate has no values of an earlier call, so it gets the latest ones, and then the unconfirmed publications.
    fn new(source: &Source, max_size: usize) -> Self {
        let keeps_latest = source.settings.keeps_latest;
        let confirmed = source.forwarded.borrow().number;
        let log = source.get();
        let has_gap = confirmed < log.before_history();
        let cursor = match keeps_latest {
            true => Cursor::with_snapshot(if has_gap { log.newest() } else { confirmed }),
            false => Cursor::after(confirmed),
        };
        Self { cursor, header: None, max_size, keeps_latest, skipped_until: 0, has_gap }
    }

    /// Returns an error in place of a value that the gate cannot take, and `None` if the log has lost a removal.
    fn next(&mut self, log: &Log) -> Option<Result<Batch, FeedError>> {
        let read = log.read(self.cursor, None)?;
        if self.keeps_latest && read.newest - self.cursor.complete_after() > MAX_BACKLOG {
            self.skipped_until = read.newest;
        }
        let mut batch = Batch::default();
        let mut size = 0;
        for Found { number, record, is_replaced } in &read.records {
            self.has_gap |= *number > self.cursor.complete_after() + 1;
            let (header, body) = match record.record() {
                Record::Value { .. } if *number <= self.skipped_until && *is_replaced => {
                    self.has_gap = true;
                    continue;
                }
                Record::Value { header, body, .. } => (Some(header), Some(Bytes::copy_from_slice(body))),
                _ => (self.header, None),
            };
            let publication = Publication { key: String::from_utf8_lossy(record.key()).into_owned(), body };
            size += publication.size();
            let is_full = batch.publications.len() == BATCH_LEN || size > BATCH_SIZE.min(self.max_size);
            if !batch.publications.is_empty() && (is_full || header != self.header) {
                return Some(Ok(batch));
            }
            if header != self.header {
                batch.header = header.map(|header| log.headers()[usize::from(header)].to_bytes());
                size += batch.header.as_ref().map_or(0, Bytes::len);
            }
            self.cursor.after = *number;
            if size > self.max_size {
                return Some(Err(FeedError::TooLarge { size, max: self.max_size }));
            }
            self.header = header;
            self.report_gap(&mut batch);
            batch.publications.push(publication);
        }
        // The receipt also confirms the skipped numbers, so a later call would not report their gap.
        if !batch.publications.is_empty() || read.end == read.newest {
            self.report_gap(&mut batch);
        }
        self.cursor.after = read.end;
        Some(Ok(batch))
    }

    fn report_gap(&mut self, batch: &mut Batch) {
        if std::mem::take(&mut self.has_gap) {
            batch.gaps.push(batch.publications.len() as u8);
        }
    }
}
