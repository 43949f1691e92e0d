//! TLS to backends and login servers: who may have issued their certificates, and which certificate the gateway presents.

use super::{Annotations, Context, Implied, invalid, verifies_servers};
use crate::Name;
use crate::class::{AUTH_CA, SHARED_SECRETS};
use crate::json::{items, texts};
use crate::table::{BackendTls, Trust};
use serde_json::Value;
use skep_object::names::dns1123_subdomain;
use skep_views::{FromTree, Text, views};
use std::collections::BTreeSet;

/// The Secrets with CAs that one ServersTransport may name.
const MAX_AUTHORITIES: usize = 8;

/// The fields of a ServersTransport that are fulfilled or lose nothing.
const OF_TRANSPORT: &str = "certificatesSecrets disableHTTP2 insecureSkipVerify maxIdleConnsPerHost rootCAs rootCAsSecrets serverName";

views! {
    /// The field `tls` of `forwardAuth`.
    struct AuthTls {
        skips_verification: bool = "insecureSkipVerify",
        authority: Text = "caSecret",
        certificate: Text = "certSecret",
    }

    /// A ServersTransport without `rootCAs`, whose entries are validated.
    struct Transport {
        skips_verification: bool = "insecureSkipVerify",
        authorities: Box<[Text]> = "rootCAsSecrets",
        certificates: Box<[Text]> = "certificatesSecrets",
        server_name: Text = "serverName",
    }
}

/// The fields of an object that are not among some names.
pub(super) fn other_fields<'a>(spec: &'a Value, known: &'a str) -> impl Iterator<Item = &'a str> {
    let all = spec.as_object().into_iter().flatten().map(|(field, _)| field.as_str());
    all.filter(move |field| known.split(' ').all(|one| one != *field))
}

fn host_name(text: &str) -> Option<String> {
    Some(text.to_ascii_lowercase()).filter(|name| dns1123_subdomain(name, false).is_empty())
}

impl Annotations<'_> {
    /// What `proxy-ssl-secret` asks for. Without it, ingress-nginx ignores the others.
    pub(super) fn backend_tls(&mut self, context: &Context<'_, '_>) -> Result<Option<BackendTls>, String> {
        let Some(text) = self.take("proxy-ssl-secret") else { return Ok(None) };
        // A class shares the CAs of a Secret, not its key.
        let secret = context
            .secret(text)
            .filter(|secret| secret.namespace == context.name.namespace)
            .ok_or_else(|| invalid("proxy-ssl-secret", text, "a Secret in the namespace of the Ingress"))?;
        let is_on = |text: &str| ["on", "off", "false"].contains(&text).then_some(text == "on");
        let verifies = self.parsed("proxy-ssl-verify", "on or off", is_on)? == Some(true);
        self.tuning("proxy-ssl-server-name", |text| (text == "on").then_some(()));
        Ok(Some(BackendTls {
            server_name: self.parsed("proxy-ssl-name", "a host name", host_name)?.unwrap_or_default(),
            trust: if verifies { Trust::Secrets(vec![secret.clone()]) } else { Trust::Anybody },
            certificate: Some(secret),
            ..BackendTls::unchecked()
        }))
    }
}

/// TLS to the server of `auth-url`, which is verified unless it is a Service. ingress-nginx verifies none.
pub(super) fn of_auth_url(
    is_https: bool,
    is_service: bool,
    context: &Context<'_, '_>,
    implied: &mut BTreeSet<Implied>,
) -> Result<BackendTls, String> {
    let trust = match context.input.annotations.text(AUTH_CA).trim() {
        "" if is_https && !is_service && verifies_servers(context.input) => {
            implied.insert(Implied::Verification);
            Trust::system()
        }
        "" => Trust::Anybody,
        _ if !is_https => return Err(format!("{AUTH_CA} needs an auth-url with HTTPS; change the URL")),
        "System" => Trust::system(),
        text => Trust::Secrets(vec![context.secret(text).ok_or(format!(
            "{AUTH_CA} is {text:?}; it must be System, a Secret in the namespace of the Ingress, or one that \
             {SHARED_SECRETS} of the IngressClass lists"
        ))?]),
    };
    Ok(BackendTls { trust, ..BackendTls::unchecked() })
}

/// Traefik verifies by default, with the system's CAs unless there are others.
fn of_traefik(
    skips_verification: bool,
    namespace: &str,
    authorities: &[&str],
    certificate: Option<&str>,
) -> BackendTls {
    let trust = match authorities {
        _ if skips_verification => Trust::Anybody,
        [] => Trust::system(),
        names => Trust::Secrets(names.iter().map(|name| Name::new(namespace, name)).collect()),
    };
    BackendTls {
        trust,
        certificate: certificate.map(|name| Name::new(namespace, name)),
        ..BackendTls::unchecked()
    }
}

/// The field `tls` of `forwardAuth`; none if it has an unknown field.
pub(super) fn of_forward_auth(spec: &Value, namespace: &str) -> Option<BackendTls> {
    let tls = AuthTls::from_tree(spec);
    let [authority, certificate] =
        [&tls.authority, &tls.certificate].map(|name| Some(name.as_str()).filter(|name| !name.is_empty()));
    let is_known = other_fields(spec, "caOptional caSecret certSecret insecureSkipVerify").next().is_none();
    is_known.then(|| of_traefik(tls.skips_verification, namespace, authority.as_slice(), certificate))
}

/// A ServersTransport for an Ingress in the namespace `own`. Adds the fields without effect to `ignored`.
pub(super) fn of_transport(
    name: &Name,
    spec: &Value,
    own: &str,
    ignored: &mut Vec<String>,
) -> Result<BackendTls, String> {
    let fault =
        |what: &str| format!("the ServersTransport {name} has {what}, which is not supported; change it");
    for field in other_fields(spec, OF_TRANSPORT) {
        match field {
            "forwardingTimeouts" => ignored.push(format!("{field} of the ServersTransport {name}")),
            _ => return Err(fault(&format!("`{field}`"))),
        }
    }
    let transport = Transport::from_tree(spec);
    let mut authorities = texts(&transport.authorities);
    for entry in items(&spec["rootCAs"]) {
        authorities.push(entry["secret"].as_str().ok_or_else(|| fault("a CA that is not in a Secret"))?);
    }
    let certificates = texts(&transport.certificates);
    if authorities.len() > MAX_AUTHORITIES || certificates.len() > 1 {
        return Err(fault(&format!("several certificates or more than {MAX_AUTHORITIES} CAs")));
    }
    if !certificates.is_empty() && *name.namespace != *own {
        return Err(fault("a certificate outside the namespace of the Ingress"));
    }
    let server_name = match transport.server_name.as_str() {
        "" => String::new(),
        text => host_name(text).ok_or_else(|| fault("a serverName that is no host name"))?,
    };
    Ok(BackendTls {
        server_name,
        ..of_traefik(
            transport.skips_verification,
            &name.namespace,
            &authorities,
            certificates.first().copied(),
        )
    })
}
