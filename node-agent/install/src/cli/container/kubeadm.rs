//! `kubeadm init` and `kubeadm join` as kind calls them. Each key of kind's configuration becomes a setting, has no meaning for Skep, or is
//! refused by its name.

use super::setup;
use crate::cli::join::Target;
use crate::settings::{Kind, find};
use crate::{Paths, Settings, files, text};
use anyhow::{Context, Result, anyhow, bail, ensure};
use jiff::SignedDuration;
use serde_json::{Value, json};
use skep_object::well_known::CONTROL_PLANE;
use skep_settings::feature_gates;
use std::collections::BTreeMap;

/// Keys that are settings under another name.
const RENAMED: &[(&str, &str)] = &[
    ("apiServer.certSANs", "tls-san"),
    ("networking.podSubnet", "cluster-cidr"),
    ("networking.serviceSubnet", "service-cluster-ip-range"),
    ("networking.dnsDomain", "cluster-domain"),
    ("localAPIEndpoint.bindPort", "secure-port"),
    ("nodeRegistration.name", "node-name"),
    ("KubeletConfiguration.imageGCHighThresholdPercent", "image-gc-high-threshold"),
];
/// Beginnings of the keys that change nothing. The node finds its addresses itself, because they change at a restart.
const IGNORED: &str = "kubernetesVersion clusterName localAPIEndpoint.advertiseAddress nodeRegistration.criSocket \
    nodeRegistration.kubeletExtraArgs.node-ip imageRepository etcd.local. KubeProxyConfiguration.metricsBindAddress \
    nodeRegistration.ignorePreflightErrors discovery. bootstrapTokens \
    controllerManager.extraArgs.enable-hostpath-provisioner controllerManager.extraArgs.bind-address scheduler.extraArgs.bind-address \
    KubeletConfiguration.cgroup KubeletConfiguration.failSwapOn KubeletConfiguration.address KubeletConfiguration.healthzBindAddress \
    KubeletConfiguration.serverTLSBootstrap KubeProxyConfiguration.mode KubeProxyConfiguration.iptables. KubeProxyConfiguration.ipvs. \
    KubeProxyConfiguration.conntrack.";
const TAINTS: &str = "nodeRegistration.taints";
/// kind's token is the same in all clusters, and is needed only while it creates one.
const TOKEN_TTL: SignedDuration = SignedDuration::from_mins(15);

/// Values by the paths of their keys, such as `networking.podSubnet`.
type Keys = BTreeMap<String, Value>;

pub(super) fn run(paths: &Paths, arguments: &[String]) -> Result<()> {
    let joins = match arguments.first().map(String::as_str) {
        Some("init") => false,
        Some("join") => true,
        _ => bail!("this image has kubeadm only for `kind create cluster`: use `skep --help`"),
    };
    let keys = read(&text::read(&paths.at("/kind/kubeadm.conf"))?, joins)?;
    let mut flags = settings(&keys).context("kind's configuration")?;
    containerd_patches(paths, &mut flags)?;
    let get = |key: &str| keys.get(key).with_context(|| format!("kind's configuration lacks {key}"));
    let token = |value: &Value| plain(value).parse().map_err(|error: String| anyhow!(error));
    if joins {
        let address = plain(get("discovery.bootstrapToken.apiServerEndpoint")?);
        let token = token(get("discovery.bootstrapToken.token")?)?;
        return setup::join(paths, &Target { address, token, pins: Vec::new(), server: false }, flags);
    }
    setup::init(paths, flags, &[], Some((token(&get("bootstrapTokens")?[0]["token"])?, TOKEN_TTL)))
}

/// The keys of the documents that apply to a node.
fn read(text: &str, joins: bool) -> Result<Keys> {
    let mut keys = Keys::new();
    for mut document in
        serde_saphyr::from_multiple::<Value>(text).context("kind's configuration is invalid")?
    {
        let kind = plain(&document["kind"]);
        if let Some(fields) = document.as_object_mut() {
            fields.retain(|name, _| !["apiVersion", "kind", "metadata"].contains(&name.as_str()));
        }
        match (&*kind, joins) {
            ("ClusterConfiguration" | "InitConfiguration", true) | ("JoinConfiguration", false) => {}
            ("ClusterConfiguration" | "InitConfiguration" | "JoinConfiguration", _) => {
                flatten("", document, &mut keys)
            }
            _ => flatten(&format!("{kind}."), document, &mut keys),
        }
    }
    // As with kubeadm. kind removes the taint from the only node, and fails if it is missing.
    let taints = if joins { json!([]) } else { json!([{"key": CONTROL_PLANE, "effect": "NoSchedule"}]) };
    keys.entry(TAINTS.to_owned()).or_insert(taints);
    Ok(keys)
}

