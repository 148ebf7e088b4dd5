//! A caller that writes without a pause, and measures the service that it gets.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute_entities::ReplicatedStore;
use distribute_entities::store::{Change, Store};
use kit::{millis, until};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::site::KIND;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Service {
    pub(crate) writes: u64,
    pub(crate) errors: u64,
    /// Longest time between two confirmed writes.
    pub(crate) pause: Duration,
}

pub(crate) struct Load {
    store: ReplicatedStore,
    service: Arc<Mutex<Service>>,
    task: JoinHandle<()>,
}

impl Load {
    pub(crate) fn start(store: ReplicatedStore) -> Self {
        let service = Arc::<Mutex<Service>>::default();
        Self { task: tokio::spawn(write(store.clone(), service.clone())), store, service }
    }

    /// Waits for ten more writes.
    pub(crate) async fn progress(&self) {
        let writes = || self.service.lock().unwrap().writes;
        let before = writes();
        until("writes continue", || writes() >= before + 10).await;
    }

    /// Checks that the store has each confirmed write.
    pub(crate) async fn finish(self) -> Service {
        self.progress().await;
        self.task.abort();
        let service = *self.service.lock().unwrap();
        let stored = self.store.rows(KIND, "load/").await.unwrap().len() as u64;
        assert!((service.writes..=service.writes + 1).contains(&stored), "{stored} rows after {service:?}");
        service
    }
}

async fn write(store: ReplicatedStore, service: Arc<Mutex<Service>>) {
    let mut last = Instant::now();
    loop {
        let name = format!("load/{}", service.lock().unwrap().writes);
        let result = store.swap(KIND, &[Change { name, version: 0, value: Some("".into()) }]).await;
        {
            let mut service = service.lock().unwrap();
            if result.is_ok() {
                service.writes += 1;
                service.pause = service.pause.max(last.elapsed());
                last = Instant::now();
            } else {
                service.errors += 1;
            }
        }
        sleep(millis(20)).await;
    }
}
