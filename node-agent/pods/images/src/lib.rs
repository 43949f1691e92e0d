//! Makes images available: pull policy, credentials, backoff, and the number of pulls at once. Source: kubelet
//! `images/image_manager.go`.

pub mod core;
mod durability;
pub mod podman;
mod program;
mod providers;
mod records;

use crate::core::access::{PodCredentials, Standing, Verdict, Verification};
use crate::core::host_logins::HostLogins;
use crate::core::keyring::{Credential, Keyring};
use crate::core::name::ImageName;
use crate::core::provider::Provider;
use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use k8s_cri::v1 as cri;
use k8s_openapi::api::core::v1::{Container, Pod};
use parking_lot::Mutex;
use providers::Providers;
pub use providers::check_programs;
use records::Records;
use skep_client::Severity::{Normal, Warning};
use skep_object::duration;
use skep_pods_api_client::Api;
use skep_pods_host::clock::steady;
use skep_pods_lifecycle::pod::backoff::{self, Backoff};
use skep_pods_lifecycle::pod::observed::StartError;
use skep_pods_lifecycle::pod::spec::ImageUser;
use skep_pods_runtime::cri::Runtime;
use std::collections::{HashMap, HashSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, oneshot};

/// An image that is present on the node.
#[derive(Debug, Clone, Default)]
pub struct AvailableImage {
    /// Id.
    pub id: String,
    /// User of the image.
    pub user: ImageUser,
}

/// Settings of image pulls.
#[derive(Debug, Clone, Default)]
pub struct PullSettings {
    /// Maximum number of pulls at once; default: no limit.
    pub parallel: Option<usize>,
    /// For which images on the node pods need credentials.
    pub verification: Verification,
    /// Credential providers.
    pub providers: Vec<Provider>,
    /// Directory of their programs.
    pub provider_dir: PathBuf,
    /// File with the node's logins for single hosts, which need not exist.
    pub host_logins: Option<PathBuf>,
}

/// The images of the node; clones share them.
#[derive(Clone)]
pub struct Images(Arc<Shared>);

struct Shared {
    rt: Runtime,
    api: Api,
    verification: Verification,
    /// File with the node's own logins for registries, which need not exist.
    logins: PathBuf,
    host_logins: Option<PathBuf>,
    providers: Providers,
    records: Records,
    queue: Semaphore,
    /// Failed pulls by uid of the pod and name of the image.
    failures: Mutex<HashMap<(String, String), Failure>>,
    /// Ids of the images whose files are on the disk, or are being written to it.
    persisted: Mutex<HashSet<String>>,
}

#[derive(Clone)]
struct Failure {
    backoff: Backoff,
    /// Reason and message.
    why: String,
}

/// A successful pull.
struct FinishedPull {
    id: String,
    /// As the runtime describes it.
    image: Option<cri::Image>,
    /// Without waiting for other pulls.
    took: Duration,
}

/// Beginning of errors whose code says nothing.
const UNKNOWN: &str = "rpc error: code = Unknown desc = ";
/// Time after which the runtime has completed or given up a pull that was cancelled.
const CANCEL: Duration = Duration::from_secs(2);
/// Age of a failure that says nothing about the next pull any more.
const FORGET: SignedDuration = SignedDuration::from_mins(10);

impl Images {
    /// Keeps records about the images in the data directory, which may also have a `config.json` with logins for registries.
    pub fn new(rt: Runtime, api: Api, data_dir: &Path, settings: PullSettings) -> Self {
        Self(Arc::new(Shared {
            rt,
            providers: Providers::new(api.clone(), settings.provider_dir, settings.providers),
            api,
            verification: settings.verification,
            logins: data_dir.join("config.json"),
            host_logins: settings.host_logins,
            records: Records::open(&data_dir.join("image-pulls")),
            queue: Semaphore::new(settings.parallel.unwrap_or(Semaphore::MAX_PERMITS)),
            failures: Mutex::default(),
            persisted: Mutex::default(),
        }))
    }

