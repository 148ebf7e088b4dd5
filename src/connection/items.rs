//! Writers of the items of streaming calls. Each direction of a call has a QUIC stream of its own, so that a lost packet
//! delays no other call. If the connection is replaced, the items continue on a stream of the next one.

use std::sync::Arc;

use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tracing::Instrument;

use super::ConnectionDriver;
use crate::session::calls::items::NewStream;
use crate::session::lane::{Lane, Take};
use crate::sync::lock;
use crate::transport::connection::{Sender, StreamError};
use crate::wire::StreamKind;

/// Opens a stream for each call that has items, and starts its writer.
pub(super) async fn write_items(driver: &Arc<ConnectionDriver>) -> Result<(), StreamError> {
    let (mut writing, is_leaving) = (JoinSet::new(), watch::Sender::new(false));
    let large_turns = Arc::new(Semaphore::new(driver.large_streams));
    let ended = |written: Result<_, _>| written.unwrap_or(Err(StreamError::ConnectionEnded));
    loop {
        std::iter::from_fn(|| writing.try_join_next()).try_for_each(ended)?;
        match driver.session.take_stream(driver.id) {
            Take::Detached => break,
            Take::Empty => tokio::select! {
                biased;
                () = driver.lanes.notified(Lane::Items) => {}
                Some(written) = writing.join_next() => ended(written)?,
            },
            Take::Frames(new) if new.items.is_aborted() => {}
            Take::Frames(new) => {
                let stream = driver.connection.open_items().await?;
                lock(&driver.lanes.writers).opened += 1;
                let call = write_call(driver.clone(), stream, new, large_turns.clone(), is_leaving.subscribe());
                writing.spawn(call.in_current_span());
            }
        }
    }
    is_leaving.send_replace(true);
    while let Some(written) = writing.join_next().await {
        ended(written)?;
    }
    Ok(())
}

/// Writes the items of one call. The stream is reset if their reader has gone.
async fn write_call(
    driver: Arc<ConnectionDriver>,
    mut stream: Sender,
    NewStream { declaration, items }: NewStream,
    large_turns: Arc<Semaphore>,
    mut is_leaving: watch::Receiver<bool>,
) -> Result<(), StreamError> {
    let writing = async {
        stream.write_chunks(&mut [vec![StreamKind::Items.to_byte()].into(), declaration]).await?;
        loop {
            let (batch, is_last) = items.take(*is_leaving.borrow_and_update());
            if let Some(mut batch) = batch {
                driver.on_write();
                let mut chunks = [batch.take_frames(), std::mem::take(&mut batch.body)];
                // The peer has memory for few large frames. Many that wait for it would fill the window of the connection.
                let _turn = if chunks[1].is_empty() { None } else { large_turns.acquire().await.ok() };
                stream.write_chunks(&mut chunks).await?;
            }
            if is_last {
                stream.finish();
                return Ok(());
            }
            tokio::select! {
                biased;
                () = items.writable() => {}
                changed = is_leaving.changed() => changed.map_err(|_| StreamError::ConnectionEnded)?,
            }
        }
    };
    tokio::select! {
        biased;
        written = writing => written,
        () = items.aborted() => Ok(()),
    }
}
