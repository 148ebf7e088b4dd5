//! Cookie files, envelopes and files of `Config`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use distribute::election::FencingToken;
use distribute::message::Envelope;
use distribute::{Bytes, Cookie, MailboxId, Message, NodeId, NodeName};
use serde::{Deserialize, Serialize};
use serde_json::{Value, from_value, json};

use crate::Result;

pub(crate) fn run(words: &[&str]) -> Result {
    match *words {
        // Creates the file if there is none.
        ["cookie", file] => {
            let cookie = Cookie::load_or_generate(file)?;
            return Ok(json!([cookie.fingerprint(), cookie.reveal()]));
        }
        ["write-envelopes"] => samples(&Files::Write)?,
        ["read-envelopes"] => samples(&Files::Read)?,
        ["write-config"] => {
            let mut config = distribute::Config::wan();
            config.call_timeout = Duration::from_millis(90_500);
            config.memory_budget = Some(256 << 20);
            fs::write("config.json", serde_json::to_string_pretty(&config)? + "\n")?;
        }
        ["read-config"] => {
            let config: distribute::Config = serde_json::from_slice(&fs::read("config.json")?)?;
            config.validate()?;
            assert_eq!(config.call_timeout, Duration::from_millis(90_500));
            return Ok(json!(config));
        }
        _ => panic!("unknown command {words:?}"),
    }
    Ok(Value::Null)
}

#[derive(Debug, PartialEq, Serialize, Deserialize, Message)]
#[message(tag = "order", version = 3, readable_since = 2)]
struct Order {
    item: String,
    states: Vec<State>,
}

/// Has the default tag.
#[derive(Debug, PartialEq, Serialize, Deserialize, Message)]
enum State {
    New,
    Paid(u64),
    Sent { to: NodeName },
}

/// Covers each kind of type that implements `Message`.
fn samples(files: &Files) -> Result<()> {
    let name: NodeName = "shop@db.example:4371".parse()?;
    files.sample("unit", ())?;
    files.sample("unsigned", (1u8, 300u16, 70_000u32, u64::MAX, u128::MAX, 7usize))?;
    files.sample("signed", (-1i8, -300i16, -70_000i32, i64::MIN, i128::MIN, -7isize))?;
    files.sample("scalars", (true, 'ß', 1.5f32, -2.5e300f64, "grüße".to_owned()))?;
    files.sample("bytes", Bytes::from(vec![7; 100_000]))?;
    files
        .sample("collections", (vec![1u8, 2], BTreeSet::from([3u32]), BTreeMap::from([(4u64, Some(Box::new(5i8)))])))?;
    files.sample("results", vec![Ok(1u8), Err("no".to_owned())])?;
    files.sample("times", (Duration::new(5, 6), SystemTime::UNIX_EPOCH + Duration::new(1_700_000_000, 8)))?;
    files.sample("addresses", ("10.0.0.1".parse::<IpAddr>()?, "[fd00::1]:4370".parse::<SocketAddr>()?))?;
    files.sample("names", (name.clone(), "a@[fd00::1]:1".parse::<NodeName>()?))?;
    let id = json!({ "name": name, "generation": 1_700_000_000_000_000u64 });
    files.sample("node-id", from_value::<NodeId>(id.clone())?)?;
    files.sample("mailbox-id", from_value::<MailboxId>(json!({ "node": id, "serial": 300 }))?)?;
    files.sample("token", "1.2.300".parse::<FencingToken>()?)?;
    files.sample("enum", State::Paid(300))?;
    files.sample("struct", Order { item: "tea".into(), states: vec![State::New, State::Sent { to: name }] })?;
    // Releases encode an envelope differently, so compare the decoded values.
    let contents = |all: Vec<Envelope>| all.iter().map(Envelope::decode::<State>).collect::<Vec<_>>();
    files.sample_by("nested", vec![Envelope::new(&State::New)?], contents)
}

enum Files {
    Write,
    Read,
}

impl Files {
    fn sample<M: Message + PartialEq + Debug>(&self, name: &str, value: M) -> Result<()> {
        self.sample_by(name, value, |value| value)
    }

    fn sample_by<M: Message, K: PartialEq + Debug>(&self, name: &str, value: M, key: impl Fn(M) -> K) -> Result<()> {
        let file = format!("{name}.envelope");
        match self {
            Self::Write => fs::write(file, Envelope::new(&value)?.to_bytes())?,
            Self::Read => {
                let decoded = Envelope::from_bytes(fs::read(&file)?.into()).and_then(|envelope| envelope.decode::<M>());
                assert_eq!(decoded.map(&key), Ok(key(value)), "{file}");
            }
        }
        Ok(())
    }
}
