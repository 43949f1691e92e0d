//! What a real agent and its DNS server ask of the server besides leases, statuses and their own pods, and what that costs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use bytes::{Bytes, BytesMut};
use futures::TryStreamExt;
use http::Method;
use serde_json::Value;
use skep_client::compact::{self, Kind, Line};
use skep_client::follow::BACKOFF;
use skep_client::net::{self, LineStream};
use skep_client::{Collection, ListOptions, pod_cidrs};
use skep_object::Status;
use skep_object::well_known::CACHE_TTL;
use tokio::time::sleep;

use super::cluster::{Cluster, Cost, figure};
use super::connection::{self, Connection, Event, Item};
use super::nodes::{Authority, Node, Simulated};
use super::shapes::Shape;
use super::tally::{Wait, p99};

/// The rollouts that are measured without and with agents.
const SHAPES: [Shape; 2] = [Shape::OneService, Shape::RollingUpdate];
/// Duration of the measurement at rest.
const REST: Duration = Duration::from_secs(45);
/// Number of agents that start at the same time.
const STARTING: usize = 50;
/// Intervals in which an agent looks for the kind ClusterNetworkPolicy, and reads the ConfigMaps of its pods.
const SEARCH_PERIOD: Duration = Duration::from_secs(30);
const VOLUME_PERIOD: Duration = Duration::from_secs(45);
/// By how many seconds the annotation [`CACHE_TTL`] of its Node extends the second one at most.
const LONGEST_EXTENSION: u64 = 30;
/// Time within which a node learns that a pod was deleted.
const DELETION_DELAY: Duration = Duration::from_secs(2);

/// What is listed and then watched.
enum Source {
    Compact(Kind),
    /// With a field selector.
    Ordinary(Collection, String),
}

fn named(collection: Collection, name: &str) -> Source {
    Source::Ordinary(collection, format!("metadata.name={name}"))
}

fn pod_ranges() -> Source {
    named(Collection::core("configmaps").within(pod_cidrs::NAMESPACE), pod_cidrs::CONFIG_MAP)
}

/// The watches of an agent in a cluster without network policies and CSI drivers.
fn of_agent(node: &str) -> Vec<Source> {
    let policies = Collection::of("networking.k8s.io", "v1", "networkpolicies");
    let ordinary =
        [named(Collection::core("nodes"), node), Source::Ordinary(policies, String::new()), pod_ranges()];
    Kind::ALL.map(Source::Compact).into_iter().chain(ordinary).collect()
}

/// The watches of a DNS server, which gets Services and endpoints from its agent.
fn of_dns_server() -> Vec<Source> {
    vec![Source::Ordinary(Collection::core("namespaces"), String::new()), pod_ranges()]
}

pub(super) async fn measure(cluster: &mut Cluster, factor: f64) -> Result<()> {
    let mut without = Vec::new();
    for shape in SHAPES {
        without.push(shape.roll_out(cluster, format!("{}-bare", shape.name()), factor).await?);
    }
    start_all(cluster).await?;
    let (tally, nodes) = (cluster.admin.tally.clone(), cluster.nodes.len() as f64);
    let (received, begun) = (tally.lock().received, Instant::now());
    figure("agents: server CPU at rest", cluster.rest(REST).await?, "cores");
    let each = (tally.lock().received - received) as f64 / nodes;
    figure("agents: sent to a node at rest", each / begun.elapsed().as_secs_f64(), "B/s");
    for (shape, without) in SHAPES.into_iter().zip(without) {
        let name = shape.name();
        let with = shape.roll_out(cluster, format!("{name}-agents"), factor).await?;
        let Cost { rate, server, simulator, sent, .. } = with;
        figure(&format!("agents: rate without them, {name}"), without.rate, "pods/s");
        figure(&format!("agents: rate with them, {name}"), rate, "pods/s");
        figure(&format!("agents: rate with / without, {name}"), rate / without.rate, "");
        figure(&format!("agents: server CPU per pod, {name}"), server, "ms");
        figure(&format!("agents: simulator CPU per pod, {name}"), simulator, "ms");
        figure(&format!("agents: sent to a node per pod, {name}"), sent / nodes, "B");
        figure(&format!("agents: sent to a node, {name}"), sent / nodes * rate / 1024.0, "KiB/s");
    }
    let mut tally = tally.lock();
    figure("agents: wait before SIGTERM, p99", p99(&mut tally.removals), "s");
    figure("agents: waits without the reports of all nodes", tally.unconfirmed as f64, "");
    figure("agents: resident memory of the server", cluster.server.resident()?, "MiB");
    figure("agents: requests that failed", tally.failures as f64, "");
    Ok(())
}

