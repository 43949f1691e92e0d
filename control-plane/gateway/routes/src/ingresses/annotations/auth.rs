//! The annotations by which clients are authenticated: by passwords, by another server, or by certificates.

use super::snippet::Snippets;
use super::{Annotations, Context, Implied, invalid, plain, tls, url};
use crate::Name;
use crate::class::{AUTH_SERVERS, SHARED_SECRETS};
use crate::inputs::{NGINX_PREFIX, is_exact};
use crate::json::{list, texts};
use crate::services::{SHARE_SERVICE, WantedPort, service_named};
use crate::table::{
    BasicAuth, ClientCertificate, Demand, ExternalAuth, Filter, Header, HeaderTarget, Part, Pattern,
    Template, Upstream,
};
use http::{HeaderName, Method, Uri};
use serde_json::Value;
use skep_views::{Text, views};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The paths at which Authelia, authentik, oauth2-proxy, Tinyauth and Vouch give their verdicts. A GET request there changes nothing, so
/// any Ingress may have it sent anywhere.
const VERDICTS: &str = "/akprox/auth/nginx /api/auth/nginx /api/auth/traefik /api/authz/auth-request /api/authz/auth-request/basic \
    /api/authz/forward-auth /api/verify /auth /oauth2/auth /outpost.goauthentik.io/auth/nginx /outpost.goauthentik.io/auth/traefik \
    /validate /verify";

/// Each is compared with each header of each request.
const MAX_COPIED_HEADERS: usize = 500;

