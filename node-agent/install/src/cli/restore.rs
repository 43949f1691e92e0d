//! `skep init --from`: restores a snapshot, and gives this machine the settings and the name that the cluster expects.

use super::api::{self, Api};
use super::record::{Record, read_versioned};
use super::{init, programs, terminal, volumes};
use crate::{Paths, Settings, files};
use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::process::{Command, Stdio};

/// Version of the format of [`Restored`].
const FORMAT: u32 = 1;
/// The settings with which a snapshot is read.
const ACCESS: [&str; 6] = [
    "snapshot-key-file",
    "snapshot-s3-credentials-file",
    "snapshot-s3-endpoint",
    "snapshot-s3-region",
    "snapshot-s3-ca-file",
    "encryption-provider-config",
];
/// The settings of the cluster that this machine takes over unless it has them itself. The API address is not among them, since it
/// belongs to the former network.
const ADOPTED: [&str; 12] = [
    "acme-directory",
    "cluster-cidr",
    "cluster-dns",
    "cluster-dns-port",
    "cluster-domain",
    "encryption-provider-config",
    "gateway",
    "hardening",
    "load-balancer",
    "node-cidr-mask-size-ipv4",
    "node-cidr-mask-size-ipv6",
    "service-cluster-ip-range",
];

/// The cluster that was restored.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Restored {
    format: u32,
    /// The value of `--from`.
    source: String,
    settings: BTreeMap<String, String>,
    nodes: Vec<Node>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Node {
    name: String,
    is_server: bool,
    has_pod_cidr: bool,
}

/// Restores a snapshot, unless an earlier attempt with the same source has done so. Nothing is written if it cannot be read.
pub(super) fn restore(paths: &Paths, source: &str, flags: &Settings) -> Result<()> {
    match Restored::read(paths)? {
        Some(restored) if restored.source == source => return Ok(()),
        Some(restored) => bail!(
            "{} is restored here already: go on with `skep init`, or start again with `skep reset`",
            restored.source
        ),
        None if paths.is_container() => ensure!(
            Record::read(paths)?.is_none(),
            "this container has a cluster, which a snapshot does not replace: run a new container with `init --from`"
        ),
        None => ensure!(
            Record::read(paths)?.is_none(),
            "this machine is in a cluster, which a snapshot does not replace: leave it with `skep reset`, which keeps the data of volumes"
        ),
    }
    let mut settings = Settings::of_machine(paths)?;
    settings.extend(flags.clone());
    eprintln!("Restoring {source}");
    let mut server =
        Command::new(programs::find(paths, "skep-server").with_context(|| programs::missing("skep-server"))?);
    server.args(["snapshot", "restore", "--output=json", "--data-dir"]).arg(paths.data());
    server.args(ACCESS.iter().filter_map(|name| Some(format!("--{name}={}", settings.text(name)?))));
    server.envs(settings.text("https-proxy").map(|url| ("HTTPS_PROXY", url)));
    server.envs(settings.text("no-proxy").map(|hosts| ("NO_PROXY", hosts)));
    // Its progress and its error go to the terminal.
    let output = server
        .args(["--", source])
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run skep-server")?;
    ensure!(output.status.success(), "{source} was not restored, see above");
    let mut snapshot: Value =
        serde_json::from_slice(&output.stdout).context("skep-server is of another version than skep")?;
    let restored = Restored {
        format: FORMAT,
        source: source.to_owned(),
        ..serde_json::from_value(snapshot["cluster"].take())?
    };
    files::replace(&paths.restored(), &serde_json::to_vec_pretty(&restored)?, 0o600)?;
    let time = snapshot["time"].as_str().unwrap_or_default().replace('T', " ");
    eprintln!("The snapshot is from {time:.16} UTC, and has {} objects", snapshot["objects"]);
    Ok(())
}

impl Restored {
    /// The cluster that an unfinished `skep init --from` has restored.
    pub(super) fn read(paths: &Paths) -> Result<Option<Restored>> {
        read_versioned(&paths.restored(), FORMAT, "start again with `skep reset`")
    }

    /// Whether the cluster had a gateway, and so has addresses for it.
    pub(super) fn has_gateway(&self) -> bool {
        self.settings.get("gateway").is_some_and(|value| value == "true")
    }

