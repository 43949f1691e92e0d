//! Leader election by a Lease, compatible with client-go's: whoever holds the Lease acts, all others wait.

mod guard;

use crate::{Client, ClientExt, Collection, Informer, WriteOptions};
use guard::LeaderClient;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_object::{Object, Status};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long others wait after a renewal. Longer than client-go's 15 s, since each renewal is written to disk; client-go waits for
/// the duration in the Lease.
const LEASE_DURATION: Duration = Duration::from_secs(180);
const RENEW_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The fields of a Lease that are read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LeaseSpec {
    holder_identity: Option<String>,
    lease_duration_seconds: Option<u64>,
    acquire_time: Option<String>,
    lease_transitions: Option<u64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct LeaseView {
    spec: LeaseSpec,
}

impl LeaseSpec {
    fn holder(&self) -> Option<&str> {
        self.holder_identity.as_deref().filter(|holder| !holder.is_empty())
    }

    /// How long to wait before `identity` may take the Lease, which has not changed for `unchanged`. Times in the Lease do not
    /// count, since the clocks of the machines may differ.
    fn wait(&self, identity: &str, unchanged: Duration) -> Duration {
        match self.holder() {
            Some(holder) if holder != identity => {
                Duration::from_secs(self.lease_duration_seconds.unwrap_or(0)).saturating_sub(unchanged)
            }
            _ => Duration::ZERO,
        }
    }

    /// The Lease held by `identity` and renewed now.
    fn renewed(&self, identity: &str, now: Timestamp) -> Value {
        let now = now.strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string();
        let held = self.holder() == Some(identity);
        let transitions = self.lease_transitions.unwrap_or(0);
        let taken_over = self.holder_identity.is_some() && !held;
        json!({
            "holderIdentity": identity,
            "leaseDurationSeconds": LEASE_DURATION.as_secs(),
            "acquireTime": self.acquire_time.as_ref().filter(|_| held).unwrap_or(&now),
            "renewTime": now,
            "leaseTransitions": transitions + u64::from(taken_over),
        })
    }
}

/// A candidate for a Lease in the namespace `kube-system`.
#[derive(Clone)]
pub struct Candidate {
    /// Until when this candidate holds the Lease.
    held_until: watch::Receiver<Option<Instant>>,
}

impl Candidate {
    /// Competes for a Lease until the runtime ends. Candidates with the same `identity` hold it together, so they must decide
    /// by other means which of them acts.
    pub fn start(client: Arc<dyn Client>, name: &'static str, identity: &'static str) -> Self {
        let (sender, held_until) = watch::channel(None);
        tokio::spawn(compete(client, name, identity, sender));
        Candidate { held_until }
    }

    /// Returns once the Lease is held.
    pub async fn elected(&self) {
        // An error means that the runtime is ending.
        if self.held_until.clone().wait_for(Option::is_some).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// A client whose writes fail while the Lease is not held.
    pub fn guard(&self, client: Arc<dyn Client>) -> Arc<dyn Client> {
        Arc::new(LeaderClient { client, held_until: self.held_until.clone() })
    }
}

async fn compete(
    client: Arc<dyn Client>,
    name: &'static str,
    identity: &'static str,
    held_until: watch::Sender<Option<Instant>>,
) {
    let leases = leases();
    let informer = Informer::start(client.clone(), leases.clone(), "", &format!("metadata.name={name}"));
    let mut changes = informer.subscribe();
    informer.synced().await;
    let mut observed: (Option<Arc<Object>>, Instant) = (informer.get("kube-system", name), Instant::now());
    // Revision of the last write: until the informer has reached it, its version of the Lease is outdated.
    let mut written = 0;
    let mut renew_at = Instant::now();
    let mut waits_for: Option<String> = None;
    loop {
        if informer.reached() >= written {
            let latest = informer.get("kube-system", name);
            let revision = |lease: &Option<Arc<Object>>| lease.as_ref().map(|lease| lease.revision());
            if revision(&latest) != revision(&observed.0) {
                observed = (latest, Instant::now());
            }
        }
        let current = observed.0.as_deref();
        let spec = current.and_then(|o| o.decode::<LeaseView>().ok()).unwrap_or_default().spec;
        let holds = held_until.borrow().is_some();
        let other = spec.holder().filter(|holder| *holder != identity);
        if holds && other.is_some() {
            held_until.send_replace(None);
        }
        let mut pause = spec.wait(identity, observed.1.elapsed());
        if pause.is_zero() && other.is_none() && holds {
            pause = renew_at.saturating_duration_since(Instant::now());
        }
        if pause.is_zero() {
            let began = Instant::now();
            match write(&client, &leases, name, current, &spec.renewed(identity, Timestamp::now())).await {
                Ok(lease) => {
                    written = lease.revision();
                    observed = (Some(lease), began);
                    renew_at = began + RENEW_INTERVAL;
                    held_until.send_replace(Some(began + LEASE_DURATION));
                    pause = RENEW_INTERVAL;
                }
                Err(status) => {
                    tracing::debug!(lease = name, %status, "cannot renew the lease; retrying");
                    written = 0;
                    pause = RETRY_DELAY;
                }
            }
        }
        if waits_for.as_deref() != other
            && let Some(other) = other
        {
            tracing::info!(
                lease = name,
                holder = other,
                "waiting until another program gives up the leader lease"
            );
        }
        waits_for = other.map(str::to_owned);
        tokio::select! {
            change = changes.recv() => if change.is_none() { return },
            () = tokio::time::sleep(pause) => {}
        }
    }
}

fn leases() -> Collection {
    Collection::of("coordination.k8s.io", "v1", "leases").within("kube-system")
}

/// Writes the Lease, unless it has changed since `current`.
async fn write(
    client: &Arc<dyn Client>,
    leases: &Collection,
    name: &str,
    current: Option<&Object>,
    spec: &Value,
) -> Result<Arc<Object>, Status> {
    let options = WriteOptions::default();
    let Some(current) = current else {
        return client.create(leases, json!({"metadata": {"name": name}, "spec": spec}), &options).await;
    };
    let mut tree = current.value();
    tree["spec"] = spec.clone();
    client.update(&leases.object(name), tree, &options).await
}

/// Gives up a Lease that `identity` holds, so that others need not wait until it expires.
///
/// # Errors
/// The answer of the API server.
pub async fn release(client: &Arc<dyn Client>, name: &str, identity: &str) -> Result<(), Status> {
    let target = leases().object(name);
    let Some(lease) = client.find(&target).await? else { return Ok(()) };
    let mut tree = lease.value();
    if tree["spec"]["holderIdentity"] != identity {
        return Ok(());
    }
    // As client-go does.
    tree["spec"]["leaseDurationSeconds"] = 1.into();
    if let Some(spec) = tree["spec"].as_object_mut() {
        spec.remove("holderIdentity");
    }
    client.update(&target, tree, &WriteOptions::default()).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held_by(holder: &str) -> LeaseSpec {
        LeaseSpec {
            holder_identity: Some(holder.into()),
            lease_duration_seconds: Some(15),
            acquire_time: Some("2026-01-01T00:00:00.000000Z".into()),
            lease_transitions: Some(3),
        }
    }

    #[test]
    fn a_lease_is_taken_only_when_it_is_free_or_expired() {
        let seconds = Duration::from_secs;
        assert_eq!(held_by("other").wait("own", seconds(5)), seconds(10));
        assert_eq!(held_by("other").wait("own", seconds(15)), Duration::ZERO);
        for free in [held_by("own"), held_by(""), LeaseSpec::default()] {
            assert_eq!(free.wait("own", Duration::ZERO), Duration::ZERO);
        }
    }

    #[test]
    fn a_renewal_keeps_the_acquire_time() {
        let now: Timestamp = "2026-01-02T00:00:00Z".parse().unwrap();
        let renewed = held_by("own").renewed("own", now);
        assert_eq!(renewed["acquireTime"], "2026-01-01T00:00:00.000000Z");
        assert_eq!(
            (&renewed["renewTime"], &renewed["leaseTransitions"]),
            (&json!("2026-01-02T00:00:00.000000Z"), &json!(3))
        );
        let taken = held_by("other").renewed("own", now);
        assert_eq!((&taken["acquireTime"], &taken["leaseTransitions"]), (&taken["renewTime"], &json!(4)));
        assert_eq!(LeaseSpec::default().renewed("own", now)["leaseTransitions"], 0);
    }
}
