//! W3C trace context, which travels with calls and messages.

#[cfg(feature = "opentelemetry")]
pub(crate) mod otel;

use std::fmt;
use std::str::FromStr;

use crate::error::ParseError;
use crate::util::random::fill_random;

/// Target of the spans of calls.
pub(crate) const TARGET: &str = "distribute::call";

/// A W3C [trace context]: the trace and the parent span of a call or message.
///
/// Calls carry it to their handlers, and handlers pass it on to everything that they call and send. The library starts
/// no traces and forwards the bytes unchanged. Set the context with [`Call::trace`](crate::rpc::Call::trace) for one call,
/// or with [`TraceContext::scope`] for everything that is sent within a future. The [`TraceId`] appears in
/// the log.
///
/// ```
/// use distribute::trace::TraceContext;
///
/// let text = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
/// let trace: TraceContext = text.parse()?;
/// assert_eq!(trace.to_string(), text);
/// assert!(trace.is_sampled());
/// # Ok::<(), distribute::error::ParseError>(())
/// ```
///
/// # HTTP and OpenTelemetry
/// Parse the `traceparent` header of an incoming HTTP request, and set it on the call. Handlers can read the context
/// and add it to their own HTTP requests, so the trace continues across the cluster. `tracestate` is not forwarded.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use std::collections::HashMap;
/// use distribute::trace::TraceContext;
/// use distribute::{Cookie, Method, Node};
///
/// const PRICE: Method<u64, u64> = Method::new("shop.price");
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// node.handle(PRICE, |item| async move {
///     // Out: for an HTTP request that the handler makes.
///     let header = TraceContext::current().map(|trace| ("traceparent", trace.to_string()));
///     assert!(header.is_some());
///     item * 2
/// })?;
///
/// // In: from an HTTP request that came.
/// let headers = HashMap::from([("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01")]);
/// let trace = headers.get("traceparent").and_then(|header| header.parse::<TraceContext>().ok());
/// let call = node.call(node.name(), PRICE, 21);
/// let price = match trace {
///     Some(trace) => call.trace(trace).await?,
///     None => call.await?,
/// };
/// assert_eq!(price, 42);
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// To convert an OpenTelemetry `SpanContext`, use
/// `TraceContext::new(TraceId::from_bytes(context.trace_id().to_bytes())?, context.span_id().to_bytes(),
/// context.trace_flags().to_u8())`. To convert it back, use
/// `SpanContext::new(TraceId::from_bytes(trace.trace_id().to_bytes()), SpanId::from_bytes(trace.parent_id()),
/// TraceFlags::new(trace.flags()), true, TraceState::NONE)`.
///
/// The library opens a `tracing` span named `call` around each handler. With the Cargo feature `opentelemetry`, it makes
/// these conversions itself, and adds a span for the call to the current span of the caller.
///
/// [trace context]: https://www.w3.org/TR/trace-context/#traceparent-header
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceContext(pub(crate) [u8; 25]);

const INVALID: ParseError = ParseError::expected("a W3C traceparent");

impl TraceContext {
    /// Creates a trace context from its parts.
    ///
    /// # Errors
    /// Returns a [`ParseError`] if `parent_id` is all zeros, which is invalid.
    pub fn new(trace_id: TraceId, parent_id: [u8; 8], flags: u8) -> Result<Self, ParseError> {
        if parent_id == [0; 8] {
            return Err(INVALID);
        }
        let mut bytes = [0; 25];
        bytes[..16].copy_from_slice(&trace_id.0);
        bytes[16..24].copy_from_slice(&parent_id);
        bytes[24] = flags;
        Ok(Self(bytes))
    }

    /// Returns the trace id.
    pub fn trace_id(&self) -> TraceId {
        TraceId(std::array::from_fn(|at| self.0[at]))
    }

    /// Returns the id of the parent span.
    pub fn parent_id(&self) -> [u8; 8] {
        std::array::from_fn(|at| self.0[16 + at])
    }

    /// Returns the trace flags. The lowest bit means that the trace is sampled.
    pub fn flags(&self) -> u8 {
        self.0[24]
    }

    /// Returns whether the trace is sampled.
    pub fn is_sampled(&self) -> bool {
        self.flags() & 1 != 0
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = |bytes: &[u8]| data_encoding::HEXLOWER.encode(bytes);
        write!(f, "00-{}-{}-{:02x}", hex(&self.0[..16]), hex(&self.0[16..24]), self.0[24])
    }
}

impl fmt::Debug for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for TraceContext {
    type Err = ParseError;

    /// Parses a `traceparent`. For versions after 00, additional fields at the end are ignored.
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let hex = |text: &str, out: &mut [u8]| {
            let read = data_encoding::HEXLOWER.decode(text.as_bytes()).map_err(|_| INVALID)?;
            if read.len() != out.len() {
                return Err(INVALID);
            }
            out.copy_from_slice(&read);
            Ok(())
        };
        let mut parts = text.splitn(5, '-');
        let mut part = || parts.next().ok_or(INVALID);
        let mut version = [0; 1];
        let mut trace_id = [0; 16];
        let mut parent_id = [0; 8];
        let mut flags = [0; 1];
        hex(part()?, &mut version)?;
        hex(part()?, &mut trace_id)?;
        hex(part()?, &mut parent_id)?;
        hex(part()?, &mut flags)?;
        let goes_on = parts.next().is_some();
        // Version ff is invalid, and only versions after 00 may have additional fields (W3C Trace Context, 2.2.2 and
        // 3.2.4).
        if version[0] == 0xff || (version[0] == 0 && goes_on) {
            return Err(INVALID);
        }
        Self::new(TraceId::from_bytes(trace_id)?, parent_id, flags[0])
    }
}