    /// Completes the records of pulls that an earlier agent began. Must end before the first pull.
    pub fn complete_records(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let images = self.0.rt.images().await.map_err(|error| error.to_string())?;
            self.0.records.complete(&images);
            Ok(())
        })
    }

    /// Removes the records of images that were not on the node any more at `time`.
    pub fn retain_records(&self, images: &[cri::Image], time: Timestamp) {
        self.0.records.retain(images, time);
        let present: HashSet<&str> = images.iter().map(|image| image.id.as_str()).collect();
        self.0.persisted.lock().retain(|id| present.contains(id.as_str()));
    }

    /// Makes the image of a container available, pulling it if necessary.
    pub async fn ensure(
        &self,
        pod: &Pod,
        c: &Container,
        sandbox: cri::PodSandboxConfig,
    ) -> Result<AvailableImage, StartError> {
        let result = self.find_or_pull(pod, c, sandbox).await;
        if let Err(error) = &result {
            self.0.api.warning(pod, Some(&c.name), "Failed", format!("Error: {}", error.reason));
        }
        result
    }

    async fn find_or_pull(
        &self,
        pod: &Pod,
        c: &Container,
        sandbox: cri::PodSandboxConfig,
    ) -> Result<AvailableImage, StartError> {
        let requested = c.image.as_deref().unwrap_or_default();
        let fail = |reason: &str, event: &'static str, message: String, seconds: i64| {
            self.0.api.warning(pod, Some(&c.name), event, &message);
            failed(reason, message, seconds)
        };
        let name: ImageName = requested.parse().map_err(|why: String| {
            let message = format!("Failed to apply default image tag {requested:?}: {why}");
            fail("InvalidImageName", "InspectFailed", message, 30)
        })?;
        let policy = c.image_pull_policy.as_deref().unwrap_or("IfNotPresent");
        if policy == "Always" {
            let credentials = self.credentials(pod, &name).await;
            return self.pull(pod, c, name, credentials, sandbox).await;
        }
        let found = self.0.rt.image(&name.reference).await.map_err(|error| {
            let message = format!("Failed to inspect image {requested:?}: {error}");
            fail("ImageInspectError", "InspectFailed", message, 10)
        })?;
        let credentials = match &found {
            Some(image) => match self.check_access(pod, &name, &image.id).await {
                Ok(()) => {
                    let message = format!(
                        "Container image {requested:?} already present on machine and can be accessed by the pod"
                    );
                    self.0.api.normal(pod, Some(&c.name), "Pulled", message);
                    return Ok(ready(image));
                }
                Err(credentials) => credentials,
            },
            None if policy == "Never" => PodCredentials::default(),
            None => self.credentials(pod, &name).await,
        };
        if policy == "Never" {
            let why = if found.is_some() {
                "needs credentials that the pod does not have; add a pull secret"
            } else {
                "is not present with pull policy of Never"
            };
            let message = format!("Container image {requested:?} {why}");
            return Err(fail("ErrImageNeverPull", "ErrImageNeverPull", message, 30));
        }
        self.pull(pod, c, name, credentials, sandbox).await
    }

    /// Whether a pod may use an image that is on the node. If not, returns the credentials for pulling it.
    async fn check_access(&self, pod: &Pod, name: &ImageName, id: &str) -> Result<(), PodCredentials> {
        let access = match self.0.records.standing(&self.0.verification, name, id) {
            Standing::Open => return Ok(()),
            Standing::Restricted(access) => Some(access),
            Standing::Unverified => None,
        };
        let credentials = self.credentials(pod, name).await;
        match access.map_or(Verdict::Refused, |access| access.verdict(&credentials)) {
            Verdict::Refused => return Err(credentials),
            Verdict::Known => {}
            Verdict::Learned(credential) => self.record(name, id, Some(credential)),
        }
        Ok(())
    }

    fn record(&self, name: &ImageName, id: &str, credential: Option<&Credential>) {
        if let Err(error) = self.0.records.add(name, id, credential) {
            tracing::warn!(image = %name.reference, %error, "cannot record who may use an image");
        }
    }

    /// The credentials of a pod for an image: those of its pull secrets, then those of the node.
    async fn credentials(&self, pod: &Pod, name: &ImageName) -> PodCredentials {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let (mut keyring, mut missing, mut unread) = (Keyring::default(), Vec::new(), Vec::new());
        for secret in pull_secrets(pod) {
            match self.0.api.secret(namespace, secret).await {
                Ok(Some(object)) => {
                    if let Err(why) = keyring.add_secret(&object) {
                        let message = format!("The image pull secret {secret} is invalid: {why}");
                        self.0.api.warning(pod, None, "FailedToRetrieveImagePullSecret", message);
                    }
                }
                Ok(None) => missing.push(secret),
                Err(_) => {
                    missing.push(secret);
                    unread.push((namespace.to_owned(), secret.to_owned()));
                }
            }
        }
        if !missing.is_empty() {
            let message = format!(
                "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.",
                missing.join(", ")
            );
            self.0.api.warning(pod, None, "FailedToRetrieveImagePullSecret", message);
        }
        let mut found = keyring.find(&name.repository);
        found.extend(node_logins(&self.0.logins).await.find(&name.repository));
        found.extend(self.0.providers.find(pod, &name.repository).await);
        found.extend(self.host_logins().await.find(&name.repository));
        PodCredentials { found, unread }
    }

    async fn host_logins(&self) -> HostLogins {
        let Some(file) = &self.0.host_logins else { return HostLogins::default() };
        read_logins(file, HostLogins::parse).await
    }

    /// Pulls the image of sandboxes if it is missing and the node has a login for it. Otherwise the runtime pulls it.
    pub async fn provide_sandbox_image(&self, sandbox: &cri::PodSandboxConfig) -> Result<(), String> {
        let logins = self.host_logins().await;
        let name = logins.sandbox_image.as_ref().and_then(|name| name.parse::<ImageName>().ok());
        let Some(name) = name else { return Ok(()) };
        let credentials = logins.find(&name.repository);
        if credentials.is_empty() || self.id(&name).await.is_some() {
            return Ok(());
        }
        let failure = format!("failed to pull the sandbox image {:?}", name.reference);
        let pulled = self.pull_or_cancel(name, credentials, sandbox.clone()).await;
        pulled.map(drop).map_err(|why| format!("{failure}: {why}"))
    }

    /// Pulls an image, unless the last attempt for this pod has failed just before.
    async fn pull(
        &self,
        pod: &Pod,
        c: &Container,
        name: ImageName,
        credentials: PodCredentials,
        sandbox: cri::PodSandboxConfig,
    ) -> Result<AvailableImage, StartError> {
        let requested = c.image.as_deref().unwrap_or_default();
        let event = |severity, reason: &'static str, message: &str| {
            self.0.api.event(pod, Some(&c.name), severity, reason, message);
        };
        let key = (pod.metadata.uid.clone().unwrap_or_default(), name.reference.clone());
        let former = self.0.failures.lock().get(&key).cloned();
        let until = former.as_ref().and_then(|failure| failure.backoff.until());
        if let (Some(failure), Some(retry_at)) = (&former, until.filter(|until| steady() < *until)) {
            let message = format!("Back-off pulling image {requested:?}");
            event(Normal, "BackOff", &message);
            let message = format!("{message}: {}", failure.why);
            return Err(StartError { reason: "ImagePullBackOff".into(), message, retry_at });
        }
        event(Normal, "Pulling", &format!("Pulling image {requested:?}"));
        let began = Instant::now();
        let error = match self.pull_or_cancel(name, credentials.found, sandbox).await {
            Ok(pulled) => {
                self.0.failures.lock().remove(&key);
                let text =
                    |time: Duration| duration::format(SignedDuration::try_from(time).unwrap_or_default());
                let message = format!(
                    "Successfully pulled image {requested:?} in {} ({} including waiting). Image size: {} bytes.",
                    text(pulled.took),
                    text(began.elapsed()),
                    pulled.image.as_ref().map_or(0, |image| image.size)
                );
                event(Normal, "Pulled", &message);
                let unknown = AvailableImage { id: pulled.id, user: ImageUser::default() };
                return Ok(pulled.image.as_ref().map_or(unknown, ready));
            }
            Err(error) => error,
        };
        event(Warning, "Failed", &format!("Failed to pull image {requested:?}: {error}"));
        let (reason, message) = pull_error(requested, error);
        let now = steady();
        let backoff = Backoff::next(former.as_ref().map(|failure| &failure.backoff), now, now, backoff::MAX);
        let mut failures = self.0.failures.lock();
        failures.retain(|_, failure| failure.backoff.until().is_some_and(|until| now < until + FORGET));
        failures.insert(key, Failure { backoff, why: format!("{reason}: {message}") });
        Err(failed(reason, message, 2))
    }

    /// Pulls an image and records it. If the caller does not wait for the end, the pull is cancelled.
    async fn pull_or_cancel(
        &self,
        name: ImageName,
        credentials: Vec<Credential>,
        sandbox: cri::PodSandboxConfig,
    ) -> Result<FinishedPull, String> {
        let before = self.id(&name).await;
        let recorded = self.0.records.begin(&name, before.as_deref());
        recorded.map_err(|error| format!("cannot record the pull on this node: {error}"))?;
        let (waiting, cancelled) = oneshot::channel::<()>();
        let images = self.clone();
        let task = tokio::spawn(async move {
            let pulled = tokio::select! {
                pulled = images.pull_with(&name, credentials, sandbox) => pulled,
                _ = cancelled => {
                    tokio::time::sleep(CANCEL).await;
                    if let Some(id) = images.id(&name).await.filter(|id| before.as_ref() != Some(id))
                        && let Err(error) = images.0.records.add_unknown(&id)
                    {
                        tracing::warn!(image = %name.reference, %error, "cannot record that an image was pulled");
                    }
                    Err("the pull was cancelled".to_owned())
                }
            };
            images.0.records.end(&name);
            pulled
        });
        let pulled = task.await.map_err(|error| error.to_string());
        drop(waiting);
        pulled?
    }

    /// The id of an image, if it is on the node.
    async fn id(&self, name: &ImageName) -> Option<String> {
        self.0.rt.image(&name.reference).await.ok()?.map(|image| image.id)
    }

    /// Tries the credentials in turn; without any, pulls anonymously.
    async fn pull_with(
        &self,
        name: &ImageName,
        credentials: Vec<Credential>,
        sandbox: cri::PodSandboxConfig,
    ) -> Result<FinishedPull, String> {
        let _permit = self.0.queue.acquire().await.map_err(|error| error.to_string())?;
        let began = Instant::now();
        let mut attempts: Vec<Option<Credential>> = credentials.into_iter().map(Some).collect();
        if attempts.is_empty() {
            attempts.push(None);
        }
        let mut errors: Vec<String> = Vec::new();
        for credential in attempts {
            let login = credential.as_ref().map(|one| one.login.clone());
            match self.0.rt.pull(&name.reference, login, Some(sandbox.clone())).await {
                Ok(reference) => {
                    let took = began.elapsed();
                    let image = self.0.rt.image(&name.reference).await.ok().flatten();
                    let id = image.as_ref().map_or(reference, |image| image.id.clone());
                    self.record(name, &id, credential.as_ref());
                    // The runtime may have unpacked it again.
                    self.0.persisted.lock().remove(&id);
                    return Ok(FinishedPull { id, image, took });
                }
                Err(error) => {
                    let text = error.message.strip_prefix(UNKNOWN).unwrap_or(&error.message);
                    if !errors.iter().any(|known| known == text) {
                        errors.push(text.to_owned());
                    }
                }
            }
        }
        Err(errors.join(", "))
    }
}

