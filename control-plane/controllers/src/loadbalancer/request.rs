//! What a Service asks of pools, in `spec` and in the annotations of MetalLB and Cilium, which many charts have. Pure: no clock or I/O.

use serde_json::json;
use skep_views::ServiceDetails;
use std::net::IpAddr;

/// The prefixes of the annotations, of which the first takes precedence.
const PREFIXES: [&str; 2] = ["metallb.io", "metallb.universe.tf"];
/// Those of Cilium's annotations, which count if MetalLB's are missing.
const OF_CILIUM: [&str; 2] = ["lbipam.cilium.io/", "io.cilium/lb-ipam-"];

/// What a Service asks of pools.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Request {
    /// At most one of each family.
    pub(super) addresses: Vec<IpAddr>,
    /// Why the addresses cannot be read.
    pub(super) malformed: Option<String>,
    pub(super) pool: Option<String>,
    /// Services with the same key may share an address.
    pub(super) sharing_key: Option<String>,
    /// With a sharing key, the selector of its pods as JSON.
    pub(super) selector: String,
    /// Whether one of its two families is enough.
    pub(super) prefers_dual_stack: bool,
}

impl Request {
    pub(super) fn read(service: &ServiceDetails) -> Self {
        let annotations = &service.metadata.annotations;
        let annotated = |name: &str| {
            let value = PREFIXES.iter().find_map(|prefix| annotations.get(&format!("{prefix}/{name}")));
            value.filter(|value| !value.is_empty())
        };
        let of_cilium = |name: &str| {
            let value = OF_CILIUM.iter().find_map(|prefix| annotations.get(&format!("{prefix}{name}")));
            value.filter(|value| !value.is_empty())
        };
        let field = service.spec.load_balancer_ip.as_str();
        let addresses = match (annotated("loadBalancerIPs"), of_cilium("ips")) {
            (Some(_), _) if !field.is_empty() => {
                Err("both spec.loadBalancerIP and the annotation loadBalancerIPs are set: remove one".into())
            }
            (Some(list), _) => addresses(service, "the annotation loadBalancerIPs", list),
            // Cilium adds the field to the annotation.
            (None, Some(list)) if !field.is_empty() && !list.split(',').any(|one| one.trim() == field) => {
                addresses(
                    service,
                    "spec.loadBalancerIP with Cilium's annotation ips",
                    &format!("{field},{list}"),
                )
            }
            (None, Some(list)) => addresses(service, "Cilium's annotation ips", list),
            (None, None) if field.is_empty() => Ok(Vec::new()),
            (None, None) => addresses(service, "spec.loadBalancerIP", field),
        };
        let sharing_key = annotated("allow-shared-ip").or(of_cilium("sharing-key"));
        Request {
            malformed: addresses.clone().err(),
            addresses: addresses.unwrap_or_default(),
            pool: annotated("address-pool").map(str::to_owned),
            sharing_key: sharing_key.map(str::to_owned),
            selector: sharing_key.map(|_| json!(service.spec.selector).to_string()).unwrap_or_default(),
            prefers_dual_stack: service.spec.ip_family_policy == "PreferDualStack",
        }
    }

    /// Whether it names neither an address nor a pool.
    pub(super) fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.malformed.is_none() && self.pool.is_none()
    }
}

/// The family of an address, as in `ipFamilies`.
pub(super) fn family(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "IPv4" } else { "IPv6" }
}

fn addresses(service: &ServiceDetails, source: &str, list: &str) -> Result<Vec<IpAddr>, String> {
    let mut families = service.spec.ip_families.to_vec();
    let parse = |item: &str| {
        let ip: IpAddr = item.trim().parse().map_err(|_| {
            format!("{source} is malformed: write an IP address, or in the annotation two with a comma between them")
        })?;
        let family = family(ip);
        let unused = families.iter().position(|unused| *unused == family).ok_or_else(|| {
            format!("{source} has one {family} address too many, {ip}: request at most one for each of the Service's ipFamilies")
        })?;
        families.remove(unused);
        Ok(ip)
    };
    list.split(',').map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::view;
    use serde_json::Value;

    fn read(annotations: Value, field: &str, families: &[&str]) -> Request {
        let spec = json!({"loadBalancerIP": field, "ipFamilies": families});
        Request::read(&view(&json!({"metadata": {"annotations": annotations}, "spec": spec})))
    }

    #[test]
    fn annotations_have_two_prefixes_of_which_the_new_one_decides() {
        let annotations = json!({
            "metallb.io/address-pool": "new", "metallb.universe.tf/address-pool": "old",
            "metallb.universe.tf/allow-shared-ip": "k", "metallb.universe.tf/loadBalancerIPs": "10.0.0.1, fd00::1",
        });
        let request = read(annotations, "", &["IPv6", "IPv4"]);
        assert_eq!((request.pool.as_deref(), request.sharing_key.as_deref()), (Some("new"), Some("k")));
        assert_eq!(format!("{:?}", request.addresses), "[10.0.0.1, fd00::1]");
        assert_eq!(read(json!({"metallb.io/allow-shared-ip": ""}), "", &[]), Request::default());
        assert_eq!(read(json!({}), "10.0.0.1", &["IPv4"]).addresses, [IpAddr::from([10, 0, 0, 1])]);
    }

    #[test]
    fn ciliums_annotations_count_if_metallbs_are_missing() {
        for (annotations, field, expected) in [
            (
                json!({"lbipam.cilium.io/ips": "10.0.0.1", "io.cilium/lb-ipam-ips": "10.0.0.2"}),
                "",
                "[10.0.0.1]",
            ),
            (json!({"io.cilium/lb-ipam-ips": "10.0.0.1, fd00::1"}), "10.0.0.1", "[10.0.0.1, fd00::1]"),
            (json!({"lbipam.cilium.io/ips": "fd00::1"}), "10.0.0.1", "[10.0.0.1, fd00::1]"),
            (
                json!({"lbipam.cilium.io/ips": "10.0.0.1", "metallb.io/loadBalancerIPs": "10.0.0.2"}),
                "",
                "[10.0.0.2]",
            ),
        ] {
            assert_eq!(format!("{:?}", read(annotations, field, &["IPv4", "IPv6"]).addresses), expected);
        }
        let two = read(json!({"lbipam.cilium.io/ips": "10.0.0.1,10.0.0.2"}), "", &["IPv4"]);
        assert!(two.malformed.unwrap().starts_with("Cilium's annotation ips has one IPv4 address too many"));
        for key in ["lbipam.cilium.io/sharing-key", "io.cilium/lb-ipam-sharing-key"] {
            assert_eq!(read(json!({key: "k"}), "", &[]).sharing_key.as_deref(), Some("k"));
        }
    }

    #[test]
    fn malformed_requests_say_why() {
        for (annotated, field, why) in [
            ("10.0.0.1", "10.0.0.1", "remove one"),
            ("", "ten", "spec.loadBalancerIP is malformed"),
            ("10.0.0.1,10.0.0.2", "", "IPv4 address too many, 10.0.0.2"),
            ("fd00::1", "", "IPv6 address too many"),
        ] {
            let request = read(json!({"metallb.io/loadBalancerIPs": annotated}), field, &["IPv4"]);
            assert!(
                request.addresses.is_empty() && request.malformed.as_ref().unwrap().contains(why),
                "{request:?}"
            );
        }
    }
}