impl Annotations<'_> {
    /// The Secret that an annotation names.
    fn secret(&mut self, key: &str, context: &Context<'_, '_>) -> Result<Name, String> {
        let text = self.take(key).unwrap_or_default();
        context.secret(text).ok_or_else(|| {
            let wanted = format!(
                "a Secret in the namespace of the Ingress, or one that {SHARED_SECRETS} of the IngressClass lists"
            );
            invalid(key, text, &wanted)
        })
    }

    pub(super) fn basic_auth(&mut self, context: &Context<'_, '_>) -> Result<Option<Filter>, String> {
        if self.parsed("auth-type", "basic", |text| (text == "basic").then_some(()))?.is_none() {
            return Ok(None);
        }
        let secret = self.secret("auth-secret", context)?;
        let is_map = |text: &str| ["auth-file", "auth-map"].contains(&text).then_some(text == "auth-map");
        let is_map = self.parsed("auth-secret-type", "auth-file or auth-map", is_map)?.unwrap_or_default();
        let realm = self.take("auth-realm").unwrap_or_default();
        let auth = BasicAuth::new(secret, is_map, realm)
            .ok_or_else(|| invalid("auth-realm", realm, "one line of text"))?;
        Ok(Some(Filter::BasicAuth(Arc::new(auth))))
    }

    pub(super) fn client_certificate(&mut self, context: &Context<'_, '_>) -> Result<Option<Filter>, String> {
        // Without their Secret, ingress-nginx ignores the others.
        if !self.0.contains_key("auth-tls-secret") {
            return Ok(None);
        }
        let demand = |text: &str| match text {
            "on" => Some(Some(Demand::Valid)),
            "optional" => Some(Some(Demand::ValidOrNone)),
            "optional_no_ca" => Some(Some(Demand::Nothing)),
            "off" => Some(None),
            _ => None,
        };
        let demand = self.parsed("auth-tls-verify-client", "on, off, optional or optional_no_ca", demand)?;
        let subject =
            self.parsed("auth-tls-match-cn", "a regular expression", |text| Pattern::new(text).ok())?;
        let error_page = self.tuning("auth-tls-error-page", |text| url(text).and(plain(text)));
        let depth = self.count("auth-tls-verify-depth").filter(|depth| *depth > 0).unwrap_or(1);
        let is_passed = self.switch("auth-tls-pass-certificate-to-upstream") == Some(true);
        let Some(demand) =
            demand.unwrap_or(Some(Demand::Valid)).or(subject.is_some().then_some(Demand::Valid))
        else {
            self.take("auth-tls-secret");
            return Ok(None);
        };
        let secret = self.secret("auth-tls-secret", context)?;
        Ok(Some(Filter::ClientCertificate(Arc::new(ClientCertificate {
            secret,
            demand,
            depth,
            subject,
            error_page,
            is_passed,
        }))))
    }

    pub(super) fn external_auth(
        &mut self,
        context: &mut Context<'_, '_>,
        snippets: &mut Snippets,
        implied: &mut BTreeSet<Implied>,
    ) -> Result<Option<Filter>, String> {
        let Some(text) = self.take("auth-url") else { return Ok(None) };
        let mut snippet = self.snippet("auth-snippet", snippets)?;
        let headers = snippet.take_filters().into_iter().map(|filter| match filter {
            Filter::Header(header) if header.place == HeaderTarget::Request => Some(header),
            _ => None,
        });
        let headers = headers.collect::<Option<_>>().filter(|_| snippet.locations.is_empty());
        let headers = headers
            .ok_or(format!("{NGINX_PREFIX}auth-snippet may only set variables and headers of the request"))?;

        // The client must not choose the server.
        let rules = &context.input.spec.rules;
        let is_fixed = !rules.is_empty() && rules.iter().all(|rule| is_exact(&rule.host));
        let wanted =
            "a URL of HTTP or HTTPS with a fixed host, or with $host in an Ingress without wildcards";
        let (server, is_at_own_host, target) =
            split(text, is_fixed).ok_or_else(|| invalid("auth-url", text, wanted))?;
        let target_parts = snippets
            .variables
            .read_line(&target)
            .map_err(|fault| format!("{NGINX_PREFIX}auth-url {fault}"))?;
        let method = self.value("auth-method", "a method")?.unwrap_or(Method::GET);
        let is_open = is_open(&server, &method, &target, context);
        let service = service(&server, is_open, &context.name.namespace, context)
            .map_err(|fault| format!("{NGINX_PREFIX}auth-url {fault}"))?
            .filter(|_| !is_at_own_host);
        Ok(Some(Filter::ExternalAuth(Arc::new(ExternalAuth {
            tls: tls::of_auth_url(server.scheme_str() == Some("https"), service.is_some(), context, implied)?,
            server,
            is_at_own_host,
            service,
            may_be_private: is_open,
            method,
            target: target_parts,
            headers,
            response_headers: self
                .parsed("auth-response-headers", "a list of up to 500 names", |text| names(list(text)))?
                .unwrap_or_default(),
            sign_in: self.sign_in(snippets)?,
            passes_refusals: false,
        }))))
    }

    /// The URL of `auth-signin`, with a parameter that leads back to the request.
    fn sign_in(&mut self, snippets: &Snippets) -> Result<Option<Template>, String> {
        let parameter = self.take("auth-signin-redirect-param").unwrap_or("rd");
        let Some(mut text) = self.take("auth-signin").map(str::to_owned) else { return Ok(None) };
        if !text.contains(&format!("?{parameter}=")) && !text.contains(&format!("&{parameter}=")) {
            let separator = if text.contains('?') { '&' } else { '?' };
            text += &format!("{separator}{parameter}=$scheme://$http_host$escaped_request_uri");
        }
        // The way back needs the port.
        let mut variables = snippets.variables.clone();
        variables.0.insert("host".to_owned(), Part::Authority);
        variables.read_line(&text).map(Some).map_err(|fault| format!("{NGINX_PREFIX}auth-signin {fault}"))
    }
}

views! {
    /// Traefik's `forwardAuth`.
    pub(super) struct ForwardAuth {
        address: Text = "address",
        response_headers: Box<[Text]> = "authResponseHeaders",
        tls: Value = "tls",
    }
}

