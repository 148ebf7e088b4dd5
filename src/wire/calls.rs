//! Frames of calls.

use bytes::Bytes;

use super::layout::{Form, Variants, Wire, codes, layouts};
use super::primitives::{Fields, finished, skip, take_array, take_u8, take_varint};
use super::schema::WithShapes;
use super::{AttemptId, CallSchema, Explanation, Frame, TraceContext, WireError, put_varint};

/// A frame of a call stream, or the single frame of a large call's stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CallFrame {
    pub(crate) head: CallHeader,
    /// Empty except for calls, responses, streamed responses and replies.
    pub(crate) body: Bytes,
}

layouts! {
    /// Header of a [`CallFrame`].
    pub(crate) enum CallHeader {
        0x20 = Request { id: u64, call_schema: CallSchemaRef, timeout_ms: u64, options: RequestOptions },
        0x21 = Response { id: u64, call_schema: CallSchemaRef },
        /// The caller no longer waits for the response.
        0x22 = Cancel { id: u64 },
        /// End of a call without a response, or after the given number of streamed responses.
        0x23 = End { id: u64, status: CallStatus, items: u64 },
        /// Assigns a number to a schema in this session. Sent on each stream before the first use there.
        0x24 = Schema { number: u64 as SchemaNumber, call_schema: CallSchema as WithShapes },
        /// A streamed response, counted from 0.
        0x25 = StreamItem { id: u64, number: u64, call_schema: CallSchemaRef },
        /// Total credit for the streamed responses of a call.
        0x26 = MaxStreamData { id: u64, limit: u64 },
        /// Reply to a message that carries a `ReplyTo`.
        0x27 = Reply { serial: u64, secret: [u8; 8], call_schema: CallSchemaRef },
        /// End of a call whose request has another type than the method takes. The schema is that of the method.
        0x28 = TypeMismatch { id: u64, call_schema: CallSchemaRef },
        /// Report on a call to a mailbox of the sender.
        0x29 = NoReply { id: AttemptId, failure: ReplyFailure },
        /// End of a call whose message has another type than the mailbox takes. The schema is that of the mailbox.
        0x2a = MessageTypeMismatch { id: AttemptId, call_schema: CallSchemaRef },
        /// The sender leaves. Its mailboxes read no more calls of the receiver, and each call that they have read has a
        /// reply or a report before the GOAWAY.
        0x2b = MailboxCallsDrained,
        /// Like `End`, with a text.
        0x2c = Explained { id: u64, items: u64, explanation: Explanation },
        /// Like `NoReply`, with a text.
        0x2d = MessageExplained { id: AttemptId, explanation: Explanation },
        /// Request of a call whose caller then streams requests with the schema `items`.
        0x2e = StreamingRequest { id: u64, call_schema: CallSchemaRef, items: CallSchemaRef, timeout_ms: u64, options: RequestOptions },
        /// A streamed request, counted from 0.
        0x2f = RequestItem { id: u64, number: u64, call_schema: CallSchemaRef },
        /// The streamed requests are complete after the given number.
        0x30 = RequestEnd { id: u64, items: u64 },
        /// Total credit for the streamed requests of a call. There is none until the handler starts.
        0x31 = MaxRequestData { id: u64, limit: u64 },
        /// A streamed request with a body of this size is too large for the credit.
        0x32 = RequestBlocked { id: u64, number: u64, size: u64 },
        /// The handler waits for this streamed request, which may therefore exceed the credit.
        0x33 = RequestAwaited { id: u64, number: u64, size: u64 },
        /// The handler reads no more streamed requests. The call continues.
        0x34 = StopRequests { id: u64 },
        /// The streamed responses are complete after the given number, and the handler continues.
        0x35 = ResponseEnd { id: u64, items: u64 },
        /// The sender of streamed responses gives up credit. Both sides count these bytes as sent and read.
        0x36 = ResponseCreditReturned { id: u64, bytes: u64 },
        /// The same for streamed requests.
        0x37 = RequestCreditReturned { id: u64, bytes: u64 },
        /// The caller will not use a `RequestAwaited`. If it asks for this request again, it states a larger size.
        0x38 = RequestWithdrawn { id: u64, number: u64, size: u64 },
    }
}

/// Shared data by its assigned number, or in full after the number 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CallSchemaRef {
    Indexed(u64),
    Literal(Box<CallSchema>),
}

/// Optional parts of a request, announced by flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestOptions {
    pub(crate) mode: ResponseMode,
    pub(crate) trace: Option<TraceContext>,
}

/// Kind of response that the caller expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseMode {
    Unary,
    None,
    /// Streamed responses, with this initial credit.
    Stream {
        limit: u64,
    },
}

codes! {
    /// Reason why the callee ended a call.
    pub(crate) enum CallStatus: "status" {
        Ok = 0,
        NoSuchMethod = 1,
        /// The method does not accept the type or version of the request. Only sent if there is no buffer space for the
        /// frame `TypeMismatch`.
        TypeMismatch = 2,
        /// The request's body cannot be decoded.
        BadRequest = 3,
        Panicked = 4,
        Cancelled = 5,
        ShuttingDown = 6,
        Overloaded = 7,
        /// The deadline passed at the callee.
        DeadlineExceeded = 8,
        /// The response is larger than the caller's or the callee's limit.
        ResponseTooLarge = 9,
        /// Only one side treats the responses as a stream.
        StreamMismatch = 10,
        /// Middleware of the callee denied the call.
        PermissionDenied = 11,
    }
}

