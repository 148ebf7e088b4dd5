//! Types that differ between two builds. Each build is a module `old` or `new`, and runs on its own node.

mod calls;
mod edits;
mod files;
mod methods;
mod serde_types;
mod unencodable;
mod versions;

use distribute::Message;
use kit::{World, retype};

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
    let mut mailbox = b.mailbox::<R>();
    retype::<_, W>(&mailbox.address(), &a).send(value).await.unwrap();
    let received = mailbox.recv_result().await.unwrap();
    received.map(|received| received.message).map_err(|undecodable| undecodable.error.to_string())
}

fn refused<T>(text: &str) -> Result<T, String> {
    Err(text.to_owned())
}
