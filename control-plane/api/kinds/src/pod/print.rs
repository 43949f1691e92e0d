//! The table of `kubectl get pods`.

use crate::columns::{AGE, Field, NAME, TextOr, Timed, Whole, string, text_or};
use serde_json::Value;
use skep_api::Column;
use skep_api::table::human_duration;
use skep_object::validation::At;

pub(super) const COLUMNS: &[Column] = &[
    NAME,
    string("Ready", "The aggregate readiness state of this pod for accepting traffic.", Whole(ready_cell)),
    string(
        "Status",
        "The aggregate status of the containers in this pod.",
        Whole(|pod| summary(pod).reason.into()),
    ),
    string(
        "Restarts",
        "The number of times the containers in this pod have been restarted and when the last container in this \
         pod has restarted.",
        Timed(|pod, now| summary(pod).restarts.text(now).into()),
    ),
    AGE,
    string("IP", "IP address allocated to the pod.", Field("/status/podIPs", ip_cell)).wide(),
    string("Node", "The node on which the pod is scheduled.", TextOr("/spec/nodeName", "<none>")).wide(),
    string(
        "Nominated Node",
        "The node on which the pod waits for preempted pods to terminate.",
        TextOr("/status/nominatedNodeName", "<none>"),
    )
    .wide(),
    string("Readiness Gates", "Fulfilled readiness gates, and their total number.", Whole(gates_cell)).wide(),
];

/// The number of container restarts, and when the last container terminated.
#[derive(Default)]
struct Restarts {
    count: i64,
    last: Option<jiff::Timestamp>,
}

impl Restarts {
    fn add(&mut self, status: &At<'_, '_>) {
        self.count += status.get("restartCount").int().unwrap_or(0);
        let last = status.get("lastState");
        let ended = last.get("terminated");
        let at = ended.get("finishedAt").text().parse::<jiff::Timestamp>().ok();
        self.last = self.last.max(at);
    }

    fn text(&self, now: jiff::Timestamp) -> String {
        match self.last.filter(|_| self.count != 0) {
            Some(at) => {
                let ago = human_duration(now.as_second() - at.as_second());
                format!("{} ({ago} ago)", self.count)
            }
            None => self.count.to_string(),
        }
    }
}

fn ready_cell(pod: &Value) -> Value {
    let root = At::root(pod);
    let spec = root.get("spec");
    let sidecars = spec.get("initContainers").items().filter(is_sidecar).count();
    format!("{}/{}", summary(pod).ready, spec.get("containers").len() + sidecars).into()
}

fn ip_cell(ips: &At<'_, '_>) -> Value {
    text_or(ips.items().next().map_or("", |ip| ip.get("ip").text()), "<none>")
}

/// Reason and message for the row of a finished pod.
pub(super) fn completion(pod: &Value) -> Option<(&'static str, &'static str)> {
    match At::root(pod).get("status").get("phase").text() {
        "Succeeded" => Some(("Succeeded", "The pod has completed successfully.")),
        "Failed" => Some(("Failed", "The pod failed.")),
        _ => None,
    }
}

fn is_sidecar(container: &At<'_, '_>) -> bool {
    container.get("restartPolicy").text() == "Always"
}

fn condition_is_true(status: &At<'_, '_>, kind: &str) -> bool {
    let list = status.get("conditions");
    let condition = list.items().find(|c| c.get("type").text() == kind);
    condition.is_some_and(|c| c.get("status").text() == "True")
}

/// Why a container terminated: the reason, the signal or the exit code.
fn ended_text(ended: &At<'_, '_>) -> String {
    let reason = ended.get("reason").text();
    let signal = ended.get("signal").int().unwrap_or(0);
    match (reason, signal) {
        ("", 0) => format!("ExitCode:{}", ended.get("exitCode").int().unwrap_or(0)),
        ("", signal) => format!("Signal:{signal}"),
        (reason, _) => reason.to_owned(),
    }
}

/// Ready containers, the pod's state, and restarts.
struct Summary {
    ready: usize,
    reason: String,
    restarts: Restarts,
}

fn summary(pod: &Value) -> Summary {
    let root = At::root(pod);
    let (metadata, spec, status) = (root.get("metadata"), root.get("spec"), root.get("status"));
    let phase = status.get("phase").text();
    let own_reason = status.get("reason").text();
    let mut reason = if own_reason.is_empty() { phase } else { own_reason }.to_owned();
    for condition in status.get("conditions").items() {
        if condition.get("type").text() == "PodScheduled"
            && condition.get("reason").text() == "SchedulingGated"
        {
            reason = "SchedulingGated".into();
        }
    }
    let init = spec.get("initContainers");
    let init_by_name = init.by("name");
    let sidecar = |name: &str| init_by_name.get(name).is_some_and(is_sidecar);
    let mut ready = 0;
    let (mut restarts, mut of_sidecars) = (Restarts::default(), Restarts::default());
    let mut initializing = false;
    for (i, container) in status.get("initContainerStatuses").items().enumerate() {
        restarts.add(&container);
        let is_sidecar = sidecar(container.get("name").text());
        if is_sidecar {
            of_sidecars.add(&container);
        }
        let state = container.get("state");
        let (ended, waiting) = (state.get("terminated"), state.get("waiting"));
        if ended.present() && ended.get("exitCode").int().unwrap_or(0) == 0 {
            continue;
        }
        if is_sidecar && container.get("started").is_true() {
            ready += usize::from(container.get("ready").is_true());
            continue;
        }
        let why = waiting.get("reason").text();
        reason = if ended.present() {
            format!("Init:{}", ended_text(&ended))
        } else if !matches!(why, "" | "PodInitializing") {
            format!("Init:{why}")
        } else {
            format!("Init:{i}/{}", init.len())
        };
        initializing = true;
        break;
    }
    if !initializing || condition_is_true(&status, "Initialized") {
        restarts = of_sidecars;
        let (mut running, mut error) = (false, String::new());
        let containers = status.get("containerStatuses");
        let list: Vec<At<'_, '_>> = containers.items().collect();
        for container in list.iter().rev() {
            restarts.add(container);
            let state = container.get("state");
            let (ended, waiting) = (state.get("terminated"), state.get("waiting"));
            let why = waiting.get("reason").text();
            if !why.is_empty() {
                reason = why.to_owned();
            } else if ended.present() {
                reason = ended_text(&ended);
                if ended.get("exitCode").int().unwrap_or(0) != 0 {
                    error.clone_from(&reason);
                }
            } else if container.get("ready").is_true() && state.get("running").present() {
                running = true;
                ready += 1;
            }
        }
        if reason == "Completed" {
            if running && condition_is_true(&status, "Ready") {
                reason = "Running".into();
            } else if !error.is_empty() {
                reason = error;
            } else if running {
                reason = "NotReady".into();
            }
        }
    }
    if metadata.get("deletionTimestamp").present() {
        if own_reason == "NodeLost" {
            reason = "Unknown".into();
        } else if !matches!(phase, "Failed" | "Succeeded") {
            reason = "Terminating".into();
        }
    }
    Summary { ready, reason, restarts }
}

fn gates_cell(pod: &Value) -> Value {
    let root = At::root(pod);
    let (spec, status) = (root.get("spec"), root.get("status"));
    let gates = spec.get("readinessGates");
    if gates.is_empty() {
        return "<none>".into();
    }
    let met = gates.items().filter(|g| condition_is_true(&status, g.get("conditionType").text())).count();
    format!("{met}/{}", gates.len()).into()
}
