//! The pod state machine: computes the next actions and the status from the spec, the runtime's state and the
//! time.
//! Source: kubelet `computePodActions`, `computeInitContainerActions`, the pod workers' life cycle.

mod termination;

use super::backoff::Backoff;
use super::observed::{Container as ObservedContainer, ObservedPod, Op, Outcome, State, stamp};
use super::restart_reason::RestartReason;
pub use super::status::View;
use super::status::{self, Waiting};
use super::{resize, restart_all, rules, spec};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, PodSpec, PodStatus};
use skep_object::duration;

/// An action, which runs as a separate task. Its [`Op`] is in flight until the task ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Create volumes and cgroup, then a sandbox.
    MakeSandbox {
        /// Attempt number of the new sandbox.
        attempt: u32,
        /// Whether it replaces an earlier sandbox, for the `SandboxChanged` event.
        changed: bool,
    },
    /// Pull, create and start a container, then run its post-start hook.
    Start {
        /// Name in the pod spec.
        name: String,
        /// Attempt number, which is the restart count.
        attempt: u32,
        /// Id of the sandbox.
        sandbox: String,
    },
    /// Wait until no node sends new connections to the deleted pod.
    AwaitEndpointRemoval {
        /// The longest wait.
        limit: SignedDuration,
    },
    /// Run the pre-stop hook of a sidecar, which is stopped after other containers.
    PreStop {
        /// Id of the container.
        id: String,
        /// Name in the pod spec.
        name: String,
        /// The longest wait for the hook in seconds.
        limit: i64,
    },
    /// Run the pre-stop hook unless it has run, then stop the container.
    Stop {
        /// Id of the container.
        id: String,
        /// Name in the pod spec.
        name: String,
        /// Grace period in seconds.
        grace: i64,
        /// Message of the `Killing` event.
        message: String,
        /// Only shorten the grace period of a stop that is in progress.
        only_shorten_grace: bool,
    },
    /// Apply the allocated resources to running containers and the cgroup.
    Resize,
    /// Stop a sandbox and its network.
    StopSandbox {
        /// Id of the sandbox.
        id: String,
    },
    /// Remove volumes and cgroup of a terminated pod.
    Finish,
    /// Delete the pod object.
    Delete,
    /// Remove exited containers and sandboxes.
    Collect {
        /// Ids of containers.
        containers: Vec<String>,
        /// Ids of sandboxes.
        sandboxes: Vec<String>,
    },
}

/// Result of the state machine.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    /// Actions to start now, in this order.
    pub actions: Vec<Action>,
    /// The status to report.
    pub status: PodStatus,
    /// Time of the next run, if nothing happens before.
    pub wake_at: Option<Timestamp>,
    /// New backoff state by container name.
    pub backoff: Vec<(String, Backoff)>,
    /// Containers in crash backoff, for the `BackOff` event.
    pub backing_off: Vec<String>,
    /// Ids of containers that are stopped in order to restart them, whatever their restart policy is.
    pub restarting: Vec<String>,
    /// Reason and message if the agent has decided that the pod failed.
    pub force_failure: Option<(String, String)>,
    /// Since when nothing is started any more and the containers are stopped, for the grace period.
    pub stopping_since: Option<Timestamp>,
    /// Whether nothing is left of the pod and its object is deleted.
    pub gone: bool,
}

/// Waiting reason of a container in crash backoff.
const CRASH_LOOP: &str = "CrashLoopBackOff";

/// Whether a new sandbox has to be created, and its attempt number.
pub fn sandbox_needed(spec: &PodSpec, observed: &ObservedPod) -> (bool, u32) {
    let Some(newest) = observed.sandboxes.first() else { return (true, 0) };
    let ready = observed.sandboxes.iter().filter(|s| s.ready).count();
    let next = newest.attempt.saturating_add(1);
    if ready > 1 || !newest.ready {
        return (true, next);
    }
    if !rules::host_network(spec) && newest.ips.is_empty() {
        return (true, next);
    }
    (false, newest.attempt)
}

