//! The keys, strings and floats of a named body, with their places.

use std::collections::{HashMap, HashSet};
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
    floats: Vec<(f64, Place)>,
}

/// A key that is a string, or another string.
pub(super) struct Text<'a> {
    pub(super) text: &'a str,
    pub(super) is_key: bool,
    /// Number of the earlier elements or entries in its container.
    pub(super) position: usize,
    /// Hash of the keys around it. All elements of a list have the same.
    path: u64,
    pub(super) bytes: Range<usize>,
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
    parent: usize,
}

/// How often a body has each text at each path. It does not depend on the order of entries and elements.
#[derive(Default, PartialEq)]
pub(super) struct Census {
    pub(super) keys: Counts,
    strings: Counts,
}

type Counts = HashMap<u64, usize>;

fn counts(ids: impl Iterator<Item = u64>) -> Counts {
    let mut counts = Counts::new();
    for id in ids {
        *counts.entry(id).or_default() += 1;
    }
    counts
}

/// A text of one body that a later body lacks in that place.
pub(super) struct Vanished<'t, 'a> {
    pub(super) text: &'t Text<'a>,
    /// Whether the later body has gained a text at its path.
    pub(super) is_replaced: bool,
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
        let bytes = start..self.at();
        self.texts.all.push(Text { text, is_key, position, path, value: bytes.clone(), bytes, container, key });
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
                match token {
                    Token::Text(text) => self.add(text, false, place, start),
                    Token::F32(number) => self.texts.floats.push((number.into(), place)),
                    Token::F64(number) => self.texts.floats.push((number, place)),
                    _ => {}
                }
                return Some(());
            }
        };
        let mut inner = Place { container: self.texts.containers.len(), position: 0, depth: place.depth + 1, ..place };
        self.texts.containers.push(Container { parent: place.container, ..Container::default() });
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
        let start = self.at();
        let mut after_key = self.input;
        let name = match after_key.token().ok()? {
            Token::Text(name) => {
                self.input = after_key;
                name
            }
            _ => self.value(place).map(|()| "")?,
        };
        let key = self.texts.all.len();
        self.add(name, true, place, start);
        let start = self.at();
        self.value(Place { key: Some(key), path: hash((place.path, name)), ..place })?;
        self.texts.all[key].value = start..self.at();
        Some(())
    }
}

impl<'a> Texts<'a> {
    /// Returns `None` if the body is malformed.
    pub(super) fn of(body: &'a [u8]) -> Option<Self> {
        let texts = Self { all: Vec::new(), containers: vec![Container::default()], floats: Vec::new() };
        let mut parser = Parser { texts, input: Input(body), len: body.len() };
        parser.value(Place::default()).map(|()| parser.texts)
    }

    pub(super) fn container(&self, text: &Text<'_>) -> &Range<usize> {
        &self.containers[text.container].bytes
    }

    /// From the whole value inwards.
    pub(super) fn keys_around(&self, text: &Text<'_>) -> Vec<&'a str> {
        self.keys_to(text.key)
    }

    fn keys_to(&self, key: Option<usize>) -> Vec<&'a str> {
        let keys = std::iter::successors(key, |key| self.all[*key].key);
        let mut keys: Vec<_> = keys.map(|key| self.all[key].text).collect();
        keys.reverse();
        keys
    }

    /// Returns the keys around each float that a later body has only with the precision of an `f32`.
    pub(super) fn rounded_in(&self, later: &Texts<'_>) -> impl Iterator<Item = Vec<&'a str>> {
        let kept: HashSet<_> = later.floats.iter().map(|(number, place)| (place.path, number.to_bits())).collect();
        let is_rounded = move |(number, place): &&(f64, Place)| {
            let is_kept = |number: f64| kept.contains(&(place.path, number.to_bits()));
            !number.is_nan() && !is_kept(*number) && is_kept((*number as f32).into())
        };
        self.floats.iter().filter(is_rounded).map(|(_, place)| self.keys_to(place.key))
    }

    pub(super) fn census(&self) -> Census {
        let [keys, strings] =
            [true, false].map(|is_key| counts(self.all.iter().filter(|it| it.is_key == is_key).map(Text::id)));
        Census { keys, strings }
    }

    /// Returns the texts that a later body lacks, and of equal ones only the first.
    ///
    /// Two variants may have a field of one name, which the reader knows in only one of them. So a text counts together with the
    /// unchanged texts of the containers around it, which include each tag.
    pub(super) fn vanished_in(&self, later: &Texts<'_>) -> Vec<Vanished<'_, 'a>> {
        let [before, after] = [&self.all[..], &later.all].map(|texts| counts(texts.iter().map(Text::id)));
        let is_unchanged = |text: &Text<'_>| before.get(&text.id()) == after.get(&text.id());
        let has_grown = |text: &&Text<'_>| before.get(&text.id()) < after.get(&text.id());
        let grown: HashSet<_> = later.all.iter().filter(has_grown).map(|text| (text.path, text.is_key)).collect();
        let ids = self.ids_in_context(&is_unchanged);
        let mut left = counts(ids.iter().copied());
        let kept = counts(later.ids_in_context(&is_unchanged).into_iter());
        // A key that is no string counts as an empty one.
        let texts = self
            .all
            .iter()
            .zip(ids)
            .filter(|(text, id)| !text.text.is_empty() && left.remove(id) > kept.get(id).copied());
        texts.map(|(text, _)| Vanished { text, is_replaced: grown.contains(&(text.path, text.is_key)) }).collect()
    }

    fn ids_in_context(&self, is_context: &dyn Fn(&Text<'_>) -> bool) -> Vec<u64> {
        let mut contexts = vec![0u64; self.containers.len()];
        for text in self.all.iter().filter(|text| is_context(text)) {
            contexts[text.container] = contexts[text.container].wrapping_add(text.id());
        }
        for (at, container) in self.containers.iter().enumerate().skip(1) {
            contexts[at] = hash((contexts[container.parent], contexts[at]));
        }
        self.all.iter().map(|text| hash((text.id(), contexts[text.container]))).collect()
    }
}

impl Text<'_> {
    fn id(&self) -> u64 {
        hash((self.path, self.text, self.is_key))
    }
}
