//! Reads any value as a `RawValue` of serde_json.

use super::source::type_of;
use super::{Cold, Request, Source, Want};
use crate::codec::cbor::RAW_VALUE;
use crate::codec::stop::Stop;
use crate::codec::token::Token;

impl<'de> Cold<'_, 'de> {
    /// Opens the map that a `RawValue` expects, although it asks for a newtype.
    pub(super) fn raw_value(&mut self, request: &Request) -> Result<Token<'de>, Stop> {
        let request = Request { want: Want::Any, ..*request };
        let levels = self.levels;
        let json = match self.source().take_json() {
            Some(json) => json,
            None => {
                let mut json = String::new();
                self.write_json(&request, &mut json).inspect_err(|stop| self.fail(stop))?;
                str::from_utf8(self.keep(json.into_bytes())?).expect("it was a string")
            }
        };
        self.levels = levels;
        let tokens = [Token::Map, Token::Text(RAW_VALUE), Token::Text(json)];
        self.inner.push((self.open.len(), Box::new(Entry(tokens.into_iter()))));
        self.enter(&request)
    }

    fn write_json(&mut self, request: &Request, out: &mut String) -> Result<(), Stop> {
        if let Some(json) = self.source().take_json() {
            out.push_str(json);
            return Ok(());
        }
        match self.enter(request)? {
            Token::Some => self.write_json(request, out)?,
            Token::List => self.write_list(request, out)?,
            Token::Map => self.write_map(request, out)?,
            Token::Text(text) => quote(text, out),
            Token::Bytes(bytes) => out.push_str(&format!("{bytes:?}").replace(' ', "")),
            Token::Bool(flag) => out.push_str(&flag.to_string()),
            Token::Unsigned(number) => out.push_str(&number.to_string()),
            Token::Negative(number) => out.push_str(&number.to_string()),
            Token::F32(number) if number.is_finite() => float(&format!("{number:?}"), out),
            Token::F64(number) if number.is_finite() => float(&format!("{number:?}"), out),
            Token::Null | Token::F32(_) | Token::F64(_) => out.push_str("null"),
            token @ Token::Variant(_) => return Err(self.unexpected(Want::Any, token)),
        }
        Ok(())
    }

    fn write_list(&mut self, request: &Request, out: &mut String) -> Result<(), Stop> {
        out.push('[');
        while self.next_element(type_of::<Box<str>>)? {
            if !out.ends_with('[') {
                out.push(',');
            }
            self.write_json(request, out)?;
        }
        out.push(']');
        self.close(None)
    }

    /// A key that is no string becomes a string with its JSON.
    fn write_map(&mut self, request: &Request, out: &mut String) -> Result<(), Stop> {
        out.push('{');
        while self.next_key(type_of::<Box<str>>)? {
            if !out.ends_with('{') {
                out.push(',');
            }
            let start = out.len();
            self.write_json(request, out)?;
            if !out[start..].starts_with('"') {
                // Each level of nested keys may double the text.
                self.budget.take::<Stop>(out.len() - start, 2)?;
                quote(&out.split_off(start), out);
            }
            out.push(':');
            self.after_key(type_of::<Box<str>>)?;
            self.write_json(request, out)?;
        }
        out.push('}');
        self.close(None)
    }
}

/// serde_json gives each exponent a sign.
fn float(digits: &str, out: &mut String) {
    out.push_str(&digits.replace('e', "e+").replace("+-", "-"));
}

fn quote(text: &str, out: &mut String) {
    out.push('"');
    for letter in text.chars() {
        match letter {
            '"' | '\\' | '\n' | '\r' | '\t' => out.extend(letter.escape_default()),
            '\x08' => out.push_str("\\b"),
            '\x0c' => out.push_str("\\f"),
            ..' ' => out.push_str(&format!("\\u{:04x}", u32::from(letter))),
            _ => out.push(letter),
        }
    }
    out.push('"');
}

/// A map with one entry.
struct Entry<'de>(std::array::IntoIter<Token<'de>, 3>);

impl<'de> Source<'de> for Entry<'de> {
    fn value(&mut self, _: &Request) -> Result<Token<'de>, Stop> {
        self.0.next().ok_or_else(Stop::silent)
    }

    fn next(&mut self) -> Result<bool, Stop> {
        Ok(self.0.len() > 0)
    }

    fn close(&mut self) -> Result<(), Stop> {
        Ok(())
    }
}
