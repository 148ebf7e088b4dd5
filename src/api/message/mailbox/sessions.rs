//! The sessions that an address remembers, so that it can report their end.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use crate::codec::Format;
use crate::error::SendError;
use crate::session::Session;
use crate::session::blocked::{SendOutcome, SendRejection};
use crate::session::mailbox_calls::OutgoingCall;
use crate::session::outbox::{Body, OutgoingMessage};
use crate::session::schemas::TypeInfo;
use crate::trace::TraceContext;
use crate::util::sync::lock;

/// Sessions in which an address has sent.
#[derive(Default)]
pub(super) struct UsedSessions {
    pub(super) last: Mutex<Option<SentIn>>,
    /// First session that accepted a message. Most addresses use no other one, and then send without the lock of
    /// `last`. The address keeps this session in memory, even after it has ended.
    first: OnceLock<SentIn>,
    /// Whether a send has found an ended session. `first` is not used afterwards.
    pub(super) has_session_ended: AtomicBool,
    pub(super) has_reported: AtomicBool,
}

impl UsedSessions {
    /// Returns the state for a clone of the address. After the end of the session it is that of a new address, because each of
    /// many short-lived clones would fail otherwise.
    pub(super) fn fork(&self) -> Self {
        let last = lock(&self.last).clone();
        let last = last.filter(|last| !last.session.is_closing()).map(|last| SentIn { is_counted: false, ..last });
        Self { last: Mutex::new(last), ..Self::default() }
    }

    pub(super) fn has_sent_or_reported(&self) -> bool {
        self.has_reported.load(Ordering::Relaxed) || lock(&self.last).as_ref().is_some_and(|last| last.has_sent)
    }

    /// Returns the result of `send` for the last session, or false if that session has not accepted a message yet.
    /// `send` must fail if its session is closing.
    #[inline]
    pub(super) fn try_send(&self, send: impl Fn(&SentIn) -> bool) -> bool {
        if let Some(first) = self.first.get()
            && !self.has_session_ended.load(Ordering::Relaxed)
        {
            return send(first);
        }
        let last = lock(&self.last);
        let Some(last) = last.as_ref().filter(|last| last.has_sent) else { return false };
        self.first.get_or_init(|| last.clone());
        send(last)
    }
}

/// The session in which an address last sent.
#[derive(Clone)]
pub(super) struct SentIn {
    pub(super) session: Arc<Session>,
    pub(super) schema: u64,
    /// Whether the session accepted a message of this address. Such a message may be lost when the session ends. Calls do not
    /// count, because they fail themselves.
    pub(super) has_sent: bool,
    /// Whether the session counts this address as a sender. It does not count a clone.
    pub(super) is_counted: bool,
}

impl SentIn {
    /// Returns the number of the schema for a body in this format.
    #[inline]
    pub(super) fn schema_of(&self, kind: fn() -> TypeInfo, format: Format) -> Result<u64, SendError> {
        if format == Format::Compact {
            return Ok(self.schema);
        }
        let schema = &kind().in_format(format).schema;
        self.session.messages().declare(schema).ok_or(SendError::TooManyTypes)
    }

    pub(super) fn offer(
        &self,
        mailbox: u64,
        kind: fn() -> TypeInfo,
        offer: Offer<'_>,
    ) -> Result<Result<SendOutcome, SendRejection>, SendError> {
        let Offer { body, format, wait, needs_connection, call } = offer;
        SendError::check_size(body.len(), self.session.max_message)?;
        let schema = self.schema_of(kind, format)?;
        let call = call.map(|call| call.offer_to(&self.session));
        let trace = TraceContext::current();
        Ok(self.session.messages().offer(OutgoingMessage {
            mailbox,
            schema,
            trace: trace.as_ref(),
            body,
            wait,
            needs_connection,
            call,
        }))
    }
}

/// A message for a session.
#[derive(Clone, Copy)]
pub(super) struct Offer<'a> {
    pub(super) body: Body<'a>,
    pub(super) format: Format,
    /// Whether the message may wait for credit and buffer space.
    pub(super) wait: bool,
    /// Whether it also waits for a connection. An accepted message could outlast its deadline, and cannot be withdrawn.
    pub(super) needs_connection: bool,
    pub(super) call: Option<&'a RemoteCall>,
}

/// A call whose message is being sent to another node.
pub(crate) struct RemoteCall {
    pub(super) call: OutgoingCall,
    session: Mutex<Option<Arc<Session>>>,
}

impl RemoteCall {
    pub(crate) fn new(call: OutgoingCall) -> Self {
        Self { call, session: Mutex::new(None) }
    }

    pub(super) fn offer_to(&self, session: &Arc<Session>) -> &OutgoingCall {
        *lock(&self.session) = Some(session.clone());
        &self.call
    }

    /// Returns the session to which the message was offered last.
    pub(crate) fn into_session(self) -> Option<Arc<Session>> {
        lock(&self.session).take()
    }
}
