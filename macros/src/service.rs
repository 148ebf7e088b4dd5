//! `#[distribute::service]`

use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote};
use syn::ext::IdentExt;
use syn::{
    Attribute, Error, ItemTrait, LitStr, Path, Receiver, ReceiverKind, Result, ReturnType, TraitItem, TraitItemFn,
    Type, Visibility,
};

use crate::layout;
use crate::signature::{self, Argument};

struct Method<'a> {
    client_attributes: Vec<&'a Attribute>,
    cfgs: Vec<&'a Attribute>,
    name: &'a Ident,
    constant: Ident,
    arguments: Vec<Argument>,
    /// The type of the response, or of each response of a streaming method.
    response: Type,
    /// The type of each streamed request.
    request_item: Option<Type>,
    is_streaming: bool,
    is_idempotent: bool,
}

pub(crate) fn expand(options: TokenStream, item: TokenStream) -> Result<TokenStream> {
    let mut prefix: Option<LitStr> = None;
    let mut krate: Path = syn::parse_quote!(::distribute);
    let parser = syn::meta::parser(|meta| {
        if meta.path.is_ident("name") {
            prefix = Some(meta.value()?.parse()?);
        } else if meta.path.is_ident("crate") {
            krate = meta.value()?.parse()?;
        } else {
            return Err(meta.error("unknown option; expected `name` or `crate`"));
        }
        Ok(())
    });
    syn::parse::Parser::parse2(parser, options)?;

    let mut service: ItemTrait = syn::parse2(item)?;
    check_trait(&service)?;
    let prefix = prefix.map_or_else(|| service.ident.unraw().to_string(), |prefix| prefix.value());
    let mut functions = Vec::new();
    for item in &mut service.items {
        match item {
            TraitItem::Fn(function) => {
                let is_idempotent = signature::take_idempotent(&mut function.attrs)?;
                functions.push((function.clone(), is_idempotent));
            }
            _ => {
                return Err(Error::new_spanned(
                    item,
                    "a service trait contains only `async fn`; move this out of the trait",
                ));
            }
        }
    }
    let methods = functions.iter().map(method).collect::<Result<Vec<_>>>()?;
    for item in &mut service.items {
        if let TraitItem::Fn(function) = item {
            return_send_future(function);
        }
    }
    service.supertraits = syn::parse_quote!(::core::marker::Send + ::core::marker::Sync + 'static);
    service.colon_token = Some(syn::token::Colon::default());
    let client = client(&service, &methods, &prefix, &krate);
    let server = server(&service, &methods, &krate);
    Ok(quote!(#service #client #server))
}

fn check_trait(service: &ItemTrait) -> Result<()> {
    if let Some(parameter) = service.generics.params.first() {
        return Err(Error::new_spanned(
            parameter,
            "a service trait has no generic parameters, because its types are part of the protocol; use concrete types",
        ));
    }
    if let Some(supertrait) = service.supertraits.first() {
        return Err(Error::new_spanned(
            supertrait,
            "a service trait has no supertraits; remove them: `Send` and `Sync` are added, and a type can \
             implement several services",
        ));
    }
    Ok(())
}

fn method((function, is_idempotent): &(TraitItemFn, bool)) -> Result<Method<'_>> {
    let signature = &function.sig;
    if signature.asyncness.is_none() {
        return Err(Error::new_spanned(signature.fn_token, "a method of a service is an `async fn`"));
    }
    match signature.receiver() {
        Some(Receiver { kind: ReceiverKind::Reference(_, _, None), .. }) => {}
        _ => {
            let message = "a method of a service takes `&self`, because calls run at the same time; \
                           keep state that changes in a `Mutex`";
            return Err(Error::new_spanned(signature, message));
        }
    }
    let mut arguments = signature::arguments(signature)?;
    let item = arguments.last().and_then(|last| signature::parameter_of(&last.ty, "StreamSender")).cloned();
    let response = match &item {
        None => {
            signature::check_sent(&signature::output(signature))?;
            signature::output(signature)
        }
        Some(item) => {
            if matches!(signature.output, ReturnType::Default) {
                let message = "a streaming method returns whether its stream is complete: add \
                               `-> distribute::rpc::StreamResult`, and end it with `Ok(())`";
                return Err(Error::new_spanned(signature, message));
            }
            signature::check_sent(item)?;
            arguments.pop();
            item.clone()
        }
    };
    let request_item = arguments.last().and_then(|last| signature::parameter_of(&last.ty, "RequestStream")).cloned();
    if let Some(item) = &request_item {
        signature::check_sent(item)?;
        arguments.pop();
    }
    let is_stream =
        |ty| ["RequestStream", "StreamSender"].iter().any(|name| signature::parameter_of(ty, name).is_some());
    if let Some(misplaced) = arguments.iter().find(|argument| is_stream(&argument.ty)) {
        let message =
            "streams are the last arguments: at most one `RequestStream`, and then at most one `StreamSender`";
        return Err(Error::new_spanned(&misplaced.ty, message));
    }
    if let Some(more) = arguments.get(signature::MAX_ARGUMENTS) {
        let message = format!("a method has at most {} arguments; combine them in a struct", signature::MAX_ARGUMENTS);
        return Err(Error::new_spanned(&more.ty, message));
    }
    arguments.iter().try_for_each(|argument| signature::check_sent(&argument.ty))?;
    Ok(Method {
        client_attributes: signature::client_attributes(&function.attrs),
        cfgs: signature::named(&function.attrs, &["cfg"]),
        name: &signature.ident,
        constant: Ident::new(&signature.ident.unraw().to_string().to_uppercase(), signature.ident.span()),
        arguments,
        response,
        request_item,
        is_streaming: item.is_some(),
        is_idempotent: *is_idempotent,
    })
}

/// Replaces `async fn f() -> T` by `fn f() -> impl Future<Output = T> + Send`, because the calls run as tasks.
fn return_send_future(function: &mut TraitItemFn) {
    let output = signature::output(&function.sig);
    function.sig.asyncness = None;
    function.sig.output = syn::parse_quote!(-> impl ::core::future::Future<Output = #output> + ::core::marker::Send);
    if let Some(body) = function.default.take() {
        function.default = Some(syn::parse_quote!({ async move #body }));
    }
}

impl Method<'_> {
    /// The request is the argument, a tuple of arguments, or `()`.
    fn request(&self) -> Type {
        let types = self.arguments.iter().map(|argument| &argument.ty);
        match &self.arguments[..] {
            [one] => one.ty.clone(),
            _ => syn::parse_quote!((#(#types),*)),
        }
    }

    /// Returns the suffix of the functions that serve and call the method, and the builder of its calls.
    fn kind(&self) -> (&'static str, TokenStream) {
        match (&self.request_item, self.is_streaming) {
            (None, false) => ("", quote!(Call)),
            (None, true) => ("_stream", quote!(StreamingCall)),
            (Some(_), false) => ("_client_stream", quote!(ClientStreamingCall)),
            (Some(_), true) => ("_bidi_stream", quote!(BidiStreamingCall)),
        }
    }

    /// Returns the coder of the streamed requests, as an argument that others follow.
    fn item_coder(&self, krate: &Path) -> Option<TokenStream> {
        let import = layout::import(krate);
        let coder = layout::coder(krate, self.request_item.as_ref()?);
        Some(quote!({ #import #coder },))
    }

    fn names(&self) -> TokenStream {
        let names = self.arguments.iter().map(|argument| &argument.name);
        match &self.arguments[..] {
            [one] => {
                let name = &one.name;
                quote!(#name)
            }
            _ => quote!((#(#names),*)),
        }
    }
}

fn client(service: &ItemTrait, methods: &[Method<'_>], prefix: &str, krate: &Path) -> TokenStream {
    let visibility = &service.vis;
    let name = &service.ident;
    let client = format_ident!("{name}Client");
    let constants = methods.iter().map(|method| {
        let Method { cfgs, constant, response, .. } = method;
        let request = method.request();
        let text = format!("{prefix}.{}", method.name.unraw());
        let doc = format!("The method `{text}`.");
        let idempotent = method.is_idempotent.then(|| quote!(.idempotent()));
        let arguments = method.arguments.iter().map(|argument| (&argument.name, &argument.ty));
        let coders = [layout::request(krate, &request, arguments), layout::response(krate, response)];
        let import = layout::import(krate);
        let stream = method.request_item.as_ref().map(|item| quote!(, #krate::__private::RequestStream<#item>));
        quote! {
            #[doc = #doc]
            #(#cfgs)*
            #[allow(deprecated)]
            pub const #constant: #krate::Method<#request, #response #stream> = #krate::Method::new(#text) #idempotent
                .with_coders(|| {
                    #import
                    type __Coders = (#krate::__private::Coder<#request>, #krate::__private::Coder<#response>);
                    static __CODERS: ::std::sync::OnceLock<__Coders> = ::std::sync::OnceLock::new();
                    *__CODERS.get_or_init(|| (#(#coders),*))
                });
        }
    });
    let calls = methods.iter().map(|method| {
        let Method { client_attributes, name, constant, arguments, response, .. } = method;
        let request = method.request();
        let names = method.names();
        let arguments = arguments.iter().map(|Argument { name, ty }| quote!(#name: #ty));
        let (suffix, builder) = method.kind();
        let function = format_ident!("call{suffix}");
        let coder = method.item_coder(krate);
        let item = method.request_item.as_ref().map(|item| quote!(#item,));
        quote! {
            #(#client_attributes)*
            pub fn #name(&self, #(#arguments),*) -> #krate::__private::#builder<#request, #item #response> {
                self.0.#function(Self::#constant, #coder #names)
            }
        }
    });
    let shapes = signature::variable("shapes");
    let add_shapes = methods.iter().map(|method| {
        let Method { cfgs, constant, is_streaming, .. } = method;
        let items = method.item_coder(krate).map(|coder| quote!(.request_items(Self::#constant.name(), #coder)));
        quote!(#(#cfgs)* let #shapes = #shapes.generated(Self::#constant, #is_streaming) #items;)
    });
    let doc = format!(
        "Calls the service [`{name}`] on a node, on the node that owns a name, or on the nodes of a group. Cheap to clone."
    );
    quote! {
        #[doc = #doc]
        #[derive(Clone, Debug)]
        #visibility struct #client(#krate::__private::Client);

        #[allow(dead_code)]
        impl #client {
            #(#constants)*

            /// Creates a client. It does not keep the node running, and connects when it is used.
            pub fn new(node: &#krate::Node, to: impl #krate::__private::Destination) -> Self {
                Self(#krate::__private::Client::new(node, to))
            }
            #(#calls)*
        }

        impl #krate::message::HasShapes for #client {
            fn add_shapes(#shapes: #krate::message::Shapes) -> #krate::message::Shapes {
                #(#add_shapes)*
                #shapes
            }
        }
    }
}

fn server(service: &ItemTrait, methods: &[Method<'_>], krate: &Path) -> TokenStream {
    let (visibility, name): (&Visibility, _) = (&service.vis, &service.ident);
    let client = format_ident!("{name}Client");
    let server = format_ident!("{name}Server");
    let [service, requests, responses] = ["service", "requests", "responses"].map(signature::variable);
    let handlers = methods.iter().map(|method| {
        let Method { name: function, cfgs, constant, arguments, .. } = method;
        let names = method.names();
        let arguments = arguments.iter().map(|argument| &argument.name);
        let add = format_ident!("add{}", method.kind().0);
        let coder = method.item_coder(krate);
        let streams = [method.request_item.as_ref().map(|_| &requests), method.is_streaming.then_some(&responses)];
        let streams: Vec<_> = streams.into_iter().flatten().collect();
        let arguments = arguments.chain(streams.iter().copied());
        let convert = method.is_streaming.then(|| quote!(.map_err(::core::convert::Into::into)));
        quote! {
            #(#cfgs)*
            methods.#add(#client::#constant, #coder {
                let #service = ::std::sync::Arc::clone(&self.0);
                move |#names #(, #streams)*| {
                    let #service = ::std::sync::Arc::clone(&#service);
                    async move { <T as #name>::#function(&*#service, #(#arguments),*).await #convert }
                }
            });
        }
    });
    let doc = format!("Serves an implementation of [`{name}`]: pass it to `Node::serve`.");
    quote! {
        #[doc = #doc]
        #[derive(Debug)]
        #visibility struct #server<T>(::std::sync::Arc<T>);

        #[allow(dead_code)]
        impl<T: #name> #server<T> {
            /// Creates a server for an implementation.
            pub fn new(service: T) -> Self {
                Self(::std::sync::Arc::new(service))
            }

            /// Creates a server for an implementation that is shared, for example with another service.
            pub fn from_arc(service: ::std::sync::Arc<T>) -> Self {
                Self(service)
            }
        }

        #[allow(deprecated)]
        impl<T: #name> #krate::__private::Service for #server<T> {
            fn add_methods(self, methods: &mut #krate::__private::Methods<'_>) {
                #(#handlers)*
            }
        }
    }
}
