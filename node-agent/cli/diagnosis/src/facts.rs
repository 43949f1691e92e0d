//! What a diagnosis knows: objects of the API server, and the answers of the nodes' agents.

use crate::objects::{self, Reported};
use jiff::Timestamp;
use serde_json::Value;
use skep_base::cidr::{self, IpNet};
use skep_reports::{FlowHistory, ServiceName, Workload};
use skep_views::pod_details::{self, ContainerStatus};
use skep_views::service::ServiceSpec;
use skep_views::{
    Condition, ConditionDetails, ConditionStatus, Event, FromTree as _, NodeDetails, ObjectMeta, PodDetails,
    ServiceDetails, Text, TextMap,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The kinds of objects that can be diagnosed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetKind {
    /// A pod.
    Pod,
    /// A Service.
    Service,
    /// A Deployment, or anything else that has pods.
    Workload,
    /// An Ingress.
    Ingress,
    /// An HTTPRoute.
    HttpRoute,
    /// A Gateway.
    Gateway,
    /// A node.
    Node,
}

/// What is diagnosed. It is displayed as `service/NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Its kind.
    pub kind: TargetKind,
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", format!("{:?}", self.kind).to_lowercase(), self.name)
    }
}

/// Everything that was read for a diagnosis.
#[derive(Debug, Default)]
pub struct Facts {
    /// The time at which the agents were asked, by the cluster's clocks, or else the end of a past period.
    pub now: Timestamp,
    /// For a past period: the seconds since its end.
    pub elapsed: Option<f64>,
    /// All nodes by name.
    pub nodes: BTreeMap<String, Node>,
    /// The namespaces that were read.
    pub namespaces: BTreeMap<String, Namespace>,
    /// For an Ingress or route: the Services that it leads to.
    pub backends: BTreeSet<ServiceName>,
    /// For an Ingress, route or Gateway: a host for which the gateway has no valid certificate, and a sentence that says why.
    pub bad_certificate: Option<(String, String)>,
    /// The target's own objects, and the workloads, Services, autoscalers and budgets of its namespace.
    pub objects: Vec<Reported>,
    /// The Events of the type `Warning` in that namespace, except those about pods, and the Events about skipped runs of CronJobs.
    pub warnings: Vec<Event>,
    /// Whether some of them, or a certificate, could not be read.
    pub is_unchecked: bool,
    /// When the ConfigMaps of the blamed workload were last changed, by their names.
    pub changes: BTreeMap<String, Timestamp>,
    /// What could not be read, in sentences.
    pub unseen: Vec<String>,
}

impl Facts {
    /// Whether the target exists, had traffic in the hour, or could not be looked for.
    #[must_use]
    pub fn may_have(&self, target: &Target) -> bool {
        let Target { kind, namespace, name } = target;
        let service = ServiceName { namespace: namespace.clone(), name: name.clone() };
        let histories = self.nodes.values().filter_map(|node| node.history.as_ref()?.as_ref().ok());
        let mut subjects = histories.flat_map(|history| &history.timeline).flat_map(|one| &one.subjects);
        !self.knows_pods(namespace)
            || match kind {
                TargetKind::Pod => self.pod(namespace, name).is_some(),
                TargetKind::Service => {
                    self.service(&service).is_some()
                        || subjects.any(|one| one.service.as_ref() == Some(&service))
                }
                TargetKind::Workload => {
                    let mut peers = subjects.flat_map(|one| [&one.client, &one.server]);
                    self.pods(namespace).any(|pod| pod.workload == *name)
                        || self.revisions(namespace).iter().any(|one| one.workload == *name)
                        || self.objects.iter().any(|one| one.meta.name == **name && one.is_workload())
                        || peers.any(|peer| peer.namespace == *namespace && peer.workload == *name)
                }
                TargetKind::Ingress | TargetKind::HttpRoute | TargetKind::Gateway | TargetKind::Node => true,
            }
    }

    /// The names of the ConfigMaps that the pods of a workload use.
    #[must_use]
    pub fn config_maps(&self, namespace: &str, workload: &str) -> BTreeSet<String> {
        let pods = self.pods(namespace).filter(|pod| pod.workload == workload);
        pods.flat_map(|pod| &pod.config_maps).cloned().collect()
    }

    /// Seconds since a time; infinite if it is not known.
    pub(crate) fn age(&self, time: Option<Timestamp>) -> f64 {
        time.map_or(f64::INFINITY, |time| self.now.duration_since(time).as_secs_f64().max(0.0))
    }