fn flatten(prefix: &str, value: Value, keys: &mut Keys) {
    match value {
        Value::Null => {}
        Value::Object(fields) => {
            fields.into_iter().for_each(|(name, it)| flatten(&format!("{prefix}{name}."), it, keys))
        }
        // v1beta4 has such lists where v1beta3 has maps.
        Value::Array(flags) if prefix.ends_with("Args.") => {
            keys.extend(
                flags
                    .into_iter()
                    .map(|flag| (format!("{prefix}{}", plain(&flag["name"])), flag["value"].clone())),
            );
        }
        value => drop(keys.insert(prefix.trim_end_matches('.').to_owned(), value)),
    }
}

/// A value as a flag has it.
fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(all) => all.iter().map(plain).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// The values of a list, or else the one value.
fn values(value: &Value) -> Vec<String> {
    value.as_array().map_or_else(|| vec![plain(value)], |all| all.iter().map(plain).collect())
}

/// `max-pods` for `maxPods`.
fn kebab(name: &str) -> String {
    skep_object::names::separate_words(name, '-')
}

/// The settings for flags of Kubernetes' programs, each in the form `NAME=VALUE`.
pub(super) fn of_flags(flags: &[String]) -> Result<Settings> {
    let split = flags.iter().map(|flag| flag.split_once('=').unwrap_or((flag, "true")));
    settings(
        &split
            .map(|(name, value)| (format!("extraArgs.{}", name.trim_start_matches('-')), value.into()))
            .collect(),
    )
}

/// The setting of pairs and the name within it, for a key such as `KubeletConfiguration.systemReserved.memory`.
fn pair(key: &str) -> Option<(String, &str)> {
    let (field, name) = key.strip_prefix("KubeletConfiguration.")?.split_once('.')?;
    Some((kebab(field), name)).filter(|(setting, _)| find(setting).is_some_and(|key| key.kind == Kind::Pairs))
}

fn settings(keys: &Keys) -> Result<Settings> {
    let mut lists = BTreeMap::<String, Vec<String>>::new();
    let mut add = |name: &str, values: Vec<String>| lists.entry(name.to_owned()).or_default().extend(values);
    let mut refused = Vec::new();
    let taints = keys.get(TAINTS).and_then(Value::as_array).into_iter().flatten();
    let taint =
        |it: &Value| format!("{}={}:{}", plain(&it["key"]), plain(&it["value"]), plain(&it["effect"]));
    add("register-with-taints", taints.map(taint).collect());
    for (key, value) in keys {
        let text = plain(value);
        let flag = key.split_once("Args.").map(|(_, flag)| flag.to_owned());
        let name = RENAMED.iter().find(|(from, _)| from == key).map(|(_, to)| (*to).to_owned());
        let name = name
            .or(flag)
            .or_else(|| key.strip_prefix("KubeletConfiguration.").map(kebab))
            .unwrap_or_default();
        if let Some((_, gate)) = key.split_once("featureGates.") {
            refused.extend(feature_gates::check(&format!("{gate}={text}")).err());
        } else if let Some(signal) = key.strip_prefix("KubeletConfiguration.evictionHard.") {
            add("eviction-hard", Vec::from_iter((text != "0%").then(|| format!("{signal}<{text}"))));
        } else if let Some((setting, name)) = pair(key) {
            add(&setting, vec![format!("{name}={text}")]);
        } else if key.ends_with("Subnet") && text.split(',').next().is_some_and(|first| first.contains(':')) {
            refused.push("Skep needs IPv4 as the first family: use `ipFamily: ipv4`, or `dual` with the IPv4 subnets first".into());
        } else if text.is_empty() || IGNORED.split(' ').any(|start| key.starts_with(start)) {
            // Nothing to do.
        } else if find(&name).is_some() {
            add(&name, values(value));
        } else {
            let is_in_place = |volume: &Value| volume["hostPath"] == volume["mountPath"];
            match (&**key, &*name) {
                (TAINTS, _) | ("skipPhases", _) if !text.contains("kube-proxy") => {}
                (_, "v") => {}
                (_, "runtime-config")
                    if text.split(',').all(|it| ["api/alpha=false", "api/beta=false"].contains(&it)) => {}
                ("controlPlaneEndpoint", _) if !text.contains("-external-load-balancer:") => {}
                ("controlPlaneEndpoint", _) => {
                    refused.push("Skep in kind has one control-plane node: remove the others".into())
                }
                ("skipPhases", _) => {
                    refused.push("Skep always serves Services itself: remove kubeProxyMode".into())
                }
                ("apiServer.extraVolumes", _)
                    if value.as_array().is_some_and(|all| all.iter().all(is_in_place)) => {}
                (_, "feature-gates") => refused.extend(feature_gates::check(&text).err()),
                (_, flag) if flag.starts_with("oidc-") => {
                    add("server-args", vec![format!("--{flag}={text}")])
                }
                _ => refused.push(format!("Skep cannot honour {key} ({text}): remove it")),
            }
        }
    }
    refused.sort();
    refused.dedup();
    ensure!(refused.is_empty(), "{}", refused.join("\n"));
    let mut settings = Settings::default();
    for (name, values) in lists.into_iter().filter(|(_, values)| !values.is_empty()) {
        settings.set(&name, values)?;
    }
    Ok(settings)
}

