//! Pod network: the socket for the CNI plugin, IP allocation, veth pairs, and the runtime's CNI configuration.

pub mod bandwidth;
pub mod cluster_routes;
mod cni;
pub mod ipam;
pub mod monitor;
pub mod netns;
pub mod precedence;
mod qdisc;
mod repair;
pub mod veth;

use crate::bandwidth::Limits;
use cluster_routes::ClusterRoutes;
use cni::{Configuration, Request, ValidAttachment, plugin_of};
use futures::future::BoxFuture;
use ipam::{Ipam, MAIN_INTERFACE, Ranges, Record, valid_id, valid_ifname};
use serde_json::{Value, json};
use skep_base::cidr::IpNet;
use skep_base::file::{self, Durability};
use skep_macros::dyn_async;
use skep_views::FromTree as _;
use std::collections::{BTreeMap, HashSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, RwLock};

/// Host end of a pod's veth pair, for the dataplane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    /// Interface index.
    pub ifindex: u32,
    /// MAC address of the pod end.
    pub pod_mac: [u8; 6],
    /// File of the pod's network namespace.
    pub netns: PathBuf,
    /// Pod IPs.
    pub addresses: Vec<IpAddr>,
    /// Pod uid.
    pub uid: String,
    /// Pod namespace.
    pub namespace: String,
    /// Pod name.
    pub name: String,
}

/// The eBPF dataplane.
#[dyn_async]
pub trait Dataplane: Send + Sync + 'static {
    /// Attaches programs to an interface, and makes Services available in the pod's network namespace. Idempotent.
    fn attach(&self, a: &Attachment) -> Result<(), String>;
    /// Removes the state of an interface that will be deleted.
    fn detach(&self, ifindex: u32) -> Result<(), String>;
    /// Removes the state of interfaces that do not exist any more. A dataplane without such state does nothing.
    fn detach_gone(&self) -> Result<(), String> {
        Ok(())
    }
    /// Sets whether packets to the pod have to pass the interface's qdisc.
    fn queue(&self, ifindex: u32, queued: bool) -> Result<(), String>;
    /// Waits until the network policies of an attached pod are in force. A dataplane without policies does not wait.
    async fn wait_for_policies(&self, _ifindex: u32) -> Result<(), String> {
        Ok(())
    }
}

/// Configuration of the pod network.
#[derive(Debug, Clone)]
pub struct Config {
    /// The agent's data directory.
    pub data_dir: PathBuf,
    /// Socket for the CNI plugin.
    pub socket: PathBuf,
    /// Directory of the runtime's CNI configurations.
    pub conf_dir: PathBuf,
    /// Directory of the runtime's CNI plugins.
    pub bin_dir: PathBuf,
    /// Node IPs, as source addresses for traffic to pods.
    pub node: veth::Sources,
    /// Interface whose MTU is used for pods.
    pub uplink: Option<String>,
}

/// Directory of the allocations.
fn records(data_dir: &Path) -> PathBuf {
    data_dir.join("network")
}

/// The pod network; clones share it.
#[derive(Clone)]
pub struct Network {
    config: Arc<Config>,
    ipam: Arc<Mutex<Ipam>>,
    dataplane: Arc<dyn Dataplane>,
    /// MTU of the network between nodes, if it is smaller than the uplink's.
    mtu: Option<u32>,
    cluster: ClusterRoutes,
    /// Locked for reading while a pod's network is created or removed, and for writing during repairs.
    changes: Arc<RwLock<()>>,
    /// Locked while the dataplane attaches a pod, which it does for one after the other.
    attaching: Arc<Mutex<()>>,
    connected: Arc<parking_lot::Mutex<Connected>>,
    disconnected: Arc<parking_lot::Mutex<Vec<String>>>,
    fault: Arc<parking_lot::Mutex<Option<String>>>,
}

/// The pods that are connected with the host: their addresses by name of the host end.
type Connected = BTreeMap<String, Vec<IpAddr>>;

