//! Rate, errors and duration of the HTTP/1 requests that pods serve, for pods whose annotation asks for it.
//!
//! Two eBPF programs on the cgroup of such a pod report the first bytes of requests and responses. They stay attached while the agent
//! restarts, and what they report meanwhile waits in a buffer. `pods` knows the pods, `cgroups` finds their cgroups.

mod cgroups;
mod pods;

use crate::dataplane::DataplaneHandle;
use crate::socket_scope;
use crate::status::{AgentStatus, Subject};
use crate::tasks;
use parking_lot::Mutex;
use pods::CountedPods;
use skep_client::Informer;
use skep_dataplane::HttpMessages;
use skep_observe::{HttpReport, HttpRequests};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::MissedTickBehavior;

/// Interval between readings: the buffer has room for 50,000 messages a second.
const READ_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between searches for cgroups. A new pod has one shortly before its first container starts.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of messages of a reading, more than the buffer has.
const BATCH: usize = 8192;

/// The requests that this node's pods serve; clones refer to the same ones.
#[derive(Clone)]
pub(crate) struct HttpMetrics(Arc<Shared>);

struct Shared {
    dataplane: DataplaneHandle,
    state: Mutex<State>,
    /// The cgroups with programs, each with its inode number; `None` while that is not known.
    attached: Mutex<Option<BTreeMap<PathBuf, u64>>>,
}

#[derive(Default)]
struct State {
    pods: CountedPods,
    requests: HttpRequests,
    /// None before the first pod.
    messages: Option<HttpMessages>,
}

impl State {
    /// Counts what the programs have reported. Blocks for some milliseconds at most.
    fn read(&mut self) -> skep_dataplane::Result<()> {
        let Self { pods, requests, messages: Some(messages) } = self else { return Ok(()) };
        for message in messages.by_ref().take(BATCH) {
            requests.read(&message, |server| pods.workload(server));
        }
        requests.omit(messages.take_omitted()?);
        Ok(())
    }
}

impl HttpMetrics {
    /// Counts requests from now on, to those of these pods that ask for it.
    pub(crate) fn start(dataplane: &DataplaneHandle, pods: Informer, status: AgentStatus) -> Self {
        let dataplane = dataplane.clone();
        let shared = Arc::new(Shared { dataplane, state: Mutex::default(), attached: Mutex::default() });
        tasks::spawn(shared.clone().follow(pods, status));
        HttpMetrics(shared)
    }

    /// Metrics by workload and route. Blocks for some milliseconds at most.
    pub(crate) fn metrics(&self) -> String {
        let mut state = self.0.state.lock();
        if let Err(error) = state.read() {
            // The regular readings report it.
            tracing::debug!(%error, "cannot read HTTP messages");
        }
        state.requests.metrics()
    }

    /// See [`HttpRequests::by_client`].
    pub(crate) fn by_client(&self, now: Duration) -> Vec<HttpReport> {
        self.0.state.lock().requests.by_client(now)
    }
}

impl Shared {
    /// Follows the pods, and reads messages while there are pods that ask for it.
    async fn follow(self: Arc<Self>, informer: Informer, status: AgentStatus) {
        let mut changes = informer.subscribe();
        informer.synced().await;
        while let Ok(change) = changes.try_recv() {
            self.state.lock().pods.changed(&change);
        }
        let mut ticks = tokio::time::interval(READ_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut searched: Option<Instant> = None;
        loop {
            let is_needed = self.is_needed();
            tokio::select! {
                change = changes.recv() => match change {
                    Some(change) => self.state.lock().pods.changed(&change),
                    None => return,
                },
                _ = ticks.tick(), if is_needed => {
                    let search = searched.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL);
                    if search {
                        searched = Some(Instant::now());
                    }
                    let shared = self.clone();
                    let work = tokio::task::spawn_blocking(move || shared.work(search)).await;
                    let problem = work.map_err(anyhow::Error::from).flatten().err();
                    let problem = problem.map(|error| format!("cannot count HTTP requests: {error:#}"));
                    // An attempt to attach the programs says whether that works.
                    if search || problem.is_some() {
                        status.set_problems(Subject::HttpMetrics, problem.into_iter().collect());
                    }
                }
            }
        }
    }

    /// Whether there are pods that ask for it, or programs that may have to be detached.
    fn is_needed(&self) -> bool {
        !self.state.lock().pods.is_empty() || self.attached.lock().as_ref().is_none_or(|all| !all.is_empty())
    }

    /// Reads messages, and with `search` attaches the programs where they belong. Blocks for some milliseconds.
    fn work(&self, search: bool) -> anyhow::Result<()> {
        let attached = if search { self.attach() } else { Ok(()) };
        let mut state = self.state.lock();
        if state.messages.is_none() && !state.pods.is_empty() {
            state.messages = Some(self.dataplane.0.http_messages()?);
        }
        state.read()?;
        attached?;
        Ok(())
    }

    /// Attaches the programs to the cgroups of pods that ask for it, and detaches them from all others.
    fn attach(&self) -> skep_dataplane::Result<()> {
        let uids = self.state.lock().pods.uids();
        let all =
            if uids.is_empty() { None } else { socket_scope::find(&self.dataplane.0.config().cgroup_root) };
        let found = all.map(|all| cgroups::of_pods(&all, &uids)).unwrap_or_default();
        let mut attached = self.attached.lock();
        if attached.as_ref() == Some(&found) {
            return Ok(());
        }
        *attached = None;
        self.dataplane.0.report_http(&found.keys().cloned().collect())?;
        *attached = Some(found);
        Ok(())
    }
}
