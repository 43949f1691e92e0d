use super::plan::{allocations_of, plan};
use super::{Claim, Plan, Pools, PortRange, Ranges, ServiceRange};
use serde_json::{Value, json};
use skep_api::{Context, Strategy};
use skep_kinds::service::Service;
use skep_testing::Random;
use std::collections::HashMap;
use std::net::IpAddr;

fn range() -> Ranges {
    "10.96.0.0/24".parse().unwrap()
}

fn both() -> Ranges {
    "10.96.0.0/24,fd00:10:96::/112".parse().unwrap()
}

/// Prepares a Service as its strategy does before allocation.
fn prepare(new: &mut Value, old: Option<&Value>) {
    match old {
        None => Service.prepare_create(new, &Context { now: jiff::Timestamp::UNIX_EPOCH, user: "" }),
        Some(old) => Service.prepare_update(new, old),
    }
}

fn service(spec: Value) -> Value {
    json!({"metadata": {"name": "s"}, "spec": spec})
}

fn fill(new: &mut Value, old: Option<&Value>, taken: &[Claim]) -> Result<Plan, Vec<String>> {
    fill_in(range(), new, old, taken)
}

fn fill_in(
    ranges: Ranges,
    new: &mut Value,
    old: Option<&Value>,
    taken: &[Claim],
) -> Result<Plan, Vec<String>> {
    prepare(new, old);
    plan(new, old, &Pools::new(&ranges, &[]), &PortRange::default(), 7, |c| taken.contains(c))
        .map_err(|errors| errors.iter().map(ToString::to_string).collect())
}

fn ip(text: &str) -> Claim {
    Claim::Ip(text.parse().unwrap())
}

#[test]
fn service_cidrs_are_parsed_and_bounded() {
    let wide: ServiceRange = "10.96.0.0/16".parse().unwrap();
    assert_eq!((wide.first().to_string(), wide.size()), ("10.96.0.1".into(), 65_534));
    for (text, inside) in [
        ("10.96.0.0", false),
        ("10.96.0.1", true),
        ("10.96.255.254", true),
        ("10.96.255.255", false),
        ("10.95.0.1", false),
        ("10.97.0.0", false),
    ] {
        assert_eq!(wide.contains(text.parse().unwrap()), inside, "{text}");
    }
    for bad in [
        "10.96.0.0",
        "10.96.0.1/16",
        "10.96.0.0/30",
        "fd00::/126",
        "10.96.0.0/33",
        "10.96.0.0/2",
        "10.96.0.0/0",
        "x/16",
        "fd00::/0",
        "fd00::/48",
        "fd00::1/112",
        "",
    ] {
        assert!(bad.parse::<ServiceRange>().is_err(), "{bad}");
    }
    for (smallest, size) in [("10.96.0.0/29", 6), ("fd00::/125", 7)] {
        assert_eq!(smallest.parse::<ServiceRange>().unwrap().size(), size);
    }
    let six: ServiceRange = "fd00::/112".parse().unwrap();
    assert_eq!(
        (six.first().to_string(), six.size(), six.to_string()),
        ("fd00::1".into(), 65_535, "fd00::/112".into())
    );
    for (text, inside) in [("fd00::", false), ("fd00::ffff", true), ("fd00::1:0", false), ("0.0.0.1", false)]
    {
        assert_eq!(six.contains(text.parse().unwrap()), inside, "{text}");
    }
    let widest: ServiceRange = "fd00::/64".parse().unwrap();
    assert_eq!(
        (widest.size(), widest.nth(u64::MAX - 1).to_string()),
        (u64::MAX, "fd00::ffff:ffff:ffff:ffff".into())
    );
    assert!(!wide.contains("::10.96.0.1".parse().unwrap()), "an IPv6 address is never in an IPv4 CIDR");
    for bad in ["", "10.0.0.0/24,10.1.0.0/24", "10.0.0.0/24,fd00::/112,fd01::/112", "10.0.0.0/24,"] {
        assert!(bad.parse::<Ranges>().is_err(), "{bad}");
    }
}

#[test]
fn node_ports_for_static_allocation_are_used_last() {
    let allocate = |taken: &[Claim]| {
        let mut s = service(json!({"type": "NodePort", "ports": [{"port": 80}]}));
        fill(&mut s, None, taken).unwrap();
        s["spec"]["ports"][0]["nodePort"].as_u64().unwrap()
    };
    let mut taken: Vec<Claim> = (30_174..=32_767).map(Claim::Port).collect();
    assert_eq!(allocate(&taken), 30_173);
    taken.push(Claim::Port(30_173));
    assert!((30_000..30_173).contains(&allocate(&taken)));
}

