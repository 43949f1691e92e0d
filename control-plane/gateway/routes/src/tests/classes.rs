//! Classes with their own address, and objects that leave Skep's classes.

use super::World;
use super::ingresses::ingress;
use crate::control::{STATUS_MANAGER, Task, released};
use crate::pod::{ADDRESS, CLASS_PORTS, CONTROLLER, HTTP_PORT, SEPARATE_CONTROLLER, SHARED_ADDRESS};
use crate::{Key, Kind};
use serde_json::{Value, json};
use skep_pools::POOLS_ONLY;

impl World {
    fn class(&mut self, name: &str, controller: &str, annotations: Value) -> Key {
        let tree = json!({"metadata": {"annotations": annotations}, "spec": {"controller": controller}});
        self.put(Kind::IngressClass, &format!("/{name}"), tree)
    }

    fn site_of(&mut self, class: &str, name: &str, host: &str, path: (&str, &str)) -> Key {
        let mut tree = ingress(host, &[path], &[]);
        tree["spec"]["ingressClassName"] = class.into();
        tree["spec"]["tls"] = json!([{"secretName": class}]);
        tree["metadata"]["annotations"] = json!({crate::pod::HTTPS_REDIRECT: "false"});
        self.put(Kind::Ingress, name, tree)
    }

    /// Writes the Service of a class as the controller does, and returns it.
    fn install(&mut self, class: &str) -> Value {
        let name = format!("skep-ingress-{class}");
        let mut wanted =
            self.plan.objects(&Task::Installation, self).wanted.into_iter().map(|(_, tree)| tree);
        let Some(service) = wanted.find(|tree| tree["metadata"]["name"] == name) else { return Value::Null };
        self.put(Kind::Service, &format!("kube-system/{name}"), service.clone());
        service
    }
}

fn target(service: &Value) -> u16 {
    service["spec"]["ports"][0]["targetPort"].as_u64().unwrap().try_into().unwrap()
}

#[test]
fn a_separate_class_changes_nothing_at_the_shared_address_however_it_is_misspelled() {
    let (pool, addresses) = (Some("metallb.io/address-pool"), Some("metallb.io/loadBalancerIPs"));
    for (name, controller, key, value, request) in [
        ("lan", SEPARATE_CONTROLLER, ADDRESS, "inner", pool),
        ("lan", SEPARATE_CONTROLLER, ADDRESS, "10.0.0.1,fd00::1", addresses),
        ("lan", SEPARATE_CONTROLLER, ADDRESS, "10.0.0.1,10.0.0.2", None),
        ("lan", SEPARATE_CONTROLLER, ADDRESS, "10.0.0.300", None),
        ("lan", SEPARATE_CONTROLLER, ADDRESS, "", None),
        ("lan", SEPARATE_CONTROLLER, "gateway.skep.io/address", "inner", None),
        ("l.an", SEPARATE_CONTROLLER, ADDRESS, "inner", None),
        ("lan", "skep.dev/separate-gate", "address", "inner", None),
        ("lan", CONTROLLER, ADDRESS, "inner", None),
        ("nginx", CONTROLLER, "gateway.skep.dev/adress", "inner", None),
        ("nginx", CONTROLLER, SHARED_ADDRESS, "false", None),
        ("nginx-internal", CONTROLLER, "team", "a", None),
    ] {
        let (mut world, case) = (World::new(), format!("{name} {controller} {key}={value}"));
        world.site_of("skep", "a/public", "both.test", ("/", "web"));
        let before = world.plan.table().clone();
        let settings = json!({
            key: value, "gateway.skep.dev/default-certificate": "a/inner", "gateway.skep.dev/trusted-proxies": "10.0.0.0/8",
        });
        let class = world.class(name, controller, settings);
        for (number, host) in ["both.test", "inner.test", "*.test", ""].iter().enumerate() {
            world.site_of(name, &format!("a/inner-{number}"), host, ("/admin", "api"));
        }
        assert_eq!(*world.plan.table(), before, "{case}");
        let service = world.install(name);
        let mut after = world.plan.table().clone();
        after.ports.retain(|number, _| !CLASS_PORTS.contains(number));
        assert_eq!(after, before, "{case}");
        assert_eq!(world.reasons(&class).contains(&"NoAddress"), request.is_none(), "{case}");
        let spec = &service["spec"];
        assert_eq!(spec["type"].is_null(), request.is_none(), "{case}");
        if let Some(request) = request {
            assert_eq!(service["metadata"]["annotations"], json!({request: value}));
            assert!(
                spec["loadBalancerClass"] == POOLS_ONLY && spec["allocateLoadBalancerNodePorts"] == false
            );
            let answers = ["/admin", "/"].map(|path| world.answer(target(&service), "both.test", path));
            assert_eq!(answers, ["a/api", "404"]);
        }
    }
}

