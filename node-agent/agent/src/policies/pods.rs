//! What policies need of pods, read from Pods and from the smaller PodPeers, which have the same fields. Pure: no clock or I/O.

use crate::pod_view::{self, PodView};
use skep_agent_common::pod_ports::Spec;
use skep_dataplane::PodAttachment;
use skep_object::pod::refs::MIRROR;
use skep_object::{Object, ObjectError};
use skep_policy::{Labels, Pod};
use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

/// The annotation that lets a pod send packets from addresses of others, as routers and VPN gateways do, and the label of namespaces
/// in which it counts.
const ANY_SOURCE: &str = "skep.dev/allow-any-source";

/// Minimum number of shared values before unused ones are searched for.
const MIN_SHARED: usize = 64;

/// Where pods may ask to send from any address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum AnySource {
    /// In all namespaces.
    AllNamespaces,
    /// In namespaces whose label allows it.
    #[default]
    LabelledNamespaces,
}

impl AnySource {
    /// Whether it is allowed in a namespace with these labels, if they are known.
    pub(super) fn is_allowed(self, labels: Option<&Labels>) -> bool {
        self == Self::AllNamespaces
            || labels.and_then(|labels| labels.get(ANY_SOURCE)).is_some_and(|value| **value == *"true")
    }
}

/// One copy of each distinct value: the pods of a Deployment differ only in names and addresses.
#[derive(Default)]
pub(super) struct SharedPods {
    known: HashSet<Arc<Pod>>,
    /// Number of values at which unused ones are removed.
    limit: usize,
}

impl SharedPods {
    fn share(&mut self, pod: Pod) -> Arc<Pod> {
        if let Some(known) = self.known.get(&pod) {
            return known.clone();
        }
        if self.known.len() >= self.limit {
            self.remove_unused();
        }
        let pod = Arc::new(pod);
        self.known.insert(pod.clone());
        pod
    }

    pub(super) fn remove_unused(&mut self) {
        self.known.retain(|pod| Arc::strong_count(pod) > 1);
        self.known.shrink_to_fit();
        self.limit = 2 * self.known.len().max(MIN_SHARED);
    }

    fn read(&mut self, object: &Object, spec: Spec) -> Arc<Pod> {
        let meta = object.meta();
        self.share(Pod {
            namespace: meta.namespace.clone(),
            labels: Arc::new(meta.labels.clone()),
            ports: spec.named_ports(),
        })
    }
}

/// A pod anywhere in the cluster, as the other side of connections.
#[derive(Debug, PartialEq)]
pub(super) struct Peer {
    addresses: Box<[IpAddr]>,
    pod: Arc<Pod>,
    is_terminating: bool,
}

impl Peer {
    /// Reads a Pod or PodPeer; `None` if it has no address of its own: it is in the host's network, has ended, or has not begun.
    pub(super) fn read(object: &Object, shared: &mut SharedPods) -> Option<Self> {
        let PodView::<Spec> { spec, status } = logged(object, object.read())?;
        if spec.host_network == Some(true) || status.has_ended() {
            return None;
        }
        let addresses: Box<[IpAddr]> = status.addresses().collect();
        if addresses.is_empty() {
            return None;
        }
        Some(Self { addresses, pod: shared.read(object, spec), is_terminating: object.meta().deleting() })
    }
}

/// All pods by address. A terminating pod may have given its address to a new one already.
pub(super) fn by_address<'a>(peers: impl Iterator<Item = &'a Peer> + Clone) -> BTreeMap<IpAddr, Arc<Pod>> {
    let mut all = BTreeMap::new();
    for is_terminating in [true, false] {
        for peer in peers.clone().filter(|peer| peer.is_terminating == is_terminating) {
            all.extend(peer.addresses.iter().map(|address| (*address, peer.pod.clone())));
        }
    }
    all
}

/// A pod of this node.
#[derive(Debug, PartialEq)]
pub(super) struct OwnPod {
    uid: Box<str>,
    /// For static pods, the UID that the container runtime knows.
    static_uid: Option<Box<str>>,
    pub(super) pod: Arc<Pod>,
    pub(super) any_source: bool,
}

impl OwnPod {
    /// Reads a Pod; `None` if it is in the host's network.
    pub(super) fn read(object: &Object, shared: &mut SharedPods) -> Option<Self> {
        let PodView::<Spec> { spec, .. } = logged(object, object.read())?;
        if spec.host_network == Some(true) {
            return None;
        }
        let mut annotations = logged(object, pod_view::annotations(object))?;
        Some(Self {
            uid: object.meta().uid.clone(),
            static_uid: annotations.remove(MIRROR),
            pod: shared.read(object, spec),
            any_source: annotations.get(ANY_SOURCE).is_some_and(|value| **value == *"true"),
        })
    }

    /// Whether the interface is this pod's, and not that of an earlier pod with the same name. Some container runtimes tell no UID.
    pub(super) fn has(&self, interface: &PodAttachment) -> bool {
        let uid = Some(interface.uid.as_str());
        interface.uid.is_empty() || uid == Some(&*self.uid) || uid == self.static_uid.as_deref()
    }
}

