use crate::tests::{Imported, K3S, assert_has, import};
use serde_json::json;

const GATEWAY: &str = "
v1 Node gate-2 {metadata: {labels: {egress: 'true'}}}
v1 Node gate-1 {metadata: {labels: {egress: 'true'}}}
cilium.io/v2 CiliumEgressGatewayPolicy bank {spec: {destinationCIDRs: [203.0.113.0/24], excludedCIDRs: [203.0.113.8/29],
  selectors: [{podSelector: {matchLabels: {app: pay, io.kubernetes.pod.namespace: shop}}}],
  egressGateway: {nodeSelector: {matchLabels: {egress: 'true'}}, egressIP: 192.0.2.9}}}
";

const NAMES: &str = "
cilium.io/v2 CiliumNetworkPolicy shop/pay {spec: {endpointSelector: {matchLabels: {app: pay}}, ingress: [{}], egress: [
  {toEndpoints: [{matchLabels: {'k8s:io.kubernetes.pod.namespace': kube-system, 'k8s:k8s-app': kube-dns}}],
   toPorts: [{ports: [{port: '53', protocol: UDP}], rules: {dns: [{matchPattern: '*'}]}}]},
  {toFQDNs: [{matchName: API.example.com}, {matchPattern: '**.example.org'}], toPorts: [{ports: [{port: '443', protocol: TCP}]}]}]}}
";

async fn translated(objects: &str) -> Imported {
    import(false, &format!("{K3S}{objects}")).await
}

#[tokio::test]
async fn gateways_and_names_are_translated() {
    let imported = translated(&format!("{GATEWAY}{NAMES}")).await;
    assert_eq!(imported.problems, "");
    let namespace = |name: &str| json!({"matchLabels": {"kubernetes.io/metadata.name": name}});
    let pay = json!({"matchLabels": {"app": "pay"}});
    let spec = json!({"namespaceSelector": namespace("shop"), "podSelector": pay, "to": ["203.0.113.0/24"],
        "except": ["203.0.113.8/29"], "addresses": ["192.0.2.9"], "nodeName": "gate-1"});
    assert_eq!(imported.objects["EgressPolicy cilium-bank"]["spec"], spec);
    let policy = &imported.objects["NetworkPolicy shop/cilium-pay"];
    let names = json!({"skep.dev/egress-domains": "*.example.org:443/TCP, api.example.com:443/TCP"});
    assert_eq!(policy["metadata"]["annotations"], names);
    let dns = json!({"namespaceSelector": namespace("kube-system"), "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
    let egress = json!([{"to": [dns], "ports": [{"protocol": "UDP", "port": 53}]}]);
    assert_eq!(
        policy["spec"],
        json!({"podSelector": pay, "policyTypes": ["Ingress", "Egress"], "egress": egress})
    );

    let listed = NAMES
        .replace("[{matchPattern: '*'}]", "[{matchName: api.example.com}, {matchPattern: '**.example.org'}]");
    let policy = &translated(&listed).await.objects["NetworkPolicy shop/cilium-pay"];
    assert_eq!(policy["metadata"]["annotations"]["skep.dev/restrict-lookups"], "true");
}

#[tokio::test]
async fn what_would_mean_something_else_is_refused() {
    for (objects, old, new, part) in [
        (GATEWAY, "egressIP: 192.0.2.9", "interface: eth1", "a gateway without `egressIP`"),
        (GATEWAY, "{egress: 'true'}}, egressIP", "{egress: none}}, egressIP", "selects no node"),
        (GATEWAY, "[{podSelector", "[{nodeSelector: {matchLabels: {a: b}}, podSelector", "`nodeSelector`"),
        (
            GATEWAY,
            "app: pay",
            "io.cilium.k8s.policy.serviceaccount: pay",
            "the label io.cilium.k8s.policy.serviceaccount",
        ),
        (GATEWAY, "[203.0.113.0/24]", "[203.0.113.0/24, '::/0']", "no address of this IP family"),
        (NAMES, "**.example", "*.example", "the pattern \"*.example.org\""),
        (NAMES, "matchPattern: '*'", "matchName: other.example", "rules for DNS with other names"),
        (NAMES, "TCP}]", "TCP}], rules: {http: [{method: GET}]}", "`http`"),
        (NAMES, "ingress: [{}]", "ingress: [{fromEntities: [world]}]", "`fromEntities`"),
        (NAMES, "ingress: [{}]", "egressDeny: [{toCIDR: [10.0.0.0/8]}]", "`egressDeny`"),
    ] {
        let imported = translated(&objects.replace(old, new)).await;
        assert_has(&imported.problems, &[part]);
        assert!(imported.objects.keys().all(|name| !name.contains("cilium-")), "{part}");
    }
}
