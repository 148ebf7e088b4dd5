//! The place through which handles find their host. It keeps neither the host nor its store.

use std::sync::{Arc, Mutex, Weak};

use super::Host;
use crate::lock;
use crate::queue::outbox::Outbox;
use crate::shards::ShardUser;
use crate::stats::HostStats;

#[derive(Default)]
pub(crate) struct HostSlot {
    host: Mutex<Weak<Host>>,
    last_stats: Mutex<Option<HostStats>>,
}

impl HostSlot {
    pub(super) fn on_started(&self, host: &Arc<Host>) {
        *lock(&self.host) = Arc::downgrade(host);
    }

    pub(super) fn on_stopped(&self, host: &Host) {
        if self.get().is_some_and(|started| std::ptr::eq(&*started, host)) {
            *lock(&self.last_stats) = Some(host.stats());
        }
    }

    fn get(&self) -> Option<Arc<Host>> {
        lock(&self.host).upgrade()
    }

    pub(crate) fn outbox(&self) -> Option<Arc<Outbox>> {
        self.get().map(|host| host.outbox.clone())
    }

    pub(crate) fn stats(&self) -> Option<HostStats> {
        self.get().map(|host| host.stats()).or_else(|| lock(&self.last_stats).clone())
    }
}