/// Adopts `containerdConfigPatches`, which kind has applied to an empty file.
fn containerd_patches(paths: &Paths, flags: &mut Settings) -> Result<()> {
    let mut patches: toml::Table = text::read(&paths.at("/etc/containerd/config.toml"))?.parse()?;
    let plugins = patches.get_mut("plugins").and_then(toml::Value::as_table_mut).into_iter().flatten();
    let registries = plugins.filter_map(|(_, plugin)| plugin.as_table_mut()?.remove("registry"));
    let mut keys = Keys::new();
    for registry in registries {
        flatten("", serde_json::to_value(registry)?, &mut keys);
    }
    let mut mirrors = Vec::new();
    for (key, value) in keys {
        match key.strip_prefix("mirrors.").and_then(|key| key.strip_suffix(".endpoint")) {
            Some(registry) => mirrors.extend(values(&value).iter().map(|url| format!("{registry}={url}"))),
            None if key == "config_path" && paths.at(&plain(&value)) == paths.registries() => {}
            None => bail!(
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

    /// The settings for a control-plane node with these keys in the documents of the cluster and of the kubelet.
    fn translated(cluster: &str, kubelet: &str) -> Result<String, String> {
        let text = format!(
            "{{kind: ClusterConfiguration, clusterName: a, {cluster}}}\n---\n{{kind: KubeletConfiguration, {kubelet}}}\n---\n\
             {{kind: InitConfiguration, nodeRegistration: {{taints: []}}}}\n---\n\
             {{kind: JoinConfiguration, nodeRegistration: {{name: other}}}}\n"
        );
        let settings = settings(&read(&text, false).unwrap());
        settings.map(|settings| settings.to_yaml()).map_err(|error| format!("{error:#}"))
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
    }

    #[test]
    fn what_skep_cannot_honour_is_refused_by_name() {
        for (cluster, kubelet, name) in [
            ("controlPlaneEndpoint: 'a-external-load-balancer:6443'", "", "one control-plane node"),
            (
                "apiServer: {extraArgs: {runtime-config: api/alpha=true}}",
                "",
                "runtime-config (api/alpha=true)",
            ),
            ("etcd: {external: {endpoints: [a]}}", "", "etcd.external.endpoints"),
            ("apiServer: {extraVolumes: [{hostPath: /a, mountPath: /b}]}", "", "extraVolumes"),
            ("networking: {podSubnet: 'fd00::/56,10.244.0.0/16'}", "", "ipFamily"),
            ("skipPhases: [addon/kube-proxy]", "", "kubeProxyMode"),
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
        let has_taint =
            |joins| settings(&read(text, joins).unwrap()).unwrap().to_yaml().contains(CONTROL_PLANE);
        assert_eq!([false, true].map(has_taint), [true, false]);
    }
}
