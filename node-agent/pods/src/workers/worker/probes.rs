//! Probe tasks of a pod's containers.

use super::{Message, Worker};
use crate::workers::context::Context;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use skep_pods_host::clock::steady;
use skep_pods_lifecycle::pod::observed::{Container as ObservedContainer, Outcome, State, stamp};
use skep_pods_lifecycle::pod::probe::{self, Counter, Due, Kind, Timing};
use skep_pods_lifecycle::pod::sandbox::PodId;
use skep_pods_lifecycle::pod::{spec, status};
use skep_pods_runtime::prober::{self, Handler};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

/// How far a container is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stage {
    /// Whether its startup probe has succeeded, or there is none.
    started: bool,
    /// Whether its pod ends.
    terminating: bool,
}

/// Probe tasks of one container; aborted when dropped.
pub(super) struct ProbeTask {
    stage: watch::Sender<Stage>,
    handles: Vec<AbortHandle>,
}

impl Drop for ProbeTask {
    fn drop(&mut self) {
        for h in &self.handles {
            h.abort();
        }
    }
}

impl Worker {
    /// Starts probe tasks for running containers, after their post-start hooks, and stops the others.
    pub(super) fn probe(&mut self) {
        let Some(pod_spec) = self.pod.spec.clone() else { return };
        // However the pod ends: deleted, evicted, at its deadline, or with the machine.
        let terminating = self.view(steady()).is_terminating();
        let is_alive =
            |c: &&ObservedContainer| c.state == State::Running && !self.state.runs_post_start_hook(c);
        let alive: Vec<_> = self.observed.containers.iter().filter(is_alive).cloned().collect();
        self.probes.retain(|k, _| alive.iter().any(|c| c.id == *k));
        for observed in alive {
            let Some(c) = spec::find(&pod_spec, &observed.name) else { continue };
            let old = self
                .pod
                .status
                .iter()
                .flat_map(|s| s.container_statuses.iter().chain(&s.init_container_statuses).flatten())
                .find(|o| o.name == c.name);
            let started = status::started(&c, Some(&observed), old, &self.state);
            let stage = Stage { started, terminating };
            if let Some(t) = self.probes.get(&observed.id) {
                t.stage.send_if_modified(|known| std::mem::replace(known, stage) != stage);
                continue;
            }
            let list: Vec<(Kind, Probe)> = [
                (Kind::Readiness, &c.readiness_probe),
                (Kind::Liveness, &c.liveness_probe),
                (Kind::Startup, &c.startup_probe),
            ]
            .into_iter()
            .filter_map(|(k, p)| p.clone().map(|p| (k, p)))
            .collect();
            if list.is_empty() || terminating && list.iter().all(|(k, _)| *k != Kind::Readiness) {
                continue;
            }
            let mut task = ProbeTask { stage: watch::Sender::new(stage), handles: Vec::new() };
            let agent_is_new = self.cx.began.elapsed() < Duration::from_secs(10);
            for (kind, probe) in list {
                let runner = ProbeRunner {
                    cx: self.cx.clone(),
                    pod: self.pod.clone(),
                    container: c.clone(),
                    id: observed.id.clone(),
                    began: stamp(observed.started_at).map(|time| self.state.steady(time)).unwrap_or_default(),
                    ip: self.ips().first().cloned().unwrap_or_default(),
                    kind,
                    stage: task.stage.subscribe(),
                    tx: self.tx.clone(),
                    adopted: agent_is_new && self.state.adopted.contains(&observed.id),
                };
                task.handles.push(tokio::spawn(runner.run(probe)).abort_handle());
            }
            self.probes.insert(observed.id.clone(), task);
        }
    }
}

/// Task of one probe.
struct ProbeRunner {
    cx: Context,
    pod: Arc<Pod>,
    container: Container,
    id: String,
    began: Timestamp,
    ip: String,
    kind: Kind,
    stage: watch::Receiver<Stage>,
    tx: mpsc::UnboundedSender<Message>,
    adopted: bool,
}

/// Waits until a probe may be due: for this time, or until the container is at another stage than last read. Returns false if the
/// container is gone.
async fn wait(stage: &mut watch::Receiver<Stage>, limit: Duration) -> bool {
    !matches!(tokio::time::timeout(limit, stage.changed()).await, Ok(Err(_)))
}

