//! The cold encoder: one `Serializer` that passes the parts of a value to any [`Sink`].

use serde::ser::{self, Serialize, Serializer};

use super::stop::Stop;
use super::token::{Scalar, Token};

/// Part of a value. All events from `List` on are followed by their parts and an `End`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event<'a> {
    Scalar(Scalar, Token<'a>),
    None,
    Some,
    /// Precedes the value of a field.
    Field(&'static str),
    End,
    List,
    Map,
    Tuple,
    /// Has the name of the type, or none for the fields of a variant.
    Struct(&'static str),
    UnitVariant(&'static str),
    Variant(&'static str),
}

pub(super) trait Sink {
    fn put(&mut self, event: Event<'_>) -> Result<(), Stop>;

    fn is_human_readable(&self) -> bool;

    // If a sink inlines `put`, each of these methods keeps only the code for its frequent event.

    fn put_field(&mut self, name: &'static str) -> Result<(), Stop> {
        self.put(Event::Field(name))
    }

    fn put_text(&mut self, text: &str) -> Result<(), Stop> {
        self.put(Event::Scalar(Scalar::String, Token::Text(text)))
    }

    fn put_unsigned(&mut self, scalar: Scalar, number: u64) -> Result<(), Stop> {
        self.put(Event::Scalar(scalar, Token::Unsigned(number.into())))
    }

    fn put_end(&mut self) -> Result<(), Stop> {
        self.put(Event::End)
    }
}

pub(super) struct Out<'a>(pub(super) &'a mut dyn Sink);

impl Out<'_> {
    fn open(&mut self, event: Event<'_>) -> Result<&mut Self, Stop> {
        self.0.put(event)?;
        Ok(self)
    }

    #[inline(never)]
    fn close(&mut self, values: usize) -> Result<(), Stop> {
        (0..values).try_for_each(|_| self.0.put_end())
    }
}

macro_rules! scalars {
    ($($method:ident $type:ty: $scalar:ident $token:ident,)*) => {$(
        #[inline(never)]
        fn $method(self, value: $type) -> Result<(), Stop> {
            self.0.put(Event::Scalar(Scalar::$scalar, Token::$token(value.into())))
        }
    )*};
}

macro_rules! unsigned {
    ($($method:ident $type:ty: $scalar:ident,)*) => {$(
        fn $method(self, value: $type) -> Result<(), Stop> {
            self.0.put_unsigned(Scalar::$scalar, value.into())
        }
    )*};
}

impl Serializer for &mut Out<'_> {
    type Ok = ();
    type Error = Stop;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    unsigned! {
        serialize_u8 u8: U8,
        serialize_u16 u16: U16,
        serialize_u32 u32: U32,
        serialize_u64 u64: U64,
    }

    scalars! {
        serialize_bool bool: Bool Bool,
        serialize_u128 u128: U128 Unsigned,
        serialize_i8 i8: I8 signed,
        serialize_i16 i16: I16 signed,
        serialize_i32 i32: I32 signed,
        serialize_i64 i64: I64 signed,
        serialize_i128 i128: I128 signed,
        serialize_f32 f32: F32 F32,
        serialize_f64 f64: F64 F64,
        serialize_bytes &[u8]: Bytes Bytes,
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }

    fn serialize_str(self, value: &str) -> Result<(), Stop> {
        self.0.put_text(value)
    }

    fn serialize_char(self, value: char) -> Result<(), Stop> {
        self.0.put(Event::Scalar(Scalar::Char, Token::Text(value.encode_utf8(&mut [0; 4]))))
    }

    fn serialize_none(self) -> Result<(), Stop> {
        self.0.put(Event::None)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Stop> {
        value.serialize(self.open(Event::Some)?)
    }

    fn serialize_unit(self) -> Result<(), Stop> {
        self.0.put(Event::Scalar(Scalar::Unit, Token::Null))
    }

    fn serialize_unit_struct(self, _: &str) -> Result<(), Stop> {
        self.serialize_unit()
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result<(), Stop> {
        value.serialize(self)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Stop> {
        self.open(Event::List)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, Stop> {
        self.open(Event::Map)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Stop> {
        self.open(Event::Tuple)
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self, Stop> {
        self.open(Event::Tuple)
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Self, Stop> {
        self.open(Event::Struct(name))
    }

    fn serialize_unit_variant(self, _: &str, _: u32, name: &'static str) -> Result<(), Stop> {
        self.open(Event::UnitVariant(name))?.close(1)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        name: &'static str,
        value: &T,
    ) -> Result<(), Stop> {
        value.serialize(self.open(Event::Variant(name))?)?;
        self.close(1)
    }

    fn serialize_tuple_variant(self, _: &str, _: u32, name: &'static str, _: usize) -> Result<Self, Stop> {
        self.open(Event::Variant(name))?.open(Event::Tuple)
    }

    fn serialize_struct_variant(self, _: &str, _: u32, name: &'static str, _: usize) -> Result<Self, Stop> {
        self.open(Event::Variant(name))?.open(Event::Struct(""))
    }
}

macro_rules! parts {
    ($($kind:ident closes $values:literal: $($method:ident($($name:ident)?)),*;)*) => {$(
        impl ser::$kind for &mut Out<'_> {
            type Ok = ();
            type Error = Stop;

            $(
                #[inline(never)]
                fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Result<(), Stop> {
                    $(self.0.put_field($name)?;)?
                    value.serialize(&mut **self)
                }
            )*

            fn end(self) -> Result<(), Stop> {
                self.close($values)
            }
        }
    )*};
}

parts! {
    SerializeSeq closes 1: serialize_element();
    SerializeTuple closes 1: serialize_element();
    SerializeTupleStruct closes 1: serialize_field();
    SerializeTupleVariant closes 2: serialize_field();
    SerializeMap closes 1: serialize_key(), serialize_value();
    SerializeStruct closes 1: serialize_field(name);
    SerializeStructVariant closes 2: serialize_field(name);
}
