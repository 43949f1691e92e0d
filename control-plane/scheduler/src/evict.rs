//! Carries out preemption: nominates the pod to a node and deletes the victims.

use crate::core::model::{DISRUPTION_TARGET, PREEMPTED, Pod};
use crate::{Scheduler, State, now, reference};
use serde_json::{Value, json};
use skep_client::{DeleteOptions, Patch, WriteOptions};
use skep_object::Status;
use skep_views::collections::PODS;
use std::collections::HashSet;
use std::sync::Arc;

impl State {
    /// Nominates a pod to a node. Returns the pods of lower priority that were nominated there; they are scheduled anew.
    pub(crate) fn nominate_preemptor(
        &mut self,
        pod: &Arc<Pod>,
        node: &str,
        victims: &[Arc<Pod>],
    ) -> Vec<Arc<Pod>> {
        let uid = &pod.meta.uid;
        let lower = |other: &&Arc<Pod>| other.priority < pod.priority;
        let displaced: Vec<Arc<Pod>> = self.cluster.nominated(node).filter(lower).cloned().collect();
        if self.cluster.nomination(uid).is_some_and(|earlier| earlier != node) {
            self.end_nomination(uid);
        }
        self.cluster.nominate(pod.clone(), node);
        for other in &displaced {
            self.end_nomination(&other.meta.uid);
            self.queue.retry(&other.meta.uid);
        }
        let running: HashSet<Box<str>> =
            victims.iter().filter(|v| !v.meta.deleting()).map(|v| v.meta.uid.clone()).collect();
        if !running.is_empty() {
            // Until the victims are seen to terminate, another attempt would preempt more pods.
            self.queue.hold(uid);
            self.evicting.insert(uid.clone(), running);
        }
        displaced
    }

    /// Called once a victim terminates, loses its node or cannot be deleted; releases preemptors that have no other victim left.
    pub(crate) fn victim_terminates(&mut self, uid: &str) {
        if self.evicting.is_empty() {
            return;
        }
        let queue = &mut self.queue;
        self.evicting.retain(|preemptor, victims| {
            victims.remove(uid);
            if victims.is_empty() {
                queue.release(preemptor);
            }
            !victims.is_empty()
        });
    }
}

impl Scheduler {
    /// Clears the nominations of displaced pods and deletes the victims.
    pub(crate) async fn evict_victims(
        self: Arc<Self>,
        pod: Arc<Pod>,
        node: String,
        victims: Vec<Arc<Pod>>,
        displaced: Vec<Arc<Pod>>,
    ) {
        for other in displaced {
            let patch =
                json!({"metadata": {"uid": other.meta.uid}, "status": {"nominatedNodeName": Value::Null}});
            if let Err(status) = self.patch_status(&other, patch).await
                && !status.is_not_found()
            {
                tracing::debug!(pod = other.meta.key(), %status, "cannot clear the pod's nominatedNodeName");
            }
        }
        for victim in victims.into_iter().filter(|victim| !victim.meta.deleting()) {
            let message = format!("Preempted by pod {} on node {node}", pod.meta.uid);
            match self.evict(&victim, &pod.scheduler).await {
                Ok(()) => self.events(&pod).normal(&reference(&victim), "Preempted", message),
                Err(status) => {
                    let mut state = self.state.lock();
                    // The informer reports a victim that is gone already. After any other error the preemptor is scheduled again.
                    if !status.is_not_found() {
                        tracing::warn!(pod = victim.meta.key(), %status, "cannot delete a preempted pod; the pod that preempts it is scheduled again");
                        state.queue.retry_after_error(&pod.meta.uid);
                    }
                    state.victim_terminates(&victim.meta.uid);
                }
            }
        }
    }

