//! Traefik's objects that protect an Ingress without being named in it: TLSOptions, IngressRoutes and IngressRouteTCPs.
//! Errors are phrases for an event.

use super::foreign::{Link, MIDDLEWARES, referenced};
use super::tls::other_fields;
use super::{Context, is_for_traefik};
use crate::input::{IngressInput, Input};
use crate::json::list;
use crate::table::{ClientCertificate, Demand, Filter};
use crate::{Kind, Name, Problem};
use serde_json::Value;
use skep_views::ingress::ServiceBackend;
use skep_views::{FromTree, Text, views};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) const TLS_OPTIONS: &str = "traefik.ingress.kubernetes.io/router.tls.options";

/// The intermediate certificates of a client; Traefik has no setting for them.
const DEPTH: u32 = 8;
/// The kinds of Middlewares that keep no client out.
const UNPROTECTING: &str = "addPrefix buffering compress redirectScheme retry stripPrefix";

views! {
    /// The field `clientAuth` of a TLSOption.
    struct ClientAuth {
        kind: Text = "clientAuthType",
        secrets: Box<[Text]> = "secretNames",
    }

    /// An IngressRoute or an IngressRouteTCP.
    struct Routes {
        routes: Box<[Route]> = "routes",
        tls: RoutesTls = "tls",
    }

    struct RoutesTls {
        is_passthrough: bool = "passthrough",
        options: Option<Link> = "options",
    }

    struct Route {
        rule: Text = "match",
        middlewares: Box<[Link]> = "middlewares",
        services: Box<[RouteService]> = "services",
    }

    struct RouteService {
        name: Text = "name",
        /// None for a name.
        port: Option<u16> = "port",
        middlewares: Box<[Link]> = "middlewares",
    }
}

/// Whether Traefik may have served an Ingress. A class that was Traefik's can have any name.
fn may_have_served(input: &IngressInput) -> bool {
    let class = input.class_name().unwrap_or_default();
    is_for_traefik(input) || class != "skep" && !class.contains("nginx")
}

/// The checks of client certificates in the TLSOption of a reference, or else in those named `default` of any namespace.
pub(super) fn tls_options(
    reference: Option<&str>,
    context: &mut Context<'_, '_>,
    warnings: &mut Vec<Problem>,
) -> Result<Vec<Filter>, String> {
    let options = match reference.filter(|reference| *reference != "default") {
        Some(reference) => vec![
            referenced(Kind::TlsOption, reference, None, context)
                .map_err(|fault| format!("{fault}; create it, or remove {TLS_OPTIONS}"))?,
        ],
        None if may_have_served(context.input) => {
            context.reader.anywhere(Kind::TlsOption, |name, _| &*name.name == "default")
        }
        None => Vec::new(),
    };
    let read = |(input, name): &(Input<Value>, Name)| tls_option(name, &input.spec, warnings).transpose();
    options.iter().filter_map(read).collect()
}

fn tls_option(name: &Name, spec: &Value, warnings: &mut Vec<Problem>) -> Result<Option<Filter>, String> {
    let fault = |what: &str| {
        format!("the TLSOption {name} has {what}, which is not supported and may restrict access; change it")
    };
    for field in other_fields(spec, "clientAuth preferServerCipherSuites") {
        match field {
            "minVersion"
                if matches!(spec[field].as_str(), Some("VersionTLS10" | "VersionTLS11" | "VersionTLS12")) => {
            }
            _ if spec[field] == false => {}
            "alpnProtocols"
            | "cipherSuites"
            | "curvePreferences"
            | "disableSessionTickets"
            | "maxVersion"
            | "minVersion"
            | "sniStrict" => {
                let message = format!("The field {field} of the TLSOption {name} has no effect; remove it");
                warnings.push(Problem::new("AnnotationIgnored", message));
            }
            _ => return Err(fault(&format!("`{field}`"))),
        }
    }
    let clients = &spec["clientAuth"];
    if let Some(field) = other_fields(clients, "clientAuthType secretNames").next() {
        return Err(fault(&format!("`clientAuth.{field}`")));
    }
    let ClientAuth { kind, secrets } = FromTree::from_tree(clients);
    let demand = match kind.as_str() {
        "NoClientCert" | "RequestClientCert" => return Ok(None),
        "" if secrets.is_empty() => return Ok(None),
        "" | "RequireAndVerifyClientCert" => Demand::Valid,
        "VerifyClientCertIfGiven" => Demand::ValidOrNone,
        other => return Err(fault(&format!("the clientAuthType {other}"))),
    };
    let [secret] = &secrets[..] else {
        return Err(fault(&format!("{} Secrets instead of one", secrets.len())));
    };
    let secret = Name::new(&name.namespace, secret);
    let check =
        ClientCertificate { secret, demand, depth: DEPTH, subject: None, error_page: None, is_passed: false };
    Ok(Some(Filter::ClientCertificate(Arc::new(check))))
}

