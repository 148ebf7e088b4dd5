//! `#[distribute_entities::entity]`
//!
//! Each method gets two private messages, for its arguments and for its result. The first one implements `Operation`.

use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote, quote_spanned};
use syn::ext::IdentExt;
use syn::spanned::Spanned;
use syn::{Attribute, Error, ImplItemFn, ItemImpl, Path, ReceiverKind, Result, Type, Visibility};

use crate::block::{self, Functions};
use crate::signature::{self, Argument};
use crate::timer::Timer;

/// Name of the method that runs after the state is loaded.
const HOOK: &str = "activated";

struct Method<'a> {
    client_attributes: Vec<&'a Attribute>,
    cfgs: Vec<&'a Attribute>,
    visibility: &'a Visibility,
    name: &'a Ident,
    is_async: bool,
    is_idempotent: bool,
    is_mutable: bool,
    takes_context: bool,
    arguments: Vec<Argument>,
    output: Type,
}

pub(crate) fn expand(options: TokenStream, item: TokenStream) -> Result<TokenStream> {
    let mut krate: Path = syn::parse_quote!(::distribute_entities);
    let parser = syn::meta::parser(|meta| {
        if !meta.path.is_ident("crate") {
            return Err(meta.error("unknown option; expected `crate`. The tag belongs into `#[message]` of the type"));
        }
        krate = meta.value()?.parse()?;
        Ok(())
    });
    syn::parse::Parser::parse2(parser, options)?;

    let mut block: ItemImpl = syn::parse2(item)?;
    let name = block::type_name(&block, "entity", "an entity is not generic, because its tag names its stored state")?;
    let Functions { methods, timers } =
        block::functions(&mut block.items, "entity", method, |method| &method.arguments)?;
    let (hooks, methods): (Vec<_>, Vec<_>) = methods.into_iter().partition(|method| method.name == HOOK);
    if let Some(hook) = hooks.iter().find(|hook| hook.is_idempotent || !hook.arguments.is_empty()) {
        let message = "`activated` is not called by clients, so it is not `idempotent`, and takes only the context";
        return Err(Error::new_spanned(hook.name, message));
    }
    methods.iter().try_for_each(|method| signature::check_sent(&method.output)).map_err(signature::or_helper)?;
    if methods.is_empty() {
        return Err(Error::new_spanned(&block.self_ty, "an entity has at least one method for its clients"));
    }
    let generated = generated(&name, &methods, &hooks, &timers, &krate);
    Ok(quote!(#block #generated))
}

fn method(function: &ImplItemFn, is_idempotent: bool) -> Result<Method<'_>> {
    let signature = &function.sig;
    let Some(ReceiverKind::Reference(_, _, mutability)) = signature.receiver().map(|receiver| &receiver.kind) else {
        let message = "a method of an entity takes `&self`, or `&mut self` if it changes the state; \
                       move other functions to another `impl` block";
        return Err(Error::new_spanned(signature, message));
    };
    let mut arguments = signature::arguments(signature).map_err(signature::or_helper)?;
    let takes_context = arguments.first().is_some_and(|first| is_context(&first.ty));
    if takes_context {
        arguments.remove(0);
    }
    if let Some(misplaced) = arguments.iter().find(|argument| is_context(&argument.ty)) {
        return Err(Error::new_spanned(&misplaced.ty, "the context is the first argument after `self`"));
    }
    arguments.iter().try_for_each(|argument| signature::check_sent(&argument.ty)).map_err(signature::or_helper)?;
    Ok(Method {
        client_attributes: signature::client_attributes(&function.attrs),
        cfgs: signature::named(&function.attrs, &["cfg"]),
        visibility: &function.vis,
        name: &signature.ident,
        is_async: signature.asyncness.is_some(),
        is_idempotent,
        is_mutable: mutability.is_some(),
        takes_context,
        arguments,
        output: signature::output(signature),
    })
}

fn source_text(ty: &Type) -> String {
    quote!(#ty).to_string().split_whitespace().collect::<String>().replace(',', ", ")
}

fn is_context(ty: &Type) -> bool {
    let Type::Reference(reference) = ty else { return false };
    let Type::Path(path) = signature::ungrouped(&reference.elem) else { return false };
    path.path.segments.last().is_some_and(|last| last.ident == "EntityContext")
}

impl Method<'_> {
    /// Returns the name of the type with the arguments.
    fn operation(&self) -> Ident {
        format_ident!("__Call_{}", self.name.unraw())
    }

    /// Returns the expression that runs the method. The arguments are the fields of the variable `call`.
    fn invocation(&self, entity: &Ident) -> TokenStream {
        let [call, state, context] = ["call", "state", "context"].map(signature::variable);
        let name = self.name;
        let arguments = self.arguments.iter().map(|argument| &argument.name);
        let context = self.takes_context.then(|| quote!(#context,));
        let wait = self.is_async.then(|| quote!(.await));
        quote!(#entity::#name(#state, #context #(#call.#arguments),*) #wait)
    }

    /// Returns the two messages, and the implementation of `Operation`.
    fn items(&self, entity: &Ident, krate: &Path) -> TokenStream {
        let Self { cfgs, name, is_mutable, is_idempotent, output, .. } = self;
        let private = quote!(#krate::__private);
        let text = name.unraw().to_string();
        let operation = self.operation();
        let response = format_ident!("__Result_{}", name.unraw());
        let serde_path = quote!(#private::serde).to_string().replace(' ', "");
        let attributes = |tag: &str| {
            quote! {
                #(#cfgs)*
                #[derive(#private::serde::Serialize, #private::serde::Deserialize, #private::distribute::Message)]
                #[serde(crate = #serde_path, rename = #text)]
                #[message(crate = #private::distribute, tag = #tag)]
            }
        };
        let of_operation = attributes("arguments");
        let of_response = attributes("output");
        let fields = self.arguments.iter().map(|Argument { name, ty }| quote!(#name: #ty));
        let [call, state, context] = ["call", "state", "context"].map(signature::variable);
        let invocation = self.invocation(entity);
        let read = if self.is_mutable || self.is_async || self.takes_context {
            quote!(::core::option::Option::None)
        } else {
            quote!(::core::option::Option::Some(|#call, #state| #response(#invocation)))
        };
        let arguments: Vec<_> =
            self.arguments.iter().map(|it| format!("{}: {}", it.name.unraw(), source_text(&it.ty))).collect();
        let type_names = [format!("({})", arguments.join(", ")), source_text(output)];
        let view = if self.is_mutable {
            quote!(::core::option::Option::None)
        } else {
            quote!({
                #[allow(unused_imports)]
                use #private::NoEquality as _;
                ::core::option::Option::Some(#private::View::of::<Self>(#private::Equality::<#output>::is_equal))
            })
        };
        // The errors of serde's derives do not say what to write.
        let sent = self.arguments.iter().map(|argument| &argument.ty).chain([output]);
        quote! {
            #(#cfgs)*
            const _: () = { #(#private::check_sendable::<#sent>();)* };

            #of_operation
            struct #operation { #(#fields),* }

            #of_response
            struct #response(#output);

            #(#cfgs)*
            impl #private::Operation for #operation {
                type Entity = #entity;
                type Response = #response;
                type Output = #output;

                const IS_MUTABLE: bool = #is_mutable;
                const IS_IDEMPOTENT: bool = #is_idempotent;
                const READ: ::core::option::Option<fn(Self, &#entity) -> #response> = #read;
                const VIEW: ::core::option::Option<#private::View<#output>> = #view;
                const TYPE_NAMES: [&'static str; 2] = [#(#type_names),*];

                fn is_error(#call: &#response) -> bool {
                    #[allow(unused_imports)]
                    use #private::distribute::__private::Fallback as _;
                    <#private::distribute::__private::Probe<#output>>::is_error().is_some_and(|check| check(&#call.0))
                }

                fn method() -> &'static #private::EntityMethod<Self> {
                    static METHOD: ::std::sync::OnceLock<#private::EntityMethod<#operation>> =
                        ::std::sync::OnceLock::new();
                    METHOD.get_or_init(|| #private::method::<Self>(#text))
                }

                async fn run(#call: Self, #state: &mut #entity, #context: &#krate::EntityContext) -> #response {
                    #response(#invocation)
                }

                fn output(#call: #response) -> #output {
                    #call.0
                }
            }
        }
    }
}

/// Returns the items of `Entity` for the timers. Without any, its defaults apply.
fn timer_items(entity: &Ident, timers: &[(Timer, Method<'_>)], krate: &Path) -> TokenStream {
    if timers.is_empty() {
        return TokenStream::new();
    }
    let [state, context, name, times] = ["state", "context", "name", "times"].map(signature::variable);
    let reads = timers.iter().map(|(Timer { getter, .. }, method)| {
        let cfgs = &method.cfgs;
        let text = method.name.unraw().to_string();
        quote!(#(#cfgs)* #times.extend(::core::option::Option::Some(#text).zip(#state.#getter()));)
    });
    let arms = timers.iter().map(|(_, method)| {
        let cfgs = &method.cfgs;
        let text = method.name.unraw().to_string();
        let invocation = method.invocation(entity);
        let convert = quote_spanned!(method.output.span()=> #krate::__private::HookResult::into_result);
        quote!(#(#cfgs)* #text => #convert(#invocation),)
    });
    let definitions = timers.iter().map(|(Timer { at, .. }, method)| {
        let cfgs = &method.cfgs;
        let text = format!("{} {}", method.name.unraw(), quote!(#at));
        quote!(#(#cfgs)* #text)
    });
    quote! {
        const __TIMERS: &'static [&'static str] = &[#(#definitions),*];

        fn __times(#state: &Self) -> #krate::__private::Times {
            let mut #times = ::std::vec::Vec::new();
            #(#reads)*
            #times
        }

        async fn __run_timer(
            #state: &mut Self,
            #name: &str,
            #context: &#krate::EntityContext,
        ) -> ::core::result::Result<(), ::std::string::String> {
            match #name {
                #(#arms)*
                _ => ::core::unreachable!("the name is from `__times`"),
            }
        }
    }
}

fn generated(
    name: &Ident,
    methods: &[Method<'_>],
    hooks: &[Method<'_>],
    timers: &[(Timer, Method<'_>)],
    krate: &Path,
) -> TokenStream {
    let private = quote!(#krate::__private);
    let client = format_ident!("{name}Client");
    let visibility = signature::most_visible(methods.iter().map(|method| method.visibility));
    let [state, context, visitor, inner] = ["state", "context", "visitor", "inner"].map(signature::variable);
    let items = methods.iter().map(|method| method.items(name, krate));
    let calls = methods.iter().map(|method| {
        let Method { client_attributes, visibility, name, arguments, output, .. } = method;
        let operation = method.operation();
        let names = arguments.iter().map(|argument| &argument.name);
        let arguments = arguments.iter().map(|Argument { name, ty }| quote!(#name: #ty));
        quote! {
            #(#client_attributes)*
            #visibility fn #name(&self, #(#arguments),*) -> #krate::EntityCall<#output> {
                self.0.call(#operation { #(#names),* })
            }
        }
    });
    let visits = methods.iter().map(|method| {
        let cfgs = &method.cfgs;
        let operation = method.operation();
        quote!(#(#cfgs)* #private::Visitor::visit::<#operation>(#visitor);)
    });
    let hooks = hooks.iter().map(|hook| {
        let cfgs = &hook.cfgs;
        let invocation = hook.invocation(name);
        let convert = quote_spanned!(hook.output.span()=> #private::HookResult::into_result);
        quote!(#(#cfgs)* #convert(#invocation)?;)
    });
    let getters = timers.iter().map(|(timer, Method { cfgs, .. })| {
        let getter = timer.getter_item(&quote!(::std::time::SystemTime));
        quote!(#(#cfgs)* impl #name { #getter })
    });
    let timer_items = timer_items(name, timers, krate);
    let default_tag = format!(".{}", name.unraw());
    let check_tag = quote_spanned! {name.span()=>
        const _: () = #private::check_kind(
            <#name as #private::distribute::Message>::TAG,
            ::core::concat!(::core::env!("CARGO_PKG_NAME"), #default_tag),
        );
    };
    let doc = format!("Calls one entity of the kind `{name}`. Created by `Entities::get`, and cheap to clone.");
    quote! {
        #[doc = #doc]
        #[derive(Clone, Debug)]
        #visibility struct #client(#private::Client);

        #[allow(dead_code, deprecated, non_camel_case_types, unused_variables)]
        const _: () = {
            #check_tag
            #(#items)*
            #(#getters)*

            impl #client { #(#calls)* }

            impl #krate::Entity for #name {
                type Client = #client;

                #timer_items

                fn __client(#inner: #private::Client) -> #client {
                    #client(#inner)
                }

                fn __visit(#visitor: &mut impl #private::Visitor) {
                    #(#visits)*
                }

                async fn __activate(
                    #state: &mut Self,
                    #context: &#krate::EntityContext,
                ) -> ::core::result::Result<(), ::std::string::String> {
                    #(#hooks)*
                    ::core::result::Result::Ok(())
                }
            }

            impl #private::distribute::message::HasShapes for #client {
                fn add_shapes(#inner: #private::distribute::message::Shapes) -> #private::distribute::message::Shapes {
                    #private::add_shapes::<#name>(#inner)
                }
            }
        };
    }
}
