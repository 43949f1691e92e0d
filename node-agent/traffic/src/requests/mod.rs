//! Rate, errors and duration of the requests that pods serve, for pods whose annotation, namespace or node asks for it.
//!
//! Two eBPF programs on the cgroup of such a pod report the segments that `counting` decodes, and time the `turns` of other connections.
//! They stay attached while the agent restarts, and what they report meanwhile waits in a buffer. `pods` knows the pods, and `cgroups`
//! finds their cgroups.

mod counting;
mod pods;
mod turns;

use crate::cgroups;
use crate::connections::RequestSource;
use crate::requests::counting::{Interest, Requests, ServerPod};
use nix::time::{ClockId, clock_gettime};
use parking_lot::{Mutex, MutexGuard};
use pods::CountedPods;
use skep_abi::segment::{Hint, part};
use skep_agent_common::collected::in_pages;
use skep_agent_common::optional::is_refusal;
use skep_agent_common::status::{AgentStatus, Subject};
use skep_agent_common::{pods_cgroup, tasks};
use skep_client::{Change, Client, Collection, Informer};
use skep_dataplane::{Dataplane, Observation, Segments, Turns};
use skep_metrics::Exposition;
use skep_reports::{OutsideName, Peer, TrafficReport};
use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::unix::AsyncFd;
use tokio::sync::{Notify, oneshot};
use turns::TurnTable;

/// Maximum time between readings. Many segments cause a reading at once.
const READ_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between searches for cgroups while pods change or lack one, and otherwise. A new pod has one shortly before its first
/// container starts.
const SEARCH_INTERVAL: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(2));
/// Pause after the kernel has refused the programs, or the API server the namespaces.
const RETRY: Duration = Duration::from_secs(30);
/// Maximum number of segments of a reading, more than their buffer has.
const BATCH: usize = 32_768;
/// The same for a reading that takes no longer than other tasks may wait. To wake up another thread would cost nearly as much.
const SHORT_BATCH: usize = 2048;

/// Calls [`Dataplane::segments`] with the eBPF object.
pub type Loader = Box<dyn Fn(&Dataplane) -> anyhow::Result<Segments> + Send + Sync>;

/// Settings of [`RequestMetrics::start`].
pub struct Settings {
    /// The setting `request-metrics`.
    pub is_everywhere: bool,
    /// Loads the programs.
    pub load: Loader,
}

/// The requests that this node's pods serve; clones refer to the same ones.
#[derive(Clone)]
pub struct RequestMetrics(Arc<Shared>);

struct Shared {
    dataplane: Arc<Dataplane>,
    load: Loader,
    state: Mutex<State>,
    /// The cgroups with programs, each with its inode number; `None` while that is not known.
    attached: Mutex<Option<BTreeMap<PathBuf, (Observation, u64)>>>,
    /// Notified when the annotation of a namespace has changed.
    namespaces_changed: Notify,
}

#[derive(Default)]
struct State {
    pods: CountedPods,
    requests: Requests,
    turns: TurnTable,
    /// The pods whose programs are attached, by address.
    counted: BTreeMap<IpAddr, Arc<ServerPod>>,
    /// None while no pod asks for it.
    segments: Option<Segments>,
    /// When and why the programs could not be loaded.
    refusal: Option<(Instant, String)>,
}

/// What the programs are to report of a connection. `has_calls` says whether its pod asks for other protocols than HTTP/1.
fn hint(interest: &Interest, has_calls: bool) -> Hint {
    let part = match interest {
        Interest { is_ignored: true, .. } => part::NOTHING,
        Interest { is_http1: true, needs_all: false, .. } => part::HEADS,
        Interest { is_http1: false, .. } if !has_calls => part::UNDECIDED,
        _ => part::ALL,
    };
    Hint { origin: 0, part: part.into(), skip_until: interest.skip_until.map(Option::unwrap_or_default) }
}

/// The time by the programs' clock.
fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_MONOTONIC).map(Duration::from).unwrap_or_default()
}

impl State {
    /// Counts at most so many segments, and returns whether those were all. Blocks for some milliseconds at most.
    fn read(&mut self, limit: usize) -> skep_dataplane::Result<bool> {
        let Self { pods, requests, segments: Some(segments), .. } = self else { return Ok(true) };
        let (mut address, mut pod) = (None, None);
        let is_all = segments.read(limit, |segment, bytes| {
            if address.replace(segment.ends.pod) != Some(segment.ends.pod) {
                pod = pods.workload(segment.ends.pod.into());
            }
            hint(&requests.read_segment(segment, bytes, pod), pod.is_some_and(|pod| !pod.is_http1_only))
        });
        let (of_http, of_others) = segments.take_lost()?;
        requests.omit(of_http, of_others);
        Ok(is_all)
    }

