//! The groups of the suite's tests, and what each needs of the cluster and the machine.

use std::fs;

use anyhow::{Result, ensure};
use clap::ValueEnum;

/// Tests that are run and recorded together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Group {
    /// The conformance tests.
    #[default]
    Conformance,
    /// The tests of network policies, which are not part of conformance. Three need SCTP in the kernel: `--skip SCTPConnectivity`
    /// leaves them out.
    NetworkPolicy,
    /// The tests that every node should pass, `[NodeConformance]`.
    Node,
    /// The tests of volumes with the drivers `csi-hostpath` and `local`, on one node.
    Storage,
}

impl Group {
    /// All groups.
    pub const ALL: [Self; 4] = [Self::Conformance, Self::NetworkPolicy, Self::Node, Self::Storage];

    /// A regular expression that matches a part of the names of its tests, and of no others.
    #[must_use]
    pub const fn mark(self) -> &'static str {
        match self {
            Self::Conformance => r"\[Conformance\]",
            Self::NetworkPolicy => r"\[sig-network\] Netpol",
            Self::Node => r"\[NodeConformance\]",
            Self::Storage => r"\[Driver: (?:csi-hostpath|local)\]",
        }
    }

    /// Whether its tests belong to more than one special interest group.
    #[must_use]
    pub const fn has_several_sigs(self) -> bool {
        matches!(self, Self::Conformance | Self::Node)
    }

    /// The number of nodes of its cluster.
    ///
    /// # Errors
    /// When its tests cannot run on the `requested` number.
    pub fn nodes(self, requested: Option<u8>) -> Result<u8> {
        if self != Self::Storage {
            return Ok(requested.unwrap_or(2));
        }
        ensure!(
            requested.is_none_or(|nodes| nodes == 1),
            "--group storage needs one node, because the suite expects the agent's directory at the same path on all: omit --agents"
        );
        Ok(1)
    }

    /// Checks that its tests find their node's files where they look for them.
    ///
    /// # Errors
    /// When they would create and mount volumes outside of this process's mount namespace.
    pub fn machine_ready(self) -> Result<()> {
        let mounts = |process: &str| fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
        ensure!(
            self != Self::Storage || mounts("1") == mounts("self"),
            "the tests of --group storage mount volumes in the namespace of process 1, which is not that of this process: \
             run the command in a shell that was started with `unshare --pid --fork --mount-proc`"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_tests_get_one_node_only() {
        assert_eq!(Group::Storage.nodes(None).unwrap(), 1);
        assert_eq!(Group::Storage.nodes(Some(1)).unwrap(), 1);
        assert!(Group::Storage.nodes(Some(2)).unwrap_err().to_string().ends_with("omit --agents"));
        assert_eq!(Group::Node.nodes(None).unwrap(), 2);
        assert_eq!(Group::NetworkPolicy.nodes(Some(3)).unwrap(), 3);
    }
}
