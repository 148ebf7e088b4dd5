//! Values that need a named body, in calls, streams, messages and envelopes.

use std::collections::BTreeMap;
use std::fs;

use distribute::message::Envelope;
use distribute::{Message, Method, Name, Node, NodeName, ReplyTo};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Result;
#[allow(unused_imports)]
use crate::envelopes::WithShape;

const ECHO: Method<Invoice, Invoice> = Method::new("named.echo");
const REPEAT: Method<Invoice, Invoice> = Method::new("named.repeat");
const DESK: Name<(Invoice, ReplyTo<Invoice>)> = Name::new("named.desk");

/// bincode can carry none of these fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Message)]
#[message(tag = "invoice")]
struct Invoice {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    payments: Vec<Payment>,
    references: Vec<Reference>,
    details: Value,
    #[serde(flatten)]
    taxes: BTreeMap<String, u32>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Payment {
    Cash,
    Card { cents: i64 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Reference {
    Number(u64),
    Text(String),
}

fn invoice(padding: usize) -> Invoice {
    Invoice {
        note: None,
        payments: vec![Payment::Cash, Payment::Card { cents: -300 }],
        references: vec![Reference::Number(u64::MAX), Reference::Text("ä".repeat(padding))],
        details: json!({"limits": [0, 23, 24, 65_536, i64::MIN], "rates": [0.1, 1.5], "paid": false, "by": null}),
        taxes: [("vat".to_owned(), 19)].into(),
    }
}

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    match *words {
        ["serve"] => serve(node).await?,
        ["call", callee] => {
            // The large value has a QUIC stream of its own.
            for padding in [1, 100_000] {
                exchange(node, &callee.parse()?, invoice(padding)).await?;
            }
        }
        ["write"] => {
            fs::write("invoice.envelope", Envelope::new(&invoice(1))?.to_bytes())?;
            fs::write("invoice-with-shape.envelope", Envelope::with_shape(&invoice(1))?.to_bytes())?;
        }
        ["read"] => {
            for file in ["invoice.envelope", "invoice-with-shape.envelope"] {
                assert_eq!(Envelope::from_bytes(fs::read(file)?.into())?.decode(), Ok(invoice(1)));
            }
        }
        _ => panic!("unknown command {words:?}"),
    }
    Ok(Value::Null)
}

async fn serve(node: &Node) -> Result<()> {
    node.handle(ECHO, std::future::ready)?;
    node.handle_stream(REPEAT, |invoice, mut responses| async move {
        responses.send(invoice).await.unwrap();
        crate::stream_ends::complete()
    })?;
    let mut desk = node.mailbox();
    node.registry().register(DESK, &desk).await?;
    tokio::spawn(async move {
        while let Some((invoice, reply_to)) = desk.recv().await {
            reply_to.reply(invoice).await.unwrap();
        }
    });
    Ok(())
}

async fn exchange(node: &Node, callee: &NodeName, invoice: Invoice) -> Result<()> {
    assert_eq!(node.call(callee, ECHO, invoice.clone()).await?, invoice);
    let mut responses = node.call_stream(callee, REPEAT, invoice.clone()).await?;
    assert_eq!(responses.next().await, Some(Ok(invoice.clone())));
    assert_eq!(responses.next().await, None);
    let desk = node.registry().wait_for(DESK).await?;
    let sent = invoice.clone();
    assert_eq!(desk.call(|reply_to| (sent, reply_to)).await?, invoice);
    Ok(())
}
