//! Text for people.

use std::path::Path;

/// Returns a path as one argument of a shell command.
pub fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    // A command would take it for an option.
    let text = if text.starts_with('-') { format!("./{text}").into() } else { text };
    shlex::try_quote(&text).map_or_else(|_| format!("{text:?}"), String::from)
}
