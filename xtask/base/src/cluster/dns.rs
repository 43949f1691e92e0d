//! Command line and readiness of a node's DNS server.

use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use super::agent::credentials;
use super::config::{Config, Node};
use super::daemons;
use crate::kernel;
use crate::layout::Layout;
use crate::run::command;

/// The command line of a node's DNS server.
///
/// # Errors
/// When the credentials or a directory cannot be created.
pub fn command_line(config: &Config, node: &Node, layout: &Layout) -> Result<Command> {
    credentials(config, node, layout)?;
    let files = daemons::paths(config, node);
    fs::create_dir_all(&files.dns_data)?;
    let mut dns = command(layout.bin().join("skep-dns"));
    dns.args(skep_configuration::commands::dns(
        &config.facts()?,
        &node.identity(),
        &files,
        &node.settings()?,
    ));
    dns.args(&config.dns_args);
    Ok(dns)
}

/// Whether it is ready: it has read the cluster's objects.
pub fn ready(config: &Config, node: &Node) -> bool {
    let target = (Ipv4Addr::LOCALHOST, node.dns_http_port).into();
    let get = || skep_images::load::get(target, "/readyz", Duration::from_secs(1));
    let response = kernel::in_netns(config.netns(node).as_deref(), get);
    matches!(response, Ok(Ok(response)) if response.status == 200)
}
