//! What a diagnosis knows: objects of the API server, and the answers of the nodes' agents.

use jiff::Timestamp;
use serde_json::Value;
use skep_base::cidr::{self, IpNet};
use skep_reports::{FlowHistory, ServiceName, Workload};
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
    /// The time at which the agents were asked, by the cluster's clocks.
    pub now: Timestamp,
    /// All nodes by name.
    pub nodes: BTreeMap<String, Node>,
    /// The namespaces that were read.
    pub namespaces: BTreeMap<String, Namespace>,
    /// For an Ingress or route: the Services that it leads to.
    pub backends: BTreeSet<ServiceName>,
    /// For an Ingress: a host for which the gateway has no valid certificate, and a sentence that says why.
    pub bad_certificate: Option<(String, String)>,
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
                        || peers.any(|peer| peer.namespace == *namespace && peer.workload == *name)
                }
                TargetKind::Ingress | TargetKind::HttpRoute => true,
            }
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

    pub(crate) fn service(&self, name: &ServiceName) -> Option<&Service> {
        self.namespaces.get(&name.namespace)?.services.get(&name.name)
    }

    /// The pods that a Service selects.
    pub(crate) fn selected(&self, name: &ServiceName) -> Vec<&Pod> {
        let Some(service) = self.service(name) else { return Vec::new() };
        self.pods(&name.namespace).filter(|pod| service.selects(&pod.labels)).collect()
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
    pub(crate) is_ready: bool,
    /// When that has changed last.
    pub(crate) changed: Option<Timestamp>,
    pub(crate) ranges: Vec<IpNet>,
}

