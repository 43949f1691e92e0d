use super::*;
use skep_configuration::{Cluster, Node, Settings};
use std::fs;

/// A directory that is used instead of a machine's `/`.
struct Machine(PathBuf);

impl Machine {
    fn new(name: &str) -> Self {
        let dir = std::env::temp_dir().join(format!("skep-reset-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(dir.join("proc/self")).unwrap();
        Machine(dir)
    }

    fn paths(&self) -> Paths {
        Paths::below(&self.0)
    }

    fn write(&self, path: &str) -> PathBuf {
        let file = self.paths().at(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, path).unwrap();
        file
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn files_of_mounted_volumes_are_not_deleted() {
    let machine = Machine::new("mounted");
    let volume = machine.write("/var/lib/kubelet/pods/a/volumes/disk/precious");
    let other = machine.write("/var/lib/kubelet/pods/b/file");
    let point = volume.parent().unwrap().display().to_string();
    fs::write(machine.0.join("proc/self/mountinfo"), format!("36 35 98:0 / {point} rw - ext4 /dev/sdb rw\n"))
        .unwrap();
    let mut leftovers = Leftovers::default();
    trees::remove(&machine.paths(), &machine.paths().at("/var/lib/kubelet"), &mut leftovers);
    assert!(volume.exists() && !other.exists());
    assert_eq!(leftovers.0, [format!("{point}, where something is still mounted")]);
}

#[test]
fn volumes_are_found_below_a_link_to_another_disk() {
    let machine = Machine::new("disk");
    let volume = machine.write("/disk/lib/kubelet/pods/a/volumes/data/precious");
    let other = machine.write("/disk/lib/kubelet/pods/b/file");
    std::os::unix::fs::symlink(machine.0.join("disk"), machine.0.join("var")).unwrap();
    let point = mounts::real(volume.parent().unwrap()).display().to_string();
    fs::write(machine.0.join("proc/self/mountinfo"), format!("36 35 98:0 / {point} rw - ext4 /dev/sdb rw\n"))
        .unwrap();
    let mut leftovers = Leftovers::default();
    trees::remove(&machine.paths(), &machine.paths().at("/var/lib/kubelet"), &mut leftovers);
    assert!(volume.exists() && !other.exists());
    assert_eq!(leftovers.0, [format!("{point}, where something is still mounted")]);
}

#[test]
fn directories_that_were_moved_to_another_disk_are_emptied() {
    let machine = Machine::new("moved");
    let paths = machine.paths();
    let moved = ["/disk/kubelet/pods/a/b", "/disk/containerd/io.containerd.content.v1.content/blob"]
        .map(|path| machine.write(path));
    let volume = machine.write("/disk/kubelet/volumes/pvc-1/file");
    machine.write("/var/lib/skep/node.json");
    let links = ["/var/lib/kubelet", "/var/lib/skep/containerd"].map(|path| paths.at(path));
    for (link, to) in links.iter().zip(["/disk/kubelet", "/disk/containerd"]) {
        std::os::unix::fs::symlink(paths.at(to), link).unwrap();
    }
    fs::create_dir_all(paths.config().parent().unwrap()).unwrap();
    fs::write(paths.config(), "local-volumes-dir: /disk/kubelet/volumes\n").unwrap();
    let mut leftovers = Leftovers::default();
    files(&paths, false, true).iter().for_each(|path| trees::remove(&paths, path, &mut leftovers));
    assert_eq!(leftovers.0, Vec::<String>::new());
    assert!(moved.iter().all(|path| !path.exists()), "{moved:?}");
    assert!(links.iter().all(|link| link.is_symlink()) && volume.exists());
}

#[test]
fn links_are_removed_but_not_followed() {
    let machine = Machine::new("links");
    let precious = machine.write("/home/precious");
    machine.write("/var/lib/kubelet/pods/a/x");
    let link = machine.paths().at("/var/lib/kubelet/pods/a/link");
    std::os::unix::fs::symlink(precious.parent().unwrap(), &link).unwrap();
    let mut leftovers = Leftovers::default();
    trees::remove(&machine.paths(), &machine.paths().at("/var/lib/kubelet"), &mut leftovers);
    assert_eq!(leftovers.0, Vec::<String>::new());
    assert!(precious.exists() && !machine.paths().at("/var/lib/kubelet").exists());
}

#[test]
fn files_of_the_user_are_kept() {
    let machine = Machine::new("files");
    let paths = machine.paths();
    let own = [
        "/run/skep/containerd.toml",
        "/etc/cni/net.d/10-skep.conflist",
        "/opt/cni/bin/skep-cni",
        "/var/lib/skep/store/log",
        "/var/lib/skep/node.json",
        "/var/lib/kubelet/pods/a/b",
        "/var/log/pods/a_b_c/0.log",
        "/etc/skep/config.yaml.d/50-flags.yaml",
        "/etc/systemd/logind.conf.d/99-skep.conf",
        "/etc/systemd/logind.conf.d/zz-skep.conf",
    ]
    .map(|path| machine.write(path));
    let others = [
        "/etc/skep/config.yaml",
        "/etc/skep/config.yaml.d/10-mine.yaml",
        "/etc/cni/net.d/87-podman.conflist",
        "/opt/cni/bin/loopback",
        "/opt/cni/bin/bridge",
        "/var/lib/skep/images/mine.tar",
        "/var/lib/skep/store/unmoved.snapshot",
        "/var/lib/skep/volumes/pvc-1/file",
        "/var/log/containers/theirs.log",
    ]
    .map(|path| machine.write(path));
    let remove = |keep_data| {
        let mut leftovers = Leftovers::default();
        files(&paths, keep_data, true).iter().for_each(|path| trees::remove(&paths, path, &mut leftovers));
        assert_eq!(leftovers.0, Vec::<String>::new());
    };
    remove(true);
    assert!(!own[0].exists() && !own[1].exists() && own[3].exists() && own[5].exists());
    remove(false);
    assert!(own.iter().all(|path| !path.exists()), "{own:?}");
    assert!(others.iter().all(|path| path.exists()), "{others:?}");
}

#[test]
fn data_of_a_server_is_the_last_of_its_cluster_unless_a_record_says_otherwise() {
    let machine = Machine::new("record");
    assert!(matches!(rest_without_record(&machine.paths()), Rest::Servers(None)));
    machine.write("/var/lib/skep/store/format");
    assert!(matches!(rest_without_record(&machine.paths()), Rest::Nothing));
}

#[test]
fn a_server_without_data_is_not_left_in_the_quorum_of_the_others() {
    let machine = Machine::new("lost");
    let cluster = Cluster::from_settings(&Settings::default()).unwrap();
    let node = Node { name: "a".into(), ips: vec!["192.0.2.1".parse().unwrap()] };
    let mut record = Record::new(Role::Server, node, "https://192.0.2.1:6443".into(), cluster);
    // Without the administrator's kubeconfig, it can ask nobody.
    let leave = |record: &Record, force: bool| leaving::leave(&machine.paths(), record, force);
    record.complete = true;
    assert!(matches!(leave(&record, false), Ok(Rest::Nothing)), "it was the only one");
    record.joined = Some("https://192.0.2.2:6443".into());
    let refused = leave(&record, false).err().map(|error| error.to_string()).unwrap_or_default();
    assert!(refused.contains("cannot be removed from its cluster"), "{refused}");
    assert!(refused.contains("`skep-server recover`"), "{refused}");
    assert!(matches!(leave(&record, true), Ok(Rest::Servers(None))));
    record.complete = false;
    assert!(matches!(leave(&record, false), Ok(Rest::Servers(None))), "it has not joined yet");
}

#[test]
fn files_of_another_kubelet_are_kept() {
    let machine = Machine::new("another");
    let paths = machine.paths();
    let others = ["/etc/kubernetes/admin.conf", "/var/lib/kubelet/config.yaml", "/var/log/pods/a_b_c/0.log"]
        .map(|path| machine.write(path));
    let credentials = machine.write("/var/lib/skep/node/kubeconfig");
    let mut leftovers = Leftovers::default();
    files(&paths, false, false).iter().for_each(|path| trees::remove(&paths, path, &mut leftovers));
    assert!(others.iter().all(|path| path.exists()), "{others:?}");
    assert!(!credentials.exists(), "a failed attempt to join had written it");
}

#[test]
fn reset_that_keeps_data_removes_the_link_to_the_admin_kubeconfig_alone() {
    let machine = Machine::new("admin");
    let paths = machine.paths();
    let kubeconfig = machine.write("/var/lib/skep/admin.kubeconfig");
    skep_local_node::own_node::link_admin(&paths).unwrap();
    let mut leftovers = Leftovers::default();
    files(&paths, true, true).iter().for_each(|path| trees::remove(&paths, path, &mut leftovers));
    assert_eq!(leftovers.0, Vec::<String>::new());
    assert!(kubeconfig.exists() && !paths.admin().is_symlink());
}

#[test]
fn data_of_local_volumes_is_removed_only_on_request() {
    let machine = Machine::new("volumes");
    let paths = machine.paths();
    machine.write("/var/lib/kubelet/pods/a/b");
    let volume = machine.write("/var/lib/kubelet/disk/volumes/pvc-1/file");
    let other = machine.write("/var/lib/kubelet/disk/volumes/pvc-1.copy");
    fs::create_dir_all(paths.config().parent().unwrap()).unwrap();
    fs::write(paths.config(), "local-volumes-dir: /var/lib/kubelet/disk/volumes\n").unwrap();
    let mut leftovers = Leftovers::default();
    files(&paths, false, true).iter().for_each(|path| trees::remove(&paths, path, &mut leftovers));
    assert!(volume.exists() && !paths.at("/var/lib/kubelet/pods").exists());
    let dirs = volumes::directories(&paths);
    assert_eq!(dirs, [other.parent().unwrap().to_owned(), paths.local_volumes()]);
    assert!(volumes::has_any(&dirs[0]));
    volumes::purge(&paths, &dirs[0], &mut leftovers);
    assert!(!volume.exists() && other.exists() && !volumes::has_any(&dirs[0]));
    assert_eq!(leftovers.0, Vec::<String>::new());
}

#[test]
fn only_the_network_namespaces_of_own_pods_are_removed() {
    let root = tempfile::tempdir().unwrap();
    let paths = Paths::below(&mounts::real(root.path()));
    for (file, text) in [
        ("/var/lib/skep/containerd/io.containerd.grpc.v1.cri/sandboxes/0a1b/hostname", ""),
        ("/var/lib/cni/results/multus-0a1b-eth0", r#"{"sandbox":"/var/run/netns/cni-11"}"#),
        ("/var/lib/cni/results/bridge-2c3d-eth0", r#"{"sandbox":"/var/run/netns/cni-1"}"#),
        ("/run/netns/cni-11", ""),
        ("/run/netns/cni-1", ""),
        ("/run/netns/vpn", ""),
    ] {
        std::fs::create_dir_all(paths.at(file).parent().unwrap()).unwrap();
        std::fs::write(paths.at(file), text).unwrap();
    }
    assert_eq!(namespaces(&paths), [paths.at("/run/netns/cni-11")]);
    assert_eq!(cached_results(&paths), [paths.at("/var/lib/cni/results/multus-0a1b-eth0")]);
}

/// Checks that `remove` deletes the data of a node, and none of the user's files beside it.
fn deletes_only_own_files(machine: &Machine, remove: impl Fn()) {
    let write = |all: &str| all.split_whitespace().map(|path| machine.write(path)).collect::<Vec<_>>();
    let own = write(
        "/var/lib/skep/node.json /var/lib/skep/node.json.new /var/lib/skep/.skep-a1B2c3.new
        /var/lib/skep/store/log/1 /var/lib/skep/pki/ca.key
         /var/lib/kubelet/pods/a/b /var/lib/kubelet/skep-reserve-0 /var/log/pods/a_b_c/0.log /var/log/pods/.a_b_d/0.log
         /disk/io.containerd.metadata.v1.bolt/meta.db /etc/skep/config.yaml.d/50-flags.yaml",
    );
    let others = write(
        "/var/lib/skep/snapshots/a.snapshot /var/lib/skep/saved.snapshot /var/lib/skep/store.old/log/1 /var/lib/skep/images/a.tar
         /var/lib/skep/volumes/pvc-1/a /var/lib/skep/former/pvc-2/a /var/lib/kubelet/former/pvc-3/a /var/lib/kubelet/config.json
         /var/lib/kubelet/seccomp/a.json /var/lib/kubelet/checkpoints/a.tar /var/log/pods/my_notes /disk/photos/a
         /etc/skep/backup.key /etc/skep/manifests/a.yaml /etc/skep/config.yaml.d/backup.yaml /etc/kubernetes/admin.conf",
    );
    std::os::unix::fs::symlink(machine.0.join("disk"), machine.paths().node().containerd_root).unwrap();
    assert!(Settings::of_machine(&machine.paths()).is_err(), "nothing depends on intact settings");
    let snapshots = ["store/my", "store/old/saved", "pki/my", "saved"]
        .map(|name| format!("/var/lib/skep/{name}.snapshot"));
    write(&snapshots.join(" "));
    for _ in 0..2 {
        remove();
        let kept: Vec<_> = entries::paths(&machine.paths().data()).flat_map(fs::read_to_string).collect();
        assert!(
            snapshots.iter().all(|text| kept.contains(text)) && !machine.paths().store().exists(),
            "{kept:?}"
        );
        assert_eq!(own.iter().find(|path| path.exists()), None);
        assert_eq!(others.iter().find(|path| !path.exists()), None);
    }
}

fn remove_files(paths: &Paths) {
    kept::move_snapshots_out(paths);
    let mut leftovers = Leftovers::default();
    files(paths, false, true).iter().for_each(|path| trees::remove(paths, path, &mut leftovers));
    assert_eq!(leftovers.0, Vec::<String>::new());
}

#[test]
fn reset_deletes_only_own_files() {
    let machine = Machine::new("own");
    deletes_only_own_files(&machine, || remove_files(&machine.paths()));
}

#[test]
fn purge_of_the_package_deletes_only_own_files() {
    let machine = Machine::new("purge");
    let mounted = machine.write("/var/lib/kubelet/plugins/disk/precious");
    let mount = format!("36 35 98:0 / {} rw\n", mounts::real(mounted.parent().unwrap()).display());
    fs::write(machine.0.join("proc/self/mountinfo"), mount).unwrap();
    deletes_only_own_files(&machine, || {
        let snapshot = machine.paths().at("/var/lib/skep/snapshots/a.snapshot");
        let _ = fs::write(machine.paths().store().join("last-snapshot"), snapshot.to_str().unwrap());
        let text = purge(&machine);
        assert!(
            text.contains("skep/snapshots") && mounted.exists() && set_aside(&machine).is_empty(),
            "{text}"
        );
    });
}

/// Runs the script of the package, and returns its messages.
fn purge(machine: &Machine) -> String {
    let script = include_str!("../../../packaging/deb/postrm")
        .replace("@OWN_FILES@", include_str!("../../../packaging/own-files"));
    // The script sees only the files of this test, and no user.
    let script = ["/etc/", "/proc/", "/run/", "/usr/", "/var/"]
        .iter()
        .fold(script.replace("getent ", "false "), |script, dir| script.replace(dir, &format!("@ROOT@{dir}")))
        .replace("@ROOT@", machine.0.to_str().unwrap());
    let output = std::process::Command::new("sh").args(["-c", &script, "postrm", "purge"]).output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{text}");
    text
}

/// The contents of the files in the directories that were kept in place of a snapshot.
fn set_aside(machine: &Machine) -> Vec<String> {
    let dirs =
        entries::paths(&machine.paths().data()).filter(|dir| dir.to_string_lossy().contains(".before-"));
    let mut all = Vec::from_iter(
        dirs.flat_map(|dir| Vec::from_iter(entries::paths(&dir))).flat_map(fs::read_to_string),
    );
    all.sort();
    all
}

#[test]
fn the_files_of_a_server_stay_if_there_is_no_snapshot_of_them() {
    let reset = |machine: &Machine| {
        LastCopy::write(&machine.paths(), false).release_data(&machine.paths()).unwrap();
        remove_files(&machine.paths());
    };
    let after_deleted_snapshot = |machine: &Machine| {
        machine.write("/var/lib/skep/node.json");
        fs::write(machine.paths().store().join("last-snapshot"), machine.0.join("gone").to_str().unwrap())
            .unwrap();
        purge(machine);
    };
    let removals: [&dyn Fn(&Machine); 3] = [&reset, &|machine| drop(purge(machine)), &after_deleted_snapshot];
    for (remove, store) in removals.iter().flat_map(|remove| [(remove, "format"), (remove, "log")]) {
        let machine = Machine::new("damaged");
        fs::write(machine.0.join("proc/self/mountinfo"), "").unwrap();
        let files = ["/var/lib/skep/pki/ca.key".to_owned(), format!("/var/lib/skep/store/{store}")];
        files.iter().for_each(|file| drop(machine.write(file)));
        remove(&machine);
        assert!(!machine.paths().store().exists(), "`skep init` would take it for the data of a server");
        assert!(set_aside(&machine).ends_with(&files), "{:?}", set_aside(&machine));
    }
}

#[test]
fn snapshots_and_their_key_stay_wherever_the_settings_put_them() {
    let machine = Machine::new("backups");
    let paths = machine.paths();
    let [snapshot, key, ca] = ["store/mine/a.snapshot", "pki/backup.key", "pki/ca.key"]
        .map(|name| machine.write(&format!("/var/lib/skep/{name}")));
    let flags = b"snapshot-dir: /var/lib/skep/store/mine\nsnapshot-key-file: /var/lib/skep/pki/backup.key\n";
    skep_configuration::files::replace(&paths.flags_config(), flags, 0o600).unwrap();
    assert_eq!(kept::flags_for_restore(&paths), ["--snapshot-key-file=/var/lib/skep/pki/backup.key"]);
    remove_files(&paths);
    assert!(snapshot.exists() && key.exists() && !ca.exists());
}
