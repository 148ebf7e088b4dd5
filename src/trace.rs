//! Traces that follow an operation across nodes, and the log events of a node.
//!
//! A [`TraceContext`] travels with calls and messages, and its [`TraceId`] connects the log lines of one operation on
//! several nodes. The rest of this page describes [OpenTelemetry](#opentelemetry), the [log events](#log-events) and
//! the [spans](#spans).
//!
//! # OpenTelemetry
//! Enable the feature `opentelemetry`, and install the layer of `tracing-opentelemetry`. Use the version of that crate
//! on which this library depends. The library cannot see the spans of other versions, so each node would start its own
//! trace, without an error.
//!
//! A call within a span then gets a client span, which is the parent of the handler's span on the other node. This
//! applies to calls, streams, actors and entities. Timers of entities and the calls of a watch start traces of their
//! own.
//!
//! The span of a handler has the target `distribute::call` and the level `info`, and is named after its method. It has
//! the attributes `rpc.system.name` and `rpc.method`. Unless it belongs to an actor, it also has
//! `rpc.response.status_code`, and `error.type` if the handler has failed or returned an `Err`. A client span has the
//! same attributes, except that an `Err` of the handler is no error there. Its time includes dials and retries.
//! For a call to a mailbox, it is named after the tag of the message.
//! The spans of the library's own calls have the level `debug`.
//!
//! If a filter hides these spans, your own spans still form one trace. [`TraceId::scope`] follows the decision of the
//! sampler. `tracestate` and baggage are not sent to other nodes.
//!
//! # Log events
//! Nodes log through the crate `tracing`, which prints nothing until your program installs a subscriber. All targets
//! start with `distribute`. The levels have these meanings:
//!
//! | level | meaning |
//! |---|---|
//! | error | An operator must act. For example, the node was superseded by a newer generation, its certificate has expired, or it cannot write its votes. |
//! | warn | Data was lost, a peer or a call was rejected, or a conflict was resolved. |
//! | info | The node, one of its sessions or one of its leaderships has started or ended. |
//! | debug | Details for troubleshooting, such as failed dials with their causes, changes of members, and calls that fail over. |
//! | trace | Each membership packet, each received frame about names and groups, and each read and write of a stream. |
//!
//! Nodes never log message bodies, metadata, the error texts of codecs, cookies or keys. They do log the names of
//! nodes, mailboxes, groups and methods, and the tags of messages.
//!
//! The events below have stable targets, messages and fields, so you can use them in filters and alerts. There is one
//! table for each target. Each occurrence is logged once, and [`Node::stats`](crate::Node::stats) and
//! [`Election::stats`](crate::election::Election::stats) count most of them.
//!
//! Peers can cause some events at any rate. Their level is given as "warn (limited)": at most one event of each kind
//! per second is logged as a warning, and the others are logged at the level debug.
//!
//! ## `distribute::node`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `node started` | info | `node`, `cluster`, `address` | |
//! | `name has the address toward the cluster` | info | `name`, `seeds` | The name in the settings has no host. |
//! | `memory budget follows the limit of the container` | info | `limit`, `budget` | Both are in bytes. |
//! | `socket receive buffer is limited` | info | `size`, `requested`, `hint` | The system grants less than 2 MiB. |
//! | `unknown setting is ignored` | warn | `name` | A variable begins with `DISTRIBUTE_`, but is no setting. |
//! | `configuration of the program replaces the operator's preset` | warn | `hint` | |
//! | `node stopping`, `node stopped` | info | | |
//! | `drain hook panicked`, `drain hook cancelled at shutdown timeout` | warn | | The drain continues. |
//! | `handlers still running at shutdown timeout` | warn | `handlers`, `methods`, `actors` | |
//! | `actors still running at shutdown timeout` | warn | `actors`, `types` | |
//! | `work unfinished at shutdown timeout` | warn | `phase`, `work` | The work belongs to a worker, gate, host, outbox, publisher or store. |
//! | `waiting for other members` | warn | `live`, `hint` | The node is not ready after 1 min. The event is repeated at doubling intervals of up to 6 h, and when the cause changes. |
//! | `node not reachable under its name` | warn | `peer`, `reason`, `hint` | Three checks by other members have failed in a row. |
//! | `node reachable under its name again` | info | `peer` | |
//! | `seed not reachable` | info | `seed`, `error` | The lookup or the dial of the seed has failed. |
//! | `cannot connect to a gate` | warn | `error` | |
//! | `gate is cut off from its cluster` | warn | `responding` | |
//! | `cannot join the group of a guest` | warn | `guest`, `error` | |
//! | `superseded by a newer generation; node stops` | error | `by` | |
//! | `clock was behind; node continues with a new generation` | warn | `node` | |
//! | `local address changed` | info | `named`, `address` | The host of an outbound-only node has lost or regained the address in its name. |
//!
//! ## `distribute::session`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `session started` | info | `peer` | |
//! | `session ended` | info | `peer`, `reason` | The peer has left, the program has disconnected it, or this node stops. |
//! | `session lost` | warn | `peer`, `reason` | The session has ended for any other reason. |
//! | `disconnecting peer` | warn | `peer`, `cause`, and also `error` if the peer is no longer trusted | This node ends the session. |
//!
//! ## `distribute::protocol`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `frame rejected` | warn | `peer`, `reason`, and usually `connection` | The connection is closed. |
//!
//! ## `distribute::connection`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `member reachable only through a relay` | warn | `peer`, `error`, `hint` | |
//! | `member reachable directly again` | info | `peer` | |
//! | `connection rejected` | warn (limited) | `address`, `reason` | The peer is not authenticated, its release is not supported, or a limit is reached. |
//! | `cannot open tunnel` | warn | `error` | It is logged once for each different error during an outage. |
//! | `tunnel opened` | info | `peer` | |
//! | `tunnel closed` | info | `peer`, `reason` | |
//! | `no direct path` | warn (limited) | `peer`, `error` | It is logged once for each [known cause](crate::error::ConnectError) of a failed dial. |
//! | `packet not sent` | info | `error` | The system starts to refuse packets to an address. It is logged at most once per second. |
//! | `dial failed` | debug | `peer`, `error` | |
//! | `peer blocked`, `peer unblocked` | debug | `peer` | Sends to the peer start or stop waiting. |
//!
//! ## `distribute::conflict`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `duplicate node rejected` | warn | `live`, `rejected` | |
//! | `name lost in conflict` | warn | `scope`, `name`, `mailbox`, `winner` | |
//! | `conflict resolver failed; keeping the older registration` | warn | `scope`, `name`, `error` | |
//!
//! ## `distribute::registry`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `names or memberships dropped` | warn (limited) | `hint` | Other nodes have more than `registry.max_entries`. |
//!
//! ## `distribute::membership`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `member declared dead` | warn | `member` | |
//! | `membership list full` | warn | `hint` | Another node has found no room in the list of this node, or this node has found none at a peer. |
//! | `member changed` | debug | `member`, `change` | |
//!
//! ## `distribute::election`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `leadership acquired` | info | `election`, `token` | |
//! | `leadership lost` | info | `election`, `token`, `reason` | |
//! | `cannot write vote; node does not vote` | error | `election`, `error` | |
//! | `vote directory is empty; node starts as a new voter` | warn | `path` | |
//! | `vote written; node votes again` | info | `election` | |
//!
//! ## `distribute::message`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `undecodable message` | warn (limited) | `mailbox`, `from`, `tag`, `version`, `reason` | The mailbox skips the message. |
//! | `undecodable publication` | warn (limited) | `topic`, `from`, `reason` | The subscription skips the publication. |
//! | `type is read with a guess` | warn | `path`, `guess` | It is logged once for each [guess](crate::Message#values-of-version-01). |
//!
//! ## `distribute::call`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `call rejected` | warn (limited) | `caller`, `method`, `status` | The method is unknown, or the node is overloaded. The level is debug if the node is shutting down, or if the absent method belongs to the library. |
//! | `cast failed` | warn (limited) | `caller`, `method`, `status` | |
//! | `undecodable request` | warn (limited) | `caller`, `method`, `reason` | The caller gets `BadRequest`, `TypeMismatch` or `Incompatible`. |
//! | `cannot encode response` | warn (limited) | `caller`, `reason` | The caller gets `UnencodableResponse`. If your own `Serialize` has failed, only the caller gets the text of its error. |
//! | `handler panicked` | warn | the fields of the span `call` | |
//!
//! ## `distribute::actor`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `actor panicked` | warn | `actor` | |
//! | `timer has not changed its time` | warn | `actor`, `timer` | The timer runs again later. |
//! | `actor restarting` | warn | `actor`, `delay` | The actor restarts after `delay`. |
//! | `actor stops too slowly; its siblings no longer wait` | warn | `actor` | |
//! | `unread messages discarded` | info at a restart, warn at a shutdown | `actor`, `messages` | |
//! | `actor stopped` | debug if it stopped by itself or on request, else warn | `actor`, `exit` | |
//! | `supervisor reached restart limit` | warn | `supervisor` | |
//! | `actor cancelled at stop timeout` | warn | `actor` | |
//!
//! ## `distribute::trust`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `guest refused` | warn (limited) | `guest`, `cause`, `reason` | |
//! | `guest is connected to two gates; its credential may be copied` | warn | `guest` | |
//! | `cannot read revocations; the gate keeps its last list` | error | `error` | |
//! | `cannot apply the files of certificates or revocations` | error | `error` | The node keeps those that it has. |
//! | `files have lost revocations; the node keeps them only until it restarts` | warn | | |
//! | `trust changed` | info | `node`, `change` | |
//! | `certificate expires soon` | warn | `hours_left`, `minutes_left` | It is logged when 25 %, 10 % and 5 % of the lifetime are left, but at most 14, 3 and 1 days before the end. |
//! | `peer certificate rejected` | debug | `reason` | |
//! | `revocation list of an unknown authority` | warn | `place`, `hint` | |
//! | `revocation list has no effect without certificates` | warn | | |
//! | `text around the cookie is ignored` | warn | `place`, `hint` | Version 0.1.0 reads another secret from the same text. |
//! | `passphrase may contain unintended text` | warn | `place`, `part` | The passphrase has quotes, the name of a variable, or invisible characters. |
//! | `certificate expired` | error | | |
//!
//! ## `distribute::identity::cookie`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `weak cookie; anyone who reaches a node can guess it and join` | warn | | |
//! | `cookie file is accessible to other users` | warn | `path`, `mode` | |
//!
//! ## `distribute::identity::pem`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `private key is accessible to other users` | warn | `path`, `mode` | |
//!
//! ## `distribute::transport::tls`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `certificate names are not checked; any certificate works for any node name` | warn | | |
//!
//! ## `distribute::api::discovery`
//! | message | level | fields | notes |
//! |---|---|---|---|
//! | `discovery failed`, `discovery timed out`, `discovery panicked` | warn | `error`, except after a timeout | |
//!
//! # Spans
//! | target | span | level | fields | what it covers |
//! |---|---|---|---|---|
//! | `distribute::node` | `node` | info | `node` | the main task of the node |
//! | `distribute::connection` | `connection` | debug | `connection`, `role`, and `peer` or `address` | the handshake and the tasks of a connection |
//! | `distribute::registry` | `register` | debug | `scope`, `name`, `mailbox`, `outcome` | the registration of a name |
//! | `distribute::call` | `call` | info | `method`, `caller`, `trace_id`, `outcome`, and the `key` of an entity | a handler |
//!
//! The events of a handler are in the span of its call, and therefore have its [`TraceId`]. If the handler spawns a
//! task, use `tracing::Instrument::in_current_span` to keep the task in that span. Messages have no span, unless the
//! feature `opentelemetry` is enabled and a message to an actor belongs to a trace.
//!
//! The span of a call costs about as much as one log line. The filter `distribute::call=warn` disables it.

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
/// these conversions itself, and adds a span for the call to the current span of the caller: see
/// [OpenTelemetry](crate::trace#opentelemetry).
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
