//! The cost of a plan is in proportion to its input, for each pair of things of which an object can have many.

use super::World;
use crate::inputs::NGINX_PREFIX;
use crate::{GATEWAY_API, Kind};
use serde_json::{Value, json};
use skep_allocations::Meter;

/// The objects of one tenant.
struct Input {
    ingress: Value,
    route: Value,
    service: Value,
    grant: Value,
}

type Grow = fn(&mut Input, usize);

fn many(count: usize, one: impl Fn(usize) -> Value) -> Value {
    (0..count).map(one).collect()
}

fn joined(count: usize, separator: &str, one: impl Fn(usize) -> String) -> String {
    (0..count).map(one).collect::<Vec<_>>().join(separator)
}

fn path(text: &str) -> Value {
    json!({"path": text, "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}})
}

impl Input {
    fn new() -> Self {
        let rule = json!({"host": "site.test", "http": {"paths": [path("/")]}});
        let rules = json!([{"backendRefs": [{"namespace": "b", "name": "web", "port": 80}]}]);
        let from = json!({"group": GATEWAY_API, "kind": "HTTPRoute", "namespace": "a"});
        Input {
            ingress: json!({"spec": {"ingressClassName": "skep", "rules": [rule]}}),
            route: json!({"spec": {"parentRefs": [{"name": "main"}], "rules": rules}}),
            service: json!({"spec": {"ports": [{"name": "http", "port": 80}]}}),
            grant: json!({"spec": {"from": [from], "to": [{"group": "", "kind": "Service"}]}}),
        }
    }

    fn annotate(&mut self, key: &str, value: String) {
        let key = if key.contains('/') { key.to_owned() } else { format!("{NGINX_PREFIX}{key}") };
        self.ingress["metadata"]["annotations"][key] = value.into();
    }

    fn extend(list: &mut Value, more: Value) {
        list.as_array_mut().unwrap().extend(more.as_array().unwrap().iter().cloned());
    }
}

const DIMENSIONS: &[(&str, Grow)] = &[
    ("hosts", |input, count| {
        let rules = many(count, |at| json!({"host": format!("h{at}.test"), "http": {"paths": [path("/")]}}));
        Input::extend(&mut input.ingress["spec"]["rules"], rules);
    }),
    ("paths", |input, count| {
        input.ingress["spec"]["rules"][0]["http"]["paths"] = many(count, |at| path(&format!("/{at}")))
    }),
    ("tls", |input, count| {
        input.ingress["spec"]["tls"] =
            many(count, |at| json!({"hosts": [format!("h{at}.test")], "secretName": format!("s{at}")}));
    }),
    ("shares", |input, count| {
        input.annotate("gateway.skep.dev/share-hosts-with", joined(count, ",", |at| format!("n{at}")))
    }),
    ("sources", |input, count| {
        input.annotate("whitelist-source-range", joined(count, ",", |at| format!("fd00::{at}")))
    }),
    ("origins", |input, count| {
        input.annotate("enable-cors", "true".to_owned());
        input.annotate("cors-allow-origin", joined(count, ",", |at| format!("https://o{at}")));
    }),
    ("copied headers", |input, count| {
        input.annotate("auth-url", "http://web.a/".to_owned());
        input.annotate("satisfy", "any".to_owned());
        input.annotate("allowlist-source-range", "10.0.0.1".to_owned());
        input.annotate("auth-response-headers", joined(count, ",", |at| format!("x-{at}")));
    }),
    ("unknown annotations", |input, count| {
        (0..count).for_each(|at| input.annotate(&format!("x{at}"), "1".to_owned()))
    }),
    ("aliases", |input, count| {
        input.annotate("server-alias", joined(count / 25, ",", |at| format!("a{at}.test")))
    }),
    ("snippet", |input, count| {
        input.annotate(
            "configuration-snippet",
            joined(count / 4, "", |at| format!("add_header X-{at} $host;")),
        )
    }),
    ("locations", |input, count| {
        input
            .annotate("server-snippet", joined(count / 8, "", |at| format!("location /{at} {{ deny all; }}")))
    }),
    ("texts", |input, count| {
        for key in [
            "upstream-vhost",
            "x-forwarded-prefix",
            "app-root",
            "session-cookie-domain",
            "upstream-hash-by",
            "canary-by-cookie",
        ] {
            input.annotate(key, format!("/{}", "x".repeat(100 * count)));
        }
        input.annotate("affinity", "cookie".to_owned());
    }),
    ("ports", |input, count| {
        Input::extend(
            &mut input.service["spec"]["ports"],
            many(count, |at| json!({"name": format!("p{at}"), "port": 100 + at})),
        );
    }),
    // The definitions of Gateway API allow 16 of most things.
    ("rules", |input, count| {
        input.route["spec"]["rules"] = many(count / 25, |_| input.route["spec"]["rules"][0].clone())
    }),
    ("grants", |input, count| {
        Input::extend(
            &mut input.grant["spec"]["to"],
            many(count / 25, |at| json!({"group": "", "kind": "Secret", "name": format!("s{at}")})),
        )
    }),
];

/// The bytes that planning allocates, with the warnings.
fn cost(grow: &[(Grow, usize)]) -> usize {
    let (mut world, mut input) = (World::new(), Input::new());
    grow.iter().for_each(|(grow, count)| grow(&mut input, *count));
    let listener = json!({"name": "http", "port": 80, "protocol": "HTTP"});
    world.put(
        Kind::Gateway,
        "a/main",
        json!({"spec": {"gatewayClassName": "skep", "listeners": [listener]}}),
    );
    world.record();
    world.add(Kind::Service, "a/web", input.service.clone());
    world.add(Kind::Service, "b/web", input.service);
    world.add(Kind::ReferenceGrant, "b/grant", input.grant);
    world.add(Kind::HttpRoute, "a/route", input.route);
    let key = world.add(Kind::Ingress, "a/site", input.ingress);
    let meter = Meter::start(usize::MAX);
    world.plan.update();
    world.plan.warnings(&key, &world);
    meter.stop().total
}

#[test]
fn no_two_inputs_multiply_the_cost() {
    const MANY: usize = 400;
    let alone: Vec<usize> = DIMENSIONS.iter().map(|(_, grow)| cost(&[(*grow, MANY)])).collect();
    let mut faults = Vec::new();
    for (at, (name, grow)) in DIMENSIONS.iter().enumerate() {
        if alone[at] > 6 * cost(&[(*grow, MANY / 4)]) {
            faults.push(format!("{name} alone"));
        }
        for (other, (second, more)) in DIMENSIONS.iter().enumerate().skip(at + 1) {
            let both = cost(&[(*grow, MANY), (*more, MANY)]);
            if both > 2 * (alone[at] + alone[other]) {
                faults
                    .push(format!("{name} and {second}: {both} instead of {} + {}", alone[at], alone[other]));
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}
