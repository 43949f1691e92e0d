//! Clusters on this machine: start, status and removal.

pub mod addresses;
pub mod agent;
pub mod config;
pub mod containerd;
pub mod crio;
pub mod daemons;
pub mod demo;
pub mod dns;
pub mod down;
pub mod join;
pub mod lan;
pub mod lock;
pub mod map;
pub mod new;
pub mod node_exec;
pub mod program;
pub mod record;
pub mod servers;
pub mod status;
pub mod traffic;
pub mod undo;
pub mod up;

pub use config::{Config, Node};
pub use servers::Server;

/// A daemon of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterProcess {
    /// File name of its program.
    pub program: &'static str,
    /// Its node; `None` for a server.
    pub node: Option<String>,
    /// Name of its pid file and log.
    pub name: String,
}

/// The cluster's daemons: the servers, then those of each node in the order of their start.
#[must_use]
pub fn processes(config: &Config) -> Vec<ClusterProcess> {
    let server = |server: Server| ClusterProcess { program: up::SERVER, node: None, name: server.name };
    let on = |node: &Node| {
        let node = node.clone();
        program::programs(config).map(move |program| ClusterProcess {
            program: program.name,
            node: Some(node.name.clone()),
            name: program::process_name(program.name, &node),
        })
    };
    config.all_servers().map(server).chain(config.nodes.iter().flat_map(on)).collect()
}

/// The cluster of a directory. If the directory of a running cluster was deleted, its configuration is read from `/run`.
///
/// # Errors
/// When a configuration exists but cannot be read.
pub fn find(dir: &std::path::Path) -> anyhow::Result<Option<Config>> {
    if let Some(config) = Config::load(dir)? {
        return Ok(Some(config));
    }
    let dir = std::path::absolute(dir)?;
    Ok(new::running().into_iter().find(|config| config.dir == dir))
}
