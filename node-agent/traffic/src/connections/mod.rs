//! Who talks to whom: the connections of this node's workloads, as sums for metrics and `/skep/edges`, and as they happen for `/skep/flows`.
//!
//! The eBPF programs count connections by client and server. `edges` has these counts as they were last read, with the traffic of open
//! connections, `names` knows who has an address, and `sums` adds up by workload. `records` reads single connections and drops, `flows` sends
//! them to listeners. `dns` adds what the node's DNS server knows, and `dns_sums` adds that up. `domains`
//! has the names of servers outside the cluster, and `seen` remembers for weeks which workloads were connected. `reports` joins all
//! sums, [`Past`] keeps their course and the events for a week, and `answers` serves all that.

mod answers;
mod dns;
mod dns_metrics;
mod dns_sums;
mod domains;
mod edges;
mod events;
mod flows;
mod metrics;
mod names;
mod open_traffic;
mod records;
mod reports;
mod seen;
mod source;
mod sums;
#[cfg(test)]
mod tests;

use crate::capture::{Captures, DroppedPackets};
use crate::throttling::Throttling;
use anyhow::Context;
use bytes::Bytes;
use dns::DnsServer;
use dns_metrics::dns_metrics;
use dns_sums::DnsSums;
use domains::{Domains, Origin};
use edges::EdgeTable;
use events::Clocks;
use flows::{FlowKind, Flows};
use jiff::Timestamp;
use metrics::workload_metrics;
use names::Names;
use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
pub use seen::FILE as SEEN_FILE;
use seen::SeenRecords;
use skep_agent_common::gateway::Gateways;
use skep_agent_common::status::{AgentStatus, Subject};
use skep_agent_common::tasks;
use skep_client::Informer;
use skep_client::PodCidrs;
use skep_dataplane::Dataplane;
use skep_dataplane::PodAttachment;
use skep_dataplane::trace::{Direction, PodConnection};
pub use skep_history::DIRECTORY as HISTORY_DIRECTORY;
use skep_history::Past;
use skep_metrics::Exposition;
use skep_reports::{DnsReport, FlowEvent, OutsideName, Peer, SeenTraffic, ServiceName, TrafficReport};
use source::ConnectionSource;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use sums::WorkloadSums;

/// Interval between readings if nobody asks. They are at its multiples, so that all nodes end a minute together. Clients that end within it are named by what is known at its end.
const PERIOD: Duration = Duration::from_secs(15);
/// Minimum interval between other readings, whatever the number of readers: less than the two seconds after which a service map asks again.
const MIN_INTERVAL: Duration = Duration::from_millis(1500);
/// How long the first reading waits for the pods that an earlier agent has attached. If their open connections were found later, all of
/// their traffic would count as new.
const ADOPTION: Duration = Duration::from_secs(10);
/// How long an agent that exits waits for its history to be written.
const LAST_SAVE: Duration = Duration::from_secs(2);
/// Pause after a failure to read records, with listeners and without.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// The fields of a [`FlowEvent`] that say what has dropped a packet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusal {
    /// Empty if they are not known.
    pub policies: Vec<String>,
    /// Only for a ClusterNetworkPolicy.
    pub rule: String,
}

/// Tells what has dropped a packet of the pod with an interface. Only protocols with ports have a connection. The last
/// argument says whether it was only reported.
pub type PolicyNames =
    Box<dyn Fn(&PodAttachment, Direction, Option<PodConnection>, bool) -> Refusal + Send + Sync>;

/// What is known of the requests to this node's pods. Times are those of the programs' clock.
pub trait RequestSource: Send + Sync {
    /// The calls of all protocols, the operations, the turns and the counted pods, with addresses but no names.
    fn report(&self, now: Duration) -> TrafficReport;
    /// The server names in the TLS handshakes of pods since the last call.
    fn take_server_names(&self) -> Vec<OutsideName>;
    /// Forgets what is old.
    fn expire(&self, now: Duration);
}

