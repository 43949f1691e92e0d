//! The steps after which a default of Skep has to save the cluster: removals, a refused upgrade, lost keys, and copies.

use super::super::backups::{Site, Writes, snapshots};
use super::super::machine::{Machine, eventually};
use super::super::world::Server;
use super::{FLAGS, Manner, Operator};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;

/// A setting that only the former version accepts.
const FORMER_SETTING: &str = "/etc/skep/config.yaml.d/former.yaml";
/// The former `skep` is the present one, which sees neither that setting nor former programs.
const FORMER_SKEP: &str = "PATH=/usr/bin:/bin exec unshare --mount --propagation unchanged sh -ec '
    mount -n -t tmpfs tmpfs /machine/usr
    [ ! -e /etc/skep/config.yaml.d/former.yaml ] || mount -n --bind /unit/booted /etc/skep/config.yaml.d/former.yaml
    shift 2; exec /stubs/skep \"$@\"' skep \"$@\"";

/// Replaces the programs in the machine's `/usr/bin`, as a package does.
fn unpack(machine: &Machine, skep: &str) {
    for (name, script) in [("skep", skep), ("skep-server", "exec /programs/skep-server \"$@\"")] {
        let path = format!("/machine/usr/bin/{name}");
        let _ = fs::remove_file(machine.at(&path));
        machine.write(&path, format!("#!/bin/sh\n{script}\n"));
        fs::set_permissions(machine.at(&path), fs::Permissions::from_mode(0o755)).unwrap();
    }
}

/// Gives the machine a script of the Debian package, and returns the command that runs it.
fn package(machine: &Machine, action: &str) -> String {
    let script = match action {
        "upgrade" => include_str!("../../../packaging/deb/preinst"),
        "configure" => include_str!("../../../packaging/rpm/post"),
        "remove" => include_str!("../../../packaging/deb/prerm"),
        _ => include_str!("../../../packaging/deb/postrm"),
    };
    let script = script.replace("@OWN_FILES@", include_str!("../../../packaging/own-files"));
    machine.write(
        &format!("/tmp/{action}"),
        script.replace("@STORE_FORMAT@", "3").replace("/usr/", "/machine/usr/"),
    );
    format!("sh -e /tmp/{action} {action}")
}

