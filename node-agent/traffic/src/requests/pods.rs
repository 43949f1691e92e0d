//! The pods whose requests are counted. Pure: no clock or I/O.

use crate::requests::counting::{Patterns, ServerPod, ServerWorkload};
use crate::workload::workload;
use foldhash::fast::RandomState;
use skep_agent_common::collected::Collected;
use skep_agent_common::pod_view::{self, PodView};
use skep_client::{Change, CollectionUpdate};
use skep_dataplane::Observation;
use skep_object::Object;
use skep_object::pod::refs::MIRROR;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

/// The annotation of pods whose HTTP/1 requests are counted, with the value `true`.
const HTTP: &str = "skep.dev/http-metrics";
/// The annotation of pods and namespaces for all protocols, with the value `true` or `false`.
const ALL: &str = "skep.dev/request-metrics";
/// The annotation of pods with patterns of routes, such as `/products/{name},/files/*`.
const ROUTES: &str = "skep.dev/routes";
/// Maximum number of mistakes in annotations that are reported, and of the characters that each quotes.
const MAX_MISTAKES: usize = 5;
const MAX_QUOTED: usize = 60;

fn quoted(text: &str) -> String {
    let start: String = text.chars().take(MAX_QUOTED).collect();
    format!("{start:?}{}", if start.len() < text.len() { "..." } else { "" })
}

/// The value of an annotation that is `true` or `false`, or else the mistake; `None` if it is missing or empty.
fn switch(object: &Object, key: &str) -> Option<Result<bool, String>> {
    let value = pod_view::annotations(object).ok()?.remove(key).filter(|value| !value.is_empty())?;
    let mistake =
        |_| format!("{key} is ignored, because it is {}; set it to \"true\" or \"false\"", quoted(&value));
    Some(value.parse().map_err(mistake))
}

struct CountedPod {
    uid: Box<str>,
    observation: Observation,
    /// None before the pod has its network.
    addresses: Vec<IpAddr>,
    server: Arc<ServerPod>,
}

impl CountedPod {
    /// `None` for a pod that does not ask for it or has ended, and for one in the node's network, whose address others share.
    /// `by_default` applies if it lacks the annotation for all protocols.
    fn read(object: &Object, by_default: bool) -> Option<Self> {
        let mut annotations = pod_view::annotations(object).ok()?;
        let is_set = |key: &str| switch(object, key)?.ok();
        let observation = if is_set(ALL).unwrap_or(by_default) {
            Observation::Calls
        } else {
            is_set(HTTP)?.then_some(Observation::Http)?
        };
        let PodView { spec, status }: PodView = object.read().ok()?;
        if spec.host_network == Some(true) || status.has_ended() {
            return None;
        }
        let meta = object.meta();
        let (namespace, name) = (meta.namespace.to_string(), workload(meta).to_owned());
        let server = Arc::new(ServerPod {
            workload: Arc::new(ServerWorkload { namespace, name }),
            is_http1_only: observation == Observation::Http,
            patterns: annotations.get(ROUTES).map(|text| Patterns::parse(text)).unwrap_or_default(),
        });
        Some(Self {
            // That of a static pod, by which its cgroup is named, is not the one of its API object.
            uid: annotations.remove(MIRROR).unwrap_or_else(|| meta.uid.clone()),
            observation,
            addresses: status.addresses().collect(),
            server,
        })
    }

    fn mistake_in_routes(&self) -> Option<String> {
        let (pattern, remedy) = self.server.patterns.mistake.as_ref()?;
        Some(format!(
            "{} in {ROUTES} is ignored, so the names in such paths appear in metrics; {remedy}",
            quoted(pattern)
        ))
    }
}

/// The pods of this node whose requests are counted.
#[derive(Default)]
pub(super) struct CountedPods {
    /// The setting, for namespaces without the annotation.
    is_everywhere: bool,
    /// The annotation of those that have it.
    namespaces: Collected<Result<bool, String>>,
    /// By namespace and name.
    pods: BTreeMap<(Box<str>, Box<str>), CountedPod>,
    by_address: HashMap<IpAddr, Arc<ServerPod>, RandomState>,
    /// The first mistake in the annotations of each pod, whether it is counted or not.
    mistakes: BTreeMap<(Box<str>, Box<str>), String>,
}

impl CountedPods {
    pub(super) fn new(is_everywhere: bool) -> Self {
        Self { is_everywhere, ..Self::default() }
    }