/// An object that cannot be decoded must not affect the others.
fn logged<T>(object: &Object, decoded: Result<T, ObjectError>) -> Option<T> {
    let log = |error: &ObjectError| {
        tracing::warn!(pod = %object.meta().key(), %error, "ignoring a pod that cannot be decoded");
    };
    decoded.inspect_err(log).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn object(name: &str, mut tree: Value) -> Object {
        tree["apiVersion"] = "v1".into();
        tree["kind"] = "Pod".into();
        tree["metadata"]["namespace"] = "d".into();
        tree["metadata"]["name"] = name.into();
        tree["metadata"]["labels"] = json!({"app": "web"});
        Object::from_value(tree, 1, &[]).unwrap()
    }

    fn at(ip: &str) -> Value {
        json!({"status": {"phase": "Running", "podIPs": [{"ip": ip}]}})
    }

    #[test]
    fn pods_of_a_deployment_share_one_value() {
        let mut shared = SharedPods::default();
        let mut read = |name: &str, ip: &str| Peer::read(&object(name, at(ip)), &mut shared).unwrap();
        let (a, b) = (read("a", "10.244.0.5"), read("b", "fd00::5"));
        assert!(Arc::ptr_eq(&a.pod, &b.pod) && a != b);
        assert_eq!(a, read("a", "10.244.0.5"));
    }

    #[test]
    fn unused_values_are_removed_before_many_are_kept() {
        let mut shared = SharedPods::default();
        let pod = |number: usize| Pod {
            namespace: number.to_string().into(),
            labels: Arc::default(),
            ports: Arc::new([]),
        };
        let used = shared.share(pod(0));
        for number in 1..1000 {
            shared.share(pod(number));
        }
        assert!(shared.known.len() <= 2 * MIN_SHARED, "{}", shared.known.len());
        assert!(Arc::ptr_eq(&used, &shared.share(pod(0))));
    }

    #[test]
    fn pods_without_an_address_of_their_own_are_no_peers() {
        let read = |tree: Value| Peer::read(&object("a", tree), &mut SharedPods::default());
        assert!(read(at("10.244.0.5")).is_some());
        assert!(read(json!({"status": {"phase": "Pending"}})).is_none());
        for phase in ["Succeeded", "Failed"] {
            let mut ended = at("10.244.0.5");
            ended["status"]["phase"] = phase.into();
            assert!(read(ended).is_none(), "{phase}");
        }
        let mut host = at("192.0.2.1");
        host["spec"]["hostNetwork"] = true.into();
        assert!(read(host.clone()).is_none());
        assert!(OwnPod::read(&object("a", host), &mut SharedPods::default()).is_none());
    }

    #[test]
    fn named_ports_are_those_of_containers_that_keep_running() {
        let ports =
            |name: &str, number: u16| json!([{"name": name, "containerPort": number, "protocol": "UDP"}]);
        let mut tree = at("10.244.0.5");
        tree["spec"] = json!({
            "containers": [{"name": "c", "ports": [{"name": "web", "containerPort": 80}, {"containerPort": 81}]}, {"name": "d"}],
            "initContainers": [
                {"name": "setup", "ports": ports("setup", 1)},
                {"name": "sidecar", "restartPolicy": "Always", "ports": ports("proxy", 53)},
            ],
        });
        let peer = Peer::read(&object("a", tree), &mut SharedPods::default()).unwrap();
        let found: Vec<_> =
            peer.pod.ports.iter().map(|port| (&*port.name, port.protocol, port.port)).collect();
        assert_eq!(found, [("proxy", 17, 53), ("web", 6, 80)]);
    }

    #[test]
    fn an_address_belongs_to_the_pod_that_goes_on() {
        let mut shared = SharedPods::default();
        let mut ends = at("10.244.0.5");
        ends["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        ends["spec"] = json!({"containers": [{"ports": [{"name": "old", "containerPort": 1}]}]});
        let ends = Peer::read(&object("z", ends), &mut shared).unwrap();
        let new = Peer::read(&object("a", at("10.244.0.5")), &mut shared).unwrap();
        let expected = new.pod.clone();
        let all = by_address([new, ends].iter());
        assert_eq!(all, BTreeMap::from([("10.244.0.5".parse().unwrap(), expected)]));
    }

    #[test]
    fn an_interface_belongs_to_the_pod_with_its_uid() {
        let read = |annotations: Value| {
            let tree = json!({"metadata": {"uid": "u", "annotations": annotations}});
            OwnPod::read(&object("a", tree), &mut SharedPods::default()).unwrap()
        };
        let interface = |uid: &str| PodAttachment {
            ifindex: 7,
            addresses: Vec::new(),
            uid: uid.into(),
            namespace: "d".into(),
            name: "a".into(),
        };
        let pod = read(json!({ANY_SOURCE: "true"}));
        assert!(pod.any_source && pod.has(&interface("u")) && pod.has(&interface("")));
        assert!(!pod.has(&interface("earlier")));
        let of_file = read(json!({MIRROR: "hash", ANY_SOURCE: "yes"}));
        assert!(
            !of_file.any_source && of_file.has(&interface("hash")) && !of_file.has(&interface("earlier"))
        );
    }
}
