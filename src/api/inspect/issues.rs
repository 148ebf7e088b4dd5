//! The health of a node, in a form that tools can evaluate.

use serde::{Deserialize, Serialize};

use crate::api::membership::health::HealthIssue;
use crate::error::ConnectError;
use crate::id::{NodeId, NodeName};

/// A [`HealthIssue`] that concerns other nodes, in a form that programs can evaluate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct IssueInfo {
    /// The kind of the issue.
    pub kind: IssueKind,
    /// The other nodes. Empty if the kind is [`Other`](IssueKind::Other), or if the node is a seed without a name.
    pub peers: Vec<NodeName>,
    /// Text of the error of the last direct dial, if the issue concerns a path.
    pub error: Option<String>,
}

/// Kind of an [`IssueInfo`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum IssueKind {
    /// [`HealthIssue::Suspected`].
    Suspected,
    /// [`HealthIssue::Died`].
    Died,
    /// [`HealthIssue::Relayed`].
    Relayed,
    /// [`HealthIssue::NoPath`].
    NoPath,
    /// [`HealthIssue::PathFault`] with [`ConnectError::CannotSend`].
    CannotSend,
    /// [`HealthIssue::PathFault`] with [`ConnectError::WrongSource`].
    WrongSource,
    /// [`HealthIssue::Stalled`] with `is_outage`.
    Outage,
    /// [`HealthIssue::TypeRejected`] without `is_expected`.
    TypeRejected,
    /// [`HealthIssue::TypeRejected`] with `is_expected`.
    TypeOutdated,
    /// Any other issue, including the kinds of later versions.
    #[serde(other)]
    Other,
}

impl IssueInfo {
    pub(super) fn of(issue: &HealthIssue) -> Self {
        let names = |nodes: &[NodeId]| nodes.iter().map(|node| node.name().clone()).collect();
        let (kind, peers, error) = match issue {
            HealthIssue::Suspected(nodes) => (IssueKind::Suspected, names(nodes), None),
            HealthIssue::Died(nodes) => (IssueKind::Died, names(nodes), None),
            HealthIssue::Relayed { peer, error } => (IssueKind::Relayed, vec![peer.name().clone()], Some(error)),
            HealthIssue::NoPath { peer, error } => (IssueKind::NoPath, vec![peer.name().clone()], Some(error)),
            HealthIssue::PathFault { peer, error: error @ ConnectError::CannotSend { .. } } => {
                (IssueKind::CannotSend, Vec::from_iter(peer.clone()), Some(error))
            }
            HealthIssue::PathFault { peer, error: error @ ConnectError::WrongSource { .. } } => {
                (IssueKind::WrongSource, Vec::from_iter(peer.clone()), Some(error))
            }
            HealthIssue::Stalled { is_outage: true, .. } => (IssueKind::Outage, Vec::new(), None),
            HealthIssue::TypeRejected { is_expected: false, .. } => (IssueKind::TypeRejected, Vec::new(), None),
            HealthIssue::TypeRejected { is_expected: true, .. } => (IssueKind::TypeOutdated, Vec::new(), None),
            _ => (IssueKind::Other, Vec::new(), None),
        };
        Self { kind, peers, error: error.map(ConnectError::with_cause) }
    }
}
