//! Pods with the fields that [`Pod`](crate::Pod) leaves out to save memory, for readers that keep no view.

use crate::accounts::WantedToken;
use crate::pod::{ContainerPort, PodIp};
use crate::{Condition, ConditionStatus, ObjectMeta, PodPhase, Present, Reference, Text, TextMap};
use jiff::Timestamp;
use serde_json::Value;

views! {
    /// A pod, or the template of one.
    pub struct PodDetails: View {
        metadata: ObjectMeta = "metadata",
        spec: Spec = "spec",
        status: Status = "status",
    }

    /// The spec of a pod.
    pub struct Spec {
        node_name: Text = "nodeName",
        host_network: bool = "hostNetwork",
        service_account_name: Text = "serviceAccountName",
        containers: Box<[Container]> = "containers",
        init_containers: Box<[Container]> = "initContainers",
        restart_policy: Text = "restartPolicy",
        volumes: Box<[Volume]> = "volumes",
        ephemeral_containers: Box<[Container]> = "ephemeralContainers",
        image_pull_secrets: Box<[Reference]> = "imagePullSecrets",
        runtime_class_name: Option<Text> = "runtimeClassName",
        selinux: Option<Present> = "securityContext" / "seLinuxOptions",
    }

    /// A volume of a pod.
    pub struct Volume {
        name: Text = "name",
        claim_name: Option<Text> = "persistentVolumeClaim" / "claimName",
        ephemeral: Option<Ephemeral> = "ephemeral",
        host_path: Option<Text> = "hostPath" / "path",
        csi_driver: Text = "csi" / "driver",
        secret: Option<SecretVolume> = "secret",
        projections: Box<[Projection]> = "projected" / "sources",
    }

    /// The source of an ephemeral volume.
    pub struct Ephemeral {
        template: Option<Value> = "volumeClaimTemplate",
    }

    /// The source of a volume with a Secret.
    pub struct SecretVolume {
        name: Text = "secretName",
    }

    /// A source of a projected volume.
    pub struct Projection {
        token: Option<WantedToken> = "serviceAccountToken",
        signer: Option<Text> = "podCertificate" / "signerName",
    }

    /// A container of any type.
    pub struct Container {
        name: Text = "name",
        image: Text = "image",
        ports: Box<[ContainerPort]> = "ports",
        resources: Resources = "resources",
        restart_policy: Text = "restartPolicy",
        command: Box<[String]> = "command",
        args: Box<[String]> = "args",
        env: Box<[Variable]> = "env",
        env_from: Box<[Variables]> = "envFrom",
        selinux: Option<Present> = "securityContext" / "seLinuxOptions",
    }

    /// The resources of a container.
    pub struct Resources {
        limits: TextMap = "limits",
        claims: Box<[Present]> = "claims",
    }

    /// A variable of a container.
    pub struct Variable {
        name: Text = "name",
        /// Empty if it comes from another object.
        value: Text = "value",
        secret: Text = "valueFrom" / "secretKeyRef" / "name",
    }

    /// An object whose keys all become variables.
    pub struct Variables {
        secret: Text = "secretRef" / "name",
    }

    /// The status of a pod.
    pub struct Status {
        phase: PodPhase = "phase",
        reason: Text = "reason",
        message: Text = "message",
        conditions: Box<[Condition]> = "conditions",
        pod_ip: Text = "podIP",
        pod_ips: Box<[PodIp]> = "podIPs",
        host_ip: Text = "hostIP",
        host_ips: Box<[PodIp]> = "hostIPs",
        start_time: Option<Timestamp> = "startTime",
        init_container_statuses: Box<[ContainerStatus]> = "initContainerStatuses",
        container_statuses: Box<[ContainerStatus]> = "containerStatuses",
    }

    /// The status of a container.
    pub struct ContainerStatus {
        name: Text = "name",
        ready: bool = "ready",
        restart_count: i64 = "restartCount",
        state: State = "state",
        last_state: State = "lastState",
    }

    /// The state of a container. At most one field is present.
    pub struct State {
        waiting: Option<StateDetails> = "waiting",
        running: Option<StateDetails> = "running",
        terminated: Option<StateDetails> = "terminated",
    }

    /// What is known about a state.
    pub struct StateDetails {
        reason: Text = "reason",
        message: Text = "message",
        exit_code: i64 = "exitCode",
        started_at: Option<Timestamp> = "startedAt",
        finished_at: Option<Timestamp> = "finishedAt",
    }
}

impl PodDetails {
    /// The condition of a type.
    pub fn condition(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.kind == kind)
    }

    /// Whether the condition `Ready` is true.
    pub fn is_ready(&self) -> bool {
        self.condition("Ready").is_some_and(|ready| ready.status == ConditionStatus::True)
    }

    /// Whether the pod has succeeded or failed.
    pub fn is_finished(&self) -> bool {
        matches!(self.status.phase, PodPhase::Succeeded | PodPhase::Failed)
    }

    /// Containers and sidecars.
    pub fn long_running(&self) -> impl Iterator<Item = &Container> {
        let sidecars = self.spec.init_containers.iter().filter(|one| one.restart_policy == "Always");
        self.spec.containers.iter().chain(sidecars)
    }

    /// The statuses of the init containers, and then those of the others.
    pub fn container_statuses(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.status.init_container_statuses.iter().chain(&self.status.container_statuses)
    }

    /// Its own addresses: none in the host's network, where they are the node's.
    pub fn own_addresses(&self) -> impl Iterator<Item = &str> {
        self.status.pod_ips.iter().filter(|_| !self.spec.host_network).map(|one| one.ip.as_str())
    }
}

impl ContainerStatus {
    /// The last exit of the container, also if it was restarted since.
    pub fn last_exit(&self) -> Option<&StateDetails> {
        self.state.terminated.as_ref().or(self.last_state.terminated.as_ref())
    }
}
