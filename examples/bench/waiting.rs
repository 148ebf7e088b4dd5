//! The service of the waiting side. It serves one run at a time, and only the node that has begun it.

use std::time::Duration;

use distribute::node::WeakNode;
use distribute::rpc::{RequestStream, StreamResult, StreamSender};
use distribute::{Address, Bytes, CallContext, Message, Node, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::common::Result;
use crate::counts::{self, Count, Counter};
use crate::loads::PIECE;

/// Longer than a run with the highest `--seconds`.
const MAX_RUN: Duration = Duration::from_mins(15);

#[derive(Serialize, Deserialize, Message)]
pub(crate) enum Admission {
    Accepted { is_debug_build: bool },
    Busy(NodeId),
}

#[derive(Serialize, Deserialize, Message)]
pub(crate) enum MailboxReport {
    Opened(Address<Vec<u8>>),
    Counted(Count),
}

#[distribute::service]
pub(crate) trait Bench {
    /// Sends one value. An accepted run lasts until the caller drops the stream.
    async fn begin(&self, admission: StreamSender<Admission>) -> StreamResult;
    /// Returns nothing outside of a run.
    async fn echo(&self, body: Vec<u8>) -> Vec<u8>;
    async fn open_mailbox(&self, reports: StreamSender<MailboxReport>) -> StreamResult;
    async fn upload(&self, pieces: RequestStream<Bytes>, reports: StreamSender<Count>) -> StreamResult;
    async fn download(&self, pieces: StreamSender<Bytes>) -> StreamResult;
    /// Returns the share of the packets to the caller that were lost.
    async fn loss(&self) -> Option<f64>;
}

struct Waiting {
    node: WeakNode,
    /// The node whose run is in progress.
    runner: watch::Sender<Option<NodeId>>,
    log: fn(String),
}

pub(crate) async fn serve(node: &Node, log: fn(String)) -> Result<()> {
    node.serve(BenchServer::new(Waiting { node: node.downgrade(), runner: watch::Sender::new(None), log })).await?;
    Ok(())
}

fn caller() -> Option<NodeId> {
    CallContext::current().map(|context| context.caller().clone())
}

impl Waiting {
    /// Does the work for as long as the caller has the run.
    async fn during_run(&self, work: impl Future<Output = StreamResult>) -> StreamResult {
        let caller = caller();
        let mut runner = self.runner.subscribe();
        tokio::select! {
            biased;
            _ = runner.wait_for(|runner| *runner != caller) => Ok(()),
            result = work => result,
        }
    }
}

/// Ends a run when its handler is dropped.
struct Reservation<'a>(&'a Waiting);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if let Some(runner) = self.0.runner.send_replace(None) {
            (self.0.log)(format!("The run of {} has ended.", runner.name()));
        }
    }
}

impl Bench for Waiting {
    async fn begin(&self, mut admission: StreamSender<Admission>) -> StreamResult {
        let Some(caller) = caller() else { return Ok(()) };
        let mut other = None;
        self.runner.send_modify(|runner| match runner {
            Some(runner) => other = Some(runner.clone()),
            None => *runner = Some(caller.clone()),
        });
        if let Some(other) = other {
            let _ = admission.send(Admission::Busy(other)).await;
            return Ok(());
        }
        let _reservation = Reservation(self);
        (self.log)(format!("{} has begun a run.", caller.name()));
        if admission.send(Admission::Accepted { is_debug_build: cfg!(debug_assertions) }).await.is_ok() {
            tokio::time::sleep(MAX_RUN).await;
            return Err(format!("a run may take at most {MAX_RUN:?}").into());
        }
        Ok(())
    }

    async fn echo(&self, body: Vec<u8>) -> Vec<u8> {
        if *self.runner.borrow() == caller() { body } else { Vec::new() }
    }

    async fn open_mailbox(&self, mut reports: StreamSender<MailboxReport>) -> StreamResult {
        let Some(mut mailbox) = self.node.upgrade().map(|node| node.mailbox::<Vec<u8>>()) else { return Ok(()) };
        self.during_run(async {
            reports.send(MailboxReport::Opened(mailbox.address())).await?;
            let (latest, counts) = watch::channel(Count::default());
            let count = async move {
                let mut counter = Counter::start();
                while let Some(message) = mailbox.recv().await {
                    counter.add(message.len()).map(|count| latest.send_replace(count));
                }
            };
            tokio::join!(count, counts::report(counts, reports, MailboxReport::Counted)).1
        })
        .await
    }

    async fn upload(&self, mut pieces: RequestStream<Bytes>, reports: StreamSender<Count>) -> StreamResult {
        let (latest, counts) = watch::channel(Count::default());
        let count = async move {
            let mut counter = Counter::start();
            while let Some(Ok(piece)) = pieces.next().await {
                counter.add(piece.len()).map(|count| latest.send_replace(count));
            }
        };
        self.during_run(async { tokio::join!(count, counts::report(counts, reports, |count| count)).1 }).await
    }

    async fn download(&self, mut pieces: StreamSender<Bytes>) -> StreamResult {
        let piece = Bytes::from(vec![7; PIECE]);
        self.during_run(async {
            loop {
                pieces.send(piece.clone()).await?;
            }
        })
        .await
    }

    async fn loss(&self) -> Option<f64> {
        let caller = caller()?;
        let peer = self.node.upgrade()?.stats().peers.into_iter().find(|peer| peer.id == caller)?;
        Some(peer.connection?.packet_loss())
    }
}
