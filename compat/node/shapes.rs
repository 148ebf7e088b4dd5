//! Files of `Shapes`, and envelopes and messages with a shape, before and after edits of their type.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use distribute::error::ShapesError;
use distribute::message::{Envelope, Shapes};
use distribute::rpc::{RequestStream, StreamSender};
use distribute::{Bytes, Message, Name, Node};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Result;
use crate::entities::JournalClient;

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

/// Has each kind of method, and types of many kinds.
#[distribute::service]
#[allow(dead_code, reason = "only the shapes are used")]
trait Office {
    async fn book(&self, name: String, within: Duration) -> std::result::Result<Ticket, (char, f64)>;
    async fn print(&self, tickets: RequestStream<Vec<Ticket>>, pages: StreamSender<Option<Bytes>>);
}

fn shapes<M: Message>() -> Shapes {
    Shapes::new().message::<M>().client::<OfficeClient>().client::<JournalClient>()
}

fn ticket() -> Ticket {
    Ticket { seat: 300, class: Class::Seated { row: 7 }, extras: [("tea".to_owned(), 101)].into() }
}

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    match *words {
        ["write"] => {
            shapes::<Ticket>().write("shapes.txt")?;
            fs::write("ticket.envelope", Envelope::with_shape(&ticket())?.to_bytes())?;
        }
        ["check"] => {
            shapes::<Ticket>().check("shapes.txt")?;
            shapes::<Edited>().check("shapes.txt")?;
            assert!(matches!(shapes::<Broken>().check("shapes.txt"), Err(ShapesError::Incompatible { .. })));
        }
        ["read"] => {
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
