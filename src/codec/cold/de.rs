//! The traits of serde for the cold decoder. This code is compiled for each type of the user, so it only calls visitors.

use std::hash::Hash;
use std::mem::discriminant;

use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, IgnoredAny, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::source::{Names, Request, Want, type_of};
use super::{Cold, Variant, widen};
use crate::codec::guard;
use crate::codec::stop::Stop;
use crate::codec::token::{Scalar, Selector, Simple, Token};

/// Closes a value after its visitor.
macro_rules! closed {
    ($cold:expr, $visited:expr) => {{
        let visited = $visited;
        match $cold.close(visited.as_ref().err()) {
            Ok(()) => visited,
            Err(stop) => Err(stop),
        }
    }};
}

impl<'de> Cold<'_, 'de> {
    /// Reads a whole value.
    #[inline(never)]
    pub fn read<T: Deserialize<'de>>(&mut self) -> Result<T, Stop> {
        self.start_whole(type_of::<T>)?;
        T::deserialize(self)
    }

    /// Reads a whole value, and drops it.
    pub(in crate::codec) fn dry_run<T: Deserialize<'de>>(&mut self) -> Result<(), Stop> {
        self.read::<T>().map(drop)
    }

    fn part<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Stop> {
        match self.unchanged {
            Some(bytes) => self.unchanged_part(seed, bytes),
            None => seed.deserialize(self),
        }
    }

    #[inline(never)]
    fn unchanged_part<S: DeserializeSeed<'de>>(&mut self, seed: S, bytes: &'de [u8]) -> Result<S::Value, Stop> {
        match guard::read(seed, bytes, self.budget, self.levels) {
            Ok((value, len)) => {
                self.source().advance(len);
                Ok(value)
            }
            Err(error) => Err(self.on_hot_error(error)),
        }
    }

    fn selected<T>(&mut self, member: T) -> T {
        if self.name.is_none() {
            self.source().on_selected(&|hasher| discriminant(&member).hash(hasher));
        }
        member
    }

    fn elements<V: Visitor<'de>>(&mut self, request: &Request, visitor: V) -> Result<V::Value, Stop> {
        self.parts(request)?;
        closed!(self, visitor.visit_seq(Parts(self)))
    }

    fn fields<V: Visitor<'de>>(&mut self, request: &Request, visitor: V) -> Result<V::Value, Stop> {
        let is_map = self.parts(request)?;
        closed!(self, if is_map { visitor.visit_map(Parts(self)) } else { visitor.visit_seq(Parts(self)) })
    }
}

fn request<'de, V: Visitor<'de>>(want: Want, name: &'static str) -> Request {
    Request { want, name, visitor: Some(type_of::<V>), value: Some(type_of::<V::Value>) }
}

/// Visits a number or a `bool` with the method that serde_json uses.
fn visit_number<'de, V: Visitor<'de>>(token: Token<'_>, visitor: V) -> Result<V::Value, Stop> {
    match token {
        Token::Bool(flag) => visitor.visit_bool(flag),
        Token::Unsigned(wide) => match wide.try_into() {
            Ok(number) => visitor.visit_u64(number),
            Err(_) => visitor.visit_u128(wide),
        },
        Token::Negative(wide) => match wide.try_into() {
            Ok(number) => visitor.visit_i64(number),
            Err(_) => visitor.visit_i128(wide),
        },
        Token::F32(number) => visitor.visit_f32(number),
        Token::F64(number) => visitor.visit_f64(number),
        _ => Err(Stop::silent()),
    }
}

