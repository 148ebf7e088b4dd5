//! Names of methods.

use std::fmt;
use std::marker::PhantomData;

use crate::api::message::coder::Coder;
use crate::api::message::types::Message;
use crate::error::ParseError;
use crate::names::{Label, MAX_NAME_LEN, typed_name};

/// Name of a method, with the types of its request `Q` and response `R`.
///
/// Use a response type such as `Result<Quote, NoStock>` for errors of the application. For methods with a stream of
/// responses, `R` is the type of one of them. A method whose request is followed by a stream of further requests has a
/// [`RequestStream`](crate::rpc::RequestStream) as its third parameter.
///
/// ```
/// use distribute::Method;
///
/// const LENGTH: Method<String, u64> = Method::new("text.length");
/// assert_eq!(LENGTH.name(), "text.length");
///
/// let length: Method<String, u64> = Method::parse(format!("text.length.{}", "de"))?;
/// # Ok::<(), distribute::Error>(())
/// ```
///
/// An invalid name in a constant is a compile error:
///
/// ```compile_fail
/// # use distribute::Method;
/// const LENGTH: Method<String, u64> = Method::new("");
/// ```
pub struct Method<Q, R, S = ()> {
    name: Label,
    is_idempotent: bool,
    /// Present for the methods of a service, whose requests have the names of their arguments.
    coders: Option<fn() -> Coders<Q, R>>,
    types: PhantomData<fn(Q, S) -> R>,
}

/// Coders of the request and of the response.
pub(crate) type Coders<Q, R> = (Coder<Q>, Coder<R>);

typed_name!(Method<Q, R, S>, MAX_NAME_LEN, is_idempotent: false, coders: None);

impl<Q, R, S> Method<Q, R, S> {
    pub(super) fn into_label(self) -> Label {
        self.name
    }

    /// Declares that a call of the method may run more than once: see [`Call::idempotent`](crate::rpc::Call::idempotent).
    ///
    /// Only the caller uses this property. Methods with the same name are equal with and without it.
    ///
    /// ```
    /// use distribute::Method;
    ///
    /// const PRICE: Method<String, u64> = Method::new("shop.price").idempotent();
    /// assert!(PRICE.is_idempotent());
    /// ```
    #[must_use]
    pub const fn idempotent(mut self) -> Self {
        self.is_idempotent = true;
        self
    }

    /// Returns whether the method is [`idempotent`](Self::idempotent).
    pub const fn is_idempotent(&self) -> bool {
        self.is_idempotent
    }

    #[doc(hidden)]
    #[must_use]
    pub const fn with_coders(mut self, coders: fn() -> Coders<Q, R>) -> Self {
        self.coders = Some(coders);
        self
    }

    /// Removes the type of the streamed requests.
    pub(crate) fn retyped(&self) -> Method<Q, R> {
        Method { name: self.name.clone(), is_idempotent: self.is_idempotent, coders: self.coders, types: PhantomData }
    }

    pub(crate) fn coders(&self) -> Coders<Q, R>
    where
        Q: Message,
        R: Message,
    {
        self.coders.map_or_else(|| (Coder::of(), Coder::of()), |coders| coders())
    }

    /// Returns the coders of a method of a service, whose types need not be messages.
    pub(crate) fn generated_coders(&self) -> Coders<Q, R> {
        self.coders.expect("generated code passes only its own methods")()
    }
}
