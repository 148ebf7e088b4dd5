//! Messages in the slower format.

use distribute::{Bytes, Message};
use serde::{Deserialize, Serialize};

use crate::load::{Body, Form, Order};

/// bincode cannot read this type, so it is a named body, or JSON for NATS.
#[derive(Serialize, Deserialize, Message)]
#[serde(tag = "type")]
pub(crate) enum Event {
    Placed {
        order: Order,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        coupon: Option<String>,
    },
}

impl Body for Event {
    fn source(_: Form) -> impl Fn(u64) -> Self {
        |remaining| Self::Placed { order: Order::new(remaining), coupon: None }
    }

    fn is_last(&self) -> bool {
        let Self::Placed { order, .. } = self;
        order.is_last()
    }

    fn into_bytes(self) -> Bytes {
        serde_json::to_vec(&self).unwrap().into()
    }

    fn read(bytes: &[u8]) -> bool {
        serde_json::from_slice::<Self>(bytes).unwrap().is_last()
    }
}

#[derive(Serialize, Deserialize, Message)]
#[serde(transparent)]
#[message(read_back = false)]
pub(crate) struct UncheckedEvent(Event);

impl Body for UncheckedEvent {
    fn source(form: Form) -> impl Fn(u64) -> Self {
        let event = Event::source(form);
        move |remaining| Self(event(remaining))
    }

    fn is_last(&self) -> bool {
        self.0.is_last()
    }

    fn into_bytes(self) -> Bytes {
        self.0.into_bytes()
    }

    fn read(bytes: &[u8]) -> bool {
        Event::read(bytes)
    }
}
