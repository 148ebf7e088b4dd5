//! Queries of the command-line tool about keys. They read the store, and activate nothing.
#![allow(missing_docs, reason = "the items are hidden")]

use std::sync::Arc;

use distribute::error::ParseError;
use distribute::{Bytes, Message, Method, NodeId};
use serde::{Deserialize, Serialize};

use super::Shards;
use crate::key::Key;
use crate::lock;
use crate::protocol::GROUP_PREFIX;
use crate::store::KeyScan;

#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.keys-request")]
pub struct KeysRequest {
    pub prefix: String,
    pub after: Option<String>,
}

/// The next keys. Only an empty page is the last one.
type KeysResponse = Result<Vec<String>, String>;

impl KeysRequest {
    pub fn method(kind: &str) -> Result<Method<Self, KeysResponse>, ParseError> {
        Method::parse(format!("{GROUP_PREFIX}{kind}/keys"))
    }
}

#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.key-request")]
pub struct KeyRequest {
    pub key: Key,
    pub with_state: bool,
}

impl KeyRequest {
    pub fn method(kind: &str) -> Result<Method<Self, KeyInfo>, ParseError> {
        Method::parse(format!("{GROUP_PREFIX}{kind}/key"))
    }
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.key-info")]
pub struct KeyInfo {
    pub host: Option<NodeId>,
    /// `None` if it was not requested, or if the host does not show it. The bytes are a named body.
    pub state: Option<Result<Option<Bytes>, String>>,
}

impl Shards {
    pub(super) async fn list_keys(self: Arc<Self>, request: KeysRequest) -> KeysResponse {
        let mut scan = KeyScan::new(&request.prefix);
        if let Some(after) = request.after.filter(|after| after.starts_with(&request.prefix)) {
            scan.continue_after(&after.into());
        }
        let keys = self.store.scan_keys(self.kind.name, &scan).await.map_err(|error| error.to_string())?;
        Ok(keys.iter().map(Key::to_string).collect())
    }

    pub(crate) fn owner(&self, key: &Key) -> Option<NodeId> {
        let table = lock(&self.report).table.clone();
        let owner = table.owners.get(usize::from(key.shard())).and_then(|owner| table.hosts.get(usize::from(*owner)));
        owner.map(|owner| owner.node.clone())
    }
}