/// Settings of [`Traffic::start`].
pub struct Settings {
    /// Name of the node.
    pub node: String,
    /// Ranges of the cluster's pods.
    pub pods: PodCidrs,
    /// Address of the health and metrics of the node's DNS server, if it has one.
    pub dns: Option<SocketAddr>,
    /// Names of policies, for dropped packets.
    pub policies: PolicyNames,
    /// Requests, for `/skep/edges`.
    pub requests: Arc<dyn RequestSource>,
    /// The directory for the history, and for the connections that were seen.
    pub data_dir: PathBuf,
    /// The pods whose requests by route are in `/skep/edges`.
    pub gateways: Gateways,
    /// None on a machine without the CPU controller.
    pub throttling: Option<Throttling>,
}

/// The objects from which addresses get their names.
pub struct Informers {
    /// Pods of this node.
    pub pods: Informer,
    /// Nodes of the cluster.
    pub nodes: Informer,
    /// EndpointSlices of the cluster.
    pub slices: Informer,
    /// Services of the cluster.
    pub services: Informer,
}

/// The connections of this node's workloads; clones refer to the same ones.
#[derive(Clone)]
pub struct Traffic(Arc<Shared>);

struct Shared {
    source: Arc<dyn ConnectionSource>,
    names: Mutex<Names>,
    /// Addresses of nodes as the programs know them, which leave connections of other nodes to these.
    nodes: Mutex<Option<BTreeSet<IpAddr>>>,
    /// None until the names of the cluster are known.
    readings: Mutex<Option<Readings>>,
    /// The last response of `/skep/edges`, which all its readers share, and its time. It has some megabytes if the map is full.
    /// Held while a report is made, so that reports reach `past` in order.
    response: tokio::sync::Mutex<Option<(Instant, Bytes)>>,
    flows: Flows,
    past: Past,
    /// Notified when a minute may have ended.
    recorded: tokio::sync::Notify,
    dropped: DroppedPackets,
    /// Held while a response is made of the history or the records, which takes some megabytes, and while the records are saved.
    history_reader: tokio::sync::Mutex<()>,
    /// Held by a team while it waits for `history_reader` or makes a report, so that all teams together delay others only once.
    team_reader: tokio::sync::Mutex<()>,
    dns: DnsServer,
    policies: PolicyNames,
    requests: Arc<dyn RequestSource>,
    gateways: Gateways,
    throttling: Option<Throttling>,
    domains: Mutex<Domains>,
    seen: Mutex<SeenRecords>,
    status: AgentStatus,
}

/// What was read of the connections.
#[derive(Default)]
struct Readings {
    edges: EdgeTable,
    sums: WorkloadSums,
    dns: DnsSums,
    /// Names of the Services in the edges, by number.
    services: HashMap<u32, Arc<ServiceName>>,
    last: Option<Clocks>,
    /// Why the last reading lacks the traffic of open connections.
    problem: Option<anyhow::Error>,
}

/// Reads the clock, and that of the eBPF programs.
fn read_clocks() -> anyhow::Result<Clocks> {
    let monotonic = clock_gettime(ClockId::CLOCK_MONOTONIC).context("cannot read the clock")?;
    Ok(Clocks { now: Timestamp::now(), monotonic: monotonic.into() })
}

/// The name of a Service, which the dataplane has as `namespace/name`.
fn service_name(source: &dyn ConnectionSource, id: u32) -> Option<ServiceName> {
    let text = source.service_name(id)?;
    let (namespace, name) = text.split_once('/')?;
    Some(ServiceName { namespace: namespace.to_owned(), name: name.to_owned() })
}

impl Traffic {
    /// Reads connections from now on.
    pub fn start(
        settings: Settings,
        dataplane: &Arc<Dataplane>,
        informers: Informers,
        status: AgentStatus,
    ) -> Self {
        let shared = Arc::new(Shared::new(settings, dataplane.clone(), status));
        tasks::spawn(shared.clone().follow(informers));
        tasks::spawn(shared.clone().publish());
        tasks::spawn(shared.clone().save_regularly());
        Traffic(shared)
    }

    /// Serves captures, which get the dropped packets from here.
    #[must_use]
    pub fn captures(&self, dataplane: &Arc<Dataplane>) -> Captures {
        Captures::new(dataplane.clone(), self.0.dropped.clone())
    }

    /// Writes the traffic of the present minute, unless that takes long.
    pub async fn before_exit(&self) {
        let save = async {
            self.0.keep_failed_queries().await;
            self.0.keep_figures(Duration::ZERO).await?;
            self.0.save(true).await
        };
        if let Ok(Err(error)) = tokio::time::timeout(LAST_SAVE, save).await {
            tracing::debug!("{error:#}");
        }
    }