    /// Sets the condition `DisruptionTarget`, then deletes the pod. If it was not bound yet, it only loses its node.
    async fn evict(&self, victim: &Pod, scheduler: &str) -> Result<(), Status> {
        if self.state.lock().cancel_binding(&victim.meta.uid) {
            return Ok(());
        }
        let target = PODS.item(&victim.meta.namespace, &victim.meta.name);
        let mut condition = json!({
            "type": DISRUPTION_TARGET, "status": "True", "reason": PREEMPTED, "lastTransitionTime": now(),
            "message": format!("{scheduler}: preempting to accommodate a higher priority pod"),
        });
        if victim.meta.generation > 0 {
            condition["observedGeneration"] = victim.meta.generation.into();
        }
        let patch = json!({"metadata": {"uid": victim.meta.uid}, "status": {"conditions": [condition]}});
        self.patch_status(victim, patch).await?;
        let options = DeleteOptions { uid: Some(victim.meta.uid.to_string()), ..DeleteOptions::default() };
        self.client.delete(&target, &options).await.map(|_| ())
    }

    pub(crate) async fn patch_status(&self, pod: &Pod, patch: Value) -> Result<(), Status> {
        let target = PODS.item(&pod.meta.namespace, &pod.meta.name);
        let patch = Patch::Strategic(patch);
        self.client.patch(&target.sub("status"), &patch, &WriteOptions::default()).await.map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::plugins::filter::Plugin;
    use crate::core::resources::Resources;
    use crate::tests::{is_woken, with_waiting};
    use tokio::sync::oneshot;

    fn pod(uid: &str, priority: i64, cpu: i64) -> Arc<Pod> {
        let request = Resources::from_iter([("cpu", cpu)]);
        let mut pod = Pod::default().with(|spec| (spec.priority, spec.request) = (priority, request));
        pod.meta.uid = uid.into();
        Arc::new(pod)
    }

    #[tokio::test(start_paused = true)]
    async fn a_preemptor_that_goes_elsewhere_frees_its_place() {
        let mut state = with_waiting(Pod::default(), &[Plugin::NodeResourcesFit]);
        state.cluster.nominate(pod("u", 1, 0), "a");
        state.nominate_preemptor(&pod("u", 1, 0), "a", &[]);
        assert!(!is_woken(&state));
        state.nominate_preemptor(&pod("u", 1, 0), "b", &[]);
        assert!(is_woken(&state));
    }

    #[tokio::test(start_paused = true)]
    async fn a_victim_that_is_not_bound_yet_loses_its_node_and_waits_again() {
        let preemptor = pod("waiting", 1, 0);
        let mut state = with_waiting((*preemptor).clone(), &[Plugin::NodeResourcesFit]);
        let victim = Arc::new(Pod { node: "a".into(), ..(*pod("victim", 0, 0)).clone() });
        state.cluster.put_pod(victim.clone());
        let (task, cancelled) = oneshot::channel();
        state.assumed.insert("victim".into(), task);
        state.nominate_preemptor(&preemptor, "a", std::slice::from_ref(&victim));
        assert!(!state.cancel_binding("victim"), "its volumes and devices are prepared");
        state.preparing.insert("victim".into());
        assert!(state.cancel_binding("victim") && !is_woken(&state));
        assert!(!cancelled.await.unwrap().is_not_found());
        assert!(state.withdraw(&victim, &[], true) && is_woken(&state));
    }

    #[tokio::test(start_paused = true)]
    async fn what_a_displaced_pod_would_have_used_is_free_for_others() {
        let mut state = with_waiting((*pod("waiting", 0, 2)).clone(), &[Plugin::NodeResourcesFit]);
        state.cluster.nominate(pod("u", 1, 4), "a");
        let mut node = state.cluster.node("a").unwrap().0.clone();
        node.allocatable = Resources::from_iter([("pods", 10), ("cpu", 4)]);
        state.put_node(node);
        assert!(!is_woken(&state));
        assert_eq!(state.nominate_preemptor(&pod("v", 2, 1), "a", &[]).len(), 1);
        assert!(is_woken(&state));
    }
}
