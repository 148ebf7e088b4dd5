//! `#[derive(Message)]`

use proc_macro2::{TokenStream, TokenTree};
use quote::quote;
use syn::ext::IdentExt;
use syn::meta::ParseNestedMeta;
use syn::spanned::Spanned;
use syn::{Data, DeriveInput, Error, ExprPath, GenericParam, LitBool, LitInt, LitStr, Path, Result};

use crate::layout;

/// Values of the attribute `#[message(..)]`.
#[derive(Default)]
pub(crate) struct Options {
    pub(crate) krate: Option<Path>,
    tag: Option<LitStr>,
    version: Option<LitInt>,
    readable_since: Option<LitInt>,
    previous: Option<syn::Type>,
    heap_size: Option<ExprPath>,
    shape: Option<LitBool>,
    read_back: Option<LitBool>,
    same_fields: Option<LitBool>,
    removed: Vec<LitStr>,
    /// Type parameters that need not be messages.
    markers: Vec<syn::Ident>,
    /// For each field of a struct that serde reads: whether it has a default.
    defaults: Vec<bool>,
}

impl Options {
    /// Reads one option.
    pub(crate) fn read(&mut self, meta: &ParseNestedMeta<'_>) -> Result<()> {
        if meta.path.is_ident("crate") {
            self.krate = Some(meta.value()?.parse()?);
        } else if meta.path.is_ident("tag") {
            let tag: LitStr = meta.value()?.parse()?;
            let text = tag.value();
            if text.is_empty() || text.len() > 255 || text.contains(['<', '>', ',']) {
                return Err(Error::new(tag.span(), "a tag has 1 to 255 bytes, and none of `<`, `>` and `,`"));
            }
            self.tag = Some(tag);
        } else if meta.path.is_ident("version") {
            self.version = Some(version(meta)?);
        } else if meta.path.is_ident("readable_since") {
            self.readable_since = Some(version(meta)?);
        } else if meta.path.is_ident("previous") {
            self.previous = Some(meta.value()?.parse()?);
        } else if meta.path.is_ident("heap_size") {
            self.heap_size = Some(meta.value()?.parse()?);
        } else if meta.path.is_ident("shape") {
            self.shape = Some(meta.value()?.parse()?);
        } else if meta.path.is_ident("read_back") {
            self.read_back = Some(meta.value()?.parse()?);
        } else if meta.path.is_ident("same_fields") {
            self.same_fields = Some(meta.value()?.parse()?);
        } else if meta.path.is_ident("removed") {
            let path: LitStr = meta.value()?.parse()?;
            if path.value().is_empty() || path.value().contains(", ") {
                return Err(Error::new(
                    path.span(),
                    "`removed` takes one name or path; repeat the option for further ones",
                ));
            }
            self.removed.push(path);
        } else if meta.path.is_ident("marker") {
            self.markers.push(meta.value()?.parse()?);
        } else {
            let known = "`tag`, `version`, `readable_since`, `previous`, `same_fields`, `removed`, `heap_size`, `shape`, \
                         `read_back`, `marker` or `crate`";
            return Err(meta.error(format!("unknown option; expected {known}")));
        }
        Ok(())
    }

    pub(crate) fn krate(&self) -> Path {
        self.krate.clone().unwrap_or_else(|| syn::parse_quote!(::distribute))
    }