/// The logins in a `config.json` of the node.
async fn node_logins(file: &Path) -> Keyring {
    let mut keyring = Keyring::default();
    read_logins(file, |text| keyring.add_file(text)).await;
    keyring
}

/// The logins in a file of the node. It is read again for each pull, since they may expire.
async fn read_logins<T: Default>(file: &Path, parse: impl FnOnce(&[u8]) -> Result<T, String>) -> T {
    let path = file.to_owned();
    let read = tokio::task::spawn_blocking(move || skep_base::text::read_bytes(&path)).await;
    let found = match read.unwrap_or_else(|error| Err(error.into())) {
        Err(error) if error.kind() == ErrorKind::NotFound => return T::default(),
        Err(error) => Err(error.to_string()),
        Ok(text) => parse(&text),
    };
    found.unwrap_or_else(|why| {
        tracing::warn!(file = %file.display(), %why, "cannot read the logins of this node for registries");
        T::default()
    })
}

/// Names of a pod's pull secrets. Charts whose users configure none often leave an entry without a name.
fn pull_secrets(pod: &Pod) -> Vec<&str> {
    let entries = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
    entries.map(|secret| secret.name.as_str()).filter(|name| !name.is_empty()).collect()
}

fn failed(reason: &str, message: String, seconds: i64) -> StartError {
    let retry_at = steady() + SignedDuration::from_secs(seconds);
    StartError { reason: reason.into(), message, retry_at }
}

