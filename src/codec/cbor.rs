//! Tokens of named bodies, which are CBOR (RFC 8949) with the data model of serde_json. Users store this format.
//!
//! | value | item |
//! |---|---|
//! | struct, map | map of indefinite length; keys may have any type |
//! | list, tuple | array of indefinite length |
//! | variant | its name, or a map from its name to its content |
//! | unit, `None` | null |
//! | newtype, `Some` | the content; a null gets the tag [`SOME`] for each `Some` around it |
//! | integer beyond 64 bits | tag 2 or 3 with up to 16 bytes |
//! | `RawValue` | map from [`RAW_VALUE`] to its text; elsewhere that name has a length of two bytes |
//! | other scalars | the item of their kind; floats keep their width |
//!
//! Other items are malformed.

use super::guard::MAX_LEVELS;
use super::path::{Step, path};
use super::sink::{Event, Sink};
use super::stop::Stop;
use super::token::{Simple, Token};
use crate::error::CodecError;

// Major types, in the upper three bits of the first byte.
const UNSIGNED: u8 = 0x00;
const NEGATIVE: u8 = 0x20;
const BYTES: u8 = 0x40;
const TEXT: u8 = 0x60;
const TAG: u8 = 0xc0;

// Whole first bytes.
pub(super) const LIST: u8 = 0x9f;
const MAP: u8 = 0xbf;
const LARGE_UNSIGNED: u8 = TAG | 2;
const LARGE_NEGATIVE: u8 = TAG | 3;
const FALSE: u8 = 0xf4;
const TRUE: u8 = 0xf5;
pub(super) const NULL: u8 = 0xf6;
const F32: u8 = 0xfa;
const F64: u8 = 0xfb;
pub(super) const END: u8 = 0xff;

/// A map whose key is a map. Only a decoder that ignores a value accepts it.
pub(super) const NONSENSE: &[u8] = &[MAP, MAP, NULL, NULL, END, NULL, END];

/// A string that no variant has as its name.
pub(super) const UNKNOWN_NAME: &[u8] = &[TEXT | 1, 0];

/// The tag 53591, which is not registered.
const SOME: [u8; 3] = [TAG | 25, 0xd1, 0x57];

/// Name of the struct that a `RawValue` of serde_json writes, and of its only field.
pub(super) const RAW_VALUE: &str = "$serde_json::private::RawValue";

/// Lowest argument that does not fit into the first byte. It and the next three announce 1, 2, 4 and 8 bytes.
const WIDE: u8 = 24;

/// Depth at which the writer stops, to protect its stack. A variant with fields is one level of the decoder.
const MAX_DEPTH: usize = 2 * MAX_LEVELS as usize;

/// Treatment of the values that JSON cannot express. Readers accept both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    Exact,
    /// A null has no `Some`, and a number or `bool` is text if it is a key.
    Json,
}

/// Numbers of the tokens in which the styles differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Extras {
    somes: usize,
    keys: usize,
}

/// Writes a named body.
pub(super) struct Writer<'a> {
    out: &'a mut Vec<u8>,
    open: Vec<Open>,
    /// Number of `Some`s directly before the next event.
    somes: usize,
    style: Style,
    pub(super) extras: Extras,
}

struct Open {
    /// For a map: whether its last part was a key.
    is_after_key: Option<bool>,
    type_name: &'static str,
    step: Step<'static>,
    has_end: bool,
}

impl<'a> Writer<'a> {
    pub(super) fn new(out: &'a mut Vec<u8>, style: Style) -> Self {
        Self { out, open: Vec::new(), somes: 0, style, extras: Extras::default() }
    }

    pub(super) fn position(&self) -> usize {
        self.out.len()
    }

    /// Returns the path of the current part, unless that is the whole value.
    pub(super) fn path(&self) -> Option<String> {
        let steps = self.open.iter().rev().flat_map(|open| [open.step, Step::Message(open.type_name)]);
        (!self.open.is_empty()).then(|| path(&steps.collect::<Vec<_>>()))
    }