#[test]
fn new_service_gets_an_address_above_the_static_band() {
    let mut s = service(json!({"type": "ClusterIP", "ports": [{"port": 80}]}));
    let plan = fill(&mut s, None, &[]).unwrap();
    let got: IpAddr = s["spec"]["clusterIP"].as_str().unwrap().parse().unwrap();
    let low = (0..16).map(|n| range().first.nth(n)).any(|ip| ip == got);
    assert!(range().first.contains(got) && !low, "{got} is not above the band for static allocation");
    assert_eq!(plan, Plan { claim: vec![Claim::Ip(got)], release: vec![] });
    assert_eq!(s["spec"]["clusterIPs"], json!([got.to_string()]));
    assert_eq!(
        (&s["spec"]["ipFamilies"], &s["spec"]["ipFamilyPolicy"]),
        (&json!(["IPv4"]), &json!("SingleStack"))
    );
    assert_eq!(s["spec"]["ports"][0].get("nodePort"), None);
}

#[test]
fn headless_and_external_services_get_no_address() {
    for (spec, shown) in [
        (json!({"type": "ClusterIP", "clusterIP": "None"}), json!(["None"])),
        (
            json!({"clusterIP": "None", "ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv4", "IPv6"]}),
            json!(["None"]),
        ),
        (json!({"type": "ExternalName", "externalName": "x.y"}), Value::Null),
    ] {
        let mut s = service(spec);
        assert_eq!(fill(&mut s, None, &[]).unwrap(), Plan::default());
        assert_eq!(s["spec"].get("clusterIPs").cloned().unwrap_or_default(), shown);
    }
}

#[test]
fn taken_or_invalid_addresses_and_ports_are_rejected() {
    let port = |n: u32| json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": n}]});
    let taken = [ip("10.96.0.9"), Claim::Port(30_100)];
    for (spec, says) in [
        (
            json!({"clusterIP": "10.96.0.9"}),
            "spec.clusterIPs: Invalid value: [\"10.96.0.9\"]: failed to allocate IP 10.96.0.9: provided IP is already allocated",
        ),
        (
            json!({"clusterIP": "10.97.0.9"}),
            "spec.clusterIPs: Invalid value: [\"10.97.0.9\"]: failed to allocate IP 10.97.0.9: the provided network does not match the current range",
        ),
        (
            json!({"clusterIP": "nope"}),
            "spec.clusterIPs[0]: Invalid value: \"nope\": must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
        ),
        (port(30_100), "spec.ports[0].nodePort: Invalid value: 30100: provided port is already allocated"),
        (
            port(80),
            "spec.ports[0].nodePort: Invalid value: 80: provided port is not in the valid range. The range of valid ports is 30000-32767",
        ),
        (
            port(70_000),
            "spec.ports[0].nodePort: Invalid value: 70000: provided port is not in the valid range. The range of valid ports is 30000-32767",
        ),
        (
            json!({"ipFamilyPolicy": "RequireDualStack"}),
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not configured for dual-stack services",
        ),
    ] {
        assert_eq!(fill(&mut service(spec.clone()), None, &taken).unwrap_err(), [says], "{spec}");
    }
}

#[test]
fn cluster_ip_cannot_be_changed() {
    let mut old = service(json!({"type": "ClusterIP", "clusterIP": "10.96.0.20", "ports": [{"port": 80}]}));
    fill(&mut old, None, &[]).unwrap();
    let mut moved = old.clone();
    moved["spec"]["clusterIP"] = "10.96.0.21".into();
    let plan = fill(&mut moved, Some(&old), &allocations_of(&old)).unwrap();
    assert_eq!(plan.claim, []);
    let wrong = Service.validate_update(&moved, &old);
    assert!(wrong.iter().any(|e| e.to_string().contains("may not change once set")), "{wrong:?}");
}