    /// Takes over the turns that the programs have counted. Blocks for some milliseconds.
    fn read_turns(&mut self, dataplane: &Dataplane) -> skep_dataplane::Result<()> {
        let Self { counted, turns, segments, .. } = self;
        // Without programs of this agent, the maps may be those of another version.
        let found = if segments.is_some() { dataplane.turns()? } else { Turns::default() };
        let idle = turns.update(&found, |pod| Some(&counted.get(&pod)?.workload), now());
        if idle.is_empty() { Ok(()) } else { dataplane.forget_turns(&idle) }
    }
}

impl RequestMetrics {
    /// Counts requests from now on, to those of these pods that ask for it.
    pub fn start(
        settings: Settings,
        dataplane: &Arc<Dataplane>,
        client: &Arc<dyn Client>,
        pods: Informer,
        status: AgentStatus,
    ) -> Self {
        let shared = Arc::new(Shared {
            dataplane: dataplane.clone(),
            load: settings.load,
            state: Mutex::new(State { pods: CountedPods::new(settings.is_everywhere), ..State::default() }),
            attached: Mutex::default(),
            namespaces_changed: Notify::new(),
        });
        let (listed, is_listed) = oneshot::channel();
        tasks::spawn(shared.clone().follow_namespaces(client.clone(), listed));
        tasks::spawn(shared.clone().follow(pods, is_listed, status));
        RequestMetrics(shared)
    }

    /// Metrics by workload and operation. Blocks for some milliseconds.
    pub fn metrics(&self) -> Exposition {
        let state = self.0.read_all();
        state.requests.metrics(now()).and(state.turns.metrics())
    }
}

impl RequestSource for RequestMetrics {
    fn report(&self, now: Duration) -> TrafficReport {
        self.expire(now);
        let state = self.0.read_all();
        let peer = |address: &IpAddr| Peer { address: address.to_string(), ..Peer::default() };
        TrafficReport {
            calls: state.requests.by_client(now),
            operations: state.requests.by_operation(now),
            turns: state.turns.reports(),
            counted: state.counted.keys().map(peer).collect(),
            ..TrafficReport::default()
        }
    }

    fn take_server_names(&self) -> Vec<OutsideName> {
        self.0.state.lock().requests.take_server_names()
    }

    fn expire(&self, now: Duration) {
        let State { pods, requests, .. } = &mut *self.0.state.lock();
        requests.expire(now, |address| pods.workload(address).is_some());
    }
}

/// Waits until the programs wake up the reader of segments, if there is one.
async fn many_segments(wakeups: Option<&AsyncFd<OwnedFd>>) -> Option<()> {
    wakeups?.readable().await.ok().map(|mut ready| ready.clear_ready())
}

impl Shared {
    /// The state with all that the programs have reported and counted until now. Blocks for some milliseconds.
    fn read_all(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if let Err(error) = state.read(BATCH).and_then(|_| state.read_turns(&self.dataplane)) {
            tracing::warn!(%error, "cannot read requests and turns");
        }
        state
    }

    /// Follows the annotations of namespaces. `listed` is dropped when they are known, or the API server refuses them.
    async fn follow_namespaces(self: Arc<Self>, client: Arc<dyn Client>, listed: oneshot::Sender<()>) {
        let (mut follower, mut listed) = (in_pages(&client, Collection::core("namespaces")), Some(listed));
        loop {
            match follower.next_update().await {
                Ok(update) => {
                    let pods = &mut self.state.lock().pods;
                    if pods.namespaces_changed(update) {
                        self.namespaces_changed.notify_one();
                    }
                    listed.take_if(|_| pods.knows_namespaces());
                }
                Err(status) if is_refusal(&status) => {
                    listed = None;
                    tokio::time::sleep(RETRY).await;
                }
                Err(_) => {}
            }
        }
    }

    /// Follows the pods, and reads segments while there are pods that ask for it.
    async fn follow(
        self: Arc<Self>,
        informer: Informer,
        namespaces: oneshot::Receiver<()>,
        status: AgentStatus,
    ) {
        let mut changes = informer.subscribe();
        informer.synced().await;
        // Otherwise the programs of an earlier agent would be detached for a moment.
        let _ = namespaces.await;
        while let Ok(change) = changes.try_recv() {
            self.state.lock().pods.changed(&change);
        }
        let (mut next_read, mut wakeups) = (tokio::time::Instant::now(), None);
        // The time of the last search, and whether it has found all current pods.
        let (mut searched, mut is_settled): (Option<Instant>, _) = (None, false);
        let mut failure: Option<String> = None;
        loop {
            let mistakes = self.state.lock().pods.mistakes();
            status.set_problems(Subject::HttpMetrics, failure.iter().cloned().chain(mistakes).collect());
            let is_needed = self.is_needed();
            tokio::select! {
                change = changes.recv() => {
                    let Some(change) = change else { return };
                    self.state.lock().pods.changed(&change);
                    is_settled = false;
                    continue;
                }
                () = self.namespaces_changed.notified() => {
                    let (all, pods) = (informer.list(), &mut self.state.lock().pods);
                    all.into_iter().for_each(|pod| pods.changed(&Change { old: None, new: Some(pod) }));
                    is_settled = false;
                    continue;
                }
                () = tokio::time::sleep_until(next_read), if is_needed => {}
                Some(()) = many_segments(wakeups.as_ref()) => {}
            }
            next_read = tokio::time::Instant::now() + READ_INTERVAL;
            let interval = if is_settled { SEARCH_INTERVAL.1 } else { SEARCH_INTERVAL.0 };
            let search = searched.is_none_or(|at| at.elapsed() >= interval);
            if !search && matches!(self.state.lock().read(SHORT_BATCH), Ok(true)) {
                // Otherwise a stream of wakeups would keep other tasks from this thread.
                tokio::task::yield_now().await;
                continue;
            }
            let shared = self.clone();
            let work = tokio::task::spawn_blocking(move || shared.work(search)).await;
            let work = work.map_err(anyhow::Error::from).flatten();
            // An attempt to attach the programs says whether that works.
            if search || work.is_err() {
                (searched, is_settled) = (Some(Instant::now()), matches!(work, Ok(true)));
                failure = work.err().map(|error| format!("cannot count requests: {error:#}"));
            }
            wakeups = self.state.lock().segments.as_ref().and_then(|segments| {
                wakeups.or_else(|| segments.as_fd().try_clone_to_owned().and_then(tasks::readable).ok())
            });
        }
    }

