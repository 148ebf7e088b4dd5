//! Writers of the items of streaming calls. Each direction of a call has a QUIC stream of its own, so that a lost packet
//! delays no other call. If the connection is replaced, the items continue on a stream of the next one.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::Instrument;

use super::ConnectionDriver;
use crate::session::calls::items::{Batch, NewStream};
use crate::session::lane::{Lane, Take};
use crate::transport::connection::{MAX_LIGHT_WRITE, Sender, StreamError};
use crate::util::sync::lock;
use crate::wire::StreamKind;

/// Opens a stream for each call that has items, and starts its writer.
pub(super) async fn write_items(driver: &Arc<ConnectionDriver>) -> Result<(), StreamError> {
    let mut writing = JoinSet::new();
    let is_leaving = watch::Sender::new(false);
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
                let call = write_call(driver.clone(), stream, new, is_leaving.subscribe());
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
    mut is_leaving: watch::Receiver<bool>,
) -> Result<(), StreamError> {
    let writing = async {
        stream.write_chunks(&mut [vec![StreamKind::Items.to_byte()].into(), declaration]).await?;
        loop {
            let (batch, is_last) = items.take(*is_leaving.borrow_and_update());
            let is_empty = batch.is_none();
            if let Some(batch) = batch {
                write_batch(&driver, &mut stream, batch).await?;
            }
            if is_last {
                stream.finish();
                return Ok(());
            }
            if !is_empty {
                continue;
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

async fn write_batch(driver: &ConnectionDriver, stream: &mut Sender, mut batch: Batch) -> Result<(), StreamError> {
    driver.on_write();
    let is_large = !batch.body.is_empty();
    let gate = if is_large { &driver.large_frames } else { &driver.batches };
    let mut chunks = [batch.take_frames(), std::mem::take(&mut batch.body)];
    let bytes = chunks[0].len() + chunks[1].len();
    let _pass = if bytes > MAX_LIGHT_WRITE { Some(gate.enter(bytes).await) } else { None };
    // The stream also takes the turns of the streams that wait at the gate.
    stream.share.set_flows(gate.crowding());
    if is_large { driver.paused.write(stream, chunks).await } else { stream.write_chunks(&mut chunks).await }
}
