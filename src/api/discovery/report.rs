//! Report on the seeds of a node.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::Seed;
use crate::error::ConnectError;
use crate::id::NodeName;
use crate::util::trees::IntoTree;

/// Results of the connection attempts to a node's seeds, from [`Node::join_report`](crate::Node::join_report).
///
/// The report has an entry for each name of [`NodeBuilder::join`](crate::node::NodeBuilder::join), and for at most 64
/// other seeds, such as those of a [`Discovery`](crate::discovery::Discovery).
/// A [`Seed::Dns`] is replaced by its addresses, and has an
/// entry of its own only while its lookup fails.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JoinReport {
    /// Seeds and their results, ordered by seed.
    pub seeds: Vec<(Seed, JoinResult)>,
}

/// Result for one seed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JoinResult {
    /// A node responded, and there is a session with it.
    #[non_exhaustive]
    Connected {
        /// Name of the node.
        node: NodeName,
        /// Time since the start of this node.
        after: Duration,
    },
    /// The seed is already a known member, so it was not dialled.
    Member,
    /// The seed is this node.
    Itself,
    /// The connection failed. It is retried as described at [`NodeBuilder::join`](crate::node::NodeBuilder::join).
    Failed(ConnectError),
    /// There is no result yet.
    Pending,
}

impl JoinReport {
    /// Returns the connected nodes, each with the time from the start of this node to the connection.
    pub fn connected(&self) -> impl Iterator<Item = (&NodeName, Duration)> {
        self.seeds.iter().filter_map(|(_, outcome)| match outcome {
            JoinResult::Connected { node, after } => Some((node, *after)),
            _ => None,
        })
    }

    /// Returns the seeds that could not be connected, with the errors.
    pub fn failed(&self) -> impl Iterator<Item = (&Seed, &ConnectError)> {
        self.seeds.iter().filter_map(|(seed, outcome)| match outcome {
            JoinResult::Failed(error) => Some((seed, error)),
            _ => None,
        })
    }

    /// Returns the seeds without a result.
    pub fn pending(&self) -> impl Iterator<Item = &Seed> {
        self.seeds.iter().filter(|(_, outcome)| *outcome == JoinResult::Pending).map(|(seed, _)| seed)
    }
}

/// Results of the search for seeds.
#[derive(Debug)]
pub(crate) struct Joins {
    started: Instant,
    state: watch::Sender<State>,
}

#[derive(Debug, Default)]
struct State {
    seeds: BTreeMap<Seed, JoinResult>,
    /// Whether all seeds of the first round were tried. Also true for a node without seeds.
    is_tried: bool,
}

impl Joins {
    /// Creates an empty report. `has_seeds` tells whether the node has seeds or discoveries.
    pub(crate) fn new(has_seeds: bool) -> Self {
        Self { started: Instant::now(), state: watch::Sender::new(State { is_tried: !has_seeds, ..State::default() }) }
    }

    /// Replaces the list of seeds, and keeps known results. A seed may be listed several times.
    pub(super) fn set_seeds(&self, seeds: impl IntoIterator<Item = Seed>) {
        self.state.send_modify(|state| {
            let before = std::mem::take(&mut state.seeds);
            let known = |seed: Seed| {
                let outcome = before.get(&seed).cloned().unwrap_or(JoinResult::Pending);
                (seed, outcome)
            };
            state.seeds = seeds.into_iter().map(known).into_tree();
        });
    }

    pub(super) fn connected(&self, seed: &Seed, node: NodeName) {
        self.set_result(seed, JoinResult::Connected { node, after: self.started.elapsed() });
    }

    pub(super) fn set_result(&self, seed: &Seed, outcome: JoinResult) {
        self.state.send_modify(|state| {
            if let Some(known) = state.seeds.get_mut(seed) {
                *known = outcome;
            }
        });
    }

    /// Records that a seed is this node or a known member, so it is not dialled. An earlier response is kept.
    pub(super) fn skipped(&self, seed: &Seed, is_own: bool) {
        self.state.send_if_modified(|state| match state.seeds.get_mut(seed) {
            Some(JoinResult::Connected { .. }) | None => false,
            Some(known) => {
                *known = if is_own { JoinResult::Itself } else { JoinResult::Member };
                true
            }
        });
    }

    /// Records that all seeds of the first round were tried.
    pub(super) fn tried(&self) {
        self.state.send_if_modified(|state| !std::mem::replace(&mut state.is_tried, true));
    }

    /// Fails all pending seeds, because the node shuts down.
    pub(super) fn stopped(&self) {
        self.state.send_modify(|state| {
            let pending = state.seeds.values_mut().filter(|outcome| **outcome == JoinResult::Pending);
            pending.for_each(|outcome| *outcome = JoinResult::Failed(ConnectError::Shutdown));
        });
    }

    /// Waits until each seed was tried once.
    pub(crate) async fn wait_tried(&self) {
        // Fails only if the sender is dropped.
        let _ = self.state.subscribe().wait_for(|state| state.is_tried).await;
    }

    pub(crate) fn report(&self) -> JoinReport {
        let seeds = self.state.borrow().seeds.iter().map(|(seed, outcome)| (seed.clone(), outcome.clone())).collect();
        JoinReport { seeds }
    }
}
