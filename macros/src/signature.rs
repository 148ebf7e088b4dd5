//! Arguments of methods in services, actors and entities.

use proc_macro2::{Span, TokenStream, TokenTree};
use quote::ToTokens;
use syn::{
    Attribute, Error, FnArg, GenericArgument, Ident, Pat, PathArguments, Result, ReturnType, Signature, Type,
    TypeParamBound, Visibility,
};

use crate::layout::inner_types;

/// Maximum number of arguments: that of the tuples that serde supports.
pub(crate) const MAX_ARGUMENTS: usize = 16;

const BORROWED: &str = "this value is sent to another node, so it must own its data; use `String` or `Vec`";

/// An argument that is sent.
pub(crate) struct Argument {
    pub(crate) name: Ident,
    pub(crate) ty: Type,
}

/// Checks that a method can be called from another node, and returns its arguments without `self`.
pub(crate) fn arguments(signature: &Signature) -> Result<Vec<Argument>> {
    if let Some(lifetime) = signature.generics.lifetimes().next() {
        return Err(Error::new_spanned(lifetime, BORROWED));
    }
    if let Some(parameter) = signature.generics.params.first() {
        let message = "a method that other nodes call has no generic parameters, because both sides must agree on its types; \
             use concrete types";
        return Err(Error::new_spanned(parameter, message));
    }
    if signature.ident == "new" {
        return Err(Error::new_spanned(&signature.ident, "`new` is the constructor of the client; rename this method"));
    }
    signature.inputs.iter().filter_map(argument).collect()
}

fn argument(input: &FnArg) -> Option<Result<Argument>> {
    let FnArg::Typed(input) = input else { return None };
    if let Some(cfg) = named(&input.attrs, &["cfg"]).first() {
        let message = "all builds must agree on the arguments; remove `cfg`, and use an `Option`";
        return Some(Err(Error::new_spanned(cfg, message)));
    }
    let Pat::Ident(pattern) = &*input.pat else {
        let message = "an argument needs a name, which appears in the client; take patterns apart in the body";
        return Some(Err(Error::new_spanned(&input.pat, message)));
    };
    Some(Ok(Argument { name: pattern.ident.clone(), ty: ungrouped(&input.ty).clone() }))
}

/// Rejects types that cannot be sent.
pub(crate) fn check_sent(ty: &Type) -> Result<()> {
    let message = match ungrouped(ty) {
        Type::Reference(_) => BORROWED,
        Type::ImplTrait(_) => "this value is sent to another node; use a concrete type",
        _ if contains_self(ty.to_token_stream()) => "`Self` is another type in the client; write the name of the type",
        Type::Path(path) if is_dynamic_error(&path.path) => {
            "this error cannot be sent to another node; return `Result<T, String>`, or an error type of your own that derives \
             `Serialize` and `Deserialize`"
        }
        _ => {
            inner_types(ty).into_iter().try_for_each(check_sent)?;
            if !borrows(ty) {
                return Ok(());
            }
            BORROWED
        }
    };
    Err(Error::new_spanned(ty, message))
}

/// Returns whether any part of a type has another lifetime than `'static`.
fn borrows(ty: &Type) -> bool {
    let path = match ungrouped(ty) {
        Type::Reference(reference) => return reference.lifetime.as_ref().is_none_or(|it| it.ident != "static"),
        Type::Path(path) => &path.path,
        Type::TraitObject(object) => {
            return object
                .bounds
                .iter()
                .any(|bound| matches!(bound, TypeParamBound::Lifetime(it) if it.ident != "static"));
        }
        _ => return inner_types(ty).into_iter().any(borrows),
    };
    let last = path.segments.last().expect("a path has a segment");
    let PathArguments::AngleBracketed(arguments) = &last.arguments else { return false };
    let hides_lifetime = last.ident == "Cow" && arguments.args.len() == 1;
    arguments.args.iter().any(|argument| match argument {
        GenericArgument::Lifetime(lifetime) => lifetime.ident != "static",
        // A type of the user may also have the name `Cow`.
        GenericArgument::Type(Type::Slice(_)) if hides_lifetime => true,
        GenericArgument::Type(Type::Path(inner)) if hides_lifetime && is_unsized(&inner.path) => true,
        GenericArgument::Type(ty) => borrows(ty),
        _ => false,
    })
}

fn is_unsized(path: &syn::Path) -> bool {
    path.segments.last().is_some_and(|last| last.ident == "str" || last.ident == "Path")
}

