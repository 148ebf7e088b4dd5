//! Names and their owners.

use std::collections::HashMap;

use distribute::error::RegistryError;
use distribute::registry::Registration;
use distribute::{Bytes, Mailbox, Name, Node};
use serde_json::{Value, json};

use crate::Result;

pub(crate) struct Names {
    node: Node,
    owned: HashMap<String, (Mailbox<u64>, Registration<u64>)>,
}

impl Names {
    pub(crate) fn new(node: &Node) -> Self {
        Self { node: node.clone(), owned: HashMap::new() }
    }

    /// Runs a command of the form `NAME VERB ARGUMENT..`.
    pub(crate) async fn run(&mut self, words: &[&str]) -> Result {
        let (registry, text) = (self.node.registry(), words[0]);
        let name = Name::<u64>::parse(text)?;
        match words[1..] {
            // Returns the node that owns the name afterwards.
            [verb @ ("register" | "replace")] => {
                let mailbox = self.node.mailbox();
                let mut register = registry.register(name.clone(), &mailbox).metadata("new");
                if verb == "replace" {
                    register = register.replace(&registry.wait_for(name).await?);
                }
                return match register.await {
                    Ok(registration) => {
                        self.owned.insert(text.to_owned(), (mailbox, registration));
                        Ok(json!(self.node.name()))
                    }
                    Err(RegistryError::Taken { owner, .. }) => Ok(json!(owner.node().name())),
                    Err(error) => Err(error.into()),
                };
            }
            ["update", metadata] => {
                let metadata = Bytes::from(metadata.to_owned());
                self.owned[text].1.update(move |_| Some(metadata.clone())).await?;
            }
            ["unregister"] => registry.unregister(name.clone(), &registry.wait_for(name).await?).await?,
            ["fail", reason] => self.owned.remove(text).ok_or("not the owner")?.0.fail(reason),
            ["wait-lost"] => drop(self.owned[text].1.lost().await),
            // Waits for a node and metadata. Without them, waits until the name is free.
            ["wait", ref expected @ ..] => {
                let mut changes = registry.subscribe(name.clone());
                let is_expected = || match registry.entry(name.clone()) {
                    Some(entry) => {
                        *expected == [entry.owner.node().name().as_str(), &String::from_utf8_lossy(&entry.metadata)]
                    }
                    None => expected.is_empty(),
                };
                while !is_expected() {
                    changes.next().await.ok_or("the node has stopped")?;
                }
            }
            _ => panic!("unknown command {words:?}"),
        }
        Ok(Value::Null)
    }
}
