//! Calls to actors that receive no reply, or whose reply comes from another node.

use std::time::Duration;

use distribute::error::CallError;
use distribute::trace::TraceContext;
use distribute::{Actor, ActorContext, Address, Bytes, Message, Name, Node, ReplyTo, Restart};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Result;

/// Timeout of the calls that receive no reply.
const SHORT: Duration = Duration::from_secs(3);

#[derive(Serialize, Deserialize, Message)]
enum Request {
    Size(Bytes, ReplyTo<u64>),
    Forward(Address<Self>, ReplyTo<u64>),
    Drop(ReplyTo<u64>),
    Panic(ReplyTo<u64>),
    Stop(ReplyTo<u64>),
}

struct Callee;

impl Actor for Callee {
    type Message = Request;

    async fn handle(&mut self, request: Request, context: &ActorContext<Request>) {
        match request {
            Request::Size(bytes, reply_to) => reply_to.reply(bytes.len() as u64).await.unwrap(),
            Request::Forward(to, reply_to) => {
                to.send(Request::Size(Bytes::from_static(b"on"), reply_to)).await.unwrap()
            }
            Request::Drop(_reply_to) => {}
            // Bypasses the panic hook, which ends the process.
            Request::Panic(_reply_to) => std::panic::resume_unwind(Box::new("deliberate panic")),
            Request::Stop(_reply_to) => context.stop(),
        }
    }
}

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    let find = async |name: &str| Result::<_>::Ok(node.registry().wait_for(Name::<Request>::parse(name)?).await?);
    let result = match *words {
        ["spawn", name] => {
            node.spawn(Callee).named(Name::parse(name)?).restart(Restart::on_panic(), || Callee).await?;
            return Ok(Value::Null);
        }
        ["size", name, size] => {
            let trace: TraceContext = "00-0102030405060708090a0b0c0d0e0f10-0102030405060708-01".parse()?;
            let bytes = vec![0; size.parse()?].into();
            trace.scope(find(name).await?.call(|reply_to| Request::Size(bytes, reply_to)).into_future()).await
        }
        ["forward", name, to] => {
            let to = find(to).await?;
            find(name).await?.call(|reply_to| Request::Forward(to, reply_to)).await
        }
        ["drop", name] => find(name).await?.call(Request::Drop).timeout(SHORT).await,
        ["panic", name] => find(name).await?.call(Request::Panic).timeout(SHORT).await,
        ["stop", name] => find(name).await?.call(Request::Stop).await,
        _ => panic!("unknown command {words:?}"),
    };
    Ok(match result {
        Ok(size) => json!(size),
        Err(CallError::Timeout(_)) => json!("timeout"),
        Err(CallError::MailboxClosed(_)) => json!("closed"),
        Err(CallError::NoReply) => json!("no reply"),
        Err(CallError::Panicked) => json!("panicked"),
        Err(error) => return Err(error.into()),
    })
}
