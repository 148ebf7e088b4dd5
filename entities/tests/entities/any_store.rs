//! One type for the stores of a [`Cluster`](crate::cluster::Cluster).

use distribute::Bytes;
use distribute_entities::store::{
    Change, CheckedWrite, KeyScan, Record, RecordRemoval, RecordScan, RecordWrite, Row, SaveOutcome, Store, TimedState,
    TimerScan, Write,
};
use distribute_entities::{Key, MemoryStore, RemoteStore, StoreError};

#[derive(Clone)]
pub(crate) enum AnyStore {
    Memory(MemoryStore),
    Remote(RemoteStore),
    #[cfg(feature = "replicated")]
    Replicated(distribute_entities::ReplicatedStore),
}

macro_rules! forward {
    ($any:expr, $store:ident => $call:expr) => {
        match $any {
            AnyStore::Memory($store) => $call,
            AnyStore::Remote($store) => $call,
            #[cfg(feature = "replicated")]
            AnyStore::Replicated($store) => $call,
        }
    };
}

macro_rules! operations {
    ($($name:ident($input:ty) -> $output:ty;)*) => {$(
        async fn $name(&self, kind: &str, input: &$input) -> Result<$output, StoreError> {
            forward!(self, store => store.$name(kind, input).await)
        }
    )*};
}

impl Store for AnyStore {
    operations! {
        rows(str) -> Vec<Row>;
        swap([Change]) -> Vec<bool>;
        load([Key]) -> Vec<Option<Bytes>>;
        save([Write]) -> Vec<bool>;
        save_checked([CheckedWrite]) -> Vec<SaveOutcome>;
        load_timed([Key]) -> Vec<TimedState>;
        scan_timers(TimerScan) -> Vec<(u64, Key)>;
        scan_keys(KeyScan) -> Vec<Key>;
        remove_tombstones(KeyScan) -> Option<Key>;
        save_with_records([RecordWrite]) -> Vec<SaveOutcome>;
        scan_records(RecordScan) -> Vec<Record>;
        remove_records([RecordRemoval]) -> Vec<bool>;
    }

    fn max_write_size(&self) -> usize {
        forward!(self, store => store.max_write_size())
    }

    async fn checkpoint(&self) -> Result<(), StoreError> {
        forward!(self, store => store.checkpoint().await)
    }
}
