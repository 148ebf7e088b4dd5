//! Finds a field or variant of a body that its reader ignores, or a number that it rounds.
//!
//! In bincode, the view knows which values it skips. A named body may pass through a buffer of serde, which drops unknown
//! fields without a sign. So it is compared with the body that the decoded value writes. A key that has vanished may still be
//! known, for example as an alias. It is unknown if the reader also accepts nonsense as its value.

mod texts;

use std::collections::HashMap;
use std::ops::Range;

use self::texts::{Texts, Vanished};
use super::body::Body;
use super::plan::{Op, Plan, leads_to};
use super::view::View;
use super::{Dropped, OwnShape, Part, read};
use crate::codec::Format;
use crate::codec::budget::Budget;
use crate::codec::cbor::{NONSENSE, Style, UNKNOWN_NAME, Writer};
use crate::codec::cold::{Arena, Cold};
use crate::codec::path::WHOLE_VALUE;
use crate::codec::stop::Stop;
use crate::codec::token::Scalar;
use crate::error::CodecError;

/// Number of the vanished texts that are examined in any body. Each takes up to three runs of the decoder.
const MIN_SUSPECTS: usize = 32;

/// More texts are examined while their number times the size of the body is below this.
const SEARCHED_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(crate) enum Lost {
    Unknown(Dropped),
    /// The writer has an `f64`, and the reader an `f32`.
    Rounded(Dropped),
}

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
    pub(crate) fn run(&self, format: Format, body: &[u8]) -> Option<Lost> {
        if format == Format::Named {
            return self.compare(body, || true);
        }
        let plan = self.plan?;
        self.skipped(plan, body).map(Lost::Unknown).or_else(|| {
            let describes_names = plan.describes(|part| matches!(part, Part::Struct(_) | Part::Enum { .. }));
            let may_round = plan.describes(|part| *part == Part::Scalar(Scalar::F64));
            let named = (describes_names || may_round).then(|| as_named(plan, body).ok())??;
            let lost = self.compare(&named, || self.rewritten(&named).is_some());
            lost.filter(|lost| describes_names || matches!(lost, Lost::Rounded(_)))
        })
    }

    /// Encodes the decoded value again, and compares the result with this named body.
    fn compare(&self, body: &[u8], is_readable: impl FnOnce() -> bool) -> Option<Lost> {
        let written = (self.written)().ok().filter(|written| written != body)?;
        let (texts, later) = (Texts::of(body)?, Texts::of(&written)?);
        let rounded = texts.rounded_in(&later).find_map(|keys| {
            let (name, around) = keys.split_last().unwrap_or((&WHOLE_VALUE, &[]));
            self.own.dropped_at(around, name)
        });
        rounded.map(Lost::Rounded).or_else(|| self.ignored(body, &texts, &later, is_readable()).map(Lost::Unknown))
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
    fn ignored(&self, body: &[u8], texts: &Texts<'_>, later: &Texts<'_>, is_readable: bool) -> Option<Dropped> {
        let kept = later.census();
        let with = |range: &Range<usize>, replacement| {
            let rewritten = self.rewritten(&[&body[..range.start], replacement, &body[range.end..]].concat())?;
            Some(Texts::of(&rewritten)?.census())
        };
        let is_ignored = |range: &Range<usize>| with(range, NONSENSE).is_some_and(|census| census.keys == kept.keys);
        // A conversion may replace any text.
        let is_converted = self.is_converted || self.plan.is_some_and(Plan::converts);
        let may_be_variant = |vanished: &Vanished<'_, '_>| vanished.is_replaced && !is_converted;
        let is_unknown = |vanished @ &Vanished { text, .. }: &Vanished<'_, '_>| match is_ignored(&text.value) {
            // A map that is ignored as a whole is the value of a key, which decides.
            true => text.is_key && !is_ignored(texts.container(text)),
            false if !is_readable => text.is_key,
            // Each unknown name becomes the variant with `#[serde(other)]`.
            false => may_be_variant(vanished) && with(&text.bytes, UNKNOWN_NAME).as_ref() == Some(&kept),
        };
        let mut suspects = texts.vanished_in(later);
        suspects.retain(|vanished| vanished.text.is_key || may_be_variant(vanished));
        // A type may empty a large map, so the first keys of all maps come first.
        let mut repetitions = HashMap::<_, usize>::new();
        suspects.sort_by_cached_key(|Vanished { text, .. }| {
            let earlier = repetitions.entry(text.text).and_modify(|count| *count += 1).or_default();
            (!text.is_key, *earlier, text.position)
        });
        let dropped =
            |Vanished { text, .. }: &Vanished<'_, '_>| self.own.dropped_at(&texts.keys_around(text), text.text);
        let undeclared = suspects.iter().filter_map(|vanished| Some((vanished, dropped(vanished)?)));
        let examined = MIN_SUSPECTS.max(SEARCHED_BYTES / body.len().max(1));
        undeclared.take(examined).find(|(vanished, _)| is_unknown(vanished)).map(|(_, dropped)| dropped)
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

    /// Returns whether it leaves a part of this kind to the reader, so that it does not know what becomes of it.
    fn describes(&self, is_kind: fn(&Part) -> bool) -> bool {
        let parts = &self.writer.parts;
        let has_kind = leads_to(parts.len(), |id| parts[id].children(), |id| is_kind(&parts[id]));
        self.ops.iter().any(|op| matches!(op, Op::Describe { part, .. } if has_kind[*part]))
    }
}
