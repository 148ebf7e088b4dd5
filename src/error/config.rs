//! Errors of the configuration.

/// An invalid setting: the path of the field and the rule that it breaks. The effect is always
/// [`Effect::NotDone`](crate::Effect::NotDone).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} {rule}")]
pub struct ConfigError {
    field: &'static str,
    rule: &'static str,
}

impl ConfigError {
    pub(crate) fn new(field: &'static str, rule: &'static str) -> Self {
        Self { field, rule }
    }

    pub(crate) fn of_setting(self, field: &'static str) -> Self {
        Self { field, ..self }
    }

    /// Returns the path of the field, for example `membership.probe_timeout`.
    #[must_use]
    pub fn field(&self) -> &'static str {
        self.field
    }
}

retryable!(ConfigError { permanent: _ });