/// Maximum size of a request or response.
const MAX_MESSAGE: usize = 1 << 20;
/// CNI error code for "try again later".
const TRY_AGAIN_LATER: u32 = 11;

impl Network {
    /// Opens the network with existing allocations.
    pub fn open(config: Config, dataplane: Arc<dyn Dataplane>) -> io::Result<Self> {
        std::fs::create_dir_all(spool(&config.data_dir))?;
        let ipam = Ipam::open(&records(&config.data_dir))?;
        let connected: Connected =
            ipam.records().map(|r| (r.host_ifname.clone(), r.addresses().collect())).collect();
        Ok(Self {
            config: Arc::new(config),
            ipam: Arc::new(Mutex::new(ipam)),
            dataplane,
            mtu: None,
            cluster: ClusterRoutes::default(),
            changes: Arc::default(),
            attaching: Arc::default(),
            disconnected: Arc::default(),
            fault: Arc::default(),
            connected: Arc::new(parking_lot::Mutex::new(connected)),
        })
    }

    /// Limits the MTU of new pods.
    pub fn with_mtu(self, mtu: Option<u32>) -> Self {
        Self { mtu, ..self }
    }

    /// Gives new pods routes to the node and to these ranges, which apply whatever interfaces other plugins add.
    pub fn with_cluster_routes(self, ranges: impl IntoIterator<Item = IpNet>) -> Self {
        let veth::Sources { v4, v6 } = self.config.node;
        let node = v4.map(IpAddr::V4).into_iter().chain(v6.map(IpAddr::V6));
        let cluster =
            ClusterRoutes { node: node.collect(), ranges: Vec::from_iter(ranges), ..Default::default() };
        Self { cluster, ..self }
    }

    /// Sets the ranges for pod IPs. IPv6 is ignored if the kernel does not support it.
    pub async fn set_ranges(&self, ranges: Ranges) {
        let ranges = if veth::has_ipv6() { ranges } else { ranges.without_ipv6() };
        self.ipam.lock().await.set_ranges(ranges);
    }

