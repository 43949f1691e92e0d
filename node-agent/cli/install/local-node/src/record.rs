//! The record of this machine's role in its cluster: written by `skep init` and `skep join`, read by `skep run`.

use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_configuration::cluster::{Cluster, Node};
use skep_configuration::hardening;
use skep_configuration::paths::Paths;
use skep_configuration::settings::Settings;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Version of the file's format.
const FORMAT: u32 = 1;

/// The role of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Server and node.
    Server,
    /// Node only.
    Worker,
}

/// The file `node.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    format: u32,
    /// Whether the machine has a server.
    pub role: Role,
    /// The machine's node.
    pub node: Node,
    /// URL under which nodes reach the server: this machine's own, if it has one.
    pub server: String,
    /// URL of the server through which this machine's own server joined the cluster; none on the machine of `skep init` and on workers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joined: Option<String>,
    /// The cluster's settings when this machine joined.
    pub cluster: Cluster,
    /// Whether `skep init` or `skep join` succeeded.
    pub complete: bool,
}

/// Reads a file of JSON whose field `format` is at most `newest`; none if it does not exist. `remedy` is for a damaged file.
pub fn read_versioned<T: DeserializeOwned>(file: &Path, newest: u32, remedy: &str) -> Result<Option<T>> {
    #[derive(Deserialize)]
    struct Version {
        format: u32,
    }
    let name = file.display();
    let bytes = match std::fs::read(file) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            bail!("only root can read {name}: run the command with sudo")
        }
        Err(error) => return Err(error).with_context(|| format!("cannot read {name}")),
    };
    let damaged = || format!("{name} is damaged: {remedy}");
    // First, because a newer format may lack fields.
    if serde_json::from_slice::<Version>(&bytes).with_context(damaged)?.format > newest {
        bail!("{name} was written by a newer version of skep: install that version");
    }
    serde_json::from_slice(&bytes).with_context(damaged).map(Some)
}

/// What is read in place of a damaged record.
fn copy(paths: &Paths) -> PathBuf {
    paths.record().with_added_extension("copy")
}

impl Record {
    /// The record of a machine whose setup has begun.
    pub fn new(role: Role, node: Node, server: String, cluster: Cluster) -> Self {
        Record { format: FORMAT, role, node, server, joined: None, cluster, complete: false }
    }

    /// Reads the record; there is none before the machine is in a cluster.
    pub fn read(paths: &Paths) -> Result<Option<Self>> {
        let read = |file: &Path| read_versioned(file, FORMAT, "start again with `skep reset`");
        read(&paths.record()).or_else(|error| match read(&copy(paths)) {
            Ok(Some(copy)) if error.is::<serde_json::Error>() => Ok(Some(copy)),
            _ => Err(error),
        })
    }

    /// Reads the record of a machine that must be in a cluster.
    pub fn existing(paths: &Paths) -> Result<Self> {
        Self::read(paths)?
            .context("this machine is in no cluster yet: run `skep init` to create one, or the command that `skep token create --print-join-command` prints on a server")
    }

    /// Writes the record and its copy.
    pub fn write(&self, paths: &Paths) -> Result<()> {
        skep_configuration::files::private_dir(&paths.data())?;
        self.write_to(&[paths.record(), copy(paths)])?;
        // After a reset that could not remove everything.
        let _ = std::fs::remove_file(paths.reset_unfinished());
        Ok(())
    }

    /// Writes the copy of a record that was read, unless it is current. Other programs may change the record itself meanwhile.
    pub fn keep_copy(&self, paths: &Paths) -> Result<()> {
        self.write_to(&[copy(paths)])
    }

    fn write_to(&self, files: &[PathBuf]) -> Result<()> {
        let text = serde_json::to_vec_pretty(self)?;
        for file in files {
            if std::fs::read(file).ok().as_ref() != Some(&text) {
                skep_configuration::files::replace(file, &text, 0o600)?;
            }
        }
        Ok(())
    }

