//! Export and import of one kind.

mod file;
mod importer;

use tokio::io::{AsyncRead, AsyncWrite};

use self::file::{Reader, Writer};
use self::importer::Importer;
use super::keys::next_page;
use super::{DynStore, IMPORT_ROW, KeyScan, SHARD_PREFIX, Store, TimedState};
use crate::BoxFuture;
use crate::error::{StoreError, TransferError};
use crate::key::Key;

type Progress<'a> = &'a mut (dyn FnMut(u64) + Send);
type Transfer<'a> = BoxFuture<'a, Result<u64, TransferError>>;

/// Writes the keys, states, timers and epochs of a kind, and returns the number of keys. `progress` receives that number
/// after each page of up to 1,000 keys. The output is flushed, and all later versions can [`import`] it.
///
/// While hosts run, each key is from another moment. Stop them first to move an application.
///
/// # Errors
/// [`TransferError`] if the store or the writer fails, or if the store has never had the kind.
///
/// # Cancel safety
/// If the future is dropped, the output is incomplete, and an import rejects it.
pub async fn export(
    store: &impl Store,
    kind: &str,
    mut output: impl AsyncWrite + Send + Unpin,
    mut progress: impl FnMut(u64) + Send,
) -> Result<u64, TransferError> {
    export_boxed(store, kind, Writer::new(&mut output), &mut progress).await
}

fn export_boxed<'a>(
    store: &'a dyn DynStore,
    kind: &'a str,
    mut file: Writer<'a>,
    progress: Progress<'a>,
) -> Transfer<'a> {
    Box::pin(async move {
        let rows = store.dyn_rows(kind, "").await?;
        if rows.is_empty() || rows.iter().any(|row| row.name == IMPORT_ROW) {
            return Err(TransferError::UnknownKind(kind.to_owned()));
        }
        file.start(kind).await?;
        let mut scan = KeyScan::new("");
        while let Some(mut keys) = next_page(store, kind, &mut scan).await? {
            while !keys.is_empty() {
                for (key, TimedState { state, due }) in load_some(store, kind, &mut keys).await? {
                    if let Some(state) = state {
                        file.entity(&key, &state, due).await?;
                    }
                }
            }
            progress(file.count());
        }
        // Last, so that no state is from a later epoch.
        file.finish(&store.dyn_rows(kind, SHARD_PREFIX).await?).await
    })
}

/// Loads and removes the first keys.
async fn load_some(
    store: &dyn DynStore,
    kind: &str,
    keys: &mut Vec<Key>,
) -> Result<Vec<(Key, TimedState)>, StoreError> {
    let states = store.dyn_load_timed(kind, keys).await?;
    if !(1..=keys.len()).contains(&states.len()) {
        return Err(StoreError::Unavailable(format!("{} results for {} keys", states.len(), keys.len())));
    }
    Ok(keys.drain(..states.len()).zip(states).collect())
}

/// Reads an [`export`] into a store that has no keys and no hosts of the kind, and returns the number of keys. `progress`
/// receives that number after each batch of up to 1,000 keys. No [epoch](crate::EntityContext::epoch) decreases.
///
/// # Errors
/// [`TransferError`] if the store or the reader fails, if the kind is in use, or if the input is incomplete, damaged or
/// of another kind.
///
/// # Cancel safety
/// If an import fails or is dropped after its start, hosts refuse the kind until another one has replaced it, or until
/// [`abandon_import`].
pub async fn import(
    store: &impl Store,
    kind: &str,
    mut input: impl AsyncRead + Send + Unpin,
    mut progress: impl FnMut(u64) + Send,
) -> Result<u64, TransferError> {
    import_boxed(store, kind, Reader::new(&mut input), &mut progress).await
}

fn import_boxed<'a>(
    store: &'a dyn DynStore,
    kind: &'a str,
    mut file: Reader<'a>,
    progress: Progress<'a>,
) -> Transfer<'a> {
    Box::pin(async move {
        if let Err(error) = file.start(kind).await {
            // A kind that is in use stays as it is.
            let _ = Importer::block(store, kind).await;
            return Err(error);
        }
        let mut importer = Importer::start(store, kind).await?;
        while let Some((key, state)) = file.entity().await? {
            if importer.add(key, state) {
                importer.flush().await?;
                progress(file.count());
            }
        }
        let shards = file.finish().await?;
        importer.finish(shards).await?;
        progress(file.count());
        Ok(file.count())
    })
}

/// Deletes the keys of an unfinished [`import`], so that hosts start with an empty kind. Returns false, and changes nothing,
/// if the kind has no such import.
///
/// # Errors
/// [`TransferError`] if the store fails, or if another import starts.
///
/// # Cancel safety
/// If the future is dropped, hosts may still refuse the kind. It can be repeated.
pub async fn abandon_import(store: &impl Store, kind: &str) -> Result<bool, TransferError> {
    Importer::abandon(store, kind).await
}