#[test]
fn dual_stack_services_get_an_address_per_family() {
    let dual = json!({"type": "ClusterIP", "ipFamilyPolicy": "PreferDualStack", "ports": [{"port": 80}]});
    let mut s = service(dual);
    let plan = fill_in(both(), &mut s, None, &[]).unwrap();
    assert_eq!((plan.claim.len(), &s["spec"]["ipFamilies"]), (2, &json!(["IPv4", "IPv6"])));
    let ips: Vec<IpAddr> = s["spec"]["clusterIPs"]
        .as_array()
        .unwrap()
        .iter()
        .map(|ip| ip.as_str().unwrap().parse().unwrap())
        .collect();
    assert!(range().first.contains(ips[0]) && both().second.unwrap().contains(ips[1]), "{ips:?}");
    assert_eq!(s["spec"]["clusterIP"], ips[0].to_string());
    assert_eq!(allocations_of(&s), plan.claim);
    // Removing a family releases its address; adding it again allocates the requested one.
    let mut one = s.clone();
    one["spec"]["ipFamilyPolicy"] = "SingleStack".into();
    let plan = fill_in(both(), &mut one, Some(&s), &allocations_of(&s)).unwrap();
    assert_eq!((plan.claim, plan.release), (vec![], vec![Claim::Ip(ips[1])]));
    assert_eq!(
        (&one["spec"]["clusterIPs"], &one["spec"]["ipFamilies"]),
        (&json!([ips[0]]), &json!(["IPv4"]))
    );
    let mut up = one.clone();
    up["spec"]["ipFamilyPolicy"] = "RequireDualStack".into();
    up["spec"]["clusterIPs"] = json!([ips[0], "fd00:10:96::99"]);
    let plan = fill_in(both(), &mut up, Some(&one), &allocations_of(&one)).unwrap();
    assert_eq!((plan.claim, plan.release), (vec![ip("fd00:10:96::99")], vec![]));
    // Requested addresses that are in use or outside the range are rejected.
    for (requested, why) in
        [("fd00:10:96::98", "already allocated"), ("fd00:10:97::1", "does not match the current range")]
    {
        let mut up = one.clone();
        up["spec"]["ipFamilyPolicy"] = "RequireDualStack".into();
        up["spec"]["clusterIPs"] = json!([ips[0], requested]);
        let errors =
            fill_in(both(), &mut up, Some(&one), &[Claim::Ip(ips[0]), ip("fd00:10:96::98")]).unwrap_err();
        assert!(errors[0].contains(why), "{errors:?}");
    }
    let mut six = service(json!({"type": "ClusterIP", "ipFamilies": ["IPv6"], "ports": [{"port": 80}]}));
    fill_in(both(), &mut six, None, &[]).unwrap();
    assert!(six["spec"]["clusterIP"].as_str().unwrap().starts_with("fd00:10:96::"));
    assert_eq!(six["spec"]["ipFamilyPolicy"], "SingleStack");
}

/// Updates a Service. Returns the new version and its plan.
fn changed(old: &Value, spec: Value) -> (Value, Plan) {
    let mut new = service(spec);
    let taken = allocations_of(old);
    let plan = fill(&mut new, Some(old), &taken).unwrap();
    (new, plan)
}

#[test]
fn updates_keep_or_release_allocations() {
    let mut old =
        service(json!({"type": "NodePort", "ports": [{"name": "a", "port": 80}, {"name": "b", "port": 81}]}));
    fill(&mut old, None, &[]).unwrap();
    let address = old["spec"]["clusterIP"].clone();
    let node = |s: &Value, i: usize| s["spec"]["ports"][i].get("nodePort").cloned().unwrap_or_default();
    // Omitted addresses and node ports are kept.
    let (new, plan) = changed(
        &old,
        json!({"type": "NodePort", "ports": [{"name": "a", "port": 80}, {"name": "b", "port": 81}]}),
    );
    assert_eq!(
        (&new["spec"]["clusterIP"], node(&new, 0), node(&new, 1)),
        (&address, node(&old, 0), node(&old, 1))
    );
    assert_eq!(plan, Plan::default());
    // Another order of the ports changes nothing either.
    let (new, plan) = changed(
        &old,
        json!({"type": "NodePort", "ports": [{"name": "b", "port": 81}, {"name": "a", "port": 80}]}),
    );
    assert_eq!((node(&new, 0), node(&new, 1), plan), (node(&old, 1), node(&old, 0), Plan::default()));
    // Removing a port releases its node port.
    let (_, plan) = changed(&old, json!({"type": "NodePort", "ports": [{"name": "b", "port": 81}]}));
    assert_eq!(plan.release, [Claim::Port(node(&old, 0).as_u64().unwrap() as u16)]);
    // The type ClusterIP releases both node ports, even if the client still sends them.
    let mut spec = old["spec"].clone();
    spec["type"] = "ClusterIP".into();
    let (new, plan) = changed(&old, spec);
    assert_eq!((node(&new, 0), plan.release.len(), plan.claim.len()), (Value::Null, 2, 0));
    assert_eq!(new["spec"]["clusterIP"], address);
    // The type ExternalName releases everything.
    let mut spec = old["spec"].clone();
    spec["type"] = "ExternalName".into();
    let (new, plan) = changed(&old, spec);
    assert_eq!(
        (new["spec"].get("clusterIP"), new["spec"].get("clusterIPs"), plan.release.len()),
        (None, None, 3)
    );
    // Changing an ExternalName to a ClusterIP allocates an address.
    let external = service(json!({"type": "ExternalName"}));
    let (_, plan) = changed(&external, json!({"type": "ClusterIP"}));
    assert_eq!((plan.claim.len(), plan.release.len()), (1, 0));
}

