//! The values that a node has recently rejected because of their types.

use std::fmt::Display;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::Shared;
use super::path_faults::REPORT_TIME;
use crate::event_log::Reason;
use crate::util::clock::now;
use crate::util::sync::lock;

/// Maximum number of subjects of each severity.
const MAX_SUBJECTS: usize = 16;

/// Time for which the reason of a subject is not determined again. A peer can make that slow.
const REASON_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct TypeFaults(Mutex<Vec<TypeFault>>);

/// See [`HealthIssue::TypeRejected`](crate::membership::HealthIssue::TypeRejected).
#[derive(Clone, Debug)]
pub(crate) struct TypeFault {
    pub(crate) subject: String,
    pub(crate) reason: String,
    pub(crate) is_expected: bool,
    examined_at: Instant,
    repeated_at: Instant,
}

impl TypeFaults {
    pub(crate) fn record(&self, subject: &dyn Display, is_expected: bool, reason: Reason<'_>) {
        let subject = subject.to_string();
        let now = now();
        let is_same = |fault: &TypeFault| fault.subject == subject && fault.is_expected == is_expected;
        let has_room = |all: &[TypeFault]| all.iter().filter(|it| it.is_expected == is_expected).count() < MAX_SUBJECTS;
        {
            let mut faults = lock(&self.0);
            faults.retain(|fault| now < fault.repeated_at + REPORT_TIME);
            match faults.iter().position(is_same) {
                Some(at) if now < faults[at].examined_at + REASON_TIME => return faults[at].repeated_at = now,
                None if !has_room(&faults) => return,
                _ => {}
            }
        }
        // This may run a decoder of the user.
        let reason = reason();
        let mut faults = lock(&self.0);
        faults.retain(|fault| !is_same(fault));
        if has_room(&faults) {
            faults.push(TypeFault { subject, reason, is_expected, examined_at: now, repeated_at: now });
        }
    }

    pub(crate) fn recent(&self) -> Vec<TypeFault> {
        lock(&self.0).iter().filter(|fault| now() < fault.repeated_at + REPORT_TIME).cloned().collect()
    }
}

impl Shared {
    /// Records that this node cannot read a value. A gate reports the values of its guests through its member. The reason must
    /// not quote the value.
    pub(crate) fn record_type_fault(&self, subject: &dyn Display, reason: Reason<'_>) {
        #[cfg(feature = "guests")]
        if let Some(gate) = self.gate() {
            return gate.type_faults.record(&format_args!("{subject} from a guest"), true, reason);
        }
        self.type_faults.record(subject, false, reason);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn fault_lasts_a_minute_after_its_last_repetition() {
        let faults = TypeFaults::default();
        faults.record(&"a", false, &mut || "first".to_owned());
        advance(REASON_TIME / 2).await;
        faults.record(&"a", false, &mut || unreachable!("the reason is recent"));
        advance(REPORT_TIME - Duration::from_secs(1)).await;
        assert_eq!(faults.recent()[0].reason, "first");
        advance(Duration::from_secs(1)).await;
        assert!(faults.recent().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn expected_faults_do_not_displace_others() {
        let faults = TypeFaults::default();
        (0..100).for_each(|subject| faults.record(&subject, true, &mut String::new));
        faults.record(&"a", false, &mut String::new);
        assert_eq!((faults.recent().len(), faults.recent()[MAX_SUBJECTS].is_expected), (MAX_SUBJECTS + 1, false));
    }
}
