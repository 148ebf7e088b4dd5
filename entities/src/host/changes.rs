//! Notification of the nodes that watch an entity. They keep no activation, and read the entity with ordinary calls.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use distribute::rpc::{StreamResult, StreamSender};
use tokio::sync::watch;
use tokio::time::sleep;

use super::Host;
use crate::key::Key;
use crate::lock;

/// The watched keys, by shard. Each one has a stream, so the node's limits on streams bound their number.
#[derive(Default)]
pub(super) struct Watched(Mutex<BTreeMap<u16, BTreeMap<Key, watch::Sender<()>>>>);

impl Watched {
    pub(super) fn notify(&self, key: &Key) {
        if let Some(sender) = lock(&self.0).get(&key.shard()).and_then(|keys| keys.get(key)) {
            sender.send_replace(());
        }
    }

    /// Ends the streams of a shard that is no longer open.
    pub(super) fn end(&self, shard: u16) {
        lock(&self.0).remove(&shard);
    }

    fn subscribe(&self, key: &Key) -> watch::Receiver<()> {
        lock(&self.0).entry(key.shard()).or_default().entry(key.clone()).or_default().subscribe()
    }
}

/// Removes a key after its last receiver.
struct Cleanup<'a>(&'a Watched, &'a Key);

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        let Self(watched, key) = *self;
        if let Some(keys) = lock(&watched.0).get_mut(&key.shard())
            && keys.get(key).is_some_and(watch::Sender::is_closed)
        {
            keys.remove(key);
        }
    }
}

impl Host {
    /// Ends the streams whenever the lease expires, because another host may then change the keys.
    pub(super) async fn end_streams_without_lease(self: Arc<Self>) {
        loop {
            self.shards.lease_ended().await;
            lock(&self.watched.0).clear();
            sleep(self.shards.lease_duration() / 5).await;
        }
    }

    pub(super) async fn stream_changes(self: Arc<Self>, key: Key, mut stream: StreamSender<()>) -> StreamResult {
        if key.check().is_err() {
            return Ok(());
        }
        let _cleanup = Cleanup(&self.watched, &key);
        let mut changes = self.watched.subscribe(&key);
        // After the subscription, so that the shard cannot close unnoticed.
        if !lock(&self.activations).is_open(key.shard()) || !self.shards.has_lease() {
            return Ok(());
        }
        while stream.send(()).await.is_ok() && changes.changed().await.is_ok() {}
        Ok(())
    }
}
