//! Errors of files of shapes.

use std::fmt;
use std::path::{Path, PathBuf};

/// [`Shapes::check`](crate::message::Shapes::check) has failed. `Debug` prints the same text as `Display`, so that
/// `unwrap` in a test shows one edit per line.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ShapesError {
    /// The types have changed in a way that one of the two builds refuses.
    #[error(
        "incompatible edits since {}:\n- {}\nAdd `#[serde(default)]` for a new field and `#[serde(alias)]` for a new name, \
         or increase the version. `Shapes::write` forgets the earlier build, apart from the state that it has stored.",
        path.display(),
        edits.join("\n- ")
    )]
    Incompatible {
        /// The file of the earlier build.
        path: PathBuf,
        /// One line for each refusal, with the message or method, the path to the value, and both types.
        edits: Vec<String>,
    },
    /// The file is damaged, or has the format of a later version of this crate.
    #[error("{}, line {line}: {reason}", path.display())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// Number of the line, from 1.
        line: usize,
        /// Fault of the line.
        reason: String,
    },
    /// The file cannot be read or written.
    #[error("cannot access {}: {reason}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// Kind of the error of the operating system.
        kind: std::io::ErrorKind,
        /// Its text.
        reason: String,
    },
}

impl ShapesError {
    pub(crate) fn io(path: &Path, error: &std::io::Error) -> Self {
        Self::Io { path: path.into(), kind: error.kind(), reason: error.to_string() }
    }
}

impl fmt::Debug for ShapesError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
