//! The translation, with objects as the servers of MetalLB and Cilium return them.

use crate::tests::{Imported, K3S, assert_has, import};
use serde_json::{Value, json};

const METALLB: &str = "
apps/v1 DaemonSet metallb-system/speaker {}
v1 Namespace a {}
v1 Namespace b {}
v1 Secret metallb-system/router {data: {password: aHVudGVyMg==}}
metallb.io/v1beta1 IPAddressPool metallb-system/near {spec: {addresses: [192.0.2.0/28], autoAssign: true, avoidBuggyIPs: false}}
metallb.io/v1beta1 IPAddressPool metallb-system/far {metadata: {labels: {a: b}},
  spec: {addresses: [198.51.100.0/24], avoidBuggyIPs: true, autoAssign: false, serviceAllocation: {namespaces: [b]}}}
metallb.io/v1beta1 L2Advertisement metallb-system/near {spec: {ipAddressPools: [near], interfaces: [eth1], nodeSelectors: [{matchLabels: {a: b}}]}}
metallb.io/v1beta1 BGPAdvertisement metallb-system/far {spec: {aggregationLength: 32, aggregationLengthV6: 128, peers: [one],
  ipAddressPoolSelectors: [{matchLabels: {a: b}}], communities: [private, 'large:1:2:3']}}
metallb.io/v1beta1 Community metallb-system/names {spec: {communities: [{name: private, value: '65000:1'}]}}
metallb.io/v1beta2 BGPPeer metallb-system/one {spec: {myASN: 64512, peerASN: 64513, peerAddress: 10.0.0.1, peerPort: 179, holdTime: 1m,
  passwordSecret: {name: router}}}
metallb.io/v1beta2 BGPPeer metallb-system/two {spec: {myASN: 64512, peerASN: 64513, peerAddress: 10.0.0.2, password: secret}}
";

const CILIUM: &str = "
v1 Secret kube-system/router {data: {password: aHVudGVyMg==}}
cilium.io/v2 CiliumLoadBalancerIPPool near {spec: {allowFirstLastIPs: 'No', disabled: false, blocks: [{cidr: 192.0.2.16/28}]}}
cilium.io/v2 CiliumLoadBalancerIPPool far {spec: {blocks: [{start: 198.51.100.1, stop: 198.51.100.9}],
  serviceSelector: {matchLabels: {io.kubernetes.service.namespace: b}}}}
cilium.io/v2alpha1 CiliumL2AnnouncementPolicy near {spec: {loadBalancerIPs: true, externalIPs: true, interfaces: ['^eth0$'],
  serviceSelector: {matchLabels: {io.kubernetes.service.namespace: a}}}}
cilium.io/v2 CiliumBGPClusterConfig rack {spec: {nodeSelector: {matchLabels: {a: b}}, bgpInstances: [{name: a, localASN: 64512,
  peers: [{name: a, peerASN: 64513, peerAddress: 10.0.0.1, peerConfigRef: {name: all}}]}]}}
cilium.io/v2 CiliumBGPPeerConfig all {spec: {authSecretRef: router, gracefulRestart: {enabled: true, restartTimeSeconds: 15},
  families: [{afi: ipv4, safi: unicast, advertisements: {matchLabels: {a: b}}}]}}
cilium.io/v2 CiliumBGPAdvertisement far {metadata: {labels: {a: b}}, spec: {advertisements: [{advertisementType: Service,
  service: {addresses: [LoadBalancerIP]}, selector: {matchLabels: {io.kubernetes.service.namespace: b}},
  attributes: {communities: {wellKnown: [no-export]}}}]}}
cilium.io/v2 CiliumBGPAdvertisement unused {spec: {advertisements: [{advertisementType: PodCIDR}]}}
";

fn service(name: &str, address: &str) -> String {
    format!(
        "v1 Service {name} {{metadata: {{managedFields: [{{manager: old, operation: Update, subresource: status}}]}},
  spec: {{type: LoadBalancer, ports: [{{port: 80}}]}}, status: {{loadBalancer: {{ingress: [{{ip: {address}}}]}}}}}}\n"
    )
}

async fn translated(objects: &str, services: &[(&str, &str)]) -> Imported {
    let services: String = services.iter().map(|(name, address)| service(name, address)).collect();
    import(false, &format!("{K3S}{objects}{services}")).await
}

fn manager<'a>(imported: &'a Imported, service: &str) -> &'a Value {
    &imported.objects[&format!("Service {service}")]["metadata"]["managedFields"][0]["manager"]
}

#[track_caller]
fn assert_spec(imported: &Imported, name: &str, expected: &Value) {
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(imported.objects[name]["spec"][field], *value, "{name}: {field}");
    }
}

