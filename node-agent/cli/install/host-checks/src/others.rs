//! Conflicts with other software on the machine: another Kubernetes and what it has left, another pod network.

use crate::Problems;
use skep_configuration::{Paths, Settings};
use skep_local_node::{entries, machine_runtime};

/// Programs of other distributions, and the command that removes each.
const PROGRAMS: &[(&str, &str)] = &[
    ("kubelet", "kubeadm reset"),
    ("kube-apiserver", "kubeadm reset"),
    ("kubelite", "snap remove microk8s"),
    ("k3s-server", "k3s-uninstall.sh"),
    ("k3s-agent", "k3s-agent-uninstall.sh"),
    ("rke2", "rke2-uninstall.sh"),
    ("k0s", "k0s reset"),
];

/// The agent's own network configuration.
const OWN: &str = "10-skep.conflist";

/// The default of `pod-manifest-path`.
const MANIFESTS: &str = "/etc/kubernetes/manifests";

pub(super) fn check(paths: &Paths, settings: &Settings, problems: &mut Problems) {
    let mut removals: Vec<(&str, &str)> = running(paths);
    removals.dedup_by_key(|(_, removal)| *removal);
    for (program, removal) in removals {
        problems.error(format!("another Kubernetes runs here ({program}) and uses the same ports and directories: remove it with `{removal}`, which may delete its volumes. To move it to Skep, run `skep import`, and then only stop it"));
    }
    let admin = paths.admin();
    if admin.exists() && !paths.record().exists() {
        problems.error(format!(
            "{} belongs to another cluster and would be replaced: move it elsewhere",
            admin.display()
        ));
    }
    if !paths.record().exists()
        && let Some(text) = manifests(paths, settings)
    {
        problems.warning(text);
    }
}

/// Finds CNI configurations that would take the place of Skep's.
pub(super) fn check_network(paths: &Paths, settings: &Settings, problems: &mut Problems) {
    if settings.has_external_network() {
        return;
    }
    let dir = machine_runtime::node_files(paths).cni_conf;
    for name in preferred(entries::names(&dir).collect()) {
        let file = dir.join(name);
        // Multus, for example, calls Skep's plugin and others.
        if std::fs::read_to_string(&file).is_ok_and(|text| text.contains("skep")) {
            // Its DaemonSet and its credentials have ended with the former cluster.
            if !paths.record().exists() {
                problems.warning(format!(
                    "the container runtime will use {}: if an add-on of a former cluster, such as Multus, has left that file, remove it, \
                     or no pod starts",
                    file.display()
                ));
            }
            continue;
        }
        problems.error(format!(
            "{} configures another pod network, which the container runtime would use: rename it with `mv {0} {0}.off`, or \
             keep that network with pod-network: external",
            file.display()
        ));
    }
}

/// The entries of [`PROGRAMS`] that run on the machine itself, not in a container.
fn running(paths: &Paths) -> Vec<(&'static str, &'static str)> {
    let namespace = |pid: &str| std::fs::read_link(paths.at(&format!("/proc/{pid}/ns/net"))).ok();
    let own = namespace("self");
    let mut found: Vec<_> = entries::names(&paths.at("/proc"))
        .filter(|pid| pid.bytes().all(|byte| byte.is_ascii_digit()))
        .filter_map(|pid| {
            let name = std::fs::read_to_string(paths.at(&format!("/proc/{pid}/comm"))).ok()?;
            let known = PROGRAMS.iter().find(|(program, _)| *program == name.trim())?;
            (namespace(&pid) == own).then_some(*known)
        })
        .collect();
    found.sort_unstable_by_key(|(_, removal)| *removal);
    found
}

/// Warns of manifests that another cluster may have left: its control plane would start as static pods.
fn manifests(paths: &Paths, settings: &Settings) -> Option<String> {
    let dir = settings.text("pod-manifest-path").unwrap_or_else(|| MANIFESTS.to_owned());
    if dir.is_empty() {
        return None;
    }
    let dir = paths.at(&dir);
    let has_any = entries::names(&dir).any(|name| !name.starts_with('.'));
    has_any.then(|| {
        format!(
            "this node will run the static pods in {}: remove the manifests there that belong to another cluster",
            dir.display()
        )
    })
}

/// Network configurations that containerd prefers to Skep's: it uses the first by name.
fn preferred(mut names: Vec<String>) -> Vec<String> {
    let is_config = |name: &String| [".conf", ".conflist", ".json"].iter().any(|end| name.ends_with(end));
    names.retain(|name| is_config(name) && name.as_str() < OWN);
    names.sort();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifests_of_another_cluster_are_reported() {
        let root = std::env::temp_dir().join(format!("skep-manifests-{}", std::process::id()));
        let (paths, mut settings) = (Paths::below(&root), Settings::default());
        let dir = paths.at(MANIFESTS);
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join(".kubelet-keep"), "").unwrap();
        assert_eq!(manifests(&paths, &settings), None);
        std::fs::write(dir.join("etcd.yaml"), "").unwrap();
        assert!(manifests(&paths, &settings).is_some_and(|text| text.contains(MANIFESTS)));
        settings.set("pod-manifest-path", [""]).unwrap();
        assert_eq!(manifests(&paths, &settings), None);
        std::fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_config_that_delegates_to_skep_is_reported_only_before_the_setup() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        for (file, expected) in [(paths.node().cni_conf.join("00-multus.conf"), 1), (paths.record(), 0)] {
            skep_configuration::files::replace(&file, br#"{"clusterNetwork": "skep"}"#, 0o644).unwrap();
            let mut problems = Problems::default();
            check_network(&paths, &Settings::default(), &mut problems);
            assert_eq!(problems.0.len(), expected, "{problems:?}");
        }
    }

    #[test]
    fn another_network_is_an_error_unless_it_is_wanted() {
        let root = tempfile::tempdir().unwrap();
        let (paths, mut settings) = (Paths::below(root.path()), Settings::default());
        skep_configuration::files::replace(&paths.node().cni_conf.join("05-cilium.conflist"), b"{}", 0o644)
            .unwrap();
        for (network, expected) in [("skep", 1), ("external", 0)] {
            settings.set("pod-network", [network]).unwrap();
            let mut problems = Problems::default();
            check_network(&paths, &settings, &mut problems);
            assert_eq!(problems.0.len(), expected, "{problems:?}");
        }
    }

    #[test]
    fn only_network_configs_that_containerd_prefers_are_reported() {
        let names = [
            "10-skep.conflist",
            "10-containerd-net.conflist",
            "10-flannel.conflist.off",
            "87-podman.conflist",
            "00-a.conf",
        ];
        assert_eq!(preferred(names.map(str::to_owned).into()), ["00-a.conf", "10-containerd-net.conflist"]);
    }
}
