//! Answers `kubectl skep why` on any server, from the state of the cluster at the time of the request. Nothing is recorded for a decision.

use crate::core::explain::evaluate;
use crate::core::model::Pod;
use crate::{Config, Scheduler, metrics};
use serde_json::Value;
use skep_api::expressions::devices::DeviceCompiler;
use skep_client::Client;
use skep_client::placement::{Placement, Stage};
use skep_object::json::{list, text};
use skep_object::{Object, Status};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long a server that does not schedule keeps the state that it has built for a request.
const KEPT: Duration = Duration::from_secs(60);
/// An evaluation holds up the scheduler. The next one waits for this multiple of its duration.
const PAUSE: u32 = 9;

/// Explains the placement of pods, one at a time.
pub struct Explainer {
    /// `None` if the scheduler is turned off.
    config: Option<Arc<Config>>,
    selectors: Arc<dyn DeviceCompiler>,
    /// A scheduler that follows the cluster, but binds no pod.
    standby: Arc<Mutex<Weak<Scheduler>>>,
}

impl Explainer {
    /// `config` is `None` if the scheduler is turned off.
    pub fn new(config: Option<Arc<Config>>, selectors: Arc<dyn DeviceCompiler>) -> Self {
        Explainer { config, selectors, standby: Arc::default() }
    }

    /// Explains a pod. `client` has the rights of the scheduler; `shows_nodes` says whether the user may list nodes.
    ///
    /// # Errors
    /// If the server is stopping.
    pub async fn explain(
        &self,
        client: Arc<dyn Client>,
        object: Arc<Object>,
        shows_nodes: bool,
    ) -> Result<Placement, Status> {
        let pod = Pod::read(&object, None);
        let mut placement = describe(&pod, &object.value());
        let Some(config) = self.config.clone() else { return Ok(placement) };
        placement.profiles = config.profiles.iter().map(|profile| profile.name.clone()).collect();
        if !config.serves(&pod.scheduler) || matches!(placement.stage, Stage::Ended | Stage::MissingClaims) {
            return Ok(placement);
        }
        let (mut standby, selectors) = (self.standby.clone().lock_owned().await, self.selectors.clone());
        let (answer, answered) = tokio::sync::oneshot::channel();
        // In a task of its own, so that a client that disconnects cannot make the work begin again.
        tokio::spawn(async move {
            let running = metrics::RUNNING.lock().upgrade();
            let scheduler = match running.or_else(|| standby.upgrade()) {
                Some(scheduler) => scheduler,
                None => start_standby(client, config, selectors, &mut standby).await,
            };
            let began = Instant::now();
            let explain = move || answer.send(scheduler.explain(&pod, placement, shows_nodes)).is_ok();
            let _ = tokio::task::spawn_blocking(explain).await;
            tokio::time::sleep(began.elapsed() * PAUSE).await;
        });
        answered.await.map_err(|_| Status::unavailable("the pod was not evaluated; try again"))
    }
}

async fn start_standby(
    client: Arc<dyn Client>,
    config: Arc<Config>,
    selectors: Arc<dyn DeviceCompiler>,
    standby: &mut Weak<Scheduler>,
) -> Arc<Scheduler> {
    let scheduler = Scheduler::new(client, config, selectors).await;
    let (following, kept) = (scheduler.clone(), scheduler.clone());
    let _ = tokio::task::spawn_blocking(move || following.follow()).await;
    *standby = Arc::downgrade(&scheduler);
    tokio::spawn(async move {
        tokio::time::sleep(KEPT).await;
        drop(kept);
    });
    scheduler
}

/// What the pod itself says.
fn describe(pod: &Pod, tree: &Value) -> Placement {
    // A binding has no field manager.
    let sets_node = |manager: &Value| manager.pointer("/fieldsV1/f:spec/f:nodeName").is_some();
    let stage = match pod.node.is_empty() {
        false if list(tree, "/metadata/managedFields").iter().any(sets_node) => Stage::Assigned,
        false => Stage::Bound,
        true if pod.finished || pod.meta.deleting() => Stage::Ended,
        true if pod.gated => Stage::Gated,
        true if !pod.waits_for_node() => Stage::MissingClaims,
        true => Stage::Waiting,
    };
    Placement {
        pod: pod.meta.key(),
        stage,
        node: if pod.node.is_empty() { &pod.nominated } else { &pod.node }.clone(),
        scheduler: pod.scheduler.clone(),
        gates: list(tree, "/spec/schedulingGates")
            .iter()
            .map(|gate| text(gate, "/name").to_owned())
            .collect(),
        ..Placement::default()
    }
}

impl Scheduler {
    /// Adds the evaluation of a pod, which does not count on its own node meanwhile.
    fn explain(&self, pod: &Pod, mut placement: Placement, shows_nodes: bool) -> Placement {
        let mut state = self.state.lock();
        let counted = state.cluster.pod(&pod.meta.uid).cloned();
        if let Some(assumed) = counted.as_ref().filter(|_| pod.node.is_empty()) {
            return Placement { stage: Stage::Preparing, node: assumed.node.clone(), ..placement };
        }
        let Some((prepared, defaults)) = self.prepare(pod, &mut state) else { return placement };
        // The claim for the extended resources of a bound pod would count as that of a failed attempt.
        if !pod.node.is_empty() && prepared.devices.as_ref().is_some_and(|needs| needs.obsolete.is_some()) {
            return placement;
        }
        state.cluster.remove_pod(&pod.meta.uid);
        placement.evaluation = Some(evaluate(&prepared, &state.cluster, &defaults, &pod.node, shows_nodes));
        if let Some(counted) = counted {
            state.cluster.put_pod(counted);
        }
        placement
    }
}