    pub(crate) fn pods(&self, namespace: &str) -> impl Iterator<Item = &Pod> + use<'_> {
        self.namespaces.get(namespace).into_iter().flat_map(|one| one.pods.values())
    }

    pub(crate) fn pod(&self, namespace: &str, name: &str) -> Option<&Pod> {
        self.namespaces.get(namespace)?.pods.get(name)
    }

    /// Whether the pods of a namespace were read, so that a missing pod does not exist.
    pub(crate) fn knows_pods(&self, namespace: &str) -> bool {
        self.namespaces.get(namespace).is_some_and(|one| one.is_complete)
    }

    pub(crate) fn service(&self, name: &ServiceName) -> Option<&ServiceSpec> {
        self.namespaces.get(&name.namespace)?.services.get(&name.name)
    }

    /// The pods that a Service selects.
    pub(crate) fn selected(&self, name: &ServiceName) -> Vec<&Pod> {
        let Some(service) = self.service(name) else { return Vec::new() };
        self.pods(&name.namespace).filter(|pod| service.matches(&pod.labels)).collect()
    }

    /// The revisions of all workloads of a namespace.
    pub(crate) fn revisions(&self, namespace: &str) -> &[Revision] {
        self.namespaces.get(namespace).map_or(&[], |one| &one.revisions)
    }
}

/// A node, and what its agent has answered.
#[derive(Debug, Default)]
pub struct Node {
    /// The last hour, or why the agent has not answered; `None` if it was not asked.
    pub history: Option<Result<FlowHistory, String>>,
    /// The nodes that exclude its pods, since it does not answer their probes.
    pub excluded_by: BTreeSet<String>,
    /// Whether the user may not ask its agent.
    pub is_forbidden: bool,
    /// Whether the time limit for the last request to its agent has passed.
    pub is_late: bool,
    /// What its agent reports as not working, if it was asked for that.
    pub problems: Vec<String>,
    pub(crate) is_ready: bool,
    /// When that has changed last.
    pub(crate) changed: Option<Timestamp>,
    /// Why it is so.
    pub(crate) message: String,
    /// Its other conditions that report a fault.
    pub(crate) faults: Vec<Condition>,
    pub(crate) is_cordoned: bool,
    pub(crate) ranges: Vec<IpNet>,
}

impl Node {
    /// Reads a Node.
    #[must_use]
    pub fn read(node: &NodeDetails) -> Self {
        let conditions = node.status.conditions.iter().cloned();
        let conditions = conditions.map(
            |ConditionDetails { kind, status, reason, message, last_transition_time, .. }| Condition {
                kind,
                status,
                reason,
                message,
                last_transition_time,
            },
        );
        Node {
            message: node.ready_condition().map_or("it has no status", |ready| &ready.message).to_owned(),
            faults: conditions.filter(objects::is_bad).collect(),
            is_cordoned: node.spec.unschedulable,
            is_ready: node.is_ready(),
            changed: node.ready_condition().and_then(|ready| ready.last_transition_time),
            ranges: node.spec.pod_cidrs.iter().filter_map(|one| cidr::parse(one)).collect(),
            ..Node::default()
        }
    }

    /// Whether its agent was asked in vain.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        matches!(self.history, Some(Err(_))) && !self.is_forbidden
    }

    /// Whether it is down for certain. A silent agent alone may only be restarting.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        let has_answered = matches!(self.history, Some(Ok(_)));
        !has_answered && (!self.is_ready || (self.is_silent() && !self.excluded_by.is_empty()))
    }
}

/// The objects of a namespace.
#[derive(Debug, Default)]
pub struct Namespace {
    /// Whether the lists of pods and Services are complete.
    pub is_complete: bool,
    pub(crate) pods: BTreeMap<String, Pod>,
    pub(crate) services: BTreeMap<String, ServiceSpec>,
    pub(crate) revisions: Vec<Revision>,
    /// The Events of the type `Warning`, by the UID of their pod.
    pub(crate) warnings: BTreeMap<String, Vec<Event>>,
    /// Those by which the API server reports a request that it has refused.
    pub(crate) refusals: Vec<Refusal>,
}

impl Namespace {
    /// Adds an object of `pods`, `services`, `replicasets`, `controllerrevisions` or `events`.
    pub fn add(&mut self, resource: &str, object: &Value) {
        match resource {
            "pods" => {
                let config_maps = objects::config_maps(&object["spec"]);
                let volumes = Volumes::from_tree(object).all.into_iter();
                let claims = volumes.filter_map(|volume| volume.claim).collect();
                let pod = Pod { config_maps, claims, ..Pod::read(&PodDetails::from_tree(object)) };
                self.pods.insert(pod.name.clone(), pod);
            }
            "services" => {
                let ServiceDetails { metadata, spec, .. } = ServiceDetails::from_tree(object);
                self.services.insert(metadata.name.to_string(), spec);
            }
            "events" => {
                let event = Event::from_tree(object);
                self.refusals.extend((event.reason == "Forbidden").then(|| Refusal::from_tree(object)));
                self.warnings.entry(event.involved_object.uid.to_string()).or_default().push(event);
            }
            _ => self.revisions.extend(Revision::read(RevisionObject::from_tree(object))),
        }
    }
}

