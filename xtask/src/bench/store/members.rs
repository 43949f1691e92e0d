//! Clusters of stores on loopback: Skep's and etcd's.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::at_end::AtEnd;
use crate::bench::scratch::kill_at_end;
use crate::proc::{self, Process};
use crate::run::command;

/// Time limit for the start of a member.
const START: Duration = Duration::from_secs(60);

/// The members of a cluster, killed when dropped.
#[derive(Default)]
pub(super) struct Members {
    pub(super) processes: Vec<Process>,
    /// Their addresses for clients.
    pub(super) addresses: Vec<String>,
    /// Their data directories.
    dirs: Vec<PathBuf>,
    /// Kill the processes.
    ends: Vec<AtEnd>,
}

impl Members {
    /// Starts Skep's store with `count` members in `dir`. `program` is that of the benchmark.
    pub(super) fn of_skep(program: &Path, dir: &Path, certificates: &Path, count: usize) -> Result<Self> {
        fs::create_dir_all(dir)?;
        // Together, so that all differ.
        let free = addresses(2 * count)?;
        let (clients, peers) = free.split_at(count);
        let mut members = Members::default();
        if count == 1 {
            members.start(dir, "member", &clients[0], |data| {
                let mut member = command(program);
                member.arg("member").arg(data).arg(&clients[0]);
                member
            })?;
            return Ok(members);
        }
        let member = |action: &str, number: usize, data: &Path| {
            let mut member = command(program);
            member.arg(action).arg(data).args([&clients[number], &peers[number]]).arg(certificates);
            member
        };
        // The first member adds the others, so it must know their numbers, which they choose themselves.
        let mut others = Vec::new();
        for number in 1..count {
            let name = format!("member-{number}");
            let process = members.start(dir, &name, &clients[number], |data| member("join", number, data))?;
            let file = dir.join(&name).with_extension("id");
            let mut id = None;
            let _ = proc::until(START, || {
                id = fs::read_to_string(&file).ok().filter(|text| text.ends_with('\n'));
                id.is_some() || !process.alive()
            });
            let id = id.with_context(|| format!("{name} reported no member ID: {}", members.messages()))?;
            others.push(format!("{}={}", id.trim(), peers[number]));
        }
        members.start(dir, "member-0", &clients[0], |data| {
            let mut first = member("found", 0, data);
            first.args(&others);
            first
        })?;
        Ok(members)
    }

    /// Starts etcd with `count` members in `dir`.
    pub(super) fn of_etcd(program: &Path, dir: &Path, certificates: &Path, count: usize) -> Result<Self> {
        fs::create_dir_all(dir)?;
        // Together, so that all differ.
        let free = addresses(2 * count)?;
        let (clients, peers) = free.split_at(count);
        let all: Vec<String> = peers
            .iter()
            .enumerate()
            .map(|(number, peer)| format!("member-{number}=https://{peer}"))
            .collect();
        let mut members = Members::default();
        for (number, (client, peer)) in clients.iter().zip(peers).enumerate() {
            let name = format!("member-{number}");
            let (client_url, peer_url) = (format!("http://{client}"), format!("https://{peer}"));
            members.start(dir, &name, client, |data| {
                let mut etcd = command(program);
                etcd.args(["--name", &name]).arg("--data-dir").arg(data);
                etcd.args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url]);
                etcd.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
                etcd.args(["--initial-cluster", &all.join(",")]);
                etcd.arg("--peer-cert-file").arg(certificates.join("peer.crt"));
                etcd.arg("--peer-key-file").arg(certificates.join("peer.key"));
                etcd.arg("--peer-trusted-ca-file").arg(certificates.join("ca.crt"));
                etcd.arg("--peer-client-cert-auth");
                etcd
            })?;
        }
        Ok(members)
    }

    /// Starts a member with its data in `dir/name`. `program` returns the command line for this directory.
    fn start(
        &mut self,
        dir: &Path,
        name: &str,
        address: &str,
        program: impl FnOnce(&Path) -> Command,
    ) -> Result<Process> {
        let data = dir.join(name);
        let process = proc::daemon(&program(&data), &data.with_extension("log"))?;
        self.ends.push(kill_at_end(process)?);
        self.processes.push(process);
        self.addresses.push(address.to_owned());
        self.dirs.push(data);
        Ok(process)
    }

    /// The last message of each member.
    pub(super) fn messages(&self) -> String {
        let messages = self.dirs.iter().map(|data| proc::last_message(&data.with_extension("log")));
        messages.collect::<Vec<_>>().join("; ")
    }

    /// The most disk space that one of them occupies, in bytes.
    pub(super) fn disk_use(&self) -> u64 {
        self.dirs.iter().map(|dir| disk_use(dir)).max().unwrap_or(0)
    }
}

/// Free addresses on loopback, all different.
fn addresses(count: usize) -> Result<Vec<String>> {
    let listeners = (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)));
    let listeners = listeners.collect::<Result<Vec<_>, _>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string())).collect()
}

/// Space that the files of a directory occupy on disk, in bytes. Files may be removed meanwhile.
fn disk_use(dir: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    let sizes = entries.flatten().filter_map(|entry| {
        let file = entry.metadata().ok()?;
        Some(if file.is_dir() { disk_use(&entry.path()) } else { file.blocks() * 512 })
    });
    sizes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_use_counts_files_in_subfolders_and_not_holes() {
        let dir = std::env::temp_dir().join(format!("skep-xtask-disk-use-{}", std::process::id()));
        fs::create_dir_all(dir.join("below")).unwrap();
        fs::write(dir.join("below/data"), vec![1; 100_000]).unwrap();
        fs::File::create(dir.join("hole")).unwrap().set_len(1 << 30).unwrap();
        // Some file systems occupy no blocks until the data is written.
        fs::File::open(dir.join("below/data")).unwrap().sync_all().unwrap();
        let used = disk_use(&dir);
        assert!((1..10_000_000).contains(&used), "{used}");
        fs::remove_dir_all(dir).unwrap();
    }
}
