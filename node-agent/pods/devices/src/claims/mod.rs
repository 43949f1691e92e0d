//! Prepares the ResourceClaims of pods: drivers that register as plugins make their devices usable, and are told when the last pod on this
//! node has ended.

mod health;
#[cfg(test)]
mod tests;

use crate::core::device_claims::{ClaimsRecord, FORMAT, PreparedClaim, claims_of};
use crate::core::device_health::HealthReports;
use crate::core::dra_plugin::{
    Claim, ClaimedDevice, KIND, PrepareBetaRequest, PrepareRequest, UnprepareBetaRequest, UnprepareRequest,
    Version,
};
use k8s_openapi::api::core::v1::{Container, Pod};
use parking_lot::Mutex;
use skep_client::{Collection, DeleteOptions, ListOptions};
use skep_macros::dyn_async;
use skep_object::Status;
use skep_object::device_claims::GROUP;
use skep_pods_api_client::Api;
use skep_pods_host::record::write;
use skep_pods_lifecycle::pod::sandbox::{PodId, id};
use skep_pods_plugins::PluginHandler;
use skep_pods_plugins::grpc::call;
use skep_pods_plugins::messages::Plugin;
use skep_views::View;
use skep_views::devices::{ResourceClaim, ResourceSlice};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

/// Name of the checkpoint in the agent's data directory.
const FILE: &str = "device-claims.json";
/// Identifies the boot of the machine.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Time limit for a driver's answer.
const LIMIT: Duration = Duration::from_secs(45);
/// How long the ResourceSlices of a driver that is gone remain.
const GRACE: Duration = Duration::from_secs(30);
/// Interval between checks whether a driver runs.
const CHECK: Duration = Duration::from_secs(10);

/// A registered driver.
#[derive(Debug, Clone)]
struct Driver {
    plugin: Plugin,
    version: Version,
    /// Follows its process and the health of its devices.
    follower: AbortHandle,
}

impl Driver {
    async fn prepare(&self, claim: &Claim) -> Result<Vec<ClaimedDevice>, String> {
        let (socket, claims) = (&self.plugin.endpoint, vec![claim.clone()]);
        let answer = match self.version {
            Version::V1 => call(socket, PrepareRequest { claims }, LIMIT).await,
            Version::V1Beta1 => call(socket, PrepareBetaRequest { claims }, LIMIT).await,
        };
        let mut answer = answer.map_err(|error| format!("DRA driver {}: {error}", self.plugin.name))?;
        match answer.claims.remove(&claim.uid) {
            Some(result) if result.error.is_empty() => Ok(result.devices),
            result => Err(self.failure("prepare", claim, result.map(|result| result.error))),
        }
    }

    async fn unprepare(&self, claim: &Claim) -> Result<(), String> {
        let (socket, claims) = (&self.plugin.endpoint, vec![claim.clone()]);
        let answer = match self.version {
            Version::V1 => call(socket, UnprepareRequest { claims }, LIMIT).await,
            Version::V1Beta1 => call(socket, UnprepareBetaRequest { claims }, LIMIT).await,
        };
        let mut answer = answer.map_err(|error| format!("DRA driver {}: {error}", self.plugin.name))?;
        match answer.claims.remove(&claim.uid) {
            Some(result) if result.error.is_empty() => Ok(()),
            result => Err(self.failure("unprepare", claim, result.map(|result| result.error))),
        }
    }

    fn failure(&self, step: &str, claim: &Claim, error: Option<String>) -> String {
        let why = error.unwrap_or_else(|| "its answer lacks the claim".to_owned());
        format!("DRA driver {} cannot {step} ResourceClaim {}: {why}", self.plugin.name, claim.name)
    }
}

struct Shared {
    api: Api,
    file: PathBuf,
    record: Mutex<ClaimsRecord>,
    /// The latest one comes last: while a driver is updated, two instances may be registered.
    drivers: Mutex<Vec<Driver>>,
    health: Mutex<HealthReports>,
    /// Notified when the health of devices may have changed.
    health_changed: Notify,
    /// Lets one pod after the other work on a claim, by its uid.
    turns: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

/// The claims of all pods of the node; clones share them.
#[derive(Clone)]
pub struct DeviceClaims(Arc<Shared>);

fn read(path: &Path) -> io::Result<ClaimsRecord> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(ClaimsRecord::default()),
        other => other?,
    };
    let record: ClaimsRecord = serde_json::from_slice(&bytes)?;
    if record.format != FORMAT {
        return Err(io::Error::other(format!("unsupported format {}", record.format)));
    }
    Ok(record)
}

