//! Errors of waiting for the end of a node.

use std::io;

use crate::id::NodeId;

/// A node has not stopped in order. Let the process exit with a failure, so that its supervisor reports or restarts it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StopError {
    /// Another process has started under the name of this node, and the cluster now uses that one.
    #[error("node has stopped, because {0} has started under its name; give each process its own name")]
    Superseded(NodeId),
    /// The task of the node has panicked, or its runtime has ended.
    #[error("node has stopped, because its task has panicked or its runtime has ended")]
    Aborted,
    /// A second signal has arrived during the shutdown. The shutdown continues until the runtime ends.
    #[error("second signal has arrived before the end of the shutdown")]
    Interrupted,
    /// The handlers for signals cannot be installed. The node still runs.
    #[error("cannot install a signal handler")]
    Signal(#[source] io::Error),
}

retryable!(StopError { unknown: Self::Interrupted, permanent: _ });
