//! Finds the fields for which a request uses an alias. A schema has no aliases, so serde is asked: if an entry appears twice, the type
//! reports a duplicate field under its main name.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::fmt::{self, Display};
use std::{iter, mem, ptr};

use serde::de::value::{BorrowedStrDeserializer, MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, IntoDeserializer, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_json::{Map, Value};

/// Maximum number of times that a request is read again.
const MAX_PROBES: usize = 256;

thread_local! {
    /// An untagged enum or a flattened option drops the error.
    static DUPLICATES: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) };
}

/// The address of a part of the request or of the schema.
type Place = usize;

fn place(value: &Value) -> Place {
    ptr::from_ref(value).addr()
}

/// The schema of an object, and a name that it lacks.
type Name<'a> = (Place, &'a str);

pub(super) struct TooComplex;

/// Decodes the type of a request.
pub(super) type Reader = fn(Doubled<'_>) -> Result<(), Stop>;

pub(super) fn reader<T: DeserializeOwned>() -> Reader {
    |request| T::deserialize(request).map(drop)
}

#[derive(Default)]
pub(super) struct Aliases<'a> {
    /// The fields that a name stands for. `None` if that may be any field.
    known: HashMap<Name<'a>, Option<Vec<&'static str>>>,
    /// The entries for the next call of `resolve`.
    open: HashMap<Name<'a>, Vec<Place>>,
    /// Schemas with entries that are open, or have been.
    seen: HashSet<(Place, Place)>,
    probes: usize,
}

impl<'a> Aliases<'a> {
    pub(super) fn stands_for(&self, schema: &Value, name: &'a str, field: &str) -> bool {
        let fields = self.known.get(&(place(schema), name));
        fields.is_some_and(|fields| fields.as_ref().is_none_or(|fields| fields.contains(&field)))
    }

    /// Notes an entry whose name the schema lacks.
    pub(super) fn note(&mut self, schema: &Value, name: &'a str, entry: &Value) {
        let name = (place(schema), name);
        if !self.known.contains_key(&name) && self.seen.insert((place(schema), place(entry))) {
            self.open.entry(name).or_default().push(place(entry));
        }
    }

    /// Returns whether the noted entries have further aliases.
    pub(super) fn resolve(&mut self, request: &Value, read: Reader) -> Result<bool, TooComplex> {
        let before = self.known.len();
        let open = Vec::from_iter(mem::take(&mut self.open));
        if !open.is_empty() {
            self.probe(&open, request, read)?;
        }
        Ok(self.known.len() > before)
    }

    fn probe(&mut self, names: &[(Name<'a>, Vec<Place>)], request: &Value, read: Reader) -> Result<(), TooComplex> {
        self.probes += 1;
        if self.probes > MAX_PROBES {
            return Err(TooComplex);
        }
        let entries = names.iter().flat_map(|(_, entries)| entries).copied().collect();
        let result = read(Doubled { value: request, entries: Some(&entries) });
        let fields = DUPLICATES.take();
        match names {
            _ if result.is_ok() && fields.is_empty() => {}
            [(name, _)] => _ = self.known.insert(*name, (!fields.is_empty()).then_some(fields)),
            _ => names.chunks(names.len().div_ceil(2)).try_for_each(|half| self.probe(half, request, read))?,
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct Stop;

impl Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the request does not fit")
    }
}

impl std::error::Error for Stop {}

impl de::Error for Stop {
    fn custom<T: Display>(_: T) -> Self {
        Self
    }

    fn duplicate_field(name: &'static str) -> Self {
        DUPLICATES.with_borrow_mut(|fields| fields.extend((!fields.contains(&name)).then_some(name)));
        Self
    }
}

/// A part of a request, in which some entries appear twice.
#[derive(Clone, Copy)]
pub(super) struct Doubled<'a> {
    value: &'a Value,
    entries: Option<&'a HashSet<Place>>,
}

impl<'a> Doubled<'a> {
    fn of(self, map: &'a Map<String, Value>) -> impl de::MapAccess<'a, Error = Stop> {
        MapDeserializer::new(map.iter().flat_map(move |(name, value)| {
            // Copies within a copy would grow exponentially.
            let copy =
                self.entries.filter(|entries| entries.contains(&place(value))).map(|_| Self { value, entries: None });
            iter::once(Self { value, ..self }).chain(copy).map(move |value| (Key(name), value))
        }))
    }
}

impl<'a> Deserializer<'a> for Doubled<'a> {
    type Error = Stop;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Stop> {
        match self.value {
            Value::Array(items) => {
                visitor.visit_seq(SeqDeserializer::new(items.iter().map(|value| Self { value, ..self })))
            }
            Value::Object(map) => visitor.visit_map(self.of(map)),
            plain => plain.deserialize_any(visitor).map_err(|_| Stop),
        }
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Stop> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(self, _: &str, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'a>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        match self.value {
            Value::Object(map) => visitor.visit_enum(MapAccessDeserializer::new(self.of(map))),
            plain => plain.deserialize_enum(name, variants, visitor).map_err(|_| Stop),
        }
    }

    forward_to_deserialize_any! {
        <V: Visitor<'a>> bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map struct identifier ignored_any
    }
}

impl<'a> IntoDeserializer<'a, Stop> for Doubled<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// The name of an entry. That of a map may also be a number.
struct Key<'a>(&'a str);

macro_rules! parse_key {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Stop> {
            serde_json::Deserializer::from_str(self.0).$method(visitor).map_err(|_| Stop)
        }
    )*};
}

impl<'a> Deserializer<'a> for Key<'a> {
    type Error = Stop;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_borrowed_str(self.0)
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(self, _: &str, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'a>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_enum(BorrowedStrDeserializer::new(self.0))
    }

    parse_key! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 deserialize_u8 deserialize_u16
        deserialize_u32 deserialize_u64 deserialize_u128
    }

    forward_to_deserialize_any! {
        <V: Visitor<'a>> f32 f64 char str string bytes byte_buf option unit unit_struct seq tuple tuple_struct map struct identifier
        ignored_any
    }
}

impl<'a> IntoDeserializer<'a, Stop> for Key<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
