//! Writer of large frames, each of which has a stream of its own.

use std::sync::Arc;

use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tracing::Instrument;

use super::ConnectionDriver;
use crate::proto::flow::SizeClass;
use crate::session::Session;
use crate::session::calls::classes::Member;
use crate::session::lane::{Lane, Large, LargeFrame, Take};
use crate::transport::connection::{Sender, StreamError};
use crate::util::sync::lock;

/// Writes the large frames of one kind, on up to `quic.large_message_streams` streams at a time for each
/// size class. The next frame starts when QUIC has accepted an earlier one, so its send buffer limits the frames in flight.
pub(super) async fn write_large(driver: &Arc<ConnectionDriver>, kind: Large) -> Result<(), StreamError> {
    let session = &driver.session;
    let lane = Lane::Large(kind);
    let mut writing = JoinSet::new();
    let mut opened = None;
    // The class of each `Buffered` frame.
    let mut classes = Vec::new();
    let mut turns = Turns::default();
    let (on_accepted, mut accepted) = mpsc::unbounded_channel::<SizeClass>();
    loop {
        while let Ok(class) = accepted.try_recv() {
            class.remove_from(&mut classes);
        }
        let is_full = |class: &SizeClass| classes.iter().filter(|it| *it == class).count() >= driver.large_streams;
        let skipped: Vec<_> = classes.iter().copied().filter(is_full).collect();
        // The peer counts streams, so an unused one is kept for the next frame.
        if kind == Large::Call && session.has_large_call(driver.id, &skipped) {
            driver.open_for_calls(&mut opened, lane).await?;
        }
        match session.take_large(driver.id, kind, &skipped) {
            Take::Detached if skipped.is_empty() => break,
            Take::Detached | Take::Empty => tokio::select! {
                biased;
                Some(written) = writing.join_next() => written.unwrap_or(Err(StreamError::ConnectionEnded))?,
                Some(class) = accepted.recv() => class.remove_from(&mut classes),
                () = driver.lanes.notified(lane) => {}
            },
            Take::Frames(mut frame) => {
                driver.on_write();
                classes.push(frame.class);
                let buffered = Buffered {
                    session: session.clone(),
                    lane,
                    cost: frame.cost,
                    class: frame.class,
                    turn: frame.mailbox.map(|mailbox| turns.next((mailbox, frame.class))),
                    _member: frame.member.take(),
                    on_accepted: on_accepted.clone(),
                };
                let mut stream = match opened.take() {
                    Some(stream) => stream,
                    None => driver.open(lane).await?,
                };
                stream.share = lock(&driver.lanes.large_shares).entry((kind, frame.class)).or_default().clone();
                writing.spawn(write_frame(driver.clone(), stream, frame, buffered).in_current_span());
            }
        }
    }
    while let Some(written) = writing.join_next().await {
        written.unwrap_or(Err(StreamError::ConnectionEnded))?;
    }
    Ok(())
}

/// Orders the frames to each mailbox. If they shared the path, the first one would arrive as late as the last.
/// Each class has its own order, so that no stream of a class waits for a much larger frame.
#[derive(Default)]
struct Turns {
    /// Each mailbox with a `Buffered` frame, and the end of its last turn.
    last: Vec<((u64, SizeClass), oneshot::Receiver<()>)>,
}

/// Ends when it is dropped.
struct Turn {
    previous: Option<oneshot::Receiver<()>>,
    _end: oneshot::Sender<()>,
}

impl Turns {
    fn next(&mut self, key: (u64, SizeClass)) -> Turn {
        self.last.retain_mut(|(_, ended)| ended.try_recv() == Err(TryRecvError::Empty));
        let at = self.last.iter().position(|(other, _)| *other == key);
        let previous = at.map(|at| self.last.swap_remove(at).1);
        let (_end, ended) = oneshot::channel();
        self.last.push((key, ended));
        Turn { previous, _end }
    }
}

/// A frame that QUIC has not accepted yet. Dropping it frees its space in the send buffer.
struct Buffered {
    session: Arc<Session>,
    lane: Lane,
    cost: u64,
    class: SizeClass,
    turn: Option<Turn>,
    _member: Option<Box<Member>>,
    on_accepted: mpsc::UnboundedSender<SizeClass>,
}

impl Drop for Buffered {
    fn drop(&mut self) {
        self.session.written(self.lane, self.cost);
        let _ = self.on_accepted.send(self.class);
    }
}

/// Writes one frame. The stream is reset if the frame is cancelled before QUIC has accepted it.
async fn write_frame(
    driver: Arc<ConnectionDriver>,
    mut stream: Sender,
    frame: LargeFrame,
    mut buffered: Buffered,
) -> Result<(), StreamError> {
    let LargeFrame { head, body, mut on_written, .. } = frame;
    let writing = async {
        if let Some(Turn { previous: Some(ended), .. }) = &mut buffered.turn {
            let _ = ended.await;
        }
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
