//! Reads bincode of another build: presents the writer's bytes with the reader's names and grouping.

mod compact;
mod cursor;
mod open;

use self::cursor::Cursor;
use self::open::{Next, Open, Parts, copied_name};
use super::body::{Body, Place};
use super::plan::{Access, Fields, Links, NO_PLAN, Op, OpId, Plan};
use super::{MAX_DEPTH, Part, PartId};
use crate::codec::cold::{Arena, Request, Source, Start, TypeOf, Want, too_many_elements};
use crate::codec::compact::{Input, malformed};
use crate::codec::path::{MOVED_HOLE, Step, label, unknown_variant};
use crate::codec::stop::Stop;
use crate::codec::token::{Scalar, Selector, Token};
use crate::error::CodecError;

pub(in crate::codec) struct View<'a> {
    plan: &'a Plan,
    cursor: Cursor<'a>,
    open: Vec<Open<'a>>,
    next: Next<'a>,
    has_skipped: bool,
    /// Keeps the texts of compact forms. A view without a plan needs none.
    arena: Option<&'a Arena>,
}

impl<'a> View<'a> {
    pub(super) fn new(plan: &'a Plan, body: &'a [u8], arena: &'a Arena) -> Self {
        Self { arena: Some(arena), ..Self::start_of(plan, body) }
    }

    /// Reads a body as the hot decoder does.
    pub(in crate::codec) fn positional(body: &'a [u8]) -> Self {
        Self::start_of(&NO_PLAN, body)
    }

    fn start_of(plan: &'a Plan, body: &'a [u8]) -> Self {
        let next = if plan.ops.is_empty() { Next::Positional } else { Next::Op(0) };
        let cursor = Cursor::new(&plan.writer, body);
        Self { plan, cursor, open: Vec::with_capacity(4), next, has_skipped: false, arena: None }
    }

    /// Returns the reader's part and the name of the first member that was skipped, and is not declared as removed.
    pub(super) fn dropped(&self) -> Option<(PartId, &'a str)> {
        self.cursor.dropped
    }