#[test]
fn sites_follow_their_class_and_ports_belong_to_one_service() {
    let mut world = World::new();
    world.class("lan", CONTROLLER, json!({SHARED_ADDRESS: "true"}));
    world.site_of("lan", "a/site", "site", ("/", "web"));
    assert_eq!(world.answer(HTTP_PORT, "site", "/"), "a/web");
    let class = world.class("lan", SEPARATE_CONTROLLER, json!({ADDRESS: "inner"}));
    let service = world.install("lan");
    let port = target(&service);
    assert_eq!([HTTP_PORT, port].map(|port| world.answer(port, "site", "/")), ["404", "a/web"]);
    let rival = world.site_of("skep", "b/rival", "site", ("/", "web"));
    assert_eq!(world.reasons(&rival), ["HostTaken"]);

    // The Service of a deleted class leads to the same ports.
    world.put(Kind::Service, "kube-system/skep-ingress-former", service);
    assert!(!world.plan.table().ports.contains_key(&port));
    let moved = target(&world.install("lan"));
    let table = world.plan.table().clone();
    assert!(moved != port && world.answer(moved, "site", "/") == "a/web");
    world.restart();
    assert_eq!((target(&world.install("lan")), world.plan.table()), (moved, &table));

    let mut changed = world.install("lan");
    changed["spec"]["loadBalancerClass"].take();
    world.put(Kind::Service, "kube-system/skep-ingress-lan", changed);
    assert_eq!(world.reasons(&class), ["NoAddress"]);

    world.put(Kind::Service, "kube-system/skep-ingress-of-a-user", json!({}));
    world.plan.remove(&class);
    world.plan.update();
    assert!(!world.plan.table().ports.contains_key(&moved));
    let obsolete = world.plan.objects(&Task::Installation, &world).obsolete;
    let names: Vec<&str> = obsolete.iter().map(|(_, object)| &*object.meta().name).collect();
    assert_eq!(names, ["skep-ingress-former", "skep-ingress-lan"]);
}

#[test]
fn an_object_that_is_not_served_loses_only_what_skep_has_written() {
    let mut world = World::new();
    let wrote = |manager: &str, fields: Value| json!({"manager": manager, "fieldsV1": {"f:status": fields}});
    let address = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    for (manager, status) in [(STATUS_MANAGER, &json!({"loadBalancer": {}})), ("traefik", &address)] {
        let managers = [wrote(manager, json!({"f:loadBalancer": {"f:ingress": {}}}))];
        let key = world.put(
            Kind::Ingress,
            "a/site",
            json!({"metadata": {"managedFields": managers}, "status": address}),
        );
        assert_eq!(world.status(&key), *status);
    }

    let [accepted, programmed] =
        ["Accepted", "Programmed"].map(|kind| json!({"type": kind, "observedGeneration": 1}));
    let own = json!({
        "f:addresses": {}, "f:listeners": {r#"k:{"name":"http"}"#: {}},
        "f:conditions": {r#"k:{"type":"Accepted"}"#: {}, r#"k:{"type":"Programmed"}"#: {}},
    });
    let other = json!({"f:conditions": {r#"k:{"type":"Accepted"}"#: {"f:message": {}}}});
    let gateway = json!({
        "metadata": {"managedFields": [wrote(STATUS_MANAGER, own), wrote("other", other)]},
        "status": {"addresses": [{}], "listeners": [{"name": "http"}], "conditions": [accepted, programmed]},
    });
    let key = world.put(Kind::Gateway, "a/main", gateway);
    assert_eq!(world.status(&key), json!({"listeners": [], "conditions": [accepted]}));

    let parents = [CONTROLLER, "example.com/other"].map(|name| json!({"controllerName": name}));
    let key = world.put(Kind::HttpRoute, "a/site", json!({"status": {"parents": parents}}));
    let rest = json!({"parents": [parents[1]]});
    assert_eq!([&world.status(&key), &released(&world.objects[&key]).unwrap()["status"]], [&rest; 2]);
}

#[test]
fn only_public_classes_of_an_upgraded_cluster_keep_the_shared_address_unasked() {
    let mut world = World::new();
    let list = json!({"nginx.ingress.kubernetes.io/allowlist-source-range": "10.0.0.0/8"});
    for (class, annotations) in [("nginx", json!({})), ("nginx-internal", json!({})), ("lan", list)] {
        world.class(class, CONTROLLER, annotations);
    }
    let classes = ["skep", "nginx", "nginx-internal", "lan", "later"];
    for class in classes {
        world.site_of(class, &format!("a/{class}"), class, ("/", "web"));
    }
    let served = |world: &World| classes.map(|host| world.answer(HTTP_PORT, host, "/") != "404");
    assert_eq!(served(&world), [true, false, false, false, false]);

    // The Service of the gateway pods, as 0.4.0 leaves it.
    world.put(Kind::Service, "kube-system/skep-gateway", json!({}));
    assert_eq!((served(&world), world.plan.awaits_upgrade()), ([true, true, false, true, false], true));
    world.record();
    let later = world.class("later", CONTROLLER, json!({}));
    world.record();
    for _ in 0..2 {
        assert_eq!((served(&world), world.plan.awaits_upgrade()), ([true, true, false, true, false], false));
        assert_eq!(world.reasons(&later), ["NoAddress"]);
        world.restart();
    }
}