    /// Returns the body of the implementation of `Message` for a type without parameters. `nested` lists the messages
    /// in its fields.
    pub(crate) fn items(&self, name: &syn::Ident, nested: &TokenStream) -> Result<TokenStream> {
        self.check_markers(&syn::Generics::default())?;
        let krate = self.krate();
        let tag = self.tag(name);
        let version = self.version();
        let number = self.version.as_ref().map_or(Ok(1), LitInt::base10_parse::<u32>)?;
        if let (Some(previous), 1) = (&self.previous, number) {
            return Err(Error::new_spanned(previous, "version 1 has no previous version; set `version = 2`"));
        }
        if let Some(since) = &self.readable_since
            && since.base10_parse::<u32>()? > number
        {
            return Err(Error::new(since.span(), "`readable_since` cannot be later than `version`"));
        }
        let readable_since = self.readable_since.iter().map(|since| quote!(const READABLE_SINCE: u32 = #since;));
        let migrate = self.previous.iter().map(|previous| {
            quote! {
                fn migrate(
                    body: &#krate::Bytes,
                    version: u32,
                ) -> ::core::result::Result<Self, #krate::__private::CodecError> {
                    <#previous as #krate::Message>::decode(body, version).map(::core::convert::Into::into)
                }

                fn from_cold(
                    cold: &mut #krate::__private::Cold<'_, '_>,
                    version: u32,
                ) -> ::core::result::Result<Self, #krate::__private::Stop> {
                    if version >= <Self as #krate::Message>::VERSION {
                        return cold.read();
                    }
                    <#previous as #krate::Message>::from_cold(cold, version).map(::core::convert::Into::into)
                }
            }
        });
        let previous = self.previous.iter();
        let layout = self.layout(nested, &quote!(#(.with_previous::<Self>(<#previous as #krate::Message>::layout))*));
        let heap_size = self.heap_size();
        Ok(quote! {
            const TAG: &'static str = #tag;
            const VERSION: u32 = #version;
            #(#readable_since)*

            fn tag() -> ::std::borrow::Cow<'static, str> {
                ::std::borrow::Cow::Borrowed(<Self as #krate::Message>::TAG)
            }
            #(#migrate)*
            #layout
            #heap_size
        })
    }

    /// Returns the items for the shape and the encoding. `more` has further calls that complete the layout.
    fn layout(&self, nested: &TokenStream, more: &TokenStream) -> TokenStream {
        let krate = self.krate();
        let has_shape = self.shape.as_ref().is_none_or(LitBool::value);
        let import = layout::import(&krate);
        let defaults = &self.defaults;
        let read_back = self.read_back.iter();
        let same_fields = self.same_fields.iter();
        let removed = &self.removed;
        let removed = (!removed.is_empty()).then(|| quote!(.with_removed(&[#(#removed),*])));
        quote! {
            const HAS_SHAPE: bool = #has_shape;
            #(const READ_BACK: bool = #read_back;)*

            fn layout() -> #krate::__private::Layout {
                #import
                #krate::__private::Layout::derived::<Self>().with_nested(#nested).with_defaults(&[#(#defaults),*])
                    #(.with_same_fields(#same_fields))* #removed #more
            }
        }
    }

    /// Adds a type without parameters to the list of the program, if tracing must recognize it wherever it is nested.
    fn definition(&self, name: &syn::Ident) -> Option<TokenStream> {
        let krate = self.krate();
        let is_later = self.version.as_ref().is_some_and(|version| version.base10_digits() != "1");
        let is_needed = (is_later || !self.removed.is_empty()) && self.shape.as_ref().is_none_or(LitBool::value);
        is_needed.then(|| {
            quote!(#krate::__private::inventory::submit!(#krate::__private::Definition(<#name as #krate::Message>::layout));)
        })
    }

    fn check_markers(&self, generics: &syn::Generics) -> Result<()> {
        match self.markers.iter().find(|marker| generics.type_params().all(|parameter| parameter.ident != **marker)) {
            Some(marker) => Err(Error::new(marker.span(), "a marker is a type parameter of this type")),
            None => Ok(()),
        }
    }

    fn tag(&self, name: &syn::Ident) -> TokenStream {
        let name = name.to_string();
        let name = name.trim_start_matches("r#");
        match &self.tag {
            Some(tag) => quote!(#tag),
            None => quote!(::core::concat!(::core::env!("CARGO_PKG_NAME"), ".", #name)),
        }
    }

    fn version(&self) -> TokenStream {
        self.version.as_ref().map_or_else(|| quote!(1), |version| quote!(#version))
    }

    fn heap_size(&self) -> TokenStream {
        let function = self.heap_size.iter();
        quote! {
            #(fn heap_size(&self) -> usize {
                #function(self)
            })*
        }
    }
}

fn version(meta: &ParseNestedMeta<'_>) -> Result<LitInt> {
    let version: LitInt = meta.value()?.parse()?;
    match version.base10_parse::<u32>() {
        Ok(1..) => Ok(version),
        _ => Err(Error::new(version.span(), "a version is a number from 1 to 4294967295")),
    }
}

pub(crate) fn derive(input: &DeriveInput) -> Result<TokenStream> {
    let mut options = Options::default();
    for attribute in input.attrs.iter().filter(|attribute| attribute.path().is_ident("message")) {
        attribute.parse_nested_meta(|meta| options.read(&meta))?;
    }
    if let Data::Struct(data) = &input.data {
        let read = data.fields.iter().filter(|field| !has_serde_option(&field.attrs, &["skip", "skip_deserializing"]));
        let has_default = |attributes| has_serde_option(attributes, &["default"]);
        options.defaults = read.map(|field| has_default(&field.attrs) || has_default(&input.attrs)).collect();
        // The type writes these fields, and drops them on purpose when it is read.
        let unread = data.fields.iter().filter(|field| has_serde_option(&field.attrs, &["skip_deserializing"]));
        let names = unread.filter_map(|field| field.ident.as_ref());
        options.removed.extend(names.map(|name| LitStr::new(&name.unraw().to_string(), name.span())));
    }
    let name = &input.ident;
    let krate = options.krate();
    let mut generics = input.generics.clone();
    if let Some(lifetime) = generics.lifetimes().next() {
        let message = "a message owns its data, because it is decoded from a buffer that is freed; \
                       use an owned type such as `String` instead of the reference";
        return Err(Error::new(lifetime.span(), message));
    }
    let has_parameters = !generics.params.is_empty();
    let fields: Vec<_> = match &input.data {
        Data::Struct(data) => data.fields.iter().collect(),
        Data::Enum(data) => data.variants.iter().flat_map(|variant| &variant.fields).collect(),
        Data::Union(_) => Vec::new(),
    };
    let sent = fields.iter().filter(|field| !has_serde_option(&field.attrs, &["skip", "skip_deserializing"]));
    let nested = layout::nested(&krate, sent.map(|field| (quote!(), &field.ty)));
    let items = if has_parameters {
        generic_items(&options, &generics, name, &nested)?
    } else {
        options.items(name, &nested)?
    };
    for parameter in generics.type_params_mut() {
        let is_marker = options.markers.contains(&parameter.ident);
        parameter.bounds.push(if is_marker { syn::parse_quote!('static) } else { syn::parse_quote!(#krate::Message) });
    }
    if has_parameters {
        // Serde's implementations may have further bounds.
        let serde = quote!(#krate::__private::serde);
        let bound = syn::parse_quote!(Self: #serde::Serialize + #serde::de::DeserializeOwned + ::core::marker::Send);
        generics.make_where_clause().predicates.push(bound);
    }
    // The layout names the types of the fields. An attribute in all cases would conflict with `forbid(deprecated)`.
    let attributes = input.attrs.iter().chain(fields.iter().flat_map(|field| &field.attrs));
    let mut lints = attributes.filter(|attribute| !attribute.path().is_ident("doc"));
    let is_deprecated = lints.any(|attribute| quote!(#attribute).to_string().contains("deprecated"));
    let allow_deprecated = is_deprecated.then(|| quote!(#[allow(deprecated)]));
    let (parameters, arguments, conditions) = generics.split_for_impl();
    let definition = options.definition(name).filter(|_| !has_parameters).into_iter();
    Ok(quote! {
        #(#allow_deprecated const _: () = { #definition };)*

        #[automatically_derived]
        #allow_deprecated
        impl #parameters #krate::Message for #name #arguments #conditions {
            #items
        }
    })
}

/// Generates the items of a generic type. It combines its own tag and version with the tags and versions of its type
/// parameters.
fn generic_items(
    options: &Options,
    generics: &syn::Generics,
    name: &syn::Ident,
    nested: &TokenStream,
) -> Result<TokenStream> {
    options.check_markers(generics)?;
    let refused = [
        options.readable_since.as_ref().map(|value| (value.span(), "readable_since")),
        options.previous.as_ref().map(|value| (value.span(), "previous")),
    ];
    if let Some((span, option)) = refused.into_iter().flatten().next() {
        let message = format!(
            "a generic message can only be read in the same version, because its parameters change the data after \
             them; remove `{option}`, or implement `Message` by hand"
        );
        return Err(Error::new(span, message));
    }
    let krate = options.krate();
    let tag = options.tag(name);
    let version = options.version();
    let heap_size = options.heap_size();
    let parts = generics.params.iter().filter_map(|parameter| match parameter {
        GenericParam::Type(syn::TypeParam { ident, .. }) if options.markers.contains(ident) => {
            Some(quote!(#krate::__private::marker_tag::<#ident>()))
        }
        GenericParam::Type(parameter) => {
            let ident = &parameter.ident;
            Some(quote!(<#ident as #krate::Message>::tag()))
        }
        GenericParam::Const(parameter) => {
            let ident = &parameter.ident;
            Some(quote!(::std::borrow::Cow::<'static, str>::Owned(::std::string::ToString::to_string(&#ident))))
        }
        GenericParam::Lifetime(_) => None,
    });
    let messages = generics.type_params().map(|parameter| &parameter.ident).filter(|it| !options.markers.contains(it));
    let messages: Vec<_> = messages.map(|ident| quote!(<#ident as #krate::Message>)).collect();
    let layout = options.layout(nested, &quote!(.with_parameters(#version, &[#(#messages::layout),*])));
    Ok(quote! {
        const TAG: &'static str = #tag;
        const VERSION: u32 = #krate::__private::combined_version(&[#version, #(#messages::VERSION),*]);

        fn tag() -> ::std::borrow::Cow<'static, str> {
            let parts: &[::std::borrow::Cow<'static, str>] = &[#(#parts),*];
            ::std::borrow::Cow::Owned(::std::format!("{}<{}>", <Self as #krate::Message>::TAG, parts.join(",")))
        }
        #layout
        #heap_size
    })
}

fn has_serde_option(attributes: &[syn::Attribute], names: &[&str]) -> bool {
    let lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    // The values of all options are strings, so each word is the name of an option.
    let mut tokens = lists.filter(|list| list.path.is_ident("serde")).flat_map(|list| list.tokens.clone());
    tokens.any(|token| matches!(token, TokenTree::Ident(word) if names.iter().any(|name| word == name)))
}