fn is_dynamic_error(path: &syn::Path) -> bool {
    let (Some(first), Some(last)) = (path.segments.first(), path.segments.last()) else { return false };
    // These aliases of `Result` also take another error.
    let has_own_error = matches!(&last.arguments, PathArguments::AngleBracketed(types) if types.args.len() > 1);
    ["anyhow", "eyre"].iter().any(|name| first.ident == name) && !has_own_error
}

/// Adds the other remedy to an error about a method of an `impl` block.
pub(crate) fn or_helper(error: Error) -> Error {
    let message = format!("{error}. Clients call each method of this block; move a helper to another `impl` block");
    Error::new_spanned(error.into_compile_error(), message)
}

fn contains_self(tokens: TokenStream) -> bool {
    tokens.into_iter().any(|token| match token {
        TokenTree::Ident(name) => name == "Self",
        TokenTree::Group(group) => contains_self(group.stream()),
        _ => false,
    })
}

/// Removes the invisible delimiters that `macro_rules!` puts around a type.
pub(crate) fn ungrouped(ty: &Type) -> &Type {
    match ty {
        Type::Group(group) => ungrouped(&group.elem),
        _ => ty,
    }
}

/// Returns the attributes with one of the names.
pub(crate) fn named<'a>(attributes: &'a [Attribute], names: &[&str]) -> Vec<&'a Attribute> {
    attributes.iter().filter(|attribute| names.iter().any(|name| attribute.path().is_ident(name))).collect()
}

/// Removes `#[idempotent]` from the attributes of a method, and returns whether it was there.
pub(crate) fn take_idempotent(attributes: &mut Vec<Attribute>) -> Result<bool> {
    let found: Vec<_> = attributes.extract_if(.., |attribute| attribute.path().is_ident("idempotent")).collect();
    match found.iter().find(|attribute| attribute.meta.require_path_only().is_err()) {
        Some(attribute) => Err(Error::new_spanned(attribute, "`idempotent` has no arguments; write `#[idempotent]`")),
        None => Ok(!found.is_empty()),
    }
}

/// Returns the attributes of a method that also apply to the method of the client.
pub(crate) fn client_attributes(attributes: &[Attribute]) -> Vec<&Attribute> {
    let mut attributes = named(attributes, &["allow", "cfg", "deprecated", "doc"]);
    attributes.retain(|attribute| matches!(attribute.style, syn::AttrStyle::Outer));
    attributes
}

/// Returns a variable of the generated code. It differs from an argument with the same name.
pub(crate) fn variable(name: &str) -> Ident {
    Ident::new(name, Span::mixed_site())
}

/// Returns `T` if the type is `Name<T>`, with any path before it.
pub(crate) fn parameter_of<'a>(ty: &'a Type, name: &str) -> Option<&'a Type> {
    let Type::Path(path) = ungrouped(ty) else { return None };
    let last = path.path.segments.last().filter(|segment| segment.ident == name)?;
    let PathArguments::AngleBracketed(arguments) = &last.arguments else { return None };
    arguments.args.iter().find_map(|argument| match argument {
        GenericArgument::Type(ty) => Some(ty),
        _ => None,
    })
}

pub(crate) fn output(signature: &Signature) -> Type {
    match &signature.output {
        ReturnType::Default => syn::parse_quote!(()),
        ReturnType::Type(_, ty) => ungrouped(ty).clone(),
    }
}

/// Returns the visibility of the generated types: that of the most visible method.
pub(crate) fn most_visible<'a>(methods: impl Iterator<Item = &'a Visibility>) -> Visibility {
    let rank = |visibility: &&Visibility| match visibility {
        Visibility::Public(_) => 3,
        Visibility::Restricted(restricted) if restricted.path.is_ident("crate") => 2,
        Visibility::Restricted(_) => 1,
        Visibility::Inherited => 0,
    };
    methods.max_by_key(rank).cloned().unwrap_or(Visibility::Inherited)
}

/// `hello_all` becomes `HelloAll`.
pub(crate) fn camel_case(name: &Ident) -> Result<Ident> {
    let text = name.to_string();
    let words = text.trim_start_matches("r#").split('_').filter(|word| !word.is_empty());
    let text: String = words
        .map(|word| {
            let mut letters = word.chars();
            letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect::<String>()
        })
        .collect();
    match syn::parse_str::<Ident>(&text) {
        Ok(_) => Ok(Ident::new(&text, name.span())),
        Err(_) => {
            Err(Error::new_spanned(name, format!("`{text}` cannot be the name of a message; rename this method")))
        }
    }
}
