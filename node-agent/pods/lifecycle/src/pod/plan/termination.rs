//! The end of a pod: in which order its containers are stopped, and what follows.
//! Source: kubelet `killContainersWithSyncResult`, `terminationOrdering`.

use super::super::endpoint_removal;
use super::super::observed::{Container as ObservedContainer, Op, State};
use super::super::rules;
use super::{Action, Planner};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Container;

impl Planner<'_> {
    /// Stops running containers: regular ones first, then sidecars in reverse order. Returns whether everything
    /// has stopped.
    pub(super) fn stop_containers(&mut self) -> bool {
        let (spec, observed, state) = (self.spec, self.view.observed, self.view.state);
        let grace = rules::termination_grace(self.view.pod, state);
        let since = state.stopping_since.unwrap_or(self.view.now);
        let elapsed = self.view.now.duration_since(since).as_secs().max(0);
        let left = (grace - elapsed).max(0);
        let sidecars: Vec<&Container> =
            spec.init_containers.iter().flatten().filter(|c| rules::is_sidecar(c)).collect();
        let is_sidecar = |s: &ObservedContainer| sidecars.iter().any(|c| c.name == s.name);
        let is_alive = |s: &&ObservedContainer| matches!(s.state, State::Running | State::Unknown);
        let alive: Vec<&ObservedContainer> = observed.containers.iter().filter(is_alive).collect();
        let any_regular = alive.iter().any(|s| !is_sidecar(s));
        let last_sidecar = sidecars.iter().rev().find(|c| alive.iter().any(|s| s.name == c.name));
        let has_turn = |s: &ObservedContainer| {
            left == 0
                || if any_regular { !is_sidecar(s) } else { last_sidecar.is_some_and(|c| c.name == s.name) }
        };
        for s in &alive {
            let is_stopping = self.is_in_flight(&Op::Stop(s.id.clone()));
            if !has_turn(s) {
                if !is_stopping {
                    self.run_pre_stop(s, left);
                }
            } else if is_stopping {
                if state.stop_grace.is_some_and(|used| grace < used) {
                    self.actions.push(Action::Stop {
                        id: s.id.clone(),
                        name: s.name.clone(),
                        grace: left,
                        message: String::new(),
                        only_shorten_grace: true,
                    });
                }
            } else if left == 0 || !self.is_in_flight(&Op::PreStop(s.id.clone())) {
                self.stop(s, left, String::new());
            }
        }
        if !alive.is_empty() {
            if left > 0
                && let Ok(at) = since.checked_add(SignedDuration::from_secs(grace + 1))
            {
                self.wake_by(at);
            }
            return false;
        }
        // A start in progress may still create a container: wait for it.
        if state.in_flight.iter().any(|o| matches!(o, Op::Start(_) | Op::Sandbox | Op::Stop(_))) {
            return false;
        }
        for s in observed.sandboxes.iter().filter(|s| s.ready) {
            self.stop_sandbox(&s.id);
        }
        !observed.any_sandbox_ready() && !state.in_flight.iter().any(|o| matches!(o, Op::StopSandbox(_)))
    }

    /// Runs the pre-stop hook of a sidecar whose turn has not come. As in the kubelet, the hooks of all containers run
    /// at the same time, and only the signals wait for other containers.
    fn run_pre_stop(&mut self, s: &ObservedContainer, limit: i64) {
        let mut own = self.spec.init_containers.iter().flatten().filter(|c| c.name == s.name);
        let has_hook = own.any(|c| c.lifecycle.as_ref().is_some_and(|l| l.pre_stop.is_some()));
        if has_hook && s.state == State::Running && !self.view.state.pre_stop_hooks.contains(&s.id) {
            self.actions.push(Action::PreStop { id: s.id.clone(), name: s.name.clone(), limit });
        }
    }

    /// Whether the containers of a deleted pod keep running because nodes may still send it new connections.
    fn awaits_endpoint_removal(&mut self) -> bool {
        let Some(deadline) = endpoint_removal::deadline(&self.view) else { return false };
        if !self.is_in_flight(&Op::EndpointRemoval) {
            let limit = deadline.duration_since(self.view.now);
            self.actions.push(Action::AwaitEndpointRemoval { limit });
        }
        self.wake_by(deadline);
        true
    }

    /// Plans the termination of a pod. Returns whether nothing is left.
    pub(super) fn terminate(&mut self) -> bool {
        if self.awaits_endpoint_removal() || !self.stop_containers() {
            return false;
        }
        if !self.view.state.finished {
            if !self.is_in_flight(&Op::Finish) {
                self.actions.push(Action::Finish);
            }
            return false;
        }
        if self.view.state.orphaned {
            return self.collect_all();
        }
        if self.view.pod.metadata.deletion_timestamp.is_some() {
            if !self.is_in_flight(&Op::Finish) {
                self.actions.push(Action::Delete);
            }
            return false;
        }
        // The status of a container that is gone can only be kept, not computed.
        let phase = self.view.pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let state = self.view.state;
        if state.discard && !state.is_unreported && rules::terminal_phase(phase) {
            self.collect_all();
        } else {
            self.collect_garbage();
        }
        false
    }
}
