//! A message on its way to a mailbox. This is the only part of a send that depends on its type.

use std::any::{Any, TypeId, type_name};

use bytes::Bytes;

use crate::api::message::types::{Message, decode_own, named, read_back, type_info};
use crate::codec::{self, Encoded, Format};
use crate::error::{CodecError, SendError};
use crate::session::outbox::Body;
use crate::shared::mailboxes::senders::LocalMessage;
use crate::shared::mailboxes::{LocalDelivery, Queue};
use crate::util::buffers::{self, MAX_SCRATCH};

/// Returns the memory that a message takes in a mailbox of its own node, in bytes.
fn footprint<M: Message>(message: &M) -> usize {
    size_of::<M>() + message.heap_size()
}

/// Message that was not accepted yet. It stays here if a send fails, so that it can be sent to another mailbox.
pub(crate) enum Unsent<M> {
    Value(M),
    /// Encoded by an earlier attempt. Empty once the message is accepted, except for a call to another node.
    Encoded(Encoded),
}

/// An [`Unsent`] message of any type.
pub(crate) trait AnyUnsent: Any + Send {
    /// Returns the body if the message needs no encoder.
    fn body(&self) -> Option<(&Bytes, Format)>;

    /// Fills an empty buffer with a message that has no [`body`](Self::body).
    fn encode(&self, out: &mut Vec<u8>) -> Result<Format, CodecError>;

    fn set_encoded(&mut self, body: Encoded);

    /// Replaces the message by the value of a body.
    fn decode(&mut self, body: Encoded) -> Result<(), CodecError>;

    /// Returns a place for another message of the same type.
    fn empty(&self) -> Box<dyn AnyUnsent>;

    /// Exchanges the message with another one of the same type.
    fn swap(&mut self, other: &mut dyn Any);

    /// Returns the [`footprint`] of a value, or `None` if the message is encoded.
    fn footprint(&self) -> Option<usize>;

    fn queue_type(&self) -> TypeId;

    /// Moves a value into a queue of the [right type](Self::queue_type). Returns false if the queue is closed.
    fn push(&mut self, queue: &dyn Any, delivery: LocalDelivery) -> bool;
}

impl<M> Unsent<M> {
    const EMPTY: Self = Self::Encoded(Encoded { format: Format::Compact, bytes: Bytes::new() });

    #[inline(never)]
    fn set(&mut self, new: Self) {
        *self = new;
    }

    pub(super) fn into_value(self) -> M {
        match self {
            Self::Value(message) => message,
            Self::Encoded(_) => unreachable!("the message is not encoded"),
        }
    }
}

impl<M: Message> AnyUnsent for Unsent<M> {
    fn body(&self) -> Option<(&Bytes, Format)> {
        match self {
            Self::Value(message) => Some((message.shared_body()?, Format::Compact)),
            Self::Encoded(body) => Some((&body.bytes, body.format)),
        }
    }

    fn encode(&self, out: &mut Vec<u8>) -> Result<Format, CodecError> {
        let Self::Value(message) = self else { unreachable!("an encoded message has a body") };
        if type_info::<M>().needs_names() && codec::encode_named(message, out) {
            return Ok(Format::Named);
        }
        codec::encode_with(message, out, M::encode, read_back::<M>()).map_err(|error| named(type_name::<M>(), error))
    }

    fn set_encoded(&mut self, body: Encoded) {
        self.set(Self::Encoded(body));
    }

    fn decode(&mut self, body: Encoded) -> Result<(), CodecError> {
        let message = decode_own(body)?;
        self.set(Self::Value(message));
        Ok(())
    }

    fn empty(&self) -> Box<dyn AnyUnsent> {
        empty::<M>()
    }

    fn swap(&mut self, other: &mut dyn Any) {
        std::mem::swap(self, other.downcast_mut().expect("both have the same type"));
    }

    fn footprint(&self) -> Option<usize> {
        match self {
            Self::Value(message) => Some(footprint(message)),
            Self::Encoded(_) => None,
        }
    }

    fn queue_type(&self) -> TypeId {
        TypeId::of::<Queue<M>>()
    }

    fn push(&mut self, queue: &dyn Any, delivery: LocalDelivery) -> bool {
        let queue: &Queue<M> = queue.downcast_ref().expect("the sender has checked the type");
        let message = std::mem::replace(self, Self::EMPTY).into_value();
        let Err(message) = queue.push(message, delivery) else { return true };
        self.set(Self::Value(message));
        false
    }
}

/// Returns a place for a message.
pub(crate) fn empty<M: Message>() -> Box<dyn AnyUnsent> {
    Box::new(Unsent::<M>::EMPTY)
}

impl LocalMessage for Box<dyn AnyUnsent> {
    fn push_to(&mut self, queue: &dyn Any, delivery: LocalDelivery) -> bool {
        self.push(queue, delivery)
    }
}

impl dyn AnyUnsent {
    /// Passes the encoded message to a function.
    #[inline]
    pub(super) fn with_body<T>(
        &self,
        then: impl FnOnce(Body<'_>, Format) -> Result<T, SendError>,
    ) -> Result<T, SendError> {
        if let Some((body, format)) = self.body() {
            return then(Body::Shared(body), format);
        }
        let mut scratch = buffers::take_scratch();
        let format = self.encode(&mut scratch)?;
        if scratch.len() > MAX_SCRATCH {
            return then(Body::Shared(&buffers::share(scratch)), format);
        }
        let result = then(Body::Borrowed(&scratch), format);
        buffers::keep_scratch(scratch);
        result
    }

    pub(super) fn to_encoded(&self, max_size: usize) -> Result<Encoded, SendError> {
        self.with_body(|body, format| {
            SendError::check_size(body.len(), max_size)?;
            Ok(Encoded { format, bytes: body.into_owned() })
        })
    }
}
