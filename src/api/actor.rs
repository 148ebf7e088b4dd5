//! Actors: state with a mailbox that handles one message at a time.

mod child;
mod context;
mod exit;
mod hooks;
mod overload;
mod pool;
mod resource;
mod restart;
mod run;
mod spawn;
mod supervisor;
mod timers;

use std::fmt;
use std::future::Future;
use std::marker::PhantomData;

pub use self::context::ActorContext;
pub use self::exit::{ActorRef, Exit};
pub use self::pool::{ActorPool, SpawnPool};
pub use self::resource::Resource;
pub use self::restart::{MAX_RESTARTS, Restart};
pub use self::spawn::Spawn;
pub use self::supervisor::Supervisor;
pub use self::timers::Due;
#[cfg(doc)]
use crate::api::message::mailbox::Address;
#[cfg(doc)]
use crate::api::message::mailbox::Mailbox;
use crate::api::message::types::Message;
#[cfg(doc)]
use crate::api::node::handle::Node;
#[cfg(doc)]
use crate::error::SendError;
use crate::shared::mailboxes::UndecodableMessage;

/// State that handles messages, one at a time. Spawned with [`Node::spawn`] and [`Node::spawn_pool`].
///
/// All methods run in one task, on the runtime on which the actor was spawned. A handler that waits delays only the
/// following messages of this actor. See [`Node::spawn`] for an example.
///
/// # Calls without a reply
/// If no reply can come, a call to an actor fails without waiting for its timeout. The
/// [`CallError`](crate::error::CallError) tells you why, and its [`Effect`](crate::Effect) whether the actor has
/// handled the call:
///
/// | cause | error | effect |
/// |---|---|---|
/// | The actor panicked in this call, and restarts. | `Panicked` | `Unknown` |
/// | The actor dropped the `ReplyTo`. | `NoReply` | `Unknown` |
/// | The actor ended during the call. | `MailboxClosed` | `Unknown` |
/// | The actor ended before it read the call. | `NotSent` | `NotDone` |
/// | The actor cannot decode the request. | `TypeMismatch`, `Incompatible` or `BadRequest` | `NotDone` |
/// | The actor cannot encode the reply. | `UnencodableResponse` | `Done` |
/// | The node of the actor is shutting down. | `ShuttingDown` | `NotDone` |
/// | The actor skipped the call, because the reply would be late. | `Overloaded` | `NotDone` |
///
/// If the effect is `NotDone`, a call to a group goes on to another member. A dropped `ReplyTo` is
/// [not reported](crate::ReplyTo#dropping-without-a-reply) if a copy of it may still reply.
///
/// # Awaiting a shutdown in a handler
/// While a handler awaits [`Node::shutdown`] or [`Node::drain`], its actor reads no messages. The node in turn waits
/// for the hooks of [`Node::before_drain`] and for the handlers of its methods. To avoid a deadlock, their calls to
/// this actor fail at once, or go to another member of its group. If a hook needs the actor, let the actor spawn the
/// shutdown as a task instead of awaiting it.
#[doc(alias = "gen_server")]
pub trait Actor: Send + Sized + 'static {
    /// Type of the messages that the actor receives.
    type Message: Message;

    /// Whether the actor skips calls that it cannot answer in time. The default is false, and the
    /// [`actor`](macro@crate::actor) macro sets it to true. Messages and casts are never skipped.
    ///
    /// A call is skipped if its deadline has passed. After a call has waited so long that its reply was late, the actor
    /// also skips waiting calls of the same variant of [`Message`](Self::Message) that have too little time left. These
    /// fail with [`Overloaded`](crate::error::CallError::Overloaded). An overloaded actor thus spends its time on calls
    /// whose callers still wait.
    ///
    /// In the handler of a call, a [gather](crate::groups::Gather::timeout) and a multicall then also end before
    /// the deadline of that call. The handler itself is not cancelled at the deadline.
    const SKIPS_LATE_CALLS: bool = false;

    /// Handles a message.
    ///
    /// Messages and calls that the handler sends belong to the trace of the message. [`ActorContext::stop`] and
    /// [`ActorContext::fail`] end the actor after the message. A panic is caught and counted. The actor then ends or
    /// restarts, depending on its [`Restart`] policy.
    fn handle(
        &mut self,
        message: Self::Message,
        context: &ActorContext<Self::Message>,
    ) -> impl Future<Output = ()> + Send;

    /// Called before the first message, and again after each restart. Does nothing by default. A panic has the same
    /// effect as in [`handle`](Self::handle).
    fn started(&mut self, context: &ActorContext<Self::Message>) -> impl Future<Output = ()> + Send {
        let _ = context;
        std::future::ready(())
    }

    /// Called for a message that cannot be decoded, because it has another type, an unsupported version or is
    /// malformed. Does nothing by default. The message is also counted, logged and reported to the hook of the node. If it
    /// is a call, the call fails.
    fn undecodable(&mut self, message: &UndecodableMessage, context: &ActorContext<Self::Message>) {
        let _ = (message, context);
    }

    /// Called when the actor ends without a panic: by [`ActorContext::stop`], [`ActorContext::fail`],
    /// [`ActorContext::stop_after`], [`ActorRef::stop`], [`ActorRef::drain`], its [`Supervisor`] or a shutdown of the
    /// node. Also called before a restart. Does nothing by default. At a [shutdown](crate::Node::shutdown), it can still use
    /// entities, queues, feeds and other nodes. An earlier [drain](crate::Node::drain) has ended the publishers.
    ///
    /// Unless the actor restarts, it has left its groups by then, and sends and calls to it fail with the effect `NotDone`. It keeps
    /// its name until the hook has returned, except at a drain or shutdown.
    ///
    /// It is not called after a panic, after [`ActorRef::kill`] or when the runtime shuts down. Use a [`Resource`] for
    /// cleanup that must always run.
    fn stopping(&mut self, context: &ActorContext<Self::Message>) -> impl Future<Output = ()> + Send {
        let _ = context;
        hooks::NoHook
    }

    /// Returns the name of the span of a message.
    #[doc(hidden)]
    fn __method(_: &Self::Message) -> &'static str {
        Self::Message::TAG
    }

    #[doc(hidden)]
    const __HAS_TIMERS: bool = false;

    /// Returns the names and times of the timers that are set.
    #[doc(hidden)]
    fn __times(&self) -> Vec<(&'static str, Due)> {
        Vec::new()
    }

    #[doc(hidden)]
    fn __run_timer(&mut self, _name: &str, _: &ActorContext<Self::Message>) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}

