//! Async methods in trait objects.
//!
//! The crate `async-trait` gives each reference a lifetime of its own, with a bound in a `where` clause. Under such bounds rustc does not cache
//! its proofs that a type is `Send`, so it walks through all types of the store and of raft many times for each method. This macro uses
//! one lifetime, which needs no bound.

use proc_macro::TokenStream;
use quote::{ToTokens, format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{Block, FnArg, ImplItem, Item, Lifetime, ReturnType, Signature, TraitItem, parse_quote};

/// On a trait and on its implementations: makes each `async fn` return a boxed future that is `Send`.
#[proc_macro_attribute]
pub fn dyn_async(_: TokenStream, item: TokenStream) -> TokenStream {
    let mut item = syn::parse_macro_input!(item as Item);
    match &mut item {
        Item::Trait(declaration) => {
            for member in &mut declaration.items {
                if let TraitItem::Fn(method) = member {
                    box_future(&mut method.sig, method.default.as_mut());
                }
            }
        }
        Item::Impl(implementation) => {
            for member in &mut implementation.items {
                if let ImplItem::Fn(method) = member {
                    box_future(&mut method.sig, Some(&mut method.block));
                }
            }
        }
        other => {
            return syn::Error::new_spanned(other, "expected a trait or an impl").into_compile_error().into();
        }
    }
    item.into_token_stream().into()
}

fn box_future(signature: &mut Signature, body: Option<&mut Block>) {
    if signature.asyncness.take().is_none() {
        return;
    }
    OneLifetime.visit_signature_mut(signature);
    signature.generics.type_params_mut().for_each(|parameter| parameter.bounds.push(parse_quote!('call)));
    signature.generics.params.insert(0, parse_quote!('call));
    let output = match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => quote!(#output),
    };
    signature.output =
        parse_quote!(-> ::std::pin::Pin<Box<dyn ::std::future::Future<Output = #output> + Send + 'call>>);
    let Some(body) = body else { return };
    // As that of an `async fn`, the future owns all arguments, also those that it uses in part or not at all.
    let mut arguments = Vec::new();
    for (number, input) in signature.inputs.iter_mut().enumerate() {
        if let FnArg::Typed(input) = input {
            let name = format_ident!("argument_{number}");
            let pattern = std::mem::replace(&mut input.pat, parse_quote!(#name));
            arguments.push(quote!(let #name = #name; let #pattern = #name;));
        }
    }
    let statements = &body.stmts;
    body.stmts = parse_quote!(Box::pin(async move {
        // An async block cannot declare its type, which coercions in `return` need.
        if let Some(never) = None::<#output> {
            return never;
        }
        #(#arguments)*
        #(#statements)*
    }));
}

/// Names all elided lifetimes `'call`.
struct OneLifetime;

impl VisitMut for OneLifetime {
    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        if let Some((_, lifetime)) = &mut receiver.reference {
            *lifetime = Some(parse_quote!('call));
        }
    }

    fn visit_type_reference_mut(&mut self, reference: &mut syn::TypeReference) {
        reference.lifetime.get_or_insert_with(|| parse_quote!('call));
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = parse_quote!('call);
        }
    }
}
