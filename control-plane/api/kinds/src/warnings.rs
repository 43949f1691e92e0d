//! Warnings that several kinds share (`k8s.io/apimachinery/pkg/util/validation`, `pkg/api/service`).

use crate::certificates::pem;
use serde_json::Value;
use skep_object::validation::At;
use skep_object::{Quantity, well_known};
use std::net::{IpAddr, Ipv6Addr};

/// Deprecated node labels and their replacements.
const OLD_LABELS: [(&str, &str); 8] = [
    (well_known::BETA_ARCH, "deprecated since v1.14; use \"kubernetes.io/arch\" instead"),
    (well_known::BETA_OS, "deprecated since v1.14; use \"kubernetes.io/os\" instead"),
    (well_known::BETA_REGION, "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead"),
    (well_known::BETA_ZONE, "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead"),
    (
        well_known::BETA_INSTANCE_TYPE,
        "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead",
    ),
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    (
        "scheduler.alpha.kubernetes.io/preferAvoidPods",
        "deprecated since v1.22; use Taints and Tolerations instead",
    ),
    ("node-role.kubernetes.io/master", "use \"node-role.kubernetes.io/control-plane\" instead"),
];

/// What to say about a node label, if it is deprecated.
pub(crate) fn old_label(name: &str) -> Option<&'static str> {
    OLD_LABELS.iter().find(|(old, _)| *old == name).map(|(_, why)| *why)
}

/// Warns about a field whose value is a deprecated node label.
pub(crate) fn old_key(key: &At<'_, '_>) -> Option<String> {
    old_label(key.text()).map(|why| format!("{}: {} is {why}", key.path(), key.text()))
}

/// Warns about deprecated node labels in the `matchExpressions` of a selector or term.
pub(crate) fn old_keys(term: &At<'_, '_>) -> Vec<String> {
    let expressions = term.get("matchExpressions");
    expressions.items().filter_map(|expression| old_key(&expression.get("key"))).collect()
}

/// Warns about an address in a format that other programs may interpret differently.
pub(crate) fn address(at: &At<'_, '_>) -> Vec<String> {
    let (path, text) = (at.path(), at.text());
    match text.parse::<IpAddr>() {
        Ok(IpAddr::V6(ip)) if mapped(ip).is_some() => {
            let plain = mapped(ip).unwrap_or(IpAddr::V6(ip));
            vec![format!("{path}: non-standard IP address {text:?} is invalid: use \"{plain}\"")]
        }
        Ok(IpAddr::V6(ip)) if ip.to_string() != text => {
            vec![format!("{path}: IPv6 address {text:?} should be in RFC 5952 canonical format (\"{ip}\")")]
        }
        Ok(_) => Vec::new(),
        // Leading zeros, which old versions ignored.
        Err(_) => match without_zeros(text) {
            Some(plain) => {
                vec![format!("{path}: non-standard IP address {text:?} is invalid: use \"{plain}\"")]
            }
            None => Vec::new(),
        },
    }
}

/// The canonical form of a CIDR, if it is written in another one.
pub(crate) fn other_form(cidr: &str) -> Option<String> {
    let (address, length) = cidr.split_once('/')?;
    let canonical = address.parse::<Ipv6Addr>().ok()?.to_string();
    (canonical != address).then(|| format!("{canonical}/{length}"))
}

/// Warns about a CIDR that is not in its canonical form.
pub(crate) fn cidr(at: &At<'_, '_>) -> Option<String> {
    let (text, canonical) = (at.text(), other_form(at.text())?);
    Some(format!(
        "{}: IPv6 CIDR value {text:?} should be in RFC 5952 canonical format ({canonical:?})",
        at.path()
    ))
}

fn mapped(ip: Ipv6Addr) -> Option<IpAddr> {
    ip.to_ipv4_mapped().map(IpAddr::V4)
}

fn without_zeros(text: &str) -> Option<IpAddr> {
    let parts: Option<Vec<u8>> = text.split('.').map(|part| part.parse().ok()).collect();
    let parts: [u8; 4] = parts?.try_into().ok()?;
    Some(IpAddr::from(parts))
}

