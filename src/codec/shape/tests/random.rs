//! Random pairs of types: a view gives the right value by name, or an error.

use fastrand::Rng;
use proptest::prelude::*;
use serde::de::{self, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};

use super::*;

#[derive(Clone, Debug, PartialEq)]
enum Type {
    Scalar(Scalar),
    Option(Box<Self>),
    List(Box<Self>),
    Tuple(Vec<Self>),
    Struct(Vec<Named>),
    Enum(Vec<Named>),
}

/// A field or variant. An edit keeps its id.
#[derive(Clone, Debug, PartialEq)]
struct Named {
    id: u32,
    name: String,
    ty: Type,
}

#[derive(Clone, Debug, PartialEq)]
enum Value {
    Integer(i128),
    Text(String),
    Option(Option<Box<Self>>),
    /// A list or a tuple.
    Parts(Vec<Self>),
    /// Fields by their ids.
    Struct(BTreeMap<u32, Self>),
    Variant(u32, Box<Self>),
}

const SCALARS: [Scalar; 8] =
    [Scalar::Bool, Scalar::String, Scalar::U8, Scalar::U16, Scalar::U64, Scalar::I8, Scalar::I32, Scalar::I64];

fn random_type(random: &mut Rng, depth: u32) -> Type {
    let len = random.usize(1..5);
    match random.u8(..if depth == 0 { 1 } else { 8 }) {
        0 | 1 => Type::Scalar(SCALARS[random.usize(..SCALARS.len())]),
        2 => Type::Option(Box::new(random_type(random, depth - 1))),
        3 => Type::List(Box::new(random_type(random, depth - 1))),
        4 => Type::Tuple((0..len).map(|_| random_type(random, depth - 1)).collect()),
        5 => Type::Enum((0..len).map(|_| random_member(random, depth - 1)).collect()),
        _ => Type::Struct((0..len).map(|_| random_member(random, depth - 1)).collect()),
    }
}

fn random_member(random: &mut Rng, depth: u32) -> Named {
    let id = random.u32(..);
    Named { id, name: format!("m{id}"), ty: random_type(random, depth) }
}

/// Changes a type at any depth. Safe edits keep all values readable. The edits leave out the cases that the
/// documentation of `Message` lists as misread.
fn edit(ty: &mut Type, random: &mut Rng, is_safe: bool) {
    let is_struct = matches!(ty, Type::Struct(_));
    match ty {
        Type::Scalar(scalar) => match SCALARS[random.usize(..SCALARS.len())] {
            other if random.u8(..4) == 0 && (!is_safe || scalar.fits_into(other)) => *scalar = other,
            _ if random.u8(..8) == 0 => *ty = Type::Option(Box::new(ty.clone())),
            _ => {}
        },
        // `Some(None)` and `None` would both be right for a new option within an option.
        Type::Option(inner) if matches!(**inner, Type::Scalar(_) | Type::Option(_)) => {}
        Type::Option(inner) | Type::List(inner) => edit(inner, random, is_safe),
        Type::Tuple(parts) => parts.iter_mut().for_each(|part| edit(part, random, is_safe)),
        Type::Struct(members) | Type::Enum(members) if random.u8(..4) == 0 => {
            let at = random.usize(..members.len());
            members[at].name.push_str("_renamed");
            members.iter_mut().skip(at + 1).for_each(|member| edit(&mut member.ty, random, is_safe));
        }
        Type::Struct(members) | Type::Enum(members) => {
            members.iter_mut().for_each(|member| edit(&mut member.ty, random, is_safe));
            if random.bool() {
                random.shuffle(members);
            }
            for _ in 0..random.u8(..3) {
                let mut added = random_member(random, 1);
                if is_struct && (is_safe || random.u8(..4) > 0) {
                    added.ty = Type::Option(Box::new(added.ty));
                }
                members.insert(random.usize(..=members.len()), added);
            }
        }
    }
}

fn shape(ty: &Type) -> Shape {
    fn add(parts: &mut Vec<Part>, ty: &Type) -> PartId {
        let id = parts.len();
        parts.push(Part::Hole);
        let mut members = |all: &[Named]| {
            all.iter().map(|it| Member { names: vec![it.name.clone()], part: add(parts, &it.ty) }).collect()
        };
        parts[id] = match ty {
            Type::Scalar(scalar) => Part::Scalar(*scalar),
            Type::Struct(fields) => Part::Struct(members(fields)),
            Type::Enum(variants) => Part::Enum { variants: members(variants), other: None },
            Type::Option(inner) => Part::Option(add(parts, inner)),
            Type::List(element) => Part::List(add(parts, element)),
            Type::Tuple(all) => Part::Tuple(all.iter().map(|part| add(parts, part)).collect()),
        };
        id
    }
    let mut parts = Vec::new();
    add(&mut parts, ty);
    Shape { parts, arguments: None, notes: BTreeSet::new() }
}

