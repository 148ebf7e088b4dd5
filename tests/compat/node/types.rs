//! A service and a message whose types differ between two programs.

use distribute::error::CallError;
use distribute::{Message, Method, Node, NodeName};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Result;

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "span")]
struct Span {
    from: u32,
    to: u32,
}

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "span")]
struct Swapped {
    to: u32,
    from: u32,
}

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "span")]
struct Short {
    from: u32,
}

#[derive(Serialize, Deserialize, Message)]
struct Dynamic(Value);

#[distribute::service]
trait Bank {
    async fn pay(&self, from: String, to: String) -> String {
        format!("{from} pays {to}")
    }

    async fn start(&self, span: Span) -> u32 {
        span.from
    }

    async fn dynamic(&self) -> Dynamic {
        Dynamic(json!(1))
    }
}

impl Bank for () {}

#[distribute::service(name = "Bank")]
trait Edited {
    async fn pay(&self, to: String, from: String) -> String;
    async fn start(&self, span: Swapped) -> u32;
}

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    let [callee] = *words else {
        node.serve(BankServer::new(())).await?;
        return Ok(Value::Null);
    };
    let callee: NodeName = callee.parse()?;
    let (same, edited) = (BankClient::new(node, &callee), EditedClient::new(node, &callee));
    let short = node.call(&callee, Method::<_, u32>::new("Bank.start"), Short { from: 1 }).await;
    Ok(json!({
        "same": same.pay("Ann".into(), "Bob".into()).await?,
        "arguments": edited.pay("Bob".into(), "Ann".into()).await?,
        "fields": edited.start(Swapped { to: 2, from: 1 }).await?,
        "short": short.err().map(variant),
        "dynamic": same.dynamic().await?.0,
    }))
}

/// Returns the name of the variant of an error.
fn variant(error: CallError) -> String {
    format!("{error:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}
