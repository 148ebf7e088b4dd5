//! Runs the cold decoder on a body.

use std::sync::atomic::Ordering;

use super::body::{Body, Place};
use super::named::Named;
use super::plan::{NO_PLAN, Op, Plan};
use super::view::View;
use crate::codec::Format;
use crate::codec::budget::Budget;
use crate::codec::cold::{Arena, Cold};
use crate::codec::path::{MISSING_FIELD, Step, WHOLE_VALUE, path};
use crate::codec::stop::{Fault, Stop};
use crate::error::CodecError;

/// Maximum number of new options without a default that one body may reveal. Tracing finds nearly all of them before.
const MAX_RESTARTS: usize = 16;

/// Decodes one value, and keeps the result.
pub(crate) type Decode<'a> = &'a mut dyn FnMut(&mut Cold<'_, '_>) -> Result<(), Stop>;

/// Decodes a body. Takes time and memory in proportion to its length.
pub(crate) fn read(plan: Option<&Plan>, format: Format, body: &[u8], decode: Decode<'_>) -> Result<(), CodecError> {
    read_or(plan.unwrap_or(&NO_PLAN), format, body, decode, error)
}

/// Returns the path of the part that a decoder rejects. The plan leaves only scalars and holes to the hot decoder, which
/// knows no paths.
pub(crate) fn locate(mut plan: Plan, format: Format, body: &[u8], decode: Decode<'_>) -> Option<String> {
    plan.is_copy = plan.unchanged(|op| matches!(op, Op::Copy(_)));
    let at_path = |_, place: Place<'_>| error(Fault::Mismatch(String::new()), place);
    match read_or(&plan, format, body, decode, at_path) {
        Err(CodecError::Mismatch { path, .. }) if path != WHOLE_VALUE => Some(path),
        _ => None,
    }
}

fn read_or(
    plan: &Plan,
    format: Format,
    body: &[u8],
    decode: Decode<'_>,
    error: fn(Fault, Place<'_>) -> CodecError,
) -> Result<(), CodecError> {
    let mut restarts = 0;
    loop {
        let arena = Arena::default();
        let source_arena = Arena::default();
        let budget = Budget::for_body(body.len());
        let (mut view, mut named);
        let source: &mut dyn Body<'_> = match format {
            Format::Compact => {
                view = View::new(plan, body, &source_arena);
                &mut view
            }
            Format::Named => {
                named = Named::new(plan, body, &source_arena).map_err(|stop| error(stop.fault(), Place::default()))?;
                &mut named
            }
        };
        let decoded = Cold::new(source, &arena, &budget).run(decode);
        let fault = match decoded.and_then(|()| source.finish().map_err(|stop| stop.fault())) {
            Ok(0) => return Ok(()),
            Ok(unread) => return Err(CodecError::TrailingBytes(unread)),
            Err(fault) => fault,
        };
        let mut place = source.place();
        if let (Fault::MissingField(name), Some(fields)) = (&fault, place.fields)
            && let Some(missing) = fields.missing.iter().find(|field| field.names.iter().any(|known| known == name))
        {
            if let Some(gets_none) = missing.gets_none.as_ref().filter(|_| restarts < MAX_RESTARTS) {
                gets_none.store(true, Ordering::Relaxed);
                restarts += 1;
                continue;
            }
            place.steps.push(Step::Member(name));
            place.reason = Some(&missing.reason);
        }
        return Err(error(fault, place));
    }
}

fn error(fault: Fault, Place { mut steps, reason, .. }: Place<'_>) -> CodecError {
    steps.reverse();
    let reason = match (fault, reason) {
        (Fault::Codec(error), _) => return error,
        (fault @ (Fault::Custom(_) | Fault::Silent), _) => {
            return CodecError::Malformed(format!("{}: {fault}", path(&steps)));
        }
        (_, Some(reason)) => reason.to_owned(),
        (Fault::MissingField(name), None) => {
            steps.insert(0, Step::Member(name));
            format!("it is missing; {MISSING_FIELD}")
        }
        (fault, None) => fault.to_string(),
    };
    CodecError::Mismatch { path: path(&steps), reason }
}

/// Replaces the value that a decoder has just read by a body of the reader's own type.
pub(crate) fn replace(cold: &mut Cold<'_, '_>, format: Format, body: Vec<u8>) -> Result<(), Stop> {
    cold.replace(body, |body| match format {
        Format::Compact => Box::new(View::positional(body)),
        Format::Named => Box::new(Named::plain(body)),
    })
}