    /// Attaches the dataplane to all existing veth pairs. Returns whether that succeeded for each of them.
    pub fn adopt(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.attach_all())
    }

    async fn attach_all(&self) -> bool {
        let all: Vec<Record> = self.ipam.lock().await.records().cloned().collect();
        let mut complete = true;
        let lost = self.ipam.lock().await.lost().to_vec();
        for (sandbox, ifname) in lost {
            if let Err(error) = self.remove(&sandbox, &ifname).await {
                tracing::warn!(%sandbox, %error, "cannot disconnect a pod whose address is unknown");
            }
            self.disconnected.lock().push(sandbox);
        }
        for r in all {
            match veth::host_index(&r.host_ifname).await {
                Ok(Some(i)) => {
                    if let Err(error) = self.dataplane.attach(&attachment(&r, i)) {
                        tracing::warn!(interface = %r.host_ifname, %error, "cannot attach eBPF programs");
                        complete = false;
                    }
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(interface = %r.host_ifname, %error, "cannot read interface");
                    complete = false;
                }
            }
        }
        complete
    }

    /// The sandboxes that [`Network::adopt`] has disconnected because their records were damaged. Their pods need new ones.
    pub fn take_disconnected(&self) -> Vec<String> {
        std::mem::take(&mut self.disconnected.lock())
    }

    /// Releases IPs of sandboxes that are not in `alive`. If the network namespace still exists, only after ten
    /// minutes, since the sandbox may be under construction.
    pub fn reconcile<'a>(&'a self, alive: &'a HashSet<String>) -> BoxFuture<'a, ()> {
        Box::pin(self.remove_unless(move |r| alive.contains(&r.sandbox)))
    }

    /// Releases IPs of sandboxes whose network namespace is gone, for a node where a kubelet runs the pods.
    pub fn reconcile_by_namespace(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.remove_unless(|r| r.netns.exists()))
    }

    /// Id of the newest existing sandbox of a pod.
    pub async fn sandbox(&self, namespace: &str, name: &str) -> Option<String> {
        self.newest(namespace, name).await.map(|r| r.sandbox)
    }

    /// Path of the network namespace of that sandbox.
    pub async fn netns(&self, namespace: &str, name: &str) -> Option<PathBuf> {
        self.newest(namespace, name).await.map(|r| r.netns)
    }

    async fn newest(&self, namespace: &str, name: &str) -> Option<Record> {
        let ipam = self.ipam.lock().await;
        let of_pod = ipam
            .records()
            .filter(|r| r.ifname == MAIN_INTERFACE && r.name == name && r.namespace == namespace);
        of_pod.filter(|r| r.netns.exists()).max_by_key(|r| r.since).cloned()
    }

    async fn remove_unless(&self, is_alive: impl Fn(&Record) -> bool) {
        let now = jiff::Timestamp::now().as_second();
        let all: Vec<Record> = self.ipam.lock().await.records().cloned().collect();
        for r in all.into_iter().filter(|r| !is_alive(r)) {
            if (!r.netns.exists() || now.abs_diff(r.since) > 600)
                && let Err(error) = self.remove(&r.sandbox, &r.ifname).await
            {
                tracing::warn!(sandbox = %r.sandbox, %error, "cannot release pod IP");
            }
        }
        self.drain_spool().await;
    }

    /// Completes removals that the CNI plugin recorded while the agent was not running.
    pub async fn drain_spool(&self) {
        let mut has_removed = false;
        for e in std::fs::read_dir(spool(&self.config.data_dir)).into_iter().flatten().flatten() {
            let name = e.file_name().to_string_lossy().into_owned();
            let (id, ifname) = name.split_once('.').unwrap_or((&name, MAIN_INTERFACE));
            let done = !valid_id(id) || self.remove(id, ifname).await.is_ok();
            if done {
                has_removed |= std::fs::remove_file(e.path()).is_ok();
            }
        }
        // The former agent may have attached interfaces of which it has written no record.
        if has_removed && let Err(error) = self.dataplane.detach_gone() {
            tracing::debug!(%error, "cannot detach eBPF programs of interfaces that are gone");
        }
    }

    /// Installs the CNI plugin and then its configuration.
    pub fn install(&self, plugin: &Path) -> io::Result<()> {
        install(&self.config, plugin)
    }

    /// Why the runtime uses another CNI configuration, with the remedy; `None` if it uses this one.
    pub fn conflicting_config(&self) -> Option<String> {
        match precedence::check(&self.config.conf_dir) {
            Ok(conflict) => conflict,
            Err(e) => Some(format!("cannot read {}: {e}", self.config.conf_dir.display())),
        }
    }

    /// Sets why the host cuts all pods off from other machines, with the remedy.
    pub fn set_fault(&self, fault: Option<String>) {
        *self.fault.lock() = fault;
    }

    /// What [`Self::set_fault`] has set.
    pub fn fault(&self) -> Option<String> {
        self.fault.lock().clone()
    }

    /// Spawns the tasks that serve the CNI plugin, and restore pod networking when another program has changed it.
    pub fn spawn(&self) {
        tokio::spawn(self.clone().keep_repaired());
        let server = self.clone();
        tokio::spawn(async move {
            if let Err(error) = server.serve().await {
                tracing::error!(%error, "cannot serve the CNI socket");
            }
        });
    }

    async fn serve(self) -> io::Result<()> {
        let at = &self.config.socket;
        if let Some(dir) = at.parent() {
            std::fs::create_dir_all(dir)?;
        }
        // Bind to a temporary name and rename: the socket never exists without a listener or with wrong
        // permissions.
        let fresh = at.with_extension("new");
        let _ = std::fs::remove_file(&fresh);
        let listener = UnixListener::bind(&fresh)?;
        std::fs::set_permissions(&fresh, std::fs::Permissions::from_mode(0o600))?;
        std::fs::rename(&fresh, at)?;
        loop {
            let (stream, _) = skep_base::accept(|| listener.accept()).await;
            let this = self.clone();
            tokio::spawn(async move {
                if let Err(error) = this.handle_connection(stream).await {
                    tracing::warn!(%error, "CNI request failed");
                }
            });
        }
    }

    async fn handle_connection(&self, mut s: UnixStream) -> io::Result<()> {
        let root = s.peer_cred()?.uid() == 0;
        let mut text = Vec::new();
        (&mut s).take(MAX_MESSAGE as u64).read_to_end(&mut text).await?;
        let answer = if !root {
            failure(4, "only root may use this socket", "")
        } else {
            match serde_json::from_slice::<Value>(&text) {
                Ok(r) => self.answer(&Request::from_tree(&r)).await,
                Err(e) => failure(6, "cannot decode the request", &e.to_string()),
            }
        };
        s.write_all(answer.to_string().as_bytes()).await?;
        s.shutdown().await
    }

    async fn answer(&self, r: &Request) -> Value {
        let id = r.container_id.as_str();
        let ifname = Some(&*r.ifname).filter(|name| !name.is_empty()).unwrap_or(MAIN_INTERFACE);
        match &*r.command {
            "STATUS" => {
                if self.ipam.lock().await.ranges().is_some() {
                    json!({"ok": null})
                } else {
                    failure(50, "the node has no pod CIDR yet", "")
                }
            }
            "GC" => {
                let key = |a: &ValidAttachment| a.container_id.clone().zip(a.ifname.clone());
                let valid: HashSet<(String, String)> =
                    r.config.valid_attachments.iter().filter_map(key).collect();
                self.remove_unless(|r| valid.contains(&(r.sandbox.clone(), r.ifname.clone()))).await;
                json!({"ok": null})
            }
            _ if !valid_id(id) => failure(4, "invalid CNI_CONTAINERID", id),
            _ if !valid_ifname(ifname) => failure(4, "invalid CNI_IFNAME", ifname),
            "ADD" => match self.add(r, ifname).await {
                Ok(v) => json!({"ok": v}),
                Err(e) => failure(TRY_AGAIN_LATER, "cannot set up the pod's network", &e.to_string()),
            },
            "DEL" => match self.remove(id, ifname).await {
                Ok(()) => json!({"ok": null}),
                Err(e) => failure(TRY_AGAIN_LATER, "cannot remove the pod's network", &e.to_string()),
            },
            "CHECK" => match self.check(id, ifname).await {
                Ok(()) => json!({"ok": null}),
                Err(e) => failure(TRY_AGAIN_LATER, "the pod's network is incomplete", &e.to_string()),
            },
            other => failure(4, "unknown CNI_COMMAND", other),
        }
    }

    async fn add(&self, r: &Request, ifname: &str) -> io::Result<Value> {
        let args: BTreeMap<&str, &str> = r.args.split(';').filter_map(|a| a.split_once('=')).collect();
        let arg = |k: &str| args.get(k).copied().unwrap_or_default().to_owned();
        let sandbox = r.container_id.clone();
        let wanted = Record {
            format: 0,
            host_ifname: host_name(&sandbox, ifname),
            sandbox,
            ip: Ipv4Addr::UNSPECIFIED,
            ip6: None,
            ifname: ifname.to_owned(),
            netns: PathBuf::from(&r.netns),
            uid: arg("K8S_POD_UID"),
            namespace: arg("K8S_POD_NAMESPACE"),
            name: arg("K8S_POD_NAME"),
            since: jiff::Timestamp::now().as_second(),
            limited: false,
        };
        let (record, pair) = {
            let _guard = self.changes.read().await;
            let allocation = self.ipam.lock().await.allocate(wanted)?;
            let record = allocation.record().clone();
            // Disk and kernel need milliseconds each, so they work at the same time. After a failure, the runtime asks for the removal.
            let saved = tokio::task::spawn_blocking(move || allocation.save());
            let pair = self.create_pair(&record).await;
            saved.await.map_err(io::Error::other)??;
            let pair = pair?;
            veth::connect(&record, &pair, self.config.node).await?;
            self.connected.lock().insert(record.host_ifname.clone(), record.addresses().collect());
            (record, pair)
        };
        // Without the guard: a repair that waits for it would stop the network of all other pods.
        self.dataplane.wait_for_policies(pair.host_index).await.map_err(io::Error::other)?;
        Ok(result(&record, &pair, r.config.version.as_deref().unwrap_or("1.0.0")))
    }

    /// Creates the veth pair of a pod, which is not connected yet: no packet evades the pod's network policies.
    async fn create_pair(&self, record: &Record) -> io::Result<veth::VethPair> {
        let has_other_addresses = precedence::is_preceded(&self.config.conf_dir);
        let cluster = ClusterRoutes { has_other_addresses, ..self.cluster.clone() };
        let pair = veth::create(record, self.config.uplink.as_deref(), self.mtu, cluster).await?;
        let (dataplane, attachment) = (self.dataplane.clone(), attachment(record, pair.host_index));
        // Pods that wait for their turn occupy no thread.
        let _turn = self.attaching.lock().await;
        // With each program the kernel waits for an RCU grace period, some milliseconds in which the agent has other work.
        let attached = tokio::task::spawn_blocking(move || dataplane.attach(&attachment)).await;
        attached.map_err(io::Error::other)?.map_err(io::Error::other)?;
        Ok(pair)
    }

    /// Applies bandwidth limits to a sandbox's veth pair; they stay in force without the agent. Idempotent.
    ///
    /// # Errors
    /// When the sandbox has no veth pair, or the kernel does not support tbf.
    pub async fn limit(&self, sandbox: &str, limits: Limits) -> io::Result<()> {
        let Some(r) = self.ipam.lock().await.get(sandbox, MAIN_INTERFACE).cloned() else {
            return if limits.any() {
                Err(io::Error::other("the sandbox has no IP address"))
            } else {
                Ok(())
            };
        };
        if !r.limited && !limits.any() {
            return Ok(());
        }
        self.ipam.lock().await.set_limited(sandbox, MAIN_INTERFACE, true)?;
        let index = veth::host_index(&r.host_ifname).await?;
        let index = index.ok_or_else(|| io::Error::other("the veth pair does not exist"))?;
        veth::limit(&r, index, limits).await?;
        self.dataplane.queue(index, limits.ingress.is_some()).map_err(io::Error::other)?;
        // Last: until then a qdisc may exist.
        self.ipam.lock().await.set_limited(sandbox, MAIN_INTERFACE, limits.any())
    }

    async fn remove(&self, sandbox: &str, ifname: &str) -> io::Result<()> {
        let _guard = self.changes.read().await;
        let known = self.ipam.lock().await.get(sandbox, ifname).map(|r| r.host_ifname.clone());
        let is_known = known.is_some();
        // An agent that was killed may have created the interface before the record was on disk.
        let host_ifname = known.unwrap_or_else(|| host_name(sandbox, ifname));
        self.connected.lock().remove(&host_ifname);
        let index = veth::host_index(&host_ifname).await?;
        if index.is_some() {
            // First, since processes of the pod may still run.
            veth::delete(&host_ifname).await?;
        } else if !is_known {
            return self.ipam.lock().await.release(sandbox, ifname).map(drop);
        }
        // Without an index, the kernel has deleted the interface with the pod's namespace.
        let detached = index.map_or_else(|| self.dataplane.detach_gone(), |i| self.dataplane.detach(i));
        if let Err(error) = detached {
            tracing::debug!(interface = %host_ifname, %error, "cannot detach eBPF programs");
        }
        // Last: an address is free only once its veth pair is deleted.
        self.ipam.lock().await.release(sandbox, ifname)?;
        Ok(())
    }

    async fn check(&self, sandbox: &str, ifname: &str) -> io::Result<()> {
        let r = self.ipam.lock().await.get(sandbox, ifname).cloned();
        let r = r.ok_or_else(|| io::Error::other("the sandbox has no IP address"))?;
        veth::host_index(&r.host_ifname)
            .await?
            .map(|_| ())
            .ok_or_else(|| io::Error::other("the veth pair does not exist"))
    }
}

