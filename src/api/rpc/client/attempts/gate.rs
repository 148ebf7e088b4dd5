//! The attempts of a guest, for which each name and group leads to its gate.

use std::sync::Arc;

use tokio::time::{Instant, sleep_until};

use super::{MAX_EXECUTIONS, Plan, Work};
use crate::api::rpc::client::retries::combine;
use crate::api::rpc::destination::Target;
use crate::error::{CallError, SendError};
use crate::proto::sessions::SessionId;
use crate::session::Session;
use crate::shared::Shared;
use crate::shared::guests::UplinkStatus;

/// Makes a call. If its gate fails, it continues at the next one, unless it may have run and is not idempotent.
pub(super) async fn run<T, F: Work<T>>(
    shared: &Shared,
    plan: Plan,
    start_by: Instant,
    mut call: impl FnMut(Target, Instant) -> F,
) -> Result<T, CallError> {
    let mut earlier = None;
    let mut failed = None;
    for _ in 0..MAX_EXECUTIONS {
        let session = match next_session(shared, failed, start_by).await {
            Ok(session) => session,
            Err(error) => return Err(combine(earlier, error.into())),
        };
        let error = match call(Target::Id(session.peer.clone()), start_by).await {
            Ok((response, _)) => return Ok(response),
            Err(failure) => failure.into_error(),
        };
        match error {
            CallError::ShuttingDown | CallError::NotSent(SendError::NotConnected { .. }) => {}
            CallError::Disconnected(_) | CallError::Stopped { .. } if plan.is_idempotent => {}
            error => return Err(combine(earlier, error)),
        }
        earlier = Some(combine(earlier, error));
        failed = Some(session.id);
    }
    Err(earlier.expect("an attempt has failed"))
}

async fn next_session(shared: &Shared, failed: Option<SessionId>, by: Instant) -> Result<Arc<Session>, SendError> {
    let mut status = shared.uplink().expect("this node is a guest").status.subscribe();
    let usable = |status: &UplinkStatus| status.open_session().filter(|session| Some(session.id) != failed).cloned();
    tokio::select! {
        biased;
        _ = status.wait_for(|status| usable(status).is_some() || status.is_refused()) => {}
        () = shared.closing() => return Err(SendError::Shutdown),
        () = shared.in_runtime(|| sleep_until(by)) => {}
    }
    let status = status.borrow();
    usable(&status).ok_or_else(|| SendError::NoGate { source: status.error.clone() })
}
