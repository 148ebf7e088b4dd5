//! A gate, and a guest beside the node of the program. The tool writes their files.

use distribute::guest::{GATE, Gate, GuestCredential, Renewal};
use distribute::{CallContext, Cookie, Method, Node};
use serde_json::{Value, json};

use crate::feeds::{Feeds, PRICES};
use crate::queues::{self, LINES};
use crate::{LONG, Result};

const RENEW: Method<(), Renewal> = Method::new("renew");

#[derive(Default)]
pub(crate) struct Guests {
    gate: Option<Gate>,
    guest: Option<Node>,
    feeds: Feeds,
}

impl Guests {
    pub(crate) async fn run(&mut self, member: &Node, words: &[&str]) -> Result {
        let guest = || self.guest.as_ref().ok_or("no guest");
        match *words {
            ["gate", name] => Ok(json!(self.gate.insert(open_gate(member, name).await?).node().name())),
            // Returns the refusal of a gate, if there is one.
            ["connect", file, ref gates @ ..] => {
                let builder = Node::guest(GuestCredential::load(file)?).bind("127.0.0.1:0".parse()?);
                let guest =
                    self.guest.insert(gates.iter().fold(builder, |builder, gate| builder.join(*gate)).start().await?);
                let report = guest.join_report().timeout(LONG).await;
                Ok(json!(report.failed().next().map(|(_, error)| format!("{error:?}"))))
            }
            ["renew", file] => {
                let renewal = guest()?.call(GATE, RENEW, ()).timeout(LONG).await?;
                GuestCredential::load(file)?.renewed(&renewal)?.save(file)?;
                Ok(Value::Null)
            }
            ["set-credential", file] => {
                guest()?.set_credential(&GuestCredential::load(file)?)?;
                Ok(Value::Null)
            }
            ["shutdown"] => {
                guest()?.shutdown().await;
                Ok(Value::Null)
            }
            ["feeds", ref words @ ..] => self.feeds.run(guest()?, words).await,
            ["queues", ref words @ ..] => queues::run(guest()?, words).await,
            _ => panic!("unknown command {words:?}"),
        }
    }
}

async fn open_gate(member: &Node, name: &str) -> Result<Gate> {
    let builder = member.gate(name, Cookie::load("guests.cookie")?);
    let gate = builder.revocation_file("revoked.txt").start().await?;
    PRICES.allow_publishing(&gate, |_| ["**"])?;
    PRICES.allow_subscribing(&gate, |_| ["**"])?;
    LINES.allow_sending(&gate, |_| ["**"])?;
    let renewing = gate.clone();
    gate.node()
        .handle_inline(RENEW, move |()| renewing.renew(CallContext::current().unwrap().caller(), 60 * LONG).unwrap())?;
    Ok(gate)
}
