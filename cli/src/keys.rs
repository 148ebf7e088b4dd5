//! The keys of entities, with their hosts and states.

use distribute::__companion::read_named;
use distribute::error::ParseError;
use distribute::{Message, Method, NodeName};
use distribute_entities::__private::{KeyRequest, KeysRequest};
use distribute_entities::Key;
use distribute_entities::stats::GROUP_PREFIX;
use serde_json::json;

use crate::cluster::Cluster;
use crate::json::{Json, Object};
use crate::output::{FAILED, Failure, Output, USAGE, explain, warn};

/// The hosts of a kind. Any of them answers for all keys.
pub(crate) struct Hosts<'a> {
    cluster: &'a Cluster,
    kind: &'a str,
    /// The first one has answered last.
    pub(crate) nodes: Vec<NodeName>,
}

impl<'a> Hosts<'a> {
    pub(crate) async fn find(cluster: &'a Cluster, kind: &'a str) -> Result<Self, Failure> {
        let nodes = cluster.group(&format!("{GROUP_PREFIX}{kind}")).await?;
        if nodes.is_empty() {
            return Err(Failure::Failed(
                FAILED,
                format!("no member hosts the kind {kind:?}; see `distribute entities`"),
            ));
        }
        Ok(Self { cluster, kind, nodes })
    }

    async fn ask<Q: Message + Clone, R: Message>(
        &mut self,
        method: fn(&str) -> Result<Method<Q, R>, ParseError>,
        request: &Q,
    ) -> Result<R, Failure> {
        let method = method(self.kind).map_err(|error| Failure::Failed(USAGE, explain(&error)))?;
        let mut failures = Vec::new();
        for _ in 0..self.nodes.len() {
            match self.cluster.ask(&self.nodes[0], method.clone(), request.clone()).await {
                Ok(response) => return Ok(response),
                Err(error) => failures.push(format!("{} {error}", self.nodes[0])),
            }
            self.nodes.rotate_left(1);
        }
        Err(Failure::Failed(FAILED, failures.join("\n")))
    }

    pub(crate) async fn owner(&mut self, key: &str) -> Result<Option<NodeName>, Failure> {
        let info = self.ask(KeyRequest::method, &KeyRequest { key: key.into(), with_state: false }).await?;
        Ok(info.host.map(|host| host.name().clone()))
    }
}

pub(crate) async fn list(cluster: &Cluster, kind: &str, prefix: String, output: &Output) -> Result<(), Failure> {
    let mut hosts = Hosts::find(cluster, kind).await?;
    let mut request = KeysRequest { prefix, after: None };
    loop {
        let mut keys =
            hosts.ask(KeysRequest::method, &request).await?.map_err(|error| Failure::Failed(FAILED, error))?;
        if keys.last() <= request.after.as_ref() {
            return Ok(());
        }
        keys.iter().try_for_each(|key| output.line(key, String::clone))?;
        request.after = keys.pop();
    }
}

pub(crate) async fn show(cluster: &Cluster, kind: &str, key: &str, output: &Output) -> Result<(), Failure> {
    let mut hosts = Hosts::find(cluster, kind).await?;
    let owner = hosts.owner(key).await?;
    // The owner has the build that has written the state, and its setting decides.
    hosts.nodes.sort_by_key(|node| Some(node) != owner.as_ref());
    let info = hosts.ask(KeyRequest::method, &KeyRequest { key: key.into(), with_state: true }).await?;
    let fields =
        [("kind", json!(kind)), ("key", json!(key)), ("shard", json!(Key::from(key).shard())), ("host", json!(owner))];
    let mut entity = Object::from(fields.map(|(name, value)| (name.to_owned(), Json::Plain(value))));
    let read = |body: distribute::Bytes| read_named::<Json>(&body).map_err(|error| explain(&error));
    let mut done = Ok(());
    match info.state.map(|state| state?.map(read).transpose()) {
        None => warn(format_args!("note: {} does not show state; see `Hosting::show_state`", hosts.nodes[0])),
        Some(Ok(state)) => _ = entity.insert("state".to_owned(), state.unwrap_or_default()),
        Some(Err(error)) => done = Err(Failure::Failed(FAILED, format!("cannot read the state: {error}"))),
    }
    output.json_text(&serde_json::to_string_pretty(&entity).expect("all keys are text"))?;
    done
}