/// Whether the spec has another image than the one from which the container was created.
fn image_has_changed(c: &Container, s: &ObservedContainer) -> bool {
    s.spec_image.as_deref().is_some_and(|image| Some(image) != c.image.as_deref())
}

struct Planner<'a> {
    view: View<'a>,
    spec: &'a PodSpec,
    /// Containers of a running pod that have other resources than they should.
    resizes: Vec<resize::Change>,
    actions: Vec<Action>,
    wait: Waiting,
    wake: Option<Timestamp>,
    backoff: Vec<(String, Backoff)>,
    backing_off: Vec<String>,
    restarting: Vec<String>,
}

/// Computes the plan for one pod.
pub fn plan(view: &View<'_>) -> Plan {
    let Some(spec) = view.pod.spec.as_ref() else {
        return Plan {
            actions: Vec::new(),
            status: PodStatus::default(),
            wake_at: None,
            backoff: Vec::new(),
            backing_off: Vec::new(),
            restarting: Vec::new(),
            force_failure: None,
            stopping_since: None,
            gone: true,
        };
    };
    let mut planner = Planner {
        view: *view,
        spec,
        resizes: Vec::new(),
        actions: Vec::new(),
        wait: Waiting::new(),
        wake: None,
        backoff: Vec::new(),
        backing_off: Vec::new(),
        restarting: Vec::new(),
    };
    let mut force_failure = None;
    let mut terminates = view.is_terminating();
    if !terminates && let Some(at) = planner.deadline() {
        if view.now >= at {
            force_failure = Some((
                "DeadlineExceeded".to_owned(),
                "Pod was active on the node longer than the specified deadline".to_owned(),
            ));
            terminates = true;
        } else {
            planner.wake_by(at);
        }
    }
    let mut gone = false;
    let mut terminal = terminates;
    if terminates {
        gone = planner.terminate();
    } else if planner.run_containers() {
        terminal = true;
        planner.stop_containers();
    }
    planner.keep_reasons();
    let status = status::generate(view, &planner.wait, terminal && !view.observed.any_running());
    Plan {
        actions: planner.actions,
        status,
        wake_at: planner.wake,
        backoff: planner.backoff,
        backing_off: planner.backing_off,
        restarting: planner.restarting,
        force_failure,
        stopping_since: terminal.then(|| view.state.stopping_since.unwrap_or(view.now)),
        gone,
    }
}

