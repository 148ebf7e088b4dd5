//! Failed paths, as dials notice them. The node task then searches for a relay.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use crate::error::{AuthError, ConnectError};
use crate::id::NodeName;
use crate::shared::Shared;
use crate::shared::commands::{ConnectionCommand, PathCommand, SetupFailure};

/// A longer `connect_timeout` does not delay the search for a relay.
const MAX_DIAL_TIME: Duration = Duration::from_secs(10);

/// Runs a direct dial, and reports its failure early enough that a relay can serve the same callers.
pub(super) async fn watch_dial<T>(
    shared: &Shared,
    peer: &NodeName,
    mut dial: impl Future<Output = Result<T, SetupFailure>> + Unpin,
) -> Result<T, SetupFailure> {
    if !shared.has_fallback {
        return dial.await;
    }
    let started = Instant::now();
    let limit = shared.config.connect_timeout.min(MAX_DIAL_TIME);
    // By default 1.5 s, so one lost packet is no failure: QUIC repeats it after a second.
    let waited = limit * 3 / 10;
    let outcome = match timeout(waited, &mut dial).await {
        Ok(outcome) => outcome,
        Err(_) => {
            shared.command(ConnectionCommand::Path(PathCommand::Overdue { peer: peer.clone(), waited }));
            dial.await
        }
    };
    let Err(SetupFailure { error, .. }) = &outcome else { return outcome };
    if !is_path_failure(error) {
        report_rejection(shared, peer, error);
        return outcome;
    }
    let failed = |is_searching| PathCommand::Failed { peer: peer.clone(), error: error.clone(), is_searching };
    if shared.query(|done| ConnectionCommand::Path(failed(done))).await == Some(true) {
        sleep_until(started + limit / 2).await;
    }
    outcome
}

/// Ends the search for a relay, because the error of a dial is not due to its path.
pub(super) fn report_rejection(shared: &Shared, peer: &NodeName, error: &ConnectError) {
    if shared.has_fallback {
        shared.command(ConnectionCommand::Path(PathCommand::Rejected { peer: peer.clone(), error: error.clone() }));
    }
}

fn is_path_failure(error: &ConnectError) -> bool {
    matches!(
        error,
        ConnectError::Timeout(_)
            | ConnectError::HandshakeTimeout
            | ConnectError::NoAddress(_)
            | ConnectError::LookupFailed { .. }
            | ConnectError::InvalidAddress(_)
            | ConnectError::PathTooNarrow(_)
            | ConnectError::CannotSend { .. }
            | ConnectError::WrongSource { .. }
            | ConnectError::Tunnel { .. }
            // Another network may have the same private address. The node there may be this one, or fail before it proves a name.
            | ConnectError::ToSelf
            | ConnectError::Auth(
                AuthError::NameMismatch
                    | AuthError::WrongCookie
                    | AuthError::UnknownIssuer
                    | AuthError::UnsupportedProtocol
                    | AuthError::InvalidCertificate
                    | AuthError::Expired
            )
    )
}