/// Reason and message in the container's status. Runtimes name some causes at the beginning of their message.
fn pull_error(image: &str, message: String) -> (&'static str, String) {
    for (reason, what) in [
        ("RegistryUnavailable", "the registry is unavailable"),
        ("SignatureValidationFailed", "the signature validation failed"),
    ] {
        if let Some(rest) = message.strip_prefix(reason) {
            return (reason, format!("image pull failed for {image} because {what}{rest}"));
        }
    }
    ("ErrImagePull", message)
}

/// Images without a user run as root, with the group of the pod's spec.
fn ready(image: &cri::Image) -> AvailableImage {
    let root = image.username.is_empty().then_some(0);
    let uid = image.uid.as_ref().map(|uid| uid.value).or(root);
    AvailableImage { id: image.id.clone(), user: ImageUser { uid, name: image.username.clone() } }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::keyring::Origin;

    #[test]
    fn image_without_user_runs_as_root() {
        let user = |uid: Option<i64>, name: &str| {
            let uid = uid.map(|value| cri::Int64Value { value });
            ready(&cri::Image { uid, username: name.into(), ..cri::Image::default() }).user
        };
        assert_eq!(user(None, ""), ImageUser { uid: Some(0), name: String::new() });
        assert_eq!(user(Some(7), ""), ImageUser { uid: Some(7), name: String::new() });
        assert_eq!(user(None, "app"), ImageUser { uid: None, name: "app".into() });
    }

    #[tokio::test]
    async fn node_may_have_logins_for_all_pods() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("config.json");
        assert!(node_logins(&file).await.find("r.example/a").is_empty(), "it need not exist");
        let logins = serde_json::json!({"auths": {"r.example": {"username": "u", "password": "p"}}});
        std::fs::write(&file, logins.to_string()).unwrap();
        let found = node_logins(&file).await.find("r.example/a");
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].login.username.as_str(), &found[0].origin), ("u", &Origin::Node));
        std::fs::write(&file, "{").unwrap();
        assert!(node_logins(&file).await.find("r.example/a").is_empty());
    }

    #[test]
    fn pull_secrets_without_a_name_do_not_count() {
        let secrets = serde_json::json!([{"name": ""}, {"name": "a"}, {}]);
        let pod: Pod = serde_json::from_value(
            serde_json::json!({"spec": {"containers": [], "imagePullSecrets": secrets}}),
        )
        .unwrap();
        assert_eq!(pull_secrets(&pod), ["a"]);
    }

    #[test]
    fn causes_that_the_runtime_names_become_reasons() {
        let (reason, message) = pull_error("a", "RegistryUnavailable: timeout".into());
        assert_eq!(reason, "RegistryUnavailable");
        assert_eq!(message, "image pull failed for a because the registry is unavailable: timeout");
        assert_eq!(pull_error("a", "not found".into()), ("ErrImagePull", "not found".to_owned()));
    }
}