    /// Metrics by workload. Blocks for some milliseconds.
    pub fn metrics(&self) -> Exposition {
        let lists = self.0.read(MIN_INTERVAL, |readings| (readings.sums.list(), readings.dns.list()));
        // The regular readings report a failure.
        lists.map(|(traffic, dns)| workload_metrics(&traffic).and(dns_metrics(&dns))).unwrap_or_default()
    }

    /// Events from now on, as lines of JSON.
    ///
    /// # Errors
    /// When there are too many listeners, or the last streams have failed.
    pub fn listen(&self) -> Result<impl futures::Stream<Item = Bytes> + Send + use<>, String> {
        self.0.flows.listen(None)
    }
}

impl Shared {
    fn new(settings: Settings, source: Arc<dyn ConnectionSource>, status: AgentStatus) -> Self {
        let Settings { node, pods, dns, policies, requests, data_dir, gateways, throttling } = settings;
        let mut domains = Domains::default();
        let seen = SeenRecords::open(&data_dir, pods.clone(), &mut domains, Timestamp::now().as_second());
        Shared {
            source,
            names: Mutex::new(Names::new(pods)),
            nodes: Mutex::default(),
            readings: Mutex::default(),
            response: tokio::sync::Mutex::default(),
            flows: Flows::new(node),
            past: Past::new(&data_dir),
            recorded: tokio::sync::Notify::new(),
            dropped: DroppedPackets::default(),
            team_reader: tokio::sync::Mutex::default(),
            history_reader: tokio::sync::Mutex::default(),
            dns: DnsServer { address: dns },
            policies,
            requests,
            gateways,
            throttling,
            domains: Mutex::new(domains),
            seen: Mutex::new(seen),
            status,
        }
    }

    /// Shows what was read, which is at most this old. Blocks for some milliseconds.
    fn read<T>(&self, max_age: Duration, show: impl FnOnce(&Readings) -> T) -> anyhow::Result<T> {
        let readings = &mut *self.readings.lock();
        let readings = readings.as_mut().context("the agent has not received the cluster's pods yet")?;
        let now = read_clocks()?.monotonic;
        if readings.last.is_none_or(|last| now.saturating_sub(last.monotonic) >= max_age) {
            self.refresh(readings).context("cannot read the connections between workloads")?;
        }
        Ok(show(readings))
    }

    /// Writes the addresses of nodes to the maps, if they have changed.
    fn sync_nodes(&self) -> anyhow::Result<()> {
        let mut written = self.nodes.lock();
        let nodes = self.names.lock().node_addresses();
        if written.as_ref() != Some(&nodes) {
            *written = None;
            self.source.sync_nodes(&nodes)?;
            *written = Some(nodes);
        }
        Ok(())
    }

    fn refresh(&self, readings: &mut Readings) -> anyhow::Result<()> {
        self.sync_nodes()?;
        let entries = self.source.edges()?;
        // Afterwards, so that no connection is counted twice when it ends.
        let open = self.source.open_connections(&entries);
        let open = open.context("cannot read the traffic of open connections");
        readings.problem = None;
        let open = open.unwrap_or_else(|error| {
            readings.problem = Some(error);
            Vec::new()
        });
        let clocks = read_clocks()?;
        let now = clocks.monotonic;
        let services: HashSet<u32> = entries.iter().map(|(key, _)| key.service).collect();
        readings.services.retain(|id, _| services.contains(id));
        for id in services.into_iter().filter(|id| *id != 0) {
            if !readings.services.contains_key(&id)
                && let Some(name) = service_name(&*self.source, id)
            {
                readings.services.insert(id, Arc::new(name));
            }
        }
        readings.sums.expire(now);
        readings.edges.update(
            entries,
            &open,
            &self.names.lock(),
            &readings.services,
            &mut readings.sums,
            now,
        );
        readings.last = Some(clocks);
        let idle = readings.edges.idle(now);
        if !idle.is_empty() {
            self.source.forget_edges(&idle)?;
            readings.edges.forget(&idle);
        }
        Ok(())
    }

    /// What an earlier agent has reported already. Reads twice, because a connection that ends between edges and sockets is in neither.
    fn first_readings(&self) -> Readings {
        let mut readings = Readings::default();
        for _ in 0..2 {
            // The regular readings report a failure.
            let _ = self.refresh(&mut readings);
        }
        readings.sums = WorkloadSums::default();
        readings
    }

