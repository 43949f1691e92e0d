//! `kubeadm init` and `kubeadm join` as kind calls them.

use crate::setup;
use anstream::println;
use anyhow::{Context, Result, anyhow, bail, ensure};
use jiff::SignedDuration;
use serde_json::{Value, json};
use skep_configuration::{Paths, Settings, files, text};
use skep_foreign_flags::{Translation, plain};
use skep_local_node::own_node;
use skep_object::well_known::CONTROL_PLANE;
use skep_setup::join::Target;
use std::os::unix::process::CommandExt;

/// kind's token is the same in all clusters, and is needed only while it creates one.
const TOKEN_TTL: SignedDuration = SignedDuration::from_mins(15);
/// A link to `skep` that replaces BusyBox's `cat` between the end of `kubeadm init` and the first manifest that kind reads.
const CAT: &str = "/usr/sbin/cat";

pub(super) fn run(paths: &Paths, arguments: &[String]) -> Result<()> {
    let joins = match arguments.first().map(String::as_str) {
        Some("init") => false,
        Some("join") => true,
        _ => bail!("this image has kubeadm only for `kind create cluster`: use `skep --help`"),
    };
    let (translation, node) = read(&text::read(&paths.at("/kind/kubeadm.conf"))?, joins)?;
    let mut flags = setup::settings(&translation).context("kind's configuration")?;
    containerd_patches(paths, &mut flags)?;
    let get =
        |key: &str| node.pointer(key).map(plain).with_context(|| format!("kind's configuration lacks {key}"));
    let token = |key: &str| get(key)?.parse().map_err(|error: String| anyhow!(error));
    if joins {
        let address = get("/discovery/bootstrapToken/apiServerEndpoint")?;
        let token = token("/discovery/bootstrapToken/token")?;
        return setup::join(paths, &Target { address, token, pins: Vec::new(), server: false }, flags);
    }
    // `kind get kubeconfig --internal` prints that file, and the node's address may change at a restart.
    let host = format!("--kubeconfig-host={}", own_node::host_name()?);
    flags.set("server-args", [flags.values("server-args"), &[host]].concat())?;
    setup::init(paths, flags, &[], Some((token("/bootstrapTokens/0/token")?, TOKEN_TTL)))?;
    files::link(&paths.at(CAT), "../bin/skep".as_ref())
}

/// Acts as `cat`, to detect `disableDefaultCNI`. kind does not pass that option to a node, but with it, kind skips the manifest of its CNI
/// plugin and reads the manifest for storage first.
pub(super) fn cat(paths: &Paths, arguments: &[String]) -> Result<()> {
    if let Some(manifest) = arguments.first().and_then(|file| file.strip_prefix("/kind/manifests/")) {
        std::fs::remove_file(paths.at(CAT))?;
        if manifest == "default-storage.yaml"
            && let Err(error) = setup::leave_network(paths)
        {
            // kind would ignore a failure of `cat`. It stops with this text when kubectl cannot apply the object.
            println!(
                "{}",
                json!({"apiVersion": "v1", "kind": format!("disableDefaultCNI has failed: {error:#}"), "metadata": {"name": "a"}})
            );
            return Ok(());
        }
    }
    Err(std::process::Command::new("/usr/bin/cat").args(arguments).exec().into())
}

/// Translates the documents that apply to a node, and returns the one about the node itself.
fn read(text: &str, joins: bool) -> Result<(Translation, Value)> {
    let (mut translation, mut node) = (Translation::default(), Value::Null);
    let mut documents =
        serde_saphyr::from_multiple::<Value>(text).context("kind's configuration is invalid")?;
    // The flags of a node take precedence over the kubelet's file.
    documents.sort_by_key(|document| document.get("nodeRegistration").is_some());
    for mut document in documents {
        match (&*plain(&document["kind"]), joins) {
            ("ClusterConfiguration" | "InitConfiguration", true) | ("JoinConfiguration", false) => continue,
            ("ClusterConfiguration", _) => ensure!(
                !plain(&document["controlPlaneEndpoint"]).contains("-external-load-balancer:"),
                "Skep in kind has one control-plane node: remove the others"
            ),
            ("InitConfiguration" | "JoinConfiguration", _) => {
                // As with kubeadm. kind removes the taint from the only node, and fails if it is missing.
                if !joins && document["nodeRegistration"]["taints"].is_null() {
                    document["nodeRegistration"]["taints"] =
                        json!([{"key": CONTROL_PLANE, "effect": "NoSchedule"}]);
                }
                node = document.clone();
            }
            _ => {}
        }
        translation.document(&document);
    }
    Ok((translation, node))
}