async fn start_all(cluster: &mut Cluster) -> Result<()> {
    let Cluster { admin, authority, nodes, .. } = cluster;
    admin.tally.lock().failures = 0;
    let mut streams = 0;
    for nodes in nodes.chunks_mut(STARTING) {
        for node in nodes {
            streams += start(node, authority)?;
        }
        Wait::new("watches of agents", &admin.tally).until(streams, |tally| tally.streams).await?;
    }
    figure("agents: watches of each node", (streams / nodes.len() + 1) as f64, "");
    cluster.quiet().await
}

/// Returns the number of watches that the node now opens.
fn start(node: &mut Node, authority: &Authority) -> Result<usize> {
    let own = node.state.clone();
    let name = &own.machine.name;
    let dns = authority.connect(&format!("skep:dns:{name}"), "skep:dns", &own.connection.tally)?;
    let mut count = 0;
    for (connection, sources) in [(&own.connection, of_agent(name)), (&dns, of_dns_server())] {
        for source in sources {
            let (node_state, connection) = (own.clone(), connection.clone());
            node.spawn(Stream { node: node_state, connection, source, reached: None }.follow());
            count += 1;
        }
    }
    node.spawn(search_policies(own.clone()));
    node.spawn(refresh_volumes(own));
    Ok(count)
}

async fn search_policies(node: Arc<Simulated>) -> Result<()> {
    let path = "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies?limit=500";
    let mut ticks = node.clock.every(SEARCH_PERIOD);
    loop {
        ticks.tick().await;
        node.connection.try_once(Method::GET, path).await;
    }
}

/// Reads the ConfigMap with the CA in each namespace in which the node has a pod.
async fn refresh_volumes(node: Arc<Simulated>) -> Result<()> {
    let own: Value = node.connection.get(&format!("/api/v1/nodes/{}", node.machine.name)).await?;
    let ttl = own["metadata"]["annotations"][CACHE_TTL].as_str().unwrap_or("0").parse::<u64>()?;
    let mut ticks = node.clock.every(VOLUME_PERIOD + Duration::from_secs(ttl.min(LONGEST_EXTENSION)));
    drop(own);
    loop {
        ticks.tick().await;
        let pods: BTreeMap<String, String> = node
            .pods
            .lock()
            .iter()
            .map(|(uid, ((namespace, _), _))| (namespace.clone(), uid.clone()))
            .collect();
        for (namespace, uid) in pods {
            let path = format!("/api/v1/namespaces/{namespace}/configmaps/kube-root-ca.crt");
            // The right to read ends with the node's last pod in a namespace, which may have been deleted meanwhile. Its successor may
            // be on the same node.
            if let Err(status) =
                node.connection.attempt(Method::GET, &path, connection::JSON, Bytes::new()).await
                && !status.is_not_found()
            {
                sleep(DELETION_DELAY).await;
                if node.pods.lock().contains_key(&uid) {
                    node.connection.tally.lock().failed(&path, &status);
                }
            }
        }
    }
}

/// Follows a source without decoding its objects.
struct Stream {
    node: Arc<Simulated>,
    connection: Connection,
    source: Source,
    /// None if the next request is a list.
    reached: Option<u64>,
}