skep_views::views! {
    pub(crate) struct Refusal {
        pod: Text = "involvedObject" / "uid",
        message: Text = "message",
        count: u64 = "count",
        at: Option<Timestamp> = "lastTimestamp",
    }

    struct Volumes {
        all: Box<[Volume]> = "spec" / "volumes",
    }

    struct Volume {
        claim: Option<Text> = "persistentVolumeClaim" / "claimName",
    }

    /// A ReplicaSet or ControllerRevision.
    struct RevisionObject {
        metadata: ObjectMeta = "metadata",
        revision: Option<u64> = "revision",
        spec: RevisionSpec = "spec",
        recorded: RevisionSpec = "data" / "spec",
        conditions: Box<[Condition]> = "status" / "conditions",
    }

    struct RevisionSpec {
        replicas: Option<u64> = "replicas",
        template: Option<Template> = "template",
    }

    pub(crate) struct Template {
        annotations: BTreeMap<Text, Text> = "metadata" / "annotations",
        spec: Value = "spec",
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Pod {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) workload: String,
    /// Kind of the workload, such as `Deployment`.
    pub(crate) kind: String,
    /// The hash of its template.
    pub(crate) revision: String,
    pub(crate) labels: TextMap,
    pub(crate) node: String,
    /// None in the host's network.
    pub(crate) addresses: Vec<String>,
    pub(crate) created: Option<Timestamp>,
    pub(crate) is_ready: bool,
    /// When that has changed last.
    pub(crate) changed: Option<Timestamp>,
    pub(crate) is_deleted: bool,
    pub(crate) has_ended: bool,
    /// The scheduler's message, if no node is feasible.
    pub(crate) unschedulable: Option<String>,
    /// The message, if it was evicted.
    pub(crate) evicted: Option<String>,
    /// The declared ports with their names.
    pub(crate) ports: Vec<(u16, String)>,
    pub(crate) containers: Vec<Container>,
    pub(crate) config_maps: BTreeSet<String>,
    /// The names of its PersistentVolumeClaims.
    pub(crate) claims: Vec<Text>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Container {
    pub(crate) name: String,
    pub(crate) image: String,
    pub(crate) memory_limit: String,
    pub(crate) cpu_limit: String,
    pub(crate) restarts: u64,
    pub(crate) is_running: bool,
    /// Whether it has done its work, and is no init container.
    pub(crate) has_completed: bool,
    /// Whether it is an init container that runs, so that others wait for it.
    pub(crate) is_awaited: bool,
    /// Why it waits, with the message.
    pub(crate) waiting: (String, String),
    /// Its last exit, unless it has only completed its work.
    pub(crate) exit: Option<Exit>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Exit {
    pub(crate) is_out_of_memory: bool,
    pub(crate) code: i64,
    /// The runtime's message, if it could not start the program.
    pub(crate) start_error: Option<String>,
    pub(crate) at: Option<Timestamp>,
}

impl Pod {
    /// Whether it is meant to serve.
    pub(crate) const fn is_live(&self) -> bool {
        !self.is_deleted && !self.has_ended
    }

    fn read(pod: &PodDetails) -> Self {
        let PodDetails { metadata: meta, spec, status } = pod;
        let workload = workload_of(meta);
        let unschedulable = pod.condition("PodScheduled").filter(|one| one.reason == "Unschedulable");
        let specs = || spec.init_containers.iter().chain(&spec.containers);
        let is_initializing =
            pod.condition("Initialized").is_some_and(|one| one.status == ConditionStatus::False);
        let container = |(state, is_init): (&ContainerStatus, bool)| {
            let restarts_always = spec.restart_policy == "Always" && !is_init;
            let has_succeeded = state.state.terminated.as_ref().is_some_and(|ended| ended.exit_code == 0);
            Container {
                is_awaited: is_init && is_initializing && state.state.running.is_some(),
                has_completed: has_succeeded && !is_init && !restarts_always,
                ..Container::read(specs().find(|one| one.name == state.name), state, restarts_always)
            }
        };
        let inits = status.init_container_statuses.iter().map(|state| (state, true));
        let states = inits.chain(status.container_statuses.iter().map(|state| (state, false)));
        let ports = specs().flat_map(|one| &one.ports);
        Pod {
            namespace: meta.namespace.to_string(),
            name: meta.name.to_string(),
            uid: meta.uid.to_string(),
            workload: workload.name.to_owned(),
            kind: workload.kind.to_owned(),
            revision: revision(&meta.labels, workload.name),
            labels: meta.labels.clone(),
            node: spec.node_name.to_string(),
            addresses: pod.own_addresses().map(str::to_owned).collect(),
            created: meta.creation_timestamp,
            is_ready: pod.is_ready(),
            changed: pod.condition("Ready").and_then(|ready| ready.last_transition_time),
            is_deleted: meta.deletion_timestamp.is_some(),
            has_ended: pod.is_finished(),
            unschedulable: unschedulable.map(|scheduled| scheduled.message.to_string()),
            evicted: (status.reason == "Evicted").then(|| status.message.to_string()),
            ports: ports.map(|port| (port.container_port, port.name.to_string())).collect(),
            containers: states.map(container).collect(),
            ..Pod::default()
        }
    }
}

impl Container {
    /// A container that `restarts_always` is not expected to exit, whatever the code.
    fn read(spec: Option<&pod_details::Container>, status: &ContainerStatus, restarts_always: bool) -> Self {
        let limit = |resource| {
            spec.and_then(|spec| spec.resources.limits.get(resource)).unwrap_or_default().to_owned()
        };
        let exit = status.last_exit().map(|ended| Exit {
            is_out_of_memory: ended.reason == "OOMKilled",
            code: ended.exit_code,
            start_error: (ended.reason == "StartError").then(|| ended.message.to_string()),
            at: ended.finished_at,
        });
        let waiting = status.state.waiting.as_ref();
        Container {
            name: status.name.to_string(),
            image: spec.map(|spec| spec.image.to_string()).unwrap_or_default(),
            memory_limit: limit("memory"),
            cpu_limit: limit("cpu"),
            restarts: status.restart_count.try_into().unwrap_or_default(),
            is_running: status.state.running.is_some(),
            has_completed: false,
            is_awaited: false,
            waiting: waiting.map(|why| (why.reason.to_string(), why.message.to_string())).unwrap_or_default(),
            exit: exit.filter(|exit| exit.code != 0 || exit.is_out_of_memory || restarts_always),
        }
    }
}

/// A ReplicaSet or ControllerRevision.
#[derive(Clone, Debug, Default)]
pub(crate) struct Revision {
    pub(crate) workload: String,
    pub(crate) kind: String,
    pub(crate) hash: String,
    pub(crate) number: u64,
    pub(crate) created: Option<Timestamp>,
    /// The labels of its pods.
    pub(crate) labels: TextMap,
    /// The desired number of pods, for a ReplicaSet.
    pub(crate) replicas: Option<u64>,
    /// Why pods cannot be created.
    pub(crate) failure: String,
    /// Without the time of a restart.
    pub(crate) template: Template,
}

impl Revision {
    fn read(
        RevisionObject { metadata: meta, revision, spec, recorded, conditions }: RevisionObject,
    ) -> Option<Self> {
        let owner = meta.controller()?;
        let annotated = meta.annotations.get("deployment.kubernetes.io/revision");
        let failure = conditions.iter().find(|condition| condition.kind == "ReplicaFailure");
        let mut template = spec.template.or(recorded.template).unwrap_or_default();
        template.annotations.remove("kubectl.kubernetes.io/restartedAt");
        Some(Revision {
            template,
            workload: owner.name.to_string(),
            kind: owner.kind.to_string(),
            hash: meta.name.rsplit('-').next()?.to_owned(),
            number: annotated.and_then(|text| text.parse().ok()).or(revision)?,
            created: meta.creation_timestamp,
            labels: meta.labels,
            replicas: spec.replicas,
            failure: failure.map(|failure| failure.message.to_string()).unwrap_or_default(),
        })
    }
}

/// The workload of the pod with this metadata.
#[must_use]
pub fn workload_of(pod: &ObjectMeta) -> Workload<'_> {
    let controller = pod.controller().map(|owner| (&*owner.kind, &*owner.name));
    Workload::of_pod(&pod.name, controller, pod.labels.get("pod-template-hash"))
}

/// The hash in the labels of a pod. That of a StatefulSet begins with the workload's name.
fn revision(labels: &TextMap, workload: &str) -> String {
    let hash = labels.get("pod-template-hash").or(labels.get("controller-revision-hash"));
    hash.map_or("", |hash| hash.strip_prefix(&format!("{workload}-")).unwrap_or(hash)).to_owned()
}