    pub(in crate::codec) fn input(&self) -> Input<'a> {
        self.cursor.input
    }

    #[inline]
    fn push(&mut self, open: Open<'a>) -> Result<(), Stop> {
        // The shape of a peer can have a cycle of hidden values.
        if self.open.len() >= 2 * MAX_DEPTH {
            return Err(CodecError::TooDeep.into());
        }
        self.open.push(open);
        Ok(())
    }

    fn push_hidden(&mut self, parts: Parts<'a>, step: Step<'a>) -> Result<(), Stop> {
        self.push(Open { step, is_hidden: true, ..Open::new(parts) })
    }

    /// Moves to the next part of the innermost value.
    #[inline(always)]
    fn step(&mut self) -> Result<bool, Stop> {
        let next = self.open.last_mut().ok_or_else(malformed)?.next(self.plan, &mut self.cursor)?;
        self.next = next.unwrap_or(Next::Null);
        Ok(next.is_some())
    }

    /// Moves to the last part that the reader takes of the innermost value.
    #[inline(never)]
    fn last_step(&mut self) -> Result<(), Stop> {
        self.step()?;
        self.open.last_mut().ok_or_else(malformed)?.is_hidden = true;
        Ok(())
    }

    #[inline(never)]
    fn pop(&mut self) -> Result<(), Stop> {
        self.open.last_mut().ok_or_else(malformed)?.close(&mut self.cursor)?;
        self.open.truncate(self.open.len() - 1);
        Ok(())
    }

    /// Ends the hidden values around the part that was just read.
    #[inline]
    fn end_part(&mut self) -> Result<(), Stop> {
        while self.open.last().is_some_and(|open| open.is_hidden) {
            self.pop()?;
        }
        Ok(())
    }

    #[inline(never)]
    fn start_changed(&mut self) -> Result<Start<'a>, Stop> {
        while let Next::Op(id) = self.next
            && !self.plan.is_copy[id]
        {
            self.cursor.spend(1)?;
            if let Some(start) = self.unwrap(id)? {
                return Ok(start);
            }
        }
        self.start(None)
    }

    /// Refuses a value, after moving over the rest of it.
    #[cold]
    fn refuse(&mut self, rest: Option<PartId>, reason: String) -> Stop {
        self.has_skipped = rest.is_none_or(|part| self.cursor.skip(part).is_ok());
        Stop::mismatch(reason)
    }

    /// Applies an operation if it has no token.
    fn unwrap(&mut self, id: OpId) -> Result<Option<Start<'a>>, Stop> {
        match &self.plan.ops[id] {
            Op::Named(name, content) => {
                self.next = Next::Op(*content);
                self.push_hidden(Parts::None, Step::Message(name))?;
            }
            &Op::Upgrade { content, version, convert } => {
                self.next = Next::Op(content);
                return Ok(Some(Start::Older { convert, version }));
            }
            Op::Unwrap { content, .. } if self.cursor.input.flag()? => self.next = Next::Op(*content),
            Op::Unwrap { reason, .. } => {
                self.next = Next::Null;
                self.push_hidden(Parts::Explained(reason), Step::Member(""))?;
            }
            Op::Describe { part, reason } => {
                self.next = Next::Written(*part);
                self.push_hidden(reason.as_deref().map_or(Parts::None, Parts::Explained), Step::Member(""))?;
            }
            Op::Fields(fields) if fields.access == Access::Bare => {
                self.fields(fields, false)?;
                self.last_step()?;
            }
            Op::Refuse { field, reason } => {
                self.push_hidden(Parts::None, Step::Member(field))?;
                return Err(Stop::mismatch(reason));
            }
            _ => return Ok(Some(Start::Tokens)),
        }
        Ok(None)
    }

    fn by_position(&mut self, want: Want) -> Result<Token<'a>, Stop> {
        let left = match want {
            Want::Scalar(scalar) => return self.cursor.input.scalar(scalar),
            Want::Tuple(len) => len,
            Want::Struct(names) => names.len(),
            Want::Any | Want::Identifier => return Err(Stop::mismatch(MOVED_HOLE)),
            _ => return self.counted(want, Next::Positional),
        };
        self.push(Open::new(Parts::Elements { left, each: Next::Positional })).map(|()| Token::List)
    }

    /// Starts a value whose first bytes are a number. Options, lists and some enums have the same bytes.
    fn counted(&mut self, want: Want, each: Next<'a>) -> Result<Token<'a>, Stop> {
        let left = self.cursor.input.count()?;
        self.next = each;
        let (parts, token) = match (want, left) {
            (Want::Option, 0) => return Ok(Token::Null),
            (Want::Option, 1) => return Ok(Token::Some),
            (Want::Option, _) => return Err(too_many_elements()),
            (Want::Enum(_), number) => {
                if number == 0 {
                    self.next = Next::Positional;
                }
                (Parts::None, Token::Variant(Selector::Number(number.try_into().map_err(|_| malformed())?)))
            }
            (Want::Map, _) => (Parts::Entries { left, each }, Token::Map),
            _ => (Parts::Elements { left, each }, Token::List),
        };
        self.push(Open::new(parts)).map(|()| token)
    }

    fn by_plan(&mut self, op: &'a Op, want: Want) -> Result<Token<'a>, Stop> {
        match op {
            Op::Differ { part, reason } => Err(self.refuse(Some(*part), reason.clone())),
            Op::Integer { from, to } => self.integer(*from, *to),
            Op::Some(content) => {
                self.next = Next::Op(*content);
                Ok(Token::Some)
            }
            Op::Option(content) | Op::List(content) => self.counted(want, Next::Op(*content)),
            Op::Enum { variants, other, .. } => self.variant(variants, *other),
            Op::Fields(fields) => {
                // A sequence is faster.
                let needs_names = fields.is_reordered || !fields.missing.is_empty();
                let by_name = needs_names && fields.access == Access::Names && matches!(want, Want::Struct(_));
                self.fields(fields, by_name)?;
                match want {
                    Want::Scalar(Scalar::Unit) => self.pop().map(|()| Token::Null),
                    _ => Ok(if by_name { Token::Map } else { Token::List }),
                }
            }
            _ => Err(malformed()),
        }
    }

    fn fields(&mut self, fields: &'a Fields, by_name: bool) -> Result<(), Stop> {
        self.push(Open::new(Parts::None))?;
        self.open.last_mut().ok_or_else(malformed)?.start_fields(fields, by_name, &mut self.cursor)
    }

    fn integer(&mut self, from: Scalar, to: Scalar) -> Result<Token<'a>, Stop> {
        let (lowest, highest) = to.range().ok_or_else(malformed)?;
        match self.cursor.input.scalar(from)? {
            Token::Bool(flag) => Ok(Token::Unsigned(flag.into())),
            Token::Unsigned(number @ ..=1) if to == Scalar::Bool => Ok(Token::Bool(number == 1)),
            token @ Token::Unsigned(number) if number <= highest => Ok(token),
            token @ Token::Negative(number) if number >= lowest => Ok(token),
            _ => Err(self
                .refuse(None, format!("expected {}, found a value of {} that does not fit", to.name(), from.name()))),
        }
    }

    fn variant(&mut self, variants: &'a Links, other: Option<u32>) -> Result<Token<'a>, Stop> {
        let link = variants.all.get(self.cursor.input.count()?).ok_or_else(malformed)?;
        let number = link.to.map(|(number, _)| number as u32).or(other);
        let number = number.ok_or_else(|| self.refuse(Some(link.part), unknown_variant(&label(&link.name))))?;
        self.push(Open { step: Step::Member(&link.name), ..Open::new(Parts::None) })?;
        self.next = match link.to {
            Some((_, content)) => Next::Op(content),
            None => self.cursor.skip_member(link).map(|()| Next::Null)?,
        };
        Ok(Token::Variant(Selector::Number(number)))
    }

    /// Presents a part of the writer with the data model of serde_json.
    fn as_written(&mut self, mut part: PartId, want: Want) -> Result<Token<'a>, Stop> {
        let shape = &self.plan.writer;
        let (parts, token) = loop {
            self.cursor.spend(1)?;
            self.next = Next::Written(part);
            if matches!(want, Want::Any | Want::Scalar(Scalar::String))
                && let Some(text) = self.text_of_compact_form(part)?
            {
                return Ok(Token::Text(text));
            }
            match &shape.parts[part] {
                Part::Message { content, .. } => part = *content,
                Part::Hole => return Err(Stop::mismatch(MOVED_HOLE)),
                Part::Scalar(Scalar::Unit) => return Ok(Token::Null),
                Part::Option(_) if !self.cursor.input.flag()? => return Ok(Token::Null),
                Part::Option(content) => {
                    let has_none = matches!(shape.parts[*content], Part::Option(_)) && !self.input().flag()?;
                    if want == Want::Option || has_none {
                        self.next = Next::Written(*content);
                        return Ok(Token::Some);
                    }
                    part = *content;
                }
                _ if want == Want::Option => return Ok(Token::Some),
                Part::Scalar(scalar) => return self.cursor.input.scalar(*scalar),
                Part::List(element) => {
                    return self
                        .counted(if shape.is_map(part) { Want::Map } else { Want::List }, Next::Written(*element));
                }
                Part::Tuple(elements) => break (Parts::Children { part, children: 0..elements.len() }, Token::List),
                Part::Struct(fields) => break (Parts::Members { part, members: 0..fields.len() }, Token::Map),
                Part::Enum { variants, .. } => {
                    let at = self.cursor.input.count()?;
                    let is_unit =
                        shape.parts[variants.get(at).ok_or_else(malformed)?.part] == Part::Scalar(Scalar::Unit);
                    // A shape does not distinguish `A` from `A(())`, which is usual only in a `Result`.
                    let is_result = matches!(&variants[..], [ok, err] if ok.names == ["Ok"] && err.names == ["Err"]);
                    if is_unit && !is_result {
                        return copied_name(self.plan, part, at, &mut self.cursor).map(Token::Text);
                    }
                    break (Parts::Members { part, members: at..at + 1 }, Token::Map);
                }
            }
        };
        self.push(Open::new(parts)).map(|()| token)
    }

    /// Opens the entry of a map as a pair, and moves to its key.
    #[inline(never)]
    fn entry(&mut self) -> Result<bool, Stop> {
        if let Next::Written(part) = self.next {
            self.push(Open::new(Parts::Children { part, children: 0..2 }))?;
        } else if matches!(self.start(None)?, Start::Older { .. }) || self.value(&Want::Tuple(2).into())? != Token::List
        {
            return Err(Stop::mismatch("expected map, found list"));
        }
        self.step()
    }
}

