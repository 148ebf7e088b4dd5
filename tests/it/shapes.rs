//! Types that differ between two builds. Each build is a module `old` or `new`, and runs on its own node.

mod calls;
mod edits;
mod files;
mod guesses;
mod losses;
mod methods;
mod named;
mod nested;
mod places;
mod serde_types;
mod topics;
mod unencodable;
mod versions;

use distribute::__companion::unmarked_envelope;
use distribute::message::Envelope;
use distribute::{Message, Node};
use kit::{World, retype};

const MISSING: &str =
    "found no such field; if it is new, add `#[serde(default)]`, and if it was renamed, add `#[serde(alias)]`";

/// Adds the derives of serde and of tests to each type, and `Message` to those with the attribute `message`.
macro_rules! types {
    () => {};
    (#[message $options:tt] $item:item $($rest:tt)*) => {
        #[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize, distribute::Message)]
        #[message $options]
        $item
        types! { $($rest)* }
    };
    ($item:item $($rest:tt)*) => {
        #[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
        $item
        types! { $($rest)* }
    };
}
use types;

/// Sends a value to a mailbox of another node and type. Returns the decoded value, or the text of its error.
async fn sent<W: Message, R: Message>(value: W) -> Result<R, String> {
    let (a, b) = World::new(33).pair().await;
    sent_between(&a, &b, value).await
}

/// Like [`sent`], for a value that a node of version 0.1 has stored without strict names.
fn guessed<W: Message, R: Message>(value: W) -> Result<R, String> {
    stored_by_0_1(&value).decode().map_err(|error| error.to_string())
}

fn stored_by_0_1(value: &impl Message) -> Envelope {
    Envelope::from_bytes(unmarked_envelope(value).unwrap().to_bytes()).unwrap()
}

async fn sent_between<W: Message, R: Message>(a: &Node, b: &Node, value: W) -> Result<R, String> {
    let mut mailbox = b.mailbox::<R>();
    retype::<_, W>(&mailbox.address(), a).send(value).await.unwrap();
    let received = mailbox.recv_result().await.unwrap();
    received.map(|received| received.message).map_err(|undecodable| undecodable.error.to_string())
}

fn refused<T>(text: &str) -> Result<T, String> {
    Err(text.to_owned())
}
