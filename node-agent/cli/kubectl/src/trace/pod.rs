//! What a Pod object says about a side of the connection. Pure: no clock or I/O.

use jiff::{SignedDuration, Timestamp};
use skep_diagnosis::workload_of;
use skep_reports::{Mesh, TraceStep, Workload};
use skep_views::pod::{ContainerPort, PodIp};
use skep_views::pod_details::{ContainerStatus, State};
use skep_views::{ConditionStatus, ObjectMeta, PodDetails, PodPhase};
use std::net::IpAddr;

/// The reason of a container that the kernel has killed for lack of memory.
const OOM: &str = "OOMKilled";
/// Time after such a kill in which the next one is likely.
const RECENT: SignedDuration = SignedDuration::from_mins(10);

/// A pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PodView {
    pub(super) namespace: String,
    pub(super) name: String,
    /// Its UID, which tells its events from those of a predecessor.
    pub(super) uid: String,
    /// The node that it runs on; `None` before it is scheduled.
    pub(super) node: Option<String>,
    /// Whether it uses the node's network.
    pub(super) on_host: bool,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) node_addresses: Vec<IpAddr>,
    /// Whether the pod's containers have exited and will not restart, so that its address may belong to another pod.
    pub(super) has_ended: bool,
    /// Why it is not Ready; `None` if it is.
    pub(super) trouble: Option<String>,
    /// Whether a failed probe is part of that reason.
    pub(super) fails_probe: bool,
    /// Whether the container that keeps it from being Ready was killed for lack of memory.
    pub(super) lacks_memory: bool,
    /// When a container was last killed for lack of memory, and its name.
    pub(super) killed: Option<(Timestamp, String)>,
    /// The entries in `ports` of its containers and sidecars.
    pub(super) ports: Vec<ContainerPort>,
    pub(super) mesh: Option<Mesh>,
}

impl PodView {
    /// Reads a Pod.
    pub(super) fn read(pod: &PodDetails) -> Self {
        let PodDetails { metadata: meta, spec, status } = pod;
        let ips = |all: &[PodIp]| all.iter().filter_map(|one| one.ip.parse().ok()).collect();
        PodView {
            namespace: meta.namespace.to_string(),
            name: meta.name.to_string(),
            uid: meta.uid.to_string(),
            node: spec.node_name.non_empty().map(str::to_owned),
            on_host: spec.host_network,
            addresses: ips(&status.pod_ips),
            node_addresses: ips(&status.host_ips),
            has_ended: pod.is_finished(),
            trouble: trouble(pod),
            fails_probe: false,
            lacks_memory: meta.deletion_timestamp.is_none()
                && stuck_container(pod).is_some_and(|(container, _)| killed(container).is_some()),
            killed: pod.container_statuses().filter_map(killed).max(),
            ports: pod.long_running().flat_map(|container| &container.ports).cloned().collect(),
            mesh: Mesh::of(|name| meta.annotations.get(name)),
        }
    }

    pub(super) fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Adds the message of a failed probe to the reason why it is not Ready.
    pub(super) fn add_probe_failure(&mut self, message: &str) {
        if let (Some(trouble), Some(line)) = (&mut self.trouble, message.lines().next()) {
            trouble.push_str("; ");
            trouble.push_str(line);
            self.fails_probe = true;
        }
    }

    /// What to do if it is not Ready.
    pub(super) fn advice(&self) -> String {
        let advice = format!("`kubectl describe pod -n {} {}` shows the details", self.namespace, self.name);
        if self.fails_probe && self.mesh == Some(Mesh::AMBIENT) {
            format!("{advice}; {}", Mesh::AMBIENT_PROBES)
        } else if (self.trouble.is_none() || self.lacks_memory) && self.killed.is_some() {
            format!("raise the container's memory limit, or let it use less; {advice}")
        } else {
            advice
        }
    }

    /// Why the pod may not answer as a server.
    pub(super) fn doubt(&self, now: Timestamp) -> Option<TraceStep> {
        let finding = match (&self.trouble, &self.killed) {
            (Some(why), _) => format!("pod {} is not Ready ({why})", self.key()),
            (None, Some((at, name))) if now.duration_since(*at) < RECENT => {
                format!("container {name} of pod {} was {OOM} at {at}", self.key())
            }
            _ => return None,
        };
        Some(TraceStep::unknown("server", finding, self.advice()))
    }

    /// The parameter that names it for the agent of its node, which only knows pods with a network of their own.
    pub(super) fn parameter(&self) -> Option<String> {
        (!self.on_host).then(|| self.key())
    }
}

/// Whether this is the controller of a pod, or the workload above that.
pub(super) fn belongs_to(pod: &ObjectMeta, kind: &str, name: &str) -> bool {
    pod.controller().is_some_and(|owner| owner.kind == kind && owner.name == name)
        || workload_of(pod) == Workload { kind, name }
}

/// When a container ended for lack of memory, and its name, if that was its last end.
fn killed(container: &ContainerStatus) -> Option<(Timestamp, String)> {
    let end = container.last_exit().filter(|end| end.reason == OOM)?;
    Some((end.finished_at.unwrap_or_default(), container.name.to_string()))
}

/// Why a pod is not Ready.
fn trouble(pod: &PodDetails) -> Option<String> {
    if pod.metadata.deletion_timestamp.is_some() {
        return Some("it is being deleted".to_owned());
    }
    if pod.is_ready() {
        return None;
    }
    if let Some(scheduled) = pod.condition("PodScheduled").filter(|one| one.status != ConditionStatus::True) {
        let why = scheduled.message.non_empty().unwrap_or("no reason is given");
        return Some(format!("it is not scheduled: {why}"));
    }
    let stuck = stuck_container(pod).map(|(_, why)| why);
    let phase = if pod.status.phase == PodPhase::Other { PodPhase::Pending } else { pod.status.phase };
    Some(stuck.unwrap_or_else(|| format!("its phase is {}", phase.as_str())))
}