/// Appends the encoding of a random value.
fn write(ty: &Type, random: &mut Rng, out: &mut Vec<u8>) {
    let number = random.i64(..) >> random.u32(..64);
    match ty {
        Type::Scalar(scalar) => out.extend(match scalar {
            Scalar::Bool => encoded(&random.bool()),
            Scalar::String => encoded(&number.to_string()),
            Scalar::U8 | Scalar::I8 => encoded(&(number as u8)),
            Scalar::U16 => encoded(&(number as u16)),
            Scalar::U64 => encoded(&(number as u64)),
            Scalar::I32 => encoded(&(number as i32)),
            _ => encoded(&number),
        }),
        Type::Option(inner) | Type::List(inner) => {
            let len = random.u8(..if matches!(ty, Type::List(_)) { 4 } else { 2 });
            out.push(len);
            (0..len).for_each(|_| write(inner, random, out));
        }
        Type::Tuple(parts) => parts.iter().for_each(|part| write(part, random, out)),
        Type::Struct(fields) => fields.iter().for_each(|field| write(&field.ty, random, out)),
        Type::Enum(variants) => {
            let number = random.usize(..variants.len());
            out.push(number as u8);
            write(&variants[number].ty, random, out);
        }
    }
}

/// Reads a value as derived code would.
impl<'de> DeserializeSeed<'de> for &Type {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, format: D) -> Result<Value, D::Error> {
        const NAMES: &[&str] = &[""; 8];
        match self {
            Type::Scalar(Scalar::String) => String::deserialize(format).map(Value::Text),
            Type::Scalar(scalar) => Ok(Value::Integer(match scalar {
                Scalar::Bool => bool::deserialize(format)?.into(),
                Scalar::U8 => u8::deserialize(format)?.into(),
                Scalar::U16 => u16::deserialize(format)?.into(),
                Scalar::U64 => u64::deserialize(format)?.into(),
                Scalar::I8 => i8::deserialize(format)?.into(),
                Scalar::I32 => i32::deserialize(format)?.into(),
                _ => i64::deserialize(format)?.into(),
            })),
            Type::Option(_) => format.deserialize_option(self),
            Type::List(_) => format.deserialize_seq(self),
            Type::Tuple(parts) => format.deserialize_tuple(parts.len(), self),
            Type::Struct(fields) => format.deserialize_struct("", &NAMES[..fields.len()], self),
            Type::Enum(_) => format.deserialize_enum("", NAMES, self),
        }
    }
}

impl<'de> Visitor<'de> for &Type {
    type Value = Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self:?}")
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Option(None))
    }

    fn visit_some<D: Deserializer<'de>>(self, format: D) -> Result<Value, D::Error> {
        let Type::Option(inner) = self else { unreachable!() };
        Ok(Value::Option(Some(Box::new(inner.deserialize(format)?))))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        if let Type::List(element) = self {
            let elements = std::iter::from_fn(|| access.next_element_seed(&**element).transpose());
            return elements.collect::<Result<_, _>>().map(Value::Parts);
        }
        let mut next = |ty: &Type| access.next_element_seed(ty)?.ok_or_else(|| de::Error::invalid_length(0, &self));
        match self {
            Type::Tuple(parts) => parts.iter().map(next).collect::<Result<_, _>>().map(Value::Parts),
            Type::Struct(all) => {
                all.iter().map(|it| Ok((it.id, next(&it.ty)?))).collect::<Result<_, _>>().map(Value::Struct)
            }
            _ => unreachable!(),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let Type::Struct(fields) = self else { unreachable!() };
        let options = fields.iter().filter(|field| matches!(field.ty, Type::Option(_)));
        let mut values: BTreeMap<_, _> = options.map(|field| (field.id, Value::Option(None))).collect();
        while let Some(name) = access.next_key::<&str>()? {
            match fields.iter().find(|field| field.name == name) {
                Some(field) => _ = values.insert(field.id, access.next_value_seed(&field.ty)?),
                None => _ = access.next_value::<de::IgnoredAny>()?,
            }
        }
        if values.len() == fields.len() { Ok(Value::Struct(values)) } else { Err(de::Error::missing_field("any")) }
    }

    fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<Value, A::Error> {
        let Type::Enum(variants) = self else { unreachable!() };
        let (number, content) = access.variant::<usize>()?;
        let variant = variants.get(number).ok_or_else(|| de::Error::unknown_variant("", &[]))?;
        Ok(Value::Variant(variant.id, Box::new(content.newtype_variant_seed(&variant.ty)?)))
    }
}