fn install(c: &Config, plugin: &Path) -> io::Result<()> {
    std::fs::create_dir_all(&c.bin_dir)?;
    std::fs::create_dir_all(&c.conf_dir)?;
    replace(&c.bin_dir.join(precedence::PLUGIN), &std::fs::read(plugin)?, 0o755)?;
    let at = c.conf_dir.join(precedence::OWN);
    let former = std::fs::read(&at).ok().and_then(|text| serde_json::from_slice::<Value>(&text).ok());
    let former = former.unwrap_or_default();
    let own = json!({"type": precedence::PLUGIN, "socket": c.socket, "spool": spool(&c.data_dir)});
    let plugins: Vec<Value> = std::iter::once(own).chain(chained(&former, &c.bin_dir)).collect();
    let list = json!({"cniVersion": "1.0.0", "name": "skep", "plugins": plugins});
    // Programs that watch the file would chain their plugin again.
    if list == former { Ok(()) } else { replace(&at, list.to_string().as_bytes(), 0o644) }
}

/// The plugins that other programs have chained to Skep's in its configuration, such as that of a service mesh: pods that start before the
/// program has noticed that its plugin is gone would not be in the mesh.
fn chained(former: &Value, bin_dir: &Path) -> Vec<Value> {
    let all = Configuration::from_tree(former).plugins;
    let others =
        all.iter().skip_while(|plugin| plugin_of(plugin).as_deref() != Some(precedence::PLUGIN)).skip(1);
    // With a plugin that does not exist, no pod would start.
    let installed =
        others.filter(|plugin| plugin_of(plugin).is_some_and(|name| bin_dir.join(&*name).is_file()));
    installed.map(|plugin| plugin.0.clone()).collect()
}

