//! Writer of large frames, each of which has a stream of its own.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tracing::Instrument;

use super::ConnectionDriver;
use crate::session::Session;
use crate::session::lane::{Lane, Large, LargeFrame, Take};
use crate::transport::connection::{Sender, StreamError};

/// Writes the large frames of one kind, on up to `quic.large_message_streams` streams at a time. The next frame
/// starts when QUIC has accepted an earlier one, so its send buffer limits the frames in flight.
pub(super) async fn write_large(driver: &Arc<ConnectionDriver>, kind: Large) -> Result<(), StreamError> {
    let (session, lane) = (&driver.session, Lane::Large(kind));
    let (mut writing, mut opened) = (JoinSet::new(), None);
    let turns = Arc::new(Semaphore::new(driver.large_streams));
    loop {
        let turn = tokio::select! {
            biased;
            Some(written) = writing.join_next() => {
                written.unwrap_or(Err(StreamError::ConnectionEnded))?;
                continue;
            }
            Ok(turn) = turns.clone().acquire_owned() => turn,
        };
        // The peer counts streams, so an unused one is kept for the next frame.
        if session.has_calls(driver.id, lane) {
            driver.open_for_calls(&mut opened, lane).await?;
        }
        match session.take_large(driver.id, kind) {
            Take::Detached => break,
            Take::Empty => tokio::select! {
                biased;
                Some(written) = writing.join_next() => written.unwrap_or(Err(StreamError::ConnectionEnded))?,
                () = driver.lanes.notified(lane) => {}
            },
            Take::Frames(frame) => {
                driver.on_write();
                let stream = match opened.take() {
                    Some(stream) => stream,
                    None => driver.open(lane).await?,
                };
                let buffered = Buffered { session: session.clone(), lane, cost: frame.cost, _turn: turn };
                writing.spawn(write_frame(driver.clone(), stream, frame, buffered).in_current_span());
            }
        }
    }
    while let Some(written) = writing.join_next().await {
        written.unwrap_or(Err(StreamError::ConnectionEnded))?;
    }
    Ok(())
}

/// A frame that QUIC has not accepted yet. Dropping it frees its space in the send buffer.
struct Buffered {
    session: Arc<Session>,
    lane: Lane,
    cost: u64,
    _turn: OwnedSemaphorePermit,
}

impl Drop for Buffered {
    fn drop(&mut self) {
        self.session.written(self.lane, self.cost);
    }
}

/// Writes one frame. The stream is reset if the frame is cancelled before QUIC has accepted it.
async fn write_frame(
    driver: Arc<ConnectionDriver>,
    mut stream: Sender,
    frame: LargeFrame,
    buffered: Buffered,
) -> Result<(), StreamError> {
    let LargeFrame { head, body, mut on_written, .. } = frame;
    let writing = async {
        let flows = stream.share.flows().div_ceil(driver.large_streams);
        let pass = driver.large_frames.enter_for(flows, head.len() + body.len()).await;
        driver.paused.write(&mut stream, [head.into(), body]).await?;
        drop(pass);
        drop(buffered);
        stream.finish_and_wait().await
    };
    let written = tokio::select! {
        biased;
        written = writing => written,
        Some(()) = async { on_written.as_mut()?.closed().await; Some(()) } => Ok(()),
    };
    written.map(|()| _ = on_written.map(|on_written| on_written.send(())))
}