/// Creates an actor from a state and a function that handles messages. The function is an `async fn`, or an async
/// closure without captures. Everything that it needs must be in the state.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::actor::{Exit, from_fn};
/// use distribute::{ActorContext, Cookie, Node};
///
/// async fn add(total: &mut u64, number: u64, context: &ActorContext<u64>) {
///     *total += number;
///     if *total >= 10 {
///         context.stop();
///     }
/// }
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let adder = node.spawn(from_fn(0, add)).await?;
/// adder.address().send(3).await?;
/// adder.address().send(7).await?;
/// assert_eq!(adder.wait().await, Exit::Stopped);
///
/// let last = from_fn(None, async |last: &mut Option<String>, text: String, _: &ActorContext<String>| {
///     *last = Some(text);
/// });
/// node.spawn(last).await?.address().send("kept".into()).await?;
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
pub fn from_fn<S, M, F>(state: S, handler: F) -> FromFn<S, M, F>
where
    S: Send + 'static,
    M: Message,
    F: for<'a> Handler<'a, S, M> + Send + 'static,
{
    FromFn { state, handler, message: PhantomData }
}

/// An [`Actor`] that consists of a state and a function. Created by [`from_fn`].
pub struct FromFn<S, M, F> {
    state: S,
    handler: F,
    message: PhantomData<fn(M)>,
}

impl<S, M, F> Actor for FromFn<S, M, F>
where
    S: Send + 'static,
    M: Message,
    F: for<'a> Handler<'a, S, M> + Send + 'static,
{
    type Message = M;

    async fn handle(&mut self, message: M, context: &ActorContext<M>) {
        (self.handler)(&mut self.state, message, context).await;
    }
}

impl<S: fmt::Debug, M, F> fmt::Debug for FromFn<S, M, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FromFn").field("state", &self.state).finish_non_exhaustive()
    }
}

/// Function that [`from_fn`] accepts: it takes the state, the message and the context, and its future is [`Send`].
/// Implemented for all such functions.
pub trait Handler<'a, S: 'a, M: Message>:
    FnMut(&'a mut S, M, &'a ActorContext<M>) -> <Self as Handler<'a, S, M>>::Future
{
    /// Future that handles one message.
    type Future: Future<Output = ()> + Send + 'a;
}

impl<'a, S: 'a, M: Message, F, R> Handler<'a, S, M> for F
where
    F: FnMut(&'a mut S, M, &'a ActorContext<M>) -> R,
    R: Future<Output = ()> + Send + 'a,
{
    type Future = R;
}