/// Removes the CNI configuration, the plugin, its socket, and the allocations of pods that are gone. Returns the number of pods that
/// still use the network; their addresses stay allocated.
///
/// # Errors
/// When a file cannot be removed. The configuration is removed first, so that the runtime starts no further pod.
pub fn uninstall(config: &Config) -> io::Result<usize> {
    let gone = |path: &Path| match std::fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(io::Error::new(e.kind(), format!("cannot remove {}: {e}", path.display())))
        }
        _ => Ok(()),
    };
    gone(&config.conf_dir.join(precedence::OWN))?;
    gone(&config.bin_dir.join(precedence::PLUGIN))?;
    gone(&config.socket)?;
    let dir = records(&config.data_dir);
    if !dir.exists() {
        return Ok(0);
    }
    let mut ipam = Ipam::open(&dir)?;
    let (left, ended): (Vec<Record>, Vec<Record>) = ipam.records().cloned().partition(|r| r.netns.exists());
    for r in ended {
        ipam.release(&r.sandbox, &r.ifname)?;
    }
    if left.is_empty() {
        std::fs::remove_dir_all(&dir)?;
        // The directories may hold other files.
        for dir in [Some(&*config.data_dir), config.socket.parent()].into_iter().flatten() {
            let _ = std::fs::remove_dir(dir);
        }
    }
    Ok(left.len())
}

