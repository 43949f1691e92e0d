//! Computes the tables of network policies after each change, and writes them to the dataplane.

use super::Shared;
use super::resolve::DomainFile;
use super::state::{Interface, State, domain_watch, lookup_limits};
use crate::status::{AgentStatus, Subject};
use futures::FutureExt as _;
use jiff::Timestamp;
use parking_lot::Mutex;
use skep_client::Reference;
use skep_dataplane::{
    AttachedPod, Dataplane, EgressRules, Error, PodAttachment, PolicyRoom, PolicyTables, Result,
};
use skep_policy::{Compiler, LocalPod, Origin, Refused};
use skep_reports::{DomainWatch, LookupLimit, PolicyReport};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Delay after a failure.
const RETRY: Duration = Duration::from_secs(1);
/// Delay if the tables do not fit into the maps, which only other policies or pods change.
const RETRY_FULL: Duration = Duration::from_secs(10);
/// Interval at which the Event of a policy without room is repeated, because Events expire.
const REMINDER: Duration = Duration::from_secs(1800);
/// The pause after an update, as a multiple of its duration: constant changes take a tenth of a processor, urgent ones half a
/// processor.
const PAUSE: u32 = 9;
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The dataplane as policies use it.
pub(super) trait PolicyWriter: Send + Sync + 'static {
    /// See [`Dataplane::list_attached`].
    fn list_attached(&self) -> Result<Vec<AttachedPod>>;
    /// See [`Dataplane::policy_tables`].
    fn policy_tables(&self) -> PolicyTables;
    /// See [`Dataplane::policy_room`].
    fn policy_room(&self) -> PolicyRoom;
    /// See [`Dataplane::sync_policies`].
    fn sync_policies(&self, tables: &PolicyTables, active: bool) -> Result<skep_dataplane::PolicyReport>;
    /// See [`Dataplane::connected_peers`].
    fn connected_peers(&self) -> Result<BTreeSet<IpAddr>>;
    /// See [`Dataplane::sync_egress_rules`].
    fn sync_egress_rules(&self, rules: &EgressRules) -> Result<()>;
    /// See [`Dataplane::has_egress_rules`].
    fn has_egress_rules(&self) -> bool;
}

impl PolicyWriter for Dataplane {
    fn list_attached(&self) -> Result<Vec<AttachedPod>> {
        Dataplane::list_attached(self)
    }

    fn policy_tables(&self) -> PolicyTables {
        Dataplane::policy_tables(self)
    }

    fn policy_room(&self) -> PolicyRoom {
        Dataplane::policy_room(self)
    }

    fn sync_policies(&self, tables: &PolicyTables, active: bool) -> Result<skep_dataplane::PolicyReport> {
        Dataplane::sync_policies(self, tables, active)
    }

    fn connected_peers(&self) -> Result<BTreeSet<IpAddr>> {
        Dataplane::connected_peers(self)
    }

    fn sync_egress_rules(&self, rules: &EgressRules) -> Result<()> {
        Dataplane::sync_egress_rules(self, rules)
    }

    fn has_egress_rules(&self) -> bool {
        Dataplane::has_egress_rules(self)
    }
}

/// The pods whose policies are in force.
#[derive(Debug, Default)]
pub(super) struct Enforced {
    /// The interfaces are those after this number of changes.
    pub(super) interface_changes: u64,
    /// Interfaces that may stay closed, because the API objects of their pods or namespaces are not known.
    pub(super) unknown: BTreeSet<u32>,
    /// The addresses of DNS names are those after this number of changes.
    pub(super) domain_changes: u64,
    /// The names that the pods of these interfaces may look up, which the DNS server may not know yet.
    pub(super) limits: BTreeMap<u32, LookupLimit>,
    /// Why later changes are not in force.
    pub(super) failure: Option<String>,
}

/// Result of an update.
struct Outcome {
    enforced: Enforced,
    /// DNS names whose addresses are needed.
    watch: DomainWatch,
    policies: usize,
    isolated: usize,
    writes: usize,
    problems: Vec<String>,
    refused: Vec<Refused>,
    /// When the refused policies have to be looked at again.
    again_after: Option<Duration>,
    /// Why the tables are not complete in the dataplane.
    too_large: Option<Error>,
}

/// Computes and writes tables, on a blocking thread.
struct Enforcer {
    dataplane: Arc<dyn PolicyWriter>,
    compiler: Compiler,
    /// The attached interfaces, and the number of changes of interfaces before they were listed.
    attached: Option<(u64, Vec<PodAttachment>)>,
    interfaces: Vec<Interface>,
    domain_file: DomainFile,
    /// Number of changes of addresses of DNS names that are in the file.
    saved_changes: u64,
    /// Whether the dataplane enforces the last tables, and the number of changes of interfaces at that time; none after a failure.
    written: Option<(bool, u64)>,
    /// Until when refused policies are not tried again, so that they take little time from the updates for others.
    refusals_until: Duration,
}

