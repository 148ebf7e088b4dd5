//! Messages between workers and hosts.

use distribute::rpc::RequestStream;
use distribute::{Group, Message, Method, NodeId};
use serde::{Deserialize, Serialize};

use super::Failure;
use crate::key::Key;
use crate::queue::cause::{Cause, RunError};
use crate::queue::item::{Items, MessageId};
use crate::queue::stored::{Millis, Position, WorkerId};

pub(in crate::queue) const WORK: Method<Open, ToWorker, RequestStream<FromWorker>> =
    Method::new("distribute-queues.work");

/// Any host accepts it, and passes it to the owner of the section.
pub(in crate::queue) const REPORT: Method<Report, Verdict> = Method::new("distribute-queues.report");

/// Each host joins it. Otherwise a host of 0.1.6 would wait for the running jobs at each move of a section.
pub(in crate::queue) const CLAIM_HOSTS: Group<()> = Group::new("distribute.queues.claims");

/// Maximum length of the text of a handler's error, in bytes.
const MAX_ERROR_LEN: usize = 1024;

/// Maximum number of jobs in an offer.
pub(in crate::queue) const MAX_OFFER: usize = 256;

/// Number of crashes from which a message is a *suspect*, and runs beside few others or alone.
pub(in crate::queue) const CRASHES_OF_SUSPECT: u8 = 2;

/// Age from which a heartbeat gives a run a mark in the store.
pub(in crate::queue) const LONG_RUN: Millis = 1000;

/// Time for which the grace waits for a host that is cut off, and that still owns the section.
pub(in crate::queue) const MAX_PARTITION: Millis = 60_000;

/// Returns the time for which a job stays with its worker after their last contact with the section. `age` is that of the
/// run at this contact.
pub(in crate::queue) fn grace(min_grace: Millis, age: Millis) -> Millis {
    min_grace.min(600_000) + age.min(60_000)
}

