//! The annotations of other controllers than ingress-nginx that the gateway fulfils. Errors are phrases for an event.

use super::{Context, auth, middlewares};
use crate::input::Input;
use crate::json::list;
use crate::table::Filter;
use crate::{Kind, Name};
use serde_json::Value;
use skep_views::{FromTree, Text, views};
use std::collections::BTreeMap;

pub(super) const MIDDLEWARES: &str = "traefik.ingress.kubernetes.io/router.middlewares";
/// The Middlewares of one Ingress, with those of chains.
const MAX_MIDDLEWARES: usize = 16;

views! {
    /// A reference among Traefik's objects.
    pub(super) struct Link {
        name: Text = "name",
        namespace: Option<Text> = "namespace",
    }

    struct Chain {
        links: Box<[Link]> = "middlewares",
    }
}

impl Link {
    /// Its namespace, which by default is that of the object that has it.
    pub(super) fn namespace<'a>(&'a self, owner: &'a Name) -> &'a str {
        self.namespace.as_deref().unwrap_or(&owner.namespace)
    }
}

/// Which requests Traefik would give to an Ingress. Where that is ignored, another Ingress gets them without this one's checks.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(in crate::ingresses) struct Router {
    /// Whether its only entry point is that of HTTP.
    pub(in crate::ingresses) is_plain_only: bool,
    /// Whether a `Prefix` also matches within a segment, as all do in Traefik.
    pub(in crate::ingresses) has_text_prefixes: bool,
    /// Whether paths of the type `ImplementationSpecific` are exact.
    pub(in crate::ingresses) has_exact_paths: bool,
    pub(super) has_patterns: bool,
    /// The higher one is tried first.
    pub(in crate::ingresses) priority: Option<i64>,
}

/// What these annotations ask for.
#[derive(Default)]
pub(super) struct Foreign {
    pub(super) router: Router,
    /// Whether the Ingress is served by HTTPS, and HTTP is redirected.
    pub(super) is_secure: bool,
    /// Whether an annotation asks for plain HTTP.
    pub(super) allows_plain: bool,
    /// Whether the backend speaks TLS.
    pub(super) has_tls_backend: bool,
    pub(super) filters: Vec<Filter>,
}

impl Foreign {
    /// Takes the annotations that say where TLS is used, and how paths match.
    pub(super) fn new(annotations: &mut BTreeMap<&str, &str>) -> Self {
        let mut foreign = Foreign::default();
        foreign.router.has_text_prefixes = annotations.contains_key(MIDDLEWARES);
        annotations.retain(|key, value| {
            let is_secure = |point| matches!(point, "websecure" | "https");
            match (key.split_once('/').unwrap_or_default().1, &*value.to_ascii_lowercase()) {
                ("ssl-redirect" | "force-ssl-redirect" | "redirect-to-https" | "router.tls", "true")
                | ("ingress.allow-http", "false") => foreign.is_secure = true,
                ("ssl-redirect" | "redirect-to-https" | "router.tls", "false")
                | ("ingress.allow-http", "true") => foreign.allows_plain = true,
                ("force-ssl-redirect", "false") => {}
                ("router.entrypoints", points)
                    if list(points).all(|one| is_secure(one) || matches!(one, "web" | "http")) =>
                {
                    foreign.is_secure |= list(points).all(is_secure);
                    foreign.allows_plain |= !list(points).all(is_secure);
                    foreign.router.is_plain_only = !list(points).any(is_secure);
                }
                ("router.pathmatcher", "pathprefix") => {}
                ("router.pathmatcher", "path") => foreign.router.has_exact_paths = true,
                ("router.pathmatcher", "pathregexp") => foreign.router.has_patterns = true,
                ("router.priority", number) if number.parse::<i64>().is_ok() => {
                    foreign.router.priority = number.parse().ok().filter(|priority| *priority != 0);
                }
                ("protocol" | "service.serversscheme", scheme @ ("http" | "https")) => {
                    foreign.has_tls_backend = scheme == "https"
                }
                _ => return true,
            }
            false
        });
        foreign
    }

    /// Adds the Middlewares that an annotation lists.
    pub(super) fn add_all(
        &mut self,
        key: &str,
        references: &str,
        context: &mut Context<'_, '_>,
    ) -> Result<(), String> {
        let mut room = MAX_MIDDLEWARES;
        let outcome = list(references).try_for_each(|one| self.add(one, None, context, &mut room));
        outcome.map_err(|fault| {
            format!("{key} may restrict access, and {fault}; use the annotations of ingress-nginx instead")
        })
    }

    /// Adds a Middleware by its reference, which in a chain may be a name in a namespace.
    fn add(
        &mut self,
        reference: &str,
        namespace: Option<&str>,
        context: &mut Context<'_, '_>,
        room: &mut usize,
    ) -> Result<(), String> {
        *room = room.checked_sub(1).ok_or(format!("it has more than {MAX_MIDDLEWARES} Middlewares"))?;
        let (input, name) = referenced(Kind::Middleware, reference, namespace, context)?;
        for (kind, spec) in input.spec.as_object().into_iter().flatten() {
            if kind == "chain" {
                for link in Chain::from_tree(spec).links {
                    self.add(&link.name, Some(link.namespace(&name)), context, room)?;
                }
                continue;
            }
            if let Some(unknown) = middlewares::unknown_part(kind, spec) {
                return Err(format!("the Middleware {name} has `{unknown}`, which is not supported"));
            }
            let filters = match &**kind {
                "forwardAuth" => auth::forward_auth(&FromTree::from_tree(spec), &name.namespace, context)
                    .map_err(|fault| format!("the Middleware {name} {fault}"))?
                    .map(|filter| vec![filter]),
                _ => middlewares::filters(kind, spec, &name.namespace),
            };
            let unsupported =
                || format!("the Middleware {name} has `{kind}` in a form that is not supported");
            self.filters.extend(filters.ok_or_else(unsupported)?);
            self.is_secure |= kind == "redirectScheme" || spec["sslRedirect"] == true;
        }
        Ok(())
    }
}

/// The object of Traefik that a reference names. With a namespace, the reference may be a name in it.
pub(super) fn referenced(
    kind: Kind,
    reference: &str,
    namespace: Option<&str>,
    context: &mut Context<'_, '_>,
) -> Result<(Input<Value>, Name), String> {
    // Traefik joins namespace and name with a dash. Of several that fit, the oldest counts.
    let names: Vec<Name> = match reference.strip_suffix("@kubernetescrd") {
        Some(joined) => joined
            .match_indices('-')
            .take(32)
            .map(|(at, _)| Name::new(&joined[..at], &joined[at + 1..]))
            .collect(),
        None => namespace.map(|namespace| Name::new(namespace, reference)).into_iter().collect(),
    };
    let mut get = |name: &Name| {
        kind.in_both_groups().into_iter().find_map(|kind| context.reader.get::<Value>(kind, name))
    };
    let found = names.into_iter().filter_map(|name| Some((get(&name)?, name)));
    let found = found.min_by_key(|(input, _)| input.created);
    found.ok_or(format!("{reference} is no {} of Traefik in this cluster", kind.name()))
}
