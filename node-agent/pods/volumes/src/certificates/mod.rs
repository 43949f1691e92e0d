//! The projected source `podCertificate`. Source: kubelet `podcertificate/podcertificatemanager.go`, KEP-4317.
//!
//! A task for each source obtains a certificate and renews it; the setup and the refreshes of the volume write the latest one. Keys exist
//! only in the agent's memory and in the volume's tmpfs. After a restart, the agent keeps the files and renews the certificate at once.

mod key;
mod plan;
#[cfg(test)]
mod tests;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection};
use key::{Key, KeyType};
use parking_lot::Mutex;
use plan::{Files, Issued, Refusal};
use skep_base::Backoff;
use skep_client::{Collection, CollectionUpdate, Follower, ListOptions, WatchEvent, WriteOptions};
use skep_object::Status;
use skep_pods_api_client::Api;
use skep_pods_lifecycle::pod::sandbox::id;
use skep_views::{Header, View};
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// How long the setup of a volume waits for the first certificate before it fails and says why.
const SETUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Delays after a request could not be created, or was deleted.
const AFTER_ERROR: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));
/// Delays after a refusal by the signer. The kubelet never asks again, so that its pods have to be replaced when the signer is corrected.
const AFTER_REFUSAL: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(600));
/// A refresh that takes longer is reported.
const OVERDUE: Duration = Duration::from_secs(600);

/// The certificates of the node's pods, by pod uid. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Certificates(Arc<Mutex<HashMap<String, OfPod>>>);

#[derive(Default)]
struct OfPod {
    /// By volume name and index of the source.
    states: HashMap<(String, usize), watch::Receiver<State>>,
    /// Aborted when it is dropped.
    tasks: JoinSet<()>,
}

#[derive(Default)]
struct State {
    /// Those of the latest certificate.
    files: Option<Files>,
    /// Why the next certificate is not there yet.
    obstacle: String,
}

/// A source in a volume of a pod.
pub(super) struct Projection<'a> {
    pub(super) pod: &'a Pod,
    pub(super) volume: &'a str,
    /// The directory of the volume.
    pub(super) dir: PathBuf,
    /// The position among the volume's sources.
    pub(super) index: usize,
    pub(super) source: &'a PodCertificateProjection,
}

impl Certificates {
    /// The files of a source. The first call starts its task.
    pub(super) async fn files(&self, api: &Api, projection: Projection<'_>) -> Result<Files, String> {
        let mut state = self.follow(api, projection)?;
        let _ = tokio::time::timeout(SETUP_TIMEOUT, state.wait_for(|state| state.files.is_some())).await;
        let state = state.borrow();
        state.files.clone().ok_or_else(|| format!("credential bundle is not issued yet: {}", state.obstacle))
    }

    fn follow(&self, api: &Api, projection: Projection<'_>) -> Result<watch::Receiver<State>, String> {
        let Projection { pod, volume, dir, index, source } = projection;
        let key_type = KeyType::parse(&source.key_type)?;
        let mut all = self.0.lock();
        let OfPod { states, tasks } = all.entry(id(pod).uid.to_owned()).or_default();
        let state = states.entry((volume.to_owned(), index)).or_insert_with(|| {
            let (state, receiver) = watch::channel(State::default());
            let renewer =
                Renewer { api: api.clone(), pod: pod.clone(), source: source.clone(), key_type, state };
            tasks.spawn(renewer.run(dir));
            receiver
        });
        Ok(state.clone())
    }

    /// Forgets the keys of a pod, and stops their renewal.
    pub(super) fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }
}

/// The task of one source.
struct Renewer {
    api: Api,
    pod: Pod,
    source: PodCertificateProjection,
    key_type: KeyType,
    state: watch::Sender<State>,
}

/// Why a request has ended without a certificate.
enum Failure {
    /// By the signer's answer.
    Refused(Refusal),
    /// Without an answer.
    Error(String),
}

impl Renewer {
    async fn run(self, dir: PathBuf) {
        let mut jumps = self.api.clocks().jumps();
        let (mut overdue_at, mut expires_at) = (None, self.adopt(dir).await);
        loop {
            let reports = async {
                tokio::join!(
                    self.report_at(
                        overdue_at,
                        "CertificateOverdueForRefresh",
                        "PodCertificate refresh overdue"
                    ),
                    self.report_at(expires_at, "CertificateExpired", "PodCertificate expired"),
                );
                std::future::pending().await
            };
            let (key, issued, requested) = tokio::select! {
                obtained = self.obtain() => obtained,
                never = reports => never,
            };
            let files = plan::files(&self.source, &key.private, &issued.chain);
            self.state.send_modify(|state| state.files = Some(files));
            expires_at = Some(requested + issued.expires_after);
            tokio::select! {
                () = sleep_until(requested + issued.refresh_after) => {}
                // The certificate may have expired, as after a suspension of the machine, or not be valid yet.
                Ok(()) = jumps.changed() => {}
            }
            overdue_at = Some(Instant::now() + OVERDUE);
        }
    }