#[test]
fn same_port_of_two_protocols_shares_a_node_port() {
    let mut s = service(json!({"type": "NodePort", "ports": [
        {"name": "u", "port": 53, "protocol": "UDP"}, {"name": "t", "port": 53, "protocol": "TCP"}, {"name": "m", "port": 90}]}));
    let plan = fill(&mut s, None, &[]).unwrap();
    let node = |i: usize| s["spec"]["ports"][i]["nodePort"].as_u64().unwrap();
    assert_eq!(node(0), node(1));
    assert_ne!(node(0), node(2));
    assert_eq!(plan.claim.len(), 3);
}

#[test]
fn load_balancers_get_node_and_health_check_ports() {
    let mut s =
        service(json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"port": 80}]}));
    assert_eq!(fill(&mut s, None, &[]).unwrap().claim.len(), 3);
    assert!(s["spec"]["healthCheckNodePort"].as_u64().unwrap() >= 30_000);
    let mut s = service(
        json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 80}]}),
    );
    assert_eq!(fill(&mut s, None, &[]).unwrap().claim.len(), 1);
}

/// Thousands of random creates, updates and deletes: only free addresses and ports are allocated, none twice, and the fields of
/// Services match the allocations.
#[test]
fn random_writes_never_allocate_twice() {
    let mut random = Random::new(1);
    let mut draw = |bound: u64| random.below(bound);
    let mut services: HashMap<u64, Value> = HashMap::new();
    let mut claims: HashMap<Claim, u64> = HashMap::new();
    let (mut full, mut done) = (0, 0);
    let pools = Pools::new(&both(), &[]);
    for _ in 0..20_000 {
        let who = draw(400);
        let old = services.get(&who).cloned();
        if let Some(old) = old.as_ref().filter(|_| draw(4) == 0) {
            for claim in allocations_of(old) {
                assert_eq!(claims.remove(&claim), Some(who));
            }
            services.remove(&who);
            continue;
        }
        let kind = ["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"][draw(4) as usize];
        let mut spec =
            json!({"type": kind, "ports": [{"name": "a", "port": draw(3)}, {"name": "b", "port": draw(3)}]});
        if draw(8) == 0 && old.is_none() && kind != "ExternalName" {
            spec["clusterIP"] = format!("10.96.0.{}", draw(256)).into();
        }
        if draw(8) == 0 && kind != "ClusterIP" && kind != "ExternalName" {
            spec["ports"][0]["nodePort"] = (30_000 + draw(40)).into();
        }
        if draw(2) == 0 && kind != "ExternalName" {
            spec["ipFamilyPolicy"] = ["SingleStack", "PreferDualStack"][draw(2) as usize].into();
        }
        let mut new = service(spec);
        prepare(&mut new, old.as_ref());
        let ports = PortRange::new(30_000..=30_400);
        match plan(&mut new, old.as_ref(), &pools, &ports, draw(u64::MAX), |c| claims.contains_key(c)) {
            Err(_) => full += 1,
            Ok(plan) => {
                done += 1;
                for claim in plan.release {
                    assert_eq!(claims.remove(&claim), Some(who));
                }
                for claim in plan.claim {
                    assert_eq!(claims.insert(claim, who), None);
                }
                let mut mine: Vec<Claim> =
                    claims.iter().filter(|(_, w)| **w == who).map(|(c, _)| c.clone()).collect();
                mine.sort();
                assert_eq!(mine, allocations_of(&new));
                services.insert(who, new);
            }
        }
    }
    assert!(full > 100 && done > 10_000, "{full} refused, {done} done");
}