/// Id of a trace, which correlates the calls and messages of one operation across nodes.
///
/// It is part of the [`TraceContext`] that travels with calls and messages. The `tracing` span of each handled call
/// contains it as `trace_id`. Without a tracer, use [`generate`](Self::generate) and [`scope`](Self::scope). By default,
/// calls and messages have no trace context, because it adds 25 bytes to each frame.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::trace::TraceId;
/// use distribute::{Cookie, Method, Node};
///
/// const WHICH: Method<(), String> = Method::new("which");
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// node.handle(WHICH, |()| async { TraceId::current().unwrap().to_string() })?;
/// let order = TraceId::generate();
/// let seen = order.scope(async { node.call(node.name(), WHICH, ()).await }).await?;
/// assert_eq!(seen, order.to_string());
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TraceId([u8; 16]);

const TRACE_ID: ParseError = ParseError::expected("32 lower-case hexadecimal digits, not all of them 0");

impl TraceId {
    /// Generates an id of 128 random bits.
    pub fn generate() -> Self {
        let mut bytes = [0; 16];
        // All zeros means no id.
        while bytes == [0; 16] {
            fill_random(&mut bytes);
        }
        Self(bytes)
    }

    /// Creates an id from its bytes.
    ///
    /// # Errors
    /// Returns a [`ParseError`] if all bytes are zero, which means no id.
    pub fn from_bytes(bytes: [u8; 16]) -> Result<Self, ParseError> {
        if bytes == [0; 16] { Err(TRACE_ID) } else { Ok(Self(bytes)) }
    }

    /// Returns the bytes of the id.
    pub fn to_bytes(self) -> [u8; 16] {
        self.0
    }

    /// Returns a new trace context with this id.
    pub(crate) fn begin(self) -> TraceContext {
        let parent = fastrand::u64(1..).to_be_bytes();
        let mut bytes = [0; 25];
        bytes[..16].copy_from_slice(&self.0);
        bytes[16..24].copy_from_slice(&parent);
        #[cfg(feature = "opentelemetry")]
        {
            bytes[24] = otel::flags_for(self);
        }
        TraceContext(bytes)
    }
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&data_encoding::HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for TraceId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let bytes = data_encoding::HEXLOWER.decode(text.as_bytes()).map_err(|_| TRACE_ID)?;
        Self::from_bytes(bytes.try_into().map_err(|_| TRACE_ID)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traceparent_is_parsed_and_formatted() {
        let text = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
        let trace: TraceContext = text.parse().unwrap();
        assert_eq!(trace.to_string(), text);
        assert_eq!((trace.trace_id().to_bytes()[0], trace.parent_id()[7], trace.flags()), (0x0a, 0x31, 0));
        assert_eq!(TraceContext::new(trace.trace_id(), trace.parent_id(), 0), Ok(trace));
        let later = "01-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00-more-to-come";
        assert_eq!(later.parse(), Ok(trace), "what is known of a later version");
    }

    #[test]
    fn invalid_traceparent_is_rejected() {
        for text in [
            "",
            "00",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00-",
            "00-0AF7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00",
            "00-0af7651916cd43dd8448eb211c80319-b7ad6b7169203331-00",
            "00-00000000000000000000000000000000-b7ad6b7169203331-00",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-00",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00",
            "00-0af7651916cd43dd8448eb211c80319é-b7ad6b7169203331-00",
        ] {
            assert!(text.parse::<TraceContext>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn trace_id_round_trips_and_rejects_invalid_text() {
        let text = "0af7651916cd43dd8448eb211c80319c";
        let id: TraceId = text.parse().unwrap();
        assert_eq!((id.to_string(), format!("{id:?}")), (text.to_owned(), text.to_owned()));
        assert_eq!(TraceId::from_bytes(id.to_bytes()), Ok(id));
        for text in ["", "0af7651916cd43dd8448eb211c80319", "0AF7651916CD43DD8448EB211C80319C", &"0".repeat(32)] {
            assert_eq!(text.parse::<TraceId>(), Err(TRACE_ID), "{text:?}");
        }
        assert_eq!(TraceId::from_bytes([0; 16]), Err(TRACE_ID));
    }

    #[test]
    fn trace_id_matches_its_trace_context() {
        let trace: TraceContext = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".parse().unwrap();
        let id = trace.trace_id();
        assert_eq!(id.to_string(), "0af7651916cd43dd8448eb211c80319c");
        let (one, other) = (id.begin(), id.begin());
        assert_eq!((one.trace_id(), one.is_sampled()), (id, false));
        assert_eq!(one.to_string().parse(), Ok(one), "the peer's library takes it for a traceparent");
        assert_ne!(one.parent_id(), other.parent_id());
        assert_ne!(TraceId::generate(), TraceId::generate());
    }
}