macro_rules! integers {
    ($($method:ident $scalar:ident $visit:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
            let token = self.number(Scalar::$scalar)?;
            let exact = match token {
                Token::Unsigned(number) => number.try_into().ok(),
                Token::Negative(number) => number.try_into().ok(),
                _ => None,
            };
            // Bincode calls the method of the requested type. serde_json does so only for 128 bits.
            match exact.filter(|exact| size_of_val(exact) == 16 || !self.is_readable()) {
                Some(exact) => visitor.$visit(exact),
                None => visit_number(token, visitor),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Cold<'_, 'de> {
    type Error = Stop;

    integers! {
        deserialize_u8 U8 visit_u8,
        deserialize_u16 U16 visit_u16,
        deserialize_u32 U32 visit_u32,
        deserialize_u64 U64 visit_u64,
        deserialize_u128 U128 visit_u128,
        deserialize_i8 I8 visit_i8,
        deserialize_i16 I16 visit_i16,
        deserialize_i32 I32 visit_i32,
        deserialize_i64 I64 visit_i64,
        deserialize_i128 I128 visit_i128,
    }

    fn is_human_readable(&self) -> bool {
        self.is_readable()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_bool(self.number(Scalar::Bool)? == Token::Bool(true))
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        visit_number(self.number(Scalar::F32)?, visitor)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        visit_number(self.number(Scalar::F64)?, visitor)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let text = self.text(Want::Scalar(Scalar::Char))?;
        match text.parse() {
            Ok(letter) => visitor.visit_char(letter),
            Err(_) => visitor.visit_borrowed_str(text),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_borrowed_str(self.text(Want::Scalar(Scalar::String))?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_str(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let name = if let Some(name) = self.name { name } else { self.text(Want::Identifier)? };
        visitor.visit_borrowed_str(name)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let want = Want::Scalar(Scalar::Bytes);
        match self.enter(&Request { visitor: Some(type_of::<V>), ..want.into() })? {
            Token::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            Token::Text(text) if self.is_readable() => visitor.visit_borrowed_bytes(text.as_bytes()),
            Token::List => closed!(self, visitor.visit_seq(Parts(self))),
            token => Err(self.unexpected(want, token)),
        }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        match self.take_simple(size_of::<V::Value>()) {
            Some(Simple::Text(text)) => return visitor.visit_borrowed_str(text),
            Some(Simple::Unsigned(number)) => return visitor.visit_u64(number),
            None => {}
        }
        let request = &const { Request { want: Want::Any, name: "", visitor: None, value: Some(type_of::<V::Value>) } };
        match self.enter(request)? {
            Token::Null => visitor.visit_unit(),
            Token::Some => visitor.visit_some(self),
            Token::Text(text) => visitor.visit_borrowed_str(text),
            Token::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            Token::List => closed!(self, visitor.visit_seq(Parts(self))),
            Token::Map => closed!(self, visitor.visit_map(Parts(self))),
            Token::F32(number) => visit_number(widen(number), visitor),
            token => visit_number(token, visitor),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_any(IgnoredAny)?;
        visitor.visit_unit()
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.unit(&Want::Scalar(Scalar::Unit).into())?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Stop> {
        self.unit(&request::<V>(Want::Scalar(Scalar::Unit), name))?;
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        if self.option(&request::<V>(Want::Option, ""))? { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Stop> {
        match self.newtype(&request::<V>(Want::Newtype, name))? {
            Token::Some => visitor.visit_newtype_struct(self),
            Token::List => closed!(self, visitor.visit_seq(Parts(self))),
            Token::Map => closed!(self, visitor.visit_map(Parts(self))),
            token => Err(self.unexpected(Want::Map, token)),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.elements(&request::<V>(Want::List, ""), visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Stop> {
        self.elements(&request::<V>(Want::Tuple(len), ""), visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.elements(&request::<V>(Want::Tuple(len), name), visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.parts(&request::<V>(Want::Map, ""))?;
        closed!(self, visitor.visit_map(Parts(self)))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        names: Names,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.fields(&request::<V>(Want::Struct(names), name), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, name: &'static str, names: Names, visitor: V) -> Result<V::Value, Stop> {
        let variant = self.variant(&request::<V>(Want::Enum(names), name))?;
        let visited = visitor.visit_enum(Content { cold: self, variant });
        if variant.is_open { closed!(self, visited) } else { visited }
    }
}

/// Elements, entries or fields of the innermost open value.
struct Parts<'c, 'a, 'de>(&'c mut Cold<'a, 'de>);

impl<'de> SeqAccess<'de> for Parts<'_, '_, 'de> {
    type Error = Stop;

    #[inline(never)]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Stop> {
        if self.0.next_element(type_of::<S::Value>)? { self.0.part(seed).map(Some) } else { Ok(None) }
    }
}

impl<'de> MapAccess<'de> for Parts<'_, '_, 'de> {
    type Error = Stop;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Stop> {
        if !self.0.next_key(type_of::<S::Value>)? {
            return Ok(None);
        }
        let key = seed.deserialize(&mut *self.0)?;
        Ok(Some(self.0.selected(key)))
    }

    #[inline(never)]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Stop> {
        self.0.after_key(type_of::<S::Value>)?;
        self.0.part(seed)
    }

    /// Maps ask for whole entries, so a tracer reaches the value without inventing a key.
    fn next_entry_seed<K, V>(&mut self, key: K, value: V) -> Result<Option<(K::Value, V::Value)>, Stop>
    where
        K: DeserializeSeed<'de>,
        V: DeserializeSeed<'de>,
    {
        if self.0.source().skips_key() {
            self.next_value_seed(value)?;
            return Err(Stop::silent());
        }
        let Some(key) = self.next_key_seed(key)? else { return Ok(None) };
        Ok(Some((key, self.next_value_seed(value)?)))
    }
}

/// A variant before its content.
struct Content<'c, 'a, 'de> {
    cold: &'c mut Cold<'a, 'de>,
    variant: Variant<'de>,
}

impl<'de> EnumAccess<'de> for Content<'_, '_, 'de> {
    type Error = Stop;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Stop> {
        let variant = seed.deserialize(self.variant.selector)?;
        Ok((self.cold.selected(variant), self))
    }
}

impl<'de> VariantAccess<'de> for Content<'_, '_, 'de> {
    type Error = Stop;

    fn unit_variant(self) -> Result<(), Stop> {
        if self.variant.is_open { self.newtype_variant() } else { Ok(()) }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Stop> {
        self.cold.start_content(self.variant, type_of::<S::Value>)?;
        self.cold.part(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Stop> {
        self.cold.start_content(self.variant, type_of::<V::Value>)?;
        self.cold.elements(&Request { value: None, ..request::<V>(Want::Tuple(len), "") }, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, names: Names, visitor: V) -> Result<V::Value, Stop> {
        self.cold.start_content(self.variant, type_of::<V::Value>)?;
        self.cold.fields(&Request { value: None, ..request::<V>(Want::Struct(names), "") }, visitor)
    }
}

impl<'de> Deserializer<'de> for Selector<'de> {
    type Error = Stop;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        match self {
            Self::Name(name) => visitor.visit_borrowed_str(name),
            Self::Number(number) => visitor.visit_u32(number),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}