/// The gateway serves no IngressRoute, so an Ingress gets the requests of one that has the same host. That is an error if the IngressRoute
/// has a check that the Ingress lacks. Where one of the two names no host, a common Service counts instead.
pub(super) fn check_ingress_routes(
    context: &mut Context<'_, '_>,
    warnings: &mut Vec<Problem>,
) -> Result<(), String> {
    let (input, own) = (context.input, context.name);
    if !may_have_served(input) {
        return Ok(());
    }
    let rules = &input.spec.rules;
    let backends = input.paths().map(|path| &path.backend).chain(&input.spec.default_backend);
    let backends: Vec<&ServiceBackend> = backends.filter_map(|backend| backend.service.as_ref()).collect();
    let services: BTreeSet<&str> = backends.iter().map(|service| service.name.as_str()).collect();
    // A Service often has a further port for another protocol, such as SSH.
    let has_port = |service: &RouteService| {
        let mut ports = backends.iter().filter(|one| one.name == service.name).map(|one| one.port.number);
        ports.any(|port| port.is_none() || service.port.is_none() || port == service.port)
    };
    // A wildcard becomes a suffix that begins with a dot.
    let mut hosts: BTreeSet<&str> = rules.iter().map(|rule| rule.host.trim_start_matches('*')).collect();
    let has_any_host = hosts.remove("") || rules.is_empty();
    let names_host = |text: &str| {
        let is_own =
            |word: &str| hosts.contains(word) || word.find('.').is_some_and(|at| hosts.contains(&word[at..]));
        text.to_ascii_lowercase().replace('\\', "").split(['`', '"', '^', '$']).any(is_own)
    };
    let may_overlap = |name: &Name, text: &str| {
        name.namespace == own.namespace && text.split('"').any(|word| services.contains(word))
            || names_host(text)
    };
    let kinds = [Kind::IngressRoute, Kind::IngressRouteTcp];
    let found = kinds.map(|kind| {
        context.reader.anywhere::<Routes>(kind, may_overlap).into_iter().map(move |one| (kind, one))
    });
    for (kind, (other, name)) in found.into_iter().flatten() {
        let (is_tcp, kind, spec) = (kind == Kind::IngressRouteTcp, kind.name(), &other.spec);
        for route in &spec.routes {
            let rule = route.rule.as_str();
            let is_own =
                |one: &RouteService| services.contains(one.name.as_str()) && (!is_tcp || has_port(one));
            let has_service = name.namespace == own.namespace && route.services.iter().any(is_own);
            let lacks_host = has_any_host
                || !rule.contains(if is_tcp { "HostSNI(" } else { "Host(" })
                || rule.contains('*');
            let overlaps = names_host(rule) || has_service && lacks_host;
            if overlaps
                && (is_tcp && checks_connections(spec, route)
                    || has_further_check(&name, spec, route, context))
            {
                return Err(format!(
                    "the {kind} {name} may restrict access to {rule}, and is not supported; replace it by an Ingress, and delete it"
                ));
            }
            warnings.extend(overlaps.then(|| {
                let message = format!("The {kind} {name} is not served, so this Ingress may get its requests; replace it by an Ingress");
                Problem::new("RouteIgnored", message)
            }));
        }
    }
    Ok(())
}

/// Whether a route of an IngressRouteTCP may keep clients out by a MiddlewareTCP, or leaves their certificates to the backend.
fn checks_connections(spec: &Routes, route: &Route) -> bool {
    spec.tls.is_passthrough || !route.middlewares.is_empty()
}

/// Whether a route of an IngressRoute may keep clients out by a Middleware or a TLSOption that the Ingress does not name.
fn has_further_check(name: &Name, spec: &Routes, route: &Route, context: &mut Context<'_, '_>) -> bool {
    let annotations = &context.input.annotations;
    let is_further = |key: &str, link: &Link| {
        let joined = format!("{}-{}@kubernetescrd", link.namespace(name), link.name);
        !list(annotations.text(key)).any(|one| one == joined || link.name == one)
    };
    let may_protect = |link: &Link| {
        let found = referenced(Kind::Middleware, &link.name, Some(link.namespace(name)), context);
        found.ok().is_none_or(|(input, _)| other_fields(&input.spec, UNPROTECTING).next().is_some())
    };
    let links = route.services.iter().flat_map(|one| &one.middlewares).chain(&route.middlewares);
    spec.tls.options.as_ref().is_some_and(|link| link.name != "default" && is_further(TLS_OPTIONS, link))
        // This service only answers with an error.
        || route.services.iter().any(|service| service.name == "noop@internal") && route.middlewares.is_empty()
        || links.filter(|link| is_further(MIDDLEWARES, link)).any(may_protect)
}
