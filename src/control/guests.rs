//! The part of a gate in the node task: new and refused connections, and casts that outlive their session.

use std::time::Duration;

use super::NodeTask;
use crate::error::ConnectError;
use crate::session::Session;
use crate::util::sync::lock;
use crate::util::tasks::SpawnBoxed;

/// Time that casts may outlive a session, so that a guest can cast and then stop.
const CAST_GRACE: Duration = Duration::from_secs(3);

impl NodeTask {
    /// Tells a new guest that this gate is impaired, if it is.
    pub(super) fn announce_impairment_to(&self, session: &Session) {
        let Some(gate) = self.shared.gate() else { return };
        let impairment = lock(&gate.impairment);
        if let Some(connection) = session.connection().filter(|_| impairment.announced() > 0) {
            connection.announce_impairment(impairment.announced());
        }
    }

    /// Counts a handshake that has failed before the name of its guest was proven.
    pub(super) fn count_unknown_guest(&self, error: &ConnectError) {
        if let ConnectError::Auth(_) = error {
            let reason = "it has no credential from the cookie and the cluster name of this gate";
            self.shared.refuse_guest(&"an unknown node", "handshake", reason);
        }
    }

    /// Without this, a cast with a long timeout would escape a revocation and the limit of handlers.
    pub(super) fn end_casts_of_guest(&mut self, session: &Session) {
        let Some((gate, grant)) = self.shared.gate().cloned().zip(session.grant.clone()) else { return };
        let casts = self.shared.methods.casts_of(&session.peer);
        if casts.is_empty() {
            return;
        }
        self.tasks.spawn_boxed(async move {
            let _ = tokio::time::timeout(CAST_GRACE, gate.until_invalid(&grant)).await;
            casts.iter().for_each(|cast| cast.end());
        });
    }
}
