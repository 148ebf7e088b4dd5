//! The files of the first format, which never change. `tests/compat/files/README.md` describes them.

use std::fs;
use std::path::Path;

use distribute::Bytes;
use distribute_entities::store::Store;
use distribute_entities::{ReplicatedStore, SqliteStore};

use crate::site::{Mode, Site, VOTERS, tables};

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/compat/files/replicated-1");

#[tokio::test(start_paused = true)]
async fn released_log_leads_to_the_released_state() {
    for file in ["log.db", "state.db"] {
        let mut site = Site::empty().await;
        let expected = site.root.path().join("expected.db");
        fs::copy(Path::new(FILES).join("state.db"), &expected).unwrap();
        fs::copy(Path::new(FILES).join(file), site.path(1)).unwrap();
        let backup = site.root.path().join("backup.db");
        ReplicatedStore::salvage(site.path(1), &backup).await.unwrap();
        assert_content(&SqliteStore::open_existing(backup).await.unwrap()).await;

        // The new voters receive a snapshot.
        site.start_all(&VOTERS, &VOTERS, Mode::OpenExisting).await;
        site.settle().await;
        site.assert_equal_states(&VOTERS).await;
        assert!(tables(&site.path(1)) == tables(&expected), "{file}");
        assert_content(&site.store(2)).await;
    }
}

async fn assert_content(store: &impl Store) {
    let loaded = store.load_timed("released", &["saved", "timed", "deleted"].map(Into::into)).await.unwrap();
    let loaded = Vec::from_iter(loaded.into_iter().map(|timed| (timed.state, timed.due)));
    assert_eq!(loaded, [(Some(Bytes::from("plain")), None), (Some("checked".into()), Some(1234)), (None, None)]);
}
