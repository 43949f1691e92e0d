//! Command lines of the daemons.

use crate::cluster::{Cluster, Node};
use crate::hardening;
use crate::paths::NodeFiles;
use crate::settings::{Daemon, KEYS, Scope, Settings};
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

/// The arguments of a program, without its name.
#[derive(Debug, Default, PartialEq, Eq)]
struct Arguments(Vec<OsString>);

impl Arguments {
    fn flag(&mut self, name: &str, value: impl Into<OsString>) -> &mut Self {
        self.0.extend([name.into(), value.into()]);
        self
    }

    fn settings(mut self, settings: &Settings, daemon: Daemon) -> Vec<OsString> {
        self.0.extend(settings.flags(daemon).into_iter().map(OsString::from));
        self.0
    }
}

/// The arguments of `skep-server`.
#[must_use]
pub fn server(data: &Path, settings: &Settings) -> Vec<OsString> {
    let mut arguments = Arguments::default();
    arguments.flag("--data-dir", data);
    for key in KEYS.iter().filter(|key| key.scope == Scope::Inherited) {
        if let Some(value) = settings.text(key.name) {
            arguments.flag(&format!("--joining-{}", key.name), value);
        }
    }
    let mut arguments = arguments.settings(&hardening::expand(settings, Some(data)), Daemon::Server);
    arguments.extend(settings.values("server-args").iter().map(OsString::from));
    arguments
}

/// The arguments of `skep-agent`.
#[must_use]
pub fn agent(cluster: &Cluster, node: &Node, files: &NodeFiles, settings: &Settings) -> Vec<OsString> {
    let credentials = |name: &str| files.credentials.join(name);
    let mut endpoint = OsString::from("unix://");
    endpoint.push(&files.containerd_socket);
    let mut arguments = Arguments::default();
    arguments
        .flag("--kubeconfig", credentials("kubeconfig"))
        .flag("--node-name", &node.name)
        .flag("--node-ip", node.ip_list())
        .flag("--data-dir", &files.agent_data)
        .flag("--container-runtime-endpoint", endpoint)
        .flag("--bpffs", &files.bpffs)
        .flag("--cluster-name", &cluster.name)
        .flag("--cluster-cidr", &cluster.cluster_cidr)
        .flag("--service-cluster-ip-range", &cluster.service_cluster_ip_range)
        .flag("--cluster-domain", &cluster.cluster_domain)
        .flag("--dns-http-address", dns_http_address(settings).to_string())
        .flag("--tls-cert-file", credentials("tls.crt"))
        .flag("--tls-private-key-file", credentials("tls.key"))
        .flag("--client-ca-file", credentials("ca.crt"))
        .flag("--cni-socket", &files.cni_socket)
        .flag("--cni-conf-dir", &files.cni_conf)
        .flag("--cni-bin-dir", &files.cni_bin);
    if files.systemd_cgroup {
        arguments.flag("--cgroup-driver", "systemd");
    }
    if !cluster.cluster_dns.is_empty() {
        arguments.flag("--cluster-dns", &cluster.cluster_dns);
    }
    let optional = [
        ("--bpf-object", &files.bpf_object),
        ("--cgroup-root", &files.cgroup_root),
        ("--api-address-socket", &files.server_socket),
        ("--pod-log-dir", &files.pod_logs),
        ("--container-log-link-dir", &files.container_logs),
    ];
    for (name, path) in optional {
        if let Some(path) = path {
            arguments.flag(name, path);
        }
    }
    for dir in &files.images {
        arguments.flag("--image-dir", dir);
    }
    arguments.settings(&hardening::expand(settings, None), Daemon::Agent)
}

/// Where the agent reaches the health and metrics of the DNS server on its machine.
fn dns_http_address(settings: &Settings) -> SocketAddr {
    let address = settings.text_or_default("http-address").parse();
    let address = match address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)) {
        // The server has all addresses of the machine.
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        address => address,
    };
    SocketAddr::new(address, settings.port("http-port"))
}

/// The arguments of `skep-dns`.
#[must_use]
pub fn dns(cluster: &Cluster, node: &Node, files: &NodeFiles, settings: &Settings) -> Vec<OsString> {
    let mut arguments = Arguments::default();
    arguments
        .flag("--kubeconfig", files.credentials.join("dns.kubeconfig"))
        .flag("--data-dir", &files.dns_data)
        .flag("--port", cluster.cluster_dns_port.to_string())
        .flag("--cluster-domain", &cluster.cluster_domain);
    for ip in &node.ips {
        arguments.flag("--bind-address", ip.to_string());
    }
    for range in cluster.cluster_cidr.split(',') {
        arguments.flag("--cluster-cidr", range.trim());
    }
    arguments.settings(settings, Daemon::Dns)
}

#[cfg(test)]
mod tests;
