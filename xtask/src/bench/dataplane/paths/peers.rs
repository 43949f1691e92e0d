//! The networks that Skep's is compared with.

use std::path::Path;

use anyhow::Result;
use clap::ValueEnum;

use crate::cluster::{Config, containerd};
use crate::kubernetes::cilium::{self, Cilium};
use crate::kubernetes::k3s::{self, K3s};
use crate::kubernetes::{self, Cluster};
use crate::layout::Layout;

/// A network of pods with a proxy of Services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(in crate::bench::dataplane) enum Peer {
    /// Cilium with the defaults of its chart: VXLAN, beside kube-proxy.
    Cilium,
    /// Cilium with the settings that its tuning guide recommends.
    CiliumTuned,
    /// k3s with Flannel.
    K3s,
    /// kube-proxy with nftables, and the CNI plugin `ptp`.
    KubeProxy,
}

impl Peer {
    /// The peers that are named, or else those whose programs are in a folder. kube-proxy is the last one, because only its nodes get
    /// firewall rules.
    pub(super) fn selected(named: &[Self], programs: &Path) -> Vec<Self> {
        let is_selected = |peer: &Self| match peer {
            _ if !named.is_empty() => named.contains(peer),
            Self::Cilium | Self::CiliumTuned => programs.join(cilium::AGENT).exists(),
            Self::K3s => programs.join(k3s::PROGRAM).exists(),
            Self::KubeProxy => true,
        };
        Self::value_variants().iter().copied().filter(is_selected).collect()
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Cilium => "Cilium",
            Self::CiliumTuned => "tuned Cilium",
            Self::K3s => "k3s",
            Self::KubeProxy => "kube-proxy",
        }
    }

    /// The name of its cluster's directory.
    pub(super) fn folder(self) -> String {
        self.name().to_lowercase().replace(' ', "-")
    }

    /// Whether it uses a tunnel also between nodes of one network.
    pub(super) const fn always_tunnels(self) -> bool {
        matches!(self, Self::Cilium | Self::K3s)
    }

    /// Starts its cluster, which the caller removes.
    pub(super) fn start(self, layout: &Layout, programs: &Path, config: &Config) -> Result<()> {
        if self == Self::K3s {
            let k3s = K3s::find(programs, false)?;
            kubernetes::prepare(config)?;
            let api = k3s.start(config, layout)?;
            containerd::import_images(config, layout)?;
            return K3s::await_nodes(config, &api);
        }
        let cilium = (self != Self::KubeProxy)
            .then(|| Cilium::find(layout, programs, self == Self::CiliumTuned))
            .transpose()?;
        let cluster = Cluster::start(layout, programs, config.clone(), true)?;
        if let Some(cilium) = cilium {
            cilium.install(&cluster)?;
        } else {
            cluster.install_plugin()?;
            cluster.start_proxies()?;
        }
        cluster.await_nodes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_those_that_are_named_or_else_present() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Peer::selected(&[], dir.path()), [Peer::KubeProxy]);
        std::fs::write(dir.path().join("k3s"), "").unwrap();
        assert_eq!(Peer::selected(&[], dir.path()), [Peer::K3s, Peer::KubeProxy]);
        assert_eq!(
            Peer::selected(&[Peer::KubeProxy, Peer::Cilium], dir.path()),
            [Peer::Cilium, Peer::KubeProxy]
        );
    }
}
