//! A position in a body of bincode, with a limit on the work for it.

use crate::codec::budget::max_memory;
use crate::codec::compact::{Input, malformed};
use crate::codec::path::MOVED_HOLE;
use crate::codec::shape::plan::Link;
use crate::codec::shape::{MAX_DEPTH, Part, PartId, Shape};
use crate::codec::stop::Stop;
use crate::codec::token::Scalar;
use crate::error::CodecError;

/// Number of parts that a body may have for each of its bytes. Only parts without bytes can exceed it.
const PARTS_PER_BYTE: usize = 32;

/// Number of parts that a body of any length may have.
const MIN_PARTS: usize = 16_384;

pub(super) struct Cursor<'a> {
    pub(super) input: Input<'a>,
    shape: &'a Shape,
    body_len: usize,
    parts_left: usize,
    /// The first skipped member that the reader does not declare as removed.
    pub(super) dropped: Option<(PartId, &'a str)>,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(shape: &'a Shape, body: &'a [u8]) -> Self {
        let parts_left = body.len().saturating_mul(PARTS_PER_BYTE).saturating_add(MIN_PARTS);
        Self { input: Input(body), shape, body_len: body.len(), parts_left, dropped: None }
    }

    #[inline]
    pub(super) fn spend(&mut self, parts: usize) -> Result<(), Stop> {
        let body = self.body_len;
        let too_large = || CodecError::TooLarge { body, max: max_memory(body, 0) };
        self.parts_left = self.parts_left.checked_sub(parts).ok_or_else(too_large)?;
        Ok(())
    }

    /// Moves over a part of the writer, and returns its bytes.
    pub(super) fn skip(&mut self, part: PartId) -> Result<&'a [u8], Stop> {
        let start = self.input.0;
        self.skip_within(part, MAX_DEPTH)?;
        Ok(&start[..start.len() - self.input.0.len()])
    }

    /// Moves over a field or the content of a variant.
    pub(super) fn skip_member(&mut self, link: &'a Link) -> Result<(), Stop> {
        self.dropped = self.dropped.or_else(|| link.dropped());
        self.skip(link.part).map(drop)
    }

    fn skip_within(&mut self, part: PartId, levels: usize) -> Result<(), Stop> {
        let levels = levels.checked_sub(1).ok_or(CodecError::TooDeep)?;
        self.spend(1)?;
        match &self.shape.parts[part] {
            Part::Hole => Err(Stop::mismatch(MOVED_HOLE)),
            Part::Scalar(scalar) => self.input.scalar(scalar.encoding()).map(drop),
            Part::Option(_) if !self.input.flag()? => Ok(()),
            Part::Option(content) | Part::Message { content, .. } => self.skip_within(*content, levels),
            Part::List(element) if self.shape.parts[*element] == Part::Scalar(Scalar::U8) => {
                self.input.scalar(Scalar::Bytes).map(drop)
            }
            Part::List(element) => (0..self.input.count()?).try_for_each(|_| self.skip_within(*element, levels)),
            Part::Tuple(parts) => parts.iter().try_for_each(|part| self.skip_within(*part, levels)),
            Part::Struct(fields) => fields.iter().try_for_each(|field| self.skip_within(field.part, levels)),
            Part::Enum { variants, .. } => {
                let variant = variants.get(self.input.count()?).ok_or_else(malformed)?;
                self.skip_within(variant.part, levels)
            }
        }
    }
}
