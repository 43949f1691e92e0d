//! The settings of an administrator: annotations of an IngressClass or a GatewayClass.

use crate::input::{AnnotationMap, Input};
use crate::inputs::{ACME, NGINX_PREFIX, OWN_PREFIX, UNRECORDED};
use crate::json::list;
use crate::pod::{HSTS, HTTPS_REDIRECT, SHARED_ADDRESS, VERIFY_SERVERS};
use crate::table::{Proxies, networks};
use crate::{Name, Problem, pod, rate_limit};
use http::HeaderName;
use skep_object::names::dns1123_subdomain;
use skep_views::ingress::ClassSpec;

/// The Secret with the certificate for hosts that have none.
pub(crate) const DEFAULT_CERTIFICATE: &str = "gateway.skep.dev/default-certificate";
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

/// The words in the names of classes for an inner network.
pub const INNER: &str = "admin corp int intern internal intranet lan local priv private tailscale vpn";

pub(crate) type ClassInput = Input<ClassSpec>;

/// The annotations of a class.
#[derive(Clone, Copy)]
pub(crate) struct Class<'a>(pub(crate) &'a AnnotationMap);

fn secret(text: &str) -> Option<Name> {
    let (namespace, name) = text.trim().split_once('/')?;
    [namespace, name]
        .iter()
        .all(|part| dns1123_subdomain(part, false).is_empty())
        .then(|| Name::new(namespace, name))
}

/// Whether the name of a class has one of some words, which are separated by spaces.
pub fn has_word(name: &str, words: &str) -> bool {
    name.split(|c: char| !c.is_ascii_alphabetic()).any(|word| words.split(' ').any(|one| one == word))
}

/// Whether an IngressClass of the shared controller says nothing about its address, and is not Skep's own.
pub(crate) fn is_undecided(name: &str, class: &ClassInput) -> bool {
    class.spec.ingress_controller == pod::CONTROLLER
        && name != pod::CLASS
        && [pod::ADDRESS, SHARED_ADDRESS].iter().all(|key| !class.annotations.has(key))
}

/// Whether an IngressClass is kept from the shared address: it asks for its own, correctly or not, or it lacks the consent to the shared
/// one. `earlier` is the record of the classes that had that address in 0.4.0, and keep it unless they look internal and admit everybody.
pub(crate) fn is_separate(name: &str, class: &ClassInput, earlier: &str) -> bool {
    let annotations = &class.annotations;
    if !is_undecided(name, class) {
        let controller = class.spec.ingress_controller.as_str();
        return controller == pod::SEPARATE_CONTROLLER
            || annotations.has(pod::ADDRESS)
            || controller == pod::CONTROLLER
                && annotations.get(SHARED_ADDRESS).is_some_and(|value| value != "true");
    }
    let has_list = |kind: &&str| annotations.has(&format!("{NGINX_PREFIX}{kind}-source-range"));
    match earlier {
        UNRECORDED => has_word(name, INNER) && !["allowlist", "whitelist"].iter().any(has_list),
        _ => earlier.split_whitespace().all(|uid| class.uid != uid),
    }
}

/// What the value of an annotation of the gateway must be, if it is not.
pub fn wanted_value(key: &str, value: &str) -> Option<&'static str> {
    let (is_valid, wanted) = match key {
        TRUSTED_PROXIES => (networks(value).is_some(), "a list of addresses and CIDRs"),
        CLIENT_HEADER => (value.parse::<HeaderName>().is_ok(), "the name of a header"),
        PROXY_PROTOCOL | EXTERNAL_NAMES | SHARED_ADDRESS | HTTPS_REDIRECT | VERIFY_SERVERS => {
            (matches!(value, "true" | "false"), "true or false")
        }
        DEFAULT_CERTIFICATE => (secret(value).is_some(), "NAMESPACE/NAME"),
        SHARED_SECRETS => (list(value).all(|one| secret(one).is_some()), "a list of NAMESPACE/NAME"),
        HSTS => (
            value.trim().is_empty() || value.trim().starts_with("max-age="),
            "like max-age=31536000; includeSubDomains",
        ),
        _ if rate_limit::ANNOTATIONS.iter().any(|(own, _)| *own == key) => {
            (rate_limit::parse(value, true).is_some(), "like 10/s or 600/m burst=50")
        }
        _ => return None,
    };
    (!is_valid).then_some(wanted)
}

/// Whether an annotation of a class is a default for its Ingresses.
fn is_default(key: &str) -> bool {
    key.starts_with(NGINX_PREFIX)
        || [HSTS, ACME, AUTH_CA, HTTPS_REDIRECT, VERIFY_SERVERS].contains(&key)
        || rate_limit::ANNOTATIONS.iter().any(|(own, _)| *own == key)
}

impl<'a> Class<'a> {
    /// The annotations that each Ingress of the class has, unless it sets them itself.
    pub(crate) fn defaults(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0.iter().filter(|(key, _)| is_default(key))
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
        self.0.is_true(EXTERNAL_NAMES)
    }

    /// The proxies that any of some classes trusts.
    pub(crate) fn proxies(classes: &[Class]) -> Option<Proxies> {
        let trusted: Vec<_> =
            classes.iter().filter_map(|class| networks(class.0.text(TRUSTED_PROXIES))).flatten().collect();
        let header = classes.iter().find_map(|class| class.0.text(CLIENT_HEADER).parse().ok());
        (!trusted.is_empty()).then(|| Proxies {
            trusted,
            header: header.unwrap_or(HeaderName::from_static("x-forwarded-for")),
            has_protocol: classes.iter().any(|class| class.0.is_true(PROXY_PROTOCOL)),
        })
    }

    /// The settings that have no effect. A GatewayClass has only those for proxies.
    pub(crate) fn problems(self, is_for_ingresses: bool) -> Vec<Problem> {
        let fault = |(key, value): (&str, &str)| {
            let is_for_proxies = [TRUSTED_PROXIES, CLIENT_HEADER, PROXY_PROTOCOL].contains(&key);
            let others = [
                AUTH_SERVERS,
                DEFAULT_CERTIFICATE,
                EXTERNAL_NAMES,
                SHARED_ADDRESS,
                SHARED_SECRETS,
                pod::ADDRESS,
            ];
            let fault = match key {
                _ if is_for_proxies && !self.0.has(TRUSTED_PROXIES) => {
                    format!("needs {TRUSTED_PROXIES}")
                }
                _ if !is_for_proxies && !is_for_ingresses => "is unknown on a GatewayClass".to_owned(),
                _ if !is_for_proxies && !others.contains(&key) && !is_default(key) => "is unknown".to_owned(),
                _ => format!("must be {}", wanted_value(key, value)?),
            };
            Some(Problem::new(
                "AnnotationIgnored",
                format!("The annotation {key} {fault}; change or remove it"),
            ))
        };
        self.0.iter().filter(|(key, _)| key.starts_with(OWN_PREFIX)).filter_map(fault).collect()
    }
}
