//! The functions that a watch needs from the generated code of its method.
#![allow(missing_docs, reason = "the items are hidden")]

use std::marker::PhantomData;

use distribute::__companion::bare_envelope;
use distribute::error::CodecError;
use distribute::message::Envelope;

use super::Arguments;
use crate::entity::{Entity, Operation};

#[derive(Debug)]
pub struct View<R> {
    pub(super) method: fn() -> &'static str,
    pub(super) encode_arguments: fn(&Arguments) -> Result<Envelope, CodecError>,
    pub(super) has_timers: bool,
    pub(super) is_equal: fn(&R, &R) -> bool,
}

impl<R> View<R> {
    pub const fn of<O: Operation>(is_equal: fn(&R, &R) -> bool) -> Self {
        Self {
            method: || O::method().name(),
            encode_arguments: |arguments| bare_envelope(arguments.downcast_ref::<O>().expect("they belong to it")),
            has_timers: !O::Entity::__TIMERS.is_empty(),
            is_equal,
        }
    }
}

/// The compiler takes the inherent function if its bound holds, and else uses [`NoEquality`].
#[derive(Debug)]
pub struct Equality<T>(PhantomData<T>);

impl<T: PartialEq> Equality<T> {
    pub fn is_equal(one: &T, other: &T) -> bool {
        one == other
    }
}

pub trait NoEquality<T> {
    fn is_equal(_: &T, _: &T) -> bool {
        false
    }
}

impl<T> NoEquality<T> for Equality<T> {}
