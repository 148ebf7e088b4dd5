//! Errors of the settings that an operator gives to a node.

/// A setting of [`Node::from_env`](crate::Node::from_env) is missing or invalid, or a file of it cannot be read. The effect
/// is always [`Effect::NotDone`](crate::Effect::NotDone).
///
/// The text names the variable, or the file and the line. It does not repeat the value, which may be a misplaced secret.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {reason}")]
pub struct SettingsError {
    place: String,
    name: Option<&'static str>,
    reason: String,
}

impl SettingsError {
    pub(crate) fn new(place: String, name: Option<&'static str>, reason: String) -> Self {
        Self { place, name, reason }
    }

    /// Returns the name of the setting, such as `DISTRIBUTE_SEEDS`. It is `None` for a fault of a whole node file, and for
    /// a line without a known name.
    pub fn name(&self) -> Option<&'static str> {
        self.name
    }
}

/// Prints the message, because Rust prints the error of `main` in this way, and an operator reads it.
impl std::fmt::Debug for SettingsError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self}")
    }
}

retryable!(SettingsError { permanent: _ });
