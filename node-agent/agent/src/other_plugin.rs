//! The change between Skep's pod network and another CNI plugin, and the pods that are in the wrong one.

use crate::agent::{Base, network_config, pod_networks};
use crate::status::Subject;
use crate::{addresses, qdiscs, routes, tasks};
use serde_json::json;
use skep_client::{Collection, Patch, PodCidrs, WriteOptions};
use skep_pod_interfaces::veth::Sources;
use skep_pod_interfaces::{Network, precedence};
use skep_settings::pod_network::NetworkMode;
use skep_views::{NodeDetails, PodDetails, View as _};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// Interval between checks.
const PERIOD: Duration = Duration::from_secs(5);

/// Removes what an earlier agent has made for the parts that other programs provide now. From then on, reports pods that still use it, or
/// that the plugin has put outside of the pod CIDRs.
pub(crate) async fn make_way(base: &Base) -> anyhow::Result<()> {
    let flags = &base.flags;
    let cidrs = PodCidrs::follow(base.client.clone(), pod_networks(flags), &flags.data_dir);
    let had_network = flags.cni_conf_dir.join(precedence::OWN).exists();
    if had_network {
        routes::remove(&cidrs.all()).await?;
    }
    if (had_network || flags.network_mode == NetworkMode::External)
        && skep_dataplane::remove_all(&flags.bpffs, &flags.cluster_name, &flags.node_name)?
    {
        qdiscs::remove_empty().await?;
    }
    let (base, config) = (base.clone(), network_config(flags, Sources { v4: None, v6: None }, None));
    let mut left = skep_pod_interfaces::uninstall(&config)?;
    tasks::spawn(async move {
        loop {
            let pods = connected_pods(&base);
            let outside =
                pods.iter().find(|(.., ips)| ips.iter().any(|ip| !cidrs.any(|net| net.contains(ip))));
            let outside = outside.map(|(namespace, name, _)| {
                format!(
                    "pod {namespace}/{name} has an address outside of cluster-cidr, so the cluster's DNS refuses it: give the CNI \
                     plugin that range, and delete the pods"
                )
            });
            let former = (left > 0).then(|| {
                format!(
                    "{left} pods are still in Skep's removed network, without policies: restart the machine"
                )
            });
            base.status.set_problems(Subject::StrayPods, former.into_iter().chain(outside).collect());
            tokio::time::sleep(PERIOD).await;
            if left > 0 {
                left = skep_pod_interfaces::uninstall(&config).unwrap_or(left);
            }
        }
    });
    Ok(())
}

/// Removes the condition that Calico leaves when it is uninstalled, which keeps all new pods from the node.
pub(crate) async fn clear_former_condition(base: Base) {
    base.informers.node.synced().await;
    let name = base.flags.node_name.as_str();
    let is_left = |node: NodeDetails| node.status.conditions.iter().any(|one| one.reason == "CalicoIsDown");
    let patch = Patch::Strategic(
        json!({"status": {"conditions": [{"type": "NetworkUnavailable", "$patch": "delete"}]}}),
    );
    while base.informers.node.get("", name).is_some_and(|node| is_left(NodeDetails::decode(&node))) {
        let target = Collection::core("nodes").object(name).sub("status");
        if let Err(status) = base.client.patch(&target, &patch, &WriteOptions::default()).await {
            tracing::warn!(%status, "cannot remove the condition NetworkUnavailable; retrying");
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// Reports the pods that a former plugin has connected, until there are none.
pub(crate) async fn report_former_pods(base: Base, network: Network) {
    base.informers.pods.synced().await;
    let mut before = BTreeSet::new();
    loop {
        let mut found = BTreeSet::new();
        for (namespace, name, _) in connected_pods(&base) {
            if network.sandbox(&namespace, &name).await.is_none() {
                found.insert(format!("{namespace}/{name}"));
            }
        }
        // After a restart of the machine, the status of a pod is outdated for a moment.
        let problem = found.intersection(&before).next().map(|pod| {
            format!("pod {pod} is in the network of another CNI plugin, without Skep's policies and Services: restart the machine")
        });
        base.status.set_problems(Subject::StrayPods, Vec::from_iter(problem));
        if found.is_empty() {
            return;
        }
        before = found;
        tokio::time::sleep(PERIOD).await;
    }
}

/// Namespace, name and addresses of the pods of this node that have a network of their own.
fn connected_pods(base: &Base) -> Vec<(String, String, Vec<IpAddr>)> {
    let pods = base.informers.pods.list().into_iter();
    let all = pods.map(|pod| {
        (
            pod.meta().namespace.to_string(),
            pod.meta().name.to_string(),
            addresses::of_pod(&PodDetails::decode(&pod)),
        )
    });
    all.filter(|(.., ips)| !ips.is_empty()).collect()
}
