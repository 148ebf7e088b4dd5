//! Files of `Shapes`, and envelopes and messages with a shape, before and after edits of their type.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use distribute::error::ShapesError;
use distribute::message::{Envelope, Shapes};
use distribute::rpc::{RequestStream, StreamResult, StreamSender};
use distribute::{Bytes, Message, Name, Node};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Result;
use crate::entities::JournalClient;
#[allow(unused_imports)]
use crate::envelopes::WithShape;

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "ticket")]
struct Ticket {
    seat: u16,
    class: Class,
    extras: BTreeMap<String, u32>,
}

#[derive(Serialize, Deserialize)]
enum Class {
    Standing,
    Seated { row: u8 },
}

/// `Ticket` after compatible edits.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "ticket")]
struct Edited {
    note: Option<String>,
    extras: BTreeMap<String, i64>,
    class: EditedClass,
    seat: u64,
}

#[derive(Serialize, Deserialize)]
enum EditedClass {
    Seated { row: u8 },
    Lounge,
    Standing,
}

/// `Ticket` after an incompatible edit.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "ticket")]
struct Broken {
    seat: String,
    class: Class,
    extras: BTreeMap<String, u32>,
}

/// The versions of the library trace different shapes for this type.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "ledger", version = 2)]
#[serde(deny_unknown_fields)]
struct Ledger {
    #[serde(default, alias = "all")]
    by_code: BTreeMap<Code, Class>,
    flat: Option<Flat>,
    tagged: Vec<Tagged>,
    last: u16,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
struct Code(String);

impl TryFrom<String> for Code {
    type Error = &'static str;

    fn try_from(text: String) -> std::result::Result<Self, Self::Error> {
        if text.starts_with('#') { Ok(Self(text)) } else { Err("no code") }
    }
}

#[derive(Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    class: Class,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type", content = "value")]
enum Tagged {
    Number(u8),
}

fn ledger() -> Box<Ledger> {
    let by_code = [(Code("#1".to_owned()), Class::Seated { row: 7 })].into();
    Box::new(Ledger { by_code, flat: None, tagged: Vec::new(), last: 300 })
}

/// Has each kind of method, and types of many kinds.
#[distribute::service]
#[allow(dead_code, reason = "only the shapes are used")]
trait Office {
    async fn book(&self, name: String, within: Duration) -> std::result::Result<Ticket, (char, f64)>;
    async fn print(&self, tickets: RequestStream<Vec<Ticket>>, pages: StreamSender<Option<Bytes>>) -> StreamResult;
}

fn shapes<M: Message>() -> Shapes {
    // Early releases could not trace the values of this map, and `allow` is the upgrade step for such a hole.
    let shapes = Shapes::new().allow("Ledger.all[].value");
    shapes.message::<M>().message::<Box<Ledger>>().client::<OfficeClient>().client::<JournalClient>()
}

fn ticket() -> Ticket {
    Ticket { seat: 300, class: Class::Seated { row: 7 }, extras: [("tea".to_owned(), 101)].into() }
}

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    match *words {
        ["write"] => {
            shapes::<Ticket>().write("shapes.txt")?;
            fs::write("ledger.envelope", Envelope::with_shape(&ledger())?.to_bytes())?;
            fs::write("ticket.envelope", Envelope::with_shape(&ticket())?.to_bytes())?;
        }
        ["check"] => {
            shapes::<Ticket>().check("shapes.txt")?;
            shapes::<Edited>().check("shapes.txt")?;
            assert_matches!(shapes::<Broken>().check("shapes.txt"), Err(ShapesError::Incompatible { .. }));
        }
        ["read"] => {
            let stored: Box<Ledger> = Envelope::from_bytes(fs::read("ledger.envelope")?.into())?.decode()?;
            assert_eq!(json!(stored), json!(ledger()));
            let envelope = Envelope::from_bytes(fs::read("ticket.envelope")?.into())?;
            assert!(envelope.decode::<Broken>().is_err());
            return Ok(json!(envelope.decode::<Edited>()?));
        }
        // Passes one edited ticket on, as JSON.
        ["listen"] => {
            let mut mailbox = node.mailbox::<Edited>();
            let registry = node.registry();
            registry.register(Name::new("tickets"), &mailbox).await?;
            tokio::spawn(async move {
                let text = json!(mailbox.recv().await).to_string();
                registry.wait_for(Name::new("receipts")).await.unwrap().send(text).await.unwrap();
            });
        }
        ["send"] => {
            let mut receipts = node.mailbox::<String>();
            node.registry().register(Name::new("receipts"), &receipts).await?;
            node.registry().wait_for(Name::new("tickets")).await?.send(ticket()).await?;
            return Ok(receipts.recv().await.ok_or("the node has stopped")?.parse()?);
        }
        _ => panic!("unknown command {words:?}"),
    }
    Ok(Value::Null)
}
