//! Volumes of pods: created before the sandbox, refreshed while the pod runs, removed after it.

pub mod atomic;
mod attach;
mod certificates;
mod claims;
mod content;
pub mod core;
mod csi;
mod device_links;
mod directory;
mod disk;
pub mod drivers;
mod env_file;
mod growth;
pub mod local;
mod mounts;
mod ownership;
pub mod pem;
mod propagation;
mod records;
mod removal;
mod sub_path;
mod trust_bundles;
mod usage;

use crate::core::persistent::{ClaimReference, Export, type_of, unsupported};
use crate::drivers::Drivers;
use certificates::Certificates;
use claims::ClaimError;
use content::Tokens;
use csi::{InUse, RefusedSizes, Sizes, Turns};
pub use directory::{create_pods_directory, mounts_below};
use directory::{empty_dir, for_secrets, host_path, is_mount_point, set_ownership, unmount_below};
use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use local::{Filling, Ledger};
use parking_lot::Mutex;
pub use propagation::make_shared;
use records::Records;
pub(crate) use removal::remove_tree;
use skep_pods_api_client::Api;
use skep_pods_lifecycle::pod::huge_pages::{self, Medium};
use skep_pods_lifecycle::pod::sandbox::{Node, hosts_file, id};
use skep_pods_lifecycle::pod::volume_mount::{is_used, nested_mount_points, uses};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::Semaphore;
use trust_bundles::TrustBundles;
use usage::Measurements;
pub use usage::VolumeUsage;

/// Maximum number of volumes that are refreshed at once, each with its contents in memory: after a start of the agent, those of all pods are
/// due at the same time.
const REFRESHES: usize = 16;

/// Error of a volume or mount.
#[derive(Debug, Clone, thiserror::Error)]
pub enum VolumeError {
    /// Setting up the volume failed.
    #[error("MountVolume.SetUp failed for volume {volume:?} : {why}")]
    SetUp {
        /// The volume.
        volume: String,
        /// What failed.
        why: String,
    },
    /// The claim of a volume cannot be used, or not yet. No volume waits to be attached, since those before it are mounted.
    #[error(
        "Unable to attach or mount volumes: unmounted volumes=[{unmounted}], unattached volumes=[], failed to process \
         volumes=[{volume}]: {why}"
    )]
    Claim {
        /// The volume.
        volume: String,
        /// All volumes that are not mounted, separated by spaces.
        unmounted: String,
        /// What is wrong with the claim.
        why: String,
    },
    /// A container's mount cannot be created.
    #[error("{0}")]
    Mount(String),
}

/// Why the volumes of a pod are not removed yet.
#[derive(Debug, thiserror::Error)]
pub enum TearDownError {
    /// A CSI driver has failed to unmount a volume.
    #[error("UnmountVolume.TearDown failed for volume {volume:?} : {why}")]
    Driver {
        /// The volume.
        volume: String,
        /// What failed.
        why: String,
        /// Whether this is the error of an earlier attempt, and the next one has to wait.
        is_repeated: bool,
    },
    /// Unmounting or removing files failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Volumes of all pods on the node.
#[derive(Clone)]
pub struct Volumes {
    api: Api,
    node: Arc<Node>,
    tokens: Arc<Mutex<Tokens>>,
    trust_bundles: TrustBundles,
    certificates: Certificates,
    claims: Records,
    local: Ledger,
    measurements: Measurements,
    drivers: Drivers,
    turns: Turns,
    in_use: InUse,
    refused_sizes: RefusedSizes,
    sizes: Sizes,
    refreshes: Arc<Semaphore>,
}

/// Type of a volume, as in the kubelet's directory names.
fn kind(v: &Volume) -> Option<&'static str> {
    if v.config_map.is_some() {
        Some("configmap")
    } else if v.secret.is_some() {
        Some("secret")
    } else if v.empty_dir.is_some() {
        Some("empty-dir")
    } else if v.projected.is_some() {
        Some("projected")
    } else if v.downward_api.is_some() {
        Some("downward-api")
    } else if v.host_path.is_some() {
        Some("host-path")
    } else if v.nfs.is_some() {
        Some("nfs")
    } else {
        None
    }
}

/// Whether the contents come from the API and have to be refreshed.
fn refreshed(v: &Volume) -> bool {
    matches!(kind(v), Some("configmap" | "secret" | "projected" | "downward-api"))
}

/// Whether a volume has a trust bundle or a pod certificate.
fn has_certificates(v: &Volume) -> bool {
    let mut sources = v.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
    sources.any(|source| source.cluster_trust_bundle.is_some() || source.pod_certificate.is_some())
}

