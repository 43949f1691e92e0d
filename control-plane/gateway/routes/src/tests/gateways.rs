use super::World;
use crate::control::Task;
use crate::{GATEWAY_API, Key, Kind, Name};
use serde_json::{Value, json};
use skep_allocations::Meter;

const PORT: u16 = crate::pod::GATEWAY_PORTS.start;

/// Creates a Gateway with HTTP on port 80, and records its port in the pods as the controller does.
fn gateway(world: &mut World, name: &str) -> Key {
    let listener = json!({"name": "http", "port": 80, "protocol": "HTTP"});
    let key = world.put(
        Kind::Gateway,
        name,
        json!({"spec": {"gatewayClassName": "skep", "listeners": [listener]}}),
    );
    world.record();
    key
}

fn route(host: &str, path: &str, backend: &str) -> Value {
    let (namespace, name) = backend.split_once('/').unwrap();
    let rule = json!({
        "matches": [{"path": {"value": path}}], "backendRefs": [{"namespace": namespace, "name": name, "port": 80}],
    });
    json!({"spec": {"parentRefs": [{"name": "main"}], "hostnames": [host], "rules": [rule]}})
}

fn reasons(holder: &Value) -> Vec<&str> {
    holder["conditions"]
        .as_array()
        .unwrap()
        .iter()
        .map(|condition| condition["reason"].as_str().unwrap())
        .collect()
}

#[test]
fn a_backend_in_another_namespace_needs_a_grant() {
    let mut world = World::new();
    gateway(&mut world, "a/main");
    let key = world.put(Kind::HttpRoute, "a/site", route("example.com", "/", "b/web"));
    assert_eq!(reasons(&world.status(&key)["parents"][0]), ["Accepted", "RefNotPermitted"]);
    assert_eq!(world.answer(PORT, "example.com", "/"), "500");
    let from = json!({"group": GATEWAY_API, "kind": "HTTPRoute", "namespace": "a"});
    let spec = json!({"from": [from], "to": [{"group": "", "kind": "Service"}]});
    let grant = world.put(Kind::ReferenceGrant, "b/grant", json!({"spec": spec}));
    assert_eq!(world.answer(PORT, "example.com", "/"), "b/web");
    world.plan.remove(&grant);
    assert!(world.plan.update().contains(&key));
    assert_eq!(world.answer(PORT, "example.com", "/"), "500");
}

#[test]
fn routes_and_ingresses_follow_the_annotation_that_keeps_unreachable_nodes() {
    let mut world = World::new();
    gateway(&mut world, "a/main");
    world.put(Kind::HttpRoute, "a/site", route("example.com", "/", "a/web"));
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    let rules = json!([{"host": "example.com", "http": {"paths": paths}}]);
    world.put(Kind::Ingress, "a/site", json!({"spec": {"ingressClassName": "skep", "rules": rules}}));
    for (value, keeps) in [("keep", true), ("exclude", false)] {
        let metadata = json!({"annotations": {"skep.dev/unreachable-nodes": value}});
        world.put(Kind::Service, "a/web", json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}}));
        for port in [PORT, crate::pod::HTTP_PORT] {
            let listener = world.plan.table().ports[&port].listener("example.com").unwrap();
            let entry = listener.hosts_for("example.com").next().unwrap().first().unwrap();
            assert_eq!(entry.rule.backends[0].upstream.as_ref().unwrap().keeps_unreachable, keeps, "{port}");
        }
    }
}

#[test]
fn an_unknown_filter_answers_500_and_entries_of_other_controllers_stay() {
    let mut world = World::new();
    gateway(&mut world, "a/main");
    world.put(Kind::HttpRoute, "a/site", route("example.com", "/", "a/web"));
    let mut admin = route("example.com", "/admin", "a/api");
    admin["spec"]["rules"][0]["filters"] = json!([{"type": "ExternalAuth"}]);
    let other = json!({"controllerName": "example.com/other", "parentRef": {"name": "other"}});
    admin["status"] = json!({"parents": [other]});
    let key = world.put(Kind::HttpRoute, "a/admin", admin);
    assert_eq!(world.answer(PORT, "example.com", "/admin"), "500");
    let status = world.status(&key);
    assert_eq!((&status["parents"][0], reasons(&status["parents"][1])[0]), (&other, "UnsupportedValue"));
}

