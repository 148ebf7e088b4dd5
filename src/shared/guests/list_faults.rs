//! Reasons to doubt the revocations of a gate.

use std::time::Duration;

use tokio::time::Instant;

use super::ListSource;
use crate::event_log::target;
use crate::identity::guest::Revocations;

/// Time for which a lost entry is a fault. It ends, because an operator may have removed the entry on purpose.
const LOSS_REPORT_TIME: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(crate) struct ListFaults {
    /// The reason why each [`ListSource`] cannot be read now.
    errors: [Option<String>; 2],
    /// The time and description of the latest loss of entries.
    loss: Option<(Instant, String)>,
}

impl ListFaults {
    pub(crate) fn set_error(&mut self, source: ListSource, error: Option<String>) {
        let known = &mut self.errors[source as usize];
        if let Some(error) = &error
            && known.as_ref() != Some(error)
        {
            tracing::error!(target: target::TRUST, error, "cannot read revocations; the gate keeps its last list");
        }
        *known = error;
    }

    pub(super) fn on_new_list(&mut self, old: &Revocations, new: &Revocations) {
        let mut lost = old.lost_in(new);
        let Some(guest) = lost.next() else { return };
        let entries = 1 + lost.count();
        tracing::warn!(target: target::TRUST, %guest, entries, "revocations were lost or lowered");
        let text = format!(
            "a new list has lost or lowered the entry of {guest} ({entries} in total), which made revoked credentials valid again"
        );
        self.loss = Some((Instant::now(), text));
    }

    pub(super) fn describe(&self) -> Option<String> {
        let loss = self.loss.as_ref().filter(|(time, _)| time.elapsed() < LOSS_REPORT_TIME);
        let faults = self.errors.iter().flatten().chain(loss.map(|(_, text)| text));
        faults.cloned().reduce(|all, next| format!("{all}; {next}"))
    }
}