    /// Follows the keys and values of a map. Returns the text that replaces a key in this style.
    #[inline(always)]
    fn key_as_text(&mut self, event: Event<'_>) -> Option<String> {
        let is_after_key = self.open.last_mut()?.is_after_key.as_mut()?;
        *is_after_key ^= !matches!(event, Event::Some);
        let key: &dyn ToString = match &event {
            _ if !*is_after_key => return None,
            Event::Scalar(_, Token::Bool(key)) => key,
            Event::Scalar(_, Token::Unsigned(key)) => key,
            Event::Scalar(_, Token::Negative(key)) => key,
            _ => return None,
        };
        self.extras.keys += 1;
        (self.style == Style::Json).then(|| key.to_string())
    }

    #[inline(always)]
    fn head(&mut self, major: u8, argument: u64) {
        match argument < WIDE.into() {
            true => self.out.push(major | argument as u8),
            false => self.wide_head(major, argument),
        }
    }

    #[inline(never)]
    fn wide_head(&mut self, major: u8, argument: u64) {
        let width = (0..3).find(|width| argument >> (8 << width) == 0).unwrap_or(3);
        self.item(major | (WIDE + width), &argument.to_be_bytes()[8 - (1 << width)..]);
    }

    fn item(&mut self, first: u8, rest: &[u8]) {
        self.out.push(first);
        self.out.extend_from_slice(rest);
    }

    fn string(&mut self, major: u8, bytes: &[u8]) {
        self.head(major, bytes.len() as u64);
        self.out.extend_from_slice(bytes);
    }

    #[inline]
    fn integer(&mut self, major: u8, large_tag: u8, number: u128) {
        if let Ok(small) = number.try_into() {
            return self.head(major, small);
        }
        self.out.push(large_tag);
        self.string(BYTES, &number.to_be_bytes()[number.leading_zeros() as usize / 8..]);
    }

    fn start(&mut self, first: u8, type_name: &'static str, step: Step<'static>) {
        self.out.push(first);
        self.open.push(Open { is_after_key: None, type_name, step, has_end: true });
    }
}

impl Sink for Writer<'_> {
    fn is_human_readable(&self) -> bool {
        true
    }

    #[inline(always)]
    fn put(&mut self, event: Event<'_>) -> Result<(), Stop> {
        let somes = std::mem::take(&mut self.somes);
        if self.open.len() + somes > MAX_DEPTH {
            return Err(CodecError::TooDeep.into());
        }
        if let Some(text) = self.key_as_text(event) {
            self.string(TEXT, text.as_bytes());
            return Ok(());
        }
        match event {
            Event::Some => self.somes = somes + 1,
            Event::None | Event::Scalar(_, Token::Null) => {
                self.extras.somes += somes;
                if self.style == Style::Exact {
                    (0..somes).for_each(|_| self.out.extend_from_slice(&SOME));
                }
                self.out.push(NULL);
            }
            Event::Scalar(_, Token::Bool(flag)) => self.out.push(if flag { TRUE } else { FALSE }),
            Event::Scalar(_, Token::Unsigned(number)) => self.integer(UNSIGNED, LARGE_UNSIGNED, number),
            Event::Scalar(_, Token::Negative(number)) => {
                self.integer(NEGATIVE, LARGE_NEGATIVE, !number.cast_unsigned())
            }
            Event::Scalar(_, Token::F32(number)) => self.item(F32, &number.to_be_bytes()),
            Event::Scalar(_, Token::F64(number)) => self.item(F64, &number.to_be_bytes()),
            Event::Scalar(_, Token::Text(RAW_VALUE)) => {
                self.item(TEXT | (WIDE + 1), &[0, RAW_VALUE.len() as u8]);
                self.out.extend_from_slice(RAW_VALUE.as_bytes());
            }
            Event::Scalar(_, Token::Text(text)) => self.string(TEXT, text.as_bytes()),
            Event::Scalar(_, Token::Bytes(bytes)) => self.string(BYTES, bytes),
            Event::Scalar(_, token) => unreachable!("a {} is no scalar", token.kind()),
            Event::List | Event::Tuple => self.start(LIST, "", Step::Element),
            Event::Map => {
                self.out.push(MAP);
                self.open.push(Open { is_after_key: Some(false), type_name: "", step: Step::Element, has_end: true });
            }
            Event::Struct(name) => self.start(MAP, name, Step::Member("")),
            Event::Field(name) => {
                self.open.last_mut().expect("its struct is open").step = Step::Member(name);
                self.string(TEXT, name.as_bytes());
            }
            Event::UnitVariant(name) => {
                self.open.push(Open { is_after_key: None, type_name: "", step: Step::Member(name), has_end: false });
                self.string(TEXT, name.as_bytes());
            }
            Event::Variant(name) => {
                self.start(MAP, "", Step::Member(name));
                self.string(TEXT, name.as_bytes());
            }
            Event::End => self.out.extend(self.open.pop().filter(|open| open.has_end).map(|_| END)),
        }
        Ok(())
    }
}

