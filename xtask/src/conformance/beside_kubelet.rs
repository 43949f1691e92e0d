//! A cluster of Kubernetes' own programs in which Skep's chart has installed the agent and the DNS server.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde_json::{Value, json};

use crate::builder::Profile;
use crate::cluster::program::cgroup_root;
use crate::cluster::{Config, containerd};
use crate::kubernetes::kubelet::NODE_DIR;
use crate::kubernetes::{self, Cluster};
use crate::layout::Layout;
use crate::proc::until;
use crate::run::{captured, command, text};
use crate::ui::Step;
use crate::{helm, package};

/// Name of the chart's release, and of the agent's DaemonSet.
const RELEASE: &str = "skep";
const NAMESPACE: &str = "kube-system";
/// The oldest version of Kubernetes whose API has the range of Services, which the chart reads.
const OLDEST: (u32, u32) = (1, 33);
/// Time limit for the chart's pods to be ready.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(300);

/// The agent's part beside a kubelet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// The network of pods, network policies and Services.
    Network,
    /// Services, beside the CNI plugin `ptp`.
    Services,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 2] = [Self::Network, Self::Services];

    /// As in the chart's values.
    const fn name(self) -> &'static str {
        match self {
            Self::Network => "network",
            Self::Services => "services",
        }
    }
}

/// The absolute path of the folder in `--against`, with programs that suit this machine and the chart.
pub(crate) fn programs(folder: &Path) -> Result<PathBuf> {
    let folder = kubernetes::programs(folder, kubernetes::PROGRAMS)?;
    let printed = text(command(folder.join("kube-apiserver")).arg("--version"))?;
    ensure!(
        version(&printed).is_some_and(|version| version >= OLDEST),
        "--against: the chart needs Kubernetes {}.{} or later, and this kube-apiserver is {:?}. If you have built it, set \
         `k8s.io/component-base/version.gitVersion` with -ldflags",
        OLDEST.0,
        OLDEST.1,
        printed.trim()
    );
    Ok(folder)
}

