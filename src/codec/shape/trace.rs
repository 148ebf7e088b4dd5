//! Finds out which values a type reads, by running its `Deserialize` implementation.
//!
//! A probe follows one path into the type, records the request at its end, and stops the decoder with an error. A tuple
//! gives access to an element only after the earlier ones, and a struct reports a missing field only if it has the earlier
//! required ones. These values are invented from samples.

use std::cell::Cell;
use std::hash::{DefaultHasher, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::de::DeserializeOwned;

use crate::codec::budget::Budget;
use crate::codec::cold::{Arena, Cold, Request, Source, Start, Type, TypeOf, Want};
use crate::codec::stop::{Fault, Stop};
use crate::codec::token::{Scalar, Selector, Token};

/// Maximum number of combinations of samples that one probe tries.
const MAX_ATTEMPTS: usize = 200;

/// Maximum depth of an invented value.
const MAX_SAMPLE_DEPTH: u32 = 12;

/// Samples that numbers, times, dates, node names and URLs accept.
const TEXTS: [&str; 9] = [
    "a",
    "1",
    "1970-01-01T00:00:00Z",
    "1970-01-01",
    "a@127.0.0.1:1",
    "http://a/",
    "1970-01-01T00:00:00",
    "00:00:00",
    "a@example.com",
];

/// Number of the texts that version 0.1.1 has.
const FIRST_TEXTS: usize = 6;

/// Samples that ids, hashes and keys accept.
const BYTES: [&[u8]; 4] = [&[1; 16], &[1; 32], &[], &[1; 64]];

/// Crates whose decoders do not panic for any input. Version 0.1.1 trusts the first four.
const TRUSTED: [&str; 13] = [
    "core",
    "alloc",
    "std",
    "distribute",
    "distribute_entities",
    "bytes",
    "chrono",
    "indexmap",
    "rust_decimal",
    "serde_json",
    "time",
    "url",
    "uuid",
];

thread_local! {
    static IS_TRACING: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether the running decoder reads invented values. A shape must not depend on the node that first needs it.
pub(crate) fn is_tracing() -> bool {
    IS_TRACING.get()
}

/// Runs the decoder of one type.
#[derive(Clone, Copy, Debug)]
pub struct Trace(fn(&mut Cold<'_, '_>) -> Result<(), Stop>);

/// Types that get invented values. A sample may make code of the user panic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Samples {
    All,
    /// Only types of trusted crates, and derived decoders without conversions.
    Harmless,
    /// As in version 0.1.1, which also invents the keys of maps.
    Original,
}

impl Samples {
    /// The samples with which this program finds its shapes.
    pub(super) const OF_PROGRAM: Self = if cfg!(panic = "abort") { Self::Harmless } else { Self::All };
}

/// Way from a value to one of its parts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Step {
    Nth(usize),
    Name(&'static str),
}

/// Result of following a path.
#[derive(Debug, Default)]
pub(super) struct Probe {
    pub(super) request: Option<Request>,
    /// Whether the decoder would request another kind of value from a human-readable format.
    pub(super) depends_on_format: bool,
    /// Whether the decoder has asked for the last step.
    pub(super) has_arrived: bool,
    /// Identifies the field or variant that the last step selected. Aliases select the same one.
    pub(super) member: Option<u64>,
    pub(super) answer: Option<Answer>,
}

/// Reaction of a struct to some of its fields.
#[derive(Clone, Copy, Debug)]
pub(super) enum Answer {
    Complete,
    Missing(&'static str),
    Duplicate(&'static str),
}

/// Fields for the struct at the end of a path.
#[derive(Clone, Copy)]
pub(super) struct Offer<'a> {
    pub(super) fields: &'a [&'static str],
    pub(super) samples: Samples,
}

impl Trace {
    pub(crate) fn of<T: DeserializeOwned>() -> Self {
        Self(|cold| cold.dry_run::<T>())
    }

    /// Follows a path. If the type rejects a sample on the way, the next one is tried.
    pub(super) fn probe(self, path: &[Step], samples: Samples, offer: Option<Offer<'_>>) -> Probe {
        let mut probe = self.probe_as(false, path, samples, offer);
        if probe.depends_on_format {
            let kind = |probe: &Probe| probe.request.map(|request| request.want.kind());
            probe.depends_on_format = kind(&self.probe_as(true, path, samples, offer)) != kind(&probe);
        }
        probe
    }

    /// `is_readable` applies only at the end of the path.
    fn probe_as(self, is_readable: bool, path: &[Step], samples: Samples, offer: Option<Offer<'_>>) -> Probe {
        let mut choices = Vec::new();
        let mut attempts = 0;
        loop {
            let mut tracer = Tracer {
                probe: Probe::default(),
                choices,
                used: 0,
                samples,
                offer,
                next: Next::Path(path),
                expected: None,
                was_asked: Cell::new(false),
                is_readable,
                open: Vec::new(),
                is_selecting: false,
                is_over: false,
            };
            tracer.run(self);
            attempts += 1;
            choices = tracer.choices;
            choices.truncate(tracer.used);
            while choices.pop_if(|choice| choice.chosen + 1 >= choice.count).is_some() {}
            match choices.last_mut() {
                Some(choice) if !tracer.is_over && attempts < MAX_ATTEMPTS => choice.chosen += 1,
                _ => return tracer.probe,
            }
        }
    }
}

/// The sample of one invented value.
struct Choice {
    chosen: usize,
    count: usize,
}

/// Treatment of the next value.
#[derive(Clone, Copy)]
enum Next<'a> {
    /// It is on the path, and has these steps left.
    Path(&'a [Step]),
    Invent(Invention),
    Key(&'static str),
}

#[derive(Clone, Copy, Default)]
struct Invention {
    depth: u32,
    /// Whether a type around the value may get any samples.
    is_allowed: bool,
}

/// A value whose parts are being read.
struct Open<'a> {
    /// The part that is on the path, and the steps after it.
    step: Option<(Step, &'a [Step])>,
    /// For the other parts.
    invention: Invention,
    is_offer: bool,
    next: usize,
    len: usize,
}

struct Tracer<'a> {
    probe: Probe,
    choices: Vec<Choice>,
    /// Number of choices that this attempt has used.
    used: usize,
    samples: Samples,
    offer: Option<Offer<'a>>,
    next: Next<'a>,
    /// Type of the next value.
    expected: Option<TypeOf>,
    /// Whether the decoder of the next value has asked if the format is human-readable.
    was_asked: Cell<bool>,
    is_readable: bool,
    open: Vec<Open<'a>>,
    is_selecting: bool,
    /// Whether other samples would not help.
    is_over: bool,
}

impl<'a> Tracer<'a> {
    fn run(&mut self, Trace(mut read): Trace) {
        let arena = Arena::default();
        let budget = Budget::for_body(usize::MAX);
        let cold = Cold::new(self, &arena, &budget).without_max_depth();
        let was_tracing = IS_TRACING.replace(true);
        let result = catch_unwind(AssertUnwindSafe(|| cold.run(&mut read)));
        IS_TRACING.set(was_tracing);
        if self.open.last().is_some_and(|open| open.is_offer) {
            self.probe.answer = match result {
                Ok(Err(Fault::MissingField(name))) => Some(Answer::Missing(name)),
                Ok(Err(Fault::DuplicateField(name))) => Some(Answer::Duplicate(name)),
                _ => return,
            };
            self.is_over = true;
        }
    }

    fn end(&mut self) -> Stop {
        self.is_over = true;
        Stop::silent()
    }

    fn choose(&mut self, count: usize) -> usize {
        if self.used == self.choices.len() {
            self.choices.push(Choice { chosen: 0, count });
        }
        self.used += 1;
        self.choices[self.used - 1].chosen % count.max(1)
    }

    fn follow(&mut self, want: Want, step: Step, rest: &'a [Step]) -> Result<Token<'static>, Stop> {
        self.next = Next::Path(rest);
        let (token, len) = match (want, step) {
            (Want::Newtype | Want::Option, _) => return Ok(Token::Some),
            (Want::List, _) => (Token::List, 1),
            (Want::Tuple(len), _) => (Token::List, len),
            (Want::Struct(names), Step::Nth(_)) => (Token::List, names.len()),
            (Want::Struct(_) | Want::Map, _) => (Token::Map, 1),
            (Want::Enum(_), Step::Name(name)) => (Token::Variant(Selector::Name(name)), 0),
            (Want::Enum(_), Step::Nth(number)) => (Token::Variant(Selector::Number(number as u32)), 0),
            (Want::Any | Want::Identifier | Want::Scalar(_), _) => return Err(Stop::silent()),
        };
        self.is_selecting = rest.is_empty() && matches!(step, Step::Name(_));
        self.open.push(Open {
            step: Some((step, rest)),
            invention: Invention::default(),
            is_offer: false,
            next: 0,
            len,
        });
        Ok(token)
    }

    fn arrive(&mut self, mut request: Request, expected: Option<TypeOf>) -> Result<Token<'static>, Stop> {
        if let Some(Offer { fields, samples }) = self.offer {
            self.samples = samples;
            self.open.push(Open {
                step: None,
                invention: Invention::default(),
                is_offer: true,
                next: 0,
                len: fields.len(),
            });
            return Ok(Token::Map);
        }
        if request.want == Want::Any {
            // The visitor of a tagged enum builds a buffer, not the enum.
            request.value = expected.filter(|_| self.samples != Samples::Original);
        }
        self.probe.request = Some(request);
        self.probe.depends_on_format = self.was_asked.get() && self.samples != Samples::Original;
        Err(self.end())
    }

    fn invent(&mut self, request: &Request, expected: Option<Type>, outer: Invention) -> Result<Token<'static>, Stop> {
        let is_of = |crates| expected.is_some_and(|ty| consists_of(crates, ty.name));
        let is_allowed = outer.is_allowed
            || match self.samples {
                Samples::All => true,
                Samples::Harmless => is_of(&TRUSTED[..]),
                Samples::Original => !cfg!(panic = "abort") || is_of(&TRUSTED[..4]),
            };
        if !(is_allowed || self.samples == Samples::Harmless && is_plain(request, expected)) {
            return Err(self.end());
        }
        if outer.depth > MAX_SAMPLE_DEPTH {
            return Err(Stop::silent());
        }
        let invention = Invention { depth: outer.depth + 1, is_allowed };
        self.next = Next::Invent(invention);
        let (token, len) = match request.want {
            Want::Scalar(scalar) => return Ok(self.sample(scalar)),
            Want::Any if self.samples != Samples::Original => return Ok(self.sample(Scalar::String)),
            Want::Any | Want::Identifier => return Err(Stop::silent()),
            Want::Option => return Ok(Token::Null),
            Want::Newtype if is_allowed => return Ok(Token::Some),
            // As an element, the content shows its type.
            Want::Newtype => (Token::List, 1),
            Want::List => (Token::List, self.choose(2)),
            Want::Map => (Token::Map, 0),
            Want::Tuple(len) => (Token::List, len),
            Want::Struct(names) => (Token::List, names.len()),
            Want::Enum(names) => (Token::Variant(Selector::Number(self.choose(names.len()) as u32)), 0),
        };
        self.open.push(Open { step: None, invention, is_offer: false, next: 0, len });
        Ok(token)
    }

    fn sample(&mut self, scalar: Scalar) -> Token<'static> {
        match scalar {
            Scalar::Unit => Token::Null,
            Scalar::Bool => Token::Bool(false),
            Scalar::Char => Token::Text("a"),
            Scalar::F32 => Token::F32(1.0),
            Scalar::F64 => Token::F64(1.0),
            Scalar::String if self.samples == Samples::Original => Token::Text(TEXTS[self.choose(FIRST_TEXTS)]),
            Scalar::String => Token::Text(TEXTS[self.choose(TEXTS.len())]),
            Scalar::Bytes => Token::Bytes(BYTES[self.choose(BYTES.len())]),
            _ => Token::Unsigned([1, 0][self.choose(2)]),
        }
    }
}

