//! Takes pods through their life in a cluster, and observes them.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_images::report::STAYING;
use skep_testing::wait;
use xtask::api::{Api, condition, elements};
use xtask::cluster::Config;
use xtask::layout::Layout;
use xtask::proc::in_parallel;

use super::case::{Case, NOISY};
use super::facts::{self, LISTS, Names, text};
use super::recording::Known;
use super::{Facts, inputs};

/// How many pods are under way at once.
const AT_ONCE: usize = 16;
const PAUSE: Duration = Duration::from_secs(1);
/// A kubelet reports one change in several steps. Its result counts once it has stayed the same for this long.
const QUIET: Duration = Duration::from_secs(3);
/// The time limit for a stage under a kubelet, which needs minutes on a busy machine.
const KUBELET_LIMIT: Duration = Duration::from_secs(180);
/// How long a result has to stay the same if it is not the expected one.
const PATIENCE: Duration = Duration::from_secs(10);
/// The end of the fact about a stage whose time limit has passed.
pub(super) const NOT_REACHED: &str = "was not reached";
/// Reasons of containers that wait without an error.
const STARTING: [&str; 4] = ["", "ContainerCreating", "PodInitializing", "CrashLoopBackOff"];

/// A cluster with one node, which has all that the pods refer to.
pub(super) struct Site<'a> {
    config: &'a Config,
    node: String,
    names: Names,
    /// The version of Kubernetes that the node reports.
    pub(super) version: String,
}

impl<'a> Site<'a> {
    pub(super) fn prepare(config: &'a Config, layout: &Layout, api: &Api) -> Result<Self> {
        inputs::import_images(config, layout)?;
        inputs::create_objects(api)?;
        for namespace in inputs::NAMESPACES {
            let path = format!("/api/v1/namespaces/{namespace}/configmaps/kube-root-ca.crt");
            ensure!(crate::poll(|| api.get(&path).is_ok_and(|found| found.status == 200)), "no {path}");
        }
        let name = config.node("1")?.name.clone();
        let node = api.get(&format!("/api/v1/nodes/{name}"))?.success()?;
        let version = text(&node["status"]["nodeInfo"]["kubeletVersion"]).to_owned();
        Ok(Site { config, node: name, names: Names::read(config, api, &node)?, version })
    }

    /// The facts of all cases. Where they are the `expected` ones, no further change is awaited.
    pub(super) fn run(&self, cases: &[Case], expected: Option<(&Known, &[Facts])>) -> Result<Vec<Facts>> {
        let next = AtomicUsize::new(0);
        let work = |(): &()| {
            // A client keeps only a few connections open.
            let (api, mut done) = (Api::open(&self.config.kubeconfig())?, Vec::new());
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let Some(case) = cases.get(index) else { return Ok(done) };
                let (name, namespace) =
                    (text(&case.pod["metadata"]["name"]), text(&case.pod["metadata"]["namespace"]));
                let expected = expected.map(|(known, all)| (known, &all[index]));
                let namespace = format!("/api/v1/namespaces/{namespace}");
                let path = format!("{namespace}/pods/{name}");
                let mut life = Life {
                    site: self,
                    api: &api,
                    case,
                    name,
                    namespace,
                    path,
                    expected,
                    address: String::new(),
                    facts: Facts::new(),
                };
                life.run().with_context(|| format!("pod {}", case.number))?;
                done.push((index, life.facts));
            }
        };
        let mut all = in_parallel(&[(); AT_ONCE], work)?.concat();
        all.sort();
        Ok(all.into_iter().map(|(_, facts)| facts).collect())
    }
}

/// The stages of a pod's life at which it is observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// It has completed, runs, or cannot start.
    Started,
    /// Its volume has changed, and ephemeral containers have run.
    Debugged,
    /// It was deleted, or has exceeded its deadline.
    Ended,
}

/// One pod in a cluster.
struct Life<'a> {
    site: &'a Site<'a>,
    api: &'a Api,
    case: &'a Case,
    name: &'a str,
    /// The paths of its namespace and of itself in the API.
    namespace: String,
    path: String,
    expected: Option<(&'a Known, &'a Facts)>,
    /// The last address that it had.
    address: String,
    facts: Facts,
}

fn has_ended(pod: &Value) -> bool {
    matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed")
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    LISTS.iter().flat_map(|list| elements(&pod["status"][list]))
}

fn runs(container: &Value) -> bool {
    container["state"]["running"].is_object()
}

fn is_refused(container: &Value) -> bool {
    !STARTING.contains(&text(&container["state"]["waiting"]["reason"]))
}