impl Volumes {
    /// Volumes on `node` with contents from `api`.
    pub fn new(api: Api, node: Arc<Node>) -> Self {
        let claims = Records::open(&node.data_dir.join("pods"));
        Self {
            api,
            local: Ledger::none(&node.data_dir),
            node,
            tokens: Arc::default(),
            trust_bundles: TrustBundles::default(),
            certificates: Certificates::default(),
            claims,
            measurements: Measurements::default(),
            drivers: Drivers::default(),
            turns: Turns::default(),
            in_use: InUse::default(),
            refused_sizes: RefusedSizes::default(),
            sizes: Sizes::default(),
            refreshes: Arc::new(Semaphore::new(REFRESHES)),
        }
    }

    /// With the volumes that Skep makes on this node.
    #[must_use]
    pub fn with_local(self, local: Ledger) -> Self {
        Self { local, ..self }
    }

    /// The volumes that Skep makes on this node.
    pub fn local(&self) -> &Ledger {
        &self.local
    }

    /// Those of them to which a pod may write.
    pub fn written_by(&self, uid: &str) -> Vec<Filling> {
        let writable = self.claims.of_pod(uid).into_iter().filter(|(_, claimed)| !claimed.read_only);
        writable.filter_map(|(_, claimed)| self.local.filling(&claimed.volume)).collect()
    }

    /// The CSI drivers that mount volumes. Those that register are added here.
    pub fn drivers(&self) -> &Drivers {
        &self.drivers
    }

    fn dir(&self, uid: &str, v: &Volume) -> Option<PathBuf> {
        if let Some(h) = &v.host_path {
            return Some(PathBuf::from(&h.path));
        }
        Some(self.node.pod_dir(uid).join("volumes").join(format!("kubernetes.io~{}", kind(v)?)).join(&v.name))
    }

    /// Creates or updates the volumes that the containers of a pod use, or only those that `container` uses. What the others refer to may
    /// be missing.
    pub async fn set_up(
        &self,
        pod: &Pod,
        container: Option<&Container>,
        ips: &[String],
    ) -> Result<(), VolumeError> {
        let Some(spec) = &pod.spec else { return Ok(()) };
        let is_needed = |v: &&Volume| {
            container.map_or_else(|| is_used(spec, &v.name), |container| uses(container, &v.name))
        };
        let needed: Vec<&Volume> = spec.volumes.iter().flatten().filter(is_needed).collect();
        for (index, v) in needed.iter().enumerate() {
            let began = std::time::Instant::now();
            let done = match ClaimReference::of(pod, v) {
                Some(claim) => self.set_up_claim(pod, v, claim).await,
                None => self.set_up_volume(pod, v, ips, false).await.map_err(ClaimError::Failed),
            };
            let plugin = format!("kubernetes.io/{}", kind(v).unwrap_or("other"));
            let status = if done.is_ok() { "success" } else { "fail-unknown" };
            skep_pods_host::timings::VOLUMES.observe(["volume_mount", status, &plugin], began.elapsed());
            let volume = v.name.clone();
            match done {
                Ok(()) => {}
                Err(ClaimError::Failed(why)) => return Err(VolumeError::SetUp { volume, why }),
                Err(ClaimError::Unusable(why)) => {
                    let mut unmounted: Vec<&str> = needed[index..].iter().map(|v| v.name.as_str()).collect();
                    unmounted.sort_unstable();
                    return Err(VolumeError::Claim { volume, unmounted: unmounted.join(" "), why });
                }
            }
        }
        Ok(())
    }

    /// Whether [`Volumes::refresh`] has to be called regularly for a pod.
    pub fn needs_refresh(&self, pod: &Pod) -> bool {
        let mut all = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
        all.any(refreshed) || self.has_csi(id(pod).uid) || self.has_variable_sizes(id(pod).uid)
    }

    /// Refreshes contents from the API and those of CSI drivers, and enlarges local volumes; failures are retried at the next call.
    pub async fn refresh(&self, pod: &Pod, ips: &[String]) {
        for v in pod.spec.iter().flat_map(|s| s.volumes.iter().flatten()).filter(|v| refreshed(v)) {
            let _turn = self.refreshes.acquire().await;
            if let Err(why) = self.set_up_volume(pod, v, ips, true).await {
                tracing::debug!(volume = %v.name, %why, "cannot refresh volume");
                if has_certificates(v) {
                    // They expire, so the pod's owner has to learn that they are not replaced.
                    let failed = VolumeError::SetUp { volume: v.name.clone(), why };
                    self.api.warning(pod, None, "FailedMount", failed.to_string());
                }
            }
        }
        self.refresh_csi(pod).await;
        self.grow_local(pod).await;
    }

