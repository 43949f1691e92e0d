//! `skep init --from`: restores a snapshot, and gives this machine the settings and the name that the cluster expects.

use crate::{snapshot, volumes};
use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_configuration::{Paths, Settings, files, hardening};
use skep_local_node::api::{self, Api};
use skep_local_node::pod_network::has_started;
use skep_local_node::record::{Record, read_versioned};
use skep_local_node::terminal;
use skep_settings::{KEYS, Scope};
use skep_views::{FromTree as _, PodDetails, Text};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

/// Version of the format of [`Restored`].
const FORMAT: u32 = 1;
/// Longest wait for the statuses of pods.
const POD_TIMEOUT: Duration = Duration::from_secs(60);
/// The only setting of a server whose file is in a snapshot.
const ENCRYPTION: &str = "encryption-provider-config";

skep_views::views! {
    /// What `skep-server restore` prints about a snapshot.
    struct Summary {
        /// The fields of [`Restored`] that come from the snapshot.
        cluster: Value = "cluster",
        time: Text = "time",
        objects: u64 = "objects",
    }
}

/// The cluster that was restored.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Restored {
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
pub fn restore(paths: &Paths, source: &str, flags: &Settings) -> Result<()> {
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
            "this machine is in a cluster, which a snapshot does not replace: leave it with `skep reset`, which keeps snapshots and volumes"
        ),
    }
    let mut settings = Settings::of_machine(paths)?;
    settings.extend(flags.clone());
    eprintln!("Restoring {source}");
    let mut server = snapshot::command(paths, "restore", &settings)?;
    let mark = begin(paths, source)?;
    // Its progress and its error go to the terminal.
    let output = server
        .args(["--output=json", "--", source])
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run skep-server")?;
    if !paths.store().exists() {
        let _ = std::fs::remove_file(&mark);
    }
    ensure!(output.status.success(), "{source} was not restored, see above");
    let snapshot =
        serde_json::from_slice(&output.stdout).context("skep-server is of another version than skep")?;
    let Summary { cluster, time, objects } = Summary::from_tree(&snapshot);
    let restored = Restored { format: FORMAT, source: source.to_owned(), ..serde_json::from_value(cluster)? };
    files::replace(&paths.restored(), &serde_json::to_vec_pretty(&restored)?, 0o600)?;
    let _ = std::fs::remove_file(mark);
    let time = time.replace('T', " ");
    eprintln!("The snapshot is from {time:.16} UTC, and has {objects} objects");
    Ok(())
}

/// Notes that a restore begins on a machine without data, and returns the file of that note. If an attempt was interrupted after it had
/// written the store, and no server has used that store, `skep-server` may replace it.
fn begin(paths: &Paths, source: &str) -> Result<PathBuf> {
    let [mark, format, keys, used] =
        ["restoring", "store/format", "pki", "initial-size"].map(|name| paths.data().join(name));
    if !format.exists() && !keys.exists() {
        files::private_dir(&paths.data())?;
        files::replace(&mark, source.as_bytes(), 0o600)?;
    } else if format.exists()
        && !used.exists()
        && std::fs::read(&mark).is_ok_and(|text| text == source.as_bytes())
    {
        // This is how the store marks an unfinished restore.
        std::fs::rename(format, paths.store().join("restore"))
            .context("cannot repeat the restore: start again with `skep reset`")?;
    }
    Ok(mark)
}

impl Restored {
    /// The cluster that an unfinished `skep init --from` has restored.
    pub fn read(paths: &Paths) -> Result<Option<Restored>> {
        read_versioned(&paths.restored(), FORMAT, "start again with `skep reset`")
    }

    /// Whether the cluster had a gateway, and so has addresses for it.
    pub fn has_gateway(&self) -> bool {
        self.settings.get("gateway").is_some_and(|value| value == "true")
    }

    /// A warning about the settings that the former servers had, and that a snapshot does not restore.
    fn lacking(&self, own: &Settings) -> Option<String> {
        let own = hardening::expand(own, None);
        let had = KEYS.iter().filter(|key| {
            let former = self.settings.get(key.name);
            key.scope == Scope::Alike && former.is_some_and(|value| value != key.default.unwrap_or_default())
        });
        let is_lacking = |name: &&str| own.text(name).is_none() && !own.has_server_argument(name);
        let names = had.map(|key| key.name).filter(is_lacking).collect::<Vec<_>>().join(", ");
        (!names.is_empty()).then(|| {
            format!("the former servers also had {names}: set what you still need in /etc/skep/config.yaml, and restart the server")
        })
    }