#[dyn_async]
impl PluginHandler for DeviceClaims {
    fn kind(&self) -> &'static str {
        KIND
    }

    async fn register(&self, plugin: &Plugin) -> Result<(), String> {
        let version = Version::of(plugin)?;
        let follower = tokio::spawn(self.clone().follow(plugin.clone())).abort_handle();
        self.0.drivers.lock().push(Driver { plugin: plugin.clone(), version, follower });
        Ok(())
    }

    async fn unregister(&self, plugin: &Plugin) {
        let ended =
            self.0.drivers.lock().extract_if(.., |driver| driver.plugin == *plugin).collect::<Vec<_>>();
        ended.iter().for_each(|driver| driver.follower.abort());
        self.forget_health(plugin);
        tokio::spawn(self.clone().remove_slices(Some(plugin.name.clone())));
    }
}

impl DeviceClaims {
    /// Reads which claims earlier agent processes have prepared.
    pub fn open(data_dir: &Path, api: Api) -> Self {
        let file = data_dir.join(FILE);
        let mut record = read(&file).unwrap_or_else(|error| {
            tracing::error!(
                path = %file.display(), %error,
                "cannot read which ResourceClaims are prepared; drivers are asked again for the claims of new containers"
            );
            ClaimsRecord::default()
        });
        record.adopt(std::fs::read_to_string(BOOT_ID).unwrap_or_default().trim());
        Self(Arc::new(Shared {
            api,
            file,
            record: Mutex::new(record),
            drivers: Mutex::default(),
            health: Mutex::default(),
            health_changed: Notify::new(),
            turns: Mutex::default(),
        }))
    }

    /// Follows a driver until it is unregistered.
    async fn follow(self, plugin: Plugin) {
        let driver = plugin.name.clone();
        tokio::join!(self.clone().follow_health(plugin), self.follow_process(driver));
    }

    /// Deletes the ResourceSlices of a driver that has ended without removing the socket by which it is registered.
    async fn follow_process(&self, driver: String) {
        loop {
            while self.is_running(&driver).await {
                tokio::time::sleep(CHECK).await;
            }
            self.clone().remove_slices(Some(driver.clone())).await;
            while !self.is_running(&driver).await {
                tokio::time::sleep(CHECK).await;
            }
        }
    }

    /// Whether an instance of a driver is registered and accepts connections.
    async fn is_running(&self, driver: &str) -> bool {
        let sockets: Vec<PathBuf> = {
            let drivers = self.0.drivers.lock();
            let instances = drivers.iter().filter(|instance| instance.plugin.name == driver);
            instances.map(|instance| instance.plugin.endpoint.clone()).collect()
        };
        // Other errors, such as that of a full queue, come from sockets with a process.
        let has_ended = |error: io::Error| {
            matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
        };
        for socket in sockets {
            if !UnixStream::connect(socket).await.is_err_and(has_ended) {
                return true;
            }
        }
        false
    }

    /// Spawns the task that deletes the ResourceSlices of this node whose drivers do not run after some time: no pod can use their devices.
    pub fn spawn_slice_removal(&self) {
        tokio::spawn(self.clone().remove_slices(None));
    }

    /// Deletes ResourceSlices of this node, or those of one driver, unless their driver runs after some time.
    async fn remove_slices(self, driver: Option<String>) {
        loop {
            tokio::time::sleep(GRACE).await;
            match self.remove_unused_slices(driver.as_deref()).await {
                Ok(()) => return,
                Err(error) => {
                    tracing::debug!(%error, "cannot delete ResourceSlices of missing drivers; retrying")
                }
            }
        }
    }

    async fn remove_unused_slices(&self, only: Option<&str>) -> Result<(), Status> {
        let (client, slices) = (self.0.api.client(), Collection::of(GROUP, "v1", "resourceslices"));
        let own = ListOptions::fields(format!("spec.nodeName={}", self.0.api.node()));
        for slice in client.list(&slices, &own).await?.items {
            let driver = ResourceSlice::decode(&slice).spec.driver;
            let driver = driver.as_str();
            if only.is_some_and(|only| only != driver) || self.is_running(driver).await {
                continue;
            }
            tracing::info!(driver, slice = %slice.meta().name, "deleting a ResourceSlice, since its driver is no longer registered");
            match client.delete(&slices.object(&*slice.meta().name), &DeleteOptions::default()).await {
                Err(status) if !status.is_not_found() => return Err(status),
                _ => {}
            }
        }
        Ok(())
    }

