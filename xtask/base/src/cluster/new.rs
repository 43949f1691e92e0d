//! Chooses the name, ports and address ranges of a new cluster, so that several clusters can run on one machine.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use skep_testing::port::is_free;

use super::config::{Config, Ipv6};
use super::lan::Lan;
use super::record;
use crate::kernel;

/// Most clusters that can be created on one machine.
const MAX_CLUSTERS: u8 = 16;
/// Exists while Skep is installed on this machine and runs. That cluster has the default address ranges.
const INSTALLED: &str = "/run/skep/containerd.sock";

/// Chooses and [records](record::create) a new cluster that shares no name, address range or port with others on this machine. `nodes` has
/// the number of nodes in network namespaces and of their networks; without it, the machine itself is the only node. `adjust` adds the
/// caller's settings. Ports that are in use are then replaced by the next free ones, which are printed.
///
/// # Errors
/// When `port`, which the user chose for the API server, is in use, when there are too many clusters, and as [`record::create`].
pub fn cluster(
    dir: &Path,
    name: &str,
    nodes: Option<(u8, u8)>,
    port: Option<u16>,
    adjust: impl FnOnce(Config) -> Result<Config>,
) -> Result<Config> {
    record::create(|others| {
        let mut config = adjust(plan(dir, name, nodes, others)?)?;
        if let Some(port) = port {
            ensure_available(port)?;
            config.secure_port = port;
        }
        // The user may choose the port of a cluster in another network namespace.
        let reserved = reserved_ports(others);
        let is_usable = |one: u16| port == Some(one) || (!reserved.contains(&one) && is_free(one));
        for change in replace_used_ports(&mut config, is_usable)? {
            eprintln!("{change}");
        }
        Ok(config)
    })
}

/// Checks the port that the user chose for the API server.
pub(crate) fn ensure_available(port: u16) -> Result<()> {
    ensure!(is_free(port), "--port {port}: another program listens on it; choose another port");
    Ok(())
}

/// A cluster with a name and address ranges that none of the `others` has. Nothing is reserved.
pub fn plan(dir: &Path, name: &str, nodes: Option<(u8, u8)>, others: &[Config]) -> Result<Config> {
    let default = Config::new(dir)?;
    let mut others = others.to_vec();
    if Path::new(INSTALLED).exists() {
        others.push(default.clone());
    }
    let is_taken = |one: &Config| one.run_dir().exists() || one.pins().exists() || overlaps(one, &others);
    let mut candidates = (0..MAX_CLUSTERS).map(|number| numbered(&default, name, number));
    let config = candidates.find(|one| !is_taken(one)).with_context(|| {
        format!("there are {MAX_CLUSTERS} clusters on this machine: remove one with `cargo xtask down`")
    })?;
    let Some((agents, networks)) = nodes else { return Ok(config) };
    config.with_agents(agents, Lan::free(networks, &others)?, networks)
}

/// All clusters that were recorded since the last reboot, in any network namespace, and that were not removed.
#[must_use]
pub fn running() -> Vec<Config> {
    let runs = kernel::subdirectories(Path::new("/run/skep"));
    runs.iter().filter_map(|run| Config::load(run).ok().flatten()).collect()
}

/// Checks that a directory without a cluster has no files and is no mount point, because [`super::down`] removes it with all that it
/// contains.
///
/// # Errors
/// When it is in use, with the remedy.
pub fn ensure_empty(dir: &Path) -> Result<()> {
    let is_empty =
        |entry: fs::DirEntry| fs::read_dir(entry.path()).is_ok_and(|mut entries| entries.next().is_none());
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    ensure!(
        kernel::mounts_below(dir).is_empty() && entries.all(is_empty),
        "`cargo xtask down` removes a cluster's directory, and {} has other files or is a mount point: choose a new directory with \
         --dir, or remove the files if you do not need them",
        dir.display()
    );
    Ok(())
}

/// The cluster with the name and address ranges for this number. Number 0 has the default ones, each other number different ones.
pub(super) fn numbered(default: &Config, name: &str, number: u8) -> Config {
    if number == 0 {
        return Config { name: name.to_owned(), ..default.clone() };
    }
    let (pods, services) = (224 + u16::from(number), 80 + u16::from(number));
    let ipv6 = default.ipv6.as_ref().map(|_| Ipv6 {
        cluster_cidr: format!("fd00:10:{pods}::/56"),
        service_cidr: format!("fd00:10:{services}::/112"),
    });
    Config {
        // Short enough for the name of an interface.
        name: format!("{name:.8}-{}", number + 1),
        cluster_cidr: format!("10.{pods}.0.0/16"),
        service_cidr: format!("10.{services}.0.0/16"),
        ipv6,
        ..default.clone()
    }
}

pub(super) fn overlaps(config: &Config, others: &[Config]) -> bool {
    others
        .iter()
        .any(|other| other.cluster_cidr == config.cluster_cidr || other.service_cidr == config.service_cidr)
}

/// The ports that a cluster uses on the machine, each after its owner.
fn ports(config: &mut Config) -> Vec<(&'static str, &mut u16)> {
    let mut ports = vec![("the API server", &mut config.secure_port)];
    if config.servers > 1 {
        ports.push(("the store", &mut config.peer_port));
    }
    // Nodes in network namespaces share no ports with the machine.
    if config.lan.is_none() {
        ports.push(("the DNS server", &mut config.dns_port));
        for node in &mut config.nodes {
            ports.push(("the agent", &mut node.agent_port));
            ports.push(("the agent's health check", &mut node.healthz_port));
            ports.push(("the DNS server's health check", &mut node.dns_http_port));
            ports.push(("the Service proxy's health check", &mut node.proxy_healthz_port));
        }
    }
    ports
}

