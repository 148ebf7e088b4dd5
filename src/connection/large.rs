//! Writer of large frames, each of which has a stream of its own.

use std::sync::Arc;

use tokio::task::JoinSet;
use tracing::Instrument;

use super::ConnectionDriver;
use crate::session::lane::{Lane, Large, LargeFrame, Take};
use crate::transport::connection::{Sender, StreamError};
use crate::wire::StreamKind;

/// Writes the large frames of one kind, on up to `quic.large_message_streams` streams at a time.
pub(super) async fn write_large(driver: &Arc<ConnectionDriver>, kind: Large) -> Result<(), StreamError> {
    let (session, lane) = (&driver.session, Lane::Large(kind));
    let stream_kind = if kind == Large::Call { StreamKind::LargeCall } else { StreamKind::LargeMessage };
    let (mut writing, mut opened) = (JoinSet::new(), None);
    loop {
        let has_room = writing.len() < driver.large_streams;
        // The peer counts streams, so an unused one is kept for the next frame.
        if has_room && session.has_calls(driver.id, lane) {
            driver.open_for_calls(&mut opened, stream_kind, 0).await?;
        }
        match if has_room { session.take_large(driver.id, kind) } else { Take::Empty } {
            Take::Detached => break,
            Take::Empty => tokio::select! {
                biased;
                Some(written) = writing.join_next() => written.unwrap_or(Err(StreamError::ConnectionEnded))?,
                () = driver.lanes.notified(lane), if has_room => {}
            },
            Take::Frames(frame) => {
                driver.on_write();
                let stream = match opened.take() {
                    Some(stream) => stream,
                    None => driver.open(stream_kind, 0).await?,
                };
                writing.spawn(write_frame(driver.clone(), lane, stream, frame).in_current_span());
            }
        }
    }
    while let Some(written) = writing.join_next().await {
        written.unwrap_or(Err(StreamError::ConnectionEnded))?;
    }
    Ok(())
}

/// Writes one frame. The stream is reset if the frame is cancelled.
async fn write_frame(
    driver: Arc<ConnectionDriver>,
    lane: Lane,
    mut stream: Sender,
    LargeFrame { head, body, cost, mut on_written }: LargeFrame,
) -> Result<(), StreamError> {
    let writing = async {
        stream.write(&head).await?;
        stream.write_chunk(body).await?;
        // Without waiting, QUIC would buffer all large frames at once, and divide the bandwidth among them.
        stream.finish_and_wait().await
    };
    let written = tokio::select! {
        written = writing => written,
        Some(()) = async { on_written.as_mut()?.closed().await; Some(()) } => Ok(()),
    };
    driver.session.written(lane, cost);
    written.map(|()| _ = on_written.map(|on_written| on_written.send(())))
}