impl Life<'_> {
    fn run(&mut self) -> Result<()> {
        let (api, case) = (self.api, self.case);
        let config_maps = format!("{}/configmaps", self.namespace);
        if !case.debuggers.is_empty() {
            let data = json!({"changed": "old", "kept": "same", "removed": "soon"});
            api.create(&config_maps, &json!({"metadata": {"name": self.name}, "data": data}))?.success()?;
        }
        let mut pod = case.pod.clone();
        pod["spec"]["nodeName"] = self.site.node.clone().into();
        api.create(&format!("{}/pods", self.namespace), &pod)?.success()?;
        let pod = self.observe(Stage::Started)?;
        if pod["status"]["phase"] == "Running" && !case.debuggers.is_empty() {
            // The labels come first, because the containers wait for the ConfigMap's new key.
            api.merge(&self.path, &json!({"metadata": {"labels": {"empty": null, "new": "label"}}}))?
                .success()?;
            let data = json!({"data": {"changed": "new", "removed": null, "added": "now"}});
            api.merge(&format!("{config_maps}/{}", self.name), &data)?.success()?;
            let debuggers = json!({"spec": {"ephemeralContainers": case.debuggers}});
            api.merge(&format!("{}/ephemeralcontainers", self.path), &debuggers)?.success()?;
            self.observe(Stage::Debugged)?;
        }
        // A kubelet may take two minutes to stop waiting for a volume.
        let lacks_volume = self.facts.iter().any(|fact| fact.contains("FailedMount"));
        if !has_ended(&pod) && !lacks_volume {
            if case.expires {
                api.merge(&self.path, &json!({"spec": {"activeDeadlineSeconds": 1}}))?.success()?;
            } else {
                api.delete(&self.path)?.success()?;
            }
            self.observe(Stage::Ended)?;
        }
        api.delete(&self.path)?.success()?;
        api.merge(&self.path, &json!({"metadata": {"finalizers": null}}))?.success().map(drop)
    }

    /// Waits until the pod has reached a stage, and adds its facts. Returns the pod.
    fn observe(&mut self, stage: Stage) -> Result<Value> {
        let prefix = format!("{stage:?} ");
        let expected = self.expected.map(|(known, all)| {
            (known, all.iter().filter(|fact| fact.starts_with(&prefix)).cloned().collect::<Facts>())
        });
        let (began, mut since, mut last) = (Instant::now(), Instant::now(), (Value::Null, Facts::new()));
        loop {
            sleep(PAUSE);
            let pod = self.api.get(&self.path)?.success()?;
            if let Some(address) = pod["status"]["podIP"].as_str() {
                address.clone_into(&mut self.address);
            }
            let warnings = self.warnings(&pod)?;
            let is_late = began.elapsed() > if expected.is_some() { wait::LIMIT } else { KUBELET_LIMIT };
            if !is_late && !self.has_reached(stage, &pod, &warnings)? {
                last.0 = Value::Null;
                continue;
            }
            let is_quiet = since.elapsed() > if expected.is_some() { PATIENCE } else { QUIET };
            let is_changed = pod["status"] != last.0;
            if !is_changed && !is_quiet && !is_late {
                continue;
            }
            let mut lines = self.describe(stage, &pod)?;
            lines.extend(warnings.into_iter().filter(|_| stage == Stage::Started));
            lines.extend(is_late.then(|| NOT_REACHED.to_owned()));
            let uid = text(&pod["metadata"]["uid"]);
            let fact =
                |line: &String| format!("{prefix}{}", self.site.names.replace(line, uid, &self.address));
            let facts: Facts = lines.iter().map(fact).collect();
            let is_expected =
                expected.as_ref().is_some_and(|(known, expected)| known.mask(&facts) == *expected);
            if is_expected || is_late || (!is_changed && facts == last.1) {
                self.facts.extend(facts);
                return Ok(pod);
            }
            (since, last) = (Instant::now(), (pod["status"].clone(), facts));
        }
    }

    /// The Events that say why a pod gets no sandbox.
    fn warnings(&self, pod: &Value) -> Result<Vec<String>> {
        if pod["status"]["phase"] != "Pending" || condition(pod, "PodReadyToStartContainers") != Some("False")
        {
            return Ok(Vec::new());
        }
        let events = self
            .api
            .list(&format!("{}/events?fieldSelector=involvedObject.name={}", self.namespace, self.name))?;
        let is_lasting = |event: &&Value| {
            // A busy kubelet may need two attempts to read an object.
            ["FailedMount", "FailedCreatePodSandBox"].contains(&text(&event["reason"]))
                && !text(&event["message"]).contains("failed to sync")
        };
        let fact = |event: &Value| format!("event {} {}", text(&event["reason"]), event["message"]);
        Ok(events.iter().filter(is_lasting).map(fact).collect())
    }

    /// Whether nothing more happens to the pod by itself.
    fn has_reached(&self, stage: Stage, pod: &Value, warnings: &[String]) -> Result<bool> {
        let status = &pod["status"];
        if has_ended(pod) {
            // Last of all, a node gives a result to the containers that it might have started.
            let has_result = |container: &Value| container["state"]["terminated"].is_object();
            let begun = match condition(pod, "Initialized") {
                Some("True") => elements(&status[LISTS[1]]).iter().all(has_result),
                _ => has_result(&status[LISTS[0]][0]),
            };
            let has_sandbox = condition(pod, "PodReadyToStartContainers") == Some("True");
            return Ok(begun && !has_sandbox && !containers(pod).any(runs));
        }
        let is_done = |container: &Value| {
            let code = &container["state"]["terminated"]["exitCode"];
            code == 0 || (code.is_number() && pod["spec"]["restartPolicy"] == "Never")
        };
        match stage {
            Stage::Ended => return Ok(false),
            Stage::Debugged => {
                let ended =
                    elements(&status[LISTS[2]]).iter().filter(|one| one["state"]["terminated"].is_object());
                return Ok(ended.count() == self.case.debuggers.len());
            }
            Stage::Started if !warnings.is_empty() => return Ok(true),
            Stage::Started => {}
        }
        let regular = elements(&status[LISTS[1]]);
        let is_blocked = elements(&status[LISTS[0]]).iter().any(is_refused);
        let is_settled = regular.iter().all(|one| runs(one) || is_done(one) || is_refused(one));
        if !is_blocked && (!is_settled || regular.iter().all(is_done)) {
            return Ok(false);
        }
        for container in containers(pod).filter(|container| runs(container)) {
            let (_, log) = self.log(text(&container["name"]), "")?;
            let has = |wanted| String::from_utf8_lossy(&log).lines().any(|line| line == wanted);
            // A kubelet may serve the log of the second instance before its status counts the restart.
            if !has(STAYING) || (has("started") && container["restartCount"] == 0) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the request for a log succeeds, and the log or the error.
    fn log(&self, container: &str, query: &str) -> Result<(bool, Vec<u8>)> {
        let response = self.api.get(&format!("{}/log?container={container}&{query}", self.path))?;
        Ok(match response.status {
            200 => (true, response.body),
            _ => (
                false,
                format!("{:#}", response.success().err().context("a log has no content")?).into_bytes(),
            ),
        })
    }

    fn describe(&self, stage: Stage, pod: &Value) -> Result<Vec<String>> {
        let mut lines = facts::of_status(pod["status"].clone());
        // Only what a stage can have changed.
        let is_debugger =
            |line: &String| self.case.debuggers.iter().any(|one| line.starts_with(text(&one["name"])));
        let logged = match stage {
            Stage::Started => &LISTS[..2],
            Stage::Debugged => {
                lines.retain(|line| {
                    is_debugger(line) || line.starts_with(LISTS[2]) || line.starts_with("pod ")
                });
                &LISTS[2..]
            }
            Stage::Ended => {
                // A kubelet removes the containers of a deleted pod at once, with their logs and former states.
                lines.retain(|line| !matches!(line.split(' ').nth(1), Some("mounts" | "lastState")));
                &[]
            }
        };
        for container in logged.iter().flat_map(|list| elements(&pod["status"][list])) {
            let name = text(&container["name"]);
            let is_noisy = name == NOISY && container["state"]["terminated"].is_object();
            let mut queries = if is_noisy { self.case.queries.clone() } else { vec![String::new()] };
            queries.extend((container["restartCount"] != 0).then(|| "previous=true".to_owned()));
            for query in queries {
                match self.log(name, &query)? {
                    // Some OCI runtimes write their error there.
                    (true, _) if container["state"]["terminated"]["reason"] == "StartError" => {
                        lines.push(format!("{name} log exists"))
                    }
                    (true, log) if !is_noisy && query.is_empty() && !log.is_empty() => {
                        lines.extend(
                            String::from_utf8_lossy(&log).lines().map(|line| format!("{name} {line}")),
                        );
                    }
                    (true, log) => lines.push(format!("{name} log?{query} {}", self.site.names.log(&log))),
                    (false, error) => {
                        lines.push(format!("{name} log?{query} fails: {}", String::from_utf8_lossy(&error)))
                    }
                }
            }
        }
        Ok(lines)
    }
}
