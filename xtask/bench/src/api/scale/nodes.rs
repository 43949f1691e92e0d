//! Simulated nodes. Each has its own connection and certificate, renews its lease, reports its status, and reports the pods that are bound
//! to it as running, or removes them if they are deleted.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use http::Method;
use parking_lot::Mutex;
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use skep_client::follow::BACKOFF;
use skep_client::{Collection, Config, Credentials, ListOptions, compact};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep, timeout};

use super::connection::{Connection, Item, JSON, MERGE, Metadata, STRATEGIC, Update, Watch};
use super::objects::{self, Machine};
use super::tally::{Placement, Release, Shared, Wait};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const LEASE_PERIOD: Duration = Duration::from_secs(10);
const STATUS_PERIOD: Duration = Duration::from_secs(300);
/// How long an agent delays SIGTERM at most, until no node sends new connections to a pod.
const SIGTERM_LIMIT: Duration = Duration::from_secs(10);
/// Number of nodes that register at the same time.
const REGISTERING: usize = 200;

/// Issues client certificates, all for the same key.
pub(super) struct Authority {
    server: Config,
    issuer: Issuer<'static, KeyPair>,
    key: KeyPair,
}

impl Authority {
    /// The CA in `certificate`, whose key is in the file beside it with the extension `key`.
    pub(super) fn open(server: &Config, certificate: &Path) -> Result<Self> {
        let read = |path: &Path| fs::read_to_string(path).with_context(|| path.display().to_string());
        let key = KeyPair::from_pem(&read(&certificate.with_extension("key"))?)?;
        let issuer = Issuer::from_ca_cert_pem(&read(certificate)?, key)?;
        Ok(Authority { server: server.clone(), issuer, key: KeyPair::generate()? })
    }

    pub(super) fn connect(&self, user: &str, group: &str, tally: &Arc<Shared>) -> Result<Connection> {
        let mut subject = CertificateParams::default();
        subject.distinguished_name = DistinguishedName::new();
        subject.distinguished_name.push(DnType::OrganizationName, group);
        subject.distinguished_name.push(DnType::CommonName, user);
        subject.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = subject.signed_by(&self.key, &self.issuer)?.pem().into_bytes();
        let credentials =
            Credentials::Certificate { certificate, key: self.key.serialize_pem().into_bytes() };
        let Config { server, certificate_authority, .. } = &self.server;
        Connection::new(&Config::new(server, certificate_authority.clone(), credentials), tally)
    }
}

/// A simulated node. It stops when this is dropped.
pub(super) struct Node {
    pub(super) state: Arc<Simulated>,
    tasks: JoinSet<()>,
}

/// What the tasks of a node share.
pub(super) struct Simulated {
    pub(super) machine: Machine,
    pub(super) connection: Connection,
    pub(super) clock: Clock,
    /// Running pods, by uid.
    pub(super) pods: Mutex<HashMap<String, (Release, Ipv4Addr)>>,
    /// The revision that its compact watch of EndpointSlices has reached; 0 without one.
    pub(super) slices: watch::Sender<u64>,
}

/// When a node does what is periodic. The nodes' turns are spread evenly over each period.
#[derive(Clone, Copy)]
pub(super) struct Clock {
    epoch: Instant,
    /// From 0 to 1.
    turn: f64,
}

impl Clock {
    pub(super) fn every(self, period: Duration) -> Interval {
        let periods = (self.epoch.elapsed().div_duration_f64(period) - self.turn).ceil() + self.turn;
        let mut ticks = interval_at(self.epoch + period.mul_f64(periods), period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks
    }
}

/// Starts nodes, and waits until all can take pods.
pub(super) async fn start(count: usize, authority: &Authority, tally: &Arc<Shared>) -> Result<Vec<Node>> {
    let (epoch, mut nodes) = (Instant::now(), Vec::new());
    let mut wait = Wait::new("simulated nodes", tally);
    loop {
        let ready = tally.lock().nodes;
        for number in nodes.len()..count.min(ready + REGISTERING) {
            let machine = Machine::new(number);
            let connection =
                authority.connect(&format!("system:node:{}", machine.name), "system:nodes", tally)?;
            let clock = Clock { epoch, turn: number as f64 / count as f64 };
            let (pods, slices) = Default::default();
            let state = Arc::new(Simulated { machine, connection, clock, pods, slices });
            let mut node = Node { state: state.clone(), tasks: JoinSet::new() };
            node.spawn(state.run());
            nodes.push(node);
        }
        if wait.is_over(ready, count, Duration::from_millis(10)).await? {
            return Ok(nodes);
        }
    }
}

impl Node {
    /// Runs a task as long as the node does.
    pub(super) fn spawn(&mut self, work: impl Future<Output = Result<()>> + Send + 'static) {
        self.tasks.spawn(checked(self.state.connection.tally.clone(), work));
    }
}

/// Work whose error ends the benchmark.
async fn checked(tally: Arc<Shared>, work: impl Future<Output = Result<()>>) {
    if let Err(error) = work.await {
        tally.lock().error.get_or_insert(error);
    }
}

impl Simulated {
    async fn run(self: Arc<Self>) -> Result<()> {
        let Simulated { machine, connection, .. } = &*self;
        let path = format!("/api/v1/nodes/{}", machine.name);
        connection.write(Method::POST, "/api/v1/nodes", JSON, machine.node()).await?;
        let mut node: Item = connection.get(&path).await?;
        connection.create(LEASES, &machine.lease(&node.metadata.uid)).await?;
        let run_pods = async {
            let mut delays = BACKOFF.delays();
            while node.spec.pod_cidr.is_empty() || !node.spec.taints.is_empty() {
                sleep(delays.failed()).await;
                node = connection.get(&path).await?;
            }
            let network = node.spec.pod_cidr.split('/').next().unwrap_or_default().parse()?;
            connection.tally.lock().nodes += 1;
            Pods { node: self.clone(), network, last_host: 1, ending: HashSet::new() }.follow().await
        };
        tokio::try_join!(run_pods, self.renew(), self.report()).map(drop)
    }