impl<'a> Source<'a> for View<'a> {
    #[inline(always)]
    fn start(&mut self, _: Option<TypeOf>) -> Result<Start<'a>, Stop> {
        match self.next {
            Next::Op(id) if !self.plan.is_copy[id] => self.start_changed(),
            Next::Op(_) | Next::Positional => Ok(Start::Unchanged(self.cursor.input.0)),
            _ => Ok(Start::Tokens),
        }
    }

    /// A type with a compact form, such as a `Uuid`, parses a string only in a readable format.
    fn is_human_readable(&self) -> bool {
        matches!(self.next, Next::Written(part) if self.plan.writer.parts[part] == Part::Scalar(Scalar::String))
    }

    fn has_skipped(&mut self) -> bool {
        std::mem::take(&mut self.has_skipped)
    }

    fn advance(&mut self, len: usize) {
        self.cursor.input.0 = &self.cursor.input.0[len..];
    }

    fn take_compact(&mut self) -> Result<Option<&'a [u8]>, Stop> {
        let Next::Op(id) = self.next else { return Ok(None) };
        let Op::Copy(part) = self.plan.ops[id] else { return Ok(None) };
        self.cursor.skip(part).map(Some)
    }

    fn value(&mut self, request: &Request) -> Result<Token<'a>, Stop> {
        match self.next {
            _ if matches!(request.want, Want::Newtype) => Ok(Token::Some),
            Next::Name(name) => Ok(Token::Text(name)),
            Next::Null => Ok(Token::Null),
            Next::Op(id) if !self.plan.is_copy[id] => self.by_plan(&self.plan.ops[id], request.want),
            Next::Op(_) | Next::Positional => self.by_position(request.want),
            Next::Written(part) => self.as_written(part, request.want),
        }
    }

    #[inline(always)]
    fn next(&mut self) -> Result<bool, Stop> {
        self.end_part()?;
        let has_more = self.step()?;
        match self.open.last() {
            Some(Open { parts: Parts::Entries { .. }, .. }) if has_more => self.entry(),
            _ => Ok(has_more),
        }
    }

    fn name(&self) -> Option<&'a str> {
        if let Next::Name(name) = self.next { Some(name) } else { None }
    }

    #[inline]
    fn after_key(&mut self) -> Result<(), Stop> {
        self.end_part()?;
        match self.open.last() {
            Some(Open { parts: Parts::Renamed { .. } | Parts::Members { .. }, value, .. }) => self.next = *value,
            _ => self.last_step()?,
        }
        Ok(())
    }

    fn close(&mut self) -> Result<(), Stop> {
        self.end_part()?;
        self.pop()
    }
}

impl<'a> Body<'a> for View<'a> {
    fn finish(&mut self) -> Result<usize, Stop> {
        self.end_part()?;
        Ok(self.cursor.input.0.len())
    }

    fn place(&self) -> Place<'a> {
        let mut place = Place::default();
        for open in &self.open {
            place.steps.push(open.step);
            place.fields = if let Parts::Renamed { fields, .. } = open.parts { Some(fields) } else { None };
            if let Parts::Explained(reason) = open.parts {
                place.reason = Some(reason);
                break;
            }
        }
        place
    }
}