#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.open")]
pub(in crate::queue) struct Open {
    pub(in crate::queue) section: Key,
    pub(in crate::queue) consumer: String,
    pub(in crate::queue) max_attempts: Option<u32>,
    pub(in crate::queue) max_message_size: u64,
    /// Time since the start of the worker. It is always present.
    pub(in crate::queue) age: Option<Millis>,
    /// Always true, because a host of 0.1.6 sends [`ToWorker::Welcome`] only then. A worker without it is refused.
    #[serde(default)]
    pub(in crate::queue) knows_welcome: bool,
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.to-worker")]
pub(in crate::queue) enum ToWorker {
    /// The only response if the call fails. Only an unsupported host sends `Ok`.
    Opened(Result<(), Failure>),
    /// The only response if the section lacks the consumer.
    NoConsumer,
    /// Messages are ready. The worker responds with [`FromWorker::Take`] when it has room. One offer of each sort may be open.
    Offer(Offer),
    /// The response to that. It is empty if other workers were faster.
    Jobs(Vec<Run>, Items),
    /// The outcome of the job that ran alone is saved, so a crash no longer counts against it.
    Settled,
    /// The first response of an unsupported host.
    Joined,
    /// The outcomes before this heartbeat are saved.
    Saved { heartbeat: u64, has_marks: bool },
    /// The worker must drop these jobs, if they still run.
    Revoke(Vec<Position>),
    /// The first response. The worker continues with [`FromWorker::Announce`].
    Welcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::queue) enum Offer {
    UpTo(u32),
    /// One message, beside which the worker runs no other. A host offers it as `Suspect`.
    Alone,
    /// One message with at most this many crashes. The worker may accept it as `Alone`.
    Suspect(u8),
    /// The first of these messages is a retry, which has been due for this time. The worker accepts them as `UpTo`.
    Retries {
        count: u32,
        waited: Millis,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::queue) struct Run {
    pub(in crate::queue) position: Position,
    pub(in crate::queue) attempt: u32,
}

/// The regular end of these requests returns the remaining jobs. Any other end starts their grace.
#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.from-worker")]
pub(in crate::queue) enum FromWorker {
    /// Accepts an offer, or a part of it.
    Take(Offer),
    /// Each job and each claim of a call gets one outcome.
    Outcomes(Vec<(Position, Outcome)>),
    Announce(Box<Announcement>),
    /// Their numbers increase.
    Heartbeat(u64),
    /// The job that has run alone continues beside others.
    Accompanied(Position),
    /// The node of the worker shuts down, so its jobs cannot wait for a later host.
    Stopping,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::queue) enum Outcome {
    Done,
    /// The form of `FailedWith` in the [`Report`] of a worker of 0.1.6.
    Failed(String),
    Undecodable(String),
    FailedForGood(String),
    /// The message runs again after this time, with the same attempt.
    Postponed(Millis),
    /// The worker has dropped the handler.
    Dropped,
    FailedWith(Cause, String),
}

impl Outcome {
    pub(in crate::queue) fn error(&self) -> Option<&str> {
        match self {
            Self::Failed(error)
            | Self::Undecodable(error)
            | Self::FailedForGood(error)
            | Self::FailedWith(_, error) => Some(error),
            Self::Done | Self::Postponed(_) | Self::Dropped => None,
        }
    }

    pub(in crate::queue) fn run_error(&self) -> Option<RunError> {
        let cause = match self {
            Self::Failed(_) => Cause::Error,
            Self::FailedWith(cause, _) => *cause,
            Self::Undecodable(_) => Cause::Undecodable,
            Self::FailedForGood(_) => Cause::Permanent,
            Self::Done | Self::Postponed(_) | Self::Dropped => return None,
        };
        Some(RunError { cause, text: self.error()?.into() })
    }

    pub(in crate::queue) fn restore_cause(&mut self, cause: Option<Cause>) {
        if let (Self::Failed(text), Some(cause)) = (&mut *self, cause) {
            *self = Self::FailedWith(cause, std::mem::take(text));
        }
    }

    pub(in crate::queue) fn shortened(mut self) -> Self {
        if let Self::Failed(error)
        | Self::Undecodable(error)
        | Self::FailedForGood(error)
        | Self::FailedWith(_, error) = &mut self
        {
            *error = error[..error.floor_char_boundary(MAX_ERROR_LEN)].to_owned();
        }
        self
    }
}

/// All jobs of one section that a worker runs, or whose outcomes may not be saved.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::queue) struct Announcement {
    pub(in crate::queue) worker: WorkerId,
    pub(in crate::queue) node: NodeId,
    /// Number of the worker's call to this section. In a [`Report`], that call has ended.
    pub(in crate::queue) call: u64,
    pub(in crate::queue) min_grace: Millis,
    pub(in crate::queue) claims: Vec<Claim>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::queue) struct Claim {
    pub(in crate::queue) run: Run,
    /// Positions repeat if the store is restored.
    pub(in crate::queue) id: MessageId,
    pub(in crate::queue) age: Millis,
    /// Whether the worker has dropped the handler, and only shows that the job has not crashed it.
    pub(in crate::queue) is_dropped: bool,
}

/// The state of a worker that has no call to a section.
#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.report")]
pub(in crate::queue) struct Report {
    pub(in crate::queue) section: Key,
    pub(in crate::queue) consumer: String,
    pub(in crate::queue) announcement: Announcement,
    pub(in crate::queue) outcomes: Vec<(Position, Outcome)>,
    /// Time since the worker's last contact with the section.
    pub(in crate::queue) absence: Millis,
    pub(in crate::queue) is_forwarded: bool,
    /// The cause of each [`Outcome::Failed`], at the index of that outcome. Only a worker of 0.1.6 sends any.
    pub(in crate::queue) causes: Vec<Option<Cause>>,
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.verdict")]
pub(in crate::queue) enum Verdict {
    /// The section has the report. The worker must drop and forget these jobs.
    Accepted(Vec<Position>),
    /// No host serves the section, so the grace does not run.
    Vacant,
    /// A host that this one cannot reach may serve the section.
    CutOff,
}
