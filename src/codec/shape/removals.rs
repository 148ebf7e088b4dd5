//! The paths of `#[message(removed)]`. They consist of the names of fields and variants, and pass through all containers.

use std::collections::{BTreeSet, HashMap, VecDeque};

use super::notes::Note;
use super::{Member, OwnShape, Part, PartId, Plan, Shape, Upgrades};
use crate::codec::path::label;

/// A field or variant that the reader lacks, and does not declare as removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Dropped {
    /// As errors show it.
    pub(crate) path: String,
    /// The path with which the whole type would declare it.
    pub(crate) declaration: String,
}

impl Shape {
    /// Returns whether the children of a part are reached by their names.
    fn is_named(&self, part: PartId) -> bool {
        matches!(self.parts[part], Part::Struct(_) | Part::Enum { .. } | Part::Hole)
    }

    /// Returns the children of a container, or the keys and the values of a map.
    fn contents(&self, part: PartId) -> Vec<PartId> {
        match self.parts[part] {
            Part::List(entry) if self.is_map(part) => self.parts[entry].children().collect(),
            ref part => part.children().collect(),
        }
    }

    /// The children of a message include its previous versions.
    fn unnamed_children(&self, part: PartId, upgrades: &Upgrades) -> Vec<PartId> {
        let contents = if self.is_named(part) { Vec::new() } else { self.contents(part) };
        let previous = upgrades.get(&part).into_iter().flat_map(|upgrade| &upgrade.previous);
        contents.into_iter().chain(previous.map(|(_, part)| *part)).collect()
    }

    fn member(&self, part: PartId, name: &str) -> Option<&Member> {
        self.parts[part].members().iter().find(|member| member.names.iter().any(|known| known == name))
    }

    /// Notes a removal at the end of a path from a part.
    pub(super) fn note_removal(&mut self, part: PartId, path: &str, upgrades: &Upgrades) {
        let mut visited = BTreeSet::new();
        let mut open = vec![(part, path)];
        while let Some((part, path)) = open.pop() {
            if !visited.insert((part, path)) {
                continue;
            }
            if !self.is_named(part) {
                open.extend(self.unnamed_children(part, upgrades).into_iter().map(|child| (child, path)));
                continue;
            }
            match path.split_once('.') {
                Some((_, rest)) if self.parts[part] == Part::Hole => open.push((part, rest)),
                Some((name, rest)) => open.extend(self.member(part, name).map(|member| (member.part, rest))),
                None => {}
            }
            // A name may contain dots.
            self.notes.insert((part, Note::Removed(path.to_owned())));
        }
    }
}

impl OwnShape {
    /// Returns the fields and variants that a plan of this reader skips in some values. Unknown variants count only where the
    /// reader replaces them.
    pub(crate) fn dropped_by(&self, plan: &Plan) -> Vec<Dropped> {
        plan.dropped().map(|(part, name)| self.dropped(part, name)).collect()
    }

    /// Describes a member that a part lacks.
    pub(super) fn dropped(&self, part: PartId, name: &str) -> Dropped {
        let mut ways = HashMap::from([(0, Vec::new())]);
        let mut open = VecDeque::from([0]);
        while let Some(id) = open.pop_front().filter(|id| *id != part) {
            let members = self.shape.parts[id].members().iter().enumerate();
            let named = members.map(|(at, member)| (member.part, Some(self.shape.written_name(id, at))));
            for (child, name) in
                named.chain(self.shape.unnamed_children(id, &self.upgrades).into_iter().map(|child| (child, None)))
            {
                if !ways.contains_key(&child) {
                    ways.insert(child, ways[&id].iter().copied().chain(name).collect());
                    open.push_back(child);
                }
            }
        }
        self.describe(ways.remove(&part).unwrap_or_default(), name)
    }

    /// Describes a member of a named body, given the keys around it. Returns `None` if it is declared as removed.
    pub(super) fn dropped_at(&self, keys: &[&str], name: &str) -> Option<Dropped> {
        let mut parts = self.with_keys(vec![0]);
        let mut way = Vec::new();
        for key in keys {
            let members: Vec<_> = parts.iter().filter_map(|part| Some(self.shape.member(*part, key)?.part)).collect();
            // The keys of a map may be private, and so may those within a hole.
            way.extend((!members.is_empty()).then_some(*key));
            let unnamed = parts.iter().flat_map(|&part| match self.shape.parts[part] {
                Part::Hole => vec![part],
                Part::List(_) => self.shape.contents(part),
                _ => Vec::new(),
            });
            parts = self.with_keys(unnamed.chain(members).collect());
        }
        let is_removed = parts.iter().any(|part| self.shape.has(*part, Note::Removed(name.to_owned())));
        (!is_removed).then(|| self.describe(way, name))
    }

    /// Returns the outermost parts within these that have keys in a named body.
    fn with_keys(&self, mut open: Vec<PartId>) -> Vec<PartId> {
        let mut visited = BTreeSet::new();
        let has_keys = |part: &PartId| self.shape.is_named(*part) || self.shape.is_map(*part);
        while let Some(part) = open.pop() {
            if visited.insert(part) && !has_keys(&part) {
                open.extend(self.shape.unnamed_children(part, &self.upgrades));
            }
        }
        visited.into_iter().filter(has_keys).collect()
    }

    fn describe(&self, way: Vec<&str>, name: &str) -> Dropped {
        let declaration = way.into_iter().map(str::to_owned).chain([label(name)]).collect::<Vec<_>>().join(".");
        let path = match &self.shape.parts[0] {
            Part::Message { name, .. } if !name.is_empty() => format!("{name}.{declaration}"),
            _ => declaration.clone(),
        };
        Dropped { path, declaration }
    }
}
