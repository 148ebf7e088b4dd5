//! Calls by key, to a service and to a pool of actors.

use distribute::{Group, Node};
use serde_json::{Value, json};

use crate::Result;

const SERVERS: Group<()> = Group::new("keys.servers");
const ACTORS: Group<MemberMessage> = Group::new("keys.actors");

const ACTORS_PER_NODE: usize = 3;
const KEYS: u32 = 200;

#[distribute::service(name = "keys")]
trait Named {
    async fn name(&self) -> String;
}

struct Server(String);

impl Named for Server {
    async fn name(&self) -> String {
        self.0.clone()
    }
}

struct Member(String);

#[distribute::actor(tag = "keys.member")]
impl Member {
    fn name(&self) -> String {
        self.0.clone()
    }
}

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    match *words {
        ["serve"] => {
            let name = node.name().to_string();
            node.serve(NamedServer::new(Server(name.clone()))).in_group(SERVERS).await?;
            let create = move |index| Member(format!("{name} {index}"));
            // The pool runs until the process ends.
            std::mem::forget(node.spawn_pool(ACTORS, ACTORS_PER_NODE, create).await?);
            Ok(Value::Null)
        }
        // Returns whether the groups have the members of this many nodes.
        ["has-members", nodes] => {
            let nodes: usize = nodes.parse()?;
            let sizes = [node.groups().entries(SERVERS).len(), node.groups().entries(ACTORS).len()];
            Ok(json!(sizes == [nodes, nodes * ACTORS_PER_NODE]))
        }
        // Returns the member that has answered each key.
        ["call", kind] => {
            let mut members = Vec::new();
            for key in 0..KEYS {
                members.push(match kind {
                    "servers" => NamedClient::new(node, SERVERS).name().key(key).await?,
                    "actors" => MemberClient::new(node, ACTORS).name().key(key).await?,
                    _ => panic!("unknown members {kind}"),
                });
            }
            Ok(json!(members))
        }
        _ => panic!("unknown command {words:?}"),
    }
}