/// Returns whether a type consists only of primitives and of the types of these crates.
fn consists_of(crates: &[&str], type_name: &str) -> bool {
    let paths = type_name.split(|letter: char| !(letter.is_alphanumeric() || letter == '_' || letter == ':'));
    paths.filter_map(|path| path.split_once("::")).all(|(name, _)| crates.contains(&name))
}

/// Returns whether a visitor of serde builds the expected value itself, so that no code of the user sees it.
fn is_plain(request: &Request, expected: Option<Type>) -> bool {
    let is_expected = |value: TypeOf| expected.is_some_and(|expected| expected.id == value().id);
    Author::of(request) != Author::Other && request.value.is_none_or(is_expected)
}

/// Origin of a visitor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Author {
    /// The implementations of serde for the standard library.
    Serde,
    Derive,
    Other,
}

impl Author {
    pub(super) fn of(request: &Request) -> Self {
        match request.visitor.map_or("", |visitor| visitor().name) {
            name if name.trim_start_matches('<').starts_with("serde_core::") => Self::Serde,
            name if name.contains("::__Visitor") && name.contains("::Deserialize") => Self::Derive,
            _ => Self::Other,
        }
    }
}

impl<'de> Source<'de> for Tracer<'_> {
    fn start(&mut self, ty: Option<TypeOf>) -> Result<Start<'de>, Stop> {
        self.expected = ty;
        self.was_asked.set(false);
        Ok(Start::Tokens)
    }

    fn is_human_readable(&self) -> bool {
        self.was_asked.set(true);
        self.is_readable && matches!(self.next, Next::Path([]))
    }

    fn value(&mut self, request: &Request) -> Result<Token<'de>, Stop> {
        let expected = self.expected.take();
        match self.next {
            Next::Key(_) if request.want == Want::Newtype => Ok(Token::Some),
            Next::Key(name) => Ok(Token::Text(name)),
            Next::Path([]) => self.arrive(*request, expected),
            Next::Path([step, rest @ ..]) => self.follow(request.want, *step, rest),
            Next::Invent(outer) => self.invent(request, expected.map(|ty| ty()), outer),
        }
    }

    fn next(&mut self) -> Result<bool, Stop> {
        let Some(open) = self.open.last_mut().filter(|open| open.next < open.len) else { return Ok(false) };
        self.probe.has_arrived |= matches!(open.step, Some((_, [])));
        self.next = match (open.step, self.offer) {
            (_, Some(offer)) if open.is_offer => Next::Key(offer.fields[open.next]),
            (Some((Step::Name(name), _)), _) => Next::Key(name),
            (Some((Step::Nth(number), rest)), _) if number == open.next => Next::Path(rest),
            _ => Next::Invent(open.invention),
        };
        open.next += 1;
        Ok(true)
    }

    fn after_key(&mut self) -> Result<(), Stop> {
        let open = self.open.last().ok_or_else(Stop::silent)?;
        self.next = open.step.map_or(Next::Invent(open.invention), |(_, rest)| Next::Path(rest));
        Ok(())
    }

    fn close(&mut self) -> Result<(), Stop> {
        match self.open.pop() {
            Some(Open { is_offer: true, .. }) => {
                self.probe.answer = Some(Answer::Complete);
                Err(self.end())
            }
            Some(Open { step: None, .. }) => Ok(()),
            // The end of the path asks for no value. The code around it must not get the result.
            _ => Err(Stop::silent()),
        }
    }

    fn skips_key(&mut self) -> bool {
        self.samples != Samples::Original
            && matches!(self.open.last(), Some(Open { step: Some((Step::Nth(1), _)), .. }))
    }

    fn on_selected(&mut self, hash: &dyn Fn(&mut DefaultHasher)) {
        if self.is_selecting {
            let mut hasher = DefaultHasher::new();
            hash(&mut hasher);
            self.probe.member = Some(hasher.finish());
        }
    }
}
