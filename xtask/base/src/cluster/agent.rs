//! Command line and credentials of a node's agent.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use super::config::{Config, Node};
use super::daemons;
use crate::layout::Layout;
use crate::run::{captured, command};

/// Thresholds for evictions in clusters on a developer's machine. Shares of a large disk that is rather full would keep pods away
/// although there is enough space.
pub const EVICTION_HARD: &str =
    "memory.available<100Mi,nodefs.available<1Gi,nodefs.inodesFree<1%,imagefs.available<1Gi";

/// The directory of a node's credentials; creates them if they are missing.
///
/// # Errors
/// When the server's certificate authority does not exist.
pub fn credentials(config: &Config, node: &Node, layout: &Layout) -> Result<PathBuf> {
    let credentials = config.node_dir(node).join("credentials");
    let all = ["kubeconfig", "dns.kubeconfig"];
    if !all.iter().all(|name| credentials.join(name).exists()) {
        let mut issue = command(layout.bin().join("skep-server"));
        issue.arg("node-credentials").arg("--data-dir").arg(config.server_data());
        issue.args(["--node-name", &node.name, "--node-ip", &node.ip_list()]);
        issue.args(["--server", &config.server_url()]).arg("--out").arg(&credentials);
        captured(&mut issue)?;
    }
    Ok(credentials)
}

/// The command line of a node's agent.
///
/// # Errors
/// When the credentials or a directory cannot be created.
pub fn command_line(config: &Config, node: &Node, layout: &Layout) -> Result<Command> {
    credentials(config, node, layout)?;
    let files = daemons::files(config, node, layout)?;
    fs::create_dir_all(&files.agent_data)?;
    let mut settings = node.settings()?;
    settings.extend(config.hardening_settings()?);
    for (setting, folder) in [("local-volumes-dir", "volumes"), ("pod-manifest-path", "manifests")] {
        settings.set(setting, [config.node_dir(node).join(folder).display().to_string()])?;
    }
    let mut agent = command(layout.bin().join("skep-agent"));
    agent.args(skep_configuration::commands::agent(&config.facts()?, &node.identity(), &files, &settings));
    if !config.agent_args.iter().any(|argument| argument.starts_with("--eviction-hard")) {
        agent.arg(format!("--eviction-hard={EVICTION_HARD}"));
    }
    agent.args(&config.agent_args);
    Ok(agent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prereq::EVICTION_GIB;

    #[test]
    fn nodes_evict_at_the_free_space_that_is_checked_before_their_start() {
        assert!(EVICTION_HARD.contains(&format!("nodefs.available<{EVICTION_GIB}Gi,")));
    }
}