/// Decodes a value with bincode.
fn read_all(ty: &Type, body: &[u8]) -> Option<Value> {
    let (value, used) =
        bincode::serde::seed_decode_from_slice(ty, body, bincode::config::standard().with_limit::<65536>()).ok()?;
    (used == body.len()).then_some(value)
}

fn view(plan: &Plan, ty: &Type, body: &[u8]) -> Result<Value, CodecError> {
    /// Starts the whole value, and reads nothing.
    struct Start;
    impl<'de> Deserialize<'de> for Start {
        fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
            Ok(Self)
        }
    }
    let mut value = None;
    read(Some(plan), Format::Compact, body, &mut |cold| {
        cold.read::<Start>()?;
        ty.deserialize(cold).map(|read| value = Some(read))
    })?;
    Ok(value.unwrap())
}

fn agrees(sent: &Value, read: &Value) -> bool {
    match (sent, read) {
        (Value::Option(Some(sent)), Value::Option(Some(read))) => agrees(sent, read),
        (Value::Option(Some(sent)), read) if !matches!(read, Value::Option(_)) => agrees(sent, read),
        (Value::Option(_), _) => sent == read,
        (_, Value::Option(Some(read))) => agrees(sent, read),
        (Value::Parts(sent), Value::Parts(read)) => {
            sent.len() == read.len() && sent.iter().zip(read).all(|(sent, read)| agrees(sent, read))
        }
        (Value::Struct(sent), Value::Struct(read)) => read
            .iter()
            .all(|(id, read)| sent.get(id).map_or_else(|| *read == Value::Option(None), |sent| agrees(sent, read))),
        (Value::Variant(sent_id, sent), Value::Variant(id, read)) => sent_id == id && agrees(sent, read),
        _ => sent == read,
    }
}

/// Sends random values. Returns each one with the result of the reader.
fn exchange(writer: &Type, reader: &Type, random: &mut Rng) -> Vec<(Value, Result<Value, CodecError>)> {
    let plan = plan(shape(writer), &shape(reader)).unwrap();
    let send = |_| {
        let mut body = Vec::new();
        write(writer, random, &mut body);
        let read = view(&plan, reader, &body);
        if plan.is_positional {
            assert_eq!(read_all(reader, &body), read.clone().ok(), "{writer:?} as {reader:?}");
        }
        // The decoder rejects a list that is no string, or too long for an option.
        let is_refused =
            matches!(&read, Err(CodecError::Mismatch { reason, .. }) if reason != "expected fewer elements");
        assert!(!is_refused || plan.faults(Scope::All).next().is_some(), "{writer:?} as {reader:?}");
        (read_all(writer, &body).unwrap(), read)
    };
    (0..8).map(send).collect()
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn edited_type_gives_the_right_value_or_an_error(seed: u64) {
        let random = &mut Rng::with_seed(seed);
        for is_safe in [true, false].repeat(10) {
            let old = random_type(random, 4);
            let mut new = old.clone();
            edit(&mut new, random, is_safe);
            for (writer, reader, must_read) in [(&old, &new, is_safe), (&new, &old, false)] {
                for (sent, read) in exchange(writer, reader, random) {
                    let is_right = match &read {
                        Ok(read) => agrees(&sent, read),
                        Err(error) => !must_read && matches!(error, CodecError::Mismatch { .. }),
                    };
                    prop_assert!(is_right, "{sent:?} became {read:?}: {writer:?} as {reader:?}");
                }
            }
        }
    }

    /// `exchange` compares the view with the plan's other answers.
    #[test]
    fn unrelated_types_give_a_value_of_the_reader_or_an_error(seed: u64) {
        let random = &mut Rng::with_seed(seed);
        for _ in 0..20 {
            let (writer, reader) = (random_type(random, 2), random_type(random, 2));
            // The decoder rejects a list that is no string, or too long for an option.
            let has_list = format!("{writer:?}").contains("List(");
            for (_, read) in exchange(&writer, &reader, random) {
                prop_assert!(has_list || matches!(read, Ok(_) | Err(CodecError::Mismatch { .. })), "{writer:?} as {reader:?}");
            }
        }
    }

    #[test]
    fn text_of_a_shape_is_read_again(seed: u64) {
        let text = text_of(&shape(&random_type(&mut Rng::with_seed(seed), 4)));
        let lines = text::lines(&text);
        prop_assert_eq!(Shape::read(&lines[0], &lines).map(|shape| text_of(&shape)), Ok(text.clone()));
    }
}