/// The unread bytes of a named body.
#[derive(Clone, Copy, Debug)]
pub(super) struct Input<'a>(pub(super) &'a [u8]);

#[cold]
pub(super) fn malformed() -> Stop {
    Stop::malformed("invalid named body")
}

impl<'a> Input<'a> {
    /// Returns whether the next value is a null, possibly within `Some`s.
    pub(super) fn is_at_null(&self) -> bool {
        self.0.starts_with(&[NULL]) || self.0.starts_with(&SOME)
    }

    /// Takes the next value if it is a `RawValue`, and returns its JSON.
    #[inline]
    pub(super) fn take_json(&mut self) -> Option<&'a str> {
        let name = self.0.strip_prefix(&[MAP, TEXT | WIDE, RAW_VALUE.len() as u8])?;
        let mut rest = Self(name.strip_prefix(RAW_VALUE.as_bytes())?);
        let Ok(Token::Text(json)) = rest.token() else { return None };
        self.0 = rest.0.strip_prefix(&[END])?;
        Some(json)
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.0.first() == Some(&END)
    }

    /// Moves over the end of a list or map, if it comes next.
    pub(super) fn take_end(&mut self) -> bool {
        self.is_at_end() && self.0.split_off_first().is_some()
    }

    fn byte(&mut self) -> Result<u8, Stop> {
        self.0.split_off_first().copied().ok_or_else(malformed)
    }

    fn number(&mut self, len: usize) -> Result<u128, Stop> {
        let bytes = self.0.split_off(..len).ok_or_else(malformed)?;
        Ok(bytes.iter().fold(0, |high, low| high << 8 | u128::from(*low)))
    }

    #[inline]
    fn argument(&mut self, first: u8) -> Result<u128, Stop> {
        match first & 0x1f {
            small @ ..WIDE => Ok(small.into()),
            width if width < WIDE + 4 => self.number(1 << (width - WIDE)),
            _ => Err(malformed()),
        }
    }

    #[inline]
    fn string(&mut self, first: u8) -> Result<&'a [u8], Stop> {
        let len = usize::try_from(self.argument(first)?).map_err(|_| malformed())?;
        self.0.split_off(..len).ok_or_else(malformed)
    }

    fn large(&mut self) -> Result<u128, Stop> {
        match self.byte()?.wrapping_sub(BYTES) {
            len @ ..=16 => self.number(len.into()),
            _ => Err(malformed()),
        }
    }

    /// Takes the next token if it is a valid text or unsigned number.
    #[inline]
    pub(super) fn take_simple(&mut self) -> Option<Simple<'a>> {
        let (first, mut rest) = self.0.split_first()?;
        let argument = match first & 0x1f {
            small @ ..WIDE => small.into(),
            width if width < WIDE + 4 => {
                let bytes = rest.split_off(..1 << (width - WIDE))?;
                bytes.iter().fold(0, |high, low| high << 8 | u64::from(*low))
            }
            _ => return None,
        };
        let simple = match first & 0xe0 {
            TEXT => Simple::Text(str::from_utf8(rest.split_off(..usize::try_from(argument).ok()?)?).ok()?),
            UNSIGNED => Simple::Unsigned(argument),
            _ => return None,
        };
        self.0 = rest;
        Some(simple)
    }

    pub(super) fn token(&mut self) -> Result<Token<'a>, Stop> {
        let negative =
            |distance: u128| i128::try_from(distance).map(|it| Token::Negative(!it)).map_err(|_| malformed());
        let first = self.byte()?;
        Ok(match (first & 0xe0, first) {
            (UNSIGNED, _) => Token::Unsigned(self.argument(first)?),
            (NEGATIVE, _) => negative(self.argument(first)?)?,
            (BYTES, _) => Token::Bytes(self.string(first)?),
            (TEXT, _) => Token::Text(str::from_utf8(self.string(first)?).map_err(|_| malformed())?),
            (_, LIST) => Token::List,
            (_, MAP) => Token::Map,
            (_, LARGE_UNSIGNED) => Token::Unsigned(self.large()?),
            (_, LARGE_NEGATIVE) => negative(self.large()?)?,
            (_, FALSE | TRUE) => Token::Bool(first == TRUE),
            (_, NULL) => Token::Null,
            (_, F32) => Token::F32(f32::from_bits(self.number(4)? as u32)),
            (_, F64) => Token::F64(f64::from_bits(self.number(8)? as u64)),
            _ if [first, self.byte()?, self.byte()?] == SOME && self.is_at_null() => Token::Some,
            _ => return Err(malformed()),
        })
    }

    /// Moves over a value, and returns its bytes.
    pub(super) fn skip(&mut self) -> Result<&'a [u8], Stop> {
        let start = self.0;
        let mut depth = 0usize;
        loop {
            match self.token()? {
                Token::List | Token::Map => depth += 1,
                Token::Some => continue,
                _ => {}
            }
            while depth > 0 && self.take_end() {
                depth -= 1;
            }
            if depth == 0 {
                return Ok(&start[..start.len() - self.0.len()]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;
    use serde::Serialize;

    use super::*;
    use crate::codec::sink::Out;

    fn written(value: impl Serialize) -> String {
        let mut out = Vec::new();
        value.serialize(&mut Out(&mut Writer::new(&mut out, Style::Exact))).unwrap();
        assert_eq!(Input(&out).skip().unwrap(), out);
        for len in 0..out.len() {
            assert!(Input(&out[..len]).skip().is_err());
        }
        HEXLOWER.encode(&out)
    }

    /// RFC 8949, appendix A.
    #[test]
    fn items_equal_the_examples_of_the_standard() {
        let integers = [
            (23, "17"),
            (24, "1818"),
            (1000, "1903e8"),
            (1_000_000, "1a000f4240"),
            ((1 << 64) - 1, "1bffffffffffffffff"),
            (1 << 64, "c249010000000000000000"),
            (-1000, "3903e7"),
            (-(1 << 64), "3bffffffffffffffff"),
            (-(1 << 64) - 1, "c349010000000000000000"),
        ];
        for (number, item) in integers {
            assert_eq!(written(number), item);
            assert_eq!(Input(&HEXLOWER.decode(item.as_bytes()).unwrap()).token().unwrap(), Token::signed(number));
        }
        assert_eq!(written(100_000f32), "fa47c35000");
        assert_eq!(written(1.1), "fb3ff199999999999a");
        assert_eq!(written('水'), "63e6b0b4");
        assert_eq!(written(bytes::Bytes::from_static(&[1, 2, 3, 4])), "4401020304");
        assert_eq!(written(serde_json::json!({ "a": 1, "b": [2, 3] })), "bf61610161629f0203ffff");
    }

    #[test]
    fn options_and_variants_match_golden_bytes() {
        assert_eq!(written((Some(true), None::<u8>, Some(None::<u8>))), "9ff5f6d9d157f6ff");
        assert_eq!(written(Ok::<(), ()>(())), "bf624f6bf6ff");
        assert_eq!(written(std::ops::Bound::<u8>::Unbounded), written("Unbounded"));
    }
}
