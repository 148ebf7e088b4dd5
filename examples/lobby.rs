//! A chat backend. The users of a room meet on one server, and continue on another one if it fails.
//!
//! - Each room is an actor with a name. A name has one owner, so all users of a room meet on the same server.
//! - Each server has a lobby, a service that opens rooms. The lobbies are a group, so the rooms spread over the servers.
//! - Each user runs a client. It monitors its room, and opens it again when the room ends.
//!
//! ```text
//! cargo run --bin lobby
//!     checks the program with two servers and two clients in one process
//!
//! cargo run --bin lobby -- server one@127.0.0.1:4371
//! cargo run --bin lobby -- server two@127.0.0.1:4372
//! cargo run --bin lobby -- client ann rust
//! cargo run --bin lobby -- client bob rust
//!     in four terminals; type a line into a client, and end it with Ctrl-D
//! ```
//!
//! On other hosts, set `DISTRIBUTE_NODE_FILE` to a node file. It replaces the name, the cookie and the seeds.
//!
//! Stop the server that has printed `opened the room`, and the clients open the room on the other one. Its history is
//! lost, because it was in the memory of the actor. Make the room an entity if the history must survive.
//!
//! A real backend would also stop unused rooms with `ActorContext::stop_after`, and put the listeners of large rooms into
//! a group. Its users would connect through the HTTP bridge, because each node with the cookie is trusted.

use std::collections::VecDeque;
use std::time::Duration;

use distribute::error::{RegistryError, SendError};
use distribute::node::{NodeBuilder, WeakNode};
use distribute::registry::NameFamily;
use distribute::{Address, Cookie, Error, Group, Mailbox, Message, Node};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

type AnyResult<T> = Result<T, Box<dyn std::error::Error>>;

const ROOMS: NameFamily<RoomMessage> = NameFamily::new("room");
const LOBBIES: Group<()> = Group::new("lobbies");
const SEEDS: [&str; 2] = ["one@127.0.0.1:4371", "two@127.0.0.1:4372"];

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Message)]
#[message(tag = "chat.line")]
struct Line {
    nick: String,
    text: String,
}

#[derive(Default)]
struct Room {
    history: VecDeque<Line>,
    listeners: Vec<Address<Line>>,
}

#[distribute::actor(tag = "chat.room")]
impl Room {
    /// Adds a listener, and returns the latest lines.
    fn enter(&mut self, listener: Address<Line>) -> VecDeque<Line> {
        self.listeners.push(listener);
        self.history.clone()
    }

    fn say(&mut self, line: Line) {
        // A listener with a full mailbox misses the line, and delays no other listener.
        self.listeners.retain(|listener| match listener.try_send(line.clone()) {
            Ok(()) => true,
            Err(unsent) => unsent.error == SendError::Full,
        });
        if self.history.len() == 100 {
            self.history.pop_front();
        }
        self.history.push_back(line);
    }
}

#[distribute::service]
trait Lobby {
    /// Returns the address of a room, which is created if no server has it.
    async fn open(&self, room: String) -> Result<Address<RoomMessage>, String>;
}

struct Server(WeakNode);

impl Lobby for Server {
    async fn open(&self, room: String) -> Result<Address<RoomMessage>, String> {
        let node = self.0.upgrade().ok_or("the server has stopped")?;
        open_room(&node, &room).await.map_err(|error| error.to_string())
    }
}

async fn open_room(node: &Node, room: &str) -> Result<Address<RoomMessage>, Error> {
    node.ready().await?;
    let name = ROOMS.name(room)?;
    // If a partition leads to two rooms with this name, the newer one stops afterwards.
    match node.spawn(Room::default()).named(name.clone()).await {
        Ok(actor) => {
            println!("opened the room {room}");
            Ok(actor.address().clone())
        }
        Err(RegistryError::Taken { .. }) => Ok(node.registry().wait_for(name).await?),
        Err(error) => Err(error.into()),
    }
}

