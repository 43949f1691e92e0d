//! Settings and paths for the command lines of a cluster's daemons. Installed machines use the same functions with other values.

use anyhow::Result;
use skep_configuration::api_address::{self, SOCKET};
use skep_configuration::{Cluster, NodeFiles, Settings, hardening};

use super::config::{Config, Node};
use super::program::cgroup_root;
use crate::layout::Layout;

impl Config {
    /// Settings that are the same for all daemons of the cluster.
    ///
    /// # Errors
    /// When the Service range is invalid.
    pub fn facts(&self) -> Result<Cluster> {
        Ok(Cluster { name: self.name.clone(), ..Cluster::from_settings(&self.server_settings()?)? })
    }

    /// The level of hardening, as far as a cluster without a registry can have it.
    ///
    /// # Errors
    /// When the level is invalid.
    pub fn hardening_settings(&self) -> Result<Settings> {
        let mut settings = Settings::default();
        if let Some(level) = &self.hardening {
            settings.set(hardening::KEY, [level])?;
        }
        if hardening::is_cis(&settings) {
            // Without AlwaysPullImages, since the images are imported.
            settings.set("enable-admission-plugins", ["EventRateLimit"])?;
        }
        Ok(settings)
    }

    /// The settings of its (first) server.
    ///
    /// # Errors
    /// When an address or a range is invalid.
    pub fn server_settings(&self) -> Result<Settings> {
        let mut settings = self.hardening_settings()?;
        settings.set("secure-port", [self.secure_port.to_string()])?;
        settings.set("advertise-address", [self.server_ip.to_string()])?;
        settings.set(api_address::KEY, self.api_address.map(|address| address.to_string()))?;
        settings.set("tls-san", ["127.0.0.1", "localhost"])?;
        settings.set("service-cluster-ip-range", [self.service_cidrs()])?;
        settings.set("cluster-cidr", [self.cluster_cidrs()])?;
        settings.set("cluster-dns-port", [self.dns_port.to_string()])?;
        if self.gateway {
            settings.set("gateway", ["true"])?;
            // Nodes in network namespaces get a pool.
            settings.set("load-balancer", [if self.lan.is_some() { "off" } else { "nodes" }])?;
        }
        Ok(settings)
    }
}

impl Node {
    /// Its name and addresses for command lines.
    #[must_use]
    pub fn identity(&self) -> skep_configuration::Node {
        skep_configuration::Node { name: self.name.clone(), ips: self.ips().collect() }
    }

    /// The settings of its daemons.
    ///
    /// # Errors
    /// When a port is invalid.
    pub fn settings(&self) -> Result<Settings> {
        let mut settings = Settings::default();
        settings.set("port", [self.agent_port.to_string()])?;
        settings.set("healthz-port", [self.healthz_port.to_string()])?;
        settings.set("proxy-healthz-port", [self.proxy_healthz_port.to_string()])?;
        settings.set("http-port", [self.dns_http_port.to_string()])?;
        Ok(settings)
    }
}

/// Files and directories of a node's daemons.
///
/// # Errors
/// When cgroup2 is not mounted.
pub fn files(config: &Config, node: &Node, layout: &Layout) -> Result<NodeFiles> {
    Ok(NodeFiles {
        bpf_object: Some(layout.bin().join("skep-ebpf.o")),
        cgroup_root: cgroup_root(config, node)?,
        ..paths(config, node)
    })
}

/// Like [`files`], but without the files that only the agent uses.
#[must_use]
pub fn paths(config: &Config, node: &Node) -> NodeFiles {
    let (dir, run) = (config.node_dir(node), config.node_run(node));
    NodeFiles {
        credentials: dir.join("credentials"),
        agent_data: config.agent_data(node),
        dns_data: config.dns_data(node),
        pod_logs: None,
        container_logs: None,
        images: Vec::new(),
        cni_conf: dir.join("cni/net.d"),
        cni_bin: dir.join("cni/bin"),
        cni_socket: config.cni_socket(node),
        containerd_root: dir.join("containerd"),
        containerd_state: run.join("containerd"),
        containerd_socket: config.containerd_socket(node),
        bpf_object: Some("skep-ebpf.o".into()),
        bpffs: "/sys/fs/bpf".into(),
        cgroup_root: None,
        server_socket: config.server_on(node).map(|server| config.server_dir(&server).join(SOCKET)),
        systemd_cgroup: false,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn agents_of_a_cluster_share_settings_but_no_files() {
        // Not `Config::new`, which depends on the machine's addresses.
        let cluster = Config {
            name: "a".into(),
            dir: "/a".into(),
            server_ip: Ipv4Addr::LOCALHOST,
            secure_port: 6443,
            cluster_cidr: "10.244.0.0/16".into(),
            service_cidr: "10.96.0.0/16".into(),
            ipv6: None,
            dns_port: 10053,
            lan: None,
            networks: 1,
            nodes: Vec::new(),
            agent_args: Vec::new(),
            hardening: None,
            gateway: false,
            pebble: false,
            crio: None,
            dns_args: Vec::new(),
            servers: 1,
            peer_port: 6444,
            api_address: None,
        };
        let cluster = cluster.with_agents(2, "10.245.7.0/24".parse().unwrap(), 1).unwrap();
        let of = |node: &Node| -> Vec<(String, String)> {
            let (facts, files) = (cluster.facts().unwrap(), paths(&cluster, node));
            let arguments = skep_configuration::commands::agent(
                &facts,
                &node.identity(),
                &files,
                &node.settings().unwrap(),
            );
            let words: Vec<String> =
                arguments.iter().map(|word| word.to_string_lossy().into_owned()).collect();
            words.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect()
        };
        let same: Vec<String> = of(&cluster.nodes[0])
            .into_iter()
            .filter(|flag| of(&cluster.nodes[1]).contains(flag))
            .map(|(name, _)| name)
            .collect();
        let shared = [
            "--bpffs",
            "--cluster-name",
            "--cluster-cidr",
            "--service-cluster-ip-range",
            "--cluster-domain",
            "--dns-http-address",
            "--cluster-dns",
            "--bpf-object",
            "--port",
            "--healthz-port",
            "--proxy-healthz-port",
        ];
        assert_eq!(same, shared);
        assert!(of(&cluster.nodes[1]).contains(&("--node-ip".to_owned(), cluster.nodes[1].ip_list())));
    }
}