    /// Applies an update of the namespaces. Returns whether the pods have to be passed to [`Self::changed`] again.
    pub(super) fn namespaces_changed(&mut self, update: CollectionUpdate) -> bool {
        self.namespaces.apply(update, |namespace| switch(namespace, ALL))
    }

    /// Whether the namespaces were listed.
    pub(super) fn knows_namespaces(&self) -> bool {
        self.namespaces.is_complete
    }

    /// Applies a change of a pod of this node.
    pub(super) fn changed(&mut self, change: &Change) {
        let Some(latest) = change.latest() else { return };
        let key = (latest.meta().namespace.clone(), latest.meta().name.clone());
        let of_namespace = self.namespaces.by_name(&key.0).and_then(|value| value.as_ref().ok());
        let by_default = of_namespace.copied().unwrap_or(self.is_everywhere);
        let counted = change.new.as_ref().and_then(|pod| CountedPod::read(pod, by_default));
        let mistake = [ALL, HTTP].into_iter().find_map(|key| switch(change.new.as_ref()?, key)?.err());
        match mistake.or_else(|| counted.as_ref()?.mistake_in_routes()) {
            Some(mistake) => self.mistakes.insert(key.clone(), mistake),
            None => self.mistakes.remove(&key),
        };
        let has_changed = match counted {
            Some(pod) => {
                self.pods.insert(key, pod);
                true
            }
            None => self.pods.remove(&key).is_some(),
        };
        if has_changed {
            let addresses = |pod: &CountedPod| -> Vec<(IpAddr, Arc<ServerPod>)> {
                pod.addresses.iter().map(|address| (*address, pod.server.clone())).collect()
            };
            self.by_address = self.pods.values().flat_map(addresses).collect();
        }
    }

    /// The mistakes in the annotations of namespaces and pods, as problems of the node.
    pub(super) fn mistakes(&self) -> Vec<String> {
        let namespaces =
            self.namespaces.named().filter_map(|(name, value)| Some((name, value.as_ref().err()?)));
        let namespaces: Vec<_> = namespaces.collect();
        let more = (namespaces.len() + self.mistakes.len()).saturating_sub(MAX_MISTAKES);
        let more =
            (more > 0).then(|| format!("{more} more pods or namespaces have mistakes in these annotations"));
        let namespaces = namespaces.iter().map(|(name, mistake)| format!("namespace {name}: {mistake}"));
        let pods = self
            .mistakes
            .iter()
            .map(|((namespace, name), mistake)| format!("pod {namespace}/{name}: {mistake}"));
        namespaces.chain(pods).take(MAX_MISTAKES).chain(more).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pods.is_empty()
    }

    /// Their UIDs, as in the names of their cgroups.
    pub(super) fn uids(&self) -> HashMap<Box<str>, Observation> {
        self.pods.values().map(|pod| (pod.uid.clone(), pod.observation)).collect()
    }

    /// Those with these UIDs, by address.
    pub(super) fn with_uids(&self, uids: &HashSet<&str>) -> BTreeMap<IpAddr, Arc<ServerPod>> {
        let pods = self.pods.values().filter(|pod| uids.contains(&*pod.uid));
        pods.flat_map(|pod| pod.addresses.iter().map(|address| (*address, pod.server.clone()))).collect()
    }

    /// The workload of the pod with this address, and how its requests are counted.
    pub(super) fn workload(&self, address: IpAddr) -> Option<&Arc<ServerPod>> {
        self.by_address.get(&address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(annotations: Value, spec: Value, phase: &str) -> Arc<Object> {
        let owner = json!([{"kind": "StatefulSet", "name": "db", "controller": true}]);
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "spec": spec,
            "metadata": {
                "namespace": "shop", "name": "db-0", "uid": "u1", "ownerReferences": owner, "annotations": annotations,
            },
            "status": {"phase": phase, "podIPs": [{"ip": "10.244.0.5"}, {"ip": "fd00::5"}]},
        });
        Arc::new(Object::from_value(pod, 1, &[]).unwrap())
    }

    fn uids(pod: Arc<Object>) -> Vec<String> {
        let mut pods = CountedPods::default();
        pods.changed(&Change { old: None, new: Some(pod) });
        pods.uids().into_keys().map(String::from).collect()
    }