    /// The units that run on this machine.
    pub fn units(&self) -> &'static [&'static str] {
        if self.role == Role::Server { crate::units::ALL } else { crate::units::OF_WORKER }
    }

    /// Whether this machine's `skep init` created the cluster.
    pub fn is_founder(&self) -> bool {
        self.role == Role::Server && self.joined.is_none()
    }

    /// Reads the settings of this machine, with those that it has inherited from the cluster.
    pub fn settings(&self, paths: &Paths) -> Result<Settings> {
        let mut settings = Settings::default();
        if let Some(level) = &self.cluster.hardening {
            settings
                .set(hardening::KEY, [level])
                .context("the cluster has a level of hardening that this version does not know")?;
        }
        settings.extend(self.cluster.complete(&Settings::of_machine(paths)?)?);
        Ok(settings)
    }

    /// The cluster's settings for the daemons.
    pub fn cluster(&self, settings: &Settings) -> Result<Cluster> {
        self.cluster.complete(settings)?.network_mode()?;
        let cluster =
            if self.is_founder() { Cluster::from_settings(settings)? } else { self.cluster.clone() };
        let name = [("node-name", self.node.name.clone())];
        for (key, value) in self.cluster.by_setting().into_iter().chain(name) {
            // Address ranges cannot change; the first server may still change its DNS settings.
            let changeable = matches!(key, "cluster-dns" | "cluster-dns-port" | "cluster-domain");
            let fixed = !self.is_founder() || !changeable;
            let set = settings.text(key).map(|text| text.replace(' ', ""));
            if let (true, Some(set), Some(origin)) = (fixed, set, settings.origin(key))
                && set != value.replace(' ', "")
            {
                bail!(
                    "{origin}: {key} is {set}, but was {value} when this machine joined its cluster: change it back, or remove \
                     the line"
                );
            }
        }
        Ok(cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn record(changes: &Value) -> Value {
        let mut record = json!({
            "format": 1, "role": "server", "node": {"name": "a", "ips": ["192.0.2.1"]}, "server": "https://192.0.2.1:6443",
            "cluster": {"name": "skep", "cluster-cidr": "10.244.0.0/16", "service-cluster-ip-range": "10.96.0.0/16",
                        "cluster-dns": "10.96.0.10", "cluster-dns-port": 10053, "cluster-domain": "cluster.local"},
            "complete": true,
        });
        for (key, value) in changes.as_object().unwrap() {
            record[key] = value.clone();
        }
        record
    }

    #[test]
    fn records_of_the_first_release_keep_their_format() {
        let first = record(&json!({}));
        let read: Record = serde_json::from_value(first.clone()).unwrap();
        assert!(read.is_founder());
        assert_eq!(serde_json::to_value(&read).unwrap(), first);
    }

    #[test]
    fn only_new_clusters_are_hardened_without_a_setting() {
        let dir = std::env::temp_dir().join(format!("skep-record-{}", std::process::id()));
        let paths = Paths::below(&dir);
        let mut record: Record = serde_json::from_value(record(&json!({}))).unwrap();
        let level = |record: &Record| record.settings(&paths).unwrap().text(hardening::KEY);
        assert_eq!(level(&record), None);
        record.cluster.hardening = Some(hardening::BASIC.into());
        assert_eq!(level(&record).as_deref(), Some("basic"));
        skep_configuration::files::replace(&paths.config(), b"hardening: off\n", 0o644).unwrap();
        assert_eq!(level(&record).as_deref(), Some("off"));
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_server_that_joined_has_the_dns_settings_of_its_cluster() {
        let of = |changes: Value| serde_json::from_value::<Record>(record(&changes)).unwrap();
        let (first, joined) = (of(json!({})), of(json!({"joined": "https://192.0.2.2:6443"})));
        let mut settings = Settings::default();
        let defaults = joined.cluster(&settings).unwrap();
        assert_eq!(defaults, joined.cluster);
        settings.set("cluster-dns-port", ["10054"]).unwrap();
        assert_eq!(first.cluster(&settings).unwrap().cluster_dns_port, 10054);
        let error = joined.cluster(&settings).unwrap_err().to_string();
        assert!(error.contains("cluster-dns-port is 10054, but was 10053"), "{error}");
    }

    #[test]
    fn a_damaged_record_is_read_from_its_copy() {
        use skep_testing::damage::Damage;
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::below(dir.path());
        let written: Record = serde_json::from_value(record(&json!({}))).unwrap();
        for damage in Damage::ALL {
            written.write(&paths).unwrap();
            damage.apply(&paths.record()).unwrap();
            assert_eq!(
                Record::read(&paths).unwrap().as_ref(),
                (damage != Damage::Missing).then_some(&written)
            );
        }
        Damage::Cut.apply(&copy(&paths)).unwrap();
        assert!(Record::read(&paths).unwrap_err().to_string().contains("node.json is damaged"));
    }
}
