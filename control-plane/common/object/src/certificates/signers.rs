//! Which requests the built-in signers of Kubernetes sign (KEP-1513); pure functions.

use super::Request;
use std::collections::BTreeSet;

/// Client certificates for the API server.
pub const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
/// Client certificates of node agents.
pub const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// Serving certificates of node agents.
pub const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
/// The signer of requests from before signers had names; new requests cannot use it.
pub const LEGACY: &str = "kubernetes.io/legacy-unknown";

/// Whether a built-in signer signs this request, or the reason against it. `None` for other signers.
pub fn judge(signer: &str, request: &Request, usages: &[&str]) -> Option<Result<(), String>> {
    match signer {
        CLIENT => Some(client(usages)),
        KUBELET_CLIENT => Some(kubelet_client(request, usages)),
        KUBELET_SERVING => Some(kubelet_serving(request, usages)),
        LEGACY => Some(Ok(())),
        _ => None,
    }
}

fn client(usages: &[&str]) -> Result<(), String> {
    let other =
        usages.iter().find(|u| !matches!(**u, "digital signature" | "key encipherment" | "client auth"));
    match other {
        Some(usage) => Err(format!("invalid usage for client certificate: {usage}")),
        None if usages.contains(&"client auth") => Ok(()),
        None => Err("missing required usage for client certificate: client auth".into()),
    }
}

/// Validates a node agent's request for its client certificate.
pub fn kubelet_client(request: &Request, usages: &[&str]) -> Result<(), String> {
    check_organization(request)?;
    let names = [
        (!request.dns.is_empty(), "DNS"),
        (!request.emails.is_empty(), "Email"),
        (!request.ips.is_empty(), "IP"),
        (!request.uris.is_empty(), "URI"),
    ];
    if let Some((_, kind)) = names.iter().find(|(there, _)| *there) {
        return Err(format!("{kind} subjectAltNames are not allowed"));
    }
    check_common_name(request)?;
    check_usages(usages, "client auth")
}

fn kubelet_serving(request: &Request, usages: &[&str]) -> Result<(), String> {
    check_organization(request)?;
    if request.dns.is_empty() && request.ips.is_empty() {
        return Err("DNS or IP subjectAltName is required".into());
    }
    for (names, kind) in [(&request.emails, "Email"), (&request.uris, "URI")] {
        if !names.is_empty() {
            return Err(format!("{kind} subjectAltNames are not allowed"));
        }
    }
    check_usages(usages, "server auth")?;
    check_common_name(request)
}

fn check_organization(request: &Request) -> Result<(), String> {
    let right = request.organizations == ["system:nodes"];
    if right { Ok(()) } else { Err("subject organization is not system:nodes".into()) }
}

fn check_common_name(request: &Request) -> Result<(), String> {
    let right = request.common_name.starts_with("system:node:");
    if right { Ok(()) } else { Err("subject common name does not begin with system:node:".into()) }
}

/// The usages must be digital signature, `usage` and optionally key encipherment (for RSA).
fn check_usages(usages: &[&str], usage: &str) -> Result<(), String> {
    let have: BTreeSet<&str> = usages.iter().copied().collect();
    let mut wanted = BTreeSet::from(["digital signature", usage]);
    if have == wanted {
        return Ok(());
    }
    wanted.insert("key encipherment");
    if have == wanted {
        return Ok(());
    }
    let wanted: Vec<&str> = wanted.into_iter().collect();
    Err(format!("usages did not match [{}]", wanted.join(" ")))
}