impl Operator<'_> {
    pub(super) fn reset(&mut self, server: Server) {
        let (machine, is_only) = (self.world.machine(server), self.world.members(server).len() == 1);
        self.install(machine, server.site);
        for command in ["skep reset --purge-volumes", "skep reset"].into_iter().take(1 + usize::from(is_only))
        {
            let refused = machine.run(command);
            assert!(refused.code == Some(1) && refused.says("no terminal to ask"), "{}", refused.text);
            self.world.check_server(server);
        }
        let command = if is_only { "skep reset --force" } else { "skep reset" };
        if is_only && self.random.below(2_u32) == 0 {
            self.note("stopped");
            machine.systemctl("crash");
        }
        self.attempt(machine, command, &[1, 2, 3, 4, 5], 100);
        // The other servers may just be electing a leader.
        eventually(|| machine.run(command).result());
        self.expect_removed(server, "before-reset-");
    }

    /// Removes and purges the package of an only server.
    pub(super) fn purge(&mut self, server: Server) {
        let machine = self.world.machine(server);
        self.install(machine, server.site);
        let remove = package(machine, "remove");
        self.attempt(machine, &remove, &[1, 2, 3], 100);
        machine.run(&remove).succeeded();
        let purged = machine.run(&package(machine, "purge"));
        assert!(purged.says("the last snapshot of the cluster is"), "{}", purged.text);
        purged.succeeded();
        self.expect_removed(server, "before-purge-");
    }

    fn expect_removed(&mut self, server: Server, snapshot: &str) {
        assert!(!self.world.machine(server).at("/var/lib/skep/store").exists(), "the store is left");
        self.world.servers.retain(|one| one.since != server.since);
        self.world.expect_kept(server.machine, snapshot, &self.world.clusters[server.cluster].writes.clone());
    }

    /// Installs a version that cannot start with the machine's settings. After a reboot, the operator corrects them.
    pub(super) fn upgrade(&mut self, server: Server) {
        let machine = self.world.machine(server);
        let (before, after) = (package(machine, "upgrade"), package(machine, "configure"));
        unpack(machine, FORMER_SKEP);
        let is_stopped = self.manner == Manner::WrongSettings;
        if is_stopped {
            self.note("stopped");
            machine.systemctl("crash");
        }
        self.attempt(machine, &before, &[0], 100);
        for _ in 0..=usize::from(self.manner == Manner::Repeated) {
            machine.run(&before).succeeded();
            unpack(machine, "exec /stubs/skep \"$@\"");
            machine.write(FORMER_SETTING, "server-args: [--former-flag]\n");
            let refused = machine.run(&after);
            assert!(refused.code == Some(1) && refused.says("--former-flag"), "{}", refused.text);
        }
        machine.systemctl("crash");
        machine.systemctl("start");
        self.world.check();
        if is_stopped {
            machine.systemctl("crash");
        }
        fs::remove_file(machine.at(FORMER_SETTING)).unwrap();
        // The check needs a quorum.
        assert!(eventually(|| machine.run(&after).result()).contains("has read all"));
        assert!(!machine.at("/machine/usr/lib/skep/former").exists(), "the former programs are left");
        machine.systemctl("start");
        self.world.expect_kept(
            server.machine,
            "before-upgrade-",
            &self.world.clusters[server.cluster].writes.clone(),
        );
    }

    /// Removes keys of a server. The operator takes them from a snapshot, or asks for new ones.
    pub(super) fn lose_keys(&mut self, server: Server) {
        let machine = self.world.machine(server);
        let lost =
            self.random.pick(&["ca.key ca.crt", "sa.key sa.pub", "ca.key", "ca.key ca.crt sa.key sa.pub"]);
        self.note(lost);
        let files =
            Vec::from_iter(lost.split(' ').map(|name| (name, machine.at("/var/lib/skep/pki").join(name))));
        machine.systemctl("stop");
        files.iter().for_each(|(_, file)| fs::remove_file(file).unwrap());
        let (refused, has_had_others) = (machine.run("skep run server"), machine.has_had_others());
        assert!(refused.code == Some(1) && refused.says("restore"), "{}", refused.text);
        assert_eq!(refused.says("skep-server new-keys"), !has_had_others, "{}", refused.text);
        if has_had_others {
            assert_eq!(machine.run("skep-server new-keys").code, Some(1));
        }
        assert!(files.iter().all(|(_, file)| !file.exists()), "a key was created unasked");
        if has_had_others || self.manner == Manner::WrongSettings {
            let backup = self.world.completed.iter().find(|backup| backup.is_of(server)).unwrap();
            machine
                .run(&format!("skep-server snapshot restore {} --data-dir /tmp/keys", backup.file))
                .succeeded();
            // The server derives the public key.
            for (name, file) in files.iter().filter(|(name, _)| *name != "sa.pub") {
                fs::copy(machine.at("/tmp/keys/pki").join(name), file).unwrap();
            }
            fs::remove_dir_all(machine.at("/tmp/keys")).unwrap();
            return machine.systemctl("start");
        }
        self.note("new keys");
        self.attempt(machine, "skep-server new-keys", &[0], 100);
        self.expect_done(machine.run("skep-server new-keys"), "no key is missing");
        machine.systemctl("start");
        if lost.contains("ca") {
            // As the start of the agent does, after the operator has removed the node's credentials.
            fs::remove_dir_all(machine.at("/var/lib/skep/node")).unwrap();
            let (name, address) = (machine.node_name().unwrap(), &machine.address);
            let flags = format!("--node-name {name} --node-ip {address} --server https://{address}:6443");
            machine
                .run(&format!(
                    "skep-server node-credentials --data-dir /var/lib/skep --out /var/lib/skep/node {flags}"
                ))
                .succeeded();
            // With another CA it is another cluster, whose snapshots replace none of the former one.
            self.world.servers.retain(|one| one.since != server.since);
            let writes = self.world.clusters[server.cluster].writes.clone();
            self.world.add_cluster(self.story.len(), server.machine, server.site, writes);
        }
    }

    /// Starts a copy of an only server's files and settings on another machine, beside the original.
    pub(super) fn clone_server(&mut self, number: usize, server: Server) {
        self.note(&format!("of machine {}", server.machine));
        let (original, copy) = (self.world.machine(server), &self.world.machines[number]);
        original.systemctl(if self.manner == Manner::Interrupted { "crash" } else { "stop" });
        server.site.install(copy);
        if let Ok(flags) = fs::read(original.at(FLAGS)) {
            copy.write(FLAGS, flags);
        }
        fs::create_dir_all(copy.at("/var/lib/skep")).unwrap();
        for name in ["store", "pki", "node", "node.json", "initial-size", "server-id"] {
            let mut cp = std::process::Command::new("cp");
            cp.arg("-a").arg(original.at("/var/lib/skep").join(name)).arg(copy.at("/var/lib/skep"));
            assert!(cp.status().unwrap().success());
        }
        [original, copy].iter().for_each(|machine| machine.systemctl("start"));
        let writes = self.world.clusters[server.cluster].writes.clone();
        self.world.add_cluster(self.story.len(), number, server.site, writes);
    }

    /// Creates a cluster without any setting, which has to write a snapshot by itself, and removes it.
    pub(super) fn try_defaults(&mut self, number: usize) {
        let machine = &self.world.machines[number];
        machine.write("/etc/skep/config.yaml", "");
        let folder = machine.at(Site::East.snapshot_dir());
        let before = snapshots(&folder);
        machine.run(&format!("skep init --node-name step-{}", self.story.len())).succeeded();
        let name = eventually(|| {
            snapshots(&folder).difference(&before).next().cloned().ok_or("no snapshot".to_owned())
        });
        self.world.expect_kept(number, &name, &Writes::new());
        machine.run("skep reset --force").succeeded();
        self.world.expect_kept(number, "before-reset-", &Writes::new());
    }

    /// Deletes a namespace with a Secret of which no regular snapshot knows, and brings it back.
    pub(super) fn bring_back(&mut self, server: Server) {
        let (machine, name) = (self.world.machine(server), format!("step-{}", self.story.len()));
        let namespace = format!("/api/v1/namespaces/{name}");
        let data = json!({"value": STANDARD.encode(self.random.bytes(6))});
        machine.create("/api/v1/namespaces", &json!({"metadata": {"name": name}}));
        machine.create(&format!("{namespace}/secrets"), &json!({"metadata": {"name": "kept"}, "data": data}));
        machine.delete(&namespace);
        eventually(|| machine.get(&namespace).is_null().then_some(()).ok_or(format!("{name} still exists")));
        let command = format!("skep snapshot bring-back namespace/{name}");
        self.attempt(machine, &command, &[0, 1], 400);
        machine.run(&command).succeeded();
        assert_eq!(machine.get(&format!("{namespace}/secrets/kept"))["data"], data);
    }
}