fn spool(data_dir: &Path) -> PathBuf {
    records(data_dir).join("spool")
}

fn attachment(r: &Record, ifindex: u32) -> Attachment {
    Attachment {
        ifindex,
        pod_mac: veth::mac_addresses(&r.host_ifname)[1],
        netns: r.netns.clone(),
        addresses: r.addresses().collect(),
        uid: r.uid.clone(),
        namespace: r.namespace.clone(),
        name: r.name.clone(),
    }
}

/// Result of an ADD command (CNI specification 1.1, "Success").
fn result(record: &Record, pair: &veth::VethPair, version: &str) -> Value {
    let hex = |m: &[u8]| m.iter().map(|b| format!("{b:02x}")).collect::<Vec<_>>().join(":");
    let family = |ip: IpAddr| match ip {
        IpAddr::V4(_) => (32, "0.0.0.0/0", veth::GATEWAY.to_string()),
        IpAddr::V6(_) => (128, "::/0", veth::GATEWAY6.to_string()),
    };
    let address = |ip: IpAddr| {
        let (bits, _, gateway) = family(ip);
        json!({"interface": 1, "address": format!("{ip}/{bits}"), "gateway": gateway})
    };
    let route = |ip: IpAddr| {
        let (_, all, gateway) = family(ip);
        json!({"dst": all, "gw": gateway})
    };
    json!({
        "cniVersion": version,
        "interfaces": [
            {"name": record.host_ifname, "mac": hex(&pair.host_mac)},
            {"name": record.ifname, "mac": hex(&pair.pod_mac), "sandbox": record.netns},
        ],
        "ips": record.addresses().map(address).collect::<Vec<_>>(),
        "routes": record.addresses().map(route).collect::<Vec<_>>(),
        "dns": {},
    })
}