    /// The settings that this machine gets from the cluster, given its own and its host name.
    ///
    /// # Errors
    /// If it has other address ranges than those from which objects have their addresses.
    pub fn adopted(&self, own: &Settings, host: &str) -> Result<Settings> {
        let mut adopted = Settings::default();
        let has_pod_cidrs = self.nodes.iter().any(|node| node.has_pod_cidr);
        let mut level = Settings::default();
        level.set(hardening::KEY, own.text(hardening::KEY).or(self.settings.get(hardening::KEY).cloned()))?;
        let implied = hardening::expand(&level, None);
        for key in KEYS.iter().filter(|key| key.scope.is_stored() || key.name == ENCRYPTION) {
            let (name, Some(value)) = (key.name, self.settings.get(key.name)) else { continue };
            let is_fixed = name == "service-cluster-ip-range" || name == "cluster-cidr" && has_pod_cidrs;
            match own.text(name) {
                // An empty `cluster-dns` is no default.
                None if implied.text(name).as_deref().or(key.default) == Some(value)
                    && name != hardening::KEY => {}
                None if own.has_server_argument(name) => {}
                None if value.is_empty() && key.kind.takes_several() => adopted.set(name, None::<String>)?,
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

    /// Waits until this machine's agent has replaced the snapshot's statuses, and says what the cluster still lacks.
    pub fn finish(&self, paths: &Paths, api: &Api, name: &str, settings: &Settings) -> Result<()> {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        // Containers on one host have the same boot ID, and so has a machine after `skep reset`.
        let restored = Timestamp::try_from(paths.restored().metadata()?.modified()?)?;
        let is_new = |time| is_between(time, restored, Timestamp::now());
        api::wait(&format!("node {name}"), skep_local_node::own_node::NODE_TIMEOUT, || {
            let node = api.node(name).map_err(|refusal| refusal.message)?;
            let is_own = node.status.info.boot_id == boot.trim()
                && node.status.conditions.iter().any(|one| is_new(one.last_heartbeat_time));
            if is_own {
                has_started(&node, settings)
            } else {
                Err("its agent has not reported yet (see `journalctl -u skep-agent`)".to_owned())
            }
        })?;
        let reported = api::wait("the status of pods", POD_TIMEOUT, || {
            let pods = api.pods_on(name).map_err(|refusal| refusal.message)?;
            match pods.iter().find(|pod| !start_times(pod).map(Some).all(is_new)) {
                Some(pod) => Err(format!("pod {} still has the status from the snapshot", pod.metadata.name)),
                None => Ok(()),
            }
        });
        let mut warnings = volumes::absent(paths, api, name);
        warnings.extend(reported.err().map(|error| format!("{error}: see `journalctl -u skep-agent`")));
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
        warnings.extend(self.lacking(settings));
        if settings.text("snapshot-url").or(settings.text("snapshot-dir")).is_none() {
            warnings.push("no copy of new snapshots leaves this machine: set snapshot-url".to_owned());
        }
        warnings.iter().for_each(|warning| terminal::report("warning", warning));
        Ok(())
    }
}

/// When the containers started that a pod's status shows as running.
fn start_times(pod: &PodDetails) -> impl Iterator<Item = Timestamp> {
    pod.container_statuses().filter_map(|one| one.state.running.as_ref()?.started_at)
}

/// Whether a time of the API, which has whole seconds, is after the restore. The clock of the snapshot's machine may have been ahead, and
/// this machine's may have been set back since.
fn is_between(time: Option<Timestamp>, restored: Timestamp, now: Timestamp) -> bool {
    let seconds = restored.as_second()..=now.as_second();
    now < restored || time.is_some_and(|time| seconds.contains(&time.as_second()))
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
    fn the_clusters_settings_are_restored_and_those_of_its_servers_are_named() {
        let kept = [
            ("hardening", "cis"),
            ("pod-security-default", "privileged"),
            ("enable-admission-plugins", ""),
            ("service-node-port-range", "20000-20099"),
        ];
        let mut restored = restored(&[], false);
        let others = [("scheduler-config", "set"), ("anonymous-paths", "/livez"), ("scheduler", "false")];
        restored
            .settings
            .extend(kept.into_iter().chain(others).map(|(name, value)| (name.into(), value.into())));
        let mut own = Settings::default();
        own.set("server-args", ["--scheduler=false"]).unwrap();
        let adopted = restored.adopted(&own, "").unwrap();
        assert_eq!(kept.map(|(name, _)| adopted.text(name).unwrap()), kept.map(|(_, value)| value));
        assert_eq!(others.map(|(name, _)| adopted.text(name)), [None, None, None]);
        assert!(restored.lacking(&adopted).unwrap().contains("had api-address, scheduler-config:"));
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

    #[test]
    fn only_reports_after_the_restore_count() {
        let time = |seconds: &str| format!("2027-01-01T00:00:{seconds}Z");
        let is_new = |at: &str, now: &str| {
            is_between(time(at).parse().ok(), time("10.5").parse().unwrap(), time(now).parse().unwrap())
        };
        assert_eq!(
            ["09", "10", "20", "21", ""].map(|at| is_new(at, "20")),
            [false, true, true, false, false]
        );
        assert!(is_new("04", "05"), "the clock was set back");
    }

    #[test]
    fn only_the_unused_store_of_the_same_restore_is_replaced() {
        for (earlier, file, stays) in [
            (Some("a"), "pki/ca.crt", false),
            (Some("a"), "initial-size", true),
            (Some("b"), "pki/ca.crt", true),
            (None, "pki/ca.crt", true),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let paths = Paths::below(dir.path());
            earlier.map(|source| begin(&paths, source)).transpose().unwrap();
            for name in ["store/format", file] {
                files::replace(&paths.data().join(name), b"", 0o600).unwrap();
            }
            begin(&paths, "a").and_then(|_| begin(&paths, "a")).unwrap();
            assert_eq!(paths.store().join("format").exists(), stays, "{earlier:?} {file}");
        }
    }
}
