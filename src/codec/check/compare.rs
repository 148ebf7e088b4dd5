//! Compares the parts that a value writes with the parts that its type reads from the bincode.

use std::hash::{DefaultHasher, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::Value;
use crate::codec::budget::Budget;
use crate::codec::cold::{Arena, Cold, Names, Request, Source, Want};
use crate::codec::shape::View;
use crate::codec::sink::{Event, Out, Sink};
use crate::codec::stop::Stop;
use crate::codec::token::{Scalar, Selector, Token};

/// Result of a comparison, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    /// The type reads all values with these parts as they are written.
    Same,
    /// No difference has appeared, but one might with another value.
    SameSoFar,
    /// The type reads other kinds of values. Its code may still restore this value.
    Different,
    /// The type reads no value with these parts.
    NeedsNames,
}

pub(super) fn compare(value: &dyn Value, body: &[u8]) -> Outcome {
    let mut record = Record(Vec::new());
    if value.write(&mut Out(&mut record)).is_err() {
        return Outcome::new(Verdict::Different);
    }
    record.0.reverse();
    let has_variants = record.0.iter().any(|part| matches!(part, Written::Variant(_)));
    // A skipped variant shifts the numbers of the later ones, but only for the reader.
    let intended = if has_variants { Checker::run(value, body, record.0.clone(), true).variants } else { Vec::new() };
    let by_number = Checker::run(value, body, record.0, false);
    if by_number.variants.starts_with(&intended) { by_number } else { Outcome::new(Verdict::NeedsNames) }
}

/// An [`Event`] without its value.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Written {
    /// Has the number of repetitions, which is at least 1.
    Scalars(Scalar, usize),
    Option,
    List,
    Map,
    Fields,
    Field(&'static str),
    Variant(&'static str),
    End,
}

struct Record(Vec<Written>);

impl Sink for Record {
    fn is_human_readable(&self) -> bool {
        false
    }

    fn put(&mut self, event: Event<'_>) -> Result<(), Stop> {
        match (event, self.0.last_mut()) {
            (Event::Scalar(scalar, _), Some(Written::Scalars(last, count))) if scalar == *last => *count += 1,
            (Event::Scalar(scalar, _), _) => self.0.push(Written::Scalars(scalar, 1)),
            (Event::None | Event::Some, _) => self.0.push(Written::Option),
            (Event::List, _) => self.0.push(Written::List),
            (Event::Map, _) => self.0.push(Written::Map),
            (Event::Tuple | Event::Struct(_), _) => self.0.push(Written::Fields),
            (Event::Field(name), _) => self.0.push(Written::Field(name)),
            (Event::Variant(name), _) => self.0.push(Written::Variant(name)),
            (Event::UnitVariant(name), _) => self.0.extend([Written::Variant(name), Written::Scalars(Scalar::Unit, 1)]),
            (Event::End, _) => self.0.push(Written::End),
        }
        Ok(())
    }
}

/// Reads a body by position, and stops at the first difference.
struct Checker<'a> {
    view: View<'a>,
    /// The remaining parts, in reverse order.
    written: Vec<Written>,
    /// For each open value: the names of the reader's fields, and how many of them are behind.
    open: Vec<(Names, usize)>,
    selects_by_name: bool,
    is_selecting: bool,
    outcome: Outcome,
}

pub(super) struct Outcome {
    pub(super) verdict: Verdict,
    /// Plain values that the type reads as options, by their distance from the end of the body.
    pub(super) options: Vec<usize>,
    /// Identities of the variants that the reader has selected.
    variants: Vec<u64>,
}

impl Outcome {
    pub(super) fn new(verdict: Verdict) -> Self {
        Self { verdict, options: Vec::new(), variants: Vec::new() }
    }
}

impl Checker<'_> {
    fn run(value: &dyn Value, body: &[u8], written: Vec<Written>, selects_by_name: bool) -> Outcome {
        let arena = Arena::default();
        let budget = Budget::for_body(body.len());
        let mut checker = Checker {
            view: View::positional(body),
            written,
            open: Vec::new(),
            selects_by_name,
            is_selecting: false,
            outcome: Outcome::new(Verdict::Same),
        };
        let cold = Cold::new(&mut checker, &arena, &budget);
        match catch_unwind(AssertUnwindSafe(|| cold.run(&mut |cold| value.read(cold, &mut |_| ())))) {
            Ok(Ok(())) if checker.written.is_empty() => {}
            Ok(Ok(())) => checker.note(Verdict::Different),
            _ => checker.note(Verdict::SameSoFar),
        }
        checker.outcome
    }

    fn note(&mut self, verdict: Verdict) {
        self.outcome.verdict = self.outcome.verdict.max(verdict);
    }

    fn stop(&mut self, verdict: Verdict) -> Stop {
        self.note(verdict);
        Stop::silent()
    }

    fn pop(&mut self) -> Option<Written> {
        let part = self.written.pop();
        if let Some(Written::Scalars(scalar, count @ 2..)) = part {
            self.written.push(Written::Scalars(scalar, count - 1));
        }
        part
    }

    /// Returns whether the next bytes are the same value as both scalars.
    fn is_same_value(&self, written: Scalar, read: Scalar) -> bool {
        let read_as = |scalar| {
            let mut input = self.view.input();
            Some((input.scalar(scalar).ok()?, input.0.len()))
        };
        read_as(written) == read_as(read)
    }
}