#[test]
fn addresses_come_from_all_service_cidrs_that_are_ready() {
    let object = |cidr: &str, ready: &str| json!({"spec": {"cidrs": [cidr]}, "status": {"conditions": [{"type": "Ready", "status": ready}]}});
    let mut objects =
        [object("10.96.0.0/24", "True"), object("10.97.0.0/30", "True"), object("10.98.0.0/24", "False")];
    let allocate = |objects: &[Value], requested: &str, taken: &dyn Fn(&Claim) -> bool| {
        let mut new = service(json!({"clusterIP": requested, "ports": [{"port": 80}]}));
        prepare(&mut new, None);
        let objects: Vec<_> = objects.iter().map(skep_views::FromTree::from_tree).collect();
        let planned = plan(&mut new, None, &Pools::new(&range(), &objects), &PortRange::default(), 7, taken);
        planned.map(|_| new["spec"]["clusterIP"].as_str().unwrap().to_owned()).ok()
    };
    let own_are_taken = |claim: &Claim| matches!(claim, Claim::Ip(ip) if range().first.contains(*ip));
    assert!(allocate(&objects, "", &|_| false).unwrap().starts_with("10.96.0."));
    assert!(allocate(&objects, "", &own_are_taken).unwrap().starts_with("10.97.0."));
    assert_eq!(allocate(&objects, "", &|_| true), None);
    assert_eq!(allocate(&objects, "10.97.0.2", &|_| false).unwrap(), "10.97.0.2");
    assert_eq!(allocate(&objects, "10.98.0.2", &|_| false), None);
    objects[0]["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    assert!(allocate(&objects, "", &|_| false).unwrap().starts_with("10.97.0."));
}

/// Allocation through the API, over a real store.
mod with_store {
    use crate::Handlers;
    use crate::alloc::Services;
    use crate::server::Limits;
    use crate::tests::{TestServer, names, test_server_with_caches};
    use serde_json::json;
    use std::sync::Arc;

    async fn test_server() -> TestServer {
        test_server_with_caches(Limits::default(), |caches| {
            let mut handlers = Handlers::default();
            handlers.txn_hook(
                "",
                "services",
                Arc::new(Services::new(caches, super::range(), Default::default())),
            );
            handlers
        })
        .await
    }

    fn service_with_ip(name: &str, ip: &str) -> serde_json::Value {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"clusterIP": ip, "ports": [{"port": 80}]}})
    }

    const SERVICES: &str = "/api/v1/namespaces/d/services";
    const ADDRESSES: &str = "/apis/networking.k8s.io/v1/ipaddresses";

    #[tokio::test]
    async fn ip_address_object_is_created_and_deleted_with_its_service() {
        let test_server = test_server().await;
        let made = test_server.json("POST", SERVICES, service_with_ip("a", "10.96.0.9")).await;
        assert_eq!(made.code, 201, "{}", made.body);
        let address = test_server.get(&format!("{ADDRESSES}/10.96.0.9")).await.body;
        let parent = json!({"group": "", "resource": "services", "namespace": "d", "name": "a"});
        assert_eq!(address["spec"]["parentRef"], parent);
        assert_eq!(address["metadata"]["resourceVersion"], made.body["metadata"]["resourceVersion"]);
        assert_eq!(test_server.send("DELETE", &format!("{SERVICES}/a"), "", "").await.code, 200);
        assert_eq!(names(&test_server.get(ADDRESSES).await.body), Vec::<String>::new());
    }

    #[tokio::test]
    async fn address_with_a_foreign_ip_address_object_is_not_allocated() {
        let test_server = test_server().await;
        let kept = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IPAddress", "metadata": {"name": "10.96.0.9"},
            "spec": {"parentRef": {"resource": "gateways", "name": "g"}}});
        assert_eq!(test_server.json("POST", ADDRESSES, kept).await.code, 201);
        let refused = test_server.json("POST", SERVICES, service_with_ip("a", "10.96.0.9")).await;
        assert_eq!(refused.code, 422, "{}", refused.body);
        assert!(refused.body["message"].as_str().unwrap().contains("provided IP is already allocated"));
    }
}

#[test]
fn a_service_keeps_its_node_port_outside_a_changed_range() {
    let with = |port: u16| {
        let mut new = service(json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]}));
        prepare(&mut new, None);
        new
    };
    let pools = Pools::new(&range(), &[]);
    let planned = |new: &mut Value, old: Option<&Value>, range: &str| {
        plan(new, old, &pools, &range.parse().unwrap(), 7, |_| false).is_ok()
    };
    let mut old = with(443);
    assert!(planned(&mut old, None, "80-32767"));
    assert!(planned(&mut old.clone(), Some(&old), "30000-32767"));
    assert!(!planned(&mut with(443), None, "30000-32767"));
}
