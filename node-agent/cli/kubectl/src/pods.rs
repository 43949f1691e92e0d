//! Pods by name and address, with the workloads that they belong to. Nodes know the names of their own pods and of those behind
//! Services; this completes them, if the user may list pods.

use crate::agents::Viewer;
use jiff::Timestamp;
use parking_lot::Mutex;
use skep_client::{Collection, CollectionUpdate, Follower, ListOptions, WatchEvent};
use skep_diagnosis::workload_of;
use skep_reports::{FlowEvent, Peer};
use skep_views::{PodDetails, View as _};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Time limit for the first list. Without it, names are missing for a while.
const FIRST_LIST: Duration = Duration::from_secs(10);

/// Number of pods in a page of the list. Only one page of complete objects is in memory.
const PAGE: usize = 500;

/// A pod and its workload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pod {
    /// Its namespace.
    pub(crate) namespace: String,
    /// Its name.
    pub(crate) name: String,
    /// Name of the workload; the pod's own name if nothing controls it.
    pub(crate) workload: String,
    /// Kind of the workload, such as `Deployment`.
    pub(crate) kind: String,
    /// Its addresses; none in the host's network, where they are the node's.
    pub(crate) addresses: Vec<String>,
    /// Whether the pod's containers have exited, so that another pod may get its addresses.
    pub(crate) is_finished: bool,
    /// When its node started it.
    pub(crate) started: Option<Timestamp>,
    /// When the last one of its containers exited.
    pub(crate) exited: Option<Timestamp>,
}

impl Pod {
    fn read(pod: &PodDetails) -> Self {
        let workload = workload_of(&pod.metadata);
        let exits = pod.status.container_statuses.iter().filter_map(|one| one.state.terminated.as_ref());
        Pod {
            namespace: pod.metadata.namespace.to_string(),
            name: pod.metadata.name.to_string(),
            workload: workload.name.to_owned(),
            kind: workload.kind.to_owned(),
            addresses: pod.own_addresses().map(str::to_owned).collect(),
            is_finished: pod.is_finished(),
            started: pod.status.start_time,
            exited: exits.filter_map(|exit| exit.finished_at).max(),
        }
    }

    /// Whether it had its addresses at a time. The API's times have whole seconds.
    fn ran_at(&self, at: Timestamp) -> bool {
        let had_ended =
            self.is_finished && self.exited.is_none_or(|exited| exited.as_second() < at.as_second());
        !had_ended && self.started.is_some_and(|started| started <= at)
    }
}

/// All known pods.
#[derive(Debug, Default)]
pub(crate) struct Pods {
    by_name: HashMap<(String, String), Arc<Pod>>,
    by_address: HashMap<String, Arc<Pod>>,
}

impl Pods {
    /// Adds a pod or replaces its former version.
    pub(crate) fn put(&mut self, pod: Pod) {
        self.remove(&pod.namespace, &pod.name);
        let pod = Arc::new(pod);
        for address in &pod.addresses {
            if !pod.is_finished || !self.by_address.contains_key(address) {
                self.by_address.insert(address.clone(), pod.clone());
            }
        }
        self.by_name.insert((pod.namespace.clone(), pod.name.clone()), pod);
    }

    /// Removes a pod, and its addresses unless another pod has them already.
    pub(crate) fn remove(&mut self, namespace: &str, name: &str) {
        let Some(pod) = self.by_name.remove(&(namespace.to_owned(), name.to_owned())) else { return };
        for address in &pod.addresses {
            if self.by_address.get(address).is_some_and(|owner| Arc::ptr_eq(owner, &pod)) {
                self.by_address.remove(address);
            }
        }
    }

    /// The pod that a node has reported, by name or else by address.
    pub(crate) fn find(&self, peer: &Peer) -> Option<&Pod> {
        let pod = if !peer.pod.is_empty() {
            self.by_name.get(&(peer.namespace.clone(), peer.pod.clone()))
        } else if peer.node.is_empty() {
            self.by_address.get(&peer.address)
        } else {
            None
        };
        pod.map(|pod| &**pod)
    }

    /// Whether there are none. Then the user may not list them, or the list is not complete yet.
    pub(crate) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// The pod with this name, and the pods of the workload with this name.
    pub(crate) fn called(&self, namespace: &str, name: &str) -> impl Iterator<Item = &Pod> {
        let pods = self.by_name.values().map(|pod| &**pod);
        pods.filter(move |pod| pod.namespace == namespace && (pod.name == name || pod.workload == name))
    }

    /// Adds missing names. The workload is replaced, so that it has the same name whichever node reports the pod.
    fn complete(&self, peer: &mut Peer) {
        if let Some(pod) = self.find(peer) {
            let Pod { namespace, name, workload, .. } = pod.clone();
            (peer.namespace, peer.pod, peer.workload) = (namespace, name, workload);
        }
    }

