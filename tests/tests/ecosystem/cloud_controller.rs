//! Hetzner's cloud controller manager with its chart, against a stand-in for the cloud's API.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_tests::connectivity::{Server, on, strings};
use skep_tests::{TestCluster, objects};
use xtask::api::{condition, elements};
use xtask::cluster::lan;
use xtask::kernel::in_netns;
use xtask::run::text;

use super::Lab;
use super::against::{Project, with_logs};
use super::hcloud::Cloud;

const SERVICE: &str = "/api/v1/namespaces/default/services/on-2";

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn hcloud_initializes_routes_balances_and_removes_nodes() -> Result<()> {
    let Some(project) = Project::find("hcloud-cloud-controller-manager")? else { return Ok(()) };
    // The cloud's networks have no IPv6.
    let cluster = TestCluster::start_without_ipv6(2, 2, &["--cloud-provider=external", "--tunnel=never"])?;
    with_logs(&mut Lab::on(cluster)?, |lab| {
        let cloud = Cloud::start(&lab.config)?;
        let uninitialized = "node.cloudprovider.kubernetes.io/uninitialized".to_owned();
        assert!(strings(&node(lab, 2)["spec"]["taints"], "key").contains(&uninitialized));
        install(lab, &project, &cloud)?;
        nodes_are_initialized(lab)?;
        routes_replace_the_tunnel(lab)?;
        load_balancer_reaches_node_ports_and_health_checks(lab, &cloud)?;
        node_of_a_deleted_machine_is_removed(lab, &cloud)?;
        lab.api.delete(SERVICE)?.success()?;
        lab.wait("the end of the Service", || lab.read(SERVICE)["code"] == 404)?;
        assert_eq!(cloud.objects().balancer, None);
        Ok(())
    })
}

fn node(lab: &Lab, number: usize) -> Value {
    lab.read(&format!("/api/v1/nodes/node-{number}"))
}

fn install(lab: &Lab, project: &Project, cloud: &Cloud) -> Result<()> {
    let token = "t".repeat(64);
    lab.run(&format!(
        "--namespace=kube-system create secret generic hcloud --from-literal=token={token} --from-literal=network=1"
    ))?;
    let set = json!({"value": "true"});
    let values = json!({
        "networking": {"enabled": true, "clusterCIDR": lab.config.cluster_cidr}, "nodeSelector": {"kubernetes.io/hostname": "node-1"},
        "env": {
            "HCLOUD_ENDPOINT": {"value": format!("http://{}", cloud.api)},
            // The check is its only request to the metadata service.
            "HCLOUD_NETWORK_DISABLE_ATTACHED_CHECK": set,
            "HCLOUD_LOAD_BALANCERS_LOCATION": {"value": "fsn1"}, "HCLOUD_LOAD_BALANCERS_USE_PRIVATE_IP": set,
            "HCLOUD_LOAD_BALANCERS_DISABLE_IPV6": set, "HCLOUD_LOAD_BALANCERS_DISABLE_PRIVATE_INGRESS": set,
        },
    });
    project.install_chart(lab, "/bin/hcloud-cloud-controller-manager", &values)
}

fn nodes_are_initialized(lab: &Lab) -> Result<()> {
    for number in [1, 2] {
        lab.wait("a node with a route and without taints", || {
            let node = node(lab, number);
            condition(&node, "NetworkUnavailable") == Some("False") && node["spec"]["taints"][0].is_null()
        })?;
        // The controller sets the addresses after it has removed the taint.
        lab.wait("an external address", || {
            strings(&node(lab, number)["status"]["addresses"], "type").contains(&"ExternalIP".to_owned())
        })?;
        let node = node(lab, number);
        assert_eq!(node["spec"]["providerID"], format!("hcloud://{number}"));
        assert_eq!(node["metadata"]["labels"]["topology.kubernetes.io/region"], "fsn1");
        let addresses = &node["status"]["addresses"];
        assert!(
            elements(addresses).contains(&json!({"type": "InternalIP", "address": lab.node(number)?.ip}))
        );
    }
    Ok(())
}

fn routes_replace_the_tunnel(lab: &Lab) -> Result<()> {
    let servers = [Server::start(lab, 1, |_| ())?, Server::start(lab, 2, |_| ())?];
    for (from, to) in [(&servers[0], &servers[1]), (&servers[1], &servers[0])] {
        let target = to.targets().next().context("no address")?.to_string();
        let peer = || from.run(lab, &["get", &target, "/peer"]);
        lab.wait("the other pod", || peer().is_ok_and(|peer| peer.trim() == from.ips[0].to_string()))?;
        assert!(on(lab, from.node, "ip", "link show dev skep-vxlan").is_err());
    }
    Ok(())
}

/// The Service's only pod is on the second node.
fn load_balancer_reaches_node_ports_and_health_checks(lab: &Lab, cloud: &Cloud) -> Result<()> {
    let check_at = |port: &Value| {
        let key = |name: &str| format!("load-balancer.hetzner.cloud/health-check-{name}");
        json!({"annotations": {key("protocol"): "http", key("port"): port.to_string(), key("http-path"): "/healthz"}})
    };
    let health_is = |statuses: [u16; 2]| {
        lab.wait(&format!("health checks with {statuses:?}"), || {
            cloud
                .check_targets()
                .is_ok_and(|all| all.iter().map(|(_, status)| *status).eq(statuses.map(Some)))
        })
    };
    let client = lan::external_client(&lab.config)?;
    let peer = || {
        let get = || skep_images::load::get(cloud.balancer, "/peer", Duration::from_secs(20));
        anyhow::Ok(in_netns(Some(&client), get)??.body.trim().to_owned())
    };
    let mut service = objects::service("on-2");
    service["spec"]["ports"] = json!([{"port": 80, "targetPort": 8080}]);
    service["spec"]["type"] = "LoadBalancer".into();
    service["metadata"]["annotations"] = check_at(&json!(10256))["annotations"].take();
    lab.create("/api/v1/namespaces/default/services", &service)?;
    let address = cloud.balancer.ip().to_string();
    lab.shows("get service on-2 --output=jsonpath={.status.loadBalancer.ingress[0].ip}", &address)?;
    health_is([200, 200])?;
    // The first node forwards under an address of its own.
    let mut peers = BTreeSet::new();
    lab.wait("responses by both nodes", || {
        peers.extend(peer());
        peers.len() == 2
    })?;

    let local = lab.api.merge(SERVICE, &json!({"spec": {"externalTrafficPolicy": "Local"}}))?.success()?;
    lab.api
        .merge(SERVICE, &json!({"metadata": check_at(&local["spec"]["healthCheckNodePort"])}))?
        .success()?;
    health_is([503, 200])?;
    lab.wait("a response to the load balancer's own address", || peer().is_ok_and(|peer| peer == address))
}

fn node_of_a_deleted_machine_is_removed(lab: &Lab, cloud: &Cloud) -> Result<()> {
    let pods = node(lab, 2)["spec"]["podCIDR"].as_str().context("no pod CIDR")?.to_owned();
    let route = || text(&mut lan::ip_in(&lan::namespace(&lab.config), &format!("route show {pods}")));
    assert!(route()?.contains(&lab.node(2)?.ip.to_string()));
    lab.delete_machine(2)?;
    cloud.objects().servers.pop();
    lab.wait("the end of the Node", || node(lab, 2)["code"] == 404)?;
    lab.wait("the end of its route", || route().is_ok_and(|route| route.trim().is_empty()))?;
    lab.wait("one target", || {
        cloud.objects().balancer.as_ref().is_some_and(|one| elements(&one["targets"]).len() == 1)
    })
}
