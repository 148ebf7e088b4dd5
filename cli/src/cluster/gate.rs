//! The connection of the tool as a guest.

use std::time::Duration;

use distribute::discovery::JoinReport;
use distribute::error::{CallError, ConnectError};
use distribute::guest::GATE;
use distribute::inspect::InspectionClient;
use distribute::{Node, NodeName};

use crate::output::{Failure, NOT_CONNECTED, explain};

/// Waits for a gate, and returns the name of its member.
pub(super) async fn member(guest: &Node, timeout: Duration) -> Result<NodeName, Failure> {
    let reason = match InspectionClient::new(guest, GATE).node().timeout(timeout).await {
        Ok(member) => return Ok(member.id.name().clone()),
        Err(CallError::NoSuchMethod(_)) => "the gate serves no inspection; see `GateBuilder::inspection`".to_owned(),
        Err(error) if guest.is_ready() => format!("the gate does not answer: {}", explain(&error)),
        Err(error) => {
            describe(&guest.join_report().timeout(Duration::ZERO).await, timeout).unwrap_or_else(|| explain(&error))
        }
    };
    Err(Failure::Failed(NOT_CONNECTED, reason))
}

fn describe(report: &JoinReport, timeout: Duration) -> Option<String> {
    let silence = ConnectError::Timeout(timeout);
    let failures = report.failed().chain(report.pending().map(|seed| (seed, &silence)));
    let lines: Vec<_> = failures.map(|(seed, error)| format!("cannot connect to {seed}: {}", explain(error))).collect();
    (!lines.is_empty()).then(|| lines.join("\n       "))
}
