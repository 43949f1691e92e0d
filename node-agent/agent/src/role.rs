//! What the agent does on its node, and the flags that matter only beside a kubelet.

use crate::addresses::Ranges;
use skep_dataplane::{Ipv4Cidr, Ipv6Cidr};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

/// The agent's part on its node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Role {
    /// Everything: run the pods, with their network and Services.
    #[default]
    Node,
    /// Beside a kubelet: the network of pods (CNI) and Services.
    Network,
    /// Beside a kubelet and another CNI plugin: Services, as a replacement of kube-proxy.
    Services,
}

/// Flags of the role.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct RoleFlags {
    /// Role: node (runs the node's pods), network (pod network and Services beside a kubelet) or services (Services beside a kubelet and
    /// another CNI plugin, in place of kube-proxy).
    #[arg(long, value_enum, default_value_t)]
    pub(crate) role: Role,
    /// With the roles network and services: address for metrics, readiness and "kubectl skep status", over HTTP.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:10246")]
    pub(crate) metrics_bind_address: SocketAddr,
    /// With the roles network and services: file with a token that requests to --metrics-bind-address must have, except for /readyz;
    /// read for each request. Default: no token is needed.
    #[arg(long, value_name = "FILE")]
    pub(crate) metrics_token_file: Option<PathBuf>,
    /// With the roles network and services: the DaemonSet that runs the agent. When it has been deleted, the agent removes everything
    /// that it created on the node before it exits.
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub(crate) daemonset: Option<DaemonSet>,
    /// With the roles network and services: remove everything that an agent created on the node, and exit.
    #[arg(long)]
    pub(crate) remove: bool,
}

/// Namespace and name of a DaemonSet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DaemonSet {
    /// Its namespace.
    pub(crate) namespace: String,
    /// Its name.
    pub(crate) name: String,
}

impl FromStr for DaemonSet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('/') {
            Some((namespace, name)) if !namespace.is_empty() && !name.is_empty() && !name.contains('/') => {
                Ok(Self { namespace: namespace.to_owned(), name: name.to_owned() })
            }
            _ => Err("use a namespace and a name, such as kube-system/skep".to_owned()),
        }
    }
}

/// Pod CIDR ranges for the dataplane when the pods are in another plugin's network: the unspecified addresses, which no pod has. That
/// plugin makes the routes, and decides which traffic of pods leaves with SNAT.
pub(crate) fn empty_pod_ranges(services: Ranges) -> Ranges {
    Ranges {
        v4: Ipv4Cidr { addr: Ipv4Addr::UNSPECIFIED, prefix: 32 },
        v6: services.v6.map(|_| Ipv6Cidr { addr: Ipv6Addr::UNSPECIFIED, prefix: 128 }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_daemonset_flag_is_rejected() {
        let found: DaemonSet = "kube-system/skep".parse().unwrap();
        assert_eq!((found.namespace.as_str(), found.name.as_str()), ("kube-system", "skep"));
        for bad in ["", "skep", "/skep", "kube-system/", "a/b/c"] {
            assert!(bad.parse::<DaemonSet>().unwrap_err().contains("kube-system/skep"), "{bad}");
        }
    }
}
