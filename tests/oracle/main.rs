//! Compares the library with serde_json: each type of a corpus reads random values of each other one.
//! `SEED` selects other values.
//!
//! This is a program, because tests cannot have `panic = "abort"`. `cargo full` runs it too.

mod corpus;
mod sequences;

use std::any::type_name;
use std::assert_matches;
use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Debug;

use distribute::Message;
use distribute::message::{Envelope, Shapes};
use fastrand::Rng;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Number of values of each type.
const VALUES: usize = 24;

thread_local! {
    /// Whether all types have been traced.
    static HAS_SHAPES: Cell<bool> = const { Cell::new(false) };
}

/// An entry of the section "Differences from serde_json" in the documentation of `Message`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Exception {
    CompactForm,
    NumberKeys,
    Alias,
    Other,
}

#[derive(Serialize, Deserialize)]
struct Root<T> {
    value: T,
    /// Without it, the value is a named body. After the value, it shows whether that has left bytes unread.
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<u8>,
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Message for Root<T> {
    const TAG: &'static str = "root";
    const VERSION: u32 = 1;

    fn tag() -> Cow<'static, str> {
        Self::TAG.into()
    }
}

/// A value in both formats.
struct Written {
    json: String,
    envelope: Envelope,
}

/// The `Debug` text of a value, or an error.
type Outcome = Result<String, String>;

struct Case {
    name: &'static str,
    templates: &'static str,
    exception: Option<Exception>,
    /// Returns `None` if the JSON is no value of the type.
    write: fn(&str, Option<u8>) -> Option<Written>,
    /// Returns the outcomes of serde_json and of the library.
    read: fn(&Written) -> (Outcome, Outcome),
}

fn case<T: Serialize + DeserializeOwned + Debug + Send + 'static>(templates: &'static str) -> Case {
    drop(Shapes::new().message::<Root<T>>());
    Case {
        name: type_name::<T>(),
        templates,
        exception: None,
        write: |json, end| {
            let root = Root::<T> { value: serde_json::from_str(json).ok()?, end };
            let envelope = Envelope::new(&root).unwrap_or_else(|error| panic!("{json}: {error}"));
            Some(Written { json: serde_json::to_string(&root.value).unwrap(), envelope })
        },
        read: |Written { json, envelope }| {
            let text = |value: T| format!("{value:?}");
            let read = envelope.decode::<Root<T>>().inspect(|root| assert_matches!(root.end, None | Some(77)));
            let expected = serde_json::from_str(json).map(text).map_err(|error| error.to_string());
            (expected, read.map(|root| text(root.value)).map_err(|error| error.to_string()))
        },
    }
}

impl Case {
    fn except(self, exception: Exception) -> Self {
        Self { exception: Some(exception), ..self }
    }
}

fn random_json(templates: &str, random: &mut Rng) -> String {
    let templates: Vec<_> = templates.split('|').collect();
    let mut pieces = random.choice(templates).unwrap().split('$');
    let mut json = pieces.next().unwrap().to_owned();
    for piece in pieces {
        let (placeholder, rest) = piece.split_at(1);
        json += &match placeholder {
            "n" if random.bool() => random.choice([0, 1, 101, 250, 251, 256]).unwrap().to_string(),
            "n" => (random.i64(..) >> random.u32(..64)).to_string(),
            "f" => format!("{}.{}", random.i8(..), random.u8(..)),
            "s" => format!("'{}'", random.choice(["", "a", "A", "B", "7", "茶", "sixteen letters."]).unwrap()),
            "u" => format!("'{}'", uuid::Uuid::from_bytes([(); 16].map(|()| random.u8(..128)))),
            _ => panic!("unknown placeholder {placeholder}"),
        };
        json += rest;
    }
    json.replace('\'', "\"")
}

/// Returns whether the documentation of `Message` lists a difference from serde_json.
fn is_exception(writer: &Case, reader: &Case, is_named: bool, expected: &Outcome, read: &Outcome) -> bool {
    let count = |exception| [writer, reader].iter().filter(|case| case.exception == Some(exception)).count();
    let are_maps = [writer, reader].iter().all(|case| case.name.contains("<uuid::Uuid,"));
    writer.name != reader.name
        && (count(Exception::CompactForm) > 0 && !is_named && !are_maps && writer.name != type_name::<String>()
            || count(Exception::NumberKeys) > 0 && read.is_err()
            || writer.exception == Some(Exception::Alias)
            || reader.exception == Some(Exception::Other) && expected.is_err())
}

fn main() {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    let random = &mut Rng::with_seed(seed);
    let cases = corpus::cases();
    HAS_SHAPES.set(true);
    let mut counts = BTreeMap::<_, usize>::new();
    let mut differences = BTreeMap::new();
    for writer in &cases {
        let attempts = (0..100 * VALUES).map(|_| (random_json(writer.templates, random), random.bool()));
        let write =
            |(json, is_named): (String, bool)| Some(((writer.write)(&json, (!is_named).then_some(77))?, is_named));
        let values: Vec<_> = attempts.filter_map(write).take(VALUES).collect();
        assert_eq!(values.len(), VALUES, "the templates of {} have too few values", writer.name);
        for (written, is_named) in &values {
            for reader in &cases {
                let outcome = match (reader.read)(written) {
                    (Err(_), Err(_)) => "refused by both",
                    (expected, read) if expected == read => "equal",
                    (expected, read) if is_exception(writer, reader, *is_named, &expected, &read) => "exceptions",
                    (expected, read) => {
                        let text = format!("{} gives {read:?}, not {expected:?}", written.json);
                        differences.insert((writer.name, reader.name, *is_named), text);
                        "differences"
                    }
                };
                *counts.entry(outcome).or_default() += 1;
            }
        }
    }
    for ((writer, reader, is_named), text) in &differences {
        println!("{writer} as {reader} (named: {is_named}): {text}");
    }
    println!("{} types, SEED={seed}: {counts:?}", cases.len());
    assert!(differences.is_empty());
    sequences::check(random);
}
