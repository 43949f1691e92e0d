//! BackendTLSPolicies.

use crate::json::Fields;
use crate::problem::Problem;
use crate::table::{AlternativeName, BackendTls, Trust};
use crate::{Kind, Name};
use serde_json::Value;

/// The Services that a policy targets, each with the name of a port or with none for all ports.
pub(crate) fn targets(policy: &Value) -> impl Iterator<Item = (&str, Option<&str>)> {
    let targets = policy["spec"].items("targetRefs").iter();
    let services = targets.filter(|target| target.text("group").is_empty() && target["kind"] == "Service");
    services.map(|target| (target.text("name"), target["sectionName"].as_str()))
}

/// The ConfigMaps with the CA certificates of a policy.
pub(crate) fn authorities(name: &Name, policy: &Value) -> Vec<Result<Name, Problem>> {
    let authority = |reference: &Value| {
        if !reference.text("group").is_empty() || reference["kind"] != Kind::ConfigMap.name() {
            let message = format!("The kind {} is not supported; use a ConfigMap", reference["kind"]);
            return Err(Problem::new("InvalidKind", message));
        }
        Ok(Name::new(&name.namespace, reference.text("name")))
    };
    policy["spec"]["validation"].items("caCertificateRefs").iter().map(authority).collect()
}

/// The well-known CAs that a policy asks for.
pub(crate) fn well_known(policy: &Value) -> Result<Option<Trust>, Problem> {
    match policy["spec"]["validation"].text("wellKnownCACertificates") {
        "" => Ok(None),
        "System" => Ok(Some(Trust::system())),
        other => {
            Err(Problem::new("Invalid", format!("The CAs {other:?} are unknown; use caCertificateRefs")))
        }
    }
}

/// The connection that a policy asks for. An invalid policy trusts nobody.
pub(crate) fn tls(name: &Name, policy: &Value) -> BackendTls {
    let validation = &policy["spec"]["validation"];
    let alternative = |entry: &Value| match entry.text("type") {
        "URI" => AlternativeName::Uri(entry.text("uri").to_owned()),
        _ => AlternativeName::Dns(entry.text("hostname").to_owned()),
    };
    let listed = || Trust::ConfigMaps(authorities(name, policy).into_iter().flatten().collect());
    BackendTls {
        server_name: validation.text("hostname").to_owned(),
        alternative_names: validation.items("subjectAltNames").iter().map(alternative).collect(),
        trust: well_known(policy).ok().flatten().unwrap_or_else(listed),
        certificate: None,
    }
}
