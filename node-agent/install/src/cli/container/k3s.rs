//! `k3s server` as the module k3s of Testcontainers runs it.

use super::{kubeadm, setup};
use crate::cli::flags::AllSettings;
use crate::cli::{api, entries, kubeconfigs, programs};
use crate::{Paths, Settings, files};
use anyhow::{Context, Result};
use http::Method;
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;

/// The add-ons of k3s, each with the setting and value that turn off what Skep has in its place.
const ADD_ONS: [(&str, Option<(&str, &str)>); 6] = [
    ("traefik", None),
    ("metrics-server", None),
    ("runtimes", None),
    ("servicelb", Some(("load-balancer", "off"))),
    ("local-storage", Some(("local-volumes", "false"))),
    ("coredns", Some(("cluster-dns", ""))),
];
const KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";
const MANIFESTS: &str = "/var/lib/rancher/k3s/server/manifests";

/// The flags of k3s that tests use, and Skep's settings.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Flags {
    /// Add-on of k3s to do without
    #[arg(long, alias = "no-deploy", value_name = "NAME", value_delimiter = ',', value_parser = ADD_ONS.map(|(name, _)| name))]
    disable: Vec<String>,
    /// Flag of Kubernetes' program, which must be a setting of Skep
    #[arg(long, visible_aliases = ["kube-apiserver-arg", "kube-controller-manager-arg"], value_name = "NAME=VALUE", allow_hyphen_values = true)]
    kubelet_arg: Vec<String>,
    /// The same as --node-labels
    #[arg(long, value_name = "KEY=VALUE")]
    node_label: Vec<String>,
    /// The same as --register-with-taints
    #[arg(long, value_name = "TAINT")]
    node_taint: Vec<String>,
    /// The same as --secure-port
    #[arg(long, value_name = "PORT")]
    https_listen_port: Option<String>,
    /// Further file for the kubeconfig [default: $K3S_KUBECONFIG_OUTPUT]
    #[arg(long, short = 'o', value_name = "FILE")]
    write_kubeconfig: Option<PathBuf>,
    /// Mode of the kubeconfig [default: $K3S_KUBECONFIG_MODE, or 600]
    #[arg(long, value_name = "MODE")]
    write_kubeconfig_mode: Option<String>,
    /// No effect
    #[arg(long = "snapshotter", visible_aliases = ["flannel-backend", "token"], value_name = "VALUE")]
    _replaced: Vec<String>,
    /// No effect; network policies stay enforced
    #[arg(long = "disable-helm-controller", visible_aliases = ["disable-cloud-controller", "disable-network-policy"], action = clap::ArgAction::Count)]
    _absent: u8,
    #[command(flatten)]
    settings: AllSettings,
}

impl Flags {
    fn is_disabled(&self, add_on: &str) -> bool {
        self.disable.iter().any(|name| name == add_on)
    }

    /// The settings that the flags stand for.
    fn settings(&self) -> Result<Settings> {
        let mut settings = Settings::default();
        for (name, value) in ADD_ONS.iter().filter(|(name, _)| self.is_disabled(name)).filter_map(|it| it.1) {
            settings.set(name, [value])?;
        }
        settings.extend(kubeadm::of_flags(&self.kubelet_arg)?);
        for (name, values) in [
            ("node-labels", &self.node_label[..]),
            ("register-with-taints", &self.node_taint),
            ("secure-port", self.https_listen_port.as_slice()),
        ] {
            if !values.is_empty() {
                settings.set(name, values)?;
            }
        }
        settings.extend(self.settings.0.clone());
        Ok(settings)
    }
}

/// Writes the defaults that differ in k3s. As flags, they would be saved, and would take precedence over `config.yaml`.
fn write_defaults(paths: &Paths) -> Result<()> {
    files::replace(&paths.k3s_defaults(), b"load-balancer: nodes\n", 0o644)
}

fn file_mode(text: &str) -> Result<u32> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    mode.context("the mode of the kubeconfig must be an octal number up to 777, such as 644")
}

