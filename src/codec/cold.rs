//! The cold decoder: one `Deserializer` over any [`Source`].
//!
//! It applies the limits of [`guard`](super::guard), and the conversions of serde_json between kinds of values. This file
//! has no code that depends on the user's types; [`de`] has all of it.

mod arena;
mod copy;
mod de;
mod raw;
mod source;

use std::fmt;

use bytes::Bytes;

pub(super) use self::arena::Arena;
use self::source::ByteList;
pub(crate) use self::source::Convert;
pub(super) use self::source::{Key, Names, Request, Source, Start, Type, TypeOf, Want, too_many_elements};
use super::budget::{Budget, MIN_ELEMENT, Violation};
use super::cbor::RAW_VALUE;
use super::guard::{MAX_LEVELS, MAX_TUPLE, levels_of};
use super::stop::{Fault, Stop};
use super::token::{Scalar, Selector, Simple, Token};
use crate::error::CodecError;

/// Bytes by which conversions may exceed twice the length of a body, and still add to its budget.
const MAX_GROWTH: usize = 1 << 20;

/// Decoder of named bodies, and of the bodies of another build.
pub struct Cold<'a, 'de> {
    source: &'a mut dyn Source<'de>,
    /// Sources of single values, each with the number of open values around it. The last one is in use.
    inner: Vec<(usize, Box<dyn Source<'de> + 'de>)>,
    arena: &'de Arena,
    budget: &'a Budget,
    /// Bytes of conversions that may still add to the budget.
    growth: usize,
    open: Vec<Open>,
    /// Remaining depth for the next value.
    levels: u32,
    /// Memory of the next value that is already accounted for.
    place: usize,
    is_key: bool,
    /// See [`Source::name`].
    name: Option<&'de str>,
    /// See [`Start::Unchanged`].
    unchanged: Option<&'de [u8]>,
    /// First fault after which the position in the body is unknown. Code of the user may ignore errors.
    fault: Option<Fault>,
}

/// A list, map or variant whose parts are being read.
#[derive(Clone, Copy)]
struct Open {
    levels: u32,
    /// Whether its parts take memory of their own.
    is_collection: bool,
}

/// The start of a variant.
#[derive(Clone, Copy)]
struct Variant<'de> {
    selector: Selector<'de>,
    /// False if the body has only its name.
    is_open: bool,
}

impl<'a, 'de> Cold<'a, 'de> {
    pub(super) fn new(source: &'a mut dyn Source<'de>, arena: &'de Arena, budget: &'a Budget) -> Self {
        Self {
            source,
            inner: Vec::new(),
            arena,
            budget,
            growth: budget.len().saturating_mul(2).saturating_add(MAX_GROWTH),
            open: Vec::with_capacity(8),
            levels: MAX_LEVELS,
            place: 0,
            is_key: false,
            name: None,
            unchanged: None,
            fault: None,
        }
    }

    /// Leaves it to the source to limit the depth.
    pub(super) fn without_max_depth(self) -> Self {
        Self { levels: u32::MAX, ..self }
    }

    /// Runs a decoder, and returns its first fault.
    pub(super) fn run(mut self, read: &mut dyn FnMut(&mut Cold<'_, '_>) -> Result<(), Stop>) -> Result<(), Fault> {
        let result = read(&mut self);
        match self.budget.violation().map(Fault::Codec).or(self.fault) {
            Some(fault) => Err(fault),
            None => result.map_err(|stop| stop.fault()),
        }
    }

    /// Takes the next value if it is bincode, as its writer has encoded it.
    pub(crate) fn take_compact(&mut self) -> Result<Option<Bytes>, Stop> {
        Ok(self.ask(|source| source.take_compact())?.map(Bytes::copy_from_slice))
    }

