//! Streams of [`Bytes`] as [`AsyncRead`] and [`AsyncWrite`].
//!
//! The adapters of `tokio-util` do not fit: its reader reports a regular end after an error, and its writer needs a
//! `Sink`.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use bytes::{Buf, Bytes};
use futures_core::Stream;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, ReadBuf};

use super::{RequestSender, RequestStream, ResponseStream, StreamSender};
use crate::error::SendError;
use crate::proto::calls::MAX_UNASKED;

impl ResponseStream<Bytes> {
    /// Returns a reader of the concatenated responses.
    pub fn into_reader(self) -> ByteReader {
        ByteReader::new(self)
    }
}

impl RequestStream<Bytes> {
    /// Returns a reader of the concatenated requests.
    pub fn into_reader(self) -> ByteReader {
        ByteReader::new(self)
    }
}

impl StreamSender<Bytes> {
    /// Returns a writer of responses. Shut it down before the handler returns, or the caller gets an error at the end.
    pub fn into_writer(self) -> ByteWriter {
        self.set_incomplete(true);
        ByteWriter::new(self.max_size(), Sender::Responses(self))
    }
}

impl RequestSender<Bytes> {
    /// Returns a writer of requests. Its shutdown [finishes](Self::finish) them.
    pub fn into_writer(self) -> ByteWriter {
        ByteWriter::new(self.max_size(), Sender::Requests(self))
    }
}

/// Reads a stream of [`Bytes`], see [`ResponseStream::into_reader`] and [`RequestStream::into_reader`].
///
/// # Errors
/// A read returns no bytes only at the end of a complete stream. If the stream broke off, all reads after its last
/// bytes fail. The [`io::Error`] contains the error of the stream.
///
/// # Cancel safety
/// No bytes are lost if a read is dropped.
pub struct ByteReader {
    next: Box<dyn FnMut(&mut Context<'_>) -> Poll<io::Result<Option<Bytes>>> + Send + Sync>,
    unread: Bytes,
}

impl ByteReader {
    fn new<E>(mut items: impl Stream<Item = Result<Bytes, E>> + Unpin + Send + Sync + 'static) -> Self
    where
        E: std::error::Error + Clone + Send + Sync + 'static,
    {
        let mut failure = None;
        let next = move |context: &mut Context<'_>| {
            let item = match failure.take() {
                Some(error) => Err(error),
                None => ready!(Pin::new(&mut items).poll_next(context)).transpose(),
            };
            Poll::Ready(item.map_err(|error: E| io::Error::other(failure.insert(error).clone())))
        };
        Self { next: Box::new(next), unread: Bytes::new() }
    }
}

impl AsyncBufRead for ByteReader {
    fn poll_fill_buf(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        let this = self.get_mut();
        // An empty item is not the end.
        while this.unread.is_empty()
            && let Some(bytes) = ready!((this.next)(context))?
        {
            this.unread = bytes;
        }
        Poll::Ready(Ok(&this.unread))
    }

    fn consume(mut self: Pin<&mut Self>, amount: usize) {
        self.unread.advance(amount);
    }
}

impl AsyncRead for ByteReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let unread = ready!(self.as_mut().poll_fill_buf(context))?;
        let amount = unread.len().min(buffer.remaining());
        buffer.put_slice(&unread[..amount]);
        self.consume(amount);
        Poll::Ready(Ok(()))
    }
}

impl fmt::Debug for ByteReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ByteReader").finish_non_exhaustive()
    }
}

/// Writes a stream of [`Bytes`], see [`StreamSender::into_writer`] and [`RequestSender::into_writer`].
///
/// Each write sends one item of up to 16 KiB. If the reader is too slow, the writer keeps that item until the next write
/// or flush. **The stream is complete only after `shutdown`.** Without it, the other side gets an error, so a copy that
/// fails halfway never looks complete.
///
/// The caller of a method sees the end of the responses when the handler returns.
///
/// # Errors
/// [`io::ErrorKind::BrokenPipe`] if the other side reads no more, or the call has ended. Then the response of the call
/// has the reason. [`io::ErrorKind::TimedOut`] at the deadline of the call.
///
/// # Cancel safety
/// A write that is dropped before it returns has sent none of its bytes. A dropped flush or shutdown can be repeated.
pub struct ByteWriter {
    state: State,
    max_item: usize,
}

enum Sender {
    Requests(RequestSender<Bytes>),
    Responses(StreamSender<Bytes>),
}

enum State {
    Idle(Box<Sender>),
    /// The mutex only makes the type `Sync`.
    Sending(std::sync::Mutex<Sending>),
    Failed(SendError),
    Complete,
}

type Sending = Pin<Box<dyn Future<Output = State> + Send>>;

impl ByteWriter {
    fn new(max_size: usize, sender: Sender) -> Self {
        Self { state: State::Idle(Box::new(sender)), max_item: max_size.clamp(1, MAX_UNASKED) }
    }

    /// Waits until the last item is sent, and takes the sender. Returns `None` after the shutdown.
    fn poll_sender(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Option<Box<Sender>>>> {
        ready!(Pin::new(&mut *self).poll_flush(context))?;
        let State::Idle(sender) = std::mem::replace(&mut self.state, State::Complete) else {
            return Poll::Ready(Ok(None));
        };
        Poll::Ready(Ok(Some(sender)))
    }
}

impl AsyncWrite for ByteWriter {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut sender = ready!(self.poll_sender(context))?.ok_or_else(|| io_error(SendError::StreamClosed))?;
        let len = bytes.len().min(self.max_item);
        let item = Bytes::copy_from_slice(&bytes[..len]);
        let sending: Sending = Box::pin(async move {
            let sent = match &mut *sender {
                Sender::Requests(sender) => sender.send(item).await,
                Sender::Responses(sender) => sender.send(item).await,
            };
            sent.map_or_else(State::Failed, |()| State::Idle(sender))
        });
        self.state = State::Sending(sending.into());
        match self.poll_flush(context) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            _ => Poll::Ready(Ok(len)),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let State::Sending(sending) = &self.state {
            let state = ready!(crate::sync::lock(sending).as_mut().poll(context));
            self.state = state;
        }
        Poll::Ready(if let State::Failed(error) = &self.state { Err(io_error(error.clone())) } else { Ok(()) })
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match ready!(self.poll_sender(context))?.map(|sender| *sender) {
            Some(Sender::Requests(sender)) => sender.finish().map_err(io_error)?,
            Some(Sender::Responses(sender)) => sender.set_incomplete(false),
            None => {}
        }
        Poll::Ready(Ok(()))
    }
}

fn io_error(error: SendError) -> io::Error {
    let kind = match error {
        SendError::StreamClosed => io::ErrorKind::BrokenPipe,
        SendError::Timeout(_) => io::ErrorKind::TimedOut,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error)
}

impl fmt::Debug for ByteWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ByteWriter").finish_non_exhaustive()
    }
}
