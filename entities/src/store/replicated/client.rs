//! The side of a handle: it finds the leader, and repeats only the requests that cannot have had an effect.

use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use distribute::__companion::{bare_envelope, max_message_size};
use distribute::error::{CallError, SendError};
use distribute::node::WeakNode;
use distribute::{Effect, Mailbox};
use tokio::time::{Instant, sleep, timeout};

use super::findings;
use super::format::StoreId;
use super::operation::{Action, Output, Query, Update, check_size};
use super::protocol::{EXECUTE, Operation, Rejection, Request, Response, Summary};
use super::survey::{MIN_INTERVAL, Survey};
use super::window::Window;
use crate::error::{StoreError, explain};
use crate::store::voters::status::{HANDLES, Leader, List};
use crate::{TARGET, lock};

/// Time limit for one operation. It outlasts several elections.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Time without a response after which the handle asks for a later leader. A former leader gets as long again.
const RESPONSE_DELAY: Duration = Duration::from_millis(100);

pub(super) struct Client {
    pub(super) node: WeakNode,
    pub(super) survey: Arc<Survey>,
    /// The first store of this handle. It uses no other.
    store: OnceLock<StoreId>,
    /// The member of [`HANDLES`].
    announcement: Mutex<Option<Mailbox<()>>>,
    /// Keeps large saves from filling the buffers that the renewals of leases also need.
    window: Window,
}

/// An attempt without a response.
enum Miss {
    /// It has had no effect, and never will.
    Rejected(String),
    /// The leader may have proposed it.
    Unknown(String),
    Final(StoreError),
}

impl Client {
    pub(super) fn new(node: WeakNode, list: List) -> Self {
        let survey = Arc::new(Survey::new(node.clone(), list));
        Self { node, survey, store: OnceLock::new(), announcement: Mutex::default(), window: Window::new() }
    }

    pub(super) fn store(&self) -> Option<StoreId> {
        self.store.get().copied()
    }

    /// Selects the store of this handle, unless it has one. Returns that store.
    pub(super) fn select(&self, store: StoreId) -> StoreId {
        let store = *self.store.get_or_init(|| store);
        let mut announcement = lock(&self.announcement);
        if announcement.is_none()
            && let Some(node) = self.node.upgrade()
        {
            let mailbox = node.mailbox();
            // After an error, the next call tries again.
            *announcement = node.groups().join(HANDLES, &mailbox).ok().map(|()| mailbox);
        }
        store
    }

    pub(super) fn refresh(&self) {
        self.survey.refresh(self.store());
    }

    pub(super) async fn update(&self, kind: &str, action: Action) -> Result<Output, StoreError> {
        let update = Update { kind: kind.to_owned(), action };
        let encoded = bare_envelope(&update).map_err(|error| StoreError::Denied(explain(&error)))?.to_bytes();
        check_size(&encoded)?;
        let share = Window::share(&update.action, encoded.len());
        drop(update);
        self.execute(Operation::Update(encoded), share).await.and_then(output)
    }

    pub(super) async fn query(&self, kind: &str, query: Query) -> Result<Output, StoreError> {
        self.execute(Operation::Query { kind: kind.to_owned(), query }, 0).await.and_then(output)
    }

    pub(super) async fn summary(&self) -> Result<Summary, StoreError> {
        match self.execute(Operation::Summary, 0).await? {
            Response::Summary(summary) => Ok(summary),
            Response::Output(_) => Err(unexpected()),
        }
    }

    async fn execute(&self, operation: Operation, share: u32) -> Result<Response, StoreError> {
        let deadline = Instant::now() + TIMEOUT;
        let is_read = !matches!(operation, Operation::Update(_));
        let Ok(_place) = timeout(TIMEOUT, self.window.enter(share)).await else {
            return Err(StoreError::Unavailable(format!("earlier writes have not ended within {TIMEOUT:?}")));
        };
        loop {
            let reason = match self.attempt(&operation, deadline).await {
                Ok(response) => return Ok(response),
                Err(Miss::Final(error)) => return Err(error),
                Err(Miss::Unknown(reason)) if !is_read => return Err(StoreError::Unavailable(reason)),
                Err(Miss::Unknown(reason) | Miss::Rejected(reason)) => reason,
            };
            if Instant::now() + MIN_INTERVAL >= deadline {
                return Err(StoreError::Unavailable(self.obstacle().unwrap_or(reason)));
            }
            tracing::trace!(target: TARGET, reason, "waiting for a leader of the store");
            self.refresh();
            sleep(MIN_INTERVAL).await;
        }
    }

    async fn attempt(&self, operation: &Operation, deadline: Instant) -> Result<Response, Miss> {
        let stopped = || Miss::Final(StoreError::Unavailable("the node has stopped".to_owned()));
        let node = self.node.upgrade().ok_or_else(stopped)?;
        let (store, leader) = self.leader().ok_or_else(|| Miss::Rejected("the store has no leader".to_owned()))?;
        // The leader may have stopped since the last operation. A write that waits for its dial would get an unknown effect.
        let has_session = leader.node == *node.name() || max_message_size(&node, &leader.node).is_some();
        if !has_session {
            return Err(Miss::Rejected(format!("{} is not connected", leader.node)));
        }
        let request = Request { store, operation: operation.clone() };
        let remaining = deadline.saturating_duration_since(Instant::now());
        let call = node.call(&leader.node, EXECUTE, request).timeout(remaining);
        drop(node);
        let reason = |error: &dyn std::error::Error| format!("{}: {}", leader.node, explain(error));
        let mut call = pin!(call.into_future());
        let mut is_deposed = false;
        let result = loop {
            match timeout(RESPONSE_DELAY, &mut call).await {
                Ok(result) => break result,
                Err(_) if is_deposed => return Err(Miss::Unknown(format!("{} has lost the leadership", leader.node))),
                Err(_) => self.refresh(),
            }
            is_deposed = self.leader().is_some_and(|(_, newest)| newest.term > leader.term);
        };
        match result {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(Rejection::Failed(error))) => Err(Miss::Final(error)),
            Ok(Err(rejection)) => Err(Miss::Rejected(reason(&rejection))),
            Err(CallError::NotSent(SendError::Shutdown)) => Err(stopped()),
            Err(error @ (CallError::ResponseTooLarge | CallError::NotSent(SendError::TooLarge { .. }))) => {
                Err(Miss::Final(StoreError::Denied(reason(&error))))
            }
            Err(error) if error.effect() == Effect::NotDone => Err(Miss::Rejected(reason(&error))),
            Err(error) => {
                self.refresh();
                Err(Miss::Unknown(reason(&error)))
            }
        }
    }

    fn leader(&self) -> Option<(StoreId, Leader)> {
        let statuses = self.survey.statuses.borrow();
        let store = self.select(self.store().or_else(|| statuses.adopted_store())?);
        Some((store, statuses.leader(store)?.clone()))
    }

    /// Returns the reason why no quorum responds, if the statuses show one.
    pub(super) fn obstacle(&self) -> Option<String> {
        findings::of_handle(self.store(), &self.survey.list, &self.survey.statuses.borrow())
    }
}

fn output(response: Response) -> Result<Output, StoreError> {
    match response {
        Response::Output(output) => Ok(output),
        Response::Summary(_) => Err(unexpected()),
    }
}

pub(super) fn unexpected() -> StoreError {
    StoreError::Unavailable("the leader has sent the response to another operation".to_owned())
}