/// Major and minor version in the output of `kube-apiserver --version`, such as `Kubernetes v1.36.2`.
fn version(printed: &str) -> Option<(u32, u32)> {
    let mut numbers = printed.trim().strip_prefix("Kubernetes v")?.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Starts the cluster, and waits until its nodes and the chart's pods are ready. `programs` is the folder with Kubernetes' programs.
pub(super) fn start(
    layout: &Layout,
    programs: &Path,
    create: impl FnOnce() -> Result<Config>,
    role: Role,
    keep: bool,
) -> Result<Cluster> {
    let image = package::image(layout, Profile::Release)?;
    let helm = helm::program(layout)?;
    let cluster = Cluster::start(layout, programs, create()?.ipv4_only(), keep)?;
    if role == Role::Services {
        cluster.install_plugin()?;
    }
    containerd::import(&cluster.config, &[image])?;
    install_chart(layout, &cluster, &helm, role)?;
    // With the role `network`, the nodes are Ready once the agents run.
    await_pods(&cluster)?;
    cluster.await_nodes()?;
    Ok(cluster)
}

/// Installs the chart, which reads the address of the API server and the range of Services from the cluster.
fn install_chart(layout: &Layout, cluster: &Cluster, helm: &Path, role: Role) -> Result<()> {
    let step = Step::begin("installing the chart");
    let config = &cluster.config;
    let cgroup = cgroup_root(config, cluster.first_node()?)?.context("the node has no cgroup")?;
    let cgroups = cgroup.parent().context("the node has the root cgroup")?;
    let file = config.dir.join("values.json");
    let values = values(config, role, cgroups, &config.facts()?.cluster_dns);
    fs::write(&file, serde_json::to_vec_pretty(&values)?)?;
    let mut install = command(helm);
    install.args(["install", RELEASE]).arg(layout.root.join("charts/skep")).args(["--namespace", NAMESPACE]);
    install.arg("--kubeconfig").arg(cluster.kubeconfig()).arg("--values").arg(&file);
    // Helm's caches go there.
    install.env("HOME", &config.dir).env("NO_PROXY", "*").env("no_proxy", "*");
    captured(&mut install)?;
    step.done("");
    Ok(())
}

/// The chart's values. Apart from the role, the DNS server and the range of pods, they differ from the defaults because the nodes share a
/// machine: `cgroups` contains the cgroups of the nodes.
fn values(config: &Config, role: Role, cgroups: &Path, dns: &str) -> Value {
    let mut arguments = vec![
        format!("--cluster-name={}", config.name),
        format!("--cgroup-root={}/$(NODE_NAME)", cgroups.display()),
    ];
    arguments.extend_from_slice(&config.agent_args);
    json!({
        "role": role.name(),
        "clusterCIDR": config.cluster_cidr,
        "dns": {"enabled": true, "clusterIP": dns, "port": config.dns_port},
        "cni": {"confDir": format!("{NODE_DIR}/cni/net.d"), "binDir": format!("{NODE_DIR}/cni/bin")},
        "extraArgs": arguments,
    })
}

/// Waits until the agent and the DNS server are ready on all nodes.
fn await_pods(cluster: &Cluster) -> Result<()> {
    let step = Step::begin("waiting for the chart's pods");
    let nodes = cluster.config.nodes.len();
    for name in [RELEASE.to_owned(), format!("{RELEASE}-dns")] {
        let path = format!("/apis/apps/v1/namespaces/{NAMESPACE}/daemonsets/{name}");
        let is_ready = || {
            let found = cluster.api.get(&path).and_then(|response| response.success());
            found.is_ok_and(|found| found["status"]["numberReady"] == nodes)
        };
        ensure!(
            until(ROLLOUT_TIMEOUT, is_ready),
            "the DaemonSet {name} was not ready within {} s\n{}\n{}",
            ROLLOUT_TIMEOUT.as_secs(),
            pod_logs(cluster),
            cluster.logs()
        );
    }
    step.done("");
    Ok(())
}

/// The state of the chart's containers, and the last lines that they logged.
fn pod_logs(cluster: &Cluster) -> String {
    let path = format!("/api/v1/namespaces/{NAMESPACE}/pods");
    let pods = match cluster.api.list(&path) {
        Ok(pods) => pods,
        Err(error) => return format!("{error:#}"),
    };
    let of = |pod: &Value| {
        let name = pod["metadata"]["name"].as_str().unwrap_or_default();
        let state = &pod["status"]["containerStatuses"][0]["state"];
        let log = cluster.api.get(&format!("{path}/{name}/log?tailLines=8"));
        let log = log
            .map_or_else(|error| format!("{error:#}"), |log| String::from_utf8_lossy(&log.body).into_owned());
        format!("--- {name} {state}\n{log}")
    };
    pods.iter().map(of).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_of_two_nodes_have_a_cgroup_each() {
        let config = Config { name: "a".into(), ..Config::new(Path::new("/x")).unwrap() };
        let values = values(&config, Role::Services, Path::new("/cgroups/skep/a"), "10.96.0.10");
        assert_eq!(values["extraArgs"][1], "--cgroup-root=/cgroups/skep/a/$(NODE_NAME)");
        let chart = include_str!("../../../charts/skep/templates/agent.yaml");
        assert!(chart.contains("name: NODE_NAME"), "the kubelet replaces it");
    }

    #[test]
    fn programs_without_a_version_are_older_than_the_chart_needs() {
        assert_eq!(version("Kubernetes v1.36.2\n"), Some((1, 36)));
        assert_eq!(version("Kubernetes v1.37.0-rc.0+1\n"), Some((1, 37)));
        assert!(version("Kubernetes v0.0.0-master+$Format:%H$\n").is_some_and(|version| version < OLDEST));
        assert_eq!(version("etcd Version: 3.6.0"), None);
    }

    #[test]
    fn roles_are_those_of_the_chart() {
        let schema: Value =
            serde_json::from_str(include_str!("../../../charts/skep/values.schema.json")).unwrap();
        let roles = schema["properties"]["role"]["enum"].as_array().unwrap();
        assert_eq!(roles.len(), Role::ALL.len());
        for role in Role::ALL {
            assert!(roles.contains(&Value::from(role.name())), "{}", role.name());
        }
    }
}
