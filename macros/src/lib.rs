//! Macros of the crate `distribute`, which re-exports and documents them.
#![forbid(unsafe_code)]

mod actor;
mod message;
mod service;
mod signature;

use proc_macro::TokenStream;

/// Implements `distribute::Message`. See the documentation of that trait.
#[proc_macro_derive(Message, attributes(message))]
pub fn derive_message(input: TokenStream) -> TokenStream {
    let input = syn::parse_macro_input!(input as syn::DeriveInput);
    message::derive(&input).unwrap_or_else(syn::Error::into_compile_error).into()
}

/// Makes a client and a server of a trait. See the documentation of `distribute::service`.
#[proc_macro_attribute]
pub fn service(options: TokenStream, item: TokenStream) -> TokenStream {
    service::expand(options.into(), item.clone().into()).map_or_else(|error| with_error(item, error), Into::into)
}

/// Makes an actor and its client of an `impl` block. See the documentation of `distribute::actor`.
#[proc_macro_attribute]
pub fn actor(options: TokenStream, item: TokenStream) -> TokenStream {
    actor::expand(options.into(), item.clone().into()).map_or_else(|error| with_error(item, error), Into::into)
}

/// Keeps a rejected item, so that its uses cause no further errors.
fn with_error(mut item: TokenStream, error: syn::Error) -> TokenStream {
    item.extend(TokenStream::from(error.into_compile_error()));
    item
}
