//! Warnings about programs that work, but lack a protection of their stored values.

use std::sync::Mutex;

use crate::{TARGET, lock};

/// Warns once for each type or server of a store. The list belongs to the process, because a store has no node.
pub(crate) fn warn_of_unchecked_saves(store: &str) {
    static WARNED: Mutex<Vec<String>> = Mutex::new(Vec::new());

    let mut warned = lock(&WARNED);
    if warned.iter().any(|known| known == store) {
        return;
    }
    warned.push(store.to_owned());
    drop(warned);
    tracing::warn!(
        target: TARGET,
        store,
        risk = "after a restore or a failover of the database, an entity may overwrite state that it has not loaded",
        remedy = "implement or forward `Store::save_checked`",
        "store saves without a check for conflicts"
    );
}
