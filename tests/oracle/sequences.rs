//! Sends random sequences of values in which one type has two readers. Each value must arrive as it does through serde_json,
//! which has no cache of checks.

use std::collections::BTreeMap;
use std::fmt::Debug;

use distribute::message::Envelope;
use fastrand::Rng;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use crate::{Root, random_json};

/// Has the same type twice. The second one is read as `R`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound(serialize = "T: Serialize", deserialize = "T: DeserializeOwned, R: Serialize + DeserializeOwned"))]
struct Line<T, R> {
    price: Holder<T>,
    #[serde(deserialize_with = "through::<_, _, Holder<R>>")]
    refund: Holder<T>,
    #[serde(skip)]
    _reader: std::marker::PhantomData<R>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Holder<T> {
    content: Option<T>,
}

fn through<'de, D: Deserializer<'de>, T: DeserializeOwned, R: Serialize + DeserializeOwned>(
    format: D,
) -> Result<T, D::Error> {
    serde_json::to_value(R::deserialize(format)?).and_then(serde_json::from_value).map_err(D::Error::custom)
}

#[derive(Debug, Serialize, Deserialize)]
enum Nest<T> {
    Leaf(T),
    List(Vec<Self>),
    Map(BTreeMap<String, Self>),
    Maybe(Option<Box<Self>>),
}

fn random_nest(templates: &str, random: &mut Rng) -> Value {
    let mut holder = || {
        let content: Value = serde_json::from_str(&random_json(templates, random)).unwrap();
        json!({ "content": random.bool().then_some(content) })
    };
    let leaf = json!({ "Leaf": { "price": holder(), "refund": holder() } });
    (0..random.u8(..5)).fold(leaf, |inner, _| match random.u8(..3) {
        0 => json!({ "List": [inner] }),
        1 => json!({ "Map": { "key": inner } }),
        _ => json!({ "Maybe": inner }),
    })
}

fn send<T: Serialize + DeserializeOwned + Debug + Send + 'static>(templates: &str, random: &mut Rng) {
    let mut sent = 0;
    for _ in 0..3000 {
        let Ok(value) = serde_json::from_value::<Nest<T>>(random_nest(templates, random)) else { continue };
        let root = Root { value, end: Some(77) };
        let read: Root<Nest<T>> = Envelope::new(&root).unwrap().decode().unwrap();
        assert_eq!(format!("{:?}", read.value), format!("{:?}", root.value));
        sent += 1;
    }
    assert!(sent >= 1000, "{templates} has too few values");
}

pub(crate) fn check(random: &mut Rng) {
    #[derive(Debug, Serialize, Deserialize)]
    enum Level {
        A,
        B,
    }
    #[derive(Debug, Serialize, Deserialize)]
    enum Reversed {
        B,
        A,
    }
    send::<Line<u32, i64>>("$n | 100", random);
    send::<Line<Vec<u8>, Vec<u32>>>("[] | [$n] | [251,1,1]", random);
    send::<Line<Level, Reversed>>("'A' | 'B'", random);
    send::<Line<(bool, String), Value>>("[true,$s]", random);
    send::<Line<BTreeMap<String, u32>, BTreeMap<String, Option<u32>>>>("{} | {$s:$n}", random);
}