    async fn set_up_volume(
        &self,
        pod: &Pod,
        v: &Volume,
        ips: &[String],
        is_refresh: bool,
    ) -> Result<(), String> {
        let uid = id(pod).uid;
        if v.image.is_some() {
            // The runtime mounts image volumes.
            return Ok(());
        }
        if let Some(source) = &v.csi {
            return self.set_up_inline(pod, v, source).await;
        }
        let Some(dir) = self.dir(uid, v) else {
            return Err(unsupported(&type_of(v)));
        };
        let sc = pod.spec.as_ref().and_then(|s| s.security_context.as_ref());
        let group = sc.and_then(|s| s.fs_group).and_then(|g| u32::try_from(g).ok());
        if let Some(h) = &v.host_path {
            // It may be on a file server that does not answer.
            let kind = h.type_.clone().unwrap_or_default();
            let checked = tokio::task::spawn_blocking(move || host_path(&dir, &kind));
            return checked.await.map_err(|e| e.to_string())?;
        }
        if let Some(e) = &v.empty_dir {
            let limit = e.size_limit.as_ref().and_then(skep_pods_lifecycle::pod::resources::units);
            let medium = pod.spec.as_ref().map_or(Ok(Medium::Disk), |spec| {
                huge_pages::medium(e.medium.as_deref().unwrap_or_default(), spec)
            })?;
            let of_node = self.node.allocatable.get().and_then(|all| all.get("memory").copied());
            let size = pod.spec.as_ref().and_then(|spec| huge_pages::memory_size(limit, spec, of_node));
            return empty_dir(&dir, medium, size, group).map_err(|e| e.to_string());
        }
        if let Some(source) = &v.nfs {
            let export = Export::from(source);
            let mounted = tokio::task::spawn_blocking(move || {
                if is_mount_point(&dir) { Ok(()) } else { attach::nfs(&export, &dir, &[]) }
            });
            return mounted.await.map_err(|e| e.to_string())?;
        }
        if is_refresh && !dir.exists() {
            return Ok(());
        }
        let payload = self.payload(pod, v, ips).await?;
        let memory = v.secret.is_some() || v.projected.is_some();
        // As by the kubelet, which also keeps the fields of a pod in a tmpfs. Containers cannot write to any of these.
        let mode = if v.config_map.is_some() { 0o777 } else { 0o1777 };
        let mount_points = pod.spec.as_ref().map(|spec| nested_mount_points(spec, &v.name));
        let written = tokio::task::spawn_blocking(move || {
            std::fs::create_dir_all(&dir)?;
            if memory {
                for_secrets(&dir)?;
            }
            set_ownership(&dir, group, mode)?;
            mount_points.iter().flatten().try_for_each(|path| atomic::create_mount_point(&dir, path))?;
            atomic::write(&dir, &payload, group)
        })
        .await
        .map_err(|e| e.to_string())?;
        written.map(|_| ()).map_err(|e| e.to_string())
    }

    /// Writes the pod's `/etc/hosts`.
    pub fn write_hosts(&self, pod: &Pod, ips: &[String]) -> std::io::Result<()> {
        let uid = id(pod).uid;
        let dir = self.node.pod_dir(uid);
        std::fs::create_dir_all(&dir)?;
        let at = dir.join("etc-hosts");
        let text = hosts_file(pod, &self.node, ips);
        // Containers can make the file larger than the agent's memory.
        let has_length = std::fs::metadata(&at).is_ok_and(|file| file.len() == text.len() as u64);
        if has_length && std::fs::read_to_string(&at).is_ok_and(|have| have == text) {
            return Ok(());
        }
        std::fs::write(&at, text)?;
        std::fs::set_permissions(&at, std::fs::Permissions::from_mode(0o644))
    }

    /// Unmounts and removes everything of a pod except its logs; persistent volumes keep their data. Idempotent.
    pub async fn tear_down(&self, uid: &str) -> Result<(), TearDownError> {
        self.tokens.lock().held.retain(|(u, _, _), _| u != uid);
        let dir = self.node.pod_dir(uid);
        let of_pod = dir.clone();
        blocking(move || sub_path::release_all(&of_pod)).await?;
        let has_csi = self.release_csi(uid).await?;
        let (claims, of_pod) = (self.claims.clone(), uid.to_owned());
        let work = move || {
            unmount_below(&dir)?;
            remove_tree(&dir.join("volumes"))?;
            remove_tree(&dir.join(device_links::DIRECTORY))?;
            claims.remove(&of_pod)
        };
        let removed = blocking(work).await;
        // Until the directories are gone, a refresh could ask for these again.
        self.trust_bundles.forget(uid);
        self.certificates.forget(uid);
        removed?;
        if has_csi {
            // The pod need not wait for the API server.
            let volumes = self.clone();
            tokio::spawn(async move { volumes.try_report_in_use().await });
        }
        Ok(())
    }

    /// Removes the pod's directory after its object has been deleted.
    pub async fn remove_dir(&self, uid: &str) -> Result<(), TearDownError> {
        self.tear_down(uid).await?;
        let dir = self.node.pod_dir(uid);
        Ok(blocking(move || remove_tree(&dir)).await?)
    }
}

/// Runs file operations on a thread that may block.
async fn blocking(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}
