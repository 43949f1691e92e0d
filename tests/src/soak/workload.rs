//! The load of a soak, and what has to work after each fault.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};
use xtask::api::{Api, condition};
use xtask::cluster::{lan, servers};
use xtask::gate::databases::POSTGRESQL;
use xtask::kernel;
use xtask::run::{command, text};

use super::MACHINES;
use crate::{TestCluster, objects};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const APPS: &str = "/apis/apps/v1/namespaces/default";
const INGRESS: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
/// Pause of each client between two requests.
const PAUSE: Duration = Duration::from_millis(500);
/// Interval at which a wait prints what does not work yet.
const PROGRESS: Duration = Duration::from_secs(10);
/// Time limit of a command in a pod, in seconds.
const EXEC_LIMIT: &str = "15";

/// An acknowledged write is gone. Waiting does not help.
#[derive(Debug)]
struct Lost(String);

impl std::fmt::Display for Lost {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "acknowledged writes are missing: {}", self.0)
    }
}

impl std::error::Error for Lost {}

/// The numbers of acknowledged writes.
#[derive(Default)]
struct Ledger(Mutex<BTreeSet<u64>>);

impl Ledger {
    fn numbers(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails with [`Lost`] unless `read` returns all that were acknowledged before it was called.
    fn check(&self, of: &str, read: impl FnOnce() -> Result<BTreeSet<u64>>) -> Result<()> {
        let written = self.numbers().clone();
        let found = read().with_context(|| of.to_owned())?;
        let missing: Vec<&u64> = written.difference(&found).collect();
        ensure!(missing.is_empty(), Lost(format!("{missing:?} in {of}")));
        Ok(())
    }
}

/// Clients of the API, of PostgreSQL and of the gateway, and pods that are replaced in each round.
pub(super) struct Workload<'a> {
    cluster: &'a TestCluster,
    servers: Vec<Api>,
    /// The network namespace of the gateway's client.
    outside: PathBuf,
    gateway: SocketAddr,
    last_number: AtomicU64,
    maps: Ledger,
    rows: Ledger,
    /// Requests through the gateway that have failed, and that were answered.
    requests: [AtomicU64; 2],
}

impl<'a> Workload<'a> {
    /// Creates the objects.
    pub(super) fn create(cluster: &'a TestCluster) -> Result<Self> {
        let config = &cluster.config;
        let mut database = objects::stateful_set("postgresql", 1, &[]);
        database["spec"]["template"]["spec"]["containers"][0]["image"] =
            POSTGRESQL.import(&cluster.layout, &cluster.config)?.into();
        // One pod on each node.
        let mut web = objects::deployment("web", 0);
        web["kind"] = "DaemonSet".into();
        web["spec"]["updateStrategy"] = json!({"rollingUpdate": {"maxSurge": "100%", "maxUnavailable": 0}});
        web["spec"].as_object_mut().and_then(|spec| spec.remove("replicas"));
        let backend = json!({"service": {"name": "web", "port": {"name": "http"}}});
        let ingress = json!({"metadata": {"name": "web"}, "spec": {"ingressClassName": "skep", "defaultBackend": backend}});
        for (collection, object) in [
            (&*format!("{APPS}/statefulsets"), database),
            (&*format!("{APPS}/daemonsets"), web),
            ("/api/v1/namespaces/default/services", objects::service("web")),
            (INGRESS, ingress),
            (MAPS, json!({"metadata": {"name": "ballast"}})),
        ] {
            // The servers may still be starting.
            let is_created = || {
                cluster.api.create(collection, &object).is_ok_and(|answer| matches!(answer.status, 201 | 409))
            };
            cluster.wait(collection, is_created)?;
        }
        let mut address = None;
        cluster.wait("the address of the gateway", || {
            let ingress = cluster.read(&format!("{INGRESS}/web"));
            address = ingress["status"]["loadBalancer"]["ingress"][0]["ip"]
                .as_str()
                .and_then(|ip| ip.parse::<IpAddr>().ok());
            address.is_some()
        })?;
        Ok(Workload {
            cluster,
            servers: config
                .all_servers()
                .map(|one| Api::open(&config.server_kubeconfig(&one)))
                .collect::<Result<_>>()?,
            outside: lan::external_client(config)?,
            gateway: (address.context("no address")?, 80).into(),
            last_number: AtomicU64::default(),
            maps: Ledger::default(),
            rows: Ledger::default(),
            requests: Default::default(),
        })
    }

