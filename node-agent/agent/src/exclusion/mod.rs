//! Stops choosing the backends on machines that this node cannot reach, long before the cluster notices their loss.
//!
//! The programs raise a doubt when traffic to a machine is not answered ([`skep_abi::remote`]). The agent then probes the machine's kernel
//! ([`echo`]), and the [`judge`] decides. No object of the API changes, and no API server is needed.

mod echo;
mod judge;
mod ranges;
mod table;

use crate::capacity::NodeEvents;
use crate::dataplane::DataplaneHandle;
use crate::routes::{self, PodRanges};
use crate::services::Informers;
use crate::status::{AgentStatus, Subject};
use crate::tasks;
use anyhow::Context as _;
use echo::Echo;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use ranges::{Owner, Ranges};
use skep_client::servers;
use skep_dataplane::{Network, Remotes};
use skep_object::well_known::SERVICE_NAME;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;
use table::Table;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

/// Delay after a failure.
const RETRY: Duration = Duration::from_secs(5);
/// Minimum interval between two readings of the doubts, which bounds the CPU time for any number of them.
const PAUSE: Duration = Duration::from_millis(20);
/// Minimum interval between two comparisons of all ranges.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// What Services do with the backends on nodes that cannot be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum UnreachableNodes {
    Exclude,
    Keep,
}

/// The task that excludes machines.
pub(crate) struct Exclusion {
    pub(crate) setting: UnreachableNodes,
    /// Name of this node.
    pub(crate) node: String,
    /// The port of agents and kubelets, which firewalls leave open.
    pub(crate) port: u16,
    pub(crate) informers: Informers,
    /// The pod CIDRs to which this node has routes, once they are known. `None` beside another CNI plugin.
    pub(crate) pods: Option<watch::Receiver<Option<PodRanges>>>,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) status: AgentStatus,
    pub(crate) events: NodeEvents,
    /// Notified when the exclusions have changed.
    pub(crate) changed: Arc<Notify>,
}

impl Exclusion {
    /// Runs until the agent exits.
    pub(crate) async fn run(self) {
        while let Err(error) = self.follow().await {
            let problem = format!("Services may use the backends on unreachable nodes: {error:#}");
            tracing::warn!("{problem}");
            self.status.set_problems(Subject::Exclusions, vec![problem]);
            self.status.set_unreachable(Vec::new());
            sleep(RETRY).await;
        }
    }

    async fn follow(&self) -> anyhow::Result<()> {
        let mut table = Table::open(self.dataplane.0.remotes()?, Remotes::now()?)?;
        if self.setting == UnreachableNodes::Keep {
            return Ok(table.clear()?);
        }
        let echo = Echo::open().context("cannot open a raw socket for probes, which needs CAP_NET_RAW")?;
        let mut doubts = self.dataplane.0.doubts()?;
        let has_answers = tasks::readable(echo.as_fd().try_clone_to_owned()?)?;
        let has_doubts = tasks::readable(doubts.as_fd().try_clone_to_owned()?)?;
        let (mut nodes, mut slices) = (self.informers.nodes.subscribe(), self.informers.slices.subscribe());
        let (mut ranges, mut pods) = (Ranges::new(&self.node), self.pods.clone());
        // The entries of an earlier agent stay until all ranges are known.
        let mut known = std::pin::pin!(self.ranges_known());
        let (mut is_known, mut is_stale) = (false, true);
        let (mut next_sync, mut next_doubts) = (Instant::now(), Instant::now());
        let mut connections = FuturesUnordered::new();
        self.status.set_problems(Subject::Exclusions, Vec::new());
        loop {
            // Before the answers are read, so that none is missing at this time.
            let now = Remotes::now()?;
            echo.answers().into_iter().for_each(|(machine, sent)| table.judge.answered(machine, sent, now));
            doubts.take().into_iter().for_each(|machine| table.judge.doubt(machine, now));
            let probes = table.step(now);
            for probe in &probes {
                echo.send(probe.address, now);
                if probe.connects {
                    let to = (probe.address, self.port);
                    let answers = routes::kernel_answers(to, table.is_host(to.0));
                    connections.push(async move { answers.await.then_some((to.0, now)) });
                }
            }
            self.status.count_probes(probes.len() as u64);
            table.write(now)?.iter().for_each(|(owner, is_excluded)| self.announce(owner, *is_excluded));
            if std::mem::take(&mut table.is_changed) {
                self.status.set_unreachable(table.report());
                self.dataplane.0.exclusions_changed();
                self.changed.notify_one();
            }
            let delay = table.next_step().map(|at| at.saturating_sub(now));
            let doubted = async {
                if Instant::now() < next_doubts {
                    sleep_until(next_doubts).await;
                }
                has_doubts.readable().await
            };
            tokio::select! {
                ready = has_answers.readable() => ready?.clear_ready(),
                Some(answer) = connections.next() => if let Some((machine, sent)) = answer {
                    table.judge.answered(machine, sent, Remotes::now()?);
                },
                ready = doubted => {
                    ready?.clear_ready();
                    next_doubts = Instant::now() + PAUSE;
                }
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
                () = &mut known, if !is_known => is_known = true,
                Some(change) = nodes.recv() => is_stale |= ranges.node_changed(&change),
                Some(change) = slices.recv() => {
                    let service = change.latest().and_then(|slice| slice.meta().labels.get(SERVICE_NAME));
                    is_stale |= service.is_some_and(|name| **name == *"kubernetes");
                    let changed = if pods.is_none() { ranges.slice_changed(&change) } else { Vec::new() };
                    for range in changed.into_iter().filter(|_| is_known).map(Network::host) {
                        if let Some(owner) = ranges.of_endpoint(range.addr, table.probe_of(&range)) {
                            table.set(range, owner, now)?;
                        }
                    }
                }
                Some(Ok(())) = async { Some(pods.as_mut()?.changed().await) } => is_stale = true,
                () = sleep_until(next_sync), if is_known && is_stale && nodes.is_empty() && slices.is_empty() => {
                    ranges.servers = self.servers();
                    ranges.pods = pods.as_ref().and_then(|pods| pods.borrow().clone()).unwrap_or_default();
                    table.set_all(ranges.all(), Remotes::now()?)?;
                    (is_stale, next_sync) = (false, Instant::now() + SYNC_INTERVAL);
                }
            }
        }
    }

    async fn ranges_known(&self) {
        self.informers.nodes.synced().await;
        self.informers.slices.synced().await;
        if let Some(mut pods) = self.pods.clone() {
            // An error means that the agent exits.
            let _ = pods.wait_for(Option::is_some).await;
        }
    }

    fn servers(&self) -> Vec<std::net::IpAddr> {
        let slices = self.informers.slices.labelled("default", SERVICE_NAME, "kubernetes");
        servers::addresses(&slices).iter().map(std::net::SocketAddr::ip).collect()
    }

    fn announce(&self, Owner { probe, name, is_host }: &Owner, is_excluded: bool) {
        let what = match is_host {
            _ if *name == probe.to_string() => format!("the machine at {name}"),
            true => format!("the address of {name}"),
            false => format!("the pods on {name}"),
        };
        if is_excluded {
            tracing::warn!(node = name, %probe, "excluded an unreachable node");
            self.status.count_exclusion();
            let message = format!(
                "cannot reach {what}, so Services use other backends: if that machine runs, check the network, and let it answer pings to {probe}"
            );
            self.events.warn("PeerExcluded", message);
        } else {
            tracing::info!(node = name, %probe, "a node is reachable again");
            self.events.note("PeerReachable", format!("reaches {what} again"));
        }
    }
}