    /// Whether there are pods that ask for it, or programs that may have to be detached.
    fn is_needed(&self) -> bool {
        let is_used = |state: &State| !state.pods.is_empty() || state.segments.is_some();
        is_used(&self.state.lock()) || self.attached.lock().as_ref().is_none_or(|all| !all.is_empty())
    }

    /// Reads segments, and with `search` does what [`Self::attach`] does. Blocks for some milliseconds.
    fn work(&self, search: bool) -> anyhow::Result<bool> {
        let attached = if search { self.attach() } else { Ok(false) };
        self.state.lock().read(BATCH)?;
        attached
    }

    /// Attaches the programs to the cgroups of pods that ask for it, and detaches them from all others. Returns whether each pod has a
    /// cgroup.
    fn attach(&self) -> anyhow::Result<bool> {
        let (dataplane, uids) = (&self.dataplane, self.state.lock().pods.uids());
        let loaded = if uids.is_empty() { Ok(()) } else { self.load() };
        let is_used = !uids.is_empty() && loaded.is_ok();
        let all = if is_used { pods_cgroup::find(&dataplane.config().cgroup_root) } else { None };
        let pods = uids.iter().map(|(uid, observation)| (uid.clone(), (&**uid, *observation))).collect();
        let cgroups = all.map(|all| cgroups::of_pods(&all, &pods)).unwrap_or_default();
        let found =
            cgroups.iter().map(|(path, ((_, observation), inode))| (path.clone(), (*observation, *inode)));
        let observed = self.observe(found.collect());
        self.set_counted(&cgroups.values().filter(|_| observed.is_ok()).map(|((uid, _), _)| *uid).collect())?;
        // An earlier agent may have left the programs.
        if !is_used && (self.state.lock().segments.take().is_some() || matches!(observed, Ok(true))) {
            dataplane.remove_segments()?;
            self.state.lock().turns.forget_map();
        }
        observed?;
        loaded.map(|()| cgroups.len() >= uids.len())
    }

    /// Attaches the programs to these cgroups and no others. Returns whether that is a change.
    fn observe(&self, cgroups: BTreeMap<PathBuf, (Observation, u64)>) -> skep_dataplane::Result<bool> {
        let mut attached = self.attached.lock();
        let is_change = attached.take().as_ref() != Some(&cgroups);
        if is_change {
            let each = cgroups.iter().map(|(path, (observation, _))| (path.clone(), *observation));
            self.dataplane.observe(&each.collect())?;
        }
        *attached = Some(cgroups);
        Ok(is_change)
    }

    /// Notes that the pods with these UIDs have programs.
    fn set_counted(&self, uids: &HashSet<&str>) -> anyhow::Result<()> {
        let (dataplane, mut state) = (&self.dataplane, self.state.lock());
        let counted = state.pods.with_uids(uids);
        if counted != state.counted {
            if state.counted.keys().any(|address| !counted.contains_key(address)) {
                // The last turns of a pod still belong to its workload.
                state.read_turns(dataplane)?;
            }
            dataplane.forget_waiting(|pod| counted.get(&pod.into()).is_some_and(|pod| !pod.is_http1_only))?;
            state.counted = counted;
        }
        Ok(())
    }

    /// Loads the programs, unless that is done.
    fn load(&self) -> anyhow::Result<()> {
        match &*self.state.lock() {
            State { segments: Some(_), .. } => return Ok(()),
            State { refusal: Some((at, why)), .. } if at.elapsed() < RETRY => anyhow::bail!("{why}"),
            _ => {}
        }
        let loaded = (self.load)(&self.dataplane);
        let mut state = self.state.lock();
        state.refusal = loaded.as_ref().err().map(|error| (Instant::now(), format!("{error:#}")));
        state.segments = Some(loaded?);
        state.turns.forget_map();
        Ok(state.read_turns(&self.dataplane)?)
    }
}