    /// Reads the connections, and takes over what the DNS server has counted. Then the names of deleted pods are not needed any more. Blocks
    /// for some milliseconds.
    fn read_all(&self, dns: Option<Vec<DnsReport>>, max_age: Duration) -> anyhow::Result<()> {
        let now = self.read(max_age, |readings| readings.last)?.map(|last| last.monotonic);
        let (mut readings, mut names) = (self.readings.lock(), self.names.lock());
        if let (Some(readings), Some(reports)) = (readings.as_mut(), dns) {
            readings.dns.update(reports, &names, now.unwrap_or_default());
        }
        names.forget_deleted();
        self.requests.expire(now.unwrap_or_default());
        let problem = readings.as_mut().and_then(|readings| readings.problem.take());
        problem.map_or(Ok(()), Err)
    }

    /// Takes over the names that pods have used for servers outside the cluster.
    async fn keep_domains(&self) {
        let (answers, handshakes) =
            (self.dns.take_answers().await.unwrap_or_default(), self.requests.take_server_names());
        let mut domains = self.domains.lock();
        domains.add(Origin::Dns, answers);
        domains.add(Origin::Tls, handshakes);
    }

    /// Records the connections that were in use, after their names, and saves the records if that is due.
    async fn keep_seen(self: &Arc<Self>) -> anyhow::Result<()> {
        let (shared, now) = (self.clone(), Timestamp::now().as_second());
        let (edges, omitted) = tokio::task::spawn_blocking(move || {
            let period = shared.seen.lock().period(now);
            shared.read(MIN_INTERVAL, |Readings { edges, last, .. }| {
                (last.map(|last| edges.used(period, last.monotonic)).unwrap_or_default(), edges.omitted())
            })
        })
        .await??;
        self.keep_domains().await;
        let shared = self.clone();
        tokio::task::spawn_blocking(move || {
            shared.seen.lock().record(edges, omitted, &mut shared.domains.lock(), now);
            let save = shared.seen.lock().save();
            save.map_or(Ok(()), |save| save()).inspect_err(|_| shared.seen.lock().mark_unsaved())
        })
        .await?
    }

    /// The connections that were seen until now, as JSON.
    async fn encoded_seen(self: Arc<Self>) -> anyhow::Result<Vec<u8>> {
        let _turn = self.history_reader.lock().await;
        // The regular readings report a failure, and the records say until when they reach.
        let _ = self.keep_seen().await;
        let api_servers = self.names.lock().api_servers();
        let report = SeenTraffic { api_servers, ..self.seen.lock().report() };
        serde_json::to_vec(&report).context("cannot encode the records")
    }

    fn pod_changed(&self, change: &skep_client::Change) {
        self.names.lock().pod_changed(change);
        if let Some(pod) = change.latest() {
            self.seen.lock().pod_changed(pod, change.new.is_none(), Timestamp::now().as_second());
        }
    }

    /// Moves the failed lookups from the DNS server to the history.
    async fn keep_failed_queries(&self) {
        for mut event in self.dns.take_failures().await.unwrap_or_default() {
            self.name_query(&mut event);
            self.past.add(&event);
        }
    }

    /// Follows the names of the cluster, and reads connections at least every 15 seconds once they are known.
    async fn follow(self: Arc<Self>, informers: Informers) {
        let kinds = [&informers.pods, &informers.nodes, &informers.slices, &informers.services];
        let [mut pods, mut nodes, mut slices, mut services] = kinds.map(Informer::subscribe);
        for informer in kinds {
            informer.synced().await;
        }
        while let Ok(change) = pods.try_recv() {
            self.pod_changed(&change);
        }
        let exists = |namespace: &str, name: &str| informers.pods.get(namespace, name).is_some();
        self.seen.lock().end_pods(exists, Timestamp::now().as_second());
        while let Ok(change) = nodes.try_recv() {
            self.names.lock().node_changed(&change);
        }
        while let Ok(change) = slices.try_recv() {
            self.names.lock().slice_changed(&change);
        }
        while let Ok(change) = services.try_recv() {
            self.names.lock().service_changed(&change);
        }
        // At once, because the tunnel and direct server return accept only known nodes. The regular readings report a failure.
        let _ = self.sync_nodes();
        tasks::spawn(self.clone().read_regularly());
        let mut cidrs = self.names.lock().ranges.clone();
        loop {
            tokio::select! {
                Some(change) = pods.recv() => self.pod_changed(&change),
                Some(change) = nodes.recv() => {
                    self.names.lock().node_changed(&change);
                    // Nodes come in batches.
                    while let Ok(change) = nodes.try_recv() {
                        self.names.lock().node_changed(&change);
                    }
                    let _ = self.sync_nodes();
                }
                Some(change) = slices.recv() => self.names.lock().slice_changed(&change),
                Some(change) = services.recv() => self.names.lock().service_changed(&change),
                // A node in an added CIDR may have arrived before the CIDR.
                () = cidrs.changed() => {
                    for node in informers.nodes.list() {
                        self.names.lock().node_changed(&skep_client::Change { old: None, new: Some(node) });
                    }
                    let _ = self.sync_nodes();
                }
            }
        }
    }

