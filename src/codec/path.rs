//! Paths to the parts of a value, as errors show them.

/// Path of a fault that concerns no single part.
pub(super) const WHOLE_VALUE: &str = "value";

/// Reason why a value with a hole is not read.
pub(super) const MOVED_HOLE: &str = "the shapes differ elsewhere, and a part with an unknown shape cannot be moved";

/// Remedy for a required field that a body lacks.
pub(super) const MISSING_FIELD: &str =
    "if it is new, add `#[serde(default)]`, and if it was renamed, add `#[serde(alias)]`";

/// Maximum number of characters of a name in an error.
const MAX_LABEL: usize = 48;

/// Number of steps at the start and at the end of a path that an error shows.
const STEPS_SHOWN: usize = 6;

/// Returns a name, which may come from a peer, as errors and logs show it.
pub(super) fn label(name: &str) -> String {
    name.chars().take(MAX_LABEL).map(|letter| if letter.is_control() { '?' } else { letter }).collect()
}

/// Way from a part to one inside it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step<'a> {
    Message(&'a str),
    Member(&'a str),
    Element,
    /// An element of the outermost list, which may be the arguments of a method.
    Position(usize),
}

/// Returns the path of a part, given the steps from there to the whole value.
pub(super) fn path(outwards: &[Step<'_>]) -> String {
    // Containers and arguments around the outermost message are left out.
    let start = outwards.iter().rposition(|step| matches!(step, Step::Message(name) if !name.is_empty()));
    let mut steps = outwards[..start.map_or(outwards.len(), |start| start + 1)].iter().rev();
    let mut texts = Vec::new();
    if let Some(Step::Message(name)) = start.and_then(|_| steps.next()) {
        texts.push((*name).to_owned());
    }
    texts.extend(steps.filter_map(|step| match step {
        Step::Member(name) if !name.is_empty() => Some(format!(".{}", label(name))),
        Step::Element => Some("[]".to_owned()),
        Step::Position(at) => Some(format!("[{at}]")),
        _ => None,
    }));
    if texts.len() > 2 * STEPS_SHOWN {
        texts.splice(STEPS_SHOWN..texts.len() - STEPS_SHOWN, ["..".to_owned()]);
    }
    let path = texts.concat();
    match path.strip_prefix('.') {
        Some(path) => path.to_owned(),
        None if start.is_some() => path,
        None => format!("{WHOLE_VALUE}{path}"),
    }
}

pub(super) fn unknown_variant(name: &str) -> String {
    format!("expected a variant that the reader has, found `{name}`")
}

pub(super) fn unknown_field(name: &str) -> String {
    format!("expected a field that the reader has, found `{name}`; remove `deny_unknown_fields` to skip it")
}
