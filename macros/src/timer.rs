//! `#[timer(at = …)]` on a method of an actor or an entity.

use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote, quote_spanned};
use syn::ext::IdentExt;
use syn::spanned::Spanned;
use syn::{Attribute, Error, Expr, ImplItemFn, Result};

use crate::signature;

const USAGE: &str = "write `#[timer(at = self.field)]`, with an expression of the type `Option<SystemTime>`";

pub(crate) struct Timer {
    pub(crate) at: Expr,
    /// The `self` of the method. Within `macro_rules!`, the expression sees no other one.
    receiver: TokenStream,
    /// Name of the generated method that returns the time.
    pub(crate) getter: Ident,
}

/// An attribute of another crate may have the same name, but it has no `at`.
pub(crate) fn is_timer(attribute: &Attribute) -> bool {
    let first = attribute.meta.require_list().ok().and_then(|list| list.tokens.clone().into_iter().next());
    attribute.path().is_ident("timer") && first.is_some_and(|token| matches!(&*token.to_string(), "at" | "self"))
}

impl Timer {
    /// Removes the attribute from a method.
    pub(crate) fn take(function: &mut ImplItemFn) -> Result<Option<Self>> {
        let found: Vec<_> = function.attrs.extract_if(.., |attribute| is_timer(attribute)).collect();
        let Some(attribute) = found.first() else { return Ok(None) };
        if let Some(second) = found.get(1) {
            return Err(Error::new_spanned(second, "a method has one timer; add another method"));
        }
        if let Some(idempotent) = signature::named(&function.attrs, &["idempotent"]).first() {
            return Err(Error::new_spanned(idempotent, "a timer is not called by clients; remove `idempotent`"));
        }
        let at = match attribute.parse_args::<syn::MetaNameValue>() {
            Ok(pair) if pair.path.is_ident("at") => pair.value,
            _ => return Err(Error::new_spanned(attribute, USAGE)),
        };
        let receiver = function.sig.receiver().map(|receiver| receiver.self_token);
        let getter = format_ident!("__time_of_{}", function.sig.ident.unraw());
        Ok(Some(Self { at, receiver: quote!(#receiver), getter }))
    }

    /// Returns the method that evaluates the expression, and converts its time to `time`.
    pub(crate) fn getter_item(&self, time: &TokenStream) -> TokenStream {
        let Self { at, receiver, getter } = self;
        let converted = quote_spanned!(at.span()=> ::core::option::Option::map(#at, ::core::convert::Into::into));
        quote! {
            #[allow(clippy::useless_conversion)]
            fn #getter(&#receiver) -> ::core::option::Option<#time> { #converted }
        }
    }
}

pub(crate) fn check_arguments(arguments: &[signature::Argument]) -> Result<()> {
    let message = "a timer takes only the context; keep its data in the state";
    arguments.first().map_or(Ok(()), |argument| Err(Error::new_spanned(&argument.name, message)))
}