fn failure(code: u32, msg: &str, details: &str) -> Value {
    json!({"error": {"cniVersion": "1.0.0", "code": code, "msg": msg, "details": details}})
}

/// Name of the host end: `skep` and eleven characters of the attachment's hash (interface names have at most 15
/// characters).
fn host_name(sandbox: &str, ifname: &str) -> String {
    let key = if ifname == MAIN_INTERFACE { sandbox.to_owned() } else { format!("{sandbox}.{ifname}") };
    let d = ring::digest::digest(&ring::digest::SHA256, key.as_bytes());
    let hex: String = d.as_ref().iter().take(6).map(|b| format!("{b:02x}")).collect();
    format!("skep{}", hex.get(..11).unwrap_or(&hex))
}

/// Replaces a file atomically if its contents differ.
fn replace(at: &Path, data: &[u8], mode: u32) -> io::Result<()> {
    if std::fs::read(at).is_ok_and(|have| have == data) {
        return Ok(());
    }
    // The runtime ignores the unfinished file: it reads .conf, .conflist and .json.
    file::replace(at, data, mode, Durability::OldOrNew)
}

fn with_context(what: &str) -> impl Fn(rtnetlink::Error) -> io::Error + '_ {
    move |e| io::Error::other(format!("{what}: {e}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(dir: &Path) -> Config {
        Config {
            data_dir: dir.join("run"),
            socket: dir.join("run/cni.sock"),
            conf_dir: dir.join("net.d"),
            bin_dir: dir.join("bin"),
            node: veth::Sources { v4: None, v6: None },
            uplink: None,
        }
    }

    #[test]
    fn plugins_that_others_have_chained_stay() {
        let dir = tempfile::tempdir().unwrap();
        let (config, plugin) = (config(dir.path()), dir.path().join("plugin"));
        std::fs::write(&plugin, "").unwrap();
        install(&config, &plugin).unwrap();
        let at = config.conf_dir.join(precedence::OWN);
        let list = || serde_json::from_slice::<Value>(&std::fs::read(&at).unwrap()).unwrap();
        let alone = list();
        let mesh = json!({"type": "mesh-cni", "level": "info"});
        let mut changed = alone.clone();
        changed["plugins"][0]["socket"] = "/former.sock".into();
        changed["plugins"].as_array_mut().unwrap().extend([mesh.clone(), json!({"type": "removed-cni"})]);
        std::fs::write(&at, changed.to_string()).unwrap();
        std::fs::write(config.bin_dir.join("mesh-cni"), "").unwrap();
        install(&config, &plugin).unwrap();
        let both = list();
        assert_eq!(both["plugins"], json!([alone["plugins"][0], mesh]));
        let text = format!("{both:#}");
        std::fs::write(&at, &text).unwrap();
        install(&config, &plugin).unwrap();
        assert_eq!(std::fs::read_to_string(&at).unwrap(), text, "nothing has changed");
        std::fs::write(&at, "{").unwrap();
        install(&config, &plugin).unwrap();
        assert_eq!(list(), alone);
    }

    #[test]
    fn uninstalling_keeps_the_addresses_of_running_pods() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let config = config(dir.path());
        for (file, text) in [
            ("net.d/10-skep.conflist", "{}"),
            ("net.d/20-other.conf", "{}"),
            ("bin/skep-cni", ""),
            ("run/cni.sock", ""),
        ] {
            std::fs::create_dir_all(at(file).parent().unwrap()).unwrap();
            std::fs::write(at(file), text).unwrap();
        }
        let mut ipam = Ipam::open(&records(&config.data_dir)).unwrap();
        ipam.set_ranges(Ranges::of(["10.244.0.0/24"]).unwrap());
        let record = |sandbox: &str, netns: PathBuf| Record {
            format: 0,
            sandbox: sandbox.into(),
            ip: Ipv4Addr::UNSPECIFIED,
            ip6: None,
            ifname: "eth0".into(),
            host_ifname: "skep1".into(),
            netns,
            uid: "u".into(),
            namespace: "n".into(),
            name: sandbox.into(),
            since: 1,
            limited: false,
        };
        std::fs::write(at("netns"), "").unwrap();
        ipam.allocate(record("runs", at("netns"))).unwrap().save().unwrap();
        ipam.allocate(record("ended", at("none"))).unwrap().save().unwrap();
        assert_eq!(uninstall(&config).unwrap(), 1);
        let left: Vec<String> =
            Ipam::open(&records(&config.data_dir)).unwrap().records().map(|r| r.sandbox.clone()).collect();
        assert_eq!(left, ["runs"], "another installation must not allocate its address");
        std::fs::remove_file(at("netns")).unwrap();
        assert_eq!(uninstall(&config).unwrap(), 0);
        assert_eq!(uninstall(&config).unwrap(), 0, "there is nothing left");
        assert!(!at("run").exists() && !at("bin/skep-cni").exists());
        assert_eq!(
            std::fs::read_dir(at("net.d")).unwrap().count(),
            1,
            "the other plugin's configuration stays"
        );
    }

    #[test]
    fn cni_result_contains_addresses_and_gateways() {
        let record = Record {
            format: 1,
            sandbox: "s".into(),
            ip: Ipv4Addr::new(10, 244, 0, 5),
            ip6: Some("fd00:10:244::5".parse().unwrap()),
            ifname: "eth0".into(),
            host_ifname: "skep1".into(),
            netns: "/run/netns/x".into(),
            uid: "u".into(),
            namespace: "n".into(),
            name: "p".into(),
            since: 1,
            limited: false,
        };
        let pair = veth::VethPair { host_index: 7, host_mac: vec![2, 0xfe], pod_mac: vec![2, 1] };
        let both = result(&record, &pair, "1.0.0");
        assert_eq!(
            both["ips"],
            json!([
                {"interface": 1, "address": "10.244.0.5/32", "gateway": "169.254.1.1"},
                {"interface": 1, "address": "fd00:10:244::5/128", "gateway": "fe80::1"},
            ])
        );
        let routes = json!([{"dst": "0.0.0.0/0", "gw": "169.254.1.1"}, {"dst": "::/0", "gw": "fe80::1"}]);
        assert_eq!(both["routes"], routes);
        let one = result(&Record { ip6: None, ..record.clone() }, &pair, "1.0.0");
        assert_eq!((one["ips"].as_array().unwrap().len(), one["routes"].as_array().unwrap().len()), (1, 1));
        assert_eq!(attachment(&record, 7).addresses.len(), 2);
    }
}
