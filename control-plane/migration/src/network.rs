//! The address ranges and the DNS of the old cluster, as far as its objects show them.

use serde_json::Value;
use skep_base::cidr::{self, IpNet};
use skep_object::json::{text, texts};
use std::collections::BTreeMap;

/// What was seen of the old network.
#[derive(Debug, Default)]
pub(crate) struct Network {
    /// Settings that an object states.
    stated: BTreeMap<&'static str, String>,
    /// ClusterIPs; that of the Service `kubernetes` is the first.
    services: Vec<IpNet>,
    /// The pod CIDRs of nodes.
    pods: Vec<IpNet>,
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
    /// Notes what an object of a built-in kind says.
    pub(crate) fn see(&mut self, object: &Value) {
        let mut state = |name, value: Option<&str>| {
            self.stated.extend(value.filter(|value| !value.is_empty()).map(|value| (name, value.to_owned())));
        };
        match ["/kind", "/metadata/namespace", "/metadata/name"].map(|path| text(object, path)) {
            ["ServiceCIDR", _, "kubernetes"] => {
                state("service-cluster-ip-range", Some(&texts(object, "/spec/cidrs").join(",")))
            }
            ["ConfigMap", "kube-system", "kubeadm-config"] => {
                let configuration = text(object, "/data/ClusterConfiguration");
                state("cluster-cidr", after(configuration, "podSubnet:"));
                state("service-cluster-ip-range", after(configuration, "serviceSubnet:"));
                state("cluster-domain", after(configuration, "dnsDomain:"));
            }
            ["ConfigMap", "kube-system", "coredns"] => {
                state("cluster-domain", after(text(object, "/data/Corefile"), "kubernetes"))
            }
            ["Node", ..] => {
                self.pods.extend(texts(object, "/spec/podCIDRs").into_iter().filter_map(cidr::parse))
            }
            ["Service", namespace, name] => {
                if (namespace, name) == ("kube-system", "kube-dns") {
                    state("cluster-dns", Some(text(object, "/spec/clusterIP")).filter(|ip| *ip != "None"));
                }
                let addresses = texts(object, "/spec/clusterIPs").into_iter();
                let addresses =
                    addresses.filter_map(|ip| ip.parse::<std::net::IpAddr>().ok().map(IpNet::from));
                let at = if (namespace, name) == ("default", "kubernetes") { 0 } else { self.services.len() };
                self.services.splice(at..at, addresses);
            }
            _ => {}
        }
    }

    /// The settings for the new cluster. Those that are unknown are missing, and so keep their defaults.
    pub(crate) fn settings(&self) -> BTreeMap<&'static str, String> {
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
        settings.extend(self.stated.clone());
        settings
    }
}
