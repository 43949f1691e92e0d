//! The CNI plugin `ptp` of the CNI project, with `host-local` for addresses and `portmap` for host ports.

use std::fs;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::cluster::{Config, Node, containerd};

/// Programs, which the package containernetworking-plugins has.
const PROGRAMS: [&str; 3] = ["ptp", "host-local", "portmap"];

/// Installs the plugin on a node, for pods in the range `pods`.
pub(super) fn install(config: &Config, node: &Node, pods: &str) -> Result<()> {
    let dir = config.node_dir(node).join("cni");
    let loopback = containerd::loopback_plugin().context("the CNI plugin `loopback` is missing")?;
    for name in PROGRAMS {
        let program = loopback.with_file_name(name);
        crate::file::copy(&program, &dir.join("bin").join(name))
            .context("install containernetworking-plugins")?;
    }
    let file = dir.join("net.d/10-ptp.conflist");
    fs::write(&file, network(pods).to_string()).with_context(|| format!("{}", file.display()))
}

fn network(pods: &str) -> Value {
    json!({
        "cniVersion": "1.0.0", "name": "ptp",
        "plugins": [
            {
                "type": "ptp", "ipMasq": false,
                "ipam": {
                    "type": "host-local",
                    "ranges": [[{"subnet": pods}]], "routes": [{"dst": "0.0.0.0/0"}],
                },
            },
            {"type": "portmap", "capabilities": {"portMappings": true}, "snat": true},
        ],
    })
}