impl Enforcer {
    fn new(dataplane: Arc<dyn PolicyWriter>, domain_file: DomainFile) -> Self {
        let compiler = Compiler::new(dataplane.policy_room());
        Self {
            dataplane,
            compiler,
            attached: None,
            interfaces: Vec::new(),
            domain_file,
            saved_changes: 0,
            written: None,
            refusals_until: Duration::ZERO,
        }
    }

    /// The attached interfaces after this number of changes. To list them takes several system calls for each.
    fn attached(&mut self, interface_changes: u64) -> Result<Vec<PodAttachment>> {
        if let Some((changes, attached)) = &self.attached
            && *changes == interface_changes
        {
            return Ok(attached.clone());
        }
        let attached = self.dataplane.list_attached()?.into_iter().map(|attached| attached.pod);
        let attached: Vec<PodAttachment> = attached.collect();
        self.attached = Some((interface_changes, attached.clone()));
        Ok(attached)
    }

    /// Brings the dataplane up to date. Does nothing and returns `None` while something is not known that policies refer to. `now` is the
    /// time since the start of the agent.
    fn update(&mut self, state: &Mutex<State>, now: Duration) -> Result<Option<Outcome>> {
        // Read first: later changes cause another update.
        let interface_changes = state.lock().interface_changes;
        let attached = self.attached(interface_changes)?;
        let (cluster, egress, policies, domain_changes, unsaved) = {
            let mut state = state.lock();
            state.set_attached(&attached);
            if state.missing().is_some() {
                return Ok(None);
            }
            self.interfaces = state.interfaces(attached, &self.interfaces);
            let changes = state.domains.changes;
            let unsaved = (changes != self.saved_changes).then(|| state.domains.saved(now));
            (state.cluster(&self.interfaces), state.egress(), state.policy_count(), changes, unsaved)
        };
        // First, because the next agent removes addresses from the maps that it does not know.
        let failure = unsaved.and_then(|domains| self.domain_file.save(&domains).err());
        if failure.is_none() {
            self.saved_changes = domain_changes;
        }
        // New pods stay closed until the tables are written, so their first packet has its address.
        let (egress_rules, egress_problems) = egress.rules(&cluster);
        self.dataplane.sync_egress_rules(&egress_rules)?;
        let is_active = policies > 0;
        if self.written.is_none() {
            self.compiler.resume(self.dataplane.policy_tables());
        }
        let began = Instant::now();
        let mut update = self.compiler.update_with(&cluster, now < self.refusals_until);
        if !update.is_provisional {
            self.refusals_until = now + began.elapsed() * (1 + PAUSE);
        }
        state.lock().of_pods = update.policies;
        update.problems.extend(failure.into_iter().chain(egress_problems).chain(state.lock().invalid()));
        let written = Some((is_active, interface_changes));
        let mut steps = update.steps;
        if steps.is_empty() && self.written != written {
            steps.push(self.compiler.tables().clone());
        }
        self.written = None;
        let (mut result, mut writes) = (Ok(()), 0);
        for tables in steps {
            result = self.dataplane.sync_policies(&tables, is_active).map(|report| writes += report.writes);
            if result.is_err() {
                // The next attempt goes on from what the maps have.
                break;
            }
        }
        let too_large = match result {
            Ok(()) => {
                self.written = written;
                None
            }
            // What fits is in force. After other errors, rules of some pods may be missing.
            Err(error @ Error::PoliciesTooLarge { .. }) => Some(error),
            Err(error) => return Err(error),
        };
        if !is_active {
            let mut state = state.lock();
            state.is_open = too_large.is_none() && state.policy_count() == 0;
        }
        let is_known = |pod: &LocalPod| {
            pod.pod.as_ref().is_some_and(|pod| cluster.namespaces.contains_key(&pod.namespace))
        };
        let unknown = cluster.local.iter().filter(|pod| is_active && !is_known(pod));
        let unknown = unknown.map(|pod| pod.ifindex).collect();
        let watch = domain_watch(&update.domains, &self.interfaces);
        let limits = lookup_limits(&update.domains, &self.interfaces);
        let domains = &mut state.lock().domains;
        domains.owners = update.domains.patterns;
        update.refused.extend(domains.displaced());
        Ok(Some(Outcome {
            enforced: Enforced { interface_changes, unknown, domain_changes, limits, failure: None },
            watch,
            policies,
            isolated: if is_active { update.isolated } else { 0 },
            writes,
            problems: update.problems,
            again_after: if update.is_provisional {
                Some(self.refusals_until - now)
            } else {
                (!update.refused.is_empty()).then_some(REMINDER)
            },
            refused: update.refused,
            too_large,
        }))
    }
}

