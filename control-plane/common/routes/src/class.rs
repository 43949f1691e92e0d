//! The settings of an administrator: annotations of an IngressClass or a GatewayClass.

use crate::inputs::{ACME, NGINX_PREFIX, OWN_PREFIX};
use crate::json::{Fields, list};
use crate::table::{Proxies, networks};
use crate::{Name, Problem, pod, rate_limit};
use http::HeaderName;
use serde_json::Value;
use skep_object::names::dns1123_subdomain;

/// The Secret with the certificate for hosts that have none.
pub(crate) const DEFAULT_CERTIFICATE: &str = "gateway.skep.dev/default-certificate";
/// The value of `Strict-Transport-Security`; also an annotation of Ingresses.
pub(crate) const HSTS: &str = "gateway.skep.dev/hsts";
/// The hosts that `auth-url` may name whatever their addresses are, or `*`.
pub(crate) const AUTH_SERVERS: &str = "gateway.skep.dev/auth-servers";
/// The Secret with the CAs of the server of `auth-url`, or `System`; also an annotation of Ingresses.
pub(crate) const AUTH_CA: &str = "gateway.skep.dev/auth-ca";
/// The Secrets with passwords or CAs that Ingresses of all namespaces may name.
pub(crate) const SHARED_SECRETS: &str = "gateway.skep.dev/shared-secrets";
/// Whether Services of type ExternalName are backends.
pub(crate) const EXTERNAL_NAMES: &str = "gateway.skep.dev/external-names";
const TRUSTED_PROXIES: &str = "gateway.skep.dev/trusted-proxies";
const CLIENT_HEADER: &str = "gateway.skep.dev/client-address-header";
const PROXY_PROTOCOL: &str = "gateway.skep.dev/proxy-protocol";

/// The annotations of a class.
#[derive(Clone, Copy)]
pub(crate) struct Class<'a>(pub(crate) &'a Value);

fn secret(text: &str) -> Option<Name> {
    let (namespace, name) = text.trim().split_once('/')?;
    [namespace, name]
        .iter()
        .all(|part| dns1123_subdomain(part, false).is_empty())
        .then(|| Name::new(namespace, name))
}

/// Whether an IngressClass asks for its own address, correctly or not. It then never has the shared one.
pub(crate) fn is_separate(class: &Value) -> bool {
    class["spec"]["controller"] == pod::SEPARATE_CONTROLLER
        || class["annotations"].get(pod::ADDRESS).is_some()
}

/// Whether an annotation of a class is a default for its Ingresses.
fn is_default(key: &str) -> bool {
    key.starts_with(NGINX_PREFIX)
        || [HSTS, ACME, AUTH_CA].contains(&key)
        || rate_limit::ANNOTATIONS.iter().any(|(own, _)| *own == key)
}

impl<'a> Class<'a> {
    fn all(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0.as_object().into_iter().flatten().filter_map(|(key, value)| Some((&**key, value.as_str()?)))
    }

    /// The annotations that each Ingress of the class has, unless it sets them itself.
    pub(crate) fn defaults(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.all().filter(|(key, _)| is_default(key))
    }

    pub(crate) fn certificate(self) -> Option<Name> {
        secret(self.0.text(DEFAULT_CERTIFICATE))
    }

    pub(crate) fn shares(self, name: &Name) -> bool {
        list(self.0.text(SHARED_SECRETS)).any(|text| secret(text).as_ref() == Some(name))
    }

    pub(crate) fn trusts_server(self, host: &str) -> bool {
        list(self.0.text(AUTH_SERVERS)).any(|one| one == "*" || one.eq_ignore_ascii_case(host))
    }

    pub(crate) fn allows_external_names(self) -> bool {
        self.0[EXTERNAL_NAMES] == "true"
    }

    /// The proxies that any of some classes trusts.
    pub(crate) fn proxies(classes: &[Class]) -> Option<Proxies> {
        let trusted: Vec<_> =
            classes.iter().filter_map(|class| networks(class.0.text(TRUSTED_PROXIES))).flatten().collect();
        let header = classes.iter().find_map(|class| class.0.text(CLIENT_HEADER).parse().ok());
        (!trusted.is_empty()).then(|| Proxies {
            trusted,
            header: header.unwrap_or(HeaderName::from_static("x-forwarded-for")),
            has_protocol: classes.iter().any(|class| class.0[PROXY_PROTOCOL] == "true"),
        })
    }

    /// The settings that have no effect. A GatewayClass has only those for proxies.
    pub(crate) fn problems(self, is_for_ingresses: bool) -> Vec<Problem> {
        let fault = |(key, value): (&str, &str)| {
            let unless = |is_valid: bool, fault| (!is_valid).then_some(fault);
            let fault = match key {
                TRUSTED_PROXIES => unless(networks(value).is_some(), "must be a list of addresses and CIDRs"),
                CLIENT_HEADER | PROXY_PROTOCOL if self.0.get(TRUSTED_PROXIES).is_none() => {
                    Some("needs gateway.skep.dev/trusted-proxies")
                }
                CLIENT_HEADER => unless(value.parse::<HeaderName>().is_ok(), "must be the name of a header"),
                _ if key != PROXY_PROTOCOL && !is_for_ingresses => Some("is unknown on a GatewayClass"),
                PROXY_PROTOCOL | EXTERNAL_NAMES => {
                    unless(matches!(value, "true" | "false"), "must be true or false")
                }
                DEFAULT_CERTIFICATE => unless(secret(value).is_some(), "must be NAMESPACE/NAME"),
                SHARED_SECRETS => {
                    unless(list(value).all(|one| secret(one).is_some()), "must be a list of NAMESPACE/NAME")
                }
                _ => unless([AUTH_SERVERS, pod::ADDRESS].contains(&key) || is_default(key), "is unknown"),
            }?;
            Some(Problem::new(
                "AnnotationIgnored",
                format!("The annotation {key} {fault}; change or remove it"),
            ))
        };
        self.all().filter(|(key, _)| key.starts_with(OWN_PREFIX)).filter_map(fault).collect()
    }
}