/// Warns about a fractional number of bytes.
pub(crate) fn fraction(at: &At<'_, '_>) -> Vec<String> {
    let Some(text) = at.value().and_then(Value::as_str) else { return Vec::new() };
    let whole = |amount: Quantity| amount.milli_value() % 1000 == 0;
    if Quantity::parse(text).is_ok_and(whole) {
        return Vec::new();
    }
    vec![format!("{}: fractional byte value {text:?} is invalid, must be an integer", at.path())]
}

/// The types of the PEM blocks in a text, such as `CERTIFICATE`.
fn pem_blocks(text: &[u8]) -> Vec<String> {
    pem::blocks(&String::from_utf8_lossy(text)).iter().map(|block| block.label.to_owned()).collect()
}

/// Warns about a certificate and key in PEM that TLS cannot use, judged by the block types only (`tls.X509KeyPair`).
pub(crate) fn key_pair(certificate: &[u8], key: &[u8]) -> Vec<String> {
    let certificates = pem_blocks(certificate);
    let private = |what: &String| what == "PRIVATE KEY" || what.ends_with(" PRIVATE KEY");
    if !certificates.iter().any(|what| what == "CERTIFICATE") {
        return vec![match &certificates[..] {
            [] => "tls: failed to find any PEM data in certificate input".into(),
            [only] if private(only) => {
                "tls: failed to find certificate PEM data in certificate input, but did find a \
                                        private key; PEM inputs may have been switched"
                    .into()
            }
            others => format!(
                "tls: failed to find \"CERTIFICATE\" PEM block in certificate input after skipping PEM blocks of the \
                 following types: [{}]",
                others.join(" ")
            ),
        }];
    }
    let keys = pem_blocks(key);
    if keys.iter().any(private) {
        return Vec::new();
    }
    vec![match &keys[..] {
        [] => "tls: failed to find any PEM data in key input".into(),
        [only] if only == "CERTIFICATE" => {
            "tls: found a certificate rather than a key in the PEM for the private key".into()
        }
        others => format!(
            "tls: failed to find PEM block with type ending in \"PRIVATE KEY\" in key input after skipping PEM blocks of \
             the following types: [{}]",
            others.join(" ")
        ),
    }]
}