#[test]
fn a_gateway_keeps_its_port_in_the_pods() {
    let mut world = World::new();
    let first = gateway(&mut world, "a/main");
    let second = gateway(&mut world, "a/before");
    let ports =
        world.plan.table().ports.iter().map(|(number, port)| (*number, port.gateway.clone().unwrap()));
    assert_eq!(ports.collect::<Vec<_>>(), [(PORT, first.name), (PORT + 1, second.name)]);
}

#[test]
fn a_change_costs_the_same_among_ten_times_as_many_routes() {
    let cost = |routes: usize| {
        let mut world = World::new();
        gateway(&mut world, "a/main");
        for number in 0..routes {
            world.add(
                Kind::HttpRoute,
                &format!("a/r{number}"),
                route(&format!("h{number}.test"), "/", "a/web"),
            );
        }
        world.plan.update();
        let meter = Meter::start(usize::MAX);
        world.put(Kind::HttpRoute, "a/r7", route("h7.test", "/", "a/api"));
        let total = meter.stop().total;
        assert_eq!(world.answer(PORT, "h7.test", "/"), "a/api");
        let incremental = world.plan.table().clone();
        world.restart();
        assert_eq!(*world.plan.table(), incremental);
        total
    };
    let (few, many) = (cost(100), cost(1000));
    assert!(many < 2 * few, "{many} bytes instead of {few}");
}

#[test]
fn a_listener_orders_its_certificate_only_into_its_own_namespace() {
    let mut world = World::new();
    let from = json!({"group": GATEWAY_API, "kind": "Gateway", "namespace": "a"});
    world.put(
        Kind::ReferenceGrant,
        "b/grant",
        json!({"spec": {"from": [from], "to": [{"group": "", "kind": "Secret"}]}}),
    );
    let listener = |namespace: &str| {
        let tls = json!({"certificateRefs": [{"namespace": namespace, "name": "tls"}]});
        json!({"name": namespace, "port": 443, "protocol": "HTTPS", "hostname": format!("{namespace}.test"), "tls": tls})
    };
    let spec = json!({"gatewayClassName": "skep", "listeners": [listener("a"), listener("b")]});
    let metadata = json!({"annotations": {crate::inputs::ACME: "true"}});
    let key = world.put(Kind::Gateway, "a/main", json!({"metadata": metadata, "spec": spec}));
    let order = world.plan.order(&Name::new("a", "tls"), &world).unwrap();
    assert!(order.hosts == ["a.test"] && order.obstacle.unwrap().contains("port 80"));
    assert_eq!(world.plan.order(&Name::new("b", "tls"), &world), None);
    assert!(world.plan.warnings(&key, &world)[0].message.contains("listener b "));
}

#[test]
fn the_authorities_of_the_system_are_published_while_a_policy_trusts_them() {
    let mut world = World::new();
    gateway(&mut world, "a/main");
    world.put(Kind::HttpRoute, "a/site", route("example.com", "/", "a/web"));
    let wanted = |world: &World| world.plan.objects(&Task::Rights("kube-system".into()), world).wanted;
    assert!(wanted(&world).is_empty());
    let validation = json!({"hostname": "web", "wellKnownCACertificates": "System"});
    let spec =
        json!({"targetRefs": [{"group": "", "kind": "Service", "name": "web"}], "validation": validation});
    world.put(Kind::BackendTlsPolicy, "a/web", json!({"spec": spec}));
    assert_eq!(world.references(), ["ConfigMap kube-system/skep-gateway-authorities"]);
    assert_eq!(wanted(&world).pop().unwrap().1["data"]["ca.crt"], "the system's");
}

#[test]
fn a_namespace_cannot_take_all_ports_of_the_pods() {
    let mut world = World::new();
    let listener = |port: u16| json!({"name": port.to_string(), "port": port, "protocol": "HTTP"});
    let spec = json!({"gatewayClassName": "skep", "listeners": (1..=64).map(listener).collect::<Value>()});
    for number in 0..10 {
        world.add(Kind::Gateway, &format!("a/many-{number}"), json!({"spec": spec}));
    }
    gateway(&mut world, "b/main");
    let namespaces = world.plan.table().ports.values().map(|port| &*port.gateway.as_ref().unwrap().namespace);
    let (own, others): (Vec<_>, Vec<_>) = namespaces.partition(|namespace| *namespace == "a");
    assert_eq!((own.len(), others.len()), (500, 1));
}