    /// The settings that this machine gets from the cluster, given its own and its host name.
    ///
    /// # Errors
    /// If it has other address ranges than those from which objects have their addresses.
    pub(super) fn adopted(&self, own: &Settings, host: &str) -> Result<Settings> {
        let mut adopted = Settings::default();
        let has_pod_cidrs = self.nodes.iter().any(|node| node.has_pod_cidr);
        for (name, value) in self.settings.iter().filter(|(name, _)| ADOPTED.contains(&name.as_str())) {
            let is_fixed = name == "service-cluster-ip-range" || name == "cluster-cidr" && has_pod_cidrs;
            match own.text(name) {
                // An empty `cluster-dns` is no default.
                None if skep_settings::find(name).and_then(|key| key.default) == Some(value) => {}
                None => adopted.set(name, [value])?,
                Some(set) if is_fixed && set.replace(' ', "") != value.replace(' ', "") => {
                    bail!(
                        "{name} is {set} here, but {value} in the restored cluster: remove the setting or the flag, and repeat the command"
                    )
                }
                Some(_) => {}
            }
        }
        // Local volumes and the pods that use them are tied to the name of their node.
        let servers: Vec<&Node> =
            self.nodes.iter().filter(|node| node.is_server || self.nodes.len() == 1).collect();
        if let [only] = servers[..]
            && own.text("node-name").is_none()
            && self.nodes.iter().all(|node| node.name != host)
        {
            adopted.set("node-name", [&only.name])?;
        }
        Ok(adopted)
    }

    /// Waits until the Node object is that of this machine, and says what the cluster still lacks.
    pub(super) fn finish(&self, paths: &Paths, api: &Api, name: &str, settings: &Settings) -> Result<()> {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        api::wait(&format!("node {name}"), init::TIMEOUT, || {
            let node = api.get(&format!("/api/v1/nodes/{name}")).map_err(|refusal| refusal.message)?;
            let is_own = node["status"]["nodeInfo"]["bootID"] == boot.trim();
            if is_own { api::readiness(&node) } else { Err("its agent has not reported yet".to_owned()) }
        })?;
        let mut warnings = volumes::absent(paths, api, name);
        let others: Vec<&str> =
            self.nodes.iter().map(|node| node.name.as_str()).filter(|other| *other != name).collect();
        if !others.is_empty() {
            let more = if others.len() > 10 { " and others" } else { "" };
            warnings.push(format!(
                "the cluster also has the nodes {}{more}, for which pods with local volumes wait: join each under its name unless it \
                 connects by itself, or remove it with `kubectl delete node`",
                others[..others.len().min(10)].join(", ")
            ));
        }
        if settings.text("snapshot-interval").is_none() {
            warnings.push(
                "this machine makes no snapshots: set snapshot-interval, and snapshot-url or snapshot-dir"
                    .to_owned(),
            );
        }
        warnings.iter().for_each(|warning| terminal::report("warning", warning));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restored(nodes: &[(&str, bool)], has_pod_cidr: bool) -> Restored {
        let node = |(name, is_server): &(&str, bool)| Node {
            name: (*name).to_owned(),
            is_server: *is_server,
            has_pod_cidr,
        };
        let settings = [
            ("cluster-cidr", "10.42.0.0/16"),
            ("cluster-dns", ""),
            ("gateway", "true"),
            ("version", "1"),
            ("api-address", "192.0.2.9"),
        ];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        Restored { settings, nodes: nodes.iter().map(node).collect(), ..Restored::default() }
    }

    #[test]
    fn a_machine_takes_the_place_of_the_only_server() {
        let name = |nodes: &[(&str, bool)]| {
            restored(nodes, true).adopted(&Settings::default(), "new").unwrap().text("node-name")
        };
        assert_eq!(name(&[("lost", true), ("worker", false)]).as_deref(), Some("lost"));
        assert_eq!(name(&[("unlabelled", false)]).as_deref(), Some("unlabelled"));
        assert_eq!(
            [name(&[("a", true), ("b", true)]), name(&[("lost", true), ("new", false)]), name(&[])],
            [None, None, None]
        );
    }

    #[test]
    fn own_settings_stay_unless_addresses_in_use_depend_on_them() {
        let mut own = Settings::default();
        let adopted = restored(&[], false).adopted(&own, "").unwrap();
        let expected = [Some("10.42.0.0/16"), Some(""), Some("true"), None];
        assert_eq!(
            ["cluster-cidr", "cluster-dns", "gateway", "api-address"].map(|name| adopted.text(name)),
            expected.map(|value| value.map(str::to_owned))
        );
        own.set("cluster-cidr", ["10.1.0.0/16"]).unwrap();
        assert_eq!(
            restored(&[("imported", true)], false).adopted(&own, "").unwrap().text("cluster-cidr"),
            None
        );
        assert!(
            restored(&[("a", true)], true)
                .adopted(&own, "")
                .unwrap_err()
                .to_string()
                .contains("remove the setting")
        );
    }

    #[test]
    fn the_record_of_0_3_0_opens_whole() {
        let released = serde_json::json!({
            "format": 1, "source": "s3://backups/cluster", "settings": {"gateway": "true"},
            "nodes": [{"name": "one", "isServer": true, "hasPodCidr": true}],
        });
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("var/lib/skep");
        std::fs::create_dir_all(&data).unwrap();
        std::fs::write(data.join("restored.json"), released.to_string()).unwrap();
        assert_eq!(serde_json::json!(Restored::read(&Paths::below(dir.path())).unwrap()), released);
    }
}