pub(super) fn run(paths: &Paths, flags: &Flags) -> Result<()> {
    let mode = flags.write_kubeconfig_mode.clone().or_else(|| std::env::var("K3S_KUBECONFIG_MODE").ok());
    let mode = mode.as_deref().map_or(Ok(0o600), file_mode)?;
    let further =
        flags.write_kubeconfig.clone().or_else(|| Some(std::env::var_os("K3S_KUBECONFIG_OUTPUT")?.into()));
    write_defaults(paths)?;
    setup::init(paths, flags.settings()?, &[], None)?;
    let kubeconfig = kubeconfigs::of_administrator(paths, None)?;
    for file in further.into_iter().chain([paths.at(KUBECONFIG)]) {
        files::replace(&file, kubeconfig.as_bytes(), mode)?;
    }
    if !flags.is_disabled("local-storage") {
        add_storage_class(paths)?;
    }
    apply_manifests(paths);
    // Testcontainers waits for this line of k3s.
    println!("Node controller sync successful");
    Ok(())
}

/// Manifests for k3s know the StorageClass by this name.
fn add_storage_class(paths: &Paths) -> Result<()> {
    let class = json!({"metadata": {"name": "local-path"}, "provisioner": skep_object::local_volumes::PROVISIONER, "volumeBindingMode": "WaitForFirstConsumer"});
    match api::administrator(paths)?.call(
        Method::POST,
        "/apis/storage.k8s.io/v1/storageclasses",
        Some(&class),
    ) {
        Err(refusal) if refusal.code != 409 => {
            Err(refusal).context("cannot create the StorageClass local-path")
        }
        _ => Ok(()),
    }
}

/// As with k3s, a file that cannot be applied does not stop the cluster.
fn apply_manifests(paths: &Paths) {
    let folder = paths.at(MANIFESTS);
    if entries::paths(&folder).next().is_none() {
        return;
    }
    let arguments = ["apply".as_ref(), "--server-side".as_ref(), "-Rf".as_ref(), folder.as_os_str()];
    // One file may need the namespace or the definition of a later one.
    let apply = || programs::run(paths, "kubectl", &arguments).map_err(|error| format!("{error:#}"));
    if let Err(error) = api::wait("the folder of manifests", Duration::from_secs(10), apply) {
        eprintln!(
            "{error:#}\nThe other objects are applied. To try again: kubectl apply --server-side -Rf {MANIFESTS}"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args, FromArgMatches};

    fn translated(line: &str) -> Result<String, String> {
        let command = Flags::augment_args(clap::Command::new("server").no_binary_name(true));
        let matches = command.try_get_matches_from(line.split(' ')).map_err(|error| error.to_string())?;
        let settings = Flags::from_arg_matches(&matches).unwrap().settings();
        settings.map(|settings| settings.to_yaml()).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn flags_become_settings_have_no_effect_or_are_refused_by_name() {
        let line = "--disable=traefik,servicelb --kubelet-arg=max-pods=7 --kube-apiserver-arg --service-node-port-range=80-90 --token a \
                    --node-label a=b --snapshotter=native --disable-helm-controller --disable-network-policy --tls-san=a";
        let yaml = translated(line).unwrap();
        for part in ["load-balancer: \"off\"", "max-pods: \"7\"", "80-90", "a=b", "tls-san"] {
            assert!(yaml.contains(part), "{part}: {yaml}");
        }
        for (line, name) in [
            ("--kubelet-arg=read-only-port=1", "read-only-port"),
            ("--disable=x", "'x'"),
            ("--docker", "--docker"),
        ] {
            assert!(translated(line).unwrap_err().contains(name), "{line}");
        }
    }

    #[test]
    fn mode_of_the_kubeconfig_has_only_permissions() {
        assert_eq!(
            ["644", "0600", "4755", "688", "rw", ""].map(|text| file_mode(text).ok()),
            [Some(0o644), Some(0o600), None, None, None, None]
        );
    }

    #[test]
    fn a_later_edit_of_the_settings_replaces_a_default_of_k3s() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let write = |file: PathBuf, text: &str| files::replace(&file, text.as_bytes(), 0o644).unwrap();
        write(paths.image_defaults(), "tunnel: always");
        write_defaults(&paths).unwrap();
        write(paths.flags_config(), &translated("--disable=traefik --tls-san=a").unwrap());
        let mode = || Settings::of_machine(&paths).unwrap().text("load-balancer").unwrap();
        assert_eq!(mode(), "nodes");
        write(paths.config(), "load-balancer: \"off\"");
        assert_eq!(mode(), "off");
    }
}