/// Warnings about Services.
pub(crate) fn service(object: &Value) -> Vec<String> {
    let root = At::root(object);
    let spec = root.get("spec");
    let text = |field: &'static str| spec.get(field).text().to_owned();
    let mut warnings = Vec::new();
    let old_hints = well_known::TOPOLOGY_AWARE_HINTS;
    if root.get("metadata").get("annotations").key(old_hints).present() {
        let new = well_known::TOPOLOGY_MODE;
        warnings.push(format!("annotation {old_hints} is deprecated, please use {new} instead"));
    }
    let external_name = text("type") == "ExternalName";
    let headless = text("type") == "ClusterIP" && text("clusterIP") == "None";
    if !matches!(text("clusterIP").as_str(), "" | "None") {
        warnings.extend(spec.get("clusterIPs").items().flat_map(|at| address(&at)));
    }
    let external = spec.get("externalIPs");
    if headless {
        let set = [
            ("loadBalancerIP", !text("loadBalancerIP").is_empty()),
            ("externalIPs", !external.is_empty()),
            ("SessionAffinity", text("sessionAffinity") != "None"),
        ];
        let set = set.iter().filter(|(_, set)| *set);
        warnings.extend(set.map(|(field, _)| format!("spec.{field} is ignored for headless services")));
    }
    warnings.extend(external.items().flat_map(|at| address(&at)));
    if !external.is_empty() && !headless && !external_name {
        warnings
            .push("spec.externalIPs is deprecated and may no longer be implemented in some clusters".into());
    }
    if !text("loadBalancerIP").is_empty() {
        warnings.extend(address(&spec.get("loadBalancerIP")));
    }
    warnings.extend(spec.get("loadBalancerSourceRanges").items().filter_map(|at| cidr(&at)));
    if external_name && !external.is_empty() {
        warnings.push("spec.externalIPs is ignored when spec.type is \"ExternalName\"".into());
    }
    if !external_name && !text("externalName").is_empty() {
        warnings.push("spec.externalName is ignored when spec.type is not \"ExternalName\"".into());
    }
    if text("trafficDistribution") == "PreferClose" {
        warnings
            .push("spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"".into());
    }
    warnings
}

/// Warnings about Endpoints, except for those of the controller, whose addresses are canonical.
pub(crate) fn endpoints(object: &Value) -> Vec<String> {
    let root = At::root(object);
    if managed_by(&root, well_known::ENDPOINTS_MANAGED_BY, &["endpoint-controller"]) {
        return Vec::new();
    }
    let subsets = root.get("subsets");
    let mut warnings = Vec::new();
    for subset in subsets.items() {
        for list in ["addresses", "notReadyAddresses"] {
            warnings.extend(subset.get(list).items().flat_map(|item| address(&item.get("ip"))));
        }
    }
    warnings
}

/// Warnings about EndpointSlices, except for those of the controllers.
pub(crate) fn endpoint_slice(object: &Value, new: bool) -> Vec<String> {
    let root = At::root(object);
    let mut warnings = Vec::new();
    if new && root.get("addressType").text() == "FQDN" {
        warnings.push("spec.addressType: FQDN endpoints are deprecated".into());
    }
    let controllers = ["endpointslice-controller.k8s.io", "endpointslicemirroring-controller.k8s.io"];
    if !managed_by(&root, well_known::SLICE_MANAGED_BY, &controllers) {
        let endpoints = root.get("endpoints");
        for endpoint in endpoints.items() {
            warnings.extend(endpoint.get("addresses").items().flat_map(|at| address(&at)));
        }
    }
    warnings
}

fn managed_by(root: &At<'_, '_>, label: &'static str, controllers: &[&str]) -> bool {
    controllers.contains(&root.get("metadata").get("labels").key(label).text())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ambiguous_ip_addresses_cause_warnings() {
        let rows = [
            ("10.0.0.1", ""),
            ("010.0.0.1", "x: non-standard IP address \"010.0.0.1\" is invalid: use \"10.0.0.1\""),
            (
                "::ffff:10.0.0.1",
                "x: non-standard IP address \"::ffff:10.0.0.1\" is invalid: use \"10.0.0.1\"",
            ),
            (
                "2001:DB8::1",
                "x: IPv6 address \"2001:DB8::1\" should be in RFC 5952 canonical format (\"2001:db8::1\")",
            ),
            ("2001:db8::1", ""),
            ("name", ""),
        ];
        for (text, expected) in rows {
            let object = json!({"x": text});
            assert_eq!(address(&At::root(&object).get("x")).join("; "), expected, "{text}");
        }
    }

    #[test]
    fn invalid_tls_secrets_cause_warnings() {
        let pem = |what: &str| format!("-----BEGIN {what}-----\nAAAA\n-----END {what}-----\n");
        let (certificate, key) = (pem("CERTIFICATE"), pem("EC PRIVATE KEY"));
        let rows = [
            (&*certificate, &*key, ""),
            (&certificate, "", "tls: failed to find any PEM data in key input"),
            ("-----BEGIN CERTIFICATE-----\n", "", "tls: failed to find any PEM data in certificate input"),
            (
                &key,
                &key,
                "tls: failed to find certificate PEM data in certificate input, but did find a private key",
            ),
            (
                &certificate,
                &certificate,
                "tls: found a certificate rather than a key in the PEM for the private key",
            ),
        ];
        for (certificate, key, expected) in rows {
            let warnings = key_pair(certificate.as_bytes(), key.as_bytes()).join("; ");
            assert!(
                warnings.starts_with(expected) && warnings.is_empty() == expected.is_empty(),
                "{warnings}"
            );
        }
    }

    #[test]
    fn ignored_service_fields_cause_warnings() {
        let headless = json!({"spec": {"type": "ClusterIP", "clusterIP": "None", "externalIPs": ["192.0.2.1"],
            "sessionAffinity": "None"}});
        assert_eq!(service(&headless), ["spec.externalIPs is ignored for headless services"]);
        let close =
            json!({"spec": {"type": "ClusterIP", "trafficDistribution": "PreferClose", "externalName": "x"}});
        assert_eq!(service(&close).len(), 2);
    }
}