    /// Replaces the value that was just read by a body, which `open` reads.
    pub(super) fn replace(
        &mut self,
        body: Vec<u8>,
        open: impl FnOnce(&'de [u8]) -> Box<dyn Source<'de> + 'de>,
    ) -> Result<(), Stop> {
        let growth = self.growth.min(body.len());
        self.growth -= growth;
        self.budget.lengthen(growth);
        let source = open(self.keep(body)?);
        self.inner.push((self.open.len(), source));
        Ok(())
    }

    fn keep(&mut self, bytes: Vec<u8>) -> Result<&'de [u8], Stop> {
        self.budget.take::<Stop>(bytes.capacity() + size_of::<(Vec<u8>, Arena)>(), 1)?;
        Ok(Arena::keep(&mut self.arena, bytes))
    }

    #[inline]
    fn source(&mut self) -> &mut dyn Source<'de> {
        match self.inner.last_mut() {
            Some((_, inner)) => &mut **inner,
            None => self.source,
        }
    }

    #[inline]
    fn ask<T>(&mut self, call: impl FnOnce(&mut dyn Source<'de>) -> Result<T, Stop>) -> Result<T, Stop> {
        if self.fault.is_some() {
            return Err(Stop::silent());
        }
        call(self.source()).inspect_err(|stop| self.on_source_error(stop))
    }

    #[cold]
    fn on_source_error(&mut self, stop: &Stop) {
        if !self.source().has_skipped() {
            self.fail(stop);
        }
    }

    #[cold]
    fn fail(&mut self, stop: &Stop) {
        self.fault.get_or_insert_with(|| stop.fault());
    }

    #[cold]
    fn on_hot_error(&mut self, error: bincode::error::DecodeError) -> Stop {
        let stop = match error {
            bincode::error::DecodeError::OtherString(text) => Stop::new(Fault::Custom(text)),
            error => CodecError::malformed(error).into(),
        };
        self.fail(&stop);
        stop
    }

    #[cold]
    fn unexpected(&mut self, want: Want, found: Token<'_>) -> Stop {
        let stop = Stop::mismatch(format!("expected {}, found {}", want.kind(), found.kind()));
        if let Token::Some | Token::List | Token::Map | Token::Variant(_) = found {
            self.fail(&stop);
        }
        stop
    }

    fn is_readable(&self) -> bool {
        self.inner.last().map_or_else(|| self.source.is_human_readable(), |(_, inner)| inner.is_human_readable())
    }

    fn descend(&mut self, levels: u32) -> Result<(), Stop> {
        self.levels = self.levels.checked_sub(levels).ok_or_else(|| self.budget.stop::<Stop>(Violation::Depth))?;
        Ok(())
    }

    /// Prepares a value. An older version is converted first.
    fn start(&mut self, ty: Option<TypeOf>) -> Result<(), Stop> {
        let start = self.ask(|source| source.start(ty))?;
        self.on_start(start)
    }

    #[inline]
    fn on_start(&mut self, start: Start<'de>) -> Result<(), Stop> {
        self.unchanged = match start {
            Start::Tokens => None,
            Start::Unchanged(bytes) => Some(bytes),
            Start::Older { convert, version } => return self.convert(convert, version),
        };
        Ok(())
    }

    #[inline(never)]
    fn convert(&mut self, convert: Convert, version: u32) -> Result<(), Stop> {
        let Self { levels, place, is_key, .. } = *self;
        convert(self, version).inspect_err(|stop| self.fail(stop))?;
        self.levels = levels;
        self.place = place;
        self.is_key = is_key;
        self.start(None)
    }

    fn start_whole(&mut self, ty: TypeOf) -> Result<(), Stop> {
        self.place = ty().size;
        self.start(Some(ty))
    }

    /// Applies the limits to a part of the innermost open value.
    #[inline(always)]
    fn account(&mut self, ty: TypeOf, min_size: usize) -> Result<(), Stop> {
        let Open { levels, is_collection } = *self.open.last().ok_or_else(Stop::silent)?;
        self.levels = levels;
        self.place = ty().size;
        if is_collection { self.account_element(min_size) } else { Ok(()) }
    }

    #[inline(always)]
    fn account_element(&mut self, min_size: usize) -> Result<(), Stop> {
        self.budget.take::<Stop>(1, self.place.max(min_size))?;
        self.descend(levels_of(self.place))
    }

    #[inline(never)]
    fn start_part(&mut self, ty: TypeOf) -> Result<(), Stop> {
        self.account(ty, MIN_ELEMENT)?;
        self.start(Some(ty))
    }

    /// Returns to the source of the innermost open value.
    #[inline]
    fn end_part(&mut self) {
        self.name = None;
        if !self.inner.is_empty() {
            self.end_inner_sources();
        }
    }

    #[inline(never)]
    fn end_inner_sources(&mut self) {
        self.inner.retain(|(depth, _)| *depth < self.open.len());
    }

    /// Prepares the next element, if there is one.
    fn next_element(&mut self, ty: TypeOf) -> Result<bool, Stop> {
        self.end_part();
        self.is_key = false;
        if self.ask(|source| source.next())? { self.start_part(ty).map(|()| true) } else { Ok(false) }
    }

    /// Prepares the next key, if there is one.
    fn next_key(&mut self, ty: TypeOf) -> Result<bool, Stop> {
        self.end_part();
        self.is_key = true;
        match (self.ask(|source| source.next_key())?, self.open.last()) {
            (Key::End, _) => return Ok(false),
            (Key::Name(name), Some(&Open { is_collection: false, levels })) => {
                self.name = Some(name);
                self.levels = levels;
            }
            (Key::Started, _) => {
                self.account(ty, MIN_ELEMENT)?;
                self.unchanged = None;
            }
            _ => self.start_part(ty)?,
        }
        Ok(true)
    }

    fn after_key(&mut self, ty: TypeOf) -> Result<(), Stop> {
        self.end_part();
        self.is_key = false;
        self.account(ty, 0)?;
        let start = self.ask(|source| source.start_value(ty))?;
        self.on_start(start)
    }

    /// Ends the innermost open value, given the error of its visitor.
    fn close(&mut self, error: Option<&Stop>) -> Result<(), Stop> {
        error.inspect(|stop| self.fail(stop));
        self.end_part();
        self.open.pop();
        self.ask(|source| source.close())
    }

    /// Takes the next value if it needs no [`enter`](Self::enter), given the size of the reader's value.
    fn take_simple(&mut self, size: usize) -> Option<Simple<'de>> {
        if size > self.place || self.fault.is_some() || !self.inner.is_empty() {
            return None;
        }
        self.source.take_simple()
    }

    /// Returns the first token of a value that may have parts.
    fn enter(&mut self, request: &Request) -> Result<Token<'de>, Stop> {
        let mut token = self.ask(|source| source.value(request))?;
        if let Token::Bytes(bytes) = token
            && (matches!(request.want, Want::List | Want::Tuple(_) | Want::Struct(_))
                || request.want == Want::Any && self.is_readable())
        {
            self.inner.push((self.open.len(), Box::new(ByteList(bytes))));
            token = Token::List;
        }
        let has_parts = matches!(token, Token::List | Token::Map | Token::Variant(_));
        if let Some(value) = request.value {
            let size = value().size;
            if size > std::mem::replace(&mut self.place, size) {
                self.budget.take::<Stop>(1, size)?;
                self.descend(levels_of(size))?;
            }
            self.descend((has_parts || matches!(token, Token::Some)).into())?;
        }
        if has_parts {
            let is_fixed =
                matches!(request.want, Want::Newtype | Want::Struct(_) | Want::Enum(_) | Want::Tuple(..=MAX_TUPLE));
            self.open.push(Open { levels: self.levels, is_collection: !is_fixed });
        }
        Ok(token)
    }

    /// Opens a value with parts, and returns whether it is a map.
    fn parts(&mut self, request: &Request) -> Result<bool, Stop> {
        match (self.enter(request)?, request.want) {
            (Token::List, Want::List | Want::Tuple(_) | Want::Struct(_)) => Ok(false),
            (Token::Map, Want::Map | Want::Struct(_)) => Ok(true),
            (token, want) => Err(self.unexpected(want, token)),
        }
    }

    /// Opens an option, and returns whether it has content.
    fn option(&mut self, request: &Request) -> Result<bool, Stop> {
        match self.enter(request)? {
            Token::Null => Ok(false),
            Token::Some => self.start(None).map(|()| true),
            token => Err(self.unexpected(Want::Option, token)),
        }
    }

    fn newtype(&mut self, request: &Request) -> Result<Token<'de>, Stop> {
        if request.name == RAW_VALUE { self.raw_value(request) } else { self.enter(request) }
    }

    fn variant(&mut self, request: &Request) -> Result<Variant<'de>, Stop> {
        match self.enter(request)? {
            Token::Variant(selector) => Ok(Variant { selector, is_open: true }),
            Token::Text(name) => Ok(Variant { selector: Selector::Name(name), is_open: false }),
            Token::Map if self.ask(|source| source.next())? => {
                let name = self.text(Want::Identifier).inspect_err(|stop| self.fail(stop))?;
                self.ask(|source| source.after_key())?;
                self.is_key = false;
                Ok(Variant { selector: Selector::Name(name), is_open: true })
            }
            token => Err(self.unexpected(request.want, token)),
        }
    }

    fn start_content(&mut self, variant: Variant<'_>, ty: TypeOf) -> Result<(), Stop> {
        if !variant.is_open {
            return Err(Stop::mismatch("expected a variant with content, found one without"));
        }
        self.start_part(ty)
    }

    fn unit(&mut self, request: &Request) -> Result<(), Stop> {
        match self.ask(|source| source.value(request))? {
            Token::Null => Ok(()),
            token => Err(self.unexpected(request.want, token)),
        }
    }

    fn text(&mut self, want: Want) -> Result<&'de str, Stop> {
        let text = match self.ask(|source| source.value(&want.into()))? {
            Token::Text(text) => return Ok(text),
            Token::Bool(flag) if self.is_key => flag.to_string(),
            Token::Unsigned(number) if self.is_key => number.to_string(),
            Token::Negative(number) if self.is_key => number.to_string(),
            token => return Err(self.unexpected(want, token)),
        };
        Ok(str::from_utf8(self.keep(text.into_bytes())?).expect("it was a string"))
    }

    /// Reads a number or a `bool`.
    fn number(&mut self, scalar: Scalar) -> Result<Token<'de>, Stop> {
        let want = Want::Scalar(scalar);
        let token = match self.ask(|source| source.value(&want.into()))? {
            Token::Text(text) if self.is_key => parse_key(text),
            Token::F32(number) if scalar != Scalar::F32 => widen(number),
            Token::F64(number) if scalar == Scalar::F32 && number.is_finite() && (number as f32).is_infinite() => {
                return Err(Stop::mismatch("expected f32, found a value of f64 that does not fit"));
            }
            token if matches!(scalar, Scalar::F32 | Scalar::F64) => token.within_64_bits(),
            token => token,
        };
        match token {
            Token::Bool(_) if scalar == Scalar::Bool => Ok(token),
            Token::Unsigned(_) | Token::Negative(_) | Token::F32(_) | Token::F64(_) if scalar != Scalar::Bool => {
                Ok(token)
            }
            _ => Err(self.unexpected(want, token)),
        }
    }
}

/// Returns the scalar that serde_json writes as this key.
fn parse_key(text: &str) -> Token<'_> {
    let integer = text.parse().map(Token::Unsigned).or_else(|_| text.parse().map(Token::signed));
    integer.or_else(|_| text.parse().map(Token::Bool)).unwrap_or(Token::Text(text))
}

/// Returns the `f64` with the same decimal digits, so that 0.1 stays 0.1.
fn widen(number: f32) -> Token<'static> {
    let decimal = format!("{number:e}").parse::<f64>().ok().filter(|wide| *wide as f32 == number);
    Token::F64(decimal.unwrap_or_else(|| number.into()))
}

impl fmt::Debug for Cold<'_, '_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cold").finish_non_exhaustive()
    }
}
