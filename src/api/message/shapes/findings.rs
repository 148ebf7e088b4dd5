//! Compares a type of this build with its shape in a file.

use super::file::{Entry, Kind, Usage};
use crate::api::message::reading::{check_schema, compare};
use crate::codec::shape::{Dropped, OwnShape, Plan, Remark, Scope, Shape, Upgrades};
use crate::error::CodecError;
use crate::session::schemas::TypeInfo;

const FORWARDS: &str = "this build refuses the earlier one";
const BACKWARDS: &str = "the earlier build refuses this one";
const STORED: &str = "this build refuses state that an older one has stored";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Severity {
    Note,
    Fault,
}

#[derive(Debug)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    pub(super) path: Option<String>,
    pub(super) text: String,
}

impl Finding {
    fn at(severity: Severity, path: String, text: &str) -> Self {
        Self { severity, text: format!("{path}: {text}"), path: Some(path) }
    }

    pub(super) fn fault(text: String) -> Self {
        Self { severity: Severity::Fault, path: None, text }
    }

    fn refusal(by: &str, error: &CodecError) -> Self {
        let path = if let CodecError::Mismatch { path, .. } = error { Some(path.clone()) } else { None };
        Self { path, ..Self::fault(format!("{by}: {error}")) }
    }
}

/// Returns the parts of a type whose edits no comparison sees.
pub(super) fn blind_spots(own: &OwnShape) -> Vec<Finding> {
    let holes = own.shape.holes();
    let mut findings = Vec::new();
    for path in own.shape.opaque_parts() {
        findings.push(Finding::at(Severity::Note, path, "serde reads it by name, and this check cannot see into it"));
    }
    for path in own.if_panics_abort().holes().into_iter().filter(|path| !holes.contains(path)) {
        let text = "with `panic = \"abort\"`, its shape is unknown, and it is sent more slowly; use a struct instead of the tuple";
        findings.push(Finding::at(Severity::Note, path, text));
    }
    for path in holes {
        let text = "its shape is unknown, so this check cannot see into it; use a struct instead of a tuple";
        findings.push(Finding::at(Severity::Fault, path, text));
    }
    findings
}

pub(super) fn differences(entry: &Entry, own: TypeInfo) -> Vec<Finding> {
    let is_running = entry.usage != Usage::Earlier;
    let by_this = if is_running { FORWARDS } else { STORED };
    let (Some(old), Some(new)) = (&entry.shape, own.shape.as_ref().map(OwnShape::for_tests)) else {
        let forwards = check_schema(&entry.schema, &own.schema).err().map(|error| Finding::refusal(by_this, &error));
        let backwards = check_schema(&own.schema, &entry.schema).err().map(|error| Finding::refusal(BACKWARDS, &error));
        return forwards.into_iter().chain(backwards.filter(|_| is_running)).collect();
    };
    // Peers cannot compare a shape that is too large.
    if let Some(Err(error)) = own.schema.shape.as_ref().map(|declared| Shape::decode(declared.bytes())) {
        return Vec::from_iter(
            (old.text_without_notes() != new.shape.text_without_notes()).then(|| Finding::fault(error.to_string())),
        );
    }
    let holes = new.shape.holes();
    let compare_as = |is_marked| {
        let writer = (&entry.schema, Ok(old.with_strictness(is_marked)));
        let plan = compare(writer, (&own.schema, Ok(&new.shape)), &new.upgrades);
        let mut findings = Vec::new();
        for Remark { path, text } in plan.iter().flat_map(Plan::guesses) {
            // These are blind spots.
            if !holes.iter().any(|hole| path.strip_prefix(hole).is_some_and(|rest| !rest.contains(char::is_alphabetic)))
            {
                findings.push(Finding::at(Severity::Fault, path, &text));
            }
        }
        for path in plan.iter().flat_map(Plan::uncompared) {
            findings.push(Finding::at(
                Severity::Fault,
                path,
                "it has changed, and this check cannot see into its earlier type",
            ));
        }
        // States of version 0.1 stay writable without a declaration.
        if is_marked && entry.kind == Kind::Message && (is_running || old.is_complete()) {
            findings.extend(plan.iter().flat_map(|plan| new.dropped_by(plan)).map(undeclared_removal));
        }
        findings.extend(refusals(by_this, plan, Scope::All));
        findings
    };
    let mut findings = compare_as(true);
    if is_running {
        let plan = compare((&own.schema, Ok(new.shape.clone())), (&entry.schema, Ok(old)), &Upgrades::new());
        findings.extend(refusals(BACKWARDS, plan, Scope::Shared));
    }
    // The guesses about the values of version 0.1 also reveal renames that lack an alias.
    for mut finding in compare_as(false) {
        if let Some(path) = finding.path.as_ref().filter(|_| findings.iter().all(|known| known.path != finding.path)) {
            finding.text +=
                &format!(" (only names count since version 0.2; if that is right here, use `.allow({path:?})`)");
            findings.push(finding);
        }
    }
    findings
}

fn undeclared_removal(Dropped { path, declaration }: Dropped) -> Finding {
    let remedy = format!("`#[serde(alias)]` if it was renamed, and otherwise `#[message(removed = {declaration:?})]`");
    Finding::at(Severity::Fault, path, &format!("this build drops it; add {remedy}"))
}

fn refusals(by: &str, plan: Result<Plan, CodecError>, scope: Scope) -> Vec<Finding> {
    let errors = plan.map_or_else(|error| vec![error], |plan| plan.faults(scope).collect());
    errors.iter().map(|error| Finding::refusal(by, error)).collect()
}
