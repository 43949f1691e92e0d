//! The name, the server and the credentials of this machine's node.

use crate::api::{self, Api};
use crate::record::Record;
use crate::{kubeconfigs, pod_network, programs, terminal, units};
use anyhow::{Context, Result, anyhow, bail};
use skep_configuration::settings::value::is_dns_name;
use skep_configuration::{Cluster, Node, Paths, Settings, files};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// Longest wait for the server.
pub const TIMEOUT: Duration = Duration::from_secs(300);
/// Longest wait for the node. On an emulated machine, the kernel takes minutes to verify the agent's eBPF programs.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(900);

/// A wait ends when a program has exited this often during it.
const EXITS: u32 = 4;

/// As [`api::wait`], but fails as soon as one of these units keeps exiting: a program that refuses a setting does so at each start.
fn wait_unless_failing<T>(
    what: &str,
    limit: Duration,
    needed: &[&str],
    mut poll: impl FnMut() -> Result<T, String>,
) -> Result<T> {
    let mut before = BTreeMap::new();
    let waited = api::wait(what, limit, || {
        poll().map(Ok).or_else(|why| {
            let failure = needed.iter().find_map(|unit| {
                let restarts = units::restarts(unit);
                (restarts >= *before.entry(unit).or_insert(restarts) + EXITS).then(|| units::trouble(unit))?
            });
            failure.map(|cause| Err(anyhow!(cause))).ok_or(why)
        })
    });
    waited.map_err(|late| anyhow!("{late} (see `journalctl -u 'skep-*'`)"))?
}

/// Waits until this machine's own server is ready, and returns an administrator's client for it.
pub fn await_server(paths: &Paths) -> Result<Api> {
    wait_unless_failing("the server", TIMEOUT, &[units::SERVER], || {
        let api = api::administrator(paths).map_err(|_| "it has not written its certificates yet".to_owned());
        match api {
            Ok(api) if api.ready() => Ok(api),
            api => Err(units::trouble(units::SERVER)
                // The others may not reach this server, or not accept it yet.
                .or_else(|| paths.joining().exists().then(|| units::last_warning(units::SERVER)).flatten())
                .or(api.err())
                .unwrap_or_else(|| "it is starting".to_owned())),
        }
    })
}

/// Waits until a node is Ready, or [lacks only its plugin](pod_network::lacks_plugin). Returns whether it is Ready.
pub fn wait_for_node(api: &Api, name: &str, settings: &Settings) -> Result<bool> {
    wait_unless_failing(&format!("node {name}"), NODE_TIMEOUT, units::OF_WORKER, || {
        let why = match api.node(name) {
            Ok(node) => match api::readiness(&node) {
                Ok(()) => return Ok(true),
                Err(why) if pod_network::lacks_plugin(&why, settings) => return Ok(false),
                Err(why) => why,
            },
            Err(refusal) if refusal.code == 404 => "its agent has not registered it yet".to_owned(),
            Err(refusal) => refusal.message,
        };
        Err([units::CONTAINERD, units::AGENT].into_iter().find_map(units::trouble).unwrap_or(why))
    })
}

/// Waits until a node [has started](pod_network::has_started), and says what Skep leaves to a plugin. Returns whether the node is Ready.
pub fn await_node(api: &Api, name: &str, cluster: &Cluster, settings: &Settings) -> Result<bool> {
    let is_ready = wait_for_node(api, name, settings)?;
    if let Some(limitation) = settings.network_mode()?.limitation() {
        terminal::report("warning", limitation);
    }
    if !is_ready {
        let advice = pod_network::advice(cluster, settings);
        terminal::report(
            "warning",
            &format!(
                "node {name} is NotReady until a CNI plugin runs on it: unless the cluster has one, {advice}"
            ),
        );
    }
    Ok(is_ready)
}

/// The host name, in lowercase.
pub fn host_name() -> Result<String> {
    Ok(nix::unistd::gethostname().context("cannot read the host name")?.to_string_lossy().to_lowercase())
}