    /// Adds missing names to a side of an earlier event, unless its address has got its pod later.
    pub(crate) fn complete_at(&self, peer: &mut Peer, at: Timestamp) {
        if !peer.pod.is_empty() || self.find(peer).is_some_and(|pod| pod.ran_at(at)) {
            self.complete(peer);
        }
    }

    /// Adds missing names to an event.
    pub(crate) fn complete_event(&self, event: &mut FlowEvent) {
        self.complete(&mut event.client);
        self.complete(&mut event.server);
    }
}

/// The cluster's pods, which are kept up to date. If the user may not list them, those of the viewer's namespace, or none.
pub(crate) async fn watch(viewer: &Viewer) -> Arc<Mutex<Pods>> {
    let pods = Arc::<Mutex<Pods>>::default();
    let followers =
        [Collection::core("pods"), Collection::core("pods").within(&*viewer.namespace)].map(|collection| {
            Follower::new(
                Arc::new(viewer.client.clone()),
                collection,
                ListOptions { limit: PAGE, ..ListOptions::default() },
            )
        });
    let (listed, is_listed) = oneshot::channel();
    tokio::spawn(follow(followers, pods.clone(), listed));
    let _ = tokio::time::timeout(FIRST_LIST, is_listed).await;
    pods
}

/// Applies all changes to `pods`. `listed` gets a message after the first list, or is dropped if the user may not read pods.
async fn follow(
    [mut follower, narrower]: [Follower; 2],
    pods: Arc<Mutex<Pods>>,
    listed: oneshot::Sender<()>,
) {
    let (mut listed, mut pages) = (Some(listed), Pods::default());
    let mut narrower = Some(narrower);
    loop {
        let update = match follower.next_update().await {
            Ok(update) => update,
            Err(status) if status.code == 403 => {
                let Some(next) = narrower.take() else { return };
                follower = next;
                continue;
            }
            // The next call tries again.
            Err(_) => continue,
        };
        let current = pods_in(&update).into_iter();
        match update {
            CollectionUpdate::Page { is_first, is_last, .. } => {
                if is_first {
                    pages = Pods::default();
                }
                current.for_each(|pod| pages.put(pod));
                if is_last {
                    *pods.lock() = std::mem::take(&mut pages);
                    if let Some(listed) = listed.take() {
                        let _ = listed.send(());
                    }
                }
            }
            CollectionUpdate::Event(WatchEvent::Deleted(object)) => {
                pods.lock().remove(&object.meta().namespace, &object.meta().name);
            }
            CollectionUpdate::Event(_) => current.for_each(|pod| pods.lock().put(pod)),
        }
    }
}

/// The pods that an update adds or changes.
fn pods_in(update: &CollectionUpdate) -> Vec<Pod> {
    let objects = match update {
        CollectionUpdate::Page { items, .. } => items.as_slice(),
        CollectionUpdate::Event(WatchEvent::Added(object) | WatchEvent::Modified(object)) => {
            std::slice::from_ref(object)
        }
        CollectionUpdate::Event(_) => &[],
    };
    objects.iter().map(|object| Pod::read(&PodDetails::decode(object))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, address: &str, is_finished: bool) -> Pod {
        Pod {
            namespace: "d".into(),
            name: name.into(),
            workload: "w".into(),
            kind: "Job".into(),
            addresses: vec![address.into()],
            is_finished,
            ..Pod::default()
        }
    }

    fn at(address: &str) -> Peer {
        Peer { address: address.into(), ..Peer::default() }
    }

    #[test]
    fn an_address_belongs_to_the_pod_that_has_it_now() {
        let mut pods = Pods::default();
        let name = |pods: &Pods| pods.find(&at("10.0.0.1")).map(|pod| pod.name.clone());
        pods.put(pod("old", "10.0.0.1", false));
        pods.put(pod("old", "10.0.0.1", true));
        assert_eq!(name(&pods).as_deref(), Some("old"), "its last connections are being closed");
        pods.put(pod("new", "10.0.0.1", false));
        pods.put(pod("old", "10.0.0.1", true));
        assert_eq!(name(&pods).as_deref(), Some("new"));
        pods.remove("d", "old");
        assert_eq!(name(&pods).as_deref(), Some("new"));
        pods.remove("d", "new");
        assert_eq!(name(&pods), None);
    }

    #[test]
    fn names_are_completed_by_address_and_by_pod() {
        let mut pods = Pods::default();
        pods.put(pod("a", "10.0.0.1", false));
        let mut event = FlowEvent { client: at("10.0.0.1"), ..FlowEvent::default() };
        event.server = Peer { namespace: "d".into(), pod: "a".into(), ..at("10.0.0.9") };
        pods.complete_event(&mut event);
        assert_eq!((&*event.client.namespace, &*event.client.pod, &*event.client.workload), ("d", "a", "w"));
        assert_eq!((&*event.server.address, &*event.server.workload), ("10.0.0.9", "w"));
        // A pod in the host's network has the node's address.
        let mut node = Peer { node: "n".into(), ..at("10.0.0.1") };
        pods.complete(&mut node);
        assert_eq!(node.pod, "");
    }
}
