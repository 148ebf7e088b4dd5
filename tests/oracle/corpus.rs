//! Types with every attribute of serde, and types of other crates. Their names overlap, so that many read each other.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use uuid::Uuid;

use crate::Exception::{Alias, CompactForm, NumberKeys, Other};
use crate::{Case, case};

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Clone, Debug, Serialize, Deserialize)] $item)* };
}

types! {
    struct Plain { a: u32, b: String }
    struct Swapped { b: String, a: i64 }
    struct Optional { c: Option<u8>, a: Option<u32>, b: Option<String> }
    struct Replaced { a: u32, other_name: Option<String> }
    struct Defaults { #[serde(default = "seven")] c: Option<u8>, a: u32, #[serde(default)] b: String }
    #[derive(Default)]
    #[serde(default, expecting = "settings")]
    struct AllDefaults { a: f64, d: Vec<u8> }
    #[serde(deny_unknown_fields)]
    struct Closed { a: u32 }
    #[serde(rename = "Other", rename_all = "camelCase")]
    struct Renamed { #[serde(rename = "a")] first: u16, other_name: Option<String> }
    struct Aliased { #[serde(alias = "a")] z: u32, b: String }
    struct SkipIf { #[serde(default, skip_serializing_if = "String::is_empty")] b: String, a: u32 }
    #[expect(dead_code, reason = "`Debug` shows the field")]
    struct Skip { #[serde(skip)] b: String, a: u32 }
    #[expect(dead_code, reason = "`Debug` shows the field")]
    struct OneSided { #[serde(skip_deserializing)] a: u32, #[serde(default, skip_serializing)] b: String }
    struct Flat { c: Option<u8>, #[serde(flatten)] plain: Plain }
    struct Rest { a: u32, #[serde(flatten)] rest: BTreeMap<String, Value> }
    struct With { #[serde(with = "chrono::serde::ts_seconds_option")] c: Option<chrono::DateTime<chrono::Utc>>, a: u32 }
    struct Halves { #[serde(serialize_with = "u32::serialize", deserialize_with = "from_signed")] a: u32 }
    #[serde(tag = "type", rename = "B")]
    struct TaggedStruct { a: u32 }
    #[serde(transparent, bound = "T: Serialize + serde::de::DeserializeOwned")]
    struct Transparent<T> { inner: T }
    struct Remote(#[serde(with = "SecretDef")] Secret);
    struct Pair(u32, String);
    struct Longer(u32, String, #[serde(default)] bool);
    struct Entry { key: String, value: u32 }
    struct Tree { a: u32, #[serde(default)] children: Vec<Self> }
    struct Marker;
    #[serde(try_from = "i64")]
    struct Cents(u64);
    #[serde(from = "String", into = "String")]
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    struct Touchy(String);
    struct Guarded { b: Touchy, #[serde(deserialize_with = "Option::deserialize")] c: Option<u8>, #[serde(default)] a: u32 }
    struct Id(u32);
    struct NullAsDefault { #[serde(deserialize_with = "or_default")] a: u32, #[serde(deserialize_with = "or_default")] b: String }

    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Level { A, B }
    enum External { A, B { a: u32 }, C(u32, String), D(Plain) }
    enum Reordered { D(Swapped), E, C(i64, String), B { c: Option<u8>, a: u64 }, A }
    #[serde(rename_all = "lowercase", rename_all_fields = "UPPERCASE")]
    enum Lower { A(u32), B { a: u32 } }
    enum Merged { #[serde(alias = "A", alias = "B")] E }
    enum Open { A, #[serde(other)] E }
    #[expect(dead_code, reason = "it shifts the later variants")]
    enum Gap { A, #[serde(skip)] Hidden, B, E }
    #[serde(tag = "type")]
    enum Internal { A, B { a: u32 }, D(Plain), F { id: Uuid, ip: IpAddr, data: distribute::Bytes, ratio: f32 } }
    #[serde(tag = "type", content = "a")]
    enum Adjacent { A, B(u32), C(u32, String), D { a: Level } }
    #[serde(untagged)]
    enum Untagged { Number(u32), Text(String), Struct(Plain), List(Vec<u32>), Nothing }
    enum Partly { A, B { a: u32 }, #[serde(untagged)] Text(String) }
}

fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(format: D) -> Result<T, D::Error> {
    Option::deserialize(format).map(Option::unwrap_or_default)
}

fn seven() -> Option<u8> {
    Some(7)
}

fn from_signed<'de, D: Deserializer<'de>>(format: D) -> Result<u32, D::Error> {
    i64::deserialize(format)?.try_into().map_err(serde::de::Error::custom)
}

impl TryFrom<i64> for Cents {
    type Error = std::num::TryFromIntError;

    fn try_from(cents: i64) -> Result<Self, Self::Error> {
        cents.try_into().map(Self)
    }
}

/// Ends a program with `panic = "abort"` that invents a value for it.
impl From<String> for Touchy {
    fn from(text: String) -> Self {
        assert!(crate::HAS_SHAPES.get(), "an invented value has reached a conversion");
        Self(text)
    }
}

impl From<Touchy> for String {
    fn from(touchy: Touchy) -> Self {
        touchy.0
    }
}

#[derive(Clone, Debug)]
struct Secret(u32);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Secret")]
struct SecretDef {
    #[serde(getter = "reveal")]
    a: u32,
}

fn reveal(secret: &Secret) -> u32 {
    secret.0
}

impl From<SecretDef> for Secret {
    fn from(def: SecretDef) -> Self {
        Self(def.a)
    }
}

/// Has a decoder that was written for JSON, and accepts no sequence.
#[derive(Debug, Default, Serialize)]
struct ByHand {
    a: u32,
}

impl<'de> Deserialize<'de> for ByHand {
    fn deserialize<D: Deserializer<'de>>(format: D) -> Result<Self, D::Error> {
        format.deserialize_struct("ByHand", &["a"], Self::default())
    }
}

impl<'de> Visitor<'de> for ByHand {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        #[derive(Deserialize)]
        #[serde(field_identifier, rename_all = "lowercase")]
        enum Field {
            A,
            #[serde(other)]
            Unknown,
        }
        while let Some(field) = map.next_key()? {
            match field {
                Field::A => self.a = map.next_value()?,
                Field::Unknown => _ = map.next_value::<serde::de::IgnoredAny>()?,
            }
        }
        Ok(self)
    }
}

/// Each case has templates of JSON, which `|` separates. `main.rs` has their placeholders.
pub(crate) fn cases() -> Vec<Case> {
    let fields = "{'a':$n,'b':$s} | {'a':$n,'b':$s,'c':$n,'d':[$n],'other_name':$s,'otherName':$s} | {'a':$n} | {}";
    let variants = "'A' | 'B' | 'E' | {'B':{'a':$n,'c':$n}} | {'C':[$n,$s]} | {'D':{'a':$n,'b':$s}} | $s";
    let anything = "null | true | $n | $f | $s | [$n,$n] | {'a':$n,'b':$s} | {'B':{'a':$n}} | [{'a':[null]}]";
    vec![
        case::<bool>("true | false"),
        case::<u8>("$n"),
        case::<i64>("$n"),
        case::<u128>("$n"),
        case::<f32>("$f"),
        case::<f64>("$f"),
        case::<char>("$s"),
        case::<String>(r"$s | $s | $u | '::1' | '\u0001\t\''"),
        case::<Marker>("null"),
        case::<Option<u32>>("null | $n"),
        case::<Option<Option<u32>>>("null | $n"),
        case::<Vec<u8>>("[] | [$n] | [$n,$n]"),
        case::<[u32; 2]>("[$n,$n]"),
        case::<BTreeSet<String>>("[] | [$s,$s]"),
        case::<distribute::Bytes>("[] | [$n,$n]").except(CompactForm),
        case::<BTreeMap<String, u32>>("{} | {'a':$n} | {$s:$n,$s:$n}"),
        case::<BTreeMap<u32, u32>>("{} | {'$n':$n}").except(NumberKeys),
        case::<BTreeMap<Level, i64>>("{'A':$n,'B':$n}"),
        case::<Vec<(String, u32)>>("[] | [[$s,$n]]"),
        case::<Vec<Entry>>("[] | [{'key':$s,'value':$n}]"),
        case::<Duration>("{'secs':$n,'nanos':$n}"),
        case::<SystemTime>("{'secs_since_epoch':$n,'nanos_since_epoch':$n}"),
        case::<Result<(), String>>("{'Ok':null} | {'Err':$s}"),
        case::<Plain>(fields),
        case::<Swapped>(fields),
        case::<Optional>(fields),
        case::<Replaced>(fields),
        case::<Defaults>(fields),
        case::<AllDefaults>(fields),
        case::<Closed>(fields),
        case::<Renamed>(fields),
        case::<Aliased>(fields).except(Alias),
        case::<SkipIf>(fields),
        case::<Skip>(fields),
        case::<OneSided>(fields),
        case::<Flat>(fields),
        case::<Rest>(fields),
        case::<With>(fields),
        case::<Halves>(fields),
        case::<TaggedStruct>(fields),
        case::<Transparent<Option<Box<Plain>>>>("null | {'a':$n,'b':$s}"),
        case::<Remote>(fields),
        case::<ByHand>(fields),
        case::<Guarded>(fields),
        case::<Tree>("{'a':$n,'children':[{'a':$n,'children':[{'a':$n}]}]}"),
        case::<Pair>("[$n,$s]"),
        case::<Longer>("[$n,$s,true]"),
        case::<Cents>("$n"),
        case::<(Id, Plain)>("[$n,{'a':$n,'b':$s}]"),
        case::<(Id, Swapped)>("[$n,{'a':$n,'b':$s}]"),
        case::<BTreeMap<Touchy, Plain>>("{$s:{'a':$n,'b':$s}}"),
        case::<BTreeMap<Touchy, Swapped>>("{$s:{'a':$n,'b':$s}}"),
        case::<Level>(variants),
        case::<External>(variants),
        case::<Reordered>(variants),
        case::<Lower>("{'a':$n} | {'b':{'A':$n}}"),
        case::<Merged>(variants).except(Alias),
        case::<Open>(variants).except(Other),
        case::<Gap>(variants),
        case::<Partly>(variants),
        case::<Internal>(
            "{'type':$s,'a':$n} | {'type':'D','a':$n,'b':$s} | {'type':'F','id':$u,'ip':'::1','data':[1],'ratio':$f}",
        ),
        case::<Adjacent>("{'type':'A'} | {'type':'B','a':$n} | {'type':'C','a':[$n,$s]} | {'type':'D','a':{'a':'B'}}"),
        case::<Untagged>(anything),
        case::<Value>(anything),
        case::<Box<RawValue>>(anything),
        case::<Box<RawValue>>(r"{ 'a' : $n , 'b' : '\ud83d\ude00\u00e9\n\b\\\'' } | [ ] | { } | -0 | 1e3 | $u"),
        case::<(Box<RawValue>, Box<RawValue>)>("[$n,$s] | [$n,{'a':$n,'b':$s}]"),
        case::<Box<RawValue>>("[ 1.10 , { 'a': [ 0.12345678901234567890123 ] } ] | 18446744073709551616"),
        case::<NullAsDefault>("{'a':0,'b':''} | {'a':$n,'b':$s}"),
        case::<Vec<Option<Flat>>>("[] | [null] | [null,{'a':$n,'b':$s}]"),
        case::<IpAddr>("'::1' | '10.0.0.$n'").except(CompactForm),
        case::<Uuid>("$u").except(CompactForm),
        case::<BTreeMap<Uuid, Plain>>("{$u:{'a':$n,'b':$s}}").except(CompactForm),
        case::<BTreeMap<Uuid, Swapped>>("{$u:{'a':$n,'b':$s}}").except(CompactForm),
        case::<chrono::DateTime<chrono::Utc>>("'2026-01-02T03:04:05.$nZ'"),
        case::<BTreeMap<chrono::NaiveDateTime, u32>>("{'2026-01-02T03:04:05.$n':$n}"),
        case::<BTreeMap<chrono::NaiveDateTime, i64>>("{'2026-01-02T03:04:05.$n':$n}"),
        case::<time::OffsetDateTime>("'2026-01-02 03:04:05.$n +01:00:00'").except(CompactForm),
        case::<rust_decimal::Decimal>("'$n.50' | '$n'"),
        case::<url::Url>("'https://example.com/$n'"),
        case::<indexmap::IndexMap<String, Value>>("{'b':$s,'a':$n}"),
    ]
}
