//! BackendTLSPolicies.

use crate::gateway_api::{PolicySpec, Reference, SubjectAltName};
use crate::problem::Problem;
use crate::table::{AlternativeName, BackendTls, Trust};
use crate::{Kind, Name};

/// The Services that a policy targets, each with the name of a port or with none for all ports.
pub(crate) fn targets(policy: &PolicySpec) -> impl Iterator<Item = (&str, Option<&str>)> {
    let services = policy.targets.iter().filter(|target| target.is(Kind::Service));
    services.map(|target| (target.name.as_str(), target.section_name.as_deref()))
}

/// The ConfigMaps with the CA certificates of a policy.
pub(crate) fn authorities(name: &Name, policy: &PolicySpec) -> Vec<Result<Name, Problem>> {
    let authority = |reference: &Reference| {
        if !reference.is(Kind::ConfigMap) {
            let message = format!("The kind {:?} is not supported; use a ConfigMap", reference.kind());
            return Err(Problem::new("InvalidKind", message));
        }
        Ok(Name::new(&name.namespace, &reference.name))
    };
    policy.validation.authorities.iter().map(authority).collect()
}

/// The well-known CAs that a policy asks for.
pub(crate) fn well_known(policy: &PolicySpec) -> Result<Option<Trust>, Problem> {
    match policy.validation.well_known.as_str() {
        "" => Ok(None),
        "System" => Ok(Some(Trust::system())),
        other => {
            Err(Problem::new("Invalid", format!("The CAs {other:?} are unknown; use caCertificateRefs")))
        }
    }
}

/// The connection that a policy asks for. An invalid policy trusts nobody.
pub(crate) fn tls(name: &Name, policy: &PolicySpec) -> BackendTls {
    let validation = &policy.validation;
    let alternative = |entry: &SubjectAltName| match entry.kind.as_str() {
        "URI" => AlternativeName::Uri(entry.uri.to_string()),
        _ => AlternativeName::Dns(entry.hostname.to_string()),
    };
    let listed = || Trust::ConfigMaps(authorities(name, policy).into_iter().flatten().collect());
    BackendTls {
        server_name: validation.hostname.to_string(),
        alternative_names: validation.alternative_names.iter().map(alternative).collect(),
        trust: well_known(policy).ok().flatten().unwrap_or_else(listed),
        certificate: None,
    }
}