    async fn renew(&self) -> Result<()> {
        let (path, mut ticks) = (format!("{LEASES}/{}", self.machine.name), self.clock.every(LEASE_PERIOD));
        loop {
            ticks.tick().await;
            let begun = Instant::now();
            let renewed =
                self.connection.send(Method::PATCH, &path, MERGE, objects::renewal().into()).await?;
            renewed.with_context(|| format!("{path} does not exist"))?;
            self.connection.tally.lock().leases.push(begun.elapsed());
        }
    }

    async fn report(&self) -> Result<()> {
        let path = format!("/api/v1/nodes/{}/status", self.machine.name);
        let mut ticks = self.clock.every(STATUS_PERIOD);
        loop {
            ticks.tick().await;
            let patch = format!(r#"{{"status":{}}}"#, self.machine.status());
            self.connection.write(Method::PATCH, &path, STRATEGIC, patch).await?;
        }
    }

    /// Reports that a deleted pod has exited, and removes it.
    async fn remove(self: Arc<Self>, pod: Metadata) -> Result<()> {
        if *self.slices.borrow() > 0 {
            let begun = Instant::now();
            let wait = timeout(SIGTERM_LIMIT, self.await_other_nodes(pod.resource_version.parse()?)).await;
            let mut tally = self.connection.tally.lock();
            tally.removals.push(begun.elapsed());
            tally.unconfirmed += usize::from(wait != Ok(true));
        }
        let (path, status) = (pod.path(), objects::exited(&pod.uid, &pod.labels.version));
        self.connection.write(Method::PATCH, &format!("{path}/status"), STRATEGIC, status).await?;
        self.connection.write(Method::DELETE, &path, JSON, objects::removal(&pod.uid)).await.map(drop)
    }

    /// An agent's wait before SIGTERM. Slices are not decoded, so the first change after the pod's deletion stands for that of its slice.
    /// Returns whether the server has the reports of all nodes.
    async fn await_other_nodes(&self, deleted: u64) -> bool {
        let reached =
            self.slices.subscribe().wait_for(|reached| *reached > deleted).await.map(|reached| *reached);
        let path = compact::applied_path(reached.unwrap_or(deleted));
        self.connection.try_once(Method::GET, &path).await.is_some_and(|others| others.trim_ascii() == b"[]")
    }
}

/// Follows the pods of a node.
struct Pods {
    node: Arc<Simulated>,
    /// The first address of the node's range, which has 256.
    network: Ipv4Addr,
    last_host: u8,
    /// Uids of the pods that are being removed.
    ending: HashSet<String>,
}

impl Pods {
    async fn follow(mut self) -> Result<()> {
        let own = ListOptions::fields(format!("spec.nodeName={}", self.node.machine.name));
        let mut watch = Watch::new(&self.node.connection, Collection::core("pods"), own);
        loop {
            match watch.next().await? {
                Update::Changed(pod) => self.changed(pod.metadata).await?,
                Update::Deleted(pod) => self.forget(&pod.metadata.uid),
                Update::Listed(pods) => {
                    let mut gone: HashSet<String> = self.node.pods.lock().keys().cloned().collect();
                    for pod in pods {
                        gone.remove(&pod.metadata.uid);
                        self.changed(pod.metadata).await?;
                    }
                    gone.iter().for_each(|uid| self.forget(uid));
                }
            }
        }
    }

    async fn changed(&mut self, pod: Metadata) -> Result<()> {
        let node = self.node.clone();
        if pod.deletion_timestamp.is_some() {
            if self.ending.insert(pod.uid.clone()) {
                tokio::spawn(checked(node.connection.tally.clone(), node.remove(pod)));
            }
            return Ok(());
        }
        if node.pods.lock().contains_key(&pod.uid) {
            return Ok(());
        }
        let (path, ip) = (format!("{}/status", pod.path()), self.free_address()?);
        let status = node.machine.running(&pod.uid, &pod.labels.version, ip);
        if node.connection.write(Method::PATCH, &path, STRATEGIC, status).await?.is_some() {
            let release = (pod.namespace, pod.labels.version);
            node.pods.lock().insert(pod.uid.clone(), (release.clone(), ip));
            let placement = Placement { deployment: pod.labels.app, node: node.machine.number, ip };
            let mut tally = node.connection.tally.lock();
            tally.running.entry(release).or_default().insert(pod.uid, placement);
            tally.started += 1;
        }
        Ok(())
    }

    fn forget(&mut self, uid: &str) {
        self.ending.remove(uid);
        if let Some((release, _)) = self.node.pods.lock().remove(uid) {
            self.node.connection.tally.lock().running.entry(release).or_default().remove(uid);
        }
    }

    /// Addresses are used in turn.
    fn free_address(&mut self) -> Result<Ipv4Addr> {
        let (network, pods) = (self.network.to_bits(), self.node.pods.lock());
        let address = |host: u8| Ipv4Addr::from_bits(network + u32::from(host));
        let is_free = |host: &u8| pods.values().all(|(_, ip)| *ip != address(*host));
        let mut hosts = (self.last_host + 1..=254).chain(2..=self.last_host);
        self.last_host = hosts.find(is_free).context("the node has more pods than addresses")?;
        Ok(address(self.last_host))
    }
}
