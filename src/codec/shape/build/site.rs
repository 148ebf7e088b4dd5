//! Questions to the decoder of one part of a type.

use crate::codec::cold::{Names, Request, Want};
use crate::codec::shape::notes::Note;
use crate::codec::shape::trace::{Answer, Author, Offer, Probe, Samples, Step, Trace};
use crate::codec::shape::{Part, PartId, Shape};

/// A traced part, with the way to it.
#[derive(Clone, Debug)]
pub(super) struct Site {
    pub(super) part: PartId,
    pub(super) trace: Trace,
    pub(super) path: Vec<Step>,
    pub(super) samples: Samples,
    pub(super) request: Request,
}

/// The fields or variants of a part.
pub(super) struct Members {
    /// The name and the aliases of each.
    pub(super) names: Vec<Names>,
    /// The member that an unknown name selects.
    pub(super) other: Option<u32>,
    pub(super) accepts_names: bool,
    pub(super) accepts_unknown: bool,
}

impl Site {
    pub(super) fn path_to(&self, step: Step) -> Vec<Step> {
        [&self.path[..], &[step]].concat()
    }

    fn probe(&self, step: Step) -> Probe {
        self.trace.probe(&self.path_to(step), self.samples, None)
    }

    /// Returns whether bincode cannot hold this part: it has `flatten` or `tag`, or accepts no sequence of fields.
    pub(super) fn needs_names(&self) -> bool {
        match self.request.want {
            Want::Any | Want::Identifier => true,
            Want::Map | Want::Struct([_, ..]) if self.samples != Samples::Original => {
                let first = self.probe(Step::Nth(0));
                !first.has_arrived || first.request.is_some_and(|request| request.want == Want::Identifier)
            }
            _ => false,
        }
    }

    /// Returns `None` if members and aliases cannot be told apart.
    pub(super) fn members(&self, names: Names) -> Option<Members> {
        let selected_by = |name| self.probe(Step::Name(name)).member;
        let selected: Option<Vec<u64>> = names.iter().map(|name| selected_by(name)).collect();
        let unknown = selected_by("\0");
        let mut members = Members {
            names: Vec::new(),
            other: None,
            accepts_names: selected.is_some(),
            accepts_unknown: unknown.is_some(),
        };
        // A decoder that keeps names as strings does not distinguish its members.
        let Some(selected) = selected.filter(|selected| selected.iter().any(|member| Some(*member) != unknown)) else {
            return Some(Members { names: names.chunks(1).collect(), ..members });
        };
        // Serde lists the aliases of a member next to each other.
        let mut rest = names;
        for member in selected.chunk_by(u64::eq) {
            if Some(member[0]) == unknown {
                members.other = Some(members.names.len() as u32);
            }
            members.names.push(rest.split_off(..member.len()).expect("each name has selected a member"));
        }
        // A decoder that maps names to numbers seems to have one member.
        let is_doubtful = members.names.len() == 1 && names.len() > 1 && Author::of(&self.request) == Author::Other;
        (!is_doubtful || self.samples == Samples::Original).then_some(members)
    }

    /// Finds out which fields of a struct may be missing, and which of their names are written. `defaults` supplies the
    /// fields after a required one whose value cannot be invented.
    pub(super) fn note_fields(&self, shape: &mut Shape, samples: Samples, defaults: &[bool]) {
        let (Want::Struct(all_names), Part::Struct(fields)) = (self.request.want, &shape.parts[self.part]) else {
            return;
        };
        let author = Author::of(&self.request);
        if author == Author::Serde || shape.has(self.part, Note::Unnamed) {
            return;
        }
        let may_ask = author == Author::Derive || samples == Samples::All;
        let offer = |fields: &[&'static str]| {
            may_ask.then(|| self.trace.probe(&self.path, self.samples, Some(Offer { fields, samples })).answer)?
        };
        let mut notes = Vec::from_iter((author == Author::Other).then_some(Note::Manual));
        // A derived decoder reports the first required field that is missing.
        let mut required = Vec::new();
        let is_complete = loop {
            match offer(&required) {
                Some(Answer::Missing(name)) if !required.contains(&name) => required.push(name),
                answer => break matches!(answer, Some(Answer::Complete)),
            }
        };
        let required_as: Vec<_> =
            fields.iter().map(|field| field.names.iter().position(|name| required.contains(&&name[..]))).collect();
        let last_required = required_as.iter().rposition(Option::is_some);
        let known = if is_complete { fields.len() } else { last_required.map_or(0, |last| last + 1) };
        let has_defaults = author == Author::Derive && defaults.len() == fields.len();
        notes.extend((known < fields.len() && !has_defaults).then_some(Note::Unsure(known)));
        for (at, (field, required_as)) in fields.iter().zip(required_as).enumerate() {
            match (&shape.parts[field.part], required_as) {
                (Part::Option(_), Some(_)) => notes.push(Note::Required(at)),
                (Part::Option(_), None) | (_, Some(_)) => {}
                (_, None) => notes.extend((at < known || has_defaults && defaults[at]).then_some(Note::Default(at))),
            }
            let written = required_as.or_else(|| {
                let alias = field.names.get(1)?;
                let alias = *all_names.iter().find(|name| *name == alias)?;
                let Answer::Duplicate(written) = offer(&[alias, alias])? else { return None };
                field.names.iter().position(|name| name == written)
            });
            notes.extend(written.filter(|name| *name > 0).map(|name| Note::Name(at, name)));
        }
        shape.notes.extend(notes.into_iter().map(|note| (self.part, note)));
    }
}
