//! Health checks of the server: `/livez`, `/readyz` and the ComponentStatus objects.

use skep_apiserver::bootstrap;
use skep_apiserver::endpoints::Check;
use skep_kinds::component::component;
use skep_registry::cache::Caches;
use skep_registry::hooks::{Source, SourceObjects, SourceQuery};
use skep_registry::registry::{StorageProblem, StorageQuota};
use skep_store::{DiskSpace, Store};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Interval and timeout of the check that the store accepts writes.
const STORE_CHECK: Duration = Duration::from_secs(10);
/// Interval of the same check if the cluster has several servers, which can lose each other.
const QUORUM_CHECK: Duration = Duration::from_secs(2);
/// Interval of the same check while it fails, so that the server is ready soon after its store.
const RECOVERY_CHECK: Duration = Duration::from_millis(100);
/// Interval at which another server than the leader looks for the cluster's initial objects.
const OBJECTS_CHECK: Duration = Duration::from_millis(100);

/// The health of the server's components; clones share it.
#[derive(Clone, Default)]
pub(crate) struct Health {
    store_healthy: Arc<AtomicBool>,
    bootstrapped: Arc<AtomicBool>,
    stopping: Arc<AtomicBool>,
}

impl Health {
    /// Records that the cluster's initial objects exist.
    pub(crate) fn set_bootstrapped(&self) {
        self.bootstrapped.store(true, Ordering::Relaxed);
    }

    /// Whether the cluster's initial objects exist.
    pub(crate) fn is_bootstrapped(&self) -> bool {
        self.bootstrapped.load(Ordering::Relaxed)
    }

    /// While another server leads, it creates the cluster's initial objects: waits until this one has them.
    pub(crate) async fn follow_bootstrap(self, caches: Arc<Caches>) {
        let store = caches.store();
        while !self.is_bootstrapped() {
            let leader = store.leadership().borrow().leader;
            let follows = leader.is_some_and(|leader| leader != store.member_id());
            if follows && bootstrap::is_complete(&caches) {
                self.set_bootstrapped();
            }
            tokio::time::sleep(OBJECTS_CHECK).await;
        }
    }

    /// Records that the server is shutting down.
    pub(crate) fn set_stopping(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// Checks of `/livez`.
    pub(crate) fn live(&self) -> Vec<Check> {
        vec![
            ("ping", Arc::new(|| None)),
            check("etcd", &self.store_healthy, true, "the store does not answer"),
            check("poststarthook/rbac/bootstrap-roles", &self.bootstrapped, true, "not finished"),
        ]
    }

    /// Additional checks of `/readyz`. A server that still accepts deletions is ready, since they are the remedy.
    pub(crate) fn ready(&self, store: Store) -> Vec<Check> {
        let disk = move || match store.disk_space() {
            DiskSpace::Exhausted(_) => Some("the disk is full".to_owned()),
            DiskSpace::Enough | DiskSpace::Short(_) => None,
        };
        vec![
            ("disk-space", Arc::new(disk)),
            check("shutdown", &self.stopping, false, "process is shutting down"),
        ]
    }

    /// Checks the store at once, periodically, and when it loses or finds its quorum, until the future is dropped.
    pub(crate) async fn monitor(self, store: Store) {
        let mut outage = store.outage();
        // A healthy start is not logged.
        let mut logged = true;
        loop {
            let cause = match tokio::time::timeout(STORE_CHECK, store.barrier()).await {
                Ok(answer) => answer.err().map(|error| error.to_string()),
                Err(late) => Some(late.to_string()),
            };
            let healthy = cause.is_none();
            self.store_healthy.store(healthy, Ordering::Relaxed);
            if std::mem::replace(&mut logged, healthy) != healthy {
                tracing::warn!(healthy, cause, "store health changed");
            }
            let interval = match healthy {
                false => RECOVERY_CHECK,
                true if store.members().len() > 1 => QUORUM_CHECK,
                true => STORE_CHECK,
            };
            // The store cannot be dropped meanwhile.
            let _ = tokio::time::timeout(interval, outage.changed()).await;
        }
    }
}

/// ComponentStatuses under upstream's names, although all components run in this process.
pub(crate) struct Components(pub(crate) Health, pub(crate) Arc<StorageQuota>);

impl Source for Components {
    fn objects<'a>(&'a self, _query: SourceQuery<'a>) -> SourceObjects<'a> {
        let error = |flag: &AtomicBool, text: &'static str| (!flag.load(Ordering::Relaxed)).then_some(text);
        let Components(health, quota) = self;
        let running = error(&health.bootstrapped, "waiting for the cluster's initial objects");
        let mut store = component("etcd-0", error(&health.store_healthy, "the store does not answer"));
        match quota.problem() {
            Some(StorageProblem::Refusal(why)) => store = component("etcd-0", Some(&why)),
            Some(StorageProblem::Warning(why)) => store["conditions"][0]["message"] = why.into(),
            None => {}
        }
        let components =
            vec![component("controller-manager", running), store, component("scheduler", running)];
        Box::pin(std::future::ready(Ok(components)))
    }
}

/// A check that fails with `error` while `flag` differs from `expected`.
fn check(name: &'static str, flag: &Arc<AtomicBool>, expected: bool, error: &'static str) -> Check {
    let flag = flag.clone();
    (name, Arc::new(move || (flag.load(Ordering::Relaxed) != expected).then(|| error.to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::{Context, Waker};

    #[tokio::test(flavor = "multi_thread")]
    async fn the_store_is_healthy_only_after_a_check_and_the_first_check_does_not_wait() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(skep_store::Config::new(dir.path())).await.unwrap();
        let health = Health::default();
        health.set_bootstrapped();
        let failures = || health.live().iter().filter_map(|(_, check)| check()).collect::<Vec<_>>();
        let passes_first_check = || {
            let monitor = std::pin::pin!(health.clone().monitor(store.clone()));
            assert!(monitor.poll(&mut Context::from_waker(Waker::noop())).is_pending());
            failures().is_empty()
        };
        assert_eq!(failures(), ["the store does not answer"]);
        assert!(passes_first_check());
        store.clone().shutdown().await;
        assert!(!passes_first_check());
    }
}
