//! Applies the bandwidth limits in a pod's annotations.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use skep_client::Informer;
use skep_object::Object;
use skep_pod_interfaces::Network;
use skep_pod_interfaces::bandwidth::{InvalidBandwidth, Limits};
use skep_pods_api_client::Api;
use skep_pods_host::clock::steady;
use skep_pods_lifecycle::pod::rules;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Interval for applying unchanged limits again: a pod with NET_ADMIN could remove the qdisc on its interface.
const REAPPLY_INTERVAL: SignedDuration = SignedDuration::from_secs(30);
/// Delay after a change, since pods usually change several times in a row.
const DEBOUNCE: Duration = Duration::from_millis(100);

/// Limits of one pod, as last applied.
#[derive(Debug, Default)]
pub struct Limiter {
    /// Sandbox id and requested limits.
    applied: Option<(String, Result<Limits, InvalidBandwidth>)>,
    reapply_at: Timestamp,
    /// Last reported error.
    failure: Option<String>,
}

impl Limiter {
    /// Whether the limits of an unchanged pod need not be applied yet.
    fn is_current(&self, now: Timestamp) -> bool {
        self.applied.is_some() && now < self.reapply_at
    }

    /// Applies the limits if they have changed or the interval has passed; reports errors by an event.
    pub async fn apply(&mut self, network: &Network, api: &Api, pod: &Pod, sandbox: &str, now: Timestamp) {
        if pod.spec.as_ref().is_none_or(rules::host_network) {
            return;
        }
        let requested = (sandbox.to_owned(), Limits::of(pod));
        if self.applied.as_ref() == Some(&requested) && now < self.reapply_at {
            return;
        }
        let failure = match &requested.1 {
            Ok(limits) => network.limit(sandbox, *limits).await.err().map(|e| e.to_string()),
            Err(unreasonable) => Some(unreasonable.to_string()),
        };
        if let Some(why) = failure.as_ref().filter(|why| self.failure.as_ref() != Some(why)) {
            let message = format!("Bandwidth limits of the pod are not applied: {why}");
            api.warning(pod, None, "BandwidthNotLimited", message);
        }
        self.failure = failure;
        self.applied = Some(requested);
        self.reapply_at = now + REAPPLY_INTERVAL;
    }
}

/// Spawns the task that applies the limits of all pods of a node until their watch ends, for a node where a kubelet runs the pods.
pub fn spawn(pods: Informer, network: Network, api: Api) {
    tokio::spawn(follow(pods, network, api));
}

async fn follow(pods: Informer, network: Network, api: Api) {
    // By uid, with the objects that they were read from.
    let mut limiters: BTreeMap<String, (Arc<Object>, Limiter)> = BTreeMap::new();
    let mut changes = pods.subscribe();
    pods.synced().await;
    loop {
        while changes.try_recv().is_ok() {}
        let mut current = BTreeMap::new();
        for object in pods.list() {
            let meta = object.meta();
            let uid = meta.uid.to_string();
            // Most pods have not changed since.
            let limiter = match limiters.remove(&uid) {
                Some((before, limiter)) if Arc::ptr_eq(&before, &object) && limiter.is_current(steady()) => {
                    current.insert(uid, (before, limiter));
                    continue;
                }
                known => known.map(|(_, limiter)| limiter),
            };
            // Finished pods and those in the host's network have none.
            let Some(sandbox) = network.sandbox(&meta.namespace, &meta.name).await else { continue };
            let Ok(pod) = object.decode::<Pod>() else { continue };
            let mut limiter = limiter.unwrap_or_default();
            limiter.apply(&network, &api, &pod, &sandbox, steady()).await;
            current.insert(uid, (object, limiter));
        }
        limiters = current;
        tokio::select! {
            change = changes.recv() => if change.is_none() { return },
            () = tokio::time::sleep(REAPPLY_INTERVAL.unsigned_abs()) => {}
        }
        tokio::time::sleep(DEBOUNCE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_applied_again_after_a_while() {
        let (now, applied) = (steady(), Some(("sandbox".to_owned(), Ok(Limits::default()))));
        let limiter = Limiter { applied, reapply_at: now + REAPPLY_INTERVAL, failure: None };
        assert!(!Limiter::default().is_current(now));
        assert!(limiter.is_current(now) && !limiter.is_current(now + REAPPLY_INTERVAL));
    }
}