    fn driver(&self, name: &str) -> Result<Driver, String> {
        let drivers = self.0.drivers.lock();
        let found = drivers.iter().rev().find(|driver| driver.plugin.name == name);
        found.cloned().ok_or_else(|| {
            format!("DRA driver {name} is not registered; check that the driver's pod runs on this node")
        })
    }

    /// Changes the record, also on disk.
    fn change<T>(&self, change: impl FnOnce(&mut ClaimsRecord) -> T) -> Result<T, String> {
        let mut record = self.0.record.lock();
        let result = change(&mut record);
        let written = write(&self.0.file, &*record);
        written.map_err(|error| format!("cannot write {}: {error}", self.0.file.display()))?;
        Ok(result)
    }

    fn turn(&self, claim: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.0.turns.lock();
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        turns.entry(claim.to_owned()).or_default().clone()
    }

    /// Has the drivers prepare the claims of a pod, unless they have done so already.
    pub async fn prepare(&self, pod: &Pod) -> Result<(), String> {
        let PodId { namespace, uid, .. } = id(pod);
        for entry in claims_of(pod) {
            if entry.is_missing {
                return Err(format!("the ResourceClaim for {} is not created yet", entry.entry));
            }
            let is_own = entry.is_own();
            let Some(name) = entry.claim else { continue };
            let is_ready = self.0.record.lock().is_ready(uid, &name);
            if is_ready {
                continue;
            }
            let claim = self.0.api.resource_claim::<ResourceClaim>(namespace, &name).await;
            let claim =
                claim.map_err(|status| format!("cannot read ResourceClaim {name}: {}", status.message))?;
            let wanted = PreparedClaim::read(&claim, uid, is_own)?;
            let claim = wanted.message(&claim.metadata.uid);
            self.prepare_claim(uid, &claim, &wanted).await?;
        }
        Ok(())
    }

    async fn prepare_claim(&self, pod: &str, claim: &Claim, wanted: &PreparedClaim) -> Result<(), String> {
        // Before the claim is recorded: a pod whose driver was never there can be deleted without it.
        let drivers = wanted.drivers.keys().map(|name| self.driver(name)).collect::<Result<Vec<_>, _>>()?;
        let turn = self.turn(&claim.uid);
        let _guard = turn.lock().await;
        self.read(|record| record.check_replaced(&claim.uid, wanted))?;
        if self.change(|record| record.join(&claim.uid, wanted, pod))? {
            return Ok(());
        }
        let mut prepared = BTreeMap::new();
        for driver in drivers {
            let devices = driver.prepare(claim).await?;
            prepared.insert(driver.plugin.name, devices);
        }
        self.change(|record| record.complete(&claim.uid, prepared))
    }

    /// Reads the claims of all pods.
    pub fn read<T>(&self, read: impl FnOnce(&ClaimsRecord) -> T) -> T {
        read(&self.0.record.lock())
    }

    /// The uids of all pods with claims.
    pub fn pods(&self) -> BTreeSet<String> {
        self.read(ClaimsRecord::pods)
    }

    /// The CDI devices that a container gets from the claims of its pod.
    pub async fn cdi_devices(&self, pod: &Pod, c: &Container) -> Result<Vec<String>, String> {
        // Only after a loss of the record, this takes longer than a look at it.
        self.prepare(pod).await?;
        Ok(self.0.record.lock().cdi_devices(pod, c))
    }

    /// Ends the use of claims by a pod that has ended.
    pub async fn unprepare(&self, pod: &str) -> Result<(), String> {
        let claims = self.0.record.lock().of_pod(pod);
        for uid in claims {
            let turn = self.turn(&uid);
            let _guard = turn.lock().await;
            let Some(unused) = self.change(|record| record.leave(&uid, pod))? else { continue };
            let claim = unused.message(&uid);
            for name in unused.drivers.keys() {
                self.driver(name)?.unprepare(&claim).await?;
            }
            self.change(|record| record.claims.remove(&uid))?;
        }
        Ok(())
    }

    /// Ends the use of claims by pods that are not on this node any more.
    pub fn retain(&self, is_known: impl Fn(&String) -> bool) {
        let pods = self.0.record.lock().pods();
        for pod in pods.into_iter().filter(|pod| !is_known(pod)) {
            let claims = self.clone();
            tokio::spawn(async move {
                if let Err(error) = claims.unprepare(&pod).await {
                    tracing::warn!(uid = %pod, %error, "cannot end the use of ResourceClaims by a deleted pod; retrying");
                }
            });
        }
    }
}
