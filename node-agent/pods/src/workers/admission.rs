//! Admission of pods to this node, preemption and resizing. The decisions are pure functions in
//! [`skep_pods_lifecycle::pod`].

use crate::workers::worker::{Message, PodSnapshot, Termination};
use crate::workers::{Handle, Pods};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use skep_pods_devices::core::device_claims::without_claimed_resources;
use skep_pods_lifecycle::pod::admit::{self, NodeView, Rejection};
use skep_pods_lifecycle::pod::allocation::{Allocated, PodRecord, Size, resizable};
use skep_pods_lifecycle::pod::sandbox::{Node, id};
use skep_pods_lifecycle::pod::{preempt, resize, rules};
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for preempted pods, in addition to their grace period.
const PREEMPTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the pod has terminated and holds no resources any more.
pub(crate) fn has_terminated(s: &PodSnapshot) -> bool {
    let phase = s.pod.status.as_ref().and_then(|s| s.phase.as_deref());
    rules::terminal_phase(phase) && !s.observed.any_running()
}

/// Whether the pod has terminated and none of its volumes is mounted any more. CSI drivers, which unmount them, are pods too.
pub(crate) fn has_released_volumes(s: &PodSnapshot, node: &Node) -> bool {
    has_terminated(s) && !node.pod_dir(id(&s.pod).uid).join("volumes").exists()
}

impl Pods {
    /// The pods that hold resources of this node, with their allocated resources, except the pod with the uid
    /// `except`.
    pub(crate) fn active(&self, except: &str) -> Vec<Arc<Pod>> {
        let workers = self.workers.lock();
        let admitted = workers.iter().filter(|(uid, h)| h.admitted && *uid != except);
        admitted
            .filter_map(|(uid, h)| {
                let snapshot = h.snapshot.read().clone();
                let allocated = self.cx.allocations.get(uid).map(|r| r.allocated);
                (!has_terminated(&snapshot))
                    .then(|| allocated.map_or(snapshot.pod.clone(), |g| g.overlay(&snapshot.pod)))
            })
            .collect()
    }

    /// Whether the node can admit the pod with the resources it requests; returns the uids of pods that have to
    /// be preempted.
    pub(crate) async fn fits(&self, pod: &Pod) -> Result<Vec<String>, Rejection> {
        if let Some(r) = admit::forbidden(pod, &self.cx.machine) {
            return Err(r);
        }
        let own = without_claimed_resources(pod);
        let pod = &*own;
        let mut node = (self.cx.node_view)();
        if admit::groups_refusal(pod, &node).is_some()
            && let Ok(features) = self.cx.rt.features().await
        {
            // The Node object may not have them yet, and static pods do not wait for the API server.
            node.has_strict_groups = features.has_strict_groups();
        }
        if let Some(r) = admit::groups_refusal(pod, &node) {
            return Err(r);
        }
        let others = self.active(id(pod).uid);
        let used = self.requested.lock().sum(&others);
        let others: Vec<&Pod> = others.iter().map(|p| &**p).collect();
        let with_devices = |mut node: NodeView| {
            self.cx.assignments.cover(&mut node.allocatable);
            node
        };
        let mut refusals = admit::refusals(pod, &with_devices(node), &others, &used);
        if admit::only_affinity(&refusals)
            && let Ok(Some(node)) = self.cx.api.get_node().await
        {
            refusals = admit::refusals(pod, &with_devices(NodeView::read(&node)), &others, &used);
        }
        let preempted = preempt::decide(pod, &refusals, &others)?;
        Ok(preempted.into_iter().filter_map(|at| others.get(at)).map(|p| id(p).uid.to_owned()).collect())
    }

    /// Decides on a pod that is new to this node; returns the uids of preempted pods.
    pub(crate) async fn admit(&self, pod: &Pod, runs: bool) -> Result<Vec<String>, Rejection> {
        let uid = id(pod).uid;
        let Some(spec) = pod.spec.as_ref().filter(|_| !rules::is_terminating(pod)) else {
            return Ok(Vec::new());
        };
        if self.cx.allocations.get(uid).is_some() {
            return Ok(Vec::new());
        }
        if runs {
            self.cx.allocations.put(uid, PodRecord::adopt(spec));
            return Ok(Vec::new());
        }
        if *self.cx.shutdown.borrow() {
            return Err(admit::during_shutdown());
        }
        if let Some(refusal) = crate::pressure::refusal(pod, &self.cx.pressure.conditions()) {
            return Err(refusal);
        }
        self.free_assignments();
        self.cx.assignments.assign(&without_claimed_resources(pod)).await?;
        let preempted = self.fits(pod).await.inspect_err(|_| self.cx.assignments.release(uid))?;
        self.cx.allocations.put(uid, PodRecord::new(spec));
        self.preempt_pods(&preempted);
        Ok(preempted)
    }

    fn preempt_pods(&self, uids: &[String]) {
        for uid in uids {
            let Some(snapshot) = self.by_uid(uid) else { continue };
            self.cx.api.warning(&snapshot.pod, None, preempt::PREEMPTING, preempt::PREEMPTED);
            self.send(
                uid,
                Message::Terminate(Termination {
                    reason: preempt::PREEMPTING.into(),
                    message: preempt::PREEMPTED.into(),
                    disruption: Some("Pod was preempted by Kubelet to accommodate a critical pod.".into()),
                    grace: None,
                    discard: true,
                }),
            );
        }
    }

