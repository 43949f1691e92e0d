//! What the operator expects to exist, and the checks after each step.

use super::backups::{self, Backups, Site, Writes, snapshots};
use super::machine::{Machine, eventually};
use serde_json::Value;
use skep_object::json::{list, text};
use std::fs;
use std::path::{Path, PathBuf};

const GATEWAY: &str = "/apis/apps/v1/namespaces/kube-system/daemonsets/skep-gateway";

/// A server that runs.
#[derive(Clone, Copy)]
pub(super) struct Server {
    /// The number of the step that has made it a server of its cluster.
    pub(super) since: usize,
    pub(super) machine: usize,
    pub(super) cluster: usize,
    pub(super) site: Site,
}

/// A restored copy and a recovered server each begin a cluster of their own.
pub(super) struct Cluster {
    pub(super) writes: Writes,
    /// The UID of the gateway's DaemonSet, from the first check on.
    gateway: Option<Value>,
}

/// The newest snapshot that a server has completed at a site. It has to outlive the server and its cluster.
#[derive(Clone)]
pub(super) struct Backup {
    pub(super) server: Server,
    pub(super) name: String,
    /// The path on the server's machine.
    pub(super) file: String,
    pub(super) writes: Writes,
}

impl Backup {
    pub(super) fn is_of(&self, server: Server) -> bool {
        (self.server.since, self.server.site) == (server.since, server.site)
    }

    pub(super) fn url(&self) -> String {
        format!("{}/{}", self.server.site.url(), self.name)
    }
}

pub(super) struct World<'a> {
    pub(super) machines: &'a [Machine],
    pub(super) backups: Backups,
    /// In the order of their age.
    pub(super) servers: Vec<Server>,
    pub(super) clusters: Vec<Cluster>,
    /// In the order of their age.
    pub(super) completed: Vec<Backup>,
    /// The files of the snapshots that nothing may remove, with their bytes.
    kept: Vec<(PathBuf, Vec<u8>)>,
    /// The files in volumes, with their content.
    pub(super) volumes: Vec<(PathBuf, String)>,
}

impl<'a> World<'a> {
    pub(super) fn new(machines: &'a [Machine], backups: Backups) -> Self {
        World {
            machines,
            backups,
            servers: vec![],
            clusters: vec![],
            completed: vec![],
            kept: vec![],
            volumes: vec![],
        }
    }