impl Planner<'_> {
    fn wake_by(&mut self, at: Timestamp) {
        self.wake = Some(self.wake.map_or(at, |w| w.min(at)));
    }

    fn is_in_flight(&self, op: &Op) -> bool {
        self.view.state.in_flight.contains(op)
    }

    /// Whether an operation can begin: it is not under way, and has not failed just before.
    fn can_begin(&mut self, op: &Op) -> bool {
        let retry_at = self.view.state.retry_at.get(op).copied().filter(|at| self.view.now < *at);
        if let Some(at) = retry_at {
            self.wake_by(at);
        }
        retry_at.is_none() && !self.is_in_flight(op)
    }

    fn deadline(&self) -> Option<Timestamp> {
        let seconds = self.spec.active_deadline_seconds?;
        let start = self.view.pod.status.as_ref()?.start_time.as_ref()?;
        self.view.state.steady(start.0).checked_add(SignedDuration::from_secs(seconds)).ok()
    }

    fn next_attempt(&self, name: &str) -> u32 {
        let observed = self
            .view
            .observed
            .containers
            .iter()
            .filter(|c| c.name == name)
            .map(|c| c.attempt.saturating_add(1))
            .max();
        let reported = self.view.pod.status.as_ref().and_then(|s| {
            s.container_statuses.iter().chain(&s.init_container_statuses).flatten().find(|c| c.name == name)
        });
        // Without an id, the count is already that of the next instance.
        let reported = reported.map(|c| c.restart_count.saturating_add(i32::from(c.container_id.is_some())));
        observed.or_else(|| u32::try_from(reported?).ok()).unwrap_or(0)
    }

    /// Plans a running pod. Returns whether it has completed: nothing runs and nothing will be started.
    fn run_containers(&mut self) -> bool {
        let spec = self.spec;
        // Once every regular container has exited for good, nothing is started any more, including sidecars.
        let has_ended = |c: &Container| {
            self.view.observed.container(&c.name).is_none_or(|s| s.state == State::Exited)
                && !rules::should_start(self.view.pod, spec, c, self.view.observed, self.view.state)
        };
        if spec.containers.iter().all(has_ended) {
            return true;
        }
        let (needed, attempt) = sandbox_needed(spec, self.view.observed);
        if needed {
            return self.replace_sandbox(attempt);
        }
        let Some(sandbox) = self.view.observed.sandboxes.first().map(|s| s.id.clone()) else { return false };
        if self.stop_former() {
            return false;
        }
        self.resizes = resize::changes(spec, self.view.observed, &self.view.state.actuated);
        let mut starts: Vec<String> = Vec::new();
        for e in spec.ephemeral_containers.iter().flatten() {
            let is_lost = rules::lost_exit_code(self.view.pod, &e.name).is_some();
            if self.view.observed.container(&e.name).is_none() && !is_lost {
                starts.push(e.name.clone());
            }
        }
        let (initialized, mut init_starts, failed) = self.plan_init_containers(&sandbox);
        if failed {
            return true;
        }
        let stops_of_sidecars = self.actions.len();
        if initialized {
            let mut keep = 0usize;
            let mut regular = Vec::new();
            for c in &spec.containers {
                match self.view.observed.container(&c.name) {
                    Some(s) if s.state == State::Running => match self.restart_reason(c, s) {
                        None => keep += 1,
                        Some(why) => {
                            let will_restart = rules::container_restart(spec, c) != rules::Restart::Never
                                || why.forces_restart();
                            let mut message = why.message("Container", &c.name);
                            if will_restart {
                                keep += 1;
                                self.restarting.push(s.id.clone());
                                if why != RestartReason::Resize {
                                    message.push_str(", will be restarted");
                                }
                            }
                            self.stop(s, self.container_grace(c, why), message);
                        }
                    },
                    Some(s) if s.state == State::Unknown => {
                        // It may still run, and two instances would share its volumes.
                        keep += 1;
                        self.restarting.push(s.id.clone());
                        let message = "Container is in \"unknown\" state, try killing it before restart";
                        self.stop(s, rules::grace_seconds(self.view.pod), message.into());
                    }
                    _ => {
                        if rules::should_start(self.view.pod, spec, c, self.view.observed, self.view.state) {
                            regular.push(c.name.clone());
                        }
                    }
                }
            }
            if keep == 0 && regular.is_empty() {
                // They end after the containers that may need them.
                self.actions.drain(..stops_of_sidecars);
                return true;
            }
            init_starts.extend(regular);
        }
        starts.extend(init_starts);
        if self.resize() {
            self.start_next(&starts, &sandbox);
        }
        self.collect_garbage();
        false
    }

    /// Stops the containers from before a restart of the whole pod, without a grace period. Returns whether any is left.
    fn stop_former(&mut self) -> bool {
        let observed = self.view.observed;
        let mut is_any_left = false;
        for s in observed.containers.iter().filter(|s| matches!(s.state, State::Running | State::Unknown)) {
            if restart_all::is_former(self.spec, observed, s) {
                is_any_left = true;
                self.stop(s, 0, format!("Container {} is restarted with its pod", s.name));
            }
        }
        is_any_left
    }

    /// Plans a resize. Returns whether containers may be started: not while the pod's cgroup is being resized,
    /// since they may need the additional resources.
    fn resize(&mut self) -> bool {
        if self.is_in_flight(&Op::Resize) {
            return false;
        }
        // Containers that need a restart are stopped first.
        if self.resizes.iter().any(|c| c.restart) {
            return true;
        }
        if self.resizes.is_empty() && !resize::pod_differs(self.spec, &self.view.state.actuated) {
            return true;
        }
        if let Some(at) = self.view.state.resize_retry_at.filter(|at| self.view.now < *at) {
            self.wake_by(at);
            return true;
        }
        self.actions.push(Action::Resize);
        false
    }

    /// Starts containers one at a time, in the order of the spec.
    fn start_next(&mut self, names: &[String], sandbox: &str) {
        let mut is_starting = self.view.state.in_flight.iter().any(|o| matches!(o, Op::Start(_)));
        for name in names {
            if self.is_in_flight(&Op::Start(name.clone())) {
                // The new backoff state applies to the next restart, not to this one.
                continue;
            }
            // The instance before has to end first, and the backoff is computed from its end.
            let may_run = |c: &ObservedContainer| {
                matches!(c.state, State::Running | State::Unknown)
                    || self.is_in_flight(&Op::Stop(c.id.clone()))
            };
            if self.view.observed.container(name).is_some_and(may_run) {
                continue;
            }
            if let Some(e) = self.view.state.start_errors.get(name) {
                self.wait.insert(name.clone(), (e.reason.clone(), e.message.clone()));
                if self.view.now < e.retry_at {
                    self.wake_by(e.retry_at);
                    continue;
                }
            }
            let observed = self.view.observed;
            let ended = observed.containers.iter().find(|c| c.name == *name && c.state == State::Exited);
            // As in the kubelet, a restart of the whole pod is not delayed.
            let ended = ended.filter(|c| !restart_all::is_former(self.spec, observed, c));
            // As in the kubelet, the backoff belongs to the image: once that is corrected, the container starts at once.
            let is_corrected =
                ended.is_some_and(|s| spec::find(self.spec, name).is_some_and(|c| image_has_changed(&c, s)));
            let former = self.view.state.backoff.get(name).filter(|_| !is_corrected);
            if let Some(end) = ended.and_then(|c| stamp(c.finished_at)).map(|end| self.view.state.steady(end))
            {
                if let Some(until) = Backoff::waiting_until(former, end, self.view.now) {
                    let d = former.map(Backoff::delay).unwrap_or_default();
                    self.wait.insert(
                        name.clone(),
                        (
                            CRASH_LOOP.into(),
                            format!(
                                "back-off {} restarting failed container={name} pod={}",
                                duration::format(d),
                                rules::describe(self.view.pod)
                            ),
                        ),
                    );
                    self.backing_off.push(name.clone());
                    self.wake_by(until);
                    continue;
                }
                if !is_starting {
                    let next = Backoff::next(former, end, self.view.now, self.view.longest_backoff);
                    self.backoff.push((name.clone(), next));
                }
            }
            if is_starting {
                continue;
            }
            is_starting = true;
            self.keep_waiting(name);
            self.actions.push(Action::Start {
                name: name.clone(),
                attempt: self.next_attempt(name),
                sandbox: sandbox.to_owned(),
            });
        }
    }

    /// A container in `CrashLoopBackOff` keeps this reason until it runs.
    fn keep_waiting(&mut self, name: &str) {
        let status = self.view.pod.status.iter();
        let mut all =
            status.flat_map(|s| s.container_statuses.iter().chain(&s.init_container_statuses).flatten());
        let state = all.find(|c| c.name == name).and_then(|c| c.state.as_ref());
        let waiting = state.and_then(|s| s.waiting.as_ref());
        if let Some(w) = waiting.filter(|w| w.reason.as_deref() == Some(CRASH_LOOP)) {
            let message = w.message.clone().unwrap_or_default();
            self.wait.insert(name.to_owned(), (CRASH_LOOP.into(), message));
        }
    }

    /// A container that is being started again keeps its reason to wait, or that of the last failure.
    fn keep_reasons(&mut self) {
        let state = self.view.state;
        for op in &state.in_flight {
            if let Op::Start(name) = op {
                self.keep_waiting(name);
            }
        }
        for (name, e) in &state.start_errors {
            self.wait.entry(name.clone()).or_insert_with(|| (e.reason.clone(), e.message.clone()));
        }
    }

    fn replace_sandbox(&mut self, attempt: u32) -> bool {
        let spec = self.spec;
        let observed = self.view.observed;
        let never = rules::pod_restart(spec) == rules::Restart::Never
            && spec.containers.iter().all(|c| rules::container_restart(spec, c) == rules::Restart::Never);
        let is_former = |s: &ObservedContainer| restart_all::is_former(spec, observed, s);
        if never && attempt != 0 && observed.containers.iter().any(|s| !is_former(s)) {
            return true;
        }
        // First stop containers in the unusable sandbox, then the sandbox, then create a new one.
        let mut must_wait = false;
        for c in &observed.containers {
            if matches!(c.state, State::Running | State::Unknown) {
                must_wait = true;
                // It has not completed its work, even if it answers the signal with the exit code 0.
                let mut own = spec.containers.iter().filter(|own| own.name == c.name);
                if own.any(|own| rules::container_restart(spec, own) == rules::Restart::OnFailure) {
                    self.restarting.push(c.id.clone());
                }
                self.stop(c, rules::grace_seconds(self.view.pod), format!("Stopping container {}", c.name));
            }
        }
        if must_wait || self.is_in_flight(&Op::Sandbox) {
            return false;
        }
        for s in observed.sandboxes.iter().filter(|s| s.ready) {
            must_wait = true;
            self.stop_sandbox(&s.id);
        }
        if must_wait {
            return false;
        }
        if let Some(at) = self.view.state.sandbox_retry_at
            && self.view.now < at
        {
            self.wake_by(at);
            return false;
        }
        self.actions.push(Action::MakeSandbox { attempt, changed: !observed.sandboxes.is_empty() });
        false
    }

    /// Why a running container has to be stopped, if so.
    fn restart_reason(&self, c: &Container, s: &ObservedContainer) -> Option<RestartReason> {
        if image_has_changed(c, s) {
            return Some(RestartReason::Image);
        }
        if self.resizes.iter().any(|change| change.id == s.id && change.restart) {
            return Some(RestartReason::Resize);
        }
        let p = self.view.state.probes.get(&s.id)?;
        if p.liveness == Some(Outcome::Failure) {
            return Some(RestartReason::Liveness);
        }
        (p.startup == Some(Outcome::Failure)).then_some(RestartReason::Startup)
    }

    /// Grace period of one container: that of its failed probe, else the pod's.
    fn container_grace(&self, c: &Container, why: RestartReason) -> i64 {
        let own = match why {
            RestartReason::Liveness => c.liveness_probe.as_ref(),
            RestartReason::Startup => c.startup_probe.as_ref(),
            RestartReason::Image | RestartReason::Resize => None,
        };
        own.and_then(|p| p.termination_grace_period_seconds)
            .map_or_else(|| rules::grace_seconds(self.view.pod), |g| g.clamp(0, rules::GRACE_MAX))
    }

    /// Plans init containers. Returns whether all have completed, which to start, and whether one has failed
    /// for good.
    fn plan_init_containers(&mut self, sandbox: &str) -> (bool, Vec<String>, bool) {
        let spec = self.spec;
        let list: Vec<&Container> = spec.init_containers.iter().flatten().collect();
        if list.is_empty() {
            return (true, Vec::new(), false);
        }
        let observed = self.view.observed;
        let here = |name: &str| {
            let own = observed.containers.iter().find(|c| c.name == name && c.sandbox_id == sandbox);
            own.filter(|c| !restart_all::is_former(spec, observed, c))
        };
        let mut done = spec
            .containers
            .iter()
            .any(|c| here(&c.name).is_some_and(|s| matches!(s.state, State::Created | State::Running)));
        // In reverse order. If a later container exists, earlier init containers have completed, and only sidecars may
        // have to be started again.
        let mut later_exists = done;
        let mut starts: Vec<usize> = Vec::new();
        let mut stops: Vec<(ObservedContainer, i64, String)> = Vec::new();
        for (i, c) in list.iter().enumerate().rev() {
            let sidecar = rules::is_sidecar(c);
            let Some(s) = here(&c.name) else {
                if later_exists && sidecar {
                    starts.push(i);
                }
                continue;
            };
            if later_exists && !sidecar {
                continue;
            }
            let last = i + 1 == list.len();
            match s.state {
                State::Created => starts.push(i),
                State::Running if !sidecar => {}
                State::Running => {
                    let old = self
                        .view
                        .pod
                        .status
                        .as_ref()
                        .and_then(|st| st.init_container_statuses.as_ref())
                        .and_then(|l| l.iter().find(|o| o.name == c.name));
                    let why = self.restart_reason(c, s);
                    let has_started = status::started(c, Some(s), old, self.view.state);
                    if has_started {
                        if last {
                            done = true;
                        } else if !later_exists {
                            starts.push(i + 1);
                        }
                    }
                    if let Some(why) = why {
                        starts.push(i);
                        let message = why.message("Init container", &c.name);
                        stops.push((s.clone(), self.container_grace(c, why), message));
                    }
                }
                State::Exited if sidecar => starts.push(i),
                State::Exited if s.exit_code != 0 => {
                    if !rules::restarts_after(spec, c, s.exit_code) {
                        return (false, Vec::new(), true);
                    }
                    starts.push(i);
                }
                State::Exited => {
                    if last {
                        done = true;
                    } else {
                        starts.push(i + 1);
                    }
                }
                State::Unknown => {
                    if !sidecar && rules::container_restart(spec, c) == rules::Restart::Never {
                        return (false, Vec::new(), true);
                    }
                    starts.push(i);
                    stops.push((
                        s.clone(),
                        rules::grace_seconds(self.view.pod),
                        "Init container is in \"unknown\" state, try killing it before restart".into(),
                    ));
                }
            }
            later_exists = true;
        }
        if !later_exists {
            starts.push(0);
        }
        starts.sort_unstable();
        starts.dedup();
        let names = starts.into_iter().filter_map(|i| list.get(i).map(|c| c.name.clone())).collect();
        for (s, grace, why) in stops {
            self.stop(&s, grace, why);
        }
        (done, names, false)
    }

    fn stop(&mut self, s: &ObservedContainer, grace: i64, message: String) {
        let is_planned = |a: &Action| matches!(a, Action::Stop { id, .. } if *id == s.id);
        if self.actions.iter().any(is_planned) || !self.can_begin(&Op::Stop(s.id.clone())) {
            return;
        }
        let message = if message.is_empty() { format!("Stopping container {}", s.name) } else { message };
        self.actions.push(Action::Stop {
            id: s.id.clone(),
            name: s.name.clone(),
            grace,
            message,
            only_shorten_grace: false,
        });
    }

    fn stop_sandbox(&mut self, id: &str) {
        if self.can_begin(&Op::StopSandbox(id.to_owned())) {
            self.actions.push(Action::StopSandbox { id: id.to_owned() });
        }
    }

    /// Removes all containers and sandboxes of a terminated pod. Returns whether none is left.
    fn collect_all(&mut self) -> bool {
        let observed = self.view.observed;
        let containers: Vec<String> = observed.containers.iter().map(|c| c.id.clone()).collect();
        let sandboxes: Vec<String> = observed.sandboxes.iter().map(|s| s.id.clone()).collect();
        if containers.is_empty() && sandboxes.is_empty() {
            return true;
        }
        if self.can_begin(&Op::Collect) {
            self.actions.push(Action::Collect { containers, sandboxes });
        }
        false
    }

    /// Removes exited containers and old sandboxes. The last instance of each container is kept for its logs
    /// and last state.
    fn collect_garbage(&mut self) {
        if !self.can_begin(&Op::Collect) {
            return;
        }
        let mut kept: Vec<(&str, usize)> = Vec::new();
        let mut containers = Vec::new();
        for c in &self.view.observed.containers {
            if c.state != State::Exited {
                continue;
            }
            match kept.iter_mut().find(|(n, _)| *n == c.name) {
                Some((_, n)) if *n >= 1 => containers.push(c.id.clone()),
                Some((_, n)) => *n += 1,
                None => kept.push((&c.name, 1)),
            }
        }
        let mut sandboxes = Vec::new();
        for s in self.view.observed.sandboxes.iter().skip(1) {
            let used = self
                .view
                .observed
                .containers
                .iter()
                .any(|c| c.sandbox_id == s.id && !containers.contains(&c.id));
            if !s.ready && !used {
                sandboxes.push(s.id.clone());
            }
        }
        if !containers.is_empty() || !sandboxes.is_empty() {
            self.actions.push(Action::Collect { containers, sandboxes });
        }
    }
}
