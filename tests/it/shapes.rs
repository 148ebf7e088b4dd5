//! Types that differ between two builds. Each build is a module `old` or `new`, and runs on its own node.

mod calls;
mod edits;
mod files;
mod guesses;
mod methods;
mod named;
mod serde_types;
mod topics;
mod unencodable;
mod versions;

use distribute::{Config, Cookie, Message, Node};
use kit::{World, ip, retype, start_cluster};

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

/// Like [`sent`], from a node with `strict_names`.
async fn sent_strictly<W: Message, R: Message>(value: W) -> Result<R, String> {
    let [a, b] = strict_and_guessing().await;
    sent_between(&a, &b, value).await
}

async fn strict_and_guessing() -> [Node; 2] {
    let world = World::new(34);
    let cookie = Cookie::generate();
    let strict = Node::member("a@10.0.0.1", cookie.clone()).network(&world.network.host(ip(1)));
    // Neither method resets the strict names.
    let strict = strict.config(Config::default()).configure(|config| *config = Config::default());
    start_cluster([strict, world.builder("b", 2).cookie(cookie)]).await.try_into().unwrap()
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
