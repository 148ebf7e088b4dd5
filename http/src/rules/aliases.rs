//! Finds the fields for which a request uses an alias. A schema has no aliases, so serde is asked: if an entry appears twice, the type
//! reports a duplicate field under its main name. An alias of a variant gives the same identifier as its name.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::fmt::{self, Display};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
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
    /// The hash of the identifier that the type has read for the renamed entry.
    static IDENTIFIER: Cell<Option<u64>> = const { Cell::new(None) };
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
    /// The identifiers that the enum of a schema has for names.
    identifiers: HashMap<Name<'a>, Option<u64>>,
    probes: usize,
}

/// The place of a variant's name in a request.
#[derive(Clone, Copy)]
pub(super) enum Tag<'a> {
    /// This text.
    Text(&'a Value),
    /// The key of this entry.
    KeyOf(&'a Value),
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

    /// Returns a number for the variant that a name at this place denotes. It is `None` within a flattened, tagged or untagged type,
    /// where serde reads the name from a copy.
    pub(super) fn identify(
        &mut self,
        schema: &Value,
        (tag, name): (Tag<'a>, &'a str),
        request: &Value,
        read: Reader,
    ) -> Result<Option<u64>, TooComplex> {
        if let Some(known) = self.identifiers.get(&(place(schema), name)) {
            return Ok(*known);
        }
        self.count_probe()?;
        let _ = read(Doubled { value: request, entries: None, renamed: Some((tag, name)) });
        DUPLICATES.take();
        Ok(*self.identifiers.entry((place(schema), name)).or_insert_with(|| IDENTIFIER.take()))
    }

    fn count_probe(&mut self) -> Result<(), TooComplex> {
        self.probes += 1;
        if self.probes > MAX_PROBES { Err(TooComplex) } else { Ok(()) }
    }

    fn probe(&mut self, names: &[(Name<'a>, Vec<Place>)], request: &Value, read: Reader) -> Result<(), TooComplex> {
        self.count_probe()?;
        let entries = names.iter().flat_map(|(_, entries)| entries).copied().collect();
        let result = read(Doubled { value: request, entries: Some(&entries), renamed: None });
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

/// A part of a request, in which some entries appear twice, or a variant has another name.
#[derive(Clone, Copy)]
pub(super) struct Doubled<'a> {
    value: &'a Value,
    entries: Option<&'a HashSet<Place>>,
    renamed: Option<(Tag<'a>, &'a str)>,
}

impl<'a> Doubled<'a> {
    fn of(self, map: &'a Map<String, Value>) -> impl de::MapAccess<'a, Error = Stop> {
        MapDeserializer::new(map.iter().flat_map(move |(name, value)| {
            // Copies within a copy would grow exponentially.
            let copy = self.entries.filter(|entries| entries.contains(&place(value))).map(|_| Self {
                value,
                entries: None,
                ..self
            });
            let key = match self.renamed {
                Some((Tag::KeyOf(entry), name)) if ptr::eq(entry, value) => Key { name, is_renamed: true },
                _ => Key { name, is_renamed: false },
            };
            iter::once(Self { value, ..self }).chain(copy).map(move |value| (key, value))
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

    fn deserialize_identifier<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Stop> {
        match self.renamed {
            Some((Tag::Text(text), name)) if ptr::eq(text, self.value) => {
                Key { name, is_renamed: true }.deserialize_identifier(visitor)
            }
            _ => self.deserialize_any(visitor),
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
        if let Some((Tag::Text(text), name)) = self.renamed
            && ptr::eq(text, self.value)
        {
            let tag = MapDeserializer::new(iter::once((Key { name, is_renamed: true }, ())));
            return visitor.visit_enum(MapAccessDeserializer::new(tag));
        }
        match self.value {
            Value::Object(map) => visitor.visit_enum(MapAccessDeserializer::new(self.of(map))),
            plain => plain.deserialize_enum(name, variants, visitor).map_err(|_| Stop),
        }
    }

    forward_to_deserialize_any! {
        <V: Visitor<'a>> bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map struct ignored_any
    }
}

impl<'a> IntoDeserializer<'a, Stop> for Doubled<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// The name of an entry. That of a map may also be a number.
#[derive(Clone, Copy)]
struct Key<'a> {
    name: &'a str,
    is_renamed: bool,
}

macro_rules! parse_key {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Stop> {
            serde_json::Deserializer::from_str(self.name).$method(visitor).map_err(|_| Stop)
        }
    )*};
}

impl<'a> Deserializer<'a> for Key<'a> {
    type Error = Stop;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_borrowed_str(self.name)
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(self, _: &str, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'a>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_enum(BorrowedStrDeserializer::new(self.name))
    }

    fn deserialize_identifier<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Stop> {
        let identifier = visitor.visit_borrowed_str(self.name)?;
        if self.is_renamed {
            IDENTIFIER.set(Some(BuildHasherDefault::<DefaultHasher>::new().hash_one(mem::discriminant(&identifier))));
        }
        Ok(identifier)
    }

    parse_key! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 deserialize_u8 deserialize_u16
        deserialize_u32 deserialize_u64 deserialize_u128
    }

    forward_to_deserialize_any! {
        <V: Visitor<'a>> f32 f64 char str string bytes byte_buf option unit unit_struct seq tuple tuple_struct map struct
        ignored_any
    }
}

impl<'a> IntoDeserializer<'a, Stop> for Key<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
