//! Firewall rules on the nodes of both clusters.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::Part;
use super::clusters::Cluster;
use crate::cluster::program::on_node;
use crate::proc::until;
use crate::run::{captured, command};

/// Time limit for the agents to choose their path. Rules that were removed count for up to 20 s.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The rules of the hosts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rules {
    None,
    /// Masquerading for another range, as libvirt, Podman and VPNs set it up.
    ForOthers,
    /// That, and a stateful filter for all forwarded packets, as firewalld has.
    ForPods,
}

impl Rules {
    pub(super) const ALL: [Self; 3] = [Self::None, Self::ForOthers, Self::ForPods];

    pub(super) fn of(part: Part) -> Self {
        match part {
            Part::OtherRules => Self::ForOthers,
            Part::PodRules => Self::ForPods,
            _ => Self::None,
        }
    }

    /// Replaces the rules on all nodes, and waits until Skep's agents have chosen the path for them.
    pub(super) fn apply(self, skep: &Cluster, kubernetes: &Cluster) -> Result<()> {
        let nat = "chain nat { type nat hook postrouting priority 100; ip saddr 172.17.0.0/16 masquerade; };";
        let filter = "chain filter { type filter hook forward priority 0; ct state invalid drop; };";
        let (chains, reason) = match self {
            Self::None => (String::new(), "no rule"),
            Self::ForOthers => (nat.to_owned(), "only between pods"),
            Self::ForPods => (format!("{nat} {filter}"), "chain filter"),
        };
        let mut nft = command("nft");
        nft.arg(format!("add table ip host; delete table ip host; table ip host {{ {chains} }}"));
        for config in [&skep.config, &kubernetes.config] {
            config.nodes.iter().try_for_each(|node| captured(&mut on_node(config, node, &nft)).map(drop))?;
        }
        let has_chosen =
            || skep.config.nodes.iter().all(|node| skep.routing_reason(&node.name).contains(reason));
        ensure!(until(TIMEOUT, has_chosen), "the agents' reason for their host routing lacks {reason:?}");
        Ok(())
    }
}
