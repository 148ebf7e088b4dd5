//! Finds versions that a reader could mistake for an earlier one.
//!
//! Within `flatten`, `tag` and `untagged`, serde reads from a buffer of its own, and no reader learns the type of a value.
//! There only the fields can tell two versions apart.

use std::collections::HashSet;
use std::sync::OnceLock;

use super::build::definitions;
use super::notes::{Note, Presence};
use super::plan::{Op, OpId};
use super::{Layout, MessageLayout, OwnShape, Pairing, Part, Plan, Shape, Upgrades, Versions, is_tracing};

/// # Errors
/// Names the types with a version that a reader could mistake for an earlier one.
#[inline]
pub(crate) fn check_definitions() -> Result<(), &'static str> {
    static FAULTS: OnceLock<String> = OnceLock::new();
    let faults = match FAULTS.get() {
        Some(faults) => faults,
        None if is_tracing() => return Ok(()),
        // The check runs decoders of the user, so it holds no lock.
        None => {
            let faults = faults(&definitions());
            FAULTS.get_or_init(|| faults)
        }
    };
    if faults.is_empty() { Ok(()) } else { Err(faults) }
}

#[cold]
fn faults(definitions: &[&MessageLayout]) -> String {
    // A type that a later version has replaced only serves to read values whose version is known.
    let replaced: HashSet<_> = definitions.iter().flat_map(|it| it.previous()).map(|previous| previous.id).collect();
    let current = definitions.iter().filter(|it| !replaced.contains(&it.id) && !it.has_same_fields);
    let mut faults: Vec<_> = current.filter_map(|message| fault(message)).collect();
    faults.sort();
    faults.join("\n")
}

fn fault(message: &MessageLayout) -> Option<String> {
    let mut earlier = message.previous().into_iter().filter(|previous| previous.version < message.readable_since);
    let (version, is_opaque) = earlier.find_map(|previous| {
        let [new, old] = [message, &previous].map(without_versions);
        let is_opaque = |shape: &Shape| shape.parts[0].children().any(|content| shape.parts[content] == Part::Hole);
        (may_read(&new, &old) || may_read(&old, &new)).then(|| (previous.version, is_opaque(&new) || is_opaque(&old)))
    })?;
    let remedy = if is_opaque {
        "the check cannot see into a type with `flatten`, `tag` or `untagged`, so give each changed field a new name yourself, and \
         then add `same_fields = true`"
    } else {
        "give a required field a new name, or add `same_fields = true` if both versions are already stored or cannot differ in that \
         way"
    };
    Some(format!(
        "version {} of `{}` could be read as version {version} or the reverse, without the conversion; if it only adds fields at \
         the end, add `readable_since = {version}`; otherwise {remedy} (see \"Nested versions\" in the documentation of `Message`)",
        message.version, message.tag
    ))
}

/// Returns the shape of a type as serde sees it.
fn without_versions(message: &MessageLayout) -> Shape {
    let (_, declared) = OwnShape::new(Layout::Message(Box::new(message.clone())), None);
    let mut shape = declared.with_notes(|note| !matches!(note, Note::Tracked | Note::Unseen(_)));
    for part in &mut shape.parts {
        if let Part::Message { versions, .. } = part {
            *versions = Versions::only(1, false);
        }
    }
    shape
}

/// Returns false only if the reader refuses each value of the writer.
fn may_read(reader: &Shape, writer: &Shape) -> bool {
    let Ok(plan) = Plan::new(writer.clone(), reader, &Upgrades::new(), Pairing::Types) else { return true };
    let mut refuses = vec![false; plan.ops.len()];
    while let Some(id) = (0..plan.ops.len()).rev().find(|id| !refuses[*id] && refuses_all(&plan.ops[*id], &refuses)) {
        refuses[id] = true;
    }
    !refuses[0]
}

/// `refuses` has the operations that are already known to refuse all values.
fn refuses_all(op: &Op, refuses: &[bool]) -> bool {
    let is_refused = |to: Option<(usize, OpId)>| to.map(|(_, op)| refuses[op]);
    match op {
        Op::Differ { .. } | Op::Refuse { .. } => true,
        Op::Some(content) | Op::Named(_, content) | Op::Unwrap { content, .. } => refuses[*content],
        Op::Fields(fields) => {
            fields.missing.iter().any(|field| field.presence == Presence::Required)
                || op.links().iter().any(|link| is_refused(link.to).unwrap_or(fields.is_closed))
        }
        Op::Enum { other, .. } => op.links().iter().all(|link| is_refused(link.to).unwrap_or_else(|| other.is_none())),
        _ => false,
    }
}
