//! Response times of encrypted connections beside those that a real client measures.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use skep_reports::TrafficReport;
use skep_testing::Random;
use skep_tests::TestCluster;

use crate::incidents::shop::Shop;

/// The seconds that the queries of each client take.
const QUERIES: [&str; 5] = ["0.005", "0.02", "0.1", "0.5", "2"];

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn median_times_of_queries_over_tls_are_within_a_tenth_of_the_clients_own() -> Result<()> {
    let cluster = TestCluster::start_nodes(3)?;
    let shop = Shop { cluster: &cluster, name: "stopwatch".to_owned() };
    shop.open(&mut Random::new(1), true, &["data"])?;
    let mut spec =
        cluster.read(&shop.path("apis/apps/v1", "deployments/redis"))["spec"]["template"]["spec"].take();
    let pods = QUERIES.map(|seconds| format!("seconds-{}", seconds.replace('.', "-")));
    for ((pod, seconds), node) in pods.iter().zip(QUERIES).zip(cluster.config.nodes.iter().cycle()) {
        spec["nodeName"] = json!(node.name);
        spec["containers"][0]["command"] = json!(["python3.11", "/source/shop.py", "stopwatch", seconds]);
        spec["containers"][0]["readinessProbe"].take();
        cluster.create(&shop.path("api/v1", "pods"), &json!({"metadata": {"name": pod}, "spec": spec}))?;
    }
    let reports = || -> Vec<TrafficReport> {
        let read = |node: &str| cluster.read(&format!("/api/v1/nodes/{node}/proxy/skep/edges"));
        cluster.config.nodes.iter().filter_map(|node| serde_json::from_value(read(&node.name)).ok()).collect()
    };
    cluster.wait("the clients to be counted", || {
        let counted: Vec<String> =
            reports().into_iter().flat_map(|report| report.counted).map(|peer| peer.pod).collect();
        pods.iter().all(|pod| counted.contains(pod))
    })?;
    fs::write(shop.control().join("start"), "")?;

    let mut worst: f64 = 0.0;
    for pod in &pods {
        let mut own = None;
        cluster.wait(&format!("the median of {pod}"), || {
            let log = cluster.api.get(&shop.path("api/v1", &format!("pods/{pod}/log")));
            own = log.ok().and_then(|log| String::from_utf8(log.body).ok()?.trim().parse::<f64>().ok());
            own.is_some()
        })?;
        let own = own.context("no median")?;
        let turns: Vec<_> = reports().into_iter().flat_map(|report| report.turns).collect();
        // The server's node need not know the names of other nodes' pods.
        let address = cluster.read(&shop.path("api/v1", &format!("pods/{pod}")))["status"]["podIP"].take();
        for (side, at_client) in [("client", true), ("server", false)] {
            let found =
                turns.iter().find(|one| one.at_client == at_client && address == one.sums.client.address);
            let median = found.and_then(|one| one.durations.quantile(0.5));
            let median = median.with_context(|| format!("{pod} has no times at the {side}: {turns:?}"))?;
            let error = (median / own - 1.0) * 100.0;
            println!(
                "the client has {:.2} ms, Skep {:.2} ms at the {side}: {error:+.1} %",
                own * 1e3,
                median * 1e3
            );
            worst = worst.max(error.abs());
        }
    }
    ensure!(worst <= 10.0, "a median differs by {worst:.1} %");
    Ok(())
}