#[tokio::test]
async fn the_objects_of_metallb_are_translated() {
    let imported =
        translated(METALLB, &[("a/web", "192.0.2.0"), ("b/web", "192.0.2.0"), ("b/db", "198.51.100.1")])
            .await;
    assert_eq!(imported.problems, "");
    let near = json!({"addresses": ["192.0.2.0-192.0.2.15"], "autoAssign": true, "announce": ["Layer2"], "interfaces": ["eth1"],
        "nodeSelector": {"matchLabels": {"a": "b"}}, "namespaces": ["a", "b"]});
    assert_spec(&imported, "AddressPool near", &near);
    let far = json!({"addresses": ["198.51.100.0/24"], "autoAssign": false, "announce": ["BGP"], "communities": ["1:2:3", "65000:1"],
        "namespaces": ["b"], "nodeSelector": null});
    assert_spec(&imported, "AddressPool far", &far);
    let one = json!({"address": "10.0.0.1", "localAS": 64512, "peerAS": 64513, "holdTimeSeconds": 60, "addressPools": ["far"], "passwordKey": "one"});
    assert_spec(&imported, "BGPPeer one", &one);
    assert_spec(&imported, "BGPPeer two", &json!({"addressPools": ["no-pool"]}));
    assert_eq!(
        imported.objects["Secret kube-system/skep-bgp-passwords"]["data"],
        json!({"one": "aHVudGVyMg==", "two": "c2VjcmV0"})
    );
    assert_eq!(manager(&imported, "a/web"), skep_pools::POOL_MANAGER);
    assert!(
        !imported.objects.contains_key("DaemonSet metallb-system/speaker")
            && !imported.settings.contains_key("load-balancer")
    );
}

#[tokio::test]
async fn the_objects_of_cilium_are_translated() {
    let imported = translated(CILIUM, &[("a/web", "192.0.2.17"), ("b/db", "198.51.100.1")]).await;
    assert_eq!(imported.problems, "");
    assert_spec(
        &imported,
        "AddressPool near",
        &json!({"addresses": ["192.0.2.17-192.0.2.30"], "announce": ["Layer2"], "interfaces": ["eth0"]}),
    );
    let far = json!({"addresses": ["198.51.100.1-198.51.100.9"], "announce": ["BGP"], "namespaces": ["b"], "communities": ["no-export"]});
    assert_spec(&imported, "AddressPool far", &far);
    let peer = json!({"address": "10.0.0.1", "localAS": 64512, "gracefulRestartSeconds": 15, "addressPools": ["far"],
        "nodeSelector": {"matchLabels": {"a": "b"}}, "passwordKey": "rack-10-0-0-1"});
    assert_spec(&imported, "BGPPeer rack-10-0-0-1", &peer);
    assert_eq!(manager(&imported, "b/db"), skep_pools::POOL_MANAGER);

    let imported = translated(&CILIUM.replace("unused {", "unused {metadata: {labels: {a: b}}, "), &[]).await;
    assert_spec(&imported, "BGPPeer rack-10-0-0-1", &json!({"announcePodCIDRs": true}));
}

#[tokio::test]
async fn what_cannot_be_translated_is_a_problem() {
    for (objects, from, to, expected) in [
        (
            METALLB,
            "holdTime: 1m",
            "bfdProfile: fast",
            "this bfdProfile. Check that you can do without it. BGPPeer metallb-system/one",
        ),
        (METALLB, "aggregationLength: 32", "aggregationLength: 24", "this aggregationLength."),
        (METALLB, "198.51.100.0/24", "198.51.100.0/23", "this avoidBuggyIPs."),
        (METALLB, "peerAddress: 10.0.0.2", "interface: eth0", "invalid and left out (spec.address"),
        (METALLB, "{name: router}", "{name: absent}", "password of these objects is missing"),
        (METALLB, "ipAddressPools: [near], ", "", "AddressPool far gets the nodes"),
        (METALLB, "192.0.2.0/28", "192.0.2.0/30", "another controller. Service a/web"),
        (CILIUM, "io.kubernetes.service.namespace: b}}}}", "a: b}}}}", "`autoAssign: false`"),
        (CILIUM, "[LoadBalancerIP]", "[ClusterIP]", "announcement of ClusterIPs"),
        (
            CILIUM,
            "io.kubernetes.service.namespace: a",
            "io.kubernetes.service.name: web",
            "of their own. Service a/hidden",
        ),
    ] {
        assert!(objects.contains(from), "{from}");
        let services = if objects == METALLB {
            &[("a/web", "192.0.2.9")][..]
        } else {
            &[("a/web", "192.0.2.17"), ("a/hidden", "192.0.2.18")]
        };
        assert_has(&translated(&objects.replace(from, to), services).await.problems, &[expected]);
    }
    let of_class =
        service("a/web", "192.0.2.17").replace("type:", "loadBalancerClass: io.cilium/l2-announcer, type:");
    let imported = translated(&format!("{CILIUM}{of_class}"), &[]).await;
    assert_spec(&imported, "Service a/web", &json!({"loadBalancerClass": "skep.dev/address-pool"}));
    assert_has(&imported.problems, &["in their manifests. Service a/web"]);
}

#[tokio::test]
async fn a_load_balancer_that_stays_keeps_its_services() {
    let web = service("a/web", "192.0.2.1");
    for (keep_network, objects) in [
        (true, format!("{METALLB}{CILIUM}")),
        (false, METALLB.replace("metallb-system/speaker", "a/renamed")),
    ] {
        let imported = import(keep_network, &format!("{K3S}{objects}{web}")).await;
        assert!(manager(&imported, "a/web") == "old" && !imported.objects.contains_key("AddressPool near"));
    }
}
