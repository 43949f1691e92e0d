//! The network of the old cluster, as far as its objects show it.

use crate::add_ons::{self, is_among};
use crate::views::{CiliumConfig, SourceObject, Workload, variable};
use crate::{Settings, limits};
use skep_base::cidr::{self, IpNet};
use skep_views::node::NodeSpec;
use skep_views::service::{ServiceCidr, ServiceSpec};
use skep_views::{PodDetails, views};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The annotations of nodes that encrypt the traffic of pods.
const ENCRYPTED: &str = "flannel.*/backend-type=wireguard flannel.*/backend-type=ipsec projectcalico.org/WireguardPublicKey* \
                         network.cilium.io/wg-pub-key=* node.antrea.io/wireguard-public-key=*";

views! {
    /// The spec of Calico's FelixConfiguration.
    struct FelixSpec {
        wireguard: bool = "wireguardEnabled",
        bpf: bool = "bpfEnabled",
    }
}

/// What was seen of the old network.
#[derive(Debug, Default)]
pub(crate) struct Network {
    /// Settings that an object states.
    stated: Settings,
    /// ClusterIPs; that of the Service `kubernetes` is the first.
    services: Vec<IpNet>,
    /// The pod CIDRs of nodes.
    pods: Vec<IpNet>,
    /// The addresses of pods.
    pub(crate) in_use: Vec<IpAddr>,
    /// Whether the traffic of pods is encrypted.
    pub(crate) is_encrypted: bool,
    /// Whether a CNI plugin is kept.
    pub(crate) has_plugin: bool,
    /// Whether the CNI plugin does the work of kube-proxy.
    pub(crate) serves_services: bool,
}

/// For each IP family, IPv4 first, the smallest CIDR with all of these and at most the given prefix length.
fn covering(all: &[IpNet], lengths: [u8; 2]) -> String {
    let of_family = |is_v4: bool, length: u8| {
        let mut members = all.iter().filter(|net| net.addr().is_ipv4() == is_v4);
        let first = members.next()?;
        let start = IpNet::new(first.addr(), length.min(first.prefix_len())).ok()?.trunc();
        let widened = members.try_fold(start, |range, net| {
            std::iter::successors(Some(range), IpNet::supernet).find(|range| range.contains(net))
        });
        widened.map(|range| range.to_string())
    };
    Vec::from_iter(of_family(true, lengths[0]).into_iter().chain(of_family(false, lengths[1]))).join(",")
}

/// The word after this one in a text.
fn after<'a>(text: &'a str, word: &str) -> Option<&'a str> {
    text.split_whitespace().skip_while(|one| *one != word).nth(1).map(|value| value.trim_matches('"'))
}

impl Network {
    /// Notes what an object of any kind says about the CNI plugin.
    pub(crate) fn see_plugin(&mut self, object: &SourceObject) {
        let pod = || object.read::<Workload>().pod;
        let (is_encrypted, serves_services) = match [&*object.kind, object.name()] {
            ["Node", _] => {
                let mut notes = object.metadata.annotations.iter();
                (notes.any(|(key, value)| is_among(ENCRYPTED, &format!("{key}={value}"))), false)
            }
            ["ConfigMap", "cilium-config"] => {
                let CiliumConfig { data } = object.read();
                (
                    data.wireguard == "true" || data.ipsec == "true",
                    matches!(&*data.proxy_replacement, "true" | "strict"),
                )
            }
            ["FelixConfiguration", _] => {
                let FelixSpec { wireguard, bpf } = object.spec();
                (wireguard, bpf)
            }
            ["DaemonSet", "weave-net"] => (variable(&pod(), "WEAVE_PASSWORD").is_some(), false),
            ["DaemonSet", "antrea-agent"] => {
                (pod().containers.iter().any(|one| one.name == "antrea-ipsec"), false)
            }
            _ => (false, false),
        };
        self.serves_services |= serves_services;
        self.is_encrypted |= is_encrypted;
    }

    /// Notes what an object of a built-in kind says.
    pub(crate) fn see(&mut self, object: &SourceObject) {
        let mut state = |name, value: Option<&str>| {
            self.stated.extend(value.filter(|value| !value.is_empty()).map(|value| (name, value.to_owned())));
        };
        match [&*object.kind, object.namespace(), object.name()] {
            ["ServiceCIDR", _, "kubernetes"] => state(
                "service-cluster-ip-range",
                Some(&Vec::from_iter(object.read::<ServiceCidr>().cidrs()).join(",")),
            ),
            ["ConfigMap", ..] => {
                state("cluster-domain", after(&limits::corefile(object).unwrap_or_default(), "kubernetes"))
            }
            ["Node", ..] => self
                .pods
                .extend(object.spec::<NodeSpec>().pod_cidrs.iter().filter_map(|one| cidr::parse(one))),
            ["Pod", ..] => {
                let PodDetails { spec, status, .. } = object.read();
                self.in_use.extend(status.pod_ip.parse::<IpAddr>().ok().filter(|_| !spec.host_network));
            }
            ["Service", namespace, name] => {
                let spec: ServiceSpec = object.spec();
                if add_ons::replacement(object) == Some(add_ons::DNS) && !name.ends_with("-metrics") {
                    state("cluster-dns", Some(&*spec.cluster_ip).filter(|ip| *ip != "None"));
                }
                let addresses = spec.cluster_ips.iter();
                let addresses = addresses.filter_map(|ip| ip.parse::<IpAddr>().ok().map(IpNet::from));
                let at = if (namespace, name) == ("default", "kubernetes") { 0 } else { self.services.len() };
                self.services.splice(at..at, addresses);
            }
            _ => {}
        }
    }

    /// The settings for the new cluster. Those that are unknown are missing, and so keep their defaults. What objects state
    /// counts more than flags, and these count more than what is inferred from addresses.
    pub(crate) fn settings(&self, of_flags: Settings) -> Settings {
        // The Service `kubernetes` has the first address of its range, which is usually a /16.
        let host_bits = self
            .services
            .first()
            .map_or(16, |first| cidr::number(first.addr()).wrapping_sub(1).trailing_zeros());
        let services = covering(&self.services, [32 - host_bits.min(16) as u8, 112]);
        let mut settings = BTreeMap::from([
            ("service-cluster-ip-range", services),
            ("cluster-cidr", covering(&self.pods, [16, 56])),
        ]);
        settings.retain(|_, value| !value.is_empty());
        settings.extend(of_flags.into_iter().chain(self.stated.clone()));
        settings
    }
}