/// The first container that keeps a pod from being Ready, and why.
fn stuck_container(pod: &PodDetails) -> Option<(&ContainerStatus, String)> {
    let mut unready = pod.container_statuses().filter(|container| !container.ready);
    unready.find_map(|container| Some((container, container_trouble(container)?)))
}

/// Why a container is not ready.
fn container_trouble(container: &ContainerStatus) -> Option<String> {
    let name = &container.name;
    let after = if killed(container).is_some() { format!(" after {OOM}") } else { String::new() };
    let reason = match &container.state {
        State { running: Some(_), .. } => {
            return Some(format!("container {name} runs, but is not ready{after}"));
        }
        // An init container that has done its work is no reason.
        State { terminated: Some(end), .. } if end.exit_code == 0 => return None,
        State { terminated: Some(end), .. } => end.reason.non_empty().unwrap_or("terminated"),
        State { waiting, .. } => waiting.as_ref()?.reason.non_empty().unwrap_or("waiting"),
    };
    Some(format!("container {name}: {reason}{}", if reason == OOM { "" } else { &after }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_views::FromTree as _;

    fn pod(status: Value) -> PodView {
        PodView::read(&PodDetails::from_tree(&json!({
            "metadata": {"namespace": "shop", "name": "web"}, "spec": {"nodeName": "n1"}, "status": status,
        })))
    }

    fn not_ready(state: Value) -> Option<String> {
        pod(json!({
            "phase": "Running", "conditions": [{"type": "Ready", "status": "False"}],
            "initContainerStatuses": [{"name": "setup", "ready": false, "state": {"terminated": {"exitCode": 0}}}],
            "containerStatuses": [{"name": "web", "ready": false, "state": state}],
        }))
        .trouble
    }

    #[test]
    fn pods_that_are_not_ready_have_a_reason() {
        let ready =
            json!({"podIPs": [{"ip": "10.244.0.5"}], "conditions": [{"type": "Ready", "status": "True"}]});
        let ready = pod(ready);
        assert_eq!((ready.trouble, ready.addresses), (None, vec![IpAddr::from([10, 244, 0, 5])]));
        let waiting = json!({"waiting": {"reason": "CrashLoopBackOff"}});
        assert_eq!(not_ready(waiting).unwrap(), "container web: CrashLoopBackOff");
        assert_eq!(not_ready(json!({"running": {}})).unwrap(), "container web runs, but is not ready");
        let pending =
            json!({"conditions": [{"type": "PodScheduled", "status": "False", "message": "no node"}]});
        assert_eq!(pod(pending).trouble.unwrap(), "it is not scheduled: no node");
        assert_eq!(pod(json!({})).trouble.unwrap(), "its phase is Pending");
    }

    #[test]
    fn a_loop_of_kills_for_lack_of_memory_is_named_in_each_phase() {
        let end =
            json!({"terminated": {"reason": OOM, "exitCode": 137, "finishedAt": "1970-01-01T00:00:00Z"}});
        let doubt = |ready: &str, state: &Value, second| {
            let container = json!({"name": "web", "state": state, "lastState": end});
            pod(json!({"conditions": [{"type": "Ready", "status": ready}], "containerStatuses": [container]}))
                .doubt(Timestamp::from_second(second).unwrap())
        };
        let (running, waiting) = (json!({"running": {}}), json!({"waiting": {"reason": "CrashLoopBackOff"}}));
        for (ready, state) in [("False", &waiting), ("False", &end), ("False", &running), ("True", &running)]
        {
            let step = doubt(ready, state, 60).unwrap();
            assert!(step.finding.contains(OOM) && step.remedy.contains("memory limit"), "{step:?}");
        }
        assert_eq!(doubt("True", &running, 3600), None);
    }

    #[test]
    fn pods_belong_to_their_controller_and_their_workload() {
        let owner = json!({"controller": true, "kind": "ReplicaSet", "name": "api-5d"});
        let pod = ObjectMeta::from_tree(
            &json!({"labels": {"pod-template-hash": "5d"}, "ownerReferences": [owner]}),
        );
        let owners = [("Deployment", "api"), ("ReplicaSet", "api-5d"), ("StatefulSet", "api")];
        assert_eq!(owners.map(|(kind, name)| belongs_to(&pod, kind, name)), [true, true, false]);
    }

    #[test]
    fn failed_probes_are_part_of_the_reason() {
        let mut unready = pod(json!({"phase": "Running"}));
        unready.add_probe_failure("Readiness probe failed: status 503\nbody");
        let ambient = PodView { mesh: Some(Mesh::AMBIENT), ..unready.clone() };
        assert_eq!([&unready, &ambient].map(|pod| pod.advice().contains("169.254.7.127")), [false, true]);
        assert_eq!(unready.trouble.unwrap(), "its phase is Running; Readiness probe failed: status 503");
        let mut ready = pod(json!({"conditions": [{"type": "Ready", "status": "True"}]}));
        ready.add_probe_failure("an old failure");
        assert_eq!(ready.trouble, None);
    }

    #[test]
    fn pods_in_the_network_of_the_node_are_processes_for_its_agent() {
        let own = pod(json!({}));
        assert_eq!((own.parameter().as_deref(), own.node.as_deref()), (Some("shop/web"), Some("n1")));
        assert_eq!(PodView { on_host: true, ..own }.parameter(), None);
    }
}