    #[test]
    fn only_running_pods_that_ask_for_it_are_counted() {
        let asks = || json!({HTTP: "true"});
        assert_eq!(uids(pod(asks(), json!({}), "Running")), ["u1"]);
        assert!(uids(pod(Value::Null, json!({}), "Running")).is_empty());
        assert!(uids(pod(json!({HTTP: "false"}), json!({}), "Running")).is_empty());
        assert!(uids(pod(asks(), json!({"hostNetwork": true}), "Running")).is_empty());
        assert!(uids(pod(asks(), json!({}), "Succeeded")).is_empty());
        let of_file = json!({HTTP: "true", MIRROR: "hash"});
        assert_eq!(uids(pod(of_file, json!({}), "Running")), ["hash"], "the cgroup of a static pod");
    }

    #[test]
    fn addresses_belong_to_a_workload_until_the_pod_is_deleted() {
        let mut pods = CountedPods::default();
        let counted = pod(json!({HTTP: "true", ROUTES: "/a/*"}), json!({}), "Running");
        pods.changed(&Change { old: None, new: Some(counted.clone()) });
        for address in ["10.244.0.5", "fd00::5"] {
            let ServerPod { workload, is_http1_only, patterns } =
                &**pods.workload(address.parse().unwrap()).unwrap();
            assert!(*is_http1_only && *patterns == Patterns::parse("/a/*"));
            assert_eq!((workload.namespace.as_str(), workload.name.as_str()), ("shop", "db"));
        }
        assert_eq!(pods.workload(IpAddr::from([127, 0, 0, 1])), None);
        pods.changed(&Change { old: Some(counted), new: None });
        assert!(pods.is_empty());
        assert_eq!(pods.workload(IpAddr::from([10, 244, 0, 5])), None);
    }

    #[test]
    fn annotation_of_the_pod_precedes_that_of_its_namespace_and_that_the_setting() {
        let (all, http) = (Some(Observation::Calls), Some(Observation::Http));
        for (of_pod, of_namespace, setting, expected) in [
            (json!({}), "", true, all),
            (json!({}), "true", false, all),
            (json!({}), "false", true, None),
            (json!({ALL: "true"}), "false", false, all),
            (json!({ALL: "false"}), "true", true, None),
            (json!({ALL: "false", HTTP: "true"}), "true", true, http),
            (json!({HTTP: "true"}), "", false, http),
        ] {
            let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop", "annotations": {ALL: of_namespace}}});
            let (mut pods, items) =
                (CountedPods::new(setting), vec![Arc::new(Object::from_value(namespace, 1, &[]).unwrap())]);
            assert!(pods.namespaces_changed(CollectionUpdate::Page { items, is_first: true, is_last: true }));
            pods.changed(&Change { old: None, new: Some(pod(of_pod.clone(), json!({}), "Running")) });
            assert_eq!(pods.uids().into_values().next(), expected, "{of_pod} {of_namespace} {setting}");
        }
    }

    #[test]
    fn mistakes_in_annotations_are_reported_until_they_are_corrected() {
        let mut pods = CountedPods::default();
        let mut mistakes = |annotations| {
            pods.changed(&Change { old: None, new: Some(pod(annotations, json!({}), "Running")) });
            pods.mistakes().join("\n")
        };
        assert_eq!(
            mistakes(json!({ALL: "yes"})),
            r#"pod shop/db-0: skep.dev/request-metrics is ignored, because it is "yes"; set it to "true" or "false""#
        );
        let text = mistakes(json!({ALL: "true", ROUTES: format!("\x1b{}", "a".repeat(9000))}));
        assert!(
            text.starts_with(r#"pod shop/db-0: "\u{1b}aa"#) && text.ends_with("begin it with a slash"),
            "{text}"
        );
        assert!(text.len() < 250, "{text}");
        assert_eq!(mistakes(json!({ALL: "true", ROUTES: "/a/:b"})), "");

        let namespace = |number: usize| {
            let metadata = json!({"name": format!("n{number}"), "annotations": {ALL: "on"}});
            let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
            Arc::new(Object::from_value(namespace, 1, &[]).unwrap())
        };
        let items = (0..9).map(namespace).collect();
        pods.namespaces_changed(CollectionUpdate::Page { items, is_first: true, is_last: true });
        let all = pods.mistakes();
        assert!(all[0].starts_with("namespace n0: ") && all[MAX_MISTAKES].starts_with("4 more"), "{all:?}");
    }
}