codes! {
    /// Reason why a call to a mailbox receives no reply. With the first four, the message was not handled.
    pub(crate) enum ReplyFailure: "reply failure" {
        /// The mailbox does not exist, or was closed before it read the message.
        NotRead = 1,
        Undecodable = 2,
        ShuttingDown = 3,
        /// The actor skipped the call, because its reply would be late.
        Overloaded = 4,
        /// The last copy of the `ReplyTo` was dropped.
        Dropped = 5,
        /// The owner of the `ReplyTo` panicked, or the reply cannot be encoded.
        Panicked = 6,
        /// The mailbox was dropped after it read the message. A reply may still be in flight.
        MailboxClosed = 7,
        /// The reply is larger than the caller's or the callee's limit.
        TooLarge = 8,
        /// The mailbox has read the message, and a failure may not be reported. The call continues.
        Untracked = 9,
    }
}

/// Flags of [`RequestOptions`].
const TRACED: u8 = 1;
const ONE_WAY: u8 = 2;
const ITEMS: u8 = 4;

/// Number of a schema, from 1.
struct SchemaNumber;

impl Form<u64> for SchemaNumber {
    fn put(number: &u64, out: &mut impl Fields) {
        number.put(out);
    }

    fn take(body: &mut Bytes) -> Result<u64, WireError> {
        match take_varint(body)? {
            0 => Err(WireError::Value("term number")),
            number => Ok(number),
        }
    }
}

impl Wire for CallSchemaRef {
    #[inline]
    fn put(&self, out: &mut impl Fields) {
        match self {
            Self::Indexed(number) => out.number(*number),
            Self::Literal(call_schema) => {
                out.number(0);
                call_schema.as_ref().put(out);
            }
        }
    }

    #[inline]
    fn take(body: &mut Bytes) -> Result<Self, WireError> {
        Ok(match take_varint(body)? {
            0 => Self::Literal(Box::new(CallSchema::take(body)?)),
            number => Self::Indexed(number),
        })
    }
}

impl Wire for RequestOptions {
    fn put(&self, out: &mut impl Fields) {
        let traced = if self.trace.is_some() { TRACED } else { 0 };
        match self.mode {
            ResponseMode::Unary => out.bytes(&[traced]),
            ResponseMode::None => out.bytes(&[traced | ONE_WAY]),
            ResponseMode::Stream { limit } => {
                out.bytes(&[traced | ITEMS]);
                out.number(limit);
            }
        }
        if let Some(trace) = &self.trace {
            out.bytes(&trace.0);
        }
    }

    fn take(body: &mut Bytes) -> Result<Self, WireError> {
        let flags = take_u8(body)?;
        let mode = match flags & !TRACED {
            0 => ResponseMode::Unary,
            ONE_WAY => ResponseMode::None,
            ITEMS => ResponseMode::Stream { limit: take_varint(body)? },
            _ => return Err(WireError::Value("call flags")),
        };
        let trace = if flags & TRACED != 0 { Some(TraceContext(take_array(body)?)) } else { None };
        Ok(Self { mode, trace })
    }
}

impl CallHeader {
    /// Returns whether a body follows. Such frames may have their own stream.
    pub(crate) fn has_body(&self) -> bool {
        self.starts_call()
            || matches!(
                self,
                Self::Response { .. } | Self::StreamItem { .. } | Self::RequestItem { .. } | Self::Reply { .. }
            )
    }

    pub(crate) fn starts_call(&self) -> bool {
        matches!(self, Self::Request { .. } | Self::StreamingRequest { .. })
    }

    /// Writes the header of a frame. The body must follow.
    pub(crate) fn put(&self, out: &mut Vec<u8>, body: usize) {
        out.push(self.code());
        put_varint(out, (self.fields_len() + body) as u64);
        self.put_fields(out);
    }

    /// Writes the header of a frame whose body can grow. [`set_len`](Self::set_len) must follow each change.
    pub(crate) fn put_open(&self, out: &mut Vec<u8>) {
        out.extend([self.code(), 0, 0, 0, 0]);
        self.put_fields(out);
    }

    /// Stores the length of a frame from [`put_open`](Self::put_open), as a varint of four bytes.
    pub(crate) fn set_len(frame: &mut [u8]) {
        let len = frame.len() - 5;
        debug_assert!(len < 1 << 30);
        frame[1..5].copy_from_slice(&(len as u32 | 2 << 30).to_be_bytes());
    }
}

impl CallFrame {
    #[inline]
    pub(crate) fn decode(frame: Frame) -> Result<Option<Self>, WireError> {
        let Frame { kind, mut body } = frame;
        if !CallHeader::is_known(kind) {
            return skip(kind);
        }
        let head = CallHeader::take_fields(kind, &mut body)?;
        if !head.has_body() {
            finished(&body)?;
        }
        Ok(Some(Self { head, body }))
    }
}
