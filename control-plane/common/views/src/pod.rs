//! Pods.

use crate::decode::{Field, Mode, elements};
use crate::{Condition, ConditionStatus, Decoded, Metadata, Present, Text, TextMap};
use jiff::Timestamp;
use serde::de::SeqAccess;
use skep_object::taint::Toleration;
use std::ops::Deref;
use std::time::Duration;

/// A pod with its view.
pub type PodObject = Decoded<Pod>;

strings! {
    /// The phase of a pod.
    pub enum PodPhase { Pending, Running, Succeeded, Failed, Unknown }
}

views! {
    /// A pod.
    pub struct Pod: View {
        metadata: Metadata = "metadata",
        spec: PodSpec = "spec",
        status: PodStatus = "status",
    }

    /// The spec of a pod.
    pub struct PodSpec {
        /// Empty until the pod is bound.
        node_name: Text = "nodeName",
        hostname: Text = "hostname",
        subdomain: Text = "subdomain",
        containers: Box<[Container]> = "containers",
        init_containers: Box<[Container]> = "initContainers",
        /// The requests of the whole pod.
        requests: TextMap = "resources" / "requests",
        overhead: TextMap = "overhead",
        affinity: Option<Box<Affinity>> = "affinity",
        volumes: ClaimVolumes = "volumes",
        resource_claims: Box<[Present]> = "resourceClaims",
        termination_grace_period_seconds: i64 = "terminationGracePeriodSeconds",
    }

    /// A container or init container.
    pub struct Container {
        name: Text = "name",
        ports: Box<[ContainerPort]> = "ports",
        requests: TextMap = "resources" / "requests",
        restart_policy: Text = "restartPolicy",
    }

    /// A port of a container.
    pub struct ContainerPort {
        name: Text = "name",
        container_port: u16 = "containerPort",
        protocol: Text = "protocol",
        /// 0 for none.
        host_port: u16 = "hostPort",
        host_ip: Text = "hostIP",
    }

    /// The affinity of a pod, as far as it names nodes.
    pub struct Affinity {
        required_node_terms: Box<[NodeSelectorTerm]> =
            "nodeAffinity" / "requiredDuringSchedulingIgnoredDuringExecution" / "nodeSelectorTerms",
    }

    /// A term of node affinity.
    pub struct NodeSelectorTerm {
        match_fields: Box<[FieldRequirement]> = "matchFields",
    }

    /// A requirement on a field of a node.
    pub struct FieldRequirement {
        key: Text = "key",
        operator: Text = "operator",
        values: Box<[Text]> = "values",
    }

    /// A volume of a pod.
    pub struct PodVolume {
        name: Text = "name",
        claim_name: Option<Text> = "persistentVolumeClaim" / "claimName",
        ephemeral: Option<Present> = "ephemeral",
    }

    /// The status of a pod.
    pub struct PodStatus {
        phase: PodPhase = "phase",
        reason: Text = "reason",
        conditions: Box<[Condition]> = "conditions",
        start_time: Option<Timestamp> = "startTime",
        nominated_node_name: Text = "nominatedNodeName",
        pod_ip: Text = "podIP",
        pod_ips: Box<[PodIp]> = "podIPs",
        init_container_statuses: Box<[ContainerStatus]> = "initContainerStatuses",
        container_statuses: Box<[ContainerStatus]> = "containerStatuses",
        extended_resource_claim_status: Option<Present> = "extendedResourceClaimStatus",
    }

    /// An address of a pod.
    pub struct PodIp {
        ip: Text = "ip",
    }

    /// The status of a container.
    pub struct ContainerStatus {
        name: Text = "name",
        restart_count: i64 = "restartCount",
        state: ContainerState = "state",
    }

    /// The state of a container.
    pub struct ContainerState {
        waiting: Option<Present> = "waiting",
        terminated: Option<Terminated> = "terminated",
    }

    /// The state of a container that has exited.
    pub struct Terminated {
        exit_code: i64 = "exitCode",
        finished_at: Option<Timestamp> = "finishedAt",
    }

    /// The tolerations of a pod. Nearly all pods have some, but they only matter on nodes with taints.
    pub struct PodTolerations: View {
        tolerations: Box<[Toleration]> = "spec" / "tolerations",
    }
}

fields!(Toleration {
    key = "key",
    operator = "operator",
    value = "value",
    effect = "effect",
    toleration_seconds = "tolerationSeconds",
});

/// The volumes of a pod that have a PersistentVolumeClaim: a named one, or that of an ephemeral volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimVolumes(Box<[PodVolume]>);

impl Deref for ClaimVolumes {
    type Target = [PodVolume];

    fn deref(&self) -> &[PodVolume] {
        &self.0
    }
}

impl Field for ClaimVolumes {
    fn from_list<'de, A: SeqAccess<'de>>(list: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        let has_claim = |volume: &PodVolume| volume.claim_name.is_some() || volume.ephemeral.is_some();
        Ok(Some(ClaimVolumes(elements(list, mode, has_claim)?)))
    }
}

impl PodVolume {
    /// The name of the volume's claim, given the name of the pod.
    pub fn claim(&self, pod: &str) -> String {
        self.claim_name.as_ref().map_or_else(|| format!("{pod}-{}", self.name), Text::to_string)
    }
}

/// Whether a pod is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    /// It has been ready for long enough.
    Now,
    /// It will be available after this time, if it stays ready.
    In(Duration),
    /// It is not ready.
    No,
}

impl Pod {
    /// The condition `Ready`.
    pub fn ready_condition(&self) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.kind == "Ready")
    }

    /// The condition with this type and status.
    pub fn condition(&self, kind: &str, status: ConditionStatus) -> Option<&Condition> {
        Condition::find(&self.status.conditions, kind, status)
    }

    /// Whether the condition `Ready` is true.
    pub fn is_ready(&self) -> bool {
        self.ready_condition().is_some_and(|condition| condition.status == ConditionStatus::True)
    }

    /// When the pod last became ready or unready.
    pub fn readiness_changed(&self) -> Option<Timestamp> {
        self.ready_condition()?.last_transition_time
    }

    /// Since when the pod has been ready.
    pub fn ready_since(&self) -> Option<Timestamp> {
        self.readiness_changed().filter(|_| self.is_ready())
    }

    /// Whether the pod has succeeded or failed.
    pub fn is_finished(&self) -> bool {
        matches!(self.status.phase, PodPhase::Succeeded | PodPhase::Failed)
    }

    /// Whether the pod has been ready for `min_ready`, or when it will have been.
    pub fn available(&self, min_ready: Duration, now: Timestamp) -> Availability {
        match (self.is_ready(), self.ready_since()) {
            (true, _) if min_ready.is_zero() => Availability::Now,
            (true, Some(since)) => {
                let ready_for = now.duration_since(since).unsigned_abs();
                match min_ready.checked_sub(ready_for) {
                    None | Some(Duration::ZERO) => Availability::Now,
                    Some(left) => Availability::In(left),
                }
            }
            _ => Availability::No,
        }
    }

    /// Containers and sidecars.
    pub fn long_running(&self) -> impl Iterator<Item = &Container> {
        let sidecars = self.spec.init_containers.iter().filter(|c| c.restart_policy == "Always");
        self.spec.containers.iter().chain(sidecars)
    }
}

impl PodObject {
    /// Whether the pod has neither finished nor is being deleted.
    pub fn is_active(&self) -> bool {
        !self.is_finished() && !self.meta().deleting()
    }
}