impl Stream {
    async fn follow(mut self) -> Result<()> {
        let (mut delays, tally) = (BACKOFF.delays(), self.connection.tally.clone());
        let mut is_counted = false;
        loop {
            let path = match (&self.source, self.reached) {
                (Source::Compact(kind), None) => kind.list_path(),
                (Source::Compact(kind), Some(revision)) => kind.watch_path(revision, true),
                (Source::Ordinary(collection, fields), None) => {
                    net::list_path(collection, &ListOptions::fields(fields))
                }
                (Source::Ordinary(collection, fields), Some(revision)) => {
                    connection::watch_path(collection, &ListOptions::fields(fields), revision)
                }
            };
            let is_list = self.reached.is_none();
            let response = self.connection.client.send(Method::GET, &path, "", Bytes::new()).await;
            // An older server may refuse some, which an agent then goes on asking for.
            let has_begun = response.as_ref().map_or_else(|status| status.code == 403, |_| !is_list);
            if has_begun && !std::mem::replace(&mut is_counted, true) {
                tally.lock().streams += 1;
            }
            let result = match response {
                Ok(response) if is_list && !is_compact(&response) => {
                    let body = net::collect(response, net::MAX_RESPONSE).await;
                    let list: Item =
                        serde_json::from_slice(&body.map_err(|status| anyhow!("{path}: {status}"))?)?;
                    self.reached = Some(list.metadata.resource_version.parse().context(path)?);
                    continue;
                }
                Ok(response) if is_compact(&response) => {
                    self.read_lines(net::lines(response.into_body())).await
                }
                Ok(response) => self.read_events(net::lines(response.into_body())).await,
                Err(status) => Err(status),
            };
            match result {
                Ok(()) if is_list && self.reached.is_some() => continue,
                Ok(()) => delays.reset(),
                Err(status) => {
                    self.reached = self.reached.filter(|_| !status.is_expired());
                    tally.lock().failed(&path, &status);
                }
            }
            sleep(delays.failed()).await;
        }
    }

    /// Reads a compact answer, and reports revisions as soon as the server asks for them.
    async fn read_lines(&mut self, mut lines: LineStream) -> Result<(), Status> {
        let mut asked = None;
        while let Some(line) = lines.try_next().await? {
            self.connection.tally.lock().received += line.len() + 1;
            match Line::parse(&line) {
                Some(Line::Reached(revision)) => {
                    self.reached = Some(revision);
                    if matches!(self.source, Source::Compact(Kind::Slices)) {
                        self.node.slices.send_replace(revision);
                    }
                }
                Some(Line::Report(revision)) => asked = Some(revision),
                Some(Line::Error(json)) => {
                    return Err(Status::from_value(&serde_json::from_slice(json).unwrap_or_default(), 500));
                }
                Some(_) => continue,
                None => return Err(Status::expired("an invalid line")),
            }
            if let Some(reached) = self.reached
                && asked.take_if(|asked| *asked <= reached).is_some()
            {
                self.connection.try_once(Method::POST, &compact::applied_path(reached)).await;
            }
        }
        Ok(())
    }

    /// Reads an ordinary watch. Only its last event matters.
    async fn read_events(&mut self, mut lines: LineStream) -> Result<(), Status> {
        let mut last = BytesMut::new();
        while let Ok(Some(line)) = lines.try_next().await {
            self.connection.tally.lock().received += line.len() + 1;
            last = line;
        }
        let Ok(Event { object, .. }) = serde_json::from_slice(&last) else { return Ok(()) };
        self.reached = object.metadata.resource_version.parse().ok().or(self.reached);
        if object.code == 410 { Err(Status::expired("the watch has fallen behind")) } else { Ok(()) }
    }
}

fn is_compact<B>(response: &http::Response<B>) -> bool {
    response.headers().get(http::header::CONTENT_TYPE).is_some_and(|kind| kind == compact::CONTENT_TYPE)
}