/// One limit for all clients with the same names.
fn joined<'a>(limits: impl Iterator<Item = &'a LookupLimit>) -> Vec<LookupLimit> {
    let mut clients: BTreeMap<_, BTreeSet<IpAddr>> = BTreeMap::new();
    limits.for_each(|limit| clients.entry(&limit.patterns).or_default().extend(&limit.clients));
    clients
        .into_iter()
        .map(|(patterns, clients)| LookupLimit { clients, patterns: patterns.clone() })
        .collect()
}

fn reference(policy: &Origin) -> Reference {
    Reference {
        api_version: policy.api_version.to_string(),
        kind: policy.kind.to_owned(),
        namespace: policy.namespace.to_string(),
        name: policy.name.to_string(),
        uid: policy.uid.to_string(),
        ..Reference::default()
    }
}

impl Shared {
    /// Updates the dataplane after changes: at once after a single one, and together if they come quickly. Runs until the agent exits.
    pub(super) async fn enforce(
        self: Arc<Self>,
        dataplane: Arc<dyn PolicyWriter>,
        domain_file: DomainFile,
        status: AgentStatus,
    ) {
        let mut enforcer = Enforcer::new(dataplane.clone(), domain_file.clone());
        let (mut found, mut reported) = (Vec::new(), BTreeSet::new());
        let mut announced = BTreeMap::new();
        let (mut retry, mut last_change) = (None, None);
        loop {
            match retry.take() {
                Some(delay) => drop(tokio::time::timeout(delay, self.changed.notified()).await),
                None => self.changed.notified().await,
            }
            // This update includes the urgent changes so far, so they must not shorten the pause after it.
            let _ = self.urgent.notified().now_or_never();
            let began = Instant::now();
            let (mut work, shared) = (enforcer, self.clone());
            let update = move || {
                let result = work.update(&shared.state, shared.began.elapsed());
                (work, result)
            };
            let result = match tokio::task::spawn_blocking(update).await {
                Ok((same, result)) => {
                    enforcer = same;
                    result.map_err(|error| error.to_string())
                }
                // After a panic, everything is computed anew.
                Err(_) => {
                    enforcer = Enforcer::new(dataplane.clone(), domain_file.clone());
                    Err("an internal error; the agent's log has the cause".to_owned())
                }
            };
            let took = began.elapsed();
            self.publish_needs(&self.state.lock());
            let mut problems = self.state.lock().refusals();
            match result {
                Ok(None) => {}
                Ok(Some(outcome)) => {
                    if outcome.writes > 0 {
                        last_change = Some(Timestamp::now().to_string());
                    }
                    let report = PolicyReport {
                        enforced: true,
                        policies: outcome.policies,
                        isolated_pods: outcome.isolated,
                        last_change: last_change.clone(),
                    };
                    status.policies_synced(report, took);
                    self.announce(&outcome.refused, &mut announced);
                    retry = outcome.again_after;
                    found = outcome.refused.into_iter().map(|refused| refused.message).collect();
                    found.extend(outcome.problems);
                    if let Some(error) = outcome.too_large {
                        found.push(error.to_string());
                        retry = Some(RETRY_FULL);
                    }
                    let limits = Some(joined(outcome.enforced.limits.values()));
                    self.limits.send_if_modified(|known| std::mem::replace(known, limits) != *known);
                    self.enforced.send_replace(outcome.enforced);
                    self.watch_domains(outcome.watch);
                }
                Err(error) => {
                    let problem = format!("cannot apply changes of network policies: {error}");
                    self.enforced.send_modify(|enforced| enforced.failure = Some(problem.clone()));
                    problems.push(problem);
                    retry = Some(RETRY);
                }
            }
            problems.extend(found.iter().cloned());
            for problem in problems.iter().filter(|problem| !reported.contains(*problem)) {
                tracing::warn!("{problem}");
            }
            status.set_problems(Subject::Policies, problems.clone());
            reported = problems.into_iter().collect();
            self.pause_after(took).await;
        }
    }

    /// Records an Event for each policy without room. `announced` has the time of the last one with each message.
    fn announce(&self, refused: &[Refused], announced: &mut BTreeMap<String, Instant>) {
        let before = std::mem::take(announced);
        for Refused { policy, message } in refused {
            let last = before.get(message).copied().filter(|at| at.elapsed() < REMINDER);
            if let Some(events) = self.events.as_ref().filter(|_| last.is_none()) {
                events.warning(&reference(policy), "PolicyTooLarge", message.clone());
            }
            announced.insert(message.clone(), last.unwrap_or_else(Instant::now));
        }
    }

    /// Waits before the next update, less if there are urgent changes. `took` is the duration of the last one.
    pub(super) async fn pause_after(&self, took: Duration) {
        let pause = (took * PAUSE).min(MAX_PAUSE);
        tokio::time::sleep(pause.min(took)).await;
        let _ = tokio::time::timeout(pause.saturating_sub(took), self.urgent.notified()).await;
    }
}
