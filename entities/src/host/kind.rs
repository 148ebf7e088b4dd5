//! An entity type behind pointers, so that the host is compiled once for all kinds.

use std::any::Any;

use distribute::__companion::{Loss, as_stored, find_loss, holes};
use distribute::Node;
use distribute::error::CodecError;
use distribute::message::Envelope;

use crate::context::EntityContext;
use crate::entity::{Entity, Times};
use crate::{BoxFuture, TARGET, catch_panic};

/// A value of the entity type.
pub(super) type State = Box<dyn Any + Send>;

/// The response of a method.
pub(super) type Value = Box<dyn Any + Send>;

type Hook<'a> = BoxFuture<'a, Result<(), String>>;

#[derive(Clone, Copy)]
pub(super) struct Kind {
    pub(super) name: &'static str,
    pub(super) version: u32,
    pub(super) create: fn() -> State,
    pub(super) encode: fn(&State) -> Result<Envelope, CodecError>,
    pub(super) decode: fn(&Envelope, &Node) -> Result<State, CodecError>,
    pub(super) find_loss: fn(&Envelope, &State) -> Option<Loss>,
    pub(super) activate: for<'a> fn(&'a mut State, &'a EntityContext) -> Hook<'a>,
    pub(super) has_timers: bool,
    pub(super) timers: &'static [&'static str],
    pub(super) times: fn(&State) -> Times,
    pub(super) run_timer: for<'a> fn(&'a mut State, &'a str, &'a EntityContext) -> Hook<'a>,
}

impl Kind {
    pub(super) fn of<E: Entity>() -> Self {
        for path in holes::<E>() {
            tracing::warn!(target: TARGET, kind = E::TAG, path, "part of the state is stored by position");
        }
        Self {
            name: E::TAG,
            version: E::VERSION,
            create: || Box::new(E::default()),
            encode: |state| as_stored(|| Envelope::new(of::<E>(state))),
            decode: |envelope, node| Ok(Box::new(as_stored(|| envelope.decode_on::<E>(node))?)),
            find_loss: |envelope, state| as_stored(|| find_loss(envelope, of::<E>(state))),
            activate: |state, context| Box::pin(E::__activate(of_mut(state), context)),
            has_timers: !E::__TIMERS.is_empty(),
            timers: E::__TIMERS,
            times: |state| E::__times(of(state)),
            run_timer: |state, name, context| Box::pin(E::__run_timer(of_mut(state), name, context)),
        }
    }
}

pub(super) fn of<E: Entity>(state: &State) -> &E {
    state.downcast_ref().expect("a host has states of one type")
}

pub(super) fn of_mut<E: Entity>(state: &mut State) -> &mut E {
    state.downcast_mut().expect("a host has states of one type")
}

/// Drops values of the user in a task that must survive their panics.
pub(super) fn drop_all<T>(values: impl IntoIterator<Item = T>) {
    for value in values {
        drop(catch_panic(|| drop(value)));
    }
}