impl ProbeRunner {
    async fn run(mut self, probe: Probe) {
        let t = Timing::of(&probe);
        let period = Duration::try_from(t.period).unwrap_or(Duration::from_secs(10));
        if self.adopted {
            // After a restart of the agent, spread the probes of all containers over time.
            let nanos = Timestamp::now().as_nanosecond().unsigned_abs();
            let part = (nanos % 1000) as u32;
            tokio::time::sleep(period.min(Duration::from_secs(10)) * part / 1000).await;
        }
        let (mut count, mut reported) = (Counter::default(), None);
        loop {
            let now = steady();
            let Stage { started, terminating } = *self.stage.borrow_and_update();
            match count.due(self.kind, &t, started, terminating, self.began, now) {
                Due::Never => return,
                Due::NotYet => {
                    let ready_at = self.began + t.initial_delay;
                    let pause = Duration::try_from(ready_at.duration_since(now))
                        .ok()
                        .filter(|d| !d.is_zero())
                        .unwrap_or(period);
                    if !wait(&mut self.stage, pause).await {
                        return;
                    }
                }
                Due::Now => {
                    let began = tokio::time::Instant::now();
                    // The same result again would only make the worker compute the same plan.
                    if let Some(outcome) = self.execute(&probe, &t, &mut count).await
                        && reported.replace(outcome) != Some(outcome)
                    {
                        let _ = self.tx.send(Message::Probed(self.id.clone(), self.kind, outcome));
                    }
                    tokio::time::sleep_until(began + period).await;
                }
            }
        }
    }

    /// Runs the probe once; returns its result if a threshold was reached.
    async fn execute(&self, p: &Probe, t: &Timing, count: &mut Counter) -> Option<Outcome> {
        let words = p.exec.as_ref().and_then(|e| e.command.as_deref()).unwrap_or_default();
        let command = match probe::command(words, &self.container) {
            Ok(command) => command,
            Err(error) => {
                let (reason, message) = probe::event(self.kind, Outcome::Failure, true, &error.to_string())?;
                self.cx.api.warning(&self.pod, Some(&self.container.name), reason, message);
                return None;
            }
        };
        let h = if p.exec.is_some() {
            Handler::Exec(&command)
        } else if let Some(a) = &p.http_get {
            Handler::Http(a)
        } else if let Some(s) = &p.tcp_socket {
            Handler::Tcp(&s.port, s.host.as_deref())
        } else {
            let g = p.grpc.as_ref()?;
            Handler::Grpc(g.port, g.service.as_deref().unwrap_or(""))
        };
        let timeout = Duration::try_from(t.timeout).unwrap_or(Duration::from_secs(1));
        let age = steady().duration_since(self.began);
        let a = prober::probe(&self.cx.rt, &self.container, &self.id, &self.ip, h, timeout).await;
        if t.ignores(self.kind, a.outcome, age) {
            return None;
        }
        let event = probe::event(self.kind, a.outcome, a.is_unknown, &a.text);
        if let Some((reason, message)) = event {
            self.cx.api.warning(&self.pod, Some(&self.container.name), reason, message);
        }
        if a.is_unknown {
            return None;
        }
        self.cx.probes.count(&self.key(), a.outcome);
        count.count(self.kind, t, a.outcome)
    }

    /// Labels of the probe in metrics.
    fn key(&self) -> prober::Key {
        let PodId { namespace, name: pod, uid } = skep_pods_lifecycle::pod::sandbox::id(&self.pod);
        prober::Key {
            namespace: namespace.to_owned(),
            pod: pod.to_owned(),
            uid: uid.to_owned(),
            container: self.container.name.clone(),
            id: self.id.clone(),
            kind: self.kind,
        }
    }
}

impl Drop for ProbeRunner {
    fn drop(&mut self) {
        self.cx.probes.forget(&self.key());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn start_just_before_the_wait_ends_it() {
        let stage = watch::Sender::new(Stage { started: false, terminating: false });
        let mut probe = stage.subscribe();
        assert!(!probe.borrow_and_update().started);
        stage.send_modify(|stage| stage.started = true);
        // Fails by the timeout of the test runner.
        assert!(wait(&mut probe, Duration::from_secs(3600)).await);
        assert!(probe.borrow_and_update().started);
        drop(stage);
        assert!(!wait(&mut probe, Duration::from_secs(3600)).await);
    }
}