/// The filter for Traefik's `forwardAuth` in a namespace; none if its form is not supported.
pub(super) fn forward_auth(
    spec: &ForwardAuth,
    namespace: &str,
    context: &mut Context<'_, '_>,
) -> Result<Option<Filter>, String> {
    let url = split(&spec.address, false);
    let (Some((server, _, target)), Some(response_headers)) = (url, names(texts(&spec.response_headers)))
    else {
        return Ok(None);
    };
    let Some(tls) = tls::of_forward_auth(&spec.tls, namespace) else { return Ok(None) };
    let is_open = is_open(&server, &Method::GET, &target, context);
    let (name, place) = (HeaderName::from_static("x-forwarded-uri"), HeaderTarget::Request);
    Ok(Some(Filter::ExternalAuth(Arc::new(ExternalAuth {
        service: service(&server, is_open, namespace, context)?,
        server,
        tls,
        is_at_own_host: false,
        may_be_private: is_open,
        method: Method::GET,
        target: [Part::Text(target)].into(),
        headers: vec![Arc::new(Header { name, value: [Part::Target].into(), place })],
        response_headers,
        sign_in: None,
        passes_refusals: true,
    }))))
}

/// The names of the headers that are copied from a verdict.
fn names<'a>(texts: impl IntoIterator<Item = &'a str>) -> Option<Vec<HeaderName>> {
    let names: Vec<HeaderName> = texts.into_iter().map(|name| name.parse().ok()).collect::<Option<_>>()?;
    (names.len() <= MAX_COPIED_HEADERS).then_some(names)
}

/// Whether any Ingress may have this request sent.
fn is_open(server: &Uri, method: &Method, target: &str, context: &Context<'_, '_>) -> bool {
    let path = target.split('?').next().unwrap_or_default();
    matches!(*method, Method::GET | Method::HEAD) && VERDICTS.split(' ').any(|known| known == path)
        || context.class.trusts_server(server.host().unwrap_or_default())
}

/// The origin of a URL, whether that stands for the host of the request, and the rest.
fn split(text: &str, may_be_own: bool) -> Option<(Uri, bool, String)> {
    let (scheme, rest) = text.split_once("://")?;
    let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let is_own = may_be_own && ["$host", "$http_host", "$best_http_host"].contains(&authority);
    let origin = url(&format!("{scheme}://{}", if is_own { "host.invalid" } else { authority }))?;
    let target = format!("{}{target}", if target.starts_with('/') { "" } else { "/" });
    target.bytes().all(|byte| byte.is_ascii_graphic()).then_some((origin, is_own, target))
}

/// The port of a Service that a server's name stands for. The gateway's requests pass the network policies that admit the gateway, so
/// unless `is_open`, a server in the cluster must be of `namespace` or consent.
fn service(
    server: &Uri,
    is_open: bool,
    namespace: &str,
    context: &mut Context<'_, '_>,
) -> Result<Option<Upstream>, String> {
    let host = server.host().unwrap_or_default();
    let number = server.port_u16().unwrap_or(if server.scheme_str() == Some("https") { 443 } else { 80 });
    let named = service_named(host).and_then(|name| Some((context.reader.service(&name).ok()?, name)));
    let named = named.filter(|(service, _)| service.external_name.is_none());
    let is_private = host.contains(".svc")
        || host.trim_matches(['[', ']']).parse().is_ok_and(|address| !ExternalAuth::is_public(address));
    let is_allowed = match &named {
        Some((service, name)) => *name.namespace == *namespace || service.is_shared_with(namespace),
        None => !is_private,
    };
    if !is_open && !is_allowed {
        return Err(format!(
            "leads to {host}, which is no Service of this namespace; list the namespace in the annotation \
             {SHARE_SERVICE} of that Service, or the host in {AUTH_SERVERS} of the IngressClass"
        ));
    }
    Ok(named
        .and_then(|(service, name)| Some(service.port(WantedPort::Number(number), "TCP")?.upstream(name))))
}
