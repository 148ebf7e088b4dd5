//! The task that passes the publications of a guest to its gate.

use std::convert::Infallible;
use std::sync::Arc;

use distribute::__companion::max_message_size;
use distribute::guest::GATE;
use distribute::{Bytes, Node};

use super::protocol::{self, BATCH_LEN, BATCH_SIZE, Batch, Opening, Publication, Receipt, Ticket};
use super::retry::{Failure, Retry, START_TIMEOUT};
use crate::error::FeedError;
use crate::key::matches;
use crate::log::{Access, Found, Log};
use crate::protocol::{Cursor, Record};
use crate::source::Source;
use crate::{TARGET, lock};

/// Number of unsent publications above which only latest values and removals are sent. The others would delay them.
const MAX_BACKLOG: u64 = 1000;

pub(crate) async fn run(node: Node, source: Arc<Source>) {
    let mut has_ended = source.has_ended.subscribe();
    let forwarding = async {
        let mut retry = Retry::new(&node);
        let mut progress = Progress::default();
        while node.ready().await.is_ok() {
            let Err(failure) = call(&node, &source, &mut progress).await;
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

/// The state that outlasts a call.
#[derive(Default)]
struct Progress {
    pending: Option<Pending>,
    /// Publications up to this number may have reached a lost gate. A gap takes the place of the unconfirmed ones.
    doubtful_until: u64,
}

/// A batch without a receipt.
struct Pending {
    ticket: Ticket,
    /// Number of the publications that its call has sent before it.
    sent_before: u64,
    numbers: Vec<u64>,
    /// Whether the gate has ended the call in order, which it does between two batches.
    is_declined: bool,
}

impl Progress {
    /// Finds the part of the pending batch that must not be sent again.
    fn on_opened(&mut self, source: &Source, receipt: &Receipt) {
        let Some(pending) = self.pending.take() else { return };
        if let Some(tally) = receipt.previous {
            let handled = tally.handled.saturating_sub(pending.sent_before).min(BATCH_LEN as u64) as usize;
            let number = pending.numbers.into_iter().take(handled).max().unwrap_or(0);
            let is_refused = tally.last_refused > pending.sent_before;
            on_receipt(source, number, is_refused.then(|| "the reason was lost with the connection".to_owned()));
        } else if !pending.is_declined {
            self.doubtful_until = pending.numbers.into_iter().fold(self.doubtful_until, u64::max);
        }
    }
}

async fn call(node: &Node, source: &Source, progress: &mut Progress) -> Result<Infallible, Failure> {
    let call = node.call_bidi_stream(GATE, protocol::publish(&source.feed), ());
    let (mut batches, mut receipts) = call.start_timeout(START_TIMEOUT).await?;
    let max_size =
        node.sessions().first().and_then(|gate| max_message_size(node, gate.name())).ok_or(Failure::Ended)?;
    let opening = Opening { previous: progress.pending.as_ref().map(|pending| pending.ticket.clone()) };
    batches.send(Batch { opening: Some(opening), ..Batch::default() }).await.map_err(|_| Failure::Ended)?;
    let opened = receipts.next().await.ok_or(Failure::Ended)??;
    let ticket = opened.ticket.clone().ok_or_else(Failure::old_gate)?;
    progress.on_opened(source, &opened);
    let mut sent = 0;
    let mut reader = Reader::new(source, progress.doubtful_until, max_size);
    loop {
        let changed = source.changed.notified();
        if reader.cursor.after == source.newest() && !reader.has_gap {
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
            Ok(mut batch) => {
                name_discarded_keys(&mut batch, source, max_size);
                batches.send(batch).await.map_err(|_| Failure::Ended)?;
                let receipt = receipts.next().await;
                if !matches!(receipt, Some(Ok(_))) {
                    let (ticket, numbers) = (ticket.clone(), reader.numbers.clone());
                    progress.pending =
                        Some(Pending { ticket, sent_before: sent, numbers, is_declined: receipt.is_none() });
                }
                sent += reader.numbers.len() as u64;
                let receipt = receipt.ok_or(Failure::Ended)??;
                reader.allowed = receipt.allowed.or(reader.allowed);
                receipt.refusal
            }
            Err(error) => Some(error.to_string()),
        };
        let own_refusal = reader.refusal.take();
        on_receipt(source, reader.cursor.after, refusal.or(own_refusal));
    }
}

fn name_discarded_keys(batch: &mut Batch, source: &Source, max_size: usize) {
    if !batch.gaps.is_empty() {
        let used_keys = source.used_keys.as_ref().map(|pattern| lock(pattern).clone());
        batch.discarded = used_keys.filter(|pattern| batch.size() + pattern.len() <= max_size);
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
    /// Numbers of the publications in the last batch.
    numbers: Vec<u64>,
    /// [`Receipt::allowed`], and the reason for the first key that it has kept out of the last batch.
    allowed: Option<Vec<String>>,
    refusal: Option<String>,
}

impl Reader {
    /// A gate has no values of an earlier call, so it gets the latest ones, and then the unconfirmed publications.
    fn new(source: &Source, doubtful_until: u64, max_size: usize) -> Self {
        let keeps_latest = source.settings.keeps_latest;
        let confirmed = source.forwarded.borrow().number;
        let log = source.get();
        let passed = confirmed.max(doubtful_until);
        let is_overrun = passed < log.before_history();
        let has_gap = is_overrun || confirmed < passed;
        let cursor = match keeps_latest {
            true => Cursor::with_snapshot(if is_overrun { log.newest() } else { passed }),
            false => Cursor::after(passed),
        };
        Self {
            cursor,
            header: None,
            max_size,
            keeps_latest,
            skipped_until: 0,
            has_gap,
            numbers: Vec::new(),
            allowed: None,
            refusal: None,
        }
    }

    /// Returns an error in place of a value that the gate cannot take, and `None` if the log has lost a removal.
    fn next(&mut self, log: &Log) -> Option<Result<Batch, FeedError>> {
        let read = log.read(self.cursor, None)?;
        if self.keeps_latest && read.newest - self.cursor.complete_after() > MAX_BACKLOG {
            self.skipped_until = read.newest;
        }
        self.numbers.clear();
        let mut batch = Batch::default();
        let mut size = 0;
        for Found { number, record, is_replaced } in &read.records {
            self.has_gap |= *number > self.cursor.complete_after() + 1;
            if self.refuses(record.key()) {
                self.cursor.after = *number;
                continue;
            }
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
            self.numbers.push(*number);
        }
        // The receipt also confirms the skipped numbers, so a later call would not report their gap.
        if !batch.publications.is_empty() || read.end == read.newest {
            self.report_gap(&mut batch);
        }
        self.cursor.after = read.end;
        Some(Ok(batch))
    }

    fn refuses(&mut self, key: &[u8]) -> bool {
        let Some(allowed) = &self.allowed else { return false };
        if allowed.iter().any(|pattern| matches(pattern.as_bytes(), key)) {
            return false;
        }
        self.refusal
            .get_or_insert_with(|| format!("{:?} is outside the keys of this guest", String::from_utf8_lossy(key)));
        true
    }

    fn report_gap(&mut self, batch: &mut Batch) {
        if std::mem::take(&mut self.has_gap) {
            batch.gaps.push(batch.publications.len() as u8);
        }
    }
}