impl<'a> Source<'a> for Checker<'a> {
    fn value(&mut self, request: &Request) -> Result<Token<'a>, Stop> {
        if request.want == Want::Newtype {
            return Ok(Token::Some);
        }
        if request.want == Want::Option && self.written.last() != Some(&Written::Option) {
            self.note(Verdict::Different);
            self.outcome.options.push(self.view.input().0.len());
            return Ok(Token::Some);
        }
        let written = self.pop();
        match (written, request.want) {
            (_, Want::Any | Want::Identifier) => return Err(self.stop(Verdict::NeedsNames)),
            // The bytes may be the compact form of the expected text, as for a `Uuid`.
            (Some(Written::Scalars(Scalar::Bytes, _)), Want::Scalar(Scalar::String)) => {
                return Err(self.stop(Verdict::Different));
            }
            (Some(Written::Scalars(written, _)), Want::Scalar(read)) if written.encoding() == read.encoding() => {}
            (Some(Written::Scalars(written, _)), Want::Scalar(read)) if self.is_same_value(written, read) => {
                self.note(Verdict::SameSoFar);
            }
            (Some(Written::Scalars(Scalar::Bytes | Scalar::String, _)), Want::List) => {
                self.written.push(Written::End);
                match self.view.input().count()? {
                    0 => self.note(Verdict::SameSoFar),
                    len => self.written.push(Written::Scalars(Scalar::U8, len)),
                }
                self.open.push((&[], 0));
            }
            (Some(Written::List), Want::Scalar(Scalar::Bytes | Scalar::String)) => {
                self.written.pop_if(|part| matches!(part, Written::Scalars(Scalar::U8, _)));
                if self.pop() != Some(Written::End) {
                    return Err(self.stop(Verdict::Different));
                }
            }
            (Some(Written::Option), Want::Option) => {}
            (Some(Written::Fields), Want::Struct(names)) => self.open.push((names, 0)),
            (Some(Written::List), Want::List)
            | (Some(Written::Map), Want::Map)
            | (Some(Written::Fields), Want::Tuple(_)) => {
                self.open.push((&[], 0));
            }
            (Some(Written::Variant(name)), Want::Enum(names)) => {
                if !names.contains(&name) {
                    return Err(self.stop(Verdict::NeedsNames));
                }
                self.open.push((&[], 0));
                self.is_selecting = true;
                if self.selects_by_name {
                    return self.view.value(request).map(|_| Token::Variant(Selector::Name(name)));
                }
            }
            _ => return Err(self.stop(Verdict::Different)),
        }
        self.view.value(request)
    }

    fn next(&mut self) -> Result<bool, Stop> {
        if !self.view.next()? {
            return Ok(false);
        }
        let name = match self.written.last() {
            Some(Written::End) => return Err(self.stop(Verdict::NeedsNames)),
            Some(Written::Field(name)) => *name,
            _ => return Ok(true),
        };
        self.written.pop();
        let Some((names @ [_, ..], behind)) = self.open.last_mut() else { return Ok(true) };
        match names.iter().position(|known| *known == name) {
            Some(at) if at >= *behind => *behind = at + 1,
            Some(_) => return Err(self.stop(Verdict::Different)),
            None => return Err(self.stop(Verdict::NeedsNames)),
        }
        Ok(true)
    }

    fn after_key(&mut self) -> Result<(), Stop> {
        self.view.after_key()
    }

    fn close(&mut self) -> Result<(), Stop> {
        self.open.pop();
        match self.pop() {
            Some(Written::End) => self.view.close(),
            Some(Written::Field(_)) => Err(self.stop(Verdict::NeedsNames)),
            _ => Err(self.stop(Verdict::Different)),
        }
    }

    fn on_selected(&mut self, hash: &dyn Fn(&mut DefaultHasher)) {
        if std::mem::take(&mut self.is_selecting) {
            let mut hasher = DefaultHasher::new();
            hash(&mut hasher);
            self.outcome.variants.push(hasher.finish());
        }
    }
}
