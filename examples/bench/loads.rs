//! The loads of the measuring side. Each one ends after a fixed time, however slow the link is.

use std::time::Duration;

use distribute::Bytes;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::common::Result;
use crate::counts::{self, Count, Counter, REPORT_INTERVAL, STEP};
use crate::report::Figures;
use crate::waiting::{BenchClient, MailboxReport};

/// Sizes of bodies, in bytes.
pub(crate) const SMALL: usize = 64;
pub(crate) const LARGE: usize = 1 << 20;
pub(crate) const PIECE: usize = 16 << 10;

const REFUSED: &str = "the waiting side has ended this run";

#[derive(Clone, Copy)]
pub(crate) enum Load {
    Messages { size: usize },
    Calls { callers: usize, size: usize },
    Upload,
    Download,
    CallsBesideUpload,
}

pub(crate) struct Loads {
    far: BenchClient,
    round_trip: Duration,
    warm_up: Duration,
    duration: Duration,
}

impl Loads {
    /// Windows grow with each round trip, so a long path needs more time.
    pub(crate) fn new(far: BenchClient, round_trip: Duration, duration: Option<Duration>) -> Self {
        let round_trips = |count: u32| count * round_trip.min(Duration::from_secs(1));
        let duration = duration.unwrap_or_else(|| round_trips(25).max(Duration::from_secs(2)));
        let warm_up = round_trips(15).max(duration.min(Duration::from_millis(500)));
        Self { far, round_trip, warm_up, duration }
    }

    pub(crate) async fn run(&self, load: Load) -> Result<Figures> {
        let end = Instant::now() + self.warm_up + self.duration;
        match load {
            Load::Messages { size } => Ok(Figures::of_messages(self.messages(size, end).await?, size)),
            Load::Calls { callers, size } => self.calls(callers, size, end).await,
            Load::Upload => Ok(Figures::of_transfer(self.upload(end).await?)),
            Load::Download => Ok(Figures::of_transfer(self.download(end).await?)),
            Load::CallsBesideUpload => {
                let (calls, upload) = tokio::try_join!(self.calls(1, SMALL, end), self.upload(end))?;
                let upload = Figures::of_transfer(upload);
                Ok(Figures { mbit_per_second: upload.mbit_per_second, remark: upload.remark.or(calls.remark), ..calls })
            }
        }
    }

    fn rate(&self, counts: &[Count]) -> Option<f64> {
        // The start reaches the receiver late, and its last report is still on its way.
        let end = (self.warm_up + self.duration).saturating_sub(self.round_trip + REPORT_INTERVAL);
        counts::rate(counts, self.warm_up..end)
    }

    async fn calls(&self, callers: usize, size: usize, end: Instant) -> Result<Figures> {
        let start = end - self.duration;
        let limit = 2 * (self.warm_up + self.duration);
        let mut tasks = JoinSet::<Result<_>>::new();
        for _ in 0..callers {
            let far = self.far.clone();
            tasks.spawn(async move {
                let mut times = Vec::new();
                let mut sent = Instant::now();
                let call = async {
                    loop {
                        let body = vec![7; size];
                        sent = Instant::now();
                        if far.echo(body).timeout(limit).await?.len() != size {
                            return Err(REFUSED.into());
                        }
                        let now = Instant::now();
                        times.extend((start..end).contains(&now).then_some(now - sent));
                    }
                };
                until(end, call).await?;
                Ok((times, end.saturating_duration_since(sent)))
            });
        }
        let (times, pending): (Vec<_>, Vec<_>) = tasks.join_all().await.into_iter().collect::<Result<_>>()?;
        Ok(Figures::of_calls(times.concat(), pending.into_iter().max().unwrap_or_default(), size, self.duration))
    }

    /// Returns the bytes per second.
    async fn messages(&self, size: usize, end: Instant) -> Result<Option<f64>> {
        // A message cannot be cancelled, and a slow link would need many seconds for a full send buffer. So the sender stays
        // ahead of the receiver only by the bytes that have arrived within this time.
        let lead = 3 * (self.round_trip + REPORT_INTERVAL) + Duration::from_millis(100);
        let mut counts = Vec::new();
        let load = async {
            let mut reports = self.far.open_mailbox().idle_timeout(None).await?;
            let MailboxReport::Opened(mailbox) = reports.next().await.ok_or(REFUSED)?? else {
                return Err(REFUSED.into());
            };
            let (allow, mut allowed) = watch::channel(4 * STEP);
            let mut sender = JoinSet::<Result<()>>::new();
            sender.spawn(async move {
                let mut sent = 0;
                loop {
                    let limit = *allowed.wait_for(|limit| *limit > sent).await?;
                    while sent < limit {
                        mailbox.send(vec![7; size]).await?;
                        sent += size as u64;
                    }
                }
            });
            loop {
                let report = tokio::select! {
                    report = reports.next() => report.ok_or(REFUSED)??,
                    Some(ended) = sender.join_next() => return ended?,
                };
                let MailboxReport::Counted(count) = report else { continue };
                counts.push(count);
                let earlier = counts.iter().rfind(|it| count.at.saturating_sub(it.at) >= lead).map_or(0, |it| it.bytes);
                allow.send_replace(count.bytes.saturating_add(count.bytes.saturating_sub(earlier).max(4 * STEP)));
            }
        };
        until(end, load).await?;
        Ok(self.rate(&counts))
    }

    async fn upload(&self, end: Instant) -> Result<Option<f64>> {
        let mut counts = Vec::new();
        let load = async {
            let (mut pieces, mut reports) = self.far.upload().await?;
            let piece = Bytes::from(vec![7; PIECE]);
            // If it fails, the reports end with the reason.
            let mut sender = JoinSet::new();
            sender.spawn(async move { while pieces.send(piece.clone()).await.is_ok() {} });
            loop {
                counts.push(reports.next().await.ok_or(REFUSED)??);
            }
        };
        until(end, load).await?;
        Ok(self.rate(&counts))
    }

    async fn download(&self, end: Instant) -> Result<Option<f64>> {
        let mut counts = Vec::new();
        let load = async {
            let mut counter = Counter::start();
            let mut pieces = self.far.download().idle_timeout(None).await?;
            loop {
                counts.extend(counter.add(pieces.next().await.ok_or(REFUSED)??.len()));
            }
        };
        until(end, load).await?;
        Ok(self.rate(&counts))
    }
}

/// Runs a load, which ends by itself only if it fails.
async fn until(end: Instant, load: impl Future<Output = Result<()>>) -> Result<()> {
    timeout_at(end, load).await.unwrap_or(Ok(()))
}
