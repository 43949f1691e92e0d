//! Large policies of one namespace, beside the pods of another.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_tests::traffic::plugin;
use skep_tests::{TestCluster, objects};

use super::{ALL, KEPT, NEW, NONE, OTHER, PODS, Scene, labelled};

/// An allow-list for all pods of a namespace, with addresses and ports of which no two are adjacent.
fn allow_list(addresses: std::ops::Range<u32>, ports: u32) -> Value {
    let block = |number: u32| json!({"ipBlock": {"cidr": format!("100.64.{}.{}/32", number / 128, number % 128 * 2)}});
    let from: Value = addresses.map(block).collect();
    let ports: Value = (0..ports).map(|number| json!({"port": 2000 + 2 * number})).collect();
    json!({"podSelector": {}, "ingress": [{"from": from, "ports": ports}]})
}

mod slow {
    use super::*;

    #[test]
    fn a_large_policy_affects_only_its_own_namespace() -> Result<()> {
        let cluster = TestCluster::start_nodes(2)?;
        let mut scene = Scene::start(&cluster)?;
        scene.add_client(1, [OTHER, "guest"], "none", NEW)?;
        scene.add_client(1, ["default", "near"], "client", KEPT)?;
        scene.add_client(2, ["default", "far"], "none", KEPT)?;
        let far = scene.clients[2].ips(&cluster)?;
        let block = |ip: &std::net::IpAddr| json!({"ipBlock": {"cidr": format!("{ip}/{}", if ip.is_ipv4() { 31 } else { 127 })}});
        let from: Value =
            far.iter().map(block).chain([json!({"podSelector": labelled("role", "client")})]).collect();
        scene.ingress(&json!([{"from": from}]))?;
        scene.expect("a pod and a range of addresses to be admitted", &[NONE, ALL, ALL])?;

        let policies = format!("/apis/networking.k8s.io/v1/namespaces/{OTHER}/networkpolicies");
        let big = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "big"},
            "spec": allow_list(0..17_000, 1),
        });
        cluster.create(&policies, &big)?;
        let is_named = || {
            let status = plugin(&cluster.config.kubeconfig()).arg("status").output().ok()?;
            Some(
                String::from_utf8_lossy(&status.stdout)
                    .contains("NetworkPolicy other/big: its ingress rules allow nothing"),
            )
        };
        cluster.wait("the status to name the policy", || is_named() == Some(true))?;
        cluster.wait("an Event of the policy", || {
            let events = cluster.kubectl(&["events", "-n", OTHER, "--for", "networkpolicy/big"]);
            events.is_ok_and(|events| events.contains("PolicyTooLarge") && events.contains("BLOCK_CLASSES"))
        })?;
        scene.expect("the small policy to stay in force", &[NONE, ALL, ALL])?;

        // Each fits, and the last two do not fit together.
        for (number, spec) in
            [allow_list(0..1500, 1500), allow_list(0..9000, 40), allow_list(9000..18_000, 41)]
                .iter()
                .enumerate()
        {
            cluster.api.merge(&format!("{policies}/big"), &json!({"spec": spec}))?.success()?;
            let name = format!("new-{number}");
            let mut pod = objects::pod(&name, &["sleep"], "Always");
            pod["spec"]["nodeName"] = cluster.node(1)?.name.as_str().into();
            cluster.create(PODS, &pod)?;
            cluster.wait_pod_ready(&name)?;
            cluster.wait("the policy to fit", || is_named() == Some(false))?;
            scene.expect("the small policy to stay in force", &[NONE, ALL, ALL])?;
        }
        for client in &scene.clients[1..] {
            let results = client.results(&cluster)?;
            let (_, target) = scene.ports.first().context("a port")?;
            let since_open = results[target].iter().skip_while(|result| result.is_err());
            ensure!(since_open.count() == 1, "a connection was interrupted: {results:?}");
        }
        Ok(())
    }
}