async fn start_server(builder: NodeBuilder) -> Result<Node, Error> {
    let node = builder.start().await?;
    node.serve(LobbyServer::new(Server(node.downgrade()))).in_group(LOBBIES).await?;
    Ok(node)
}

/// The stay of a user in a room. Dropping it leaves the room.
struct Visit {
    address: Address<RoomMessage>,
    room: RoomClient,
    history: VecDeque<Line>,
    inbox: Mailbox<Line>,
}

async fn enter(node: &Node, room: &str) -> AnyResult<Visit> {
    node.ready().await?;
    let address = LobbyClient::new(node, LOBBIES).open(room.into()).await??;
    let (room, inbox) = (RoomClient::new(node, &address), node.mailbox());
    let history = room.enter(inbox.address()).await?;
    Ok(Visit { address, room, history, inbox })
}

/// Sends the input to a room and prints its lines. Returns `Ok` at the end of the input.
async fn talk(node: &Node, room: &str, nick: &str, input: &mut mpsc::Receiver<String>) -> AnyResult<()> {
    let mut visit = enter(node, room).await?;
    let mut ended = node.monitor(&visit.address);
    let print = |line: &Line| println!("{}: {}", line.nick, line.text);
    visit.history.iter().for_each(print);
    loop {
        tokio::select! {
            Some(line) = visit.inbox.recv() => print(&line),
            text = input.recv() => match text {
                Some(text) => visit.room.say(Line { nick: nick.into(), text }).await?,
                None => return Ok(()),
            },
            down = &mut ended => return Err(format!("the room has ended: {:?}", down.reason).into()),
        }
    }
}

fn builder(name: &str) -> Result<NodeBuilder, Error> {
    if std::env::var_os("DISTRIBUTE_NODE_FILE").is_some() {
        return Ok(Node::from_env()?);
    }
    let builder = Node::member(name, Cookie::load_or_generate("cluster.cookie")?);
    Ok(SEEDS.into_iter().fold(builder, NodeBuilder::join))
}

#[tokio::main]
async fn main() -> AnyResult<()> {
    match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [role, name] if role == "server" => {
            let node = start_server(builder(name)?).await?;
            node.run_until_signal().await?;
        }
        [role, nick, room] if role == "client" => {
            let node = builder(&format!("{nick}@127.0.0.1:0"))?.client().start().await?;
            let (typed, mut input) = mpsc::channel(1);
            std::thread::spawn(move || {
                std::io::stdin().lines().map_while(Result::ok).try_for_each(|text| typed.blocking_send(text))
            });
            while let Err(error) = talk(&node, room, nick, &mut input).await {
                eprintln!("entering the room again: {error}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            node.shutdown().await;
        }
        [] => self_test().await?,
        _ => return Err("usage: lobby [server NODE | client NICK ROOM]".into()),
    }
    Ok(())
}

/// Runs two servers and two clients in this process.
async fn self_test() -> AnyResult<()> {
    let cookie = Cookie::generate();
    let builder = |name| Node::member(format!("{name}@127.0.0.1:0"), cookie.clone());
    let one = start_server(builder("one")).await?;
    let two = start_server(builder("two").join(one.name())).await?;
    let ann = builder("ann").join(one.name()).client().start().await?;
    let bob = builder("bob").join(two.name()).client().start().await?;
    let line = |nick: &str, text: &str| Line { nick: nick.into(), text: text.into() };

    let mut first = enter(&ann, "rust").await?;
    first.room.say(line("ann", "hello")).await?;
    let second = enter(&bob, "rust").await?;
    assert_eq!(second.history, [line("ann", "hello")]);
    second.room.say(line("bob", "hi")).await?;
    assert_eq!(first.inbox.recv().await, Some(line("ann", "hello")));
    assert_eq!(first.inbox.recv().await, Some(line("bob", "hi")));
    assert!(enter(&bob, "tea").await?.history.is_empty());
    Ok(())
}