    /// Takes over the files that an earlier agent process has written; returns when their certificate expires.
    async fn adopt(&self, dir: PathBuf) -> Option<Instant> {
        self.note("reading the files of the volume".into());
        let paths = plan::files(&self.source, "", "").into_keys();
        let read = move |path: String| {
            let text = std::fs::read_to_string(dir.join(&path)).ok().filter(|text| !text.is_empty())?;
            Some((path, text))
        };
        let files: Files =
            tokio::task::spawn_blocking(|| paths.map(read).collect::<Option<_>>()).await.ok()??;
        let expiry = plan::expiry(&files);
        self.state.send_modify(|state| state.files = Some(files));
        let now = self.api.clocks().of_server(SignedDuration::MAX).unwrap_or_else(Timestamp::now);
        Instant::now().checked_add(Duration::try_from(expiry?.duration_since(now)).unwrap_or_default())
    }

    async fn report_at(&self, time: Option<Instant>, reason: &'static str, what: &str) {
        let Some(time) = time else { return };
        sleep_until(time).await;
        self.api.warning(&self.pod, None, reason, format!("{what}: {}", self.state.borrow().obstacle));
    }

    fn note(&self, obstacle: String) {
        self.state.send_modify(|state| state.obstacle = obstacle);
    }

    /// A new key, its certificate, and the time of the request. Tries until the signer issues one.
    async fn obtain(&self) -> (Key, Issued, Instant) {
        let (mut errors, mut refusals) = (AFTER_ERROR.delays(), AFTER_REFUSAL.delays());
        let key = loop {
            self.note(format!("generating a key of the type {}", self.source.key_type));
            match Key::generate(self.key_type).await {
                Ok(key) => break key,
                Err(why) => self.note(why),
            }
            sleep(errors.failed()).await;
        };
        let signer = &self.source.signer_name;
        self.note(format!("creating a PodCertificateRequest for the signer {signer:?}"));
        loop {
            let requested = Instant::now();
            let delay = match self.request(&key).await {
                Ok(issued) => return (key, issued, requested),
                Err(Failure::Refused(Refusal { reason, what })) => {
                    self.api.warning(&self.pod, None, reason, &what);
                    self.note(what);
                    refusals.failed()
                }
                Err(Failure::Error(why)) => {
                    self.note(why);
                    errors.failed()
                }
            };
            sleep(delay).await;
        }
    }

    /// Creates a request, and waits for its answer.
    async fn request(&self, key: &Key) -> Result<Issued, Failure> {
        let (signer, namespace) = (&self.source.signer_name, id(&self.pod).namespace);
        let requests =
            Collection::of("certificates.k8s.io", "v1", "podcertificaterequests").within(namespace);
        let name = self.create(&requests, key).await.map_err(|status| {
            Failure::Error(format!(
                "cannot create a PodCertificateRequest for the signer {signer:?}: {}",
                status.message
            ))
        })?;
        let request = format!("PodCertificateRequest {namespace}/{name} for the signer {signer:?}");
        let waiting = format!("{request} has no answer: check that a controller for this signer runs");
        self.note(waiting.clone());
        // A node may only list and watch the requests that name it.
        let field_selector = format!("spec.nodeName={},metadata.name={name}", self.api.node());
        let list = ListOptions { field_selector, ..ListOptions::default() };
        let mut follower = Follower::new(self.api.client().clone(), requests, list);
        loop {
            let found = match follower.next_update().await {
                Ok(CollectionUpdate::Page { mut items, .. }) => items.pop(),
                Ok(CollectionUpdate::Event(WatchEvent::Added(found) | WatchEvent::Modified(found))) => {
                    Some(found)
                }
                Ok(CollectionUpdate::Event(WatchEvent::Deleted(_))) => None,
                Ok(CollectionUpdate::Event(WatchEvent::Bookmark { .. })) => {
                    self.note(waiting.clone());
                    continue;
                }
                Err(status) => {
                    self.note(format!("cannot watch {request}: {}", status.message));
                    continue;
                }
            };
            let found =
                found.ok_or_else(|| Failure::Error(format!("{request} was deleted without an answer")))?;
            match plan::answer(&plan::Request::decode(&found), key) {
                Some(Ok(issued)) => return Ok(issued),
                Some(Err(Refusal { reason, what })) => {
                    return Err(Failure::Refused(Refusal { reason, what: format!("{request} {what}") }));
                }
                None => self.note(waiting.clone()),
            }
        }
    }

    /// Creates a request; returns its name.
    async fn create(&self, requests: &Collection, key: &Key) -> Result<String, Status> {
        let account = self.pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
        let account = self.api.service_account(id(&self.pod).namespace, account.unwrap_or("default")).await?;
        let node = self.api.client().get(&Collection::core("nodes").object(self.api.node())).await?;
        let body = plan::request(&self.pod, &self.source, &account, &Header::decode(&node).metadata, key);
        Ok(self.api.client().create(requests, body, &WriteOptions::default()).await?.meta().name.to_string())
    }
}
