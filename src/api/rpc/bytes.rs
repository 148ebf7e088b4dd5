//! Streams of [`Bytes`] as [`AsyncRead`] and [`AsyncWrite`].
//!
//! The adapters of `tokio-util` do not fit: its reader reports a regular end after an error, and its writer needs a
//! `Sink`.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use bytes::{Buf, Bytes};
use futures_core::Stream;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop::poll_proceed;
use tokio::time::{Sleep, sleep_until};

use super::{RequestSender, RequestStream, ResponseStream, StreamSender};
use crate::api::message::types::type_info;
use crate::error::SendError;
use crate::proto::streams::MAX_UNASKED;
use crate::session::outbox::Body;
use crate::session::schemas::TypeInfo;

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
        self.open_writer();
        ByteWriter::new(self.max_size(), None, Sender::Responses(self))
    }
}

impl RequestSender<Bytes> {
    /// Returns a writer of requests. Its shutdown [finishes](Self::finish) them.
    pub fn into_writer(self) -> ByteWriter {
        let timer = Box::pin(self.raw.shared.in_runtime(|| sleep_until(self.raw.deadline)));
        let deadline = Some((timer, SendError::Timeout(self.raw.total_timeout)));
        ByteWriter::new(self.raw.max_size(), deadline, Sender::Requests(self))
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
    next: PollNext,
    unread: Bytes,
}

type PollNext = Box<dyn FnMut(&mut Context<'_>) -> Poll<io::Result<Option<Bytes>>> + Send + Sync>;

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
/// A write accepts up to 16 KiB, waits while the reader is too slow, and needs no flush. Several writes may arrive as
/// one request or response.
///
/// **The stream is complete only after `shutdown`.** Without it, the other side gets an error, so a copy that
/// fails halfway never looks complete.
///
/// # Closing one direction
/// While the requests of a call are open, the handler's `shutdown` ends only its responses, as with a TCP socket.
/// Either side can therefore close first, which a proxy needs:
///
/// ```
/// use distribute::Bytes;
/// use distribute::rpc::{RequestStream, StreamResult, StreamSender};
/// use tokio::io::{copy_bidirectional, join};
/// use tokio::net::TcpStream;
///
/// async fn forward(requests: RequestStream<Bytes>, responses: StreamSender<Bytes>) -> StreamResult {
///     let mut backend = TcpStream::connect("127.0.0.1:5432").await?;
///     let mut caller = join(requests.into_reader(), responses.into_writer());
///     copy_bidirectional(&mut caller, &mut backend).await?;
///     Ok(())
/// }
/// ```
///
/// After the responses have ended in this way, the caller may drop them, and the handler continues. The caller does not
/// learn whether the handler fails later. A shutdown of the caller's node waits for that handler, for up to
/// [`Config::shutdown_timeout`](crate::Config::shutdown_timeout).
///
/// In all other cases, the responses end when the handler returns.
///
/// # Errors
/// [`io::ErrorKind::BrokenPipe`] if the other side reads no more, or the call has ended. Then the response of the call
/// has the reason. [`io::ErrorKind::TimedOut`] at the deadline of the call.
///
/// # Cancel safety
/// A write that is dropped before it returns has sent none of its bytes. A dropped flush or shutdown can be repeated.
pub struct ByteWriter {
    state: State,
    kind: TypeInfo,
    max_item: usize,
    /// Deadline of a caller, with its error. A handler is dropped at its deadline.
    deadline: Option<(Pin<Box<Sleep>>, SendError)>,
}

enum Sender {
    Requests(RequestSender<Bytes>),
    Responses(StreamSender<Bytes>),
}

enum State {
    Idle(Box<Sender>),
    Failed(Box<SendError>),
    Complete,
}

impl ByteWriter {
    fn new(max_size: usize, deadline: Option<(Pin<Box<Sleep>>, SendError)>, sender: Sender) -> Self {
        Self {
            state: State::Idle(Box::new(sender)),
            kind: type_info::<Bytes>(),
            max_item: max_size.clamp(1, MAX_UNASKED),
            deadline,
        }
    }

    fn poll_item(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<(), SendError>> {
        let State::Idle(sender) = &self.state else { return Poll::Ready(Err(SendError::StreamClosed)) };
        let result = |is_sent| Poll::Ready(if is_sent { Ok(()) } else { Err(SendError::StreamClosed) });
        let writer = match &**sender {
            Sender::Requests(sender) => &*sender.raw.writer,
            Sender::Responses(sender) => match sender.writer() {
                Some(writer) => writer,
                // The bytes are discarded, but the handler of a cast continues.
                None => return result(!sender.is_over()),
            },
        };
        if writer.poll_sendable(context.waker(), bytes.len()).is_pending() {
            let Some((timer, error)) = &mut self.deadline else { return Poll::Pending };
            return timer.as_mut().poll(context).map(|()| Err(error.clone()));
        }
        result(writer.try_send(self.kind, Body::Borrowed(bytes)))
    }
}

impl AsyncWrite for ByteWriter {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.as_mut().poll_flush(context))?;
        let coop = ready!(poll_proceed(context));
        let len = bytes.len().min(self.max_item);
        let written = ready!(self.poll_item(context, &bytes[..len]));
        coop.made_progress();
        Poll::Ready(written.map(|()| len).map_err(|error| {
            // The stream has a gap, so no shutdown may complete it.
            self.state = State::Failed(error.clone().into());
            io_error(error)
        }))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(if let State::Failed(error) = &self.state {
            Err(io_error(SendError::clone(error)))
        } else {
            Ok(())
        })
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(context))?;
        if let State::Idle(sender) = std::mem::replace(&mut self.state, State::Complete) {
            match *sender {
                Sender::Requests(sender) => sender.finish().map_err(io_error)?,
                Sender::Responses(sender) => sender.close_writer(),
            }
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
