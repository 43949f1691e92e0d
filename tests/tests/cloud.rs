//! Nodes with `--cloud-provider=external`. The test writes what a cloud controller manager would, and the router between the nodes'
//! networks is the cloud's.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_tests::TestCluster;
use skep_tests::connectivity::{Server, on};
use xtask::api::{ApiResponse, condition, elements};
use xtask::cluster::lan;
use xtask::run::captured;

fn node(cluster: &TestCluster, number: usize) -> Result<Value> {
    cluster.api.get(&format!("/api/v1/nodes/node-{number}"))?.success()
}

fn set_addresses(cluster: &TestCluster, number: usize, addresses: &Value) -> Result<()> {
    let patch = json!({"status": {"addresses": addresses}});
    cluster.api.merge(&format!("/api/v1/nodes/node-{number}/status"), &patch)?.success().map(drop)
}

fn ask_for_a_connection(cluster: &TestCluster, number: usize) -> Result<ApiResponse> {
    cluster.api.impersonating(&format!("system:node:node-{number}"), &["system:nodes"]).request(
        http::Method::GET,
        "/skep/reach",
        "",
        Vec::new(),
    )
}

mod slow {
    use super::*;

    #[test]
    fn a_cloud_initializes_nodes_and_routes_their_pods() -> Result<()> {
        let cluster =
            TestCluster::start_in_namespaces(2, 2, &["--cloud-provider=external", "--tunnel=never"])?;
        let addresses = [
            json!([{"type": "InternalIP", "address": cluster.node(1)?.ip}, {"type": "ExternalIP", "address": "192.0.2.1"}]),
            // A machine without a private network.
            json!([{"type": "ExternalIP", "address": cluster.node(2)?.ip}]),
        ];
        for (number, addresses) in (1..).zip(&addresses) {
            initialize(&cluster, number, addresses)?;
        }
        let servers = [Server::start(&cluster, 1, |_| ())?, Server::start(&cluster, 2, |_| ())?];
        for (from, to) in [(&servers[0], &servers[1]), (&servers[1], &servers[0])] {
            let target = to.targets().next().context("no address")?.to_string();
            let peer = || from.run(&cluster, &["get", &target, "/peer"]);
            cluster
                .wait("the other pod", || peer().is_ok_and(|peer| peer.trim() == from.ips[0].to_string()))?;
            assert!(on(&cluster, from.node, "ip", "link show dev skep-vxlan").is_err());
        }

        // A new agent writes the status at once.
        cluster.kill_on(1, "skep-agent")?;
        let unknown = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
        cluster.api.merge("/api/v1/nodes/node-1/status", &unknown)?.success()?;
        cluster.start_agent_on(1)?;
        cluster.wait("its status", || {
            node(&cluster, 1).is_ok_and(|node| condition(&node, "Ready") == Some("True"))
        })?;
        assert_eq!(node(&cluster, 1)?["status"]["addresses"], addresses[0]);
        assert!(elements(&node(&cluster, 1)?["spec"]["taints"]).iter().all(|taint| taint["value"] != "true"));
        nodes_learn_only_whether_the_server_reaches_them(&cluster)
    }
}

fn initialize(cluster: &TestCluster, number: usize, addresses: &Value) -> Result<()> {
    let (object, ip) = (node(cluster, number)?, cluster.node(number)?.ip.to_string());
    let taints = elements(&object["spec"]["taints"]);
    assert!(taints.iter().any(|taint| taint["key"] == "node.cloudprovider.kubernetes.io/uninitialized"));
    let provided = object["metadata"]["annotations"]["alpha.kubernetes.io/provided-node-ip"].as_str();
    assert_eq!(provided.and_then(|ips| ips.split(',').next()), Some(&*ip));
    set_addresses(cluster, number, addresses)?;
    let spec = json!({"spec": {"taints": null, "providerID": format!("test://{number}")}});
    cluster.api.merge(&format!("/api/v1/nodes/node-{number}"), &spec)?.success()?;
    let pods = object["spec"]["podCIDR"].as_str().context("no pod CIDR")?;
    captured(&mut lan::ip_in(&lan::namespace(&cluster.config), &format!("route add {pods} via {ip}")))
        .map(drop)
}

fn nodes_learn_only_whether_the_server_reaches_them(cluster: &TestCluster) -> Result<()> {
    assert_eq!(ask_for_a_connection(cluster, 2)?.status, 200);
    assert_eq!(cluster.api.get("/skep/reach")?.status, 403, "the administrator is no node");
    let port = cluster.node(2)?.agent_port;
    // Another node answers at the first address, and nobody listens at the second one.
    for address in [cluster.node(1)?.ip, cluster.config.server_ip] {
        set_addresses(cluster, 2, &json!([{"type": "InternalIP", "address": address}]))?;
        let status = ask_for_a_connection(cluster, 2)?.json()?;
        let message = format!("the server cannot connect to the agent at {address}:{port}");
        assert_eq!((&status["code"], &status["message"]), (&json!(409), &json!(message)));
    }
    Ok(())
}
