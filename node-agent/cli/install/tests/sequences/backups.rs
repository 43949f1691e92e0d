//! The S3 server, and a spare machine that proves that backups restore.

use super::machine::{HUB, Machine, eventually};
use serde_json::Value;
use skep_object::json::{list, text};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

pub(super) const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// The values of Secrets by their names. Reading them needs the cluster's keys, too.
pub(super) type Writes = BTreeMap<String, String>;

/// What the server of a machine has.
pub(super) fn writes(machine: &Machine) -> Writes {
    let entry = |secret| (text(secret, "/metadata/name").to_owned(), text(secret, "/data/value").to_owned());
    let secrets = machine.get(SECRETS);
    list(&secrets, "items").iter().map(entry).collect()
}

/// The names of the complete snapshots in a directory.
pub(super) fn snapshots(dir: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.ends_with(".snapshot")).collect()
}

/// One of two contents of `/etc/skep`. They differ in the key, the folder in the bucket, and the directories of snapshots and volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Site {
    East,
    West,
}

impl Site {
    pub(super) fn other(self) -> Site {
        if self == Site::East { Site::West } else { Site::East }
    }

    pub(super) fn snapshot_dir(self) -> &'static str {
        if self == Site::East { "/var/lib/skep/snapshots" } else { "/var/lib/skep/backups" }
    }

    pub(super) fn volumes_dir(self) -> &'static str {
        if self == Site::East { "/var/lib/skep/volumes" } else { "/var/lib/skep/disks" }
    }

    pub(super) fn url(self) -> String {
        format!("s3://bucket/{self:?}")
    }

    pub(super) fn install(self, machine: &Machine) {
        machine.write("/etc/skep/s3.env", "AWS_ACCESS_KEY_ID=KEYID\nAWS_SECRET_ACCESS_KEY=SECRET\n");
        machine.write("/etc/skep/backup.key", format!("{self:?}-0123456789abcdefghijklmnopqrstuvwxyz"));
        let (url, snapshots, volumes) = (self.url(), self.snapshot_dir(), self.volumes_dir());
        let access = access().map(|(name, value)| format!("{name}: {value}\n")).concat();
        let settings = format!(
            "{access}snapshot-url: {url}\nsnapshot-dir: {snapshots}\nsnapshot-interval: 6h\nsnapshot-retention: 1\n\
             local-volumes-dir: {volumes}\nmanifests-prune: true\nelection-timeout: 2s\n"
        );
        machine.write("/etc/skep/config.yaml", settings);
    }
}

fn access() -> [(&'static str, String); 3] {
    [
        ("snapshot-key-file", "/etc/skep/backup.key".to_owned()),
        ("snapshot-s3-credentials-file", "/etc/skep/s3.env".to_owned()),
        ("snapshot-s3-endpoint", format!("http://{HUB}:9000")),
    ]
}

pub(super) struct Backups {
    bucket: PathBuf,
    rclone: Child,
    spare: Machine,
    /// The results of all restores, by the bytes of the file.
    restored: BTreeMap<Vec<u8>, Writes>,
    /// The same by the summary of the snapshot, which is equal for a file and its encrypted copy.
    read: BTreeMap<String, Writes>,
}

impl Backups {
    pub(super) fn start(dir: &Path, rclone: &Path, spare: Machine) -> Self {
        let (bucket, address) = (dir.join("s3/bucket"), format!("{HUB}:9000"));
        fs::create_dir_all(&bucket).unwrap();
        let mut command = Command::new(rclone);
        command.args(["serve", "s3", "--config=", "--auth-key=KEYID,SECRET", "--addr", &address]);
        command.arg(dir.join("s3")).env_clear().env("HOME", dir).stderr(Stdio::null());
        let rclone = command.spawn().unwrap();
        let backups = Backups { bucket, rclone, spare, restored: BTreeMap::new(), read: BTreeMap::new() };
        eventually(|| TcpStream::connect(&address).map_err(|why| format!("rclone: {why}")));
        backups
    }

    /// Where the S3 server keeps the files of a site.
    pub(super) fn folder(&self, site: Site) -> PathBuf {
        self.bucket.join(format!("{site:?}"))
    }

    fn command(&self, action: &str, site: Site, source: &str) -> String {
        site.install(&self.spare);
        let access = access().map(|(name, value)| format!(" --{name}={value}")).concat();
        format!("skep-server snapshot {action} {source} --output=json{access}")
    }

    /// What a new server has after the restore of a file, which is fetched from its `url` if it has one.
    pub(super) fn restore(&mut self, site: Site, file: &Path, url: Option<&str>) -> Writes {
        let bytes =
            fs::read(file).unwrap_or_else(|why| panic!("the backup {} is lost: {why}", file.display()));
        if let Some(writes) = self.restored.get(&bytes) {
            return writes.clone();
        }
        let spare = &self.spare;
        spare.write("/tmp/file", &bytes);
        let snapshot = spare.run(&self.command("restore", site, url.unwrap_or("/tmp/file"))).json();
        let writes = self.read.entry(summary(&snapshot)).or_insert_with(|| {
            let started = spare.run("serve").succeeded();
            let (writes, pid) = (writes(spare), started.lines().last().unwrap());
            spare.run(&format!("end {pid}")).succeeded();
            writes
        });
        fs::remove_dir_all(spare.at("/var/lib/skep")).unwrap();
        self.restored.insert(bytes, writes.clone());
        writes.clone()
    }

    /// What a restore from a site's folder would give; none if Skep asks which cluster is meant.
    pub(super) fn newest(&self, site: Site) -> Option<&Writes> {
        let status = self.spare.run(&self.command("status", site, &site.url()));
        (!status.says("has snapshots of several clusters")).then(|| self.content(&status.json()))
    }

    /// The content of the snapshot that a command has described.
    pub(super) fn content(&self, snapshot: &Value) -> &Writes {
        self.read.get(&summary(snapshot)).unwrap_or_else(|| panic!("this is no known backup: {snapshot}"))
    }
}

fn summary(snapshot: &Value) -> String {
    ["time", "revision", "objects", "size"].map(|key| snapshot.get(key).unwrap().to_string()).join(" ")
}

impl Drop for Backups {
    fn drop(&mut self) {
        let _ = self.rclone.kill();
        let _ = self.rclone.wait();
    }
}
