//! Converts the JSON of a `RawValue` to a named body.
//!
//! A dependency on serde_json would add implementations of `PartialEq` for numbers, which break the inference of types in
//! programs that do not use it yet.

use super::cbor::{Style, Writer};
use super::sink::{Event, Sink};
use super::stop::Stop;
use super::token::{Scalar, Token};

/// The position of each value in a named body, in ascending order, with its JSON.
pub(super) type Texts<'a> = Vec<(usize, &'a str)>;

/// The body has at most 2.25 times as many bytes, plus 9.
pub(super) fn to_named(json: &str) -> Result<(Vec<u8>, Texts<'_>), Stop> {
    let mut body = Vec::new();
    let mut parser = Parser { rest: json, writer: Writer::new(&mut body, Style::Exact), texts: Vec::new() };
    parser.value()?;
    let Parser { rest, texts, .. } = parser;
    if rest.trim_ascii().is_empty() { Ok((body, texts)) } else { Err(invalid()) }
}

fn invalid() -> Stop {
    Stop::mismatch("expected a value, found a `RawValue` that cannot be parsed")
}

struct Parser<'a, 'b> {
    rest: &'a str,
    /// Limits the depth.
    writer: Writer<'b>,
    texts: Texts<'a>,
}

impl Parser<'_, '_> {
    fn take(&mut self, sign: char) -> bool {
        self.rest = self.rest.trim_ascii_start();
        let Some(rest) = self.rest.strip_prefix(sign) else { return false };
        self.rest = rest;
        true
    }

    fn expect(&mut self, sign: char) -> Result<(), Stop> {
        if self.take(sign) { Ok(()) } else { Err(invalid()) }
    }

    fn value(&mut self) -> Result<(), Stop> {
        let start = self.rest;
        let at = self.texts.len();
        self.texts.push((self.writer.position(), ""));
        self.content()?;
        self.texts[at].1 = start[..start.len() - self.rest.len()].trim_ascii();
        Ok(())
    }

    fn content(&mut self) -> Result<(), Stop> {
        if self.take('[') {
            self.parts(Event::List, ']', Self::value)
        } else if self.take('{') {
            self.parts(Event::Map, '}', Self::entry)
        } else if self.take('"') {
            self.string()
        } else {
            self.word()
        }
    }

    fn parts(&mut self, start: Event<'_>, end: char, part: fn(&mut Self) -> Result<(), Stop>) -> Result<(), Stop> {
        self.writer.put(start)?;
        if !self.take(end) {
            part(self)?;
            while self.take(',') {
                part(self)?;
            }
            self.expect(end)?;
        }
        self.writer.put(Event::End)
    }

    fn entry(&mut self) -> Result<(), Stop> {
        self.expect('"')?;
        self.string()?;
        self.expect(':')?;
        self.value()
    }

    fn word(&mut self) -> Result<(), Stop> {
        let len = self.rest.bytes().take_while(|byte| !b",]}".contains(byte)).count();
        let (word, rest) = self.rest.split_at(len);
        self.rest = rest;
        self.writer.put(match word.trim_ascii_end() {
            "null" => Event::None,
            flag @ ("true" | "false") => Event::Scalar(Scalar::Bool, Token::Bool(flag == "true")),
            digits => number(digits).ok_or_else(invalid)?,
        })
    }

    /// Reads a string after its first quote.
    fn string(&mut self) -> Result<(), Stop> {
        let mut letters = self.rest.chars();
        let mut text = String::new();
        loop {
            match letters.next().ok_or_else(invalid)? {
                '"' => break,
                '\\' => text.push(escaped(&mut letters).ok_or_else(invalid)?),
                letter => text.push(letter),
            }
        }
        self.rest = letters.as_str();
        self.writer.put(Event::Scalar(Scalar::String, Token::Text(&text)))
    }
}

fn number(digits: &str) -> Option<Event<'static>> {
    if let Ok(number) = digits.parse() {
        return Some(Event::Scalar(Scalar::U128, Token::Unsigned(number)));
    }
    if let Ok(number @ ..0) = digits.parse() {
        return Some(Event::Scalar(Scalar::I128, Token::Negative(number)));
    }
    let number: f64 = digits.parse().ok()?;
    number.is_finite().then_some(Event::Scalar(Scalar::F64, Token::F64(number)))
}

/// Reads a character after its backslash.
fn escaped(letters: &mut std::str::Chars<'_>) -> Option<char> {
    Some(match letters.next()? {
        'b' => '\x08',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'u' => {
            let rest = letters.as_str();
            let unit = |digits: &str| u16::from_str_radix(digits.get(..4)?, 16).ok();
            let first = unit(rest)?;
            let second = rest[4..].strip_prefix("\\u").and_then(unit).unwrap_or(0);
            let letter = char::decode_utf16([first, second]).next()?.ok()?;
            *letters = rest[if letter.len_utf16() == 1 { 4 } else { 10 }..].chars();
            letter
        }
        sign @ ('"' | '\\' | '/') => sign,
        _ => return None,
    })
}
