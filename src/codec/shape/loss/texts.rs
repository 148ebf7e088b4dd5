//! The keys and strings of a named body, with their places.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};
use std::ops::Range;

use foldhash::quality::FixedState;

use crate::codec::cbor::Input;
use crate::codec::guard::MAX_LEVELS;
use crate::codec::token::Token;

/// Depth from which values are passed over. No reader looks into them, although it may skip them.
const MAX_DEPTH: usize = 2 * MAX_LEVELS as usize;

pub(super) struct Texts<'a> {
    all: Vec<Text<'a>>,
    containers: Vec<Container>,
}

/// A key that is a string, or another string.
pub(super) struct Text<'a> {
    pub(super) text: &'a str,
    pub(super) is_key: bool,
    /// Number of the earlier elements or entries in its container.
    pub(super) position: usize,
    /// Hash of the keys around it. All elements of a list have the same.
    path: u64,
    /// Bytes of the value of a key, or of the string itself.
    pub(super) value: Range<usize>,
    container: usize,
    /// Position of the innermost key around it.
    key: Option<usize>,
}

/// A list or map. The first one stands for the whole body.
#[derive(Default)]
struct Container {
    bytes: Range<usize>,
    /// Hash of its keys and of its first value, which is the tag of an enum. Maps in which it differs may have other types.
    signature: u64,
}

/// How often a body has each text at each path. It does not depend on the order of entries and elements.
#[derive(Default, PartialEq)]
pub(super) struct Census {
    pub(super) keys: HashMap<u64, usize>,
    strings: HashMap<u64, usize>,
    /// Number of all strings at each path.
    totals: HashMap<u64, usize>,
}

fn hash(value: impl Hash) -> u64 {
    FixedState::default().hash_one(value)
}

/// Place of a value.
#[derive(Clone, Copy, Default)]
struct Place {
    container: usize,
    position: usize,
    key: Option<usize>,
    path: u64,
    depth: usize,
}

struct Parser<'a> {
    texts: Texts<'a>,
    input: Input<'a>,
    len: usize,
}

impl<'a> Parser<'a> {
    fn at(&self) -> usize {
        self.len - self.input.0.len()
    }

    fn add(&mut self, text: &'a str, is_key: bool, Place { container, position, key, path, .. }: Place, start: usize) {
        self.texts.all.push(Text { text, is_key, position, path, value: start..self.at(), container, key });
        if is_key || position == 0 {
            let signature = &mut self.texts.containers[container].signature;
            *signature = hash((*signature, text));
        }
    }

    fn value(&mut self, place: Place) -> Option<()> {
        if place.depth > MAX_DEPTH {
            return self.input.skip().ok().map(drop);
        }
        let start = self.at();
        let is_map = match self.input.token().ok()? {
            Token::Some => return self.value(Place { depth: place.depth + 1, ..place }),
            Token::Map => true,
            Token::List => false,
            token => {
                if let Token::Text(text) = token {
                    self.add(text, false, place, start);
                }
                return Some(());
            }
        };
        let mut inner = Place { container: self.texts.containers.len(), position: 0, depth: place.depth + 1, ..place };
        self.texts.containers.push(Container::default());
        while !self.input.take_end() {
            if is_map {
                self.entry(inner)?
            } else {
                self.value(inner)?
            }
            inner.position += 1;
        }
        self.texts.containers[inner.container].bytes = start..self.at();
        Some(())
    }

    fn entry(&mut self, place: Place) -> Option<()> {
        let mut after_key = self.input;
        let name = match after_key.token().ok()? {
            Token::Text(name) => {
                self.input = after_key;
                name
            }
            _ => self.value(place).map(|()| "")?,
        };
        let key = self.texts.all.len();
        self.add(name, true, place, self.at());
        self.value(Place { key: Some(key), path: hash((place.path, name)), ..place })?;
        self.texts.all[key].value.end = self.at();
        Some(())
    }
}

impl<'a> Texts<'a> {
    /// Returns `None` if the body is malformed.
    pub(super) fn of(body: &'a [u8]) -> Option<Self> {
        let texts = Self { all: Vec::new(), containers: vec![Container::default()] };
        let mut parser = Parser { texts, input: Input(body), len: body.len() };
        parser.value(Place::default()).map(|()| parser.texts)
    }

    /// A key that is no string counts as an empty one, and is left out.
    pub(super) fn all(&self) -> impl Iterator<Item = &Text<'a>> {
        self.all.iter().filter(|text| !text.text.is_empty())
    }

    pub(super) fn container(&self, text: &Text<'_>) -> &Range<usize> {
        &self.containers[text.container].bytes
    }

    /// Returns a number that texts share if a reader treats them alike.
    pub(super) fn kind(&self, text: &Text<'_>) -> u64 {
        hash((text.id(), text.is_key.then_some(self.containers[text.container].signature)))
    }

    /// From the whole value inwards.
    pub(super) fn keys_around(&self, text: &Text<'_>) -> Vec<&'a str> {
        let keys = std::iter::successors(text.key, |key| self.all[*key].key);
        let mut keys: Vec<_> = keys.map(|key| self.all[key].text).collect();
        keys.reverse();
        keys
    }

    pub(super) fn census(&self) -> Census {
        let mut census = Census::default();
        for text in &self.all {
            if text.is_key {
                *census.keys.entry(text.id()).or_default() += 1;
            } else {
                *census.strings.entry(text.id()).or_default() += 1;
                *census.totals.entry(text.path).or_default() += 1;
            }
        }
        census
    }
}

impl Text<'_> {
    fn id(&self) -> u64 {
        hash((self.path, self.text))
    }
}

impl Census {
    /// Returns whether a later body has a key less often, or has replaced a string.
    pub(super) fn has_lost(&self, text: &Text<'_>, later: &Self) -> bool {
        let id = text.id();
        match text.is_key {
            true => later.keys.get(&id) < self.keys.get(&id),
            false => {
                later.strings.get(&id) < self.strings.get(&id)
                    && later.totals.get(&text.path) >= self.totals.get(&text.path)
            }
        }
    }
}
