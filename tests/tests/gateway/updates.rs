//! Backends, routes, certificates and the gateway itself change under load.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use serde_json::{Value, json};
use skep_testing::run::is_long;
use skep_tests::{TestCluster, objects, sample};
use xtask::api::condition;

use super::client::{Authority, Client, Connection};
use super::{INGRESSES, SECRETS, ingress};

const HOST: &str = "web.example.com";
/// Updates of the gateway; before each, the backend is updated four times.
const ROUNDS: (usize, usize) = (1, 5);
/// Between two requests of any clients.
const INTERVAL: Duration = Duration::from_millis(1);
/// Every second one uses TLS.
const CLIENTS: u32 = 32;

mod slow {
    use super::*;

    #[test]
    fn no_request_fails_while_backends_routes_certificates_and_the_gateway_change() -> Result<()> {
        let cluster = TestCluster::start_gateway(2, "basic")?;
        let mut deployment = objects::deployment("web", 2);
        deployment["spec"]["strategy"] = json!({"rollingUpdate": {"maxSurge": "100%", "maxUnavailable": 0}});
        let pod = &mut deployment["spec"]["template"]["spec"];
        pod["terminationGracePeriodSeconds"] = json!(10);
        // As servers do that complete their requests after SIGTERM.
        pod["containers"][0]["args"] = json!(["serve", "--port", "8080", "--drain-ms", "5000"]);
        pod["containers"][0]["readinessProbe"]["failureThreshold"] = json!(10);
        cluster.create("/apis/apps/v1/namespaces/default/deployments", &deployment)?;
        cluster.create("/api/v1/namespaces/default/services", &objects::service("web"))?;
        let authority = Authority::new()?;
        cluster.create(SECRETS, &authority.secret("web", HOST)?.0)?;
        cluster.create(INGRESSES, &site("first"))?;
        let client = Client::of(&cluster, "web", &authority)?;
        cluster.wait_endpoints("web", 2)?;
        cluster.wait("the site", || {
            let response =
                client.connect(Some(HOST)).and_then(|mut connection| connection.send("GET", HOST, "/"));
            response.is_ok_and(|response| response.status() == "200")
                && ready_pods(&cluster, &GATEWAY).is_some()
        })?;

        let load = Load { client: &client, start: Instant::now(), sent: 0.into(), is_over: false.into() };
        let round = |number| -> Result<()> {
            for step in 0..4 {
                let alias = format!("alias-{number}-{step}");
                let (secret, certificate) = authority.secret("web", HOST)?;
                cluster.api.merge(&format!("{SECRETS}/web"), &secret)?.success()?;
                cluster.api.merge(&format!("{INGRESSES}/web"), &site(&alias))?.success()?;
                cluster.wait("the new route and the new certificate", || {
                    client.get(&format!("{alias}/")).is_ok_and(|status| status == "200")
                        && client
                            .connect(Some(HOST))
                            .is_ok_and(|new| new.certificate.as_ref() == Some(&certificate))
                })?;
                replace(&cluster, &BACKEND)?;
            }
            replace(&cluster, &GATEWAY)
        };
        let errors = thread::scope(|scope| -> Result<_> {
            let load = &load;
            let clients: Vec<_> = (0..CLIENTS).map(|number| scope.spawn(move || load.send(number))).collect();
            let changed = (0..sample(ROUNDS)).try_for_each(round);
            load.is_over.store(true, Ordering::Relaxed);
            let mut errors = BTreeMap::<String, Vec<u64>>::new();
            for client in clients {
                for (error, second) in client.join().map_err(|_| anyhow!("a client panicked"))? {
                    errors.entry(error).or_default().push(second);
                }
            }
            changed.map(|()| errors)
        })?;
        let sent = load.sent.load(Ordering::Relaxed);
        let per_second = f64::from(sent) / load.start.elapsed().as_secs_f64();
        eprintln!("{sent} requests, {per_second:.0} per second");
        assert!(errors.is_empty(), "errors of {sent} requests, with their seconds: {errors:?}");
        ensure!(!is_long() || per_second >= 900.0, "only {per_second:.0} requests per second were sent");
        Ok(())
    }
}

/// The Ingress, with a second host.
fn site(alias: &str) -> Value {
    let mut site =
        ingress("web", &[(&format!("{HOST}/"), "Prefix", "web"), (&format!("{alias}/"), "Prefix", "web")]);
    site["spec"]["tls"] = json!([{"hosts": [HOST], "secretName": "web"}]);
    site["metadata"]["annotations"] = json!({"gateway.skep.dev/https-redirect": "false"});
    site
}

/// A workload with two pods.
struct Workload {
    namespace: &'static str,
    name: &'static str,
    selector: &'static str,
}

const BACKEND: Workload = Workload { namespace: "default", name: "deployment/web", selector: "app%3Dweb" };
const GATEWAY: Workload = Workload {
    namespace: "kube-system",
    name: "daemonset/skep-gateway",
    selector: "app.kubernetes.io%2Fname%3Dskep-gateway",
};

/// The names of a workload's pods, if there are exactly two and both are ready.
fn ready_pods(cluster: &TestCluster, Workload { namespace, selector, .. }: &Workload) -> Option<Vec<Value>> {
    let pods =
        cluster.api.list(&format!("/api/v1/namespaces/{namespace}/pods?labelSelector={selector}")).ok()?;
    let are_ready = pods.len() == 2 && pods.iter().all(|pod| condition(pod, "Ready") == Some("True"));
    are_ready.then(|| pods.iter().map(|pod| pod["metadata"]["name"].clone()).collect())
}

/// Replaces the pods of a workload by a rolling update, and waits until the former ones are gone.
fn replace(cluster: &TestCluster, workload: &Workload) -> Result<()> {
    let mut former = Vec::new();
    cluster.wait("ready pods", || ready_pods(cluster, workload).map(|names| former = names).is_some())?;
    cluster.kubectl(&["rollout", "restart", "--namespace", workload.namespace, workload.name])?;
    cluster.wait(&format!("the update of {}", workload.name), || {
        thread::sleep(Duration::from_millis(200));
        ready_pods(cluster, workload).is_some_and(|names| !names.iter().any(|name| former.contains(name)))
    })
}

/// Clients that share one rate.
struct Load<'a> {
    client: &'a Client,
    start: Instant,
    sent: AtomicU32,
    is_over: AtomicBool,
}

impl Load<'_> {
    /// Sends requests until the end; returns the errors, each with its second.
    fn send(&self, number: u32) -> Vec<(String, u64)> {
        let (mut kept, mut errors) = (None, Vec::new());
        while !self.is_over.load(Ordering::Relaxed) {
            let turn = self.sent.fetch_add(1, Ordering::Relaxed);
            thread::sleep((INTERVAL * turn).saturating_sub(self.start.elapsed()));
            // Some connections are new all the time.
            let reused = kept.take().filter(|_| !turn.is_multiple_of(100));
            match self.request(reused, number.is_multiple_of(2).then_some(HOST)) {
                Ok(open) => kept = open,
                Err(error) => errors.push((error.to_string(), self.start.elapsed().as_secs())),
            }
        }
        errors
    }

    /// Sends a POST, which nobody may repeat. Returns the connection, unless the response says that it is closed.
    fn request(&self, reused: Option<Connection>, secure: Option<&str>) -> Result<Option<Connection>> {
        let mut connection = reused.map_or_else(|| self.client.connect(secure), Ok)?;
        let response = connection.send("POST", HOST, "/")?;
        ensure!(response.status() == "200", "status {}", response.status());
        Ok((response.header("connection") != Some("close")).then_some(connection))
    }
}
