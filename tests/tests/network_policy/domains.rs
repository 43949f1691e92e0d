//! Pods that may only connect to certain DNS names.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_tests::connectivity::{Server, demo_on};
use skep_tests::dns::NameServer;
use skep_tests::reach::Client;
use skep_tests::{TestCluster, objects};

use super::{PODS, POLICIES, allow_dns, labelled};

mod host {
    use super::*;

    #[test]
    fn pods_reach_the_domain_names_in_their_policies() -> Result<()> {
        let names = NameServer::start()?;
        let cluster = TestCluster::start_with_upstream(names.at)?;
        let mut servers = Vec::new();
        for name in ["api", "other"] {
            let server = Server::start(&cluster, 1, |pod| pod["metadata"]["name"] = name.into())?;
            let address = server.targets().next().context("a server without address")?;
            names.set(&format!("{name}.example.test"), address.ip());
            servers.push(address);
        }
        let allow = |names: &str| {
            let pods = labelled("app", "client");
            let spec = json!({"podSelector": pods, "policyTypes": ["Egress"], "egress": [allow_dns()]});
            let policy = json!({
                "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
                "metadata": {"name": "client", "annotations": {"skep.dev/egress-domains": names}}, "spec": spec,
            });
            cluster.api.apply(POLICIES, &policy).map(drop)
        };
        allow("api.example.test:8080")?;
        cluster.create(PODS, &objects::pod("client", &["sleep"], "Always"))?;
        cluster.wait_pod_ready("client")?;
        let get = |server: &str| {
            cluster.kubectl(&[
                "exec",
                "client",
                "--",
                "/skep-demo",
                "get",
                server,
                "/",
                "--timeout-ms",
                "3000",
            ])
        };
        cluster.wait("the pod to reach a name", || {
            get("api.example.test:8080").is_ok_and(|name| name.trim() == "api")
        })?;
        ensure!(get("other.example.test:8080").is_err(), "a name that no policy allows is reached");

        // Another pod keeps its connection, while the agent is down and when the next one applies a change.
        let target = "api.example.test:8080";
        let words = [target, "--keep", "--timeout-ms", "3000"];
        let kept = Client::start(&cluster, 1, ["default", "kept"], &words, |pod| {
            pod["metadata"]["labels"]["app"] = "client".into();
        })?;
        cluster.wait("the other pod to reach the name", || {
            kept.reached(&cluster).is_ok_and(|reached| reached.contains(target))
        })?;
        cluster.kill("skep-agent")?;
        allow("api.example.test:8080, other.example.test")?;
        cluster.start_agent()?;
        cluster.wait("the next agent to allow the other name", || get("other.example.test:8080").is_ok())?;
        let api = servers.first().context("a server")?;
        let requests = || -> Result<u64> {
            let counts: Value = serde_json::from_str(&demo_on(&cluster, 1, &format!("get {api} /counts"))?)?;
            counts["tcp"].as_u64().with_context(|| format!("{counts}"))
        };
        let first = requests()?;
        cluster.wait("many requests after that", || requests().is_ok_and(|now| now > first + 50))?;
        let results = kept.results(&cluster)?;
        let since_open = results[target].iter().skip_while(|result| result.is_err());
        ensure!(since_open.count() == 1, "the connection was interrupted: {results:?}");

        names.set("secret.example.test", api.ip());
        let resolves = |name: &str| {
            let found = cluster.kubectl(&["exec", "client", "--", "/skep-demo", "resolve", name]);
            found.is_ok_and(|found| found.contains(&api.ip().to_string()))
        };
        ensure!(resolves("secret.example.test"), "lookups are restricted unasked");
        cluster.kubectl(&["annotate", "networkpolicy", "client", "skep.dev/restrict-lookups=true"])?;
        cluster.wait("the restriction", || !resolves("secret.example.test"))?;
        ensure!(resolves("api.example.test"), "a name of the policy is not resolved");
        cluster.kubectl(&["exec", "client", "--", "/skep-demo", "resolve", "kubernetes.default"])?;
        cluster.kubectl(&["annotate", "networkpolicy", "client", "skep.dev/restrict-lookups-"])?;
        cluster.wait("the end of the restriction", || resolves("secret.example.test"))?;
        Ok(())
    }
}