/// The name of this machine's node. One that exists, with the record `before`, keeps its name when the host name changes.
pub fn node_name(settings: &Settings, before: Option<&Record>) -> Result<String> {
    let former = before.map(|record| record.node.name.clone());
    let name = match settings.text("node-name").or_else(|| former.clone()) {
        Some(name) => name,
        None => host_name()?,
    };
    if former.is_some_and(|former| former == name) {
        return Ok(name);
    }
    // The node gets it as a label, too.
    if !is_dns_name(&name) || name.len() > 63 {
        bail!(
            "{name:?} is not a valid node name, which has at most 63 lowercase letters, digits, `-` and `.`: set one with --node-name"
        );
    }
    // Some distributions call every machine localhost.localdomain.
    if name.split('.').next() == Some("localhost") {
        bail!(
            "the host name is {name}, which other machines may have too: set a name with --node-name, or with `hostnamectl hostname`"
        );
    }
    Ok(name)
}

/// The URL at which nodes reach the server.
pub fn server_url(settings: &Settings, node: &Node) -> Result<String> {
    let address = settings.text("advertise-address").map(|text| text.parse::<IpAddr>()).transpose()?;
    let address = address.or(node.ips.first().copied()).context("the node has no address")?;
    let port = settings.port("secure-port");
    Ok(format!("https://{}", std::net::SocketAddr::new(address, port)))
}

/// Issues the credentials of this machine's own node, unless it has valid ones.
pub fn issue_credentials(paths: &Paths, record: &Record) -> Result<()> {
    let out = paths.node().credentials;
    if kubeconfigs::is_valid(&out.join("kubeconfig")) {
        return Ok(());
    }
    let (ips, out) = (record.node.ip_list(), out.display().to_string());
    let arguments =
        ["--node-name", &record.node.name, "--node-ip", &ips, "--server", &record.server, "--out", &out];
    let failure = "the server cannot issue the node's credentials";
    programs::server(paths, "node-credentials", &arguments, failure).map(drop)
}

/// Links `/etc/kubernetes/admin.conf` to the administrator's kubeconfig. A copy would become outdated, because the server
/// renews that file while it runs.
pub fn link_admin(paths: &Paths) -> Result<()> {
    let (file, link) = (paths.server_admin(), paths.admin());
    if std::fs::read_link(&link).is_ok_and(|to| to == file) {
        return Ok(());
    }
    files::link(&link, &file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Role;

    #[test]
    fn an_existing_node_keeps_its_name_and_new_ones_need_a_valid_one() {
        let mut settings = Settings::default();
        let cluster = Cluster::from_settings(&settings).unwrap();
        let record = |name: &str| {
            let node = Node { name: name.into(), ips: vec!["192.0.2.1".parse().unwrap()] };
            Record::new(Role::Worker, node, "https://192.0.2.2:6443".into(), cluster.clone())
        };
        assert_eq!(node_name(&settings, Some(&record("before"))).unwrap(), "before");
        settings.set("node-name", ["localhost.localdomain"]).unwrap();
        let error = node_name(&settings, Some(&record("before"))).unwrap_err().to_string();
        assert!(error.contains("other machines may have too"), "{error}");
        settings.set("node-name", [format!("a.{}", "long.".repeat(13))]).unwrap();
        let error = node_name(&settings, None).unwrap_err().to_string();
        assert!(error.contains("at most 63"), "{error}");
        settings.set("node-name", ["localhost.localdomain"]).unwrap();
        let existing = record("localhost.localdomain");
        assert_eq!(node_name(&settings, Some(&existing)).unwrap(), "localhost.localdomain");
    }

    #[test]
    fn nodes_reach_the_server_at_the_advertised_address_or_that_of_its_node() {
        let node = Node { name: "a".into(), ips: vec!["192.0.2.1".parse().unwrap()] };
        let mut settings = Settings::default();
        for (address, host) in [("192.0.2.7", "192.0.2.7"), ("0.0.0.0", "192.0.2.1")] {
            settings.set("advertise-address", [address]).unwrap();
            assert_eq!(server_url(&settings, &node).unwrap(), format!("https://{host}:6443"));
        }
    }

    #[test]
    fn admin_conf_follows_renewed_credentials() {
        let dir = std::env::temp_dir().join(format!("skep-admin-{}", std::process::id()));
        let paths = Paths::below(&dir);
        files::replace(&paths.server_admin(), b"first", 0o600).unwrap();
        files::replace(&paths.admin(), b"a copy of an older version", 0o600).unwrap();
        link_admin(&paths).unwrap();
        link_admin(&paths).unwrap();
        files::replace(&paths.server_admin(), b"renewed", 0o600).unwrap();
        assert_eq!(std::fs::read(paths.admin()).unwrap(), b"renewed");
        std::fs::remove_dir_all(dir).unwrap();
    }
}