impl Node {
    /// Reads a Node.
    #[must_use]
    pub fn read(node: &Value) -> Self {
        let ready = condition(node, "Ready");
        Node {
            is_ready: ready["status"] == "True",
            changed: time(&ready["lastTransitionTime"]),
            ranges: items(&node["spec"]["podCIDRs"]).filter_map(|one| cidr::parse(one.as_str()?)).collect(),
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
    pub(crate) services: BTreeMap<String, Service>,
    pub(crate) revisions: Vec<Revision>,
    /// By the UID of their pod.
    pub(crate) warnings: BTreeMap<String, Vec<Warning>>,
}

impl Namespace {
    /// Adds an object of `pods`, `services`, `replicasets`, `controllerrevisions` or `events`.
    pub fn add(&mut self, resource: &str, object: &Value) {
        let name = text(&object["metadata"]["name"]);
        match resource {
            "pods" => drop(self.pods.insert(name, Pod::read(object))),
            "services" => drop(self.services.insert(name, Service::read(object))),
            "events" => {
                let pod = text(&object["involvedObject"]["uid"]);
                self.warnings.entry(pod).or_default().push(Warning::read(object));
            }
            _ => self.revisions.extend(Revision::read(object)),
        }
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
    pub(crate) labels: BTreeMap<String, String>,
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
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Container {
    pub(crate) name: String,
    pub(crate) image: String,
    pub(crate) memory_limit: String,
    pub(crate) cpu_limit: String,
    pub(crate) restarts: u64,
    pub(crate) is_running: bool,
    /// Why it waits, with the message.
    pub(crate) waiting: (String, String),
    /// Its last exit, unless it has only completed its work.
    pub(crate) exit: Option<Exit>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Exit {
    pub(crate) is_out_of_memory: bool,
    pub(crate) code: i64,
    pub(crate) at: Option<Timestamp>,
}

impl Pod {
    /// Whether it is meant to serve.
    pub(crate) const fn is_live(&self) -> bool {
        !self.is_deleted && !self.has_ended
    }

    fn read(pod: &Value) -> Self {
        let (meta, spec, status) = (&pod["metadata"], &pod["spec"], &pod["status"]);
        let (name, labels) = (text(&meta["name"]), strings(&meta["labels"]));
        let hash = labels.get("pod-template-hash").map(String::as_str);
        let workload = Workload::of_pod(&name, controller(pod), hash);
        let (ready, scheduled) = (condition(pod, "Ready"), condition(pod, "PodScheduled"));
        let specs = || items(&spec["initContainers"]).chain(items(&spec["containers"]));
        let port =
            |port: &Value| Some((port["containerPort"].as_u64()?.try_into().ok()?, text(&port["name"])));
        let container = |(state, is_init): (&Value, bool)| {
            let spec = specs().find(|one| one["name"] == state["name"]).unwrap_or(&Value::Null);
            let restarts_always = pod["spec"]["restartPolicy"] == "Always" && !is_init;
            Container::read(spec, state, restarts_always)
        };
        let inits = items(&status["initContainerStatuses"]).map(|state| (state, true));
        let states = inits.chain(items(&status["containerStatuses"]).map(|state| (state, false)));
        let addresses = items(&status["podIPs"]).filter(|_| spec["hostNetwork"] != true);
        Pod {
            namespace: text(&meta["namespace"]),
            uid: text(&meta["uid"]),
            workload: workload.name.to_owned(),
            kind: workload.kind.to_owned(),
            revision: revision(&labels, workload.name),
            node: text(&spec["nodeName"]),
            addresses: addresses.map(|one| text(&one["ip"])).collect(),
            created: time(&meta["creationTimestamp"]),
            is_ready: ready["status"] == "True",
            changed: time(&ready["lastTransitionTime"]),
            is_deleted: meta["deletionTimestamp"].is_string(),
            has_ended: matches!(status["phase"].as_str(), Some("Succeeded" | "Failed")),
            unschedulable: (scheduled["reason"] == "Unschedulable").then(|| text(&scheduled["message"])),
            evicted: (status["reason"] == "Evicted").then(|| text(&status["message"])),
            ports: specs().flat_map(|one| items(&one["ports"])).filter_map(port).collect(),
            containers: states.map(container).collect(),
            name,
            labels,
        }
    }
}

impl Container {
    /// A container that `restarts_always` is not expected to exit, whatever the code.
    fn read(spec: &Value, status: &Value, restarts_always: bool) -> Self {
        let (state, limits) = (&status["state"], &spec["resources"]["limits"]);
        let ended = [state, &status["lastState"]].into_iter().map(|state| &state["terminated"]);
        let exit = ended.into_iter().find(|ended| ended.is_object()).map(|ended| Exit {
            is_out_of_memory: ended["reason"] == "OOMKilled",
            code: ended["exitCode"].as_i64().unwrap_or_default(),
            at: time(&ended["finishedAt"]),
        });
        Container {
            name: text(&status["name"]),
            image: text(&spec["image"]),
            memory_limit: text(&limits["memory"]),
            cpu_limit: text(&limits["cpu"]),
            restarts: status["restartCount"].as_u64().unwrap_or_default(),
            is_running: state["running"].is_object(),
            waiting: (text(&state["waiting"]["reason"]), text(&state["waiting"]["message"])),
            exit: exit.filter(|exit| exit.code != 0 || exit.is_out_of_memory || restarts_always),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Service {
    pub(crate) selector: BTreeMap<String, String>,
    pub(crate) is_headless: bool,
    /// Each with its `targetPort`, a number or a name.
    pub(crate) ports: Vec<(u16, String)>,
}

impl Service {
    pub(crate) fn selects(&self, labels: &BTreeMap<String, String>) -> bool {
        !self.selector.is_empty() && self.selector.iter().all(|(key, value)| labels.get(key) == Some(value))
    }

    /// The selector as kubectl takes it.
    pub(crate) fn selector_text(&self) -> String {
        Vec::from_iter(self.selector.iter().map(|(key, value)| format!("{key}={value}"))).join(",")
    }

    fn read(service: &Value) -> Self {
        let spec = &service["spec"];
        let port = |port: &Value| {
            let target = &port["targetPort"];
            let target = target.as_str().map_or_else(|| target.to_string(), str::to_owned);
            Some((port["port"].as_u64()?.try_into().ok()?, target))
        };
        Service {
            selector: strings(&spec["selector"]),
            is_headless: spec["clusterIP"] == "None",
            ports: items(&spec["ports"]).filter_map(port).collect(),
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
    pub(crate) labels: BTreeMap<String, String>,
    /// The desired number of pods, for a ReplicaSet.
    pub(crate) replicas: Option<u64>,
    /// Why pods cannot be created.
    pub(crate) failure: String,
}

impl Revision {
    fn read(object: &Value) -> Option<Self> {
        let (meta, (kind, workload)) = (&object["metadata"], controller(object)?);
        let annotated = meta["annotations"]["deployment.kubernetes.io/revision"].as_str();
        let labels = strings(&meta["labels"]);
        Some(Revision {
            workload: workload.to_owned(),
            kind: kind.to_owned(),
            hash: text(&meta["name"]).rsplit('-').next()?.to_owned(),
            number: annotated.and_then(|text| text.parse().ok()).or(object["revision"].as_u64())?,
            created: time(&meta["creationTimestamp"]),
            labels,
            replicas: object["spec"]["replicas"].as_u64(),
            failure: text(&condition(object, "ReplicaFailure")["message"]),
        })
    }
}

/// An Event of the type `Warning`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Warning {
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) last: Option<Timestamp>,
}

impl Warning {
    fn read(event: &Value) -> Self {
        let times = [&event["lastTimestamp"], &event["eventTime"], &event["series"]["lastObservedTime"]];
        let last = times.into_iter().filter_map(time).max();
        Warning { reason: text(&event["reason"]), message: text(&event["message"]), last }
    }
}

/// The hash in the labels of a pod. That of a StatefulSet begins with the workload's name.
fn revision(labels: &BTreeMap<String, String>, workload: &str) -> String {
    let hash = labels.get("pod-template-hash").or(labels.get("controller-revision-hash"));
    hash.map_or("", |hash| hash.strip_prefix(&format!("{workload}-")).unwrap_or(hash)).to_owned()
}

/// Kind and name of an object's controller.
fn controller(object: &Value) -> Option<(&str, &str)> {
    let owner = items(&object["metadata"]["ownerReferences"]).find(|owner| owner["controller"] == true)?;
    Some((owner["kind"].as_str()?, owner["name"].as_str()?))
}

fn condition<'a>(object: &'a Value, kind: &str) -> &'a Value {
    items(&object["status"]["conditions"]).find(|one| one["type"] == kind).unwrap_or(&Value::Null)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn strings(map: &Value) -> BTreeMap<String, String> {
    map.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), text(value))).collect()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn time(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}
