//! The failure for each error of the cluster.

use distribute::error::{CallError, CodecError, OtherError, RegistryError, SendError};
use distribute::{Effect, Error};
#[cfg(feature = "entities")]
use distribute_entities::{__private::Excess, QueueError};
#[cfg(feature = "feeds")]
use distribute_feeds::FeedError;

use crate::failure::{Code, Failure};

impl<E: Into<Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        classify(error.into())
    }
}

fn classify(error: Error) -> Failure {
    let known = match &error {
        Error::Parse(error) => Some(Failure::invalid(error)),
        Error::Send(error) => of_send(error),
        Error::Call(error) => of_call(error),
        Error::Registry(RegistryError::Shutdown) => Some(Failure::shutdown()),
        Error::Other(error) => of_other(error),
        _ => None,
    };
    known.unwrap_or_else(|| match error.effect() {
        Effect::NotDone if !error.is_permanent() => {
            Failure::unavailable("the service is unavailable").with_cause(error)
        }
        effect => Failure::other(error).with_effect(effect),
    })
}

fn of_call(error: &CallError) -> Option<Failure> {
    match error {
        CallError::NotSent(error) => of_send(error),
        CallError::Timeout(_) => Some(Failure::timeout().with_cause(error.clone())),
        #[cfg(feature = "entities")]
        CallError::Refused { .. } | CallError::Aborted { .. } => {
            Some(of_excess(Excess::of(error)?).with_effect(error.effect()))
        }
        _ => None,
    }
}

#[cfg(feature = "entities")]
fn of_excess(excess: Excess) -> Failure {
    match excess {
        Excess::Key { .. } => Failure::invalid(excess),
        Excess::State { .. } | Excess::Write { .. } => Failure::new(Code::TooLarge, excess),
    }
}

fn of_send(error: &SendError) -> Option<Failure> {
    match error {
        SendError::TooLarge { .. } => Some(Failure::new(Code::TooLarge, error)),
        SendError::Codec(error) => of_codec(error),
        // It is permanent for this node, but the next request can reach another bridge.
        SendError::Shutdown => Some(Failure::shutdown()),
        _ => None,
    }
}

fn of_codec(error: &CodecError) -> Option<Failure> {
    match error {
        CodecError::TooDeep => Some(Failure::invalid(error)),
        CodecError::TooLarge { .. } => Some(Failure::new(Code::TooLarge, error)),
        _ => None,
    }
}

fn of_other(error: &OtherError) -> Option<Failure> {
    #[cfg(feature = "entities")]
    if let Some(error) = error.downcast_ref() {
        return of_queue(error);
    }
    #[cfg(feature = "feeds")]
    if let Some(error) = error.downcast_ref() {
        return of_feed(error);
    }
    of_call(error.downcast_ref()?)
}

#[cfg(feature = "entities")]
fn of_queue(error: &QueueError) -> Option<Failure> {
    match error {
        QueueError::InvalidKey(_) => Some(Failure::invalid(error)),
        QueueError::TooLarge { .. } => Some(Failure::new(Code::TooLarge, error)),
        QueueError::Codec(error) => of_codec(error),
        QueueError::Call(error) => of_call(error),
        _ => None,
    }
}

#[cfg(feature = "feeds")]
fn of_feed(error: &FeedError) -> Option<Failure> {
    match error {
        FeedError::InvalidKey(_) | FeedError::InvalidPattern(_) => Some(Failure::invalid(error)),
        FeedError::TooLarge { .. } => Some(Failure::new(Code::TooLarge, error)),
        FeedError::Codec(error) => of_codec(error),
        FeedError::Timeout { .. } => Some(Failure::timeout().with_cause(error.clone())),
        FeedError::Shutdown => Some(Failure::shutdown()),
        _ => None,
    }
}