    async fn read_regularly(self: Arc<Self>) {
        let _ = tokio::time::timeout(ADOPTION, async {
            while matches!(self.source.knows_namespaces(), Ok(false)) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;
        let shared = self.clone();
        let first = tokio::task::spawn_blocking(move || shared.first_readings()).await;
        *self.readings.lock() = Some(first.unwrap_or_default());
        loop {
            self.keep_failed_queries().await;
            let dns = self.dns.clients().await;
            // First, while deleted pods have names. The next reading reports a failure.
            let _ = self.keep_figures(Duration::ZERO).await;
            self.recorded.notify_one();
            let shared = self.clone();
            let read = tokio::task::spawn_blocking(move || shared.read_all(dns, MIN_INTERVAL)).await;
            let turn = self.history_reader.lock().await;
            let kept = self.keep_seen().await;
            drop(turn);
            let problem =
                read.map_err(anyhow::Error::from).flatten().and(kept).err().map(|error| format!("{error:#}"));
            if let Some(problem) = &problem {
                tracing::debug!("{problem}");
            }
            self.status.set_problems(Subject::Traffic, problem.into_iter().collect());
            // Nobody has asked for it for a while.
            drop(self.response.lock().await.take_if(|(at, _)| at.elapsed() >= PERIOD));
            let passed = Timestamp::now().as_millisecond().unsigned_abs() % PERIOD.as_millis() as u64;
            tokio::time::sleep(
                PERIOD.saturating_sub(Duration::from_millis(passed)) + Duration::from_millis(1),
            )
            .await;
        }
    }

    async fn save(self: &Arc<Self>, is_last: bool) -> anyhow::Result<()> {
        let shared = self.clone();
        tokio::task::spawn_blocking(move || shared.past.save(is_last)).await?
    }

    /// Apart from the readings, which a disk must not delay.
    async fn save_regularly(self: Arc<Self>) {
        loop {
            self.recorded.notified().await;
            let problem = self.save(false).await.err().map(|error| format!("{error:#}"));
            self.status.set_problems(Subject::TrafficHistory, problem.into_iter().collect());
        }
    }

    /// Publishes events until the agent exits.
    async fn publish(self: Arc<Self>) {
        loop {
            let Err(error) = self.publish_events().await;
            tracing::warn!(error = format!("{error:#}"), "cannot follow connections");
            self.flows.fail(format!("{error:#}"));
            tokio::time::sleep(RETRY.0).await;
            let _ = tokio::time::timeout(RETRY.1, self.flows.wanted()).await;
        }
    }

    /// Publishes an event of the DNS server.
    fn publish_query(&self, mut event: FlowEvent) {
        if event.omitted > 0 {
            self.flows.omit(event.omitted);
        } else if self.flows.admits(FlowKind::Query) {
            self.name_query(&mut event);
            self.flows.send(event);
        }
    }

    /// Adds names to an event of the DNS server.
    fn name_query(&self, event: &mut FlowEvent) {
        name(&mut event.client, &self.names.lock());
        event.server = Peer { node: self.flows.node().to_owned(), ..Peer::default() };
    }
}

/// Adds names to a side that has only an address.
fn name(peer: &mut Peer, names: &Names) {
    if let Ok(address) = peer.address.parse() {
        *peer = names.peer(address);
    }
}