/// The ports of these clusters, whose processes may not listen yet.
fn reserved_ports(clusters: &[Config]) -> BTreeSet<u16> {
    let mut clusters = clusters.to_vec();
    clusters.iter_mut().flat_map(ports).map(|(_, port)| *port).collect()
}

/// Replaces ports that are in use, or used twice, by the next free ones; returns a sentence about each.
fn replace_used_ports(config: &mut Config, is_free: impl Fn(u16) -> bool) -> Result<Vec<String>> {
    let ports = ports(config);
    let preferred: BTreeSet<u16> = ports.iter().map(|(_, port)| **port).collect();
    let mut chosen = BTreeSet::new();
    let mut changes = Vec::new();
    for (owner, port) in ports {
        if !chosen.contains(port) && is_free(*port) {
            chosen.insert(*port);
            continue;
        }
        let mut next = (*port..=u16::MAX).skip(1);
        let free = next
            .find(|one| !preferred.contains(one) && !chosen.contains(one) && is_free(*one))
            .with_context(|| {
                format!("port {port} and all after it are in use: end a program that uses one")
            })?;
        chosen.insert(free);
        changes.push(format!("port {port} is in use; {owner} gets {free}"));
        *port = free;
    }
    Ok(changes)
}

/// Checks that the API server's port of an existing cluster is free.
///
/// # Errors
/// When another program listens on it, with the remedy.
pub fn ensure_free(port: u16) -> Result<()> {
    ensure!(
        is_free(port),
        "another program listens on port {port} of this cluster: stop that program (`ss -ltnp sport = :{port}` shows it), or start a new cluster in another directory with --dir"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> Config {
        Config::new(Path::new("/a")).unwrap()
    }

    #[test]
    fn clusters_on_one_machine_share_no_name_or_address_range() {
        let all: Vec<Config> =
            (0..MAX_CLUSTERS).map(|number| numbered(&config(), "conformance", number)).collect();
        assert_eq!((all[0].name.as_str(), all[1].name.as_str()), ("conformance", "conforma-2"));
        for (number, one) in all.iter().enumerate() {
            assert!(!overlaps(one, &all[..number]), "{one:?}");
            assert!(one.name.len() <= 11 && all[..number].iter().all(|other| other.name != one.name));
            let used = [one.clone()];
            assert!(overlaps(&numbered(&config(), "skep", number as u8), &used));
        }
    }

    #[test]
    fn a_directory_with_files_gets_no_cluster() {
        let dir = std::env::temp_dir().join(format!("skep-xtask-empty-{}", std::process::id()));
        ensure_empty(&dir).unwrap();
        // An interrupted start may have left these.
        fs::create_dir_all(dir.join("logs")).unwrap();
        ensure_empty(&dir).unwrap();
        fs::write(dir.join("logs/mine"), "").unwrap();
        assert!(ensure_empty(&dir).unwrap_err().to_string().contains("--dir"));
        fs::rename(dir.join("logs/mine"), dir.join("mine")).unwrap();
        assert!(ensure_empty(&dir).is_err());
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn recorded_clusters_reserve_their_ports_on_the_machine() {
        let nodes = config().with_agents(1, "10.245.7.0/24".parse().unwrap(), 1).unwrap();
        let mut servers = nodes.clone().with_servers(3).unwrap();
        assert_eq!(reserved_ports(&[config()]), BTreeSet::from([6443, 9153, 10053, 10248, 10250, 10256]));
        assert_eq!(reserved_ports(&[nodes]), BTreeSet::from([6443]));
        let reserved = reserved_ports(std::slice::from_ref(&servers));
        replace_used_ports(&mut servers, |port| !reserved.contains(&port)).unwrap();
        assert_eq!((servers.secure_port, servers.peer_port), (6445, 6446));
    }

    #[test]
    fn used_ports_are_replaced_by_the_next_free_ones() {
        let mut one = config();
        assert_eq!(replace_used_ports(&mut one, |_| true).unwrap(), Vec::<String>::new());
        assert_eq!(one, config());
        // A cluster beside one with the default ports.
        let used = [6443, 6444, 10053, 10250, 10248, 9153, 10256];
        let changes = replace_used_ports(&mut one, |port| !used.contains(&port)).unwrap();
        assert_eq!(changes.len(), 6, "{changes:?}");
        assert_eq!(changes[0], "port 6443 is in use; the API server gets 6445");
        let node = &one.nodes[0];
        let ports = [one.secure_port, one.dns_port, node.agent_port, node.healthz_port, node.dns_http_port];
        assert_eq!(ports, [6445, 10054, 10251, 10249, 9154]);
        assert_eq!(node.proxy_healthz_port, 10257);
        assert!(replace_used_ports(&mut one, |_| false).is_err());
    }

    #[test]
    fn port_of_the_user_is_not_used_twice() {
        let mut one = Config { secure_port: 10250, ..config() };
        assert_eq!(replace_used_ports(&mut one, |_| true).unwrap().len(), 1);
        assert_eq!((one.secure_port, one.nodes[0].agent_port), (10250, 10251));
    }

    #[test]
    fn ports_of_nodes_in_namespaces_are_always_free() {
        let mut one = config().with_agents(2, "10.245.7.0/24".parse().unwrap(), 1).unwrap();
        let nodes = one.nodes.clone();
        let changes = replace_used_ports(&mut one, |port| port == 6500).unwrap();
        assert_eq!(changes, ["port 6443 is in use; the API server gets 6500"]);
        assert_eq!(one.nodes, nodes);
    }
}
