//! What becomes of an annotation of an ingress controller that the gateway does not fulfil.

use crate::inputs::NGINX_PREFIX;

/// What is lost with an annotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// Nothing: it tunes the other controller, or asks for what the gateway does anyway.
    Nothing,
    /// Something with no bearing on access.
    Feature,
    /// Perhaps a restriction of access, or the protection of the connection to the backend.
    Protection,
}

/// A name with one of these words may be a protection.
const PROTECTING: &str = "access acl allow armor auth backend-config block ca-cert cidr client-ca client-cert conditions config-backend \
    config-frontend deny filter firewall frontend-config geo internal ip-restriction jwt list middleware modsecurity mtls oidc owasp \
    pathmatcher plugin polic priority private protect proxy-ssl restrict satisfy secur server-ca shield snippet source-range src-ip tls.options verify waf";
/// The beginnings of names that have such a word, but are no protection.
const UNPROTECTING: &str = "auth-realm auth-request-redirect auth-response-headers auth-secret-type auth-signin canary- cors- \
    enable-access-log limit-allowlist limit-whitelist listen-ports modsecurity-transaction-id secure-backends session-cookie- \
    service.sticky ssl-policy";
/// The beginnings of names that lose nothing.
const HARMLESS: &str = "affinity-mode auth-always-set-cookie auth-cache- auth-keepalive client-body-buffer-size enable-global-auth \
    enable-rewrite-log enable-websocket http2-push-preload preserve-trailing-slash proxy-buffer proxy-busy-buffers-size \
    proxy-http-version proxy-max-temp-file-size proxy-next-upstream service-upstream service.nativelb service.nodeportlb \
    session-cookie-change-on-failure session-cookie-hash set-real-ip-from ssl-prefer-server-ciphers websocket-services";

/// Why an annotation whose loss is [`Loss::Protection`] is refused.
pub(super) fn refusal(key: &str) -> String {
    format!("{key} is not supported and may restrict access; replace or remove it")
}

/// The loss of an annotation.
pub(super) fn loss(key: &str, value: &str) -> Loss {
    let (prefix, name) = key.split_once('/').unwrap_or_default();
    let name = name.to_ascii_lowercase().replace('_', "-");
    let begins = |all: &str| all.split(' ').any(|start| name.starts_with(start));
    let is_nginx = key.starts_with(NGINX_PREFIX);
    match (&*name, value) {
        ("satisfy", "all")
        | ("enable-modsecurity" | "enable-owasp-core-rules", "false")
        | ("proxy-ssl-verify", "off" | "false")
        | ("load-balance", "round_robin")
        | ("enable-access-log" | "service.passhostheader", "true")
        | ("scheme", "internet-facing") => Loss::Nothing,
        ("scheme", _) if prefix.starts_with("alb.") => Loss::Protection,
        // Entry points are how Traefik keeps a site within a network.
        ("router.entrypoints", _) => Loss::Protection,
        // Without their Secret or server, ingress-nginx ignores them. With those, the ones that protect have been read.
        _ if is_nginx && begins("auth-tls- auth-method auth-snippet proxy-ssl-") => Loss::Feature,
        _ if begins(HARMLESS) => Loss::Nothing,
        _ if begins(UNPROTECTING) => Loss::Feature,
        _ if PROTECTING.split(' ').any(|word| name.contains(word)) => Loss::Protection,
        _ => Loss::Feature,
    }
}
