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
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use skep_client::{Collection, Config, Credentials, ListOptions};
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep};

use super::connection::{BACKOFF, Connection, Item, JSON, MERGE, Metadata, STRATEGIC, Update, Watch};
use super::objects::{self, Machine};
use super::tally::{Placement, Release, Shared, Wait};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const LEASE_PERIOD: Duration = Duration::from_secs(10);
const STATUS_PERIOD: Duration = Duration::from_secs(300);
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
    pub(super) machine: Arc<Machine>,
    pub(super) connection: Connection,
    tasks: JoinSet<()>,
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
            let machine = Arc::new(Machine::new(number));
            let connection =
                authority.connect(&format!("system:node:{}", machine.name), "system:nodes", tally)?;
            let clock = Clock { epoch, turn: number as f64 / count as f64 };
            let work = run(machine.clone(), connection.clone(), clock);
            let mut node = Node { machine, connection, tasks: JoinSet::new() };
            node.spawn(work);
            nodes.push(node);
        }
        if wait.is_over(ready, count, Duration::from_millis(10)).await? {
            return Ok(nodes);
        }
    }
}

impl Node {
    /// Runs a task as long as the node does. Its error ends the benchmark.
    pub(super) fn spawn(&mut self, work: impl Future<Output = Result<()>> + Send + 'static) {
        let tally = self.connection.tally.clone();
        self.tasks.spawn(async move {
            if let Err(error) = work.await {
                tally.lock().error.get_or_insert(error);
            }
        });
    }
}

async fn run(machine: Arc<Machine>, connection: Connection, clock: Clock) -> Result<()> {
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
        let pods = HashMap::new();
        Pods { machine: &machine, connection: &connection, network, last_host: 1, pods }.follow().await
    };
    let (lease, status) = (renew(&machine, &connection, clock), report(&machine, &connection, clock));
    tokio::try_join!(run_pods, lease, status).map(drop)
}

async fn renew(machine: &Machine, connection: &Connection, clock: Clock) -> Result<()> {
    let (path, mut ticks) = (format!("{LEASES}/{}", machine.name), clock.every(LEASE_PERIOD));
    loop {
        ticks.tick().await;
        let begun = Instant::now();
        let renewed = connection.send(Method::PATCH, &path, MERGE, objects::renewal().into()).await?;
        renewed.with_context(|| format!("{path} does not exist"))?;
        connection.tally.lock().leases.push(begun.elapsed());
    }
}

async fn report(machine: &Machine, connection: &Connection, clock: Clock) -> Result<()> {
    let (path, mut ticks) = (format!("/api/v1/nodes/{}/status", machine.name), clock.every(STATUS_PERIOD));
    loop {
        ticks.tick().await;
        let patch = format!(r#"{{"status":{}}}"#, machine.status());
        connection.write(Method::PATCH, &path, STRATEGIC, patch).await?;
    }
}

/// The pods of a node.
struct Pods<'a> {
    machine: &'a Machine,
    connection: &'a Connection,
    /// The first address of the node's range, which has 256.
    network: Ipv4Addr,
    last_host: u8,
    /// By uid; none for a pod that the node has removed, until the watch shows that.
    pods: HashMap<String, Option<(Release, Ipv4Addr)>>,
}

impl Pods<'_> {
    async fn follow(mut self) -> Result<()> {
        let own = ListOptions::fields(format!("spec.nodeName={}", self.machine.name));
        let mut watch = Watch::new(self.connection, Collection::core("pods"), own);
        loop {
            match watch.next().await? {
                Update::Changed(pod) => self.changed(pod.metadata).await?,
                Update::Deleted(pod) => self.forget(&pod.metadata.uid),
                Update::Listed(pods) => {
                    let mut gone: HashSet<String> = self.pods.keys().cloned().collect();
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
        let Metadata { name, namespace, uid, labels, deletion_timestamp, .. } = pod;
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
        let connection = self.connection;
        let status = format!("{path}/status");
        let report = |patch| connection.write(Method::PATCH, &status, STRATEGIC, patch);
        match (deletion_timestamp, self.pods.get(&uid)) {
            (None, Some(_)) | (Some(_), Some(None)) => {}
            (None, None) => {
                let ip = self.free_address()?;
                if report(self.machine.running(&uid, &labels.version, ip)).await?.is_some() {
                    let release = (namespace, labels.version);
                    self.pods.insert(uid.clone(), Some((release.clone(), ip)));
                    let placement = Placement { deployment: labels.app, node: self.machine.number, ip };
                    let mut tally = connection.tally.lock();
                    tally.running.entry(release).or_default().insert(uid, placement);
                    tally.started += 1;
                }
            }
            (Some(_), _) => {
                report(objects::exited(&uid, &labels.version)).await?;
                connection.write(Method::DELETE, &path, JSON, objects::removal(&uid)).await?;
                self.forget(&uid);
                self.pods.insert(uid, None);
            }
        }
        Ok(())
    }

    fn forget(&mut self, uid: &str) {
        if let Some(Some((release, _))) = self.pods.remove(uid) {
            self.connection.tally.lock().running.entry(release).or_default().remove(uid);
        }
    }

    /// Addresses are used in turn.
    fn free_address(&mut self) -> Result<Ipv4Addr> {
        let address = |host: u8| Ipv4Addr::from_bits(self.network.to_bits() + u32::from(host));
        let is_free = |host: &u8| self.pods.values().flatten().all(|(_, ip)| *ip != address(*host));
        let mut hosts = (self.last_host + 1..=254).chain(2..=self.last_host);
        let host = hosts.find(is_free).context("the node has more pods than addresses")?;
        self.last_host = host;
        Ok(address(host))
    }
}
