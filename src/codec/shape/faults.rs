//! Finds the values that a plan refuses or guesses, without a body.

use super::notes::{Note, Presence};
use super::plan::{Access, Fields, Op, OpId, Plan, leads_to};
use super::{Part, PartId, Shape};
use crate::codec::path::{MOVED_HOLE, Step, label, path, unknown_field, unknown_variant};
use crate::error::CodecError;

/// Values for which [`Plan::faults`] looks. Each scope includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    /// Faults that refuse all values, or all values of a `Result` that are `Ok`.
    Certain,
    /// Also faults within options, lists and variants that both sides have.
    Shared,
    /// Also variants and integers that only the writer has.
    All,
}

/// A statement about one part of a type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Remark {
    pub(crate) path: String,
    pub(crate) text: String,
}

/// One way from the root of a graph to each node.
struct Ways<'a> {
    /// For each reached node but the root: the one before it, and the step between them.
    before: Vec<Option<(usize, Step<'a>)>>,
    order: Vec<usize>,
}

const NO_STEP: Step<'_> = Step::Member("");

impl<'a> Ways<'a> {
    fn new(len: usize, next: impl Fn(usize) -> Vec<(usize, Step<'a>)>) -> Self {
        let mut ways = Self { before: vec![None; len], order: Vec::new() };
        let mut open = vec![0];
        while let Some(id) = open.pop() {
            ways.order.push(id);
            let first = open.len();
            for (child, step) in next(id) {
                if child != 0 && ways.before[child].is_none() {
                    ways.before[child] = Some((id, step));
                    open.push(child);
                }
            }
            open[first..].reverse();
        }
        ways
    }

    /// `member` may be empty.
    fn path(&self, id: usize, member: &str) -> String {
        let mut steps = vec![Step::Member(member)];
        steps.extend(std::iter::successors(self.before[id], |(from, _)| self.before[*from]).map(|(_, step)| step));
        path(&steps)
    }
}

impl Plan {
    fn ways(&self, scope: Scope) -> Ways<'_> {
        let top = if let Op::Named(_, content) = self.ops[0] { content } else { 0 };
        Ways::new(self.ops.len(), |id| {
            let links = self.ops[id].links();
            let links = match &self.ops[id] {
                Op::Enum { .. } if scope == Scope::Certain => {
                    if id == top && links.first().is_some_and(|it| it.name == "Ok") { &links[..1] } else { &[] }
                }
                Op::Option(_) | Op::List(_) if scope == Scope::Certain => &[],
                Op::Some(op) | Op::Option(op) | Op::Upgrade { content: op, .. } | Op::Unwrap { content: op, .. } => {
                    return vec![(*op, NO_STEP)];
                }
                Op::List(op) => return vec![(*op, Step::Element)],
                Op::Named(name, op) => return vec![(*op, Step::Message(name))],
                _ => links,
            };
            links.iter().filter_map(|link| Some((link.to?.1, Step::Member(&link.name)))).collect()
        })
    }

    /// Returns the errors that values of the writer can cause.
    pub(crate) fn faults(&self, scope: Scope) -> impl Iterator<Item = CodecError> {
        let parts = &self.writer.parts;
        let skips = scope >= Scope::Shared && !self.is_positional;
        let has_hole = leads_to(parts.len(), |id| parts[id].children(), |id| skips && self.writer.is_hole(id));
        let ways = self.ways(scope);
        let faults = ways.order.clone().into_iter().flat_map(move |id| {
            self.faults_of(id, scope, &has_hole).into_iter().map(move |(member, reason)| (id, member, reason))
        });
        faults.map(move |(id, member, reason)| CodecError::Mismatch { path: ways.path(id, member), reason })
    }