    pub(super) fn machine(&self, server: Server) -> &'a Machine {
        &self.machines[server.machine]
    }

    pub(super) fn add_cluster(&mut self, since: usize, machine: usize, site: Site, writes: Writes) {
        self.servers.push(Server { since, machine, site, cluster: self.clusters.len() });
        self.clusters.push(Cluster { writes, gateway: None });
    }

    /// All servers of the cluster of `server`.
    pub(super) fn members(&self, server: Server) -> Vec<Server> {
        self.servers.iter().copied().filter(|other| other.cluster == server.cluster).collect()
    }

    /// Waits until one of these servers leads, and has started its controllers.
    pub(super) fn leader(&self, among: &[Server]) -> Server {
        eventually(|| {
            let listed = self.machine(among[0]).get("/skep/v1/servers");
            let leader = list(&listed, "servers").iter().find(|server| server["leader"] == true);
            let acts = |server: &Server| {
                let (machine, log) = (self.machine(*server), self.machine(*server).log());
                leader
                    .is_some_and(|leader| among.len() == 1 || text(leader, "api").contains(&machine.address))
                    && log.rfind("controllers started")
                        > log.rfind("now the leader").max(log.rfind(": serving"))
            };
            among.iter().copied().find(acts).ok_or_else(|| format!("no leader runs controllers: {listed}"))
        })
    }

    /// The name of a snapshot on a server's machine that is not recorded yet.
    pub(super) fn new_snapshot(&self, server: Server) -> Option<String> {
        let dir = self.machine(server).at(server.site.snapshot_dir());
        let mut names = snapshots(&dir);
        names.retain(|name| !self.is_kept(&dir.join(name)));
        let own = || self.completed.iter().filter(|backup| backup.server.machine == server.machine);
        names.into_iter().rfind(|name| own().all(|backup| backup.name != *name))
    }

    fn is_kept(&self, file: &Path) -> bool {
        self.kept.iter().any(|(kept, _)| kept == file)
    }

    /// Checks that a machine has new snapshots whose names begin with `start`, and that they restore. They have to stay from now on.
    pub(super) fn expect_kept(&mut self, machine: usize, start: &str, writes: &Writes) {
        let dirs = [Site::East, Site::West].map(|site| self.machines[machine].at(site.snapshot_dir()));
        let of = |dir: &PathBuf| {
            Vec::from_iter(
                snapshots(dir).iter().filter(|name| name.starts_with(start)).map(|name| dir.join(name)),
            )
        };
        let new = Vec::from_iter(dirs.iter().flat_map(of).filter(|file| !self.is_kept(file)));
        assert!(!new.is_empty(), "machine {machine} has no new snapshot {start}");
        for file in new {
            assert_eq!(&self.backups.restore(Site::East, &file, None), writes, "in {}", file.display());
            self.kept.push((file.clone(), fs::read(file).unwrap()));
        }
    }

    /// Records a snapshot in place of the server's former one.
    pub(super) fn record(&mut self, server: Server, name: String) {
        let file = format!("{}/{name}", server.site.snapshot_dir());
        self.completed.retain(|backup| !backup.is_of(server));
        self.completed.push(Backup {
            server,
            name,
            file,
            writes: self.clusters[server.cluster].writes.clone(),
        });
    }

    /// Waits until a server has uploaded a snapshot since its start, or has found it in the bucket.
    fn await_backup(&mut self, server: Server) {
        let machine = self.machine(server);
        eventually(|| {
            let status = machine.get("/skep/v1/status");
            text(&status, "snapshots").contains("UTC").then_some(()).ok_or(format!("no upload: {status}"))
        });
        if let Some(name) = self.new_snapshot(server) {
            self.record(server, name);
        }
        let is_recorded = self.completed.iter().any(|backup| backup.is_of(server));
        assert!(is_recorded, "machine {} reports the backup of another server as its own", server.machine);
    }

    /// Checks what has to hold after each step.
    pub(super) fn check(&mut self) {
        for server in self.servers.clone() {
            self.await_backup(server);
            self.leader(&self.members(server));
        }
        self.check_files();
        self.servers.clone().into_iter().for_each(|server| self.check_server(server));
        [Site::East, Site::West].into_iter().for_each(|site| self.check_folder(site));
    }

    /// Checks what also has to hold in the middle of a step: backups restore, and volumes have their files.
    pub(super) fn check_files(&mut self) {
        for backup in &self.completed {
            let (site, url) = (backup.server.site, backup.url());
            let (local, uploaded) =
                (self.machine(backup.server).at(&backup.file), self.backups.folder(site).join(&backup.name));
            assert_eq!(self.backups.restore(site, &uploaded, Some(&url)), backup.writes, "in {url}");
            assert_eq!(self.backups.restore(site, &local, None), backup.writes, "in {}", backup.file);
        }
        for (file, bytes) in &self.kept {
            assert!(fs::read(file).is_ok_and(|now| now == *bytes), "{} is lost", file.display());
        }
        for (file, content) in &self.volumes {
            assert_eq!(
                fs::read_to_string(file).ok().as_ref(),
                Some(content),
                "a volume has lost {}",
                file.display()
            );
        }
    }

    pub(super) fn check_server(&mut self, server: Server) {
        let (machine, number) = (self.machine(server), server.machine);
        let cluster = &mut self.clusters[server.cluster];
        assert_eq!(backups::writes(machine), cluster.writes, "the Secrets on machine {number}");
        let volumes = machine.get("/api/v1/persistentvolumes");
        let volumes =
            list(&volumes, "items").iter().filter(|one| one["metadata"]["deletionTimestamp"].is_null());
        assert_eq!(volumes.count(), cluster.writes.len(), "the PersistentVolumes on machine {number}");
        let published = machine.get("/api/v1/namespaces/kube-system/configmaps/skep-config");
        assert_eq!(
            published["data"]["gateway"], "true",
            "the leader of machine {number} has turned the gateway off"
        );
        let uid = || machine.get(GATEWAY).pointer("/metadata/uid").cloned();
        let first =
            cluster.gateway.get_or_insert_with(|| eventually(|| uid().ok_or("no gateway".to_owned())));
        assert_eq!(uid().as_ref(), Some(&*first), "the gateway of machine {number} was deleted");
    }

    /// A restore from a folder loses no write that a backup there has. It may ask only if several clusters share the folder.
    fn check_folder(&self, site: Site) {
        let there = Vec::from_iter(self.completed.iter().filter(|backup| backup.server.site == site));
        let Some(first) = there.first() else { return };
        let Some(chosen) = self.backups.newest(site) else {
            let is_shared = there.iter().any(|backup| backup.server.cluster != first.server.cluster);
            assert!(is_shared, "{} has one cluster, but a restore is refused", site.url());
            return;
        };
        for backup in there {
            let has_all = backup.writes.keys().all(|name| chosen.contains_key(name));
            assert!(has_all, "a restore from the folder lacks writes of {}", backup.url());
        }
    }
}
