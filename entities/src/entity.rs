//! The traits that `#[entity]` implements.
#![allow(missing_docs, reason = "only `Entity` is not hidden")]

use std::fmt::Display;
use std::time::SystemTime;

use distribute::__companion::{Coder, Sendable};
use distribute::message::Shapes;
use distribute::{Message, Method};

use crate::client::{Client, View};
use crate::context::EntityContext;
use crate::key::MAX_KIND_LEN;
use crate::protocol::{Rejection, Request};

/// State with a key and with methods. Implemented by [`entity`](macro@crate::entity).
#[diagnostic::on_unimplemented(note = "put `#[distribute_entities::entity]` on the `impl` block with its methods")]
pub trait Entity: Message + Default {
    /// The generated client, which calls the methods of one entity.
    type Client;

    #[doc(hidden)]
    fn __client(client: Client) -> Self::Client;

    /// Passes each method to the visitor.
    #[doc(hidden)]
    fn __visit(visitor: &mut impl Visitor);

    /// Runs the hook `activated`.
    #[doc(hidden)]
    fn __activate(state: &mut Self, context: &EntityContext) -> impl Future<Output = Result<(), String>> + Send;

    /// The name and the expression of each timer.
    #[doc(hidden)]
    const __TIMERS: &'static [&'static str] = &[];

    #[doc(hidden)]
    fn __times(_: &Self) -> Times {
        Times::new()
    }

    #[doc(hidden)]
    fn __run_timer(_: &mut Self, _name: &str, _: &EntityContext) -> impl Future<Output = Result<(), String>> + Send {
        std::future::ready(Ok(()))
    }
}

/// Names and times of the timers that are set.
pub type Times = Vec<(&'static str, SystemTime)>;

/// The arguments of a method of an entity.
pub trait Operation: Message + Sync {
    type Entity: Entity;
    /// A message that contains the output.
    type Response: Message;
    type Output: Send + 'static;

    const IS_MUTABLE: bool;
    const IS_IDEMPOTENT: bool;
    /// The method, if it only reads the state, without waiting and without the context.
    const READ: Option<Read<Self>>;

    /// Present for a method with `&self`.
    const VIEW: Option<View<Self::Output>>;

    /// The arguments and the output, for people.
    const TYPE_NAMES: [&'static str; 2];

    fn is_error(response: &Self::Response) -> bool;

    fn method() -> &'static EntityMethod<Self>;

    fn run(
        call: Self,
        state: &mut Self::Entity,
        context: &EntityContext,
    ) -> impl Future<Output = Self::Response> + Send;

    fn output(response: Self::Response) -> Self::Output;
}

pub type Read<O> = fn(O, &<O as Operation>::Entity) -> <O as Operation>::Response;

pub type EntityMethod<O> = Method<Request<O>, Result<<O as Operation>::Response, Rejection>>;

pub trait Visitor {
    fn visit<O: Operation>(&mut self);
}

/// Returns the method `<kind>.<name>`.
pub fn method<O: Operation>(name: &str) -> EntityMethod<O> {
    // A static name is cloned without counting references. Each method is created once.
    Method::new(format!("{}.{name}", O::Entity::TAG).leak()).with_coders(|| {
        let is_failure = |response: &Result<O::Response, Rejection>| response.as_ref().map_or(true, O::is_error);
        (Coder::of(), Coder::of().with_failures(Some(is_failure)))
    })
}

pub const fn check_sendable<T: Sendable>() {}

/// Rejects a tag at compile time.
pub const fn check_kind(tag: &str, default: &str) {
    let tag = tag.as_bytes();
    let default = default.as_bytes();
    assert!(!tag.is_empty() && tag.len() <= MAX_KIND_LEN, "the tag of an entity has 1 to 128 bytes");
    let mut at = 0;
    let mut is_default = tag.len() == default.len();
    while at < tag.len() {
        assert!(tag[at].is_ascii_graphic(), "the tag of an entity consists of visible ASCII characters");
        is_default = is_default && tag[at] == default[at];
        at += 1;
    }
    assert!(
        !is_default,
        "the tag of an entity names its stored state, so it must not depend on the names of the package and the type; \
         add `#[message(tag = \"…\")]` with a tag such as `chat.room`"
    );
}

pub fn add_shapes<E: Entity>(shapes: Shapes) -> Shapes {
    struct Collector(Shapes);
    impl Visitor for Collector {
        fn visit<O: Operation>(&mut self) {
            self.0 = std::mem::take(&mut self.0).method(O::method().clone());
        }
    }
    let mut collector = Collector(shapes.stored::<E>());
    E::__visit(&mut collector);
    collector.0
}

/// Result of the hook `activated`, or of a timer.
#[diagnostic::on_unimplemented(
    message = "`activated` or a timer returns nothing, or `Result<(), E>` where `E` implements `Display`"
)]
pub trait HookResult {
    fn into_result(self) -> Result<(), String>;
}

impl HookResult for () {
    fn into_result(self) -> Result<(), String> {
        Ok(())
    }
}

impl<E: Display> HookResult for Result<(), E> {
    fn into_result(self) -> Result<(), String> {
        self.map_err(|error| format!("{error:#}"))
    }
}