    /// Returns the faults of one operation, each with its member.
    fn faults_of(&self, id: OpId, scope: Scope, has_hole: &[bool]) -> Vec<(&str, String)> {
        match &self.ops[id] {
            Op::Refuse { field, reason } => vec![(field, reason.clone())],
            Op::Differ { reason, .. } => vec![("", reason.clone())],
            Op::Describe { reason: Some(reason), .. } | Op::Unwrap { reason, .. } if scope > Scope::Certain => {
                vec![("", reason.clone())]
            }
            Op::Integer { from, to } if scope == Scope::All && !from.fits_into(*to) => {
                vec![("", format!("expected {}, found {}", to.name(), from.name()))]
            }
            Op::Enum { variants, other, .. } if scope == Scope::All => {
                let unknown = variants.all.iter().filter(|link| link.to.is_none());
                let refused = unknown.filter(|link| other.is_none() || has_hole[link.part]);
                refused.map(|link| ("", unknown_variant(&label(&link.name)))).collect()
            }
            Op::Fields(fields) => fields.faults(scope, has_hole),
            _ => Vec::new(),
        }
    }

    /// Returns the paths of the parts that the writer's shape does not describe, although the reader's does.
    pub(crate) fn uncompared(&self) -> impl Iterator<Item = String> {
        let ways = self.ways(Scope::All);
        self.uncompared.iter().map(move |op| ways.path(*op, ""))
    }

    /// Returns the decisions that the names do not determine.
    pub(crate) fn guesses(&self) -> impl Iterator<Item = Remark> {
        let ways = self.ways(Scope::All);
        self.guesses
            .iter()
            .map(move |guess| Remark { path: ways.path(guess.op, &guess.member), text: guess.text.clone() })
    }
}

impl Fields {
    fn faults(&self, scope: Scope, has_hole: &[bool]) -> Vec<(&str, String)> {
        let mut faults = Vec::new();
        for field in self.missing.iter().filter(|field| field.gets_none.is_none()) {
            let reason = match field.presence {
                Presence::Required => field.reason.clone(),
                Presence::Unknown if scope >= Scope::Shared => {
                    format!(
                        "{}; the check cannot see a default here, so derive `Message` or use `Shapes::allow`",
                        field.reason
                    )
                }
                _ => continue,
            };
            faults.push((&field.names[0][..], reason));
        }
        let skips_all = self.is_reordered && self.access != Access::Names;
        for link in &self.links.all {
            // `skip_serializing_if` may omit the field.
            if link.to.is_none() && self.is_closed && scope >= Scope::Shared {
                faults.push(("", unknown_field(&label(&link.name))));
            } else if (link.to.is_none() || skips_all) && has_hole[link.part] {
                faults.push((&link.name, MOVED_HOLE.to_owned()));
            }
        }
        faults
    }
}

impl Shape {
    /// Returns the paths of the parts that are read by position.
    pub(crate) fn holes(&self) -> Vec<String> {
        self.paths(|part| self.is_hole(part))
    }

    /// Returns the paths of the parts that only serde reads by name, so that no plan sees into them.
    pub(crate) fn opaque_parts(&self) -> Vec<String> {
        self.paths(|part| self.has(part, Note::Any))
    }

    fn paths(&self, is_wanted: impl Fn(PartId) -> bool) -> Vec<String> {
        let ways = Ways::new(self.parts.len(), |id| match &self.parts[id] {
            Part::Message { name, content, .. } => vec![(*content, Step::Message(name))],
            Part::Option(content) => vec![(*content, NO_STEP)],
            part @ (Part::List(_) | Part::Tuple(_)) => part.children().map(|child| (child, Step::Element)).collect(),
            part => part.members().iter().map(|member| (member.part, Step::Member(&member.names[0]))).collect(),
        });
        // Several fields can have the same part, so a path ends at the innermost member.
        let unnamed = |id: PartId| self.parts[id].children().filter(move |_| self.parts[id].members().is_empty());
        let has_wanted = leads_to(self.parts.len(), unnamed, is_wanted);
        let mut paths = Vec::new();
        if has_wanted[0] {
            let name = if let Part::Message { name, .. } = &self.parts[0] { name } else { "" };
            paths.push(path(&[Step::Message(name)]));
        }
        for id in &ways.order {
            let members = self.parts[*id].members().iter().filter(|member| has_wanted[member.part]);
            paths.extend(members.map(|member| ways.path(*id, &member.names[0])));
        }
        paths
    }
}
