//! The message of a call to a mailbox, behind a trait without type parameters.

use std::any::Any;
use std::sync::Arc;

use tokio::time::Instant;

use super::outcome::RawFuture;
use crate::api::message::mailbox::Address;
use crate::api::message::mailbox::address::RawAddress;
use crate::api::message::mailbox::sessions::RemoteCall;
use crate::api::message::mailbox::unsent::{AnyUnsent, Unsent};
use crate::api::message::types::{Message, body, type_info};
use crate::codec::Encoded;
use crate::error::{CodecError, SendError};
use crate::id::MailboxId;
use crate::session::destinations::Destination;
use crate::session::mailbox_calls::ReceivedCall;
use crate::session::schemas::TypeInfo;
use crate::shared::Shared;

/// The way of a message, with its call unless it is a cast.
#[derive(Clone, Copy)]
pub(super) enum Via<'a> {
    Local(Option<&'a Arc<ReceivedCall>>),
    Remote(Option<&'a RemoteCall>),
}

/// A message that stays here until a mailbox has accepted it, so that it can be sent to another one.
pub(super) trait Letter: Send {
    fn kind(&self) -> TypeInfo;

    /// Returns `None` if the message was not sent in time.
    fn send<'a>(
        &'a mut self,
        shared: &'a Arc<Shared>,
        to: &MailboxId,
        via: Via<'a>,
        by: Instant,
    ) -> RawFuture<'a, Result<Option<()>, SendError>>;

    /// Returns the message if it is encoded.
    fn encoded(&self) -> Option<Encoded>;

    fn set_encoded(&mut self, body: Encoded);

    /// Takes back a message that a mailbox of this node has not read.
    fn restore(&mut self, message: Box<dyn Any + Send>);

    /// Encodes the message, and returns a copy.
    fn copy(&mut self) -> Result<Box<dyn Letter>, CodecError>;
}

pub(super) struct TypedLetter<M: Message> {
    message: Unsent<M>,
    /// An address of the caller remembers its session.
    address: Option<Address<M>>,
    /// The group of a cast.
    group: Option<Destination>,
}

impl<M: Message> TypedLetter<M> {
    pub(super) fn new(message: M, address: Option<Address<M>>) -> Self {
        Self { message: Unsent::Value(message), address, group: None }
    }

    pub(super) fn cast_to(self, group: Option<Destination>) -> Self {
        Self { group, ..self }
    }
}

impl<M: Message> Letter for TypedLetter<M> {
    fn kind(&self) -> TypeInfo {
        type_info::<M>()
    }

    fn send<'a>(
        &'a mut self,
        shared: &'a Arc<Shared>,
        to: &MailboxId,
        via: Via<'a>,
        by: Instant,
    ) -> RawFuture<'a, Result<Option<()>, SendError>> {
        self.address.take_if(|address| address.id() != to);
        let address = self.address.get_or_insert_with(|| Address::bound(to.clone(), shared).found_by(self.group));
        send(shared, &address.raw, &mut self.message, via, by)
    }

    fn encoded(&self) -> Option<Encoded> {
        match &self.message {
            Unsent::Encoded(body) => Some(body.clone()),
            Unsent::Value(_) => None,
        }
    }

    fn set_encoded(&mut self, body: Encoded) {
        self.message = Unsent::Encoded(body);
    }

    fn restore(&mut self, message: Box<dyn Any + Send>) {
        if let Ok(message) = message.downcast() {
            self.message = Unsent::Value(*message);
        }
    }

    fn copy(&mut self) -> Result<Box<dyn Letter>, CodecError> {
        let encoded = match &self.message {
            Unsent::Value(message) => body(message)?,
            Unsent::Encoded(encoded) => encoded.clone(),
        };
        self.set_encoded(encoded.clone());
        Ok(Box::new(Self { message: Unsent::Encoded(encoded), address: None, group: self.group }))
    }
}

fn send<'a>(
    shared: &'a Arc<Shared>,
    address: &'a RawAddress,
    message: &'a mut dyn AnyUnsent,
    via: Via<'a>,
    by: Instant,
) -> RawFuture<'a, Result<Option<()>, SendError>> {
    match via {
        Via::Local(None) if let Err(error) = address.check_local_losses(shared) => {
            Box::pin(std::future::ready(Err(error)))
        }
        Via::Local(call) => Box::pin(address.send_locally(shared, message, Some(by), call)),
        Via::Remote(call) => Box::pin(address.send_remotely(shared, message, Some(by), call)),
    }
}
