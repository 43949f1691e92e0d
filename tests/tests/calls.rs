//! Calls to a real database, names outside the cluster, and network policies from what was seen.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_tests::{TestCluster, objects};
use xtask::api::elements;
use xtask::calls::{ANNOTATION, Servers};
use xtask::cluster::lan;
use xtask::gate::databases::REDIS;
use xtask::proc::daemon;
use xtask::run::command;

/// Runs a line of the shell with `kubectl skep`; returns its output.
pub(crate) fn succeeds(cluster: &TestCluster, line: &str) -> Result<String> {
    let output = cluster.shell(line)?;
    ensure!(output.code == Some(0), "{line}: {}", output.stdout);
    Ok(output.stdout)
}

#[test]
fn calls_are_counted_and_suggested_policies_allow_only_them() -> Result<()> {
    let cluster = TestCluster::start_node_with_names()?;
    let servers = Servers::new(&cluster.layout, &cluster.config, "default")?;
    servers.start(&REDIS)?;
    calls_are_counted_without_a_restart(&cluster, &servers)?;
    let mut outside = command("nsenter");
    outside.arg(format!("--net={}", lan::external_server(&cluster.config)?.display()));
    let outside = daemon(
        outside.arg(cluster.demo_program()).args(["serve", "--port", "8080"]),
        &cluster.config.dir.join("logs/outside.log"),
    )?;
    let result = servers_outside_have_names(&cluster, &servers)
        .and_then(|()| policies_follow_from_what_was_seen(&cluster, &servers));
    outside.kill_with_descendants();
    result
}

fn get(cluster: &TestCluster, pod: &str, server: &str) -> Result<String> {
    cluster.kubectl(&["exec", pod, "--", "/skep-demo", "get", server, "/", "--timeout-ms", "2000"])
}

fn servers_outside_have_names(cluster: &TestCluster, servers: &Servers<'_>) -> Result<()> {
    cluster.create("/api/v1/namespaces/default/pods", &objects::pod("shop", &["sleep"], "Always"))?;
    cluster.wait_pod_ready("shop")?;
    cluster.wait("the server outside", || get(cluster, "shop", "pay.example.test:8080").is_ok())?;
    let address = cluster.config.lan.context("the cluster has no network")?.external_server();
    // The handshake fails, because the server has no TLS.
    servers.run(
        &REDIS,
        &format!("! redis-cli --tls --insecure --sni cache.example.org -h {address} -p 8080 ping"),
    )?;
    cluster.wait("the names from DNS and from TLS", || {
        let report = cluster.read("/api/v1/nodes/node-1/proxy/skep/edges");
        let is_named = |(client, name)| {
            elements(&report["edges"])
                .iter()
                .any(|edge| edge["client"]["workload"] == client && edge["server"]["domain"] == name)
        };
        [("shop", "pay.example.test"), ("redis-client", "cache.example.org")].into_iter().all(is_named)
    })
}

fn calls_are_counted_without_a_restart(cluster: &TestCluster, servers: &Servers<'_>) -> Result<()> {
    let count = |labels: &str| servers.metrics().unwrap_or_default().sum("skep_calls_total", labels);
    cluster.kubectl(&["annotate", "namespace", "default", &format!("{ANNOTATION}=true")])?;
    cluster.wait("the first call", || {
        servers.run(&REDIS, "redis-cli -h redis ping").is_ok() && count("method=PING") > 0
    })?;
    servers.run(&REDIS, "redis-benchmark -h redis -c 5 -P 16 -n 8000 get hunter2; redis-cli -h redis -r 7 incrby hunter2 hunter2")?;
    assert_eq!(
        [count("workload=redis method=GET result=ok"), count("method=INCRBY code=ERR result=error")],
        [8000, 7]
    );
    assert!(!servers.metrics()?.0.contains("hunter2"));

    let top: Value = serde_json::from_str(&succeeds(cluster, "kubectl skep top -n default -o json")?)?;
    let redis = elements(&top["workloads"]).iter().find(|row| row["workload"] == "redis");
    assert_eq!(redis.context("redis is not in the table")?["protocols"][0], "redis", "{top}");
    Ok(())
}

fn policies_follow_from_what_was_seen(cluster: &TestCluster, servers: &Servers<'_>) -> Result<()> {
    // This saves the records.
    succeeds(cluster, "kubectl skep policy suggest")?;
    cluster.kill("skep-agent")?;
    cluster.start_agent()?;
    let file = cluster.config.dir.join("policies.yaml").display().to_string();
    let suggest = || {
        succeeds(cluster, &format!("kubectl skep policy suggest 2>/dev/null | tee {file}"))
            .unwrap_or_default()
    };
    cluster.wait("the records of the next agent", || {
        suggest().contains("podSelector: # default/redis-client")
    })?;
    succeeds(cluster, &format!("kubectl skep policy check -f {file}"))?;
    let changed = cluster.shell(&format!("sed s/6379/6380/ {file} | kubectl skep policy check -f -"))?;
    assert!(
        changed.code == Some(3) && changed.stdout.contains("default/redis-client → default/redis, 6379/TCP"),
        "{changed:?}"
    );

    let misspelt =
        cluster.shell(&format!("sed s/matchLabels/matchlabels/ {file} | kubectl skep policy check -f -"))?;
    assert!(misspelt.code == Some(1) && misspelt.stdout.contains("matchlabels"), "{misspelt:?}");
    for (edit, code) in [("s/6379/6380/", 3), ("s/matchLabels/matchlabels/", 1)] {
        let output = cluster
            .shell(&format!("sed {edit} {file} | kubectl skep policy check --detailed-exit-code -f -"))?;
        assert_eq!(output.code, Some(code), "{output:?}");
    }
    assert_eq!(cluster.kubectl(&["get", "networkpolicies", "--output=name"])?, "");

    cluster.kubectl(&["apply", "--filename", &file])?;
    cluster.create("/api/v1/namespaces/default/pods", &objects::pod("stranger", &["sleep"], "Always"))?;
    cluster.wait_pod_ready("stranger")?;
    let drops =
        |labels: &str| servers.metrics().unwrap_or_default().sum("skep_pod_drop_packets_total", labels);
    assert_eq!((servers.run(&REDIS, "redis-cli -h redis ping")?.trim(), drops("reason=policy")), ("PONG", 0));
    cluster.wait("the name outside", || get(cluster, "shop", "pay.example.test:8080").is_ok())?;
    let _ = get(cluster, "stranger", "redis:6379");
    let redis = &cluster.pods_of("redis")?[0]["metadata"]["name"];
    assert!(
        drops(&format!("reason=policy direction=receive pod={}", redis.as_str().unwrap_or_default())) > 0
    );
    Ok(())
}