    /// Starts the clients, which run until `stop` is set.
    pub(super) fn spawn<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>, stop: &'scope AtomicBool) {
        let repeat = |pause: Duration, request: Box<dyn Fn() -> Result<()> + Send + 'scope>| {
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    // Requests fail during a fault.
                    let _ = request();
                    thread::sleep(pause);
                }
            });
        };
        for server in &self.servers {
            repeat(PAUSE, Box::new(|| self.write(server)));
        }
        repeat(4 * PAUSE, Box::new(|| self.insert()));
        repeat(PAUSE / 5, Box::new(|| self.ask_gateway()));
    }

    fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Creates an object, and changes a large one, which fills the log.
    fn write(&self, server: &Api) -> Result<()> {
        let number = self.next_number();
        server.create(MAPS, &json!({"metadata": {"name": number.to_string()}}))?.success()?;
        self.maps.numbers().insert(number);
        let data = json!({"data": {"text": format!("{number:08}").repeat(2048)}});
        server.merge(&format!("{MAPS}/ballast"), &data)?.success().map(drop)
    }

    /// Runs a command in a pod. Each call takes the next server.
    fn exec(&self, pod: &str, words: &[&str]) -> Result<String> {
        let config = &self.cluster.config;
        let server = config.server(u8::try_from(self.next_number() % u64::from(MACHINES))? + 1);
        let mut kubectl = command("timeout");
        kubectl.arg(EXEC_LIMIT).arg(&self.cluster.kubectl).args(["exec", pod, "--"]).args(words);
        text(kubectl.env("KUBECONFIG", config.server_kubeconfig(&server)).env("HOME", &config.dir))
    }

    fn sql(&self, statement: &str) -> Result<String> {
        let client = "psql --host=127.0.0.1 --username=postgres --no-psqlrc --quiet --no-align --tuples-only --command";
        self.exec("postgresql-0", &client.split(' ').chain([statement]).collect::<Vec<_>>())
    }

    fn insert(&self) -> Result<()> {
        let number = self.next_number();
        self.sql(&format!(
            "create table if not exists visits (number int); insert into visits values ({number})"
        ))?;
        self.rows.numbers().insert(number);
        Ok(())
    }

    fn ask_gateway(&self) -> Result<()> {
        let get = || skep_images::load::get(self.gateway, "/", Duration::from_secs(3));
        let status = kernel::in_netns(Some(&self.outside), get)?.map(|response| response.status);
        let is_answered = matches!(status, Ok(200));
        self.requests[usize::from(is_answered)].fetch_add(1, Ordering::Relaxed);
        ensure!(is_answered, "the gateway: {status:?}");
        Ok(())
    }

    /// Begins to replace the pods.
    pub(super) fn roll_out(&self, round: u32) -> Result<()> {
        let patch =
            json!({"spec": {"template": {"metadata": {"annotations": {"round": round.to_string()}}}}});
        let path = format!("{APPS}/daemonsets/web");
        self.cluster.wait("a rollout", || {
            self.cluster.api.merge(&path, &patch).is_ok_and(|answer| answer.status == 200)
        })
    }

    /// Waits until everything works; returns how long it took until the check began that has shown that.
    pub(super) fn await_recovery(&self, limit: Duration) -> Result<Duration> {
        let (began, mut reported) = (Instant::now(), Duration::ZERO);
        loop {
            let took = began.elapsed();
            match self.check() {
                Ok(()) => return Ok(took),
                Err(error) if error.is::<Lost>() => return Err(error),
                Err(error) if began.elapsed() + 2 * PAUSE > limit => {
                    let pods =
                        self.cluster.kubectl(&["get", "pods,nodes", "-A", "-owide", "--request-timeout=10s"]);
                    let pods = pods.unwrap_or_else(|error| error.to_string());
                    return Err(anyhow!("not recovered within {} s: {error:#}\n{pods}", limit.as_secs()));
                }
                Err(error) => {
                    if began.elapsed() > reported + PROGRESS {
                        reported = began.elapsed();
                        eprintln!("  {} s: {:.200}", reported.as_secs(), format!("{error:#}"));
                    }
                    thread::sleep(2 * PAUSE);
                }
            }
        }
    }

    fn check(&self) -> Result<()> {
        self.check_servers()?;
        let pods = self.check_pods()?;
        for (number, server) in (1..).zip(&self.servers) {
            self.write(server).with_context(|| format!("a write through server {number}"))?;
            let number_of = |map: &Value| map["metadata"]["name"].as_str()?.parse().ok();
            self.maps.check(&format!("server {number}"), || {
                Ok(server.list(MAPS)?.iter().filter_map(number_of).collect())
            })?;
        }
        self.ask_gateway()?;
        for pod in pods {
            // By name, and often enough to reach all endpoints.
            self.exec(&pod, &["/skep-demo", "load", "web:80", "--requests", "20", "--timeout-ms", "2000"])?;
        }
        self.insert()?;
        self.rows.check("PostgreSQL", || {
            Ok(self.sql("select number from visits")?.lines().flat_map(str::parse).collect())
        })
    }

    fn check_servers(&self) -> Result<()> {
        for (number, server) in (1..).zip(&self.servers) {
            let ready = server.get("/readyz").with_context(|| format!("server {number}"))?;
            ensure!(ready.status == 200, "server {number}: {}", String::from_utf8_lossy(&ready.body));
        }
        let members = servers::members(&self.cluster.api)?;
        let working = members.iter().filter(|member| member.voter && member.answering).count();
        ensure!([working, members.len()] == [usize::from(MACHINES); 2], "{members:?}");
        Ok(())
    }

    /// All nodes and pods are ready, and the rollout has ended. Returns the names of its pods.
    fn check_pods(&self) -> Result<Vec<String>> {
        let api = &self.cluster.api;
        let set = api.get(&format!("{APPS}/daemonsets/web"))?.success()?;
        let status = &set["status"];
        let is_current = status["observedGeneration"] == set["metadata"]["generation"];
        ensure!(is_current && status["updatedNumberScheduled"] == MACHINES, "the rollout: {status}");
        let name = |object: &Value| object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        // Evicted pods stay for the backoff of their DaemonSet.
        let pods = api.list("/api/v1/pods?fieldSelector=status.phase!=Failed,status.phase!=Succeeded")?;
        let all = [api.list("/api/v1/nodes")?, pods].concat();
        for object in &all {
            let is_ready = condition(object, "Ready") == Some("True")
                && object["metadata"]["deletionTimestamp"].is_null();
            ensure!(is_ready, "{} is not ready: {}", name(object), object["status"]);
        }
        let web: Vec<String> = all.iter().map(name).filter(|name| name.starts_with("web-")).collect();
        ensure!(web.len() == usize::from(MACHINES), "the rollout has left {web:?}");
        Ok(web)
    }

    /// What the clients have done.
    pub(super) fn summary(&self) -> String {
        let [failed, answered] = self.requests.each_ref().map(|count| count.load(Ordering::Relaxed));
        let (maps, rows) = (self.maps.numbers().len(), self.rows.numbers().len());
        format!("{maps} objects and {rows} rows kept; gateway: {answered} answers, {failed} failures")
    }
}
