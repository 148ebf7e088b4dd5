//! The stored state of a key, for the command-line tool. The query activates nothing.

use crate::error::decoder_error;
use std::sync::Arc;

use distribute::__companion::write_named;
use distribute::Bytes;
use distribute::message::Envelope;

use super::Host;
use crate::key::Key;
use crate::shards::inspection::{KeyInfo, KeyRequest};

impl Host {
    pub(super) async fn inspect_key(self: Arc<Self>, KeyRequest { key, with_state }: KeyRequest) -> KeyInfo {
        let host = self.shards.owner(&key);
        let state = if with_state && self.settings.shows_state { Some(self.stored_state(key).await) } else { None };
        KeyInfo { host, state }
    }

    async fn stored_state(&self, key: Key) -> Result<Option<Bytes>, String> {
        key.check()?;
        let mut states = self.shards.store.load(self.kind.name, &[key]).await.map_err(|error| error.to_string())?;
        let Some(stored) = states.pop().flatten() else { return Ok(None) };
        let node = self.shards.node.upgrade().ok_or("the node has stopped")?;
        let state = Envelope::from_bytes(stored).and_then(|envelope| (self.kind.decode)(&envelope, &node));
        let named = state.and_then(|state| write_named(|| (self.kind.encode)(&state)));
        named.map(Some).map_err(|error| decoder_error(&error))
    }
}
