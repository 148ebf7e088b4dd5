//! Finds a field or variant of a body that its reader ignores.
//!
//! In bincode, the view knows which values it skips. A named body may pass through a buffer of serde, which drops unknown
//! fields without a sign. So it is compared with the body that the decoded value writes. A key that has vanished may still be
//! known, for example as an alias. It is unknown if the reader also accepts nonsense as its value.

mod texts;

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use self::texts::{Census, Text, Texts};
use super::body::Body;
use super::plan::{Op, Plan, leads_to};
use super::view::View;
use super::{Dropped, OwnShape, Part, read};
use crate::codec::Format;
use crate::codec::budget::Budget;
use crate::codec::cbor::{NONSENSE, Style, UNKNOWN_NAME, Writer};
use crate::codec::cold::{Arena, Cold};
use crate::codec::stop::Stop;
use crate::error::CodecError;

/// Maximum number of vanished texts of one body that are examined. Each takes up to two runs of the decoder.
const MAX_SUSPECTS: usize = 32;

/// The reader of one body.
pub(crate) struct Audit<'a> {
    pub(crate) own: &'a OwnShape,
    pub(crate) plan: Option<&'a Plan>,
    /// Whether the whole value has an older version.
    pub(crate) is_converted: bool,
    /// Returns the decoded value as a named body.
    pub(crate) written: &'a dyn Fn() -> Result<Vec<u8>, CodecError>,
    pub(crate) rewrite: Rewrite<'a>,
}

/// Decodes another value, and returns it as a named body.
type Rewrite<'a> = &'a dyn Fn(&mut Cold<'_, '_>) -> Result<Vec<u8>, Stop>;

impl Audit<'_> {
    /// The body must have been decoded without an error.
    pub(crate) fn run(&self, format: Format, body: &[u8]) -> Option<Dropped> {
        if format == Format::Named {
            return self.ignored(body, true);
        }
        let plan = self.plan?;
        self.skipped(plan, body).or_else(|| {
            let named = plan.describes_names().then(|| as_named(plan, body).ok())??;
            self.ignored(&named, self.rewritten(&named).is_some())
        })
    }

    fn skipped(&self, plan: &Plan, body: &[u8]) -> Option<Dropped> {
        plan.dropped().next()?;
        let [arena, texts] = [Arena::default(), Arena::default()];
        let budget = Budget::for_body(body.len());
        let mut view = View::new(plan, body, &texts);
        let _ = Cold::new(&mut view, &arena, &budget).run(&mut |cold| (self.rewrite)(cold).map(drop));
        let _ = view.finish();
        view.dropped().map(|(part, name)| self.own.dropped(part, name))
    }

    /// Unless the body `is_readable`, each vanished key counts as unknown.
    fn ignored(&self, body: &[u8], is_readable: bool) -> Option<Dropped> {
        let written = (self.written)().ok().filter(|written| written != body)?;
        let kept = Texts::of(&written)?.census();
        let texts = Texts::of(body)?;
        let with = |range: &Range<usize>, replacement| {
            let rewritten = self.rewritten(&[&body[..range.start], replacement, &body[range.end..]].concat())?;
            Some(Texts::of(&rewritten)?.census())
        };
        let is_ignored = |range: &Range<usize>| with(range, NONSENSE).is_some_and(|census| census.keys == kept.keys);
        let is_unknown = |text: &Text<'_>| match text.is_key {
            // A map that is ignored as a whole is the value of a key, which decides.
            true => !is_readable || is_ignored(&text.value) && !is_ignored(texts.container(text)),
            false => !is_ignored(&text.value) && with(&text.value, UNKNOWN_NAME).as_ref() == Some(&kept),
        };
        let suspects = self.suspects(&texts, &kept).into_iter();
        let undeclared =
            suspects.filter_map(|text| Some((text, self.own.dropped_at(&texts.keys_around(text), text.text)?)));
        undeclared.take(MAX_SUSPECTS).find(|(text, _)| is_unknown(text)).map(|(_, dropped)| dropped)
    }

    /// Returns the keys that have vanished, and the texts that others have replaced, as a variant with `#[serde(other)]` does.
    /// It has one of each kind. A type may empty a large map, so the first keys of all maps come first.
    fn suspects<'t, 'b>(&self, texts: &'t Texts<'b>, kept: &Census) -> Vec<&'t Text<'b>> {
        let census = texts.census();
        // A conversion may replace any text.
        let is_converted = self.is_converted || self.plan.is_some_and(Plan::converts);
        let has_vanished = |text: &&Text<'_>| census.has_lost(text, kept) && (text.is_key || !is_converted);
        let mut kinds = HashSet::new();
        let mut repetitions = HashMap::<_, usize>::new();
        let mut suspects: Vec<_> =
            texts.all().filter(has_vanished).filter(|text| kinds.insert(texts.kind(text))).collect();
        suspects.sort_by_cached_key(|text| {
            let earlier = repetitions.entry(text.text).and_modify(|count| *count += 1).or_default();
            (!text.is_key, *earlier, text.position)
        });
        suspects
    }

    fn rewritten(&self, body: &[u8]) -> Option<Vec<u8>> {
        let mut rewritten = Vec::new();
        read(self.plan, Format::Named, body, &mut |cold| (self.rewrite)(cold).map(|body| rewritten = body)).ok()?;
        Some(rewritten)
    }
}

/// Converts bincode to a named body, by the shape of its writer.
fn as_named(plan: &Plan, body: &[u8]) -> Result<Vec<u8>, CodecError> {
    let mut named = Vec::new();
    let plan = Plan::describing(plan.writer.clone());
    read(Some(&plan), Format::Compact, body, &mut |cold| cold.copy_to(&mut Writer::new(&mut named, Style::Json)))?;
    Ok(named)
}

impl Plan {
    fn converts(&self) -> bool {
        self.ops.iter().any(|op| matches!(op, Op::Upgrade { .. }))
    }

    /// Returns whether it leaves fields or variants to the reader, so that it does not know which of them are used.
    fn describes_names(&self) -> bool {
        let parts = &self.writer.parts;
        let is_named = |id: usize| matches!(parts[id], Part::Struct(_) | Part::Enum { .. });
        let has_names = leads_to(parts.len(), |id| parts[id].children(), is_named);
        self.ops.iter().any(|op| matches!(op, Op::Describe { part, .. } if has_names[*part]))
    }
}