    /// Waits until the preempted pods have terminated, or the time limit is exceeded.
    pub(crate) async fn wait_for_preempted(&self, uids: &[String]) {
        let grace = |uid: &String| self.by_uid(uid).map_or(0, |s| rules::grace_seconds(&s.pod));
        let longest = uids.iter().map(grace).max().unwrap_or(0);
        let limit = PREEMPTION_TIMEOUT + Duration::from_secs(u64::try_from(longest).unwrap_or(0));
        let all_gone = async {
            while uids.iter().any(|u| self.by_uid(u).is_some_and(|s| !has_terminated(&s))) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        if tokio::time::timeout(limit, all_gone).await.is_err() {
            tracing::warn!("preempted pods have not terminated in time");
        }
    }

    /// Records whether the pod requests other resources than are allocated.
    pub(crate) fn track_resize(&self, pod: &Pod) {
        let uid = id(pod).uid;
        let Some(record) = self.cx.allocations.get(uid) else { return };
        let since = resize::ResizeConditions::read(pod).pending.map(|n| n.since);
        let mut waiting = self.waiting.lock();
        if !rules::is_terminating(pod) && pod.spec.as_ref().is_some_and(|s| !record.allocated.is(s)) {
            waiting.entry(uid.to_owned()).or_insert_with(|| since.unwrap_or_else(Timestamp::now));
        } else if waiting.remove(uid).is_some() || since.is_some() {
            drop(waiting);
            self.send(uid, Message::ResizeWithdrawn);
        }
    }

    /// Why a resize cannot be done, however much is free.
    fn infeasible(&self, resize: &resize::PendingResize<'_>) -> Option<Rejection> {
        let sizes = |pod: &Pod| -> Vec<Size> {
            let containers = pod.spec.iter().flat_map(resizable);
            containers.map(|c| Size::of(c.resources.as_ref())).collect()
        };
        let (before, after) = (sizes(resize.allocated), sizes(resize.requested));
        let changes = |amount: fn(&Size) -> i64| before.iter().map(amount).ne(after.iter().map(amount));
        let (uid, assignments) = (id(resize.requested).uid, &self.cx.assignments);
        let policy = if changes(|size| size.cpu_request) && assignments.has_cpus(uid) {
            "CPU Manager policy \"static\""
        } else if changes(|size| size.memory_request) && assignments.has_memory(uid) {
            "Memory Manager policy \"Static\""
        } else {
            return None;
        };
        let message = format!("Resize is infeasible for Guaranteed Pods alongside {policy}");
        Some(Rejection::new(resize::INFEASIBLE, message))
    }

    /// Decides on all pending resizes, in order of precedence.
    pub(crate) async fn resize(&self) {
        let waiting: Vec<(String, Timestamp)> = {
            let mut waiting = self.waiting.lock();
            let workers = self.workers.lock();
            waiting.retain(|uid, _| workers.get(uid).is_some_and(|h| !rules::is_terminating(&h.pod)));
            waiting.iter().map(|(u, t)| (u.clone(), *t)).collect()
        };
        if waiting.is_empty() {
            return;
        }
        let desired = |uid: &str| self.workers.lock().get(uid).map(|h: &Handle| h.pod.clone());
        let pairs: Vec<(Arc<Pod>, Arc<Pod>, Timestamp)> = waiting
            .iter()
            .filter_map(|(uid, since)| {
                let pod = desired(uid)?;
                Some((pod.clone(), self.cx.allocations.get(uid)?.allocated.overlay(&pod), *since))
            })
            .collect();
        let mut queue: Vec<resize::PendingResize<'_>> = pairs
            .iter()
            .map(|(requested, allocated, since)| resize::PendingResize {
                requested,
                allocated,
                since: *since,
            })
            .collect();
        resize::order(&mut queue);
        for w in queue {
            let uid = id(w.requested).uid;
            let verdict = match self.infeasible(&w) {
                Some(refusal) => Err(refusal),
                None => self.fits(w.requested).await,
            };
            if let (Ok(preempted), Some(spec)) = (&verdict, &w.requested.spec) {
                self.cx.allocations.change(uid, |r| r.allocated = Allocated::of(spec));
                self.waiting.lock().remove(uid);
                self.preempt_pods(preempted);
            }
            self.send(uid, Message::ResizeDecided(Arc::new(w.requested.clone()), verdict.map(|_| ())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn terminated_pods_may_still_have_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let node = Node { data_dir: dir.path().to_path_buf(), ..Node::default() };
        let snapshot = |phase: &str| {
            let pod = json!({"metadata": {"uid": "u"}, "status": {"phase": phase}});
            PodSnapshot { pod: Arc::new(serde_json::from_value(pod).unwrap()), ..PodSnapshot::default() }
        };
        assert!(!has_released_volumes(&snapshot("Running"), &node));
        assert!(has_released_volumes(&snapshot("Failed"), &node));
        std::fs::create_dir_all(node.pod_dir("u").join("volumes")).unwrap();
        assert!(!has_released_volumes(&snapshot("Failed"), &node));
    }
}