/// Adopts `containerdConfigPatches`, which kind has applied to an empty file.
fn containerd_patches(paths: &Paths, flags: &mut Settings) -> Result<()> {
    let mut patches: toml::Table = text::read(&paths.at("/etc/containerd/config.toml"))?.parse()?;
    let plugins = patches.get_mut("plugins").and_then(toml::Value::as_table_mut).into_iter().flatten();
    let registries = plugins
        .filter_map(|(_, plugin)| plugin.as_table_mut()?.remove("registry")?.try_into::<toml::Table>().ok());
    let mut mirrors = Vec::new();
    for (key, value) in registries.flatten() {
        let value = serde_json::to_value(value)?;
        match &*key {
            "mirrors" => {
                for (registry, mirror) in value.as_object().into_iter().flatten() {
                    let urls = mirror["endpoint"].as_array().into_iter().flatten();
                    mirrors.extend(urls.map(|url| format!("{registry}={}", plain(url))));
                }
            }
            // k3s has taken the keys of its file from this table.
            "configs" => files::replace(
                &paths.at("/etc/skep/registries.yaml"),
                json!({key: value}).to_string().as_bytes(),
                0o600,
            )?,
            "config_path" if paths.at(&plain(&value)) == paths.registries() => {}
            _ => bail!(
                "Skep cannot honour registry.{key} in containerdConfigPatches: use a hosts.toml below {}",
                paths.registries().display()
            ),
        }
    }
    if !mirrors.is_empty() {
        flags.set("registry-mirrors", mirrors)?;
    }
    if patches.keys().all(|key| key == "version") {
        return Ok(());
    }
    files::replace(&paths.containerd_additions().join("kind.toml"), patches.to_string().as_bytes(), 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str, joins: bool) -> Result<String, String> {
        let settings = read(text, joins).and_then(|(translation, _)| setup::settings(&translation));
        settings.map(|settings| settings.to_yaml()).map_err(|error| format!("{error:#}"))
    }

    /// The settings for a control-plane node with these keys in the documents of the cluster and of the kubelet.
    fn translated(cluster: &str, kubelet: &str) -> Result<String, String> {
        let text = format!(
            "{{kind: ClusterConfiguration, clusterName: a, {cluster}}}\n---\n{{kind: KubeletConfiguration, {kubelet}}}\n---\n\
             {{kind: InitConfiguration, nodeRegistration: {{taints: []}}}}\n---\n\
             {{kind: JoinConfiguration, nodeRegistration: {{name: other}}}}\n"
        );
        settings(&text, false)
    }

    #[test]
    fn both_versions_of_the_configuration_become_settings() {
        let maps =
            "apiServer: {extraArgs: {runtime-config: '', service-node-port-range: 80-90, oidc-client-id: a}}";
        let lists = "apiServer: {extraArgs: [{name: service-node-port-range, value: 80-90}, {name: oidc-client-id, value: a}]}";
        let kubelet = "maxPods: 7, systemReserved: {cpu: 1, memory: 1Gi}, evictionHard: {nodefs.available: 0%}, featureGates: {AllAlpha: false}";
        let expected = "max-pods: \"7\"\n\
                        server-args: [\"--oidc-client-id=a\"]\nservice-node-port-range: \"80-90\"\n\
                        system-reserved: [\"cpu=1\", \"memory=1Gi\"]\n";
        for cluster in [maps, lists] {
            assert_eq!(translated(cluster, kubelet).as_deref(), Ok(expected));
        }
        let without_proxy = translated("skipPhases: [preflight, addon/kube-proxy]", "");
        assert_eq!(without_proxy.unwrap(), "pod-network: \"external\"\nservice-proxy: \"off\"\n");
    }

    #[test]
    fn what_skep_cannot_honour_is_refused_by_name() {
        for (cluster, kubelet, name) in [
            ("controlPlaneEndpoint: 'a-external-load-balancer:6443'", "", "one control-plane node"),
            ("apiServer: {extraArgs: {runtime-config: apps/v1=false}}", "", "runtime-config"),
            ("etcd: {external: {endpoints: [a]}}", "", "etcd.external.endpoints"),
            ("networking: {podSubnet: 'fd00::/56,10.244.0.0/16'}", "", "ipFamily"),
            ("", "featureGates: {AllAlpha: true}", "AllAlpha=true"),
            ("", "readOnlyPort: 10255", "readOnlyPort"),
            ("", "maxPods: many", "max-pods"),
        ] {
            let error = translated(cluster, kubelet).unwrap_err();
            assert!(error.contains(name), "{error}");
        }
    }

    #[test]
    fn only_a_control_plane_node_has_a_taint_by_default() {
        let text = "{kind: InitConfiguration}\n---\n{kind: JoinConfiguration}\n";
        let has_taint = |joins| settings(text, joins).unwrap().contains(CONTROL_PLANE);
        assert_eq!([false, true].map(has_taint), [true, false]);
    }

    #[test]
    fn mirrors_and_logins_of_patches_are_adopted() {
        let root = tempfile::tempdir().unwrap();
        let (paths, mut flags) = (Paths::below(root.path()), Settings::default());
        let patches = "[plugins.cri.registry]\nmirrors.\"a.example:5000\".endpoint = [\"http://b:5000\"]\nconfigs.b.tls.insecure_skip_verify = true\n";
        files::replace(&paths.at("/etc/containerd/config.toml"), patches.as_bytes(), 0o644).unwrap();
        containerd_patches(&paths, &mut flags).unwrap();
        assert_eq!(flags.values("registry-mirrors"), ["a.example:5000=http://b:5000"]);
        assert_eq!(
            text::read(&paths.registries_yaml()).unwrap(),
            r#"{"configs":{"b":{"tls":{"insecure_skip_verify":true}}}}"#
        );
    }
}
